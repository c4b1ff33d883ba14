"""Applies the rewrites that `--compute` asks for to the forward pass of a user's model."""

from collections.abc import Callable
from typing import TypeVar

import jax

from research.base import Tree
from research.hosts.group.log import errors_as_warnings, warn_once
from research.learner.objectives import totals_of
from research.learner.placed_model import PlacedModel
from research.learner.state import Batch, TrainState
from research.losses import Objective
from research.losses.cross_entropy import needed_chunks, num_chunks
from research.models.decoder.transformer import Transformer
from research.models.wrapping.any_module import Structure
from research.parallel.jaxprs.rewriting import Note, with_rewrites
from research.parallel.layer_stacks.remat import REPEATS_SCORES
from research.parallel.rewrites.order import RewriteSettings, rewrites_for

Result = TypeVar("Result")
WHOLE_HEAD = (
    "the LM head holds more logits than --model.max-logits, because only --loss cross-entropy "
    "without a teacher runs in chunks"
)


def rewrite_settings(structure: Structure) -> RewriteSettings:
    """Returns the rewrites that `--compute` asks for."""
    compute = structure.compute
    settings = RewriteSettings(
        bfloat16=bool(compute.dtype and compute.own_matmuls),
        float8=compute.dtype == "float8",
        attention=compute.fused_attention,
        experts=compute.local_experts,
        max_logits=compute.max_logits,
        has_remat=compute.remat in REPEATS_SCORES,
        bfloat16_attention=compute.bfloat16_attention,
    )
    if compute.rewrite_version == 1 and settings.has_kernels:
        warn_once(
            "--compute.rewrite-version 1 has no effect any more, so the model may get further "
            "kernels, which change only its rounding: accept them with --compute.rewrite-version 2"
        )
    return settings


def rewritten(forward: Callable[[], Result], structure: Structure, weights: Tree) -> Result:
    """Returns `forward()` after the rewrites. It builds its module from these `weights`."""
    notes = list[Note]()
    rewrites = rewrites_for(rewrite_settings(structure), notes)
    return with_rewrites(forward, weights, rewrites, notes)()


def notes_of(model: PlacedModel, loss: Objective, rows: int) -> list[Note]:
    """Returns what the rewrites replace and leave on the model's mesh, for `rows` examples."""
    notes = list[Note]()

    def trace(state: TrainState, batch: Batch) -> None:
        def forward() -> Tree:
            return totals_of(loss, model.module(state.parameters, state.buffers), batch, train=True)

        with_rewrites(forward, (state.parameters, model.frozen.values), rewrites, notes)

    with errors_as_warnings("the rewritten patterns are not listed"), jax.set_mesh(model.mesh):
        if rewrites := rewrites_for(rewrite_settings(model.structure), notes):
            model.jit(trace).eval_shape(model.abstract_model, model.specification.batch(rows))
        if _has_large_whole_head(model, loss, rows):
            notes.append(Note(WHOLE_HEAD, "the transformer's output layer", is_replaced=False))
    return notes


def _has_large_whole_head(model: PlacedModel, loss: Objective, rows: int) -> bool:
    """Returns whether our transformer exceeds --model.max-logits, because it gets no chunks."""
    if not isinstance(model.shapes, Transformer):
        return False
    batch = model.specification.batch(rows)
    needed = needed_chunks(model.shapes, (rows, *model.specification.shape))
    return needed > model.mesh.shape["stage"] and num_chunks(loss, model.shapes, batch) == 1
