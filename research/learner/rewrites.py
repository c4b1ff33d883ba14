"""Chooses the rewrites of a user's model, and applies them to its forward pass."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from research.base import Tree
from research.learner.placed_model import PlacedModel
from research.learner.state import Batch, without_shardings
from research.learner.traits import on_one_device
from research.losses.objective import ROWS, at_step
from research.models.wrapping.any_module import Structure
from research.models.wrapping.compute import ComputeConfig
from research.parallel.rewrites.experts import with_local_experts
from research.parallel.rewrites.precision import in_bfloat16, in_float8
from research.parallel.rewriting import Note, Rewrite, with_rewrites


def rewrites_of(compute: ComputeConfig, is_built_in: bool, notes: list[Note]) -> list[Rewrite]:
    """Returns the rewrites that `compute` asks for, in their order. They append to `notes`."""
    rewrites: list[Rewrite] = []
    if compute.dtype and compute.own_matmuls:
        rewrites.append(in_bfloat16(notes))
    if compute.dtype == "float8":
        rewrites.append(in_float8(notes))
    if compute.local_experts and not is_built_in:
        rewrites.append(with_local_experts(notes))
    return rewrites


def rewritten(
    forward: Callable[[], Any], structure: Structure, weights: Tree, notes: list[Note] | None = None
) -> Any:
    """Returns `forward()` after the rewrites of a model, which append to `notes`.

    `forward` builds its own module from the trained and frozen `weights`.
    """
    notes = [] if notes is None else notes
    rewrites = rewrites_of(structure.compute, structure.is_model, notes)
    return with_rewrites(forward, weights, rewrites, notes)()


def notes_of(model: PlacedModel, run: Callable[[Any, Batch], Any]) -> list[Note]:
    """Returns what the rewrites replace and leave in `run(module, batch)`."""
    structure, notes = model.structure, list[Note]()

    def trace(parameters: Tree, frozen: Tree, buffers: Tree, batch: Batch) -> None:
        def forward() -> Any:
            keys = jax.random.split(jax.random.key(0), ROWS)
            results = run(model.module(parameters, buffers), batch | {"keys": keys})
            return [leaf for leaf in jax.tree.leaves(results) if isinstance(leaf, jax.Array)]

        with at_step(jnp.int32(0)), model.frozen.replaced(frozen):
            with_rewrites(forward, (parameters, frozen), rewrites, notes)

    state, batch = model.abstract_model, model.specification.batch(ROWS)
    shapes = state.parameters, model.frozen.abstract, state.buffers, batch
    with on_one_device(model.mesh):
        if rewrites := rewrites_of(structure.compute, structure.is_model, notes):
            jax.eval_shape(trace, *without_shardings(shapes))
    return notes
