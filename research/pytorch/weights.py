"""Moves weights from a PyTorch module or from safetensors files into JAX, and back.

From files, each device reads one slice of each tensor, so no host holds the whole model. Inside
`train_step.init` or a run's `build`, a callback reads that slice, and XLA then moves the values to
the sharding that the step needs.
"""

import math
from collections.abc import Container, Mapping
from functools import partial
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import torch
from jax.sharding import AbstractMesh, Mesh, NamedSharding, PartitionSpec, use_abstract_mesh

from research.base import Tree
from research.base.file_status import is_file
from research.errors import UserError
from research.hosts.group.log import inform
from research.hosts.group.processes import to_host
from research.hosts.system.jax_internals import is_tracing
from research.models.further_layers import further_layers
from research.models.huggingface.hub import find_model
from research.models.huggingface.tensors import FLOATS, WeightFiles
from research.models.wrapping.building import mesh_of_build
from research.models.wrapping.concrete_values import outside_of_traces
from research.pytorch.operations.table import wide_dtype
from research.pytorch.sharing import Tie, ties_among, ties_of
from research.pytorch.tensors import in_dtype, shape_of, to_numpy, to_tensor
from research.pytorch.twin import copy_with, first_names, objects_of, tensors_of


def initial_values(module: torch.nn.Module, safetensors: str | Path | None) -> dict[str, Tree]:
    """Returns an array for each of the `tensors_of(module)`, or a shape if it has no values."""
    tensors = tensors_of(module) | computed_buffers(module, stored=module.state_dict())
    values: dict[str, Tree] = {}
    if safetensors is not None:
        values |= _stored_values(module, tensors, str(safetensors))
    with outside_of_traces():  # so that a user can keep the result of a run's `build`
        for name, tensor in tensors.items():
            if name not in values:
                like = variable_like(tensor)
                values[name] = like if tensor.is_meta else jnp.asarray(to_numpy(tensor), like.dtype)
    return values


def variable_like(tensor: torch.Tensor) -> jax.ShapeDtypeStruct:
    """Returns the shape and dtype of a tensor's variable. A trained one has at least 32 bits,
    because most updates are smaller than half a step of bfloat16."""
    like = shape_of(tensor)
    return like.update(dtype=wide_dtype(like.dtype)) if tensor.requires_grad else like


def computed_buffers(module: torch.nn.Module, stored: Container[str]) -> dict[str, torch.Tensor]:
    """Returns the buffers on `meta` that are not `stored`, such as the frequencies of a rotary
    embedding. A model of `transformers` computes them in `initialize_weights`."""
    names = {name for name, x in module.named_buffers() if x.is_meta and name not in stored}
    if not names or not hasattr(module, "initialize_weights"):
        return {}

    def initialized(fill: int) -> dict[str, torch.Tensor]:
        def replace(name: str, tensor: torch.Tensor) -> torch.Tensor:
            return torch.full_like(tensor, fill, device="cpu" if name in names else "meta")

        copy = copy_with(module, replace)
        for submodule in copy.modules():
            submodule._is_hf_initialized = False  # type: ignore[assignment]
        copy.initialize_weights()  # type: ignore[operator]
        return dict(copy.named_buffers())

    # A buffer that it does not compute keeps its fill.
    first, second = initialized(0), initialized(1)
    return {name: first[name] for name in names if torch.equal(first[name], second[name])}


# From files ---------------------------------------------------------------------------------------


def _stored_values(
    module: torch.nn.Module, tensors: Mapping[str, torch.Tensor], place: str
) -> dict[str, jax.Array]:
    """Returns the tensors that the files have. Raises UserError if one on `meta` is missing."""
    files = _files_at(place)
    keys: dict[str, str] = {}
    used = set()
    ties = ties_of(module)
    for name, first in first_names(module).items():
        for key in _keys_in_files(module, name):
            if key in files.tensors:
                if first not in ties:
                    keys.setdefault(first, key)
                elif list(ties[first].dims) == sorted(ties[first].dims):  # it is not transposed
                    keys.setdefault(ties[first].first, key)
                used.add(key)
                break

    missing = [name for name, tensor in tensors.items() if tensor.is_meta and name not in keys]
    if missing:
        raise UserError(
            f"{place} lacks {_some(missing)} of the module: create new layers on the CPU, and "
            "save the weights under the module's own names, as "
            "`save_pretrained(folder, save_original_format=False)` does"
        )
    for name, key in keys.items():
        stored = files.tensors[key]
        shape = tuple(tensors[name].shape)
        if stored.shape != shape or (stored.dtype in FLOATS) != tensors[name].is_floating_point():
            raise UserError(
                f"{key} in {place} is {stored.dtype}{list(stored.shape)}, but the module has "
                f"{tensors[name].dtype}{list(shape)}: use the config of these weights"
            )
    unused = sorted(files.tensors.keys() - used)
    shapes = {key: stored.shape for key, stored in files.tensors.items()}
    if further := further_layers(shapes, used, unused):
        raise UserError(
            f"{place} has more layers than the module, such as {_some(further)}: use the config of "
            "these weights, or load the layers that you want with PyTorch"
        )
    new = [name for name in module.state_dict() if name in tensors and name not in keys]
    own_shapes = {name: tuple(tensor.shape) for name, tensor in tensors.items()}
    if lacking := further_layers(own_shapes, keys, new):
        raise UserError(
            f"{place} has fewer layers than the module, and lacks {_some(lacking)}: use the config "
            "of these weights, or load the layers that you want with PyTorch"
        )
    matrices = {
        n for n in new if tensors[n].ndim > 1 and isinstance(tensors[n], torch.nn.Parameter)
    }
    for name in new:
        shape = tuple(tensors[name].shape)
        layers = {key.rpartition(".")[0] for key in _keys_in_files(module, name)}
        # Many vectors have one shape. So in a new head, only those of the same layer count.
        is_of_head = bool(matrices) and name not in matrices
        related = [key for key in unused if not is_of_head or key.rpartition(".")[0] in layers]
        if other := next((key for key in related if files.tensors[key].shape == shape), None):
            raise UserError(
                f"{name} would keep its initial values, although {other} in {place} has its shape "
                "and no other use: give both one name, or load the weights with PyTorch"
            )
        if name.endswith("running_mean") and name.replace("running_mean", "weight") in keys:
            raise UserError(
                f"{name} would keep its initial values, although {place} has the weights of its "
                "layer: save the module's whole `state_dict()`, or load the weights with PyTorch"
            )
    if not keys:
        raise UserError(f"{place} has no weight of the module: give the files of this model")
    if new:  # such as the head of a new task
        inform(f"{place} lacks {_some(new)}, so the module keeps its own values there")
    if unused:  # such as the head of the pretraining task
        inform(f"the module has no place for {_some(unused)} in {place}")
    return {name: _read(files, key, tensors[name]) for name, key in keys.items()}


def _files_at(place: str) -> WeightFiles:
    path = Path(place)
    if not is_file(path):
        return WeightFiles(find_model(place))
    if path.suffix != ".safetensors":
        raise UserError(
            f"{place} is no .safetensors file, and no pickle is read: give the model's folder, or "
            "load the weights with PyTorch and leave out `safetensors`"
        )
    return WeightFiles(path)


def _keys_in_files(module: torch.nn.Module, name: str) -> list[str]:
    """Returns the names that a tensor may have in a file: its own, that without peft's wrappers,
    and that in a model of `transformers` with or without its head."""
    unwrapped = name.removeprefix("base_model.model.").replace(".base_layer.", ".")
    keys = [name, unwrapped]
    if prefix := getattr(module, "base_model_prefix", ""):
        keys += [unwrapped.removeprefix(f"{prefix}."), f"{prefix}.{unwrapped}"]
    return keys


def _some(names: list[str]) -> str:
    return f"`{names[0]}`" + (f" and {len(names) - 1} more tensors" if names[1:] else "")


def _read(files: WeightFiles, key: str, tensor: torch.Tensor) -> jax.Array:
    """Returns the stored value of a module's `tensor`, of which each device reads a slice."""
    like = variable_like(tensor)
    if like.size == 0:  # safetensors cannot slice it
        return jnp.zeros(like.shape, like.dtype)
    # A buffer may be a mask with -inf.
    read_part = files.read if isinstance(tensor, torch.nn.Parameter) else files.read_unchecked

    def read(part: tuple[slice, ...] | None) -> np.ndarray:
        return in_dtype(np.asarray(read_part(key, part or ())), like.dtype)

    if not is_tracing():
        # `jax.make_mesh` refuses the GPUs of several hosts.
        mesh = Mesh(np.array(jax.devices()), ("fsdp",), (jax.sharding.AxisType.Auto,))
        axis = _divided_axis(like.shape, mesh.size)
        spec = PartitionSpec() if axis is None else PartitionSpec(*[None] * axis, "fsdp")
        return jax.make_array_from_callback(like.shape, NamedSharding(mesh, spec), read)
    mesh_in_trace = mesh_of_build()
    if mesh_in_trace.empty:
        return jax.pure_callback(partial(read, ()), like)
    return _read_on_mesh(read, like, mesh_in_trace)


def _read_on_mesh(read: Tree, like: jax.ShapeDtypeStruct, mesh: AbstractMesh) -> jax.Array:
    names = tuple(name for name in mesh.axis_names if name not in mesh.manual_axes)
    num_slices = math.prod(mesh.shape[name] for name in names)
    axis = _divided_axis(like.shape, num_slices)

    def read_slice() -> jax.Array:
        if axis is None:
            return jax.pure_callback(partial(read, ()), like)
        size = like.shape[axis] // num_slices

        def read_number(number: np.ndarray) -> np.ndarray:
            start = int(number) * size
            return read((slice(None),) * axis + (slice(start, start + size),))

        part = like.update(shape=(*like.shape[:axis], size, *like.shape[axis + 1 :]))
        return jax.pure_callback(read_number, part, jax.lax.axis_index(names))

    spec = PartitionSpec() if axis is None else PartitionSpec(*[None] * axis, names)
    with use_abstract_mesh(mesh):
        read_all = jax.shard_map(
            read_slice, in_specs=(), out_specs=spec, axis_names=set(names), check_vma=False
        )
        return read_all()


def _divided_axis(shape: tuple[int, ...], parts: int) -> int | None:
    return next((axis for axis, size in enumerate(shape) if size % parts == 0), None)


# Back to PyTorch ----------------------------------------------------------------------------------


def write_back(
    module: torch.nn.Module, values: Mapping[str, Tree], ties: Mapping[str, Tie]
) -> None:
    """Writes the `values` of a converted module with these `ties` into `module`, one at a time."""
    tensors = objects_of(module)
    tied = {name: values[tie.first].transpose(tie.dims) for name, tie in ties.items()}
    values = {**values, **tied}
    shapes = {name: tuple(tensor.shape) for name, tensor in tensors.items()}
    own_shapes = {name: value.shape for name, value in values.items()}
    if different := sorted({name for name, _ in shapes.items() ^ own_shapes.items()}):
        raise UserError(
            f"this {type(module).__name__} differs from the converted module in "
            f"{_some(different)}: give `to_torch` a module with the same config and adapters"
        )
    for name, tie in ties_among(tensors).items():
        first = to_host(values[tie.first]).transpose(tie.dims)
        if first.tobytes() != to_host(values[name]).tobytes():
            raise UserError(
                f"`{name}` shares its memory with `{tie.first}` in this {type(module).__name__}, "
                "but not in the converted module: give `to_torch` the module that you converted"
            )
    for name, tensor in tensors.items():
        value = to_tensor(to_host(values[name])).to(tensor.dtype)
        if tensor.is_meta:
            if isinstance(tensor, torch.nn.Parameter):
                value = torch.nn.Parameter(value, tensor.requires_grad)
            torch.utils.swap_tensors(tensor, value)  # in place, so that tied weights stay tied
        elif not torch.equal(tensor, value.to(tensor.device)):  # an expanded buffer takes no write
            tensor.detach().copy_(value)
