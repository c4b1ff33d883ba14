"""Runs a `Layered` function on the pipeline stages of a mesh, by a schedule that cannot hang.

A stage computes with the layers that it stores, if the stacks are arranged for the schedule (see
`LayerOrder`). Stacks in the model's order may not fit. A step then sends layers to their stages,
and gradients back. If the chunks do not divide them, each stage stores a part of every layer.
"""

from dataclasses import replace

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr
from jax.sharding import Mesh

from research.base import Tree
from research.base.spelling import setting
from research.errors import UserError
from research.hosts.group.log import warn_of_cost
from research.parallel.compiling import deadlocks
from research.parallel.jaxprs.surroundings import OUTERMOST
from research.parallel.layer_stacks.rows import order_for
from research.parallel.layer_stacks.stored_layout import StoredLayers
from research.parallel.pipelines import executor
from research.parallel.pipelines.parts import Layered, joined, on_stage
from research.parallel.pipelines.pipeline import (
    Batch,
    Gradients,
    StageContext,
    on_stages,
)
from research.parallel.pipelines.schedules import PipelineConfig, Schedule, in_lockstep
from research.parallel.spmd.layout import axes_of_dimension
from research.parallel.spmd.mesh import has_global_barriers

SMALL_ENDS = 0.1
"""Share of a stage's parameters below which the head is not worth a meeting of all stages."""


class Stages:
    """Forward and backward passes through stored layers, or without any through unequal pieces."""

    def __init__(
        self,
        config: PipelineConfig,
        mesh: Mesh,
        microbatches: int,
        layers: StoredLayers,
        has_full_remat: bool,
        prefers_pieces: bool = False,
    ):
        """If it `prefers_pieces`, the `layers` serve only where the stages may not differ.

        Raises UserError if the number of stages does not fit `microbatches`.
        """
        stages = mesh.shape["stage"]
        self.config = config
        self.has_pieces = not layers.count or prefers_pieces
        if self.has_pieces:
            config = _skipping_idle_passes(config)
        config = config.on(mesh.devices.flat[0].platform)
        schedule = config.build(stages, microbatches, has_full_remat)
        stored = schedule.chunks if layers.order else None
        self.schedule = replace(schedule, stored=stored)
        """The schedule of training. `accepts` may replace it."""
        self.shares_loss = not self.has_pieces
        """Whether all stages have computed a part of the loss, in the last trace of training."""
        self.padding = -layers.count % (stages * self.schedule.rounds)
        """Number of further layers, which do nothing, with which all chunks have the same size."""
        self.gathers_layers = self.padding > 0 and not layers.order
        """Whether each step collects the layers from all stages, and adds the padding."""
        self._forward_schedule = replace(config.forward(stages, microbatches), stored=stored)
        self._count = layers.count
        self._is_in_rounds = layers.rounds > 1

    def run(
        self,
        model: Layered,
        layers: tuple[Tree, Tree],
        others: tuple[Tree, Batch],
        by_device: bool,
        backward: bool,
    ) -> tuple[Gradients, Tree]:
        """Returns the gradients and the report of `model`, summed over the batch.

        The `layers` are [rounds, layers per round, ...]. See `on_stages` for `by_device`.
        """
        shared, batch = others
        schedule = self._safe_schedule(by_device) if backward else self._forward_schedule
        parameters, frozen = layers
        may_share = is_worth_sharing(schedule, _size(parameters), _size(shared))

        def on_device(context: StageContext) -> tuple[Gradients, Tree]:
            parts = on_stage(model, context, may_share)
            if backward:
                self.shares_loss = parts.loss_axis is not None
            return executor.run(parts, context)

        gradients, (layer_report, loss_report) = on_stages(
            on_device, schedule, parameters, frozen, shared, batch, by_device
        )
        return gradients, joined(layer_report, loss_report)

    def schedule_of_pieces(self, by_device: bool, backward: bool) -> Schedule | None:
        """Returns the schedule for the current trace, or None if the stages may not differ."""
        if not self.schedule.skips_idle:
            return None
        if not self._safe_schedule(by_device).skips_idle:
            self._warn_of_repeated_pieces(
                "only the `jit` of `shard` can check that unequal stages do not hang on this mesh: "
                "use it in place of `jax.jit`"
            )
            return None
        schedule = self.schedule if backward else self._forward_schedule
        return replace(schedule, stored=schedule.chunks, skips_idle=True)

    def _warn_of_repeated_pieces(self, cause_and_fix: str) -> None:
        effect = f"each stage computes every piece, {self.schedule.stages} times its share"
        if self._count:
            effect = f"the stages divide only {self._count} equal blocks, and not all pieces"
        warn_of_cost(f"{effect}, because {cause_and_fix}")

    def needs_check(self, program: Jaxpr) -> bool:
        """Returns whether `accepts` has to see the compiled form of a traced `program`."""
        return executor.skips_partitioned_passes(program)

    def accepts(self, program: str) -> bool:
        """Returns whether stages can skip the passes of a compiled `program`. If not, it warns, and
        later traces are in lockstep."""
        if not deadlocks.may_hang(program, deadlocks.SKIPPED_PASSES):
            return True
        asked = self.schedule
        self.schedule = self._in_lockstep()
        collective, waits = "collective-permute", "waits"
        if has_global_barriers():
            collective, waits = "collective", "on a TPU may wait"
        if self.has_pieces:
            self._warn_of_repeated_pieces(
                f"a piece has a {collective} on this mesh, which {waits} for all stages: use "
                f"only {setting('mesh.data')} beside {setting('mesh.stage')}"
            )
            return False
        warn_of_cost(
            f"the schedule {asked.name} is replaced by {self.schedule.name} in lockstep, in which "
            f"idle stages compute too: on this mesh, a pass has a {collective}, which {waits} "
            f"for all stages; {setting('pipeline.schedule', self.schedule.name)} "
            f"{setting('pipeline.skip_idle', False)} saves a compilation"
        )
        return False

    def _in_lockstep(self) -> Schedule:
        asked = self.schedule
        lockstep = in_lockstep(asked.name, asked.stages, asked.microbatches, asked.rounds)
        return replace(lockstep, recomputes=asked.recomputes, stored=asked.stored)

    def _safe_schedule(self, by_device: bool) -> Schedule:
        """Returns the schedule for the current trace. If XLA partitions the passes, stages skip
        them only in a program that is checked."""
        mesh = jax.sharding.get_abstract_mesh()
        manual_axes = {"stage", "data"} if by_device else {"stage"}
        is_partitioned = any(mesh.shape[axis] > 1 for axis in set(mesh.auto_axes) - manual_axes)
        if self.schedule.skips_idle and is_partitioned and OUTERMOST.value.pipeline is not self:
            return self._in_lockstep()
        return self.schedule

    def in_rounds(self, stack: jax.Array, stored: jax.ShapeDtypeStruct) -> jax.Array:
        """Returns a `stack` [layers, ...] in rounds. Copies of its last layer keep the padding
        finite. `stored` has its shape and sharding."""
        if self._is_in_rounds:
            return stack
        if not self.gathers_layers and self.schedule.rounds == 1:
            return stack[None]
        padded = jnp.concatenate([stack, *[stack[-1:]] * self.padding])
        return _as_stored(padded.reshape(self.schedule.rounds, -1, *stack.shape[1:]), stored)

    def in_order(self, rounds: jax.Array, stored: jax.ShapeDtypeStruct) -> jax.Array:
        """Inverts `in_rounds`."""
        if self._is_in_rounds:
            return rounds
        if not self.gathers_layers and self.schedule.rounds == 1:
            return rounds[0]
        return _as_stored(rounds, stored).reshape(-1, *rounds.shape[2:])[: self._count]


def kept_on_stages(
    layers: StoredLayers, config: PipelineConfig, stages: int, microbatches: int, any_order: bool
) -> StoredLayers:
    """Returns the form in which each stage stores the `layers` that it computes. That may need
    another order than the model's, which all readers of the state must accept as `any_order`."""
    if stages == 1 or not layers.count:
        return layers
    rounds = config.rounds_of(stages, microbatches)
    order = order_for(config.chunks(stages, microbatches), layers.count) if any_order else ()
    divides = bool(order) or layers.count % (stages * rounds) == 0
    return replace(layers, rounds=rounds if divides else 1, order=order, stay_on_stages=True)


def _skipping_idle_passes(config: PipelineConfig) -> PipelineConfig:
    if config.skip_idle is False:
        warn_of_cost(
            f"{setting('pipeline.skip_idle', False)} is ignored, because in lockstep each stage "
            "would compute all unequal pieces of this model: leave it out, or name a list of equal "
            f"blocks with {setting('pipeline.blocks')}"
        )
    return replace(config, skip_idle=True)


def is_worth_sharing(schedule: Schedule, in_layers: int, shared: int) -> bool:
    """Returns whether the stages should share the loss, given these numbers of parameters."""
    # Stages that skip idle passes would have to wait for each other to share the loss.
    has_small_ends = SMALL_ENDS * in_layers > schedule.stages * shared
    return not (schedule.skips_idle and has_small_ends)


def _size(weights: Tree) -> int:
    return sum(array.size for array in jax.tree.leaves(weights))


def _as_stored(rounds: jax.Array, stored: jax.ShapeDtypeStruct) -> jax.Array:
    """Returns layers in `rounds` that `stage` splits like the `stored` ones. XLA then exchanges the
    parts of the layers, and gathers no stack."""
    free = jax.P.UNCONSTRAINED
    entries = (
        entry if "stage" in axes_of_dimension(entry) else free for entry in stored.sharding.spec
    )
    return jax.lax.with_sharding_constraint(rounds, jax.P(free, *entries))


def check_enough_layers(name: str, count: int, stages: int, rounds: int) -> None:
    """Raises UserError unless each stage gets one of the `count` layers in each round."""
    if count < stages * rounds:
        of_rounds = f" × {rounds} rounds" if rounds > 1 else ""
        fewer = setting("mesh.stage") + (f" or {setting('pipeline.rounds')}" if rounds > 1 else "")
        raise UserError(
            f"{name or 'the model'} has {count} blocks, too few for {stages} stages{of_rounds}: "
            f"use {stages * rounds} blocks or more, or a smaller {fewer}"
        )
