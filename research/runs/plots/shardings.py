"""The places of arrays on a mesh, for tables and for the figures in `placement.py`."""

import math
import weakref
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import jax

from research.parallel.compiling.origins import without_layer_numbers
from research.parallel.layer_stacks.rows import positions
from research.parallel.spmd.layout import path_text

Place = tuple[tuple[int, ...], jax.sharding.Sharding | None, int | None]
"""The shape of an array in the state, its sharding, and its only stage, if any."""

_places: dict[int, Place] = {}
"""The place of each living result of `with_places`, by its id."""


def place_of(array: jax.Array | jax.ShapeDtypeStruct) -> Place:
    """Returns where a run keeps an array."""
    return _places.get(id(array), (array.shape, array.sharding, None))


def with_places(single: Any, stored: Any) -> Any:
    """Returns `stored` parameters or gradients in the layout of the model, and notes their places
    for `placement`. JAX cannot combine arrays on different devices, so all stages have these."""
    ordered = single.layout.listed(stored)
    arrays = {path_text(path): leaf for path, leaf in jax.tree.leaves_with_path(ordered)}
    weights = single.stored_weights() if single.mesh.shape["stage"] > 1 else {}
    for path, leaf in jax.tree.leaves_with_path(weights and single.abstract_state.parameters):
        parameter, spec = weights[path_text(path)], tuple(leaf.sharding.spec)
        listed, part = parameter.listed, leaf.sharding.shard_shape(leaf.shape)
        inner = leaf.sharding.update(spec=jax.P(*spec[listed:]))
        places = positions(leaf.shape[:listed], parameter.order if listed else ())
        for name, index in zip(parameter.paths, places, strict=True):
            stages = (index[n] // part[n] for n in range(listed) if "stage" in spec[n : n + 1])
            if (key := id(arrays[name])) not in _places:
                _places[key] = leaf.shape[listed:], inner, next(stages, None)
                weakref.finalize(arrays[name], _places.pop, key)
    return ordered


def alike(placed: Iterable[Any]) -> dict[str, list[Any]]:
    """Groups the `ParameterSharding`s that differ only in their layer's number, largest first."""
    groups: dict[Any, list[Any]] = {}
    for each in placed:
        name = without_layer_numbers(each.name)
        groups.setdefault((name, each.shape, each.split), []).append(each)
    ordered = sorted(groups.values(), key=lambda group: -len(group) * math.prod(group[0].shape))
    return {g[0].name + f" and {len(g) - 1} alike" * (len(g) > 1): g for g in ordered}


def mesh_text(mesh: Mapping[str, int]) -> str:
    """Returns the axes with several devices, such as `data 2 × tensor 4`."""
    return " × ".join(f"{axis} {size}" for axis, size in mesh.items() if size != 1) or "1 device"


def sharding_text(shape: Sequence[int], split: Sequence[str]) -> str:
    """Returns a shape with its mesh axes, such as `[32 / stage, 4096 / fsdp, 128]`."""
    sizes = (f"{n} / {axes}" if axes else str(n) for n, axes in zip(shape, split, strict=True))
    return f"[{', '.join(sizes)}]"
