"""Chooses the rewrites of a plain model, in their order."""

from research.parallel.rewrites.attention import find_attention
from research.parallel.rewrites.experts import with_local_experts
from research.parallel.rewrites.patterns import replacing
from research.parallel.rewrites.precision import in_bfloat16, in_float8
from research.parallel.rewriting import Note, Rewrite


def rewrites_for(
    notes: list[Note], bfloat16: bool, float8: bool, attention: bool, experts: bool
) -> list[Rewrite]:
    """Returns the chosen rewrites, which append to `notes`."""
    rewrites = [in_bfloat16(notes)] if bfloat16 else []
    rewrites += [in_float8(notes)] if float8 else []
    rewrites += [replacing("attention", find_attention, notes)] if attention else []
    return rewrites + ([with_local_experts(notes)] if experts else [])
