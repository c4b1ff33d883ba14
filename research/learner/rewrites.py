"""Chooses the rewrites of a user's model, and applies them to its forward pass."""

from collections.abc import Callable
from functools import partial
from typing import Any

from research.base import Tree
from research.models.wrapping.any_module import Structure
from research.models.wrapping.compute import ComputeConfig
from research.parallel.rewrites.attention import find_attention
from research.parallel.rewrites.logits import find_head
from research.parallel.rewrites.patterns import replacing
from research.parallel.rewriting import Note, Rewrite, call_rewritten


def rewrites_of(compute: ComputeConfig, is_built_in: bool, notes: list[Note]) -> list[Rewrite]:
    """Returns the rewrites that `compute` asks for, in their order. They append to `notes`."""
    rewrites: list[Rewrite] = []
    if compute.fused_attention and not is_built_in:
        rewrites.append(replacing("attention", find_attention, notes))
    if compute.max_logits and not is_built_in:
        rewrites.append(replacing("the head", partial(find_head, compute.max_logits), notes))
    return rewrites


def rewritten(
    forward: Callable[[], Any], structure: Structure, weights: Tree, notes: list[Note] | None = None
) -> Any:
    """Returns `forward()` after the rewrites of a model, which append to `notes`.

    `forward` builds its own module from the trained and frozen `weights`.
    """
    notes = [] if notes is None else notes
    return call_rewritten(forward, *rewrites_of(structure.compute, structure.is_model, notes))
