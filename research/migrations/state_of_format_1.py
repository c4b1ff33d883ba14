"""Restores a checkpoint of format 1, in which some arrays have other names than today."""

import re
from collections.abc import Callable, Mapping

import jax
import numpy as np
from jax.sharding import NamedSharding, PartitionSpec

Shapes = Mapping[str, jax.ShapeDtypeStruct]
"""Arrays by their paths, such as `parameters.head.kernel`."""

RENAMED = {
    r"^shared\b": "server",
    r"^past\b": "past_noise",
    r"^members\.frozen$": "members.frozen_at",
    r"^stages\.centered_clipping\b": "stages.centered-clipping",
    r"\.own\.": ".member_vectors.",
}
"""Patterns in old names, and what has replaced them."""

ADDED = {"ledger.history", "stages.noise.history"}
"""Arrays that format 1 lacks. They begin as zeros, as in a new run."""

UNUSED = ".trace."
"""Part of the names of arrays that SGD stored even with a momentum of 0."""


def as_stored(wanted: Shapes, stored: Shapes, report: Callable[[str], None]) -> Shapes | None:
    """Returns the `wanted` arrays by their `stored` names, or None if they are another model's."""
    today = {name: _name_today(name, wanted) for name in stored}
    unused = {name for name in stored if today[name] not in wanted and UNUSED in name}
    used = {today[name] for name in stored if name not in unused}
    if wanted.keys() - ADDED != used - ADDED:
        return None
    arrays = {name: wanted[today[name]] for name in stored if name not in unused}
    if unused:
        report(f"SGD without momentum needs no trace: leaving out {len(unused)} arrays")
        whole = NamedSharding(wanted["step"].sharding.mesh, PartitionSpec())
        for name in unused:
            like = stored[name]
            arrays[name] = jax.ShapeDtypeStruct(like.shape, like.dtype, sharding=whole)
    return arrays


def as_wanted(wanted: Shapes, restored: Mapping[str, jax.Array]) -> list[jax.Array]:
    """Returns the `wanted` arrays in their order, from those that `as_stored` has asked for."""
    arrays = {_name_today(name, wanted): array for name, array in restored.items()}
    return [arrays[name] if name in arrays else _zeros(like) for name, like in wanted.items()]


def _name_today(name: str, wanted: Shapes) -> str:
    if name in wanted:
        return name
    for pattern, replacement in RENAMED.items():
        name = re.sub(pattern, replacement, name)
    return name


def _zeros(like: jax.ShapeDtypeStruct) -> jax.Array:
    zeros = np.zeros(like.shape, like.dtype)
    return jax.make_array_from_callback(like.shape, like.sharding, zeros.__getitem__)
