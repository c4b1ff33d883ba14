"""What a compiled program sends over the mesh axis `replica`, by number and type."""

from collections import Counter

import jax

from research.parallel.compiling.collectives import KINDS, axes_of, groups_of, pairs_of
from research.parallel.compiling.hlo import Visit, parse

SCALARS = ("all-reduce", "collective-permute")
"""Kinds of which single numbers are left out: sums of losses, counts and norms for the metrics, and
the weight of a push."""
TYPES = {
    "f32": "float32",
    "bf16": "bfloat16",
    "u16": "uint16",
    "s8": "int8",
    "u8": "uint8",
    "s32": "int32",
    "pred": "bool",
}

Sent = Counter[tuple[str, str, int, bool]]
"""Number of elements by (kind, type, parties, whether only some steps send them)."""


def all_collectives(text: str) -> list[Visit]:
    """Returns every collective of the program, over whatever axes."""
    return [visit for visit in parse(text).visits() if visit.instruction.opcode in KINDS]


def over_replica(text: str, mesh: jax.sharding.Mesh) -> list[tuple[Visit, int]]:
    """Returns the collectives between devices with different places along `replica`, and how many
    devices take part together."""
    found = []
    for visit in all_collectives(text):
        is_permute = visit.instruction.opcode == "collective-permute"
        attributes = visit.instruction.attributes
        groups = pairs_of(attributes) if is_permute else groups_of(attributes, mesh.size)
        if "replica" in axes_of(groups, dict(mesh.shape)):
            found.append((visit, mesh.shape["replica"] if is_permute else groups.shape[1]))
    return found


def sent_over_replica(text: str, mesh: jax.sharding.Mesh) -> Sent:
    """Returns the elements of all operands that are sent over `replica`, without the `SCALARS`."""
    found: Sent = Counter()
    for visit, parties in over_replica(text, mesh):
        kind = visit.instruction.opcode
        for array in visit.computation.operands(visit.instruction):
            if array.size > 1 or kind not in SCALARS:
                key = (kind, TYPES[array.dtype], parties, bool(visit.branches))
                found[key] += visit.times * array.size
    return found
