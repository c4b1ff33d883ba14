"""Tensors that are different objects, but share their memory.

    decoder.weight = Parameter(encoder.weight.t())      Tie("encoder.weight", dims=(1, 0))

PyTorch trains these two as one matrix, so they become one array. peft's `ensure_weight_tying` also
ties so. A trained parameter that shares its memory in another way is refused.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import NamedTuple

import numpy as np
import torch

from research.errors import UserError

Tensors = Mapping[str, torch.Tensor]


class Tie(NamedTuple):
    """A tensor that is `first.permute(dims)`."""

    first: str
    dims: tuple[int, ...]


def ties_of(module: torch.nn.Module) -> dict[str, Tie]:
    """Returns the trained parameters that have exactly the elements of an earlier one."""
    return ties_among({name: x for name, x in module.named_parameters() if x.requires_grad})


def ties_among(tensors: Tensors) -> dict[str, Tie]:
    """Returns the `tensors` that have exactly the elements of an earlier one."""
    firsts: dict[object, str] = {}
    ties = {}
    for name, tensor in tensors.items():
        if not tensor.numel():
            continue
        axes = _axes(tensor)
        elements = (_storage(tensor), tensor.dtype, tensor.storage_offset(), *sorted(axes))
        first = firsts.setdefault(elements, name)
        if first != name:
            remaining = dict(enumerate(_axes(tensors[first])))
            dims = []
            for axis in axes:
                dims.append(next(dim for dim, other in remaining.items() if other == axis))
                del remaining[dims[-1]]
            ties[name] = Tie(first, tuple(dims))
    return ties


def refuse_overlaps(tensors: Tensors) -> None:
    """Raises UserError if an update of one of these `tensors` would change another one.

    Slices of one flat buffer do not overlap, so their elements decide, and not their storage.
    """
    by_storage: dict[int, list[str]] = defaultdict(list)
    for name in sorted(tensors, key=lambda name: not tensors[name].requires_grad):
        by_storage[_storage(tensors[name])].append(name)
    for names in by_storage.values():
        if len(names) == 1:
            continue
        size = max(tensors[name].untyped_storage().nbytes() for name in names)
        is_trained = torch.zeros(size, dtype=torch.bool, device="cpu")
        for name in names:
            tensor = tensors[name]
            strides = [stride * tensor.itemsize for stride in tensor.stride()]
            offset = tensor.storage_offset() * tensor.itemsize
            marks = is_trained.as_strided((*tensor.shape, tensor.itemsize), (*strides, 1), offset)
            if marks.any():
                raise UserError(
                    f"`{name}` shares memory with a trained parameter, but is not a trained "
                    "parameter with the same elements and axes: give it a `clone()`, or compute "
                    "it from that parameter in `forward`"
                )
            if tensor.requires_grad:
                marks.fill_(True)


def refuse_lost_views(
    module: torch.nn.Module, views: Iterable[tuple[str, np.ndarray | torch.Tensor]]
) -> None:
    """Raises UserError if an update of `module` would change one of these named arrays. They follow
    no copy of the module, so the comparison with PyTorch cannot find them."""
    for variable, view in views:
        if isinstance(view, np.ndarray):
            start, end = np.lib.array_utils.byte_bounds(view)
        elif type(view) in (torch.Tensor, torch.nn.Parameter) and view.layout == torch.strided:
            start, end = view.data_ptr(), view.data_ptr() + view.nbytes
        else:
            continue
        for name, weight in module.named_parameters():
            if not weight.requires_grad or type(weight.data) is not torch.Tensor:  # a fake one
                continue
            if 0 < weight.data_ptr() < end and start < weight.data_ptr() + weight.nbytes:
                what = f"`{variable}`" if variable else "a NumPy array of the module"
                raise UserError(
                    f"{what} shares memory with a trained parameter, `{name}`: give it a copy, or "
                    "read that parameter in `forward`"
                )


def _axes(tensor: torch.Tensor) -> list[tuple[int, int]]:
    """Returns the size and the stride of each axis. An axis of size 1 may have any stride."""
    pairs = zip(tensor.shape, tensor.stride(), strict=True)
    return [(size, stride if size > 1 else 0) for size, stride in pairs]


def _storage(tensor: torch.Tensor) -> int:
    """Returns a number for the memory of a tensor. Two calls of `from_numpy` give one address two
    storages, and a tensor without values has no address."""
    storage = tensor.untyped_storage()
    return storage._cdata if storage.device.type == "meta" else storage.data_ptr()
