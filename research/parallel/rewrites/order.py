"""Chooses the rewrites of a plain model, in their order."""

from functools import partial

import jax

from research.parallel.rewrites.attention import find_attention
from research.parallel.rewrites.experts import with_local_experts
from research.parallel.rewrites.logits import find_head
from research.parallel.rewrites.one_hot_experts import with_sent_tokens
from research.parallel.rewrites.patterns import replacing
from research.parallel.rewrites.precision import in_bfloat16, in_float8
from research.parallel.rewriting import Note, Rewrite

MAX_LOGITS = 2**29
"""Default number of logits that a device holds at most."""


def rewrites_for(
    notes: list[Note],
    bfloat16: bool,
    float8: bool,
    attention: bool,
    experts: bool,
    max_logits: int | None,
) -> list[Rewrite]:
    """Returns the chosen rewrites, which append to `notes`."""
    mesh = jax.sharding.get_abstract_mesh().shape
    rewrites = [in_bfloat16(notes)] if bfloat16 else []
    rewrites += [in_float8(notes)] if float8 else []
    rewrites += [replacing("attention", find_attention, notes)] if attention else []
    rewrites += [with_local_experts(notes)] if experts else []
    if experts and mesh.get("expert", 1) > 1:
        rewrites.append(with_sent_tokens(notes))
    if max_logits:  # stages share the head by tokens, which they cannot do with chunks
        limit = max_logits * mesh.get("stage", 1)
        rewrites.append(replacing("the head", partial(find_head, limit), notes))
    return rewrites
