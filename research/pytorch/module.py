"""The NNX module that stands for a PyTorch module.

It has the same tree of submodules, which hold only variables and their mode:

    layers.0.attention.weight       model.layers[0].attention.weight      nnx.Param
    layers.0.norm.running_mean      model.layers[0].norm.running_mean     nnx.BatchStat

Only the root can be called. It runs the graph for its present mode and for the shapes of its
inputs. PyTorch makes each graph once, while JAX traces, so a compiled step never calls it.
"""

from collections.abc import Iterator, Mapping

import jax
import jax.numpy as jnp
import torch
from flax import nnx

from research.base import Tree
from research.errors import UserError
from research.models.frozen import Frozen, freeze
from research.models.wrapping.concrete_values import outside_of_traces
from research.pytorch.adapters import with_adapters
from research.pytorch.capture import capture
from research.pytorch.graph import Graph, run
from research.pytorch.operations.random import KeyedDraws
from research.pytorch.operations.table import Rule
from research.pytorch.sharing import ties_of
from research.pytorch.tensors import Signature, arrays_of, jax_dtype, to_array
from research.pytorch.twin import Modes, Twin, tensors_of
from research.pytorch.weights import write_back

Path = tuple[str, ...]

LISTS = (torch.nn.ModuleList, torch.nn.Sequential)
STATISTICS = ("running_mean", "running_var", "num_batches_tracked")
BOOKKEEPING = ("_pytree__", "to_nnx__", "lora_")
"""The prefixes of the attributes that Flax and a run put on a module."""


class Buffer(nnx.Variable):
    """A buffer of PyTorch, other than a statistic of BatchNorm."""


class Program:
    """The graphs of a PyTorch module. All copies of its NNX module share them."""

    def __init__(self, module: torch.nn.Module, rules: Mapping[str, Rule]):
        self.rules = rules
        self.dtypes = {name: jax_dtype(x.dtype) for name, x in tensors_of(module).items()}
        """The dtype in which PyTorch computes with each variable."""
        self.ties = ties_of(module)
        self.members: dict[Path, str] = {}
        """The members that the converted module held at first, by `_members`."""
        self.is_transposed: dict[str, bool] = {}
        """Whether it is [outputs, inputs], for each weight that can have an adapter."""
        self._twin = Twin(module)
        self._graphs: dict[tuple[Modes, Signature], Graph] = {}

    def graph(self, modes: Modes, signature: Signature) -> Graph:
        """Returns the graph of a call, which is made at its first use."""
        if (modes, signature) not in self._graphs:
            self._graphs[modes, signature] = capture(self._twin, modes, signature, self.rules)
        return self._graphs[modes, signature]

    def has_attribute(self, path: Path) -> bool:
        """Returns whether the PyTorch module has something at this path."""
        return hasattr(self._twin.module.get_submodule(".".join(path[:-1])), path[-1])

    def __deepcopy__(self, memo: dict[int, object]) -> "Program":
        return self

    def __repr__(self) -> str:
        return type(self._twin.module).__name__


class Submodule(nnx.Module):
    """The variables of one PyTorch module, and its submodules."""

    def __init__(self, deterministic: bool):
        self.deterministic = deterministic
        """Whether it is in evaluation mode. Flax's `train()` and `eval()` set this attribute."""

    def __call__(self, *inputs: Tree, **keywords: Tree) -> Tree:
        raise UserError(
            "only the whole converted module can be called: give `from_torch` this submodule, or "
            "a PyTorch module whose `forward` calls it"
        )

    def set_view(self, deterministic: bool | None = None, **others: Tree) -> dict[str, Tree]:
        """Sets the mode for `nnx.view`, and returns the options that are not its own."""
        if deterministic is not None:
            self.deterministic = deterministic
        return others


class TorchModule(Submodule):
    """The result of `research.from_torch`, which is called like the PyTorch module."""

    def __init__(self, module: torch.nn.Module, program: Program, values: Mapping[str, Tree]):
        """`values` has an array or a shape for each of the `tensors_of(module)`."""
        super().__init__(deterministic=not module.training)
        self._program = program
        with outside_of_traces():
            key = jax.random.key(0)
            count = jnp.zeros((), jnp.uint32)
        self.rngs = nnx.Rngs(dropout=key)
        self.rngs.dropout.count.set_value(count)
        _fill(self, module, "", values)
        program.members = _members(self)

    def __call__(self, *inputs: Tree, **keywords: Tree) -> Tree:
        """Returns the outputs of the PyTorch module, and updates the buffers that it changes."""
        _refuse_changed_tree(self)
        graph = self._program.graph(modes_of(self), Signature.of(inputs, keywords))
        arrays = [jnp.asarray(to_array(array)) for array in arrays_of(inputs, keywords)]
        variables = variables_of(self)
        # A trained weight has at least 32 bits, and an adapter may store a frozen one with 16.
        values = {
            name: _value(name, variables[name]).astype(self._program.dtypes[name])
            for name in graph.variables.values()
        }
        layers = adapted_layers(self)
        graph = with_adapters(graph, {name: layer.lora_scale for name, layer in layers.items()})
        for name, layer in layers.items():
            values |= {f"{name}.down": layer.lora_down[...], f"{name}.up": layer.lora_up[...]}
        draw = KeyedDraws(self.rngs.dropout)
        outputs, updates = run(graph, self._program.rules, arrays, values, draw)
        for name, value in updates.items():
            variables[name].set_value(value.astype(values[name].dtype))
        return outputs

    def to_torch(self, module: torch.nn.Module) -> torch.nn.Module:
        """Writes all parameters and buffers into the PyTorch `module`, and returns it.

        Its tensors keep their dtypes and devices, but those on `meta` move to the CPU. The adapters
        of a run are merged into the weights. On several hosts, all processes must call this.

        Raises:
            UserError: if `module` has other tensors. It is then left as it was.
        """
        _refuse_changed_tree(self)
        variables = variables_of(self)
        values = {name: _value(name, variables[name]) for name in variables}
        for name, layer in adapted_layers(self).items():
            product = jnp.matmul(layer.lora_down[...], layer.lora_up[...], precision="highest")
            product = product.T if self._program.is_transposed[name] else product
            values[name] = values[name] + layer.lora_scale * product
        write_back(module, values, self._program.ties)
        return module


def _value(name: str, variable: nnx.Variable) -> jax.Array:
    value = variable.get_value()
    if isinstance(value, jax.ShapeDtypeStruct):
        raise UserError(
            f"`{name}` has no values, because the PyTorch module is on the device `meta`: give "
            "`from_torch` its weights as safetensors=FOLDER"
        )
    return value


# The tree -----------------------------------------------------------------------------------------


def _fill(
    node: Submodule, module: torch.nn.Module, prefix: str, values: Mapping[str, Tree]
) -> None:
    """Gives `node` the variables and the submodules of `module`."""
    tensors = {**module._parameters, **module._buffers}
    members: dict[str, Tree] = {
        name: _variable(name, tensor, values[prefix + name])
        for name, tensor in tensors.items()
        if tensor is not None and prefix + name in values  # a tied one has only its first name
    }
    for name, child in module._modules.items():
        if child is not None:
            members[name] = _mirror(child, f"{prefix}{name}.", values)
    for name, member in members.items():
        if hasattr(node, name):
            raise UserError(f"`{prefix}{name}` has a name that an NNX module needs: rename it")
        setattr(node, name, member)


def _mirror(module: torch.nn.Module, prefix: str, values: Mapping[str, Tree]) -> nnx.Module:
    if _is_list(module):
        children = enumerate(child for child in module._modules.values() if child is not None)
        return nnx.List([_mirror(child, f"{prefix}{i}.", values) for i, child in children])
    node = Submodule(deterministic=not module.training)
    _fill(node, module, prefix, values)
    return node


def _is_list(module: torch.nn.Module) -> bool:
    """Returns whether `module` holds only submodules, whose names are 0, 1, 2, and so on."""
    if not isinstance(module, LISTS) or module._parameters or module._buffers:
        return False
    names = [name for name, child in module._modules.items() if child is not None]
    return names == [str(number) for number in range(len(module))]


def _variable(name: str, tensor: torch.Tensor, value: Tree) -> nnx.Variable:
    if not isinstance(tensor, torch.nn.Parameter):
        return nnx.BatchStat(value) if name in STATISTICS else Buffer(value)
    if tensor.requires_grad:
        return nnx.Param(value)
    frozen = Frozen(value)
    freeze(frozen)  # a run then neither sends it nor stores it in each checkpoint
    return frozen


def variables_of(model: TorchModule) -> dict[str, nnx.Variable]:
    """Returns the variables by their names in PyTorch."""
    return {name: _member(model, name) for name in model._program.dtypes}


def _member(node: Tree, name: str) -> Tree:
    for part in name.split("."):
        node = node[int(part)] if isinstance(node, nnx.List) else getattr(node, part)
    return node


def offer_adapters(model: TorchModule, is_transposed: dict[str, bool]) -> None:
    """Lets `--adapter lora` find the layers of these weights."""
    model._program.is_transposed = is_transposed
    for name in is_transposed:
        layer = _member(model, name.removesuffix(".weight"))
        layer.lora_features = (
            layer.weight.shape[::-1] if is_transposed[name] else layer.weight.shape
        )


def adapted_layers(model: TorchModule) -> dict[str, Tree]:
    """Returns the layers that have an adapter, by the names of their weights."""
    names = model._program.is_transposed
    layers = {name: _member(model, name.removesuffix(".weight")) for name in names}
    return {name: layer for name, layer in layers.items() if hasattr(layer, "lora_down")}


def _walk(node: object, path: Path = ()) -> Iterator[tuple[Path, object]]:
    """Yields a converted module and all that its submodules hold, a parent before its children."""
    yield path, node
    if isinstance(node, Submodule):
        for name, child in sorted(vars(node).items()):
            yield from _walk(child, (*path, name))
    elif isinstance(node, nnx.List):
        for number, child in enumerate(node):
            yield from _walk(child, (*path, str(number)))


def modes_of(model: TorchModule) -> Modes:
    """Returns whether each submodule trains."""
    submodules = [(path, node) for path, node in _walk(model) if isinstance(node, Submodule)]
    return tuple((".".join(path), not node.deterministic) for path, node in submodules)


def _members(model: TorchModule) -> dict[Path, str]:
    """Returns the kind of each thing that `model` holds, but for `BOOKKEEPING`."""
    members = {}
    for path, node in _walk(model):
        if isinstance(node, Submodule | nnx.List):
            members[path] = "submodule"
        elif isinstance(node, nnx.Variable):
            members[path] = "variable"
        elif isinstance(node, nnx.Module):
            members[path] = "layer"
        elif not path[-1].startswith(BOOKKEEPING):
            members[path] = "setting"
    return members


def _refuse_changed_tree(model: TorchModule) -> None:
    """Raises UserError for an assignment such as `model.gate.temperature = 4`, or `del`."""
    program = model._program
    members = _members(model)
    for path, kind in sorted(members.items() ^ program.members.items()):
        # A user's loss may keep its own layers and variables on the model.
        is_addition = path not in program.members and kind in ("variable", "layer")
        if not is_addition or program.has_attribute(path):
            raise UserError(
                f"`{'.'.join(path)}` was set or removed after the conversion, which has no effect: "
                "change the PyTorch module and convert it again, or keep the value in a buffer "
                "and assign to `buffer[...]`"
            )
