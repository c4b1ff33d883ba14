"""Gradients with pipeline parallelism, where each stage has some of a model's blocks.

`research.parallel.pipelines.executor` schedules the microbatches on the stages. A stage computes
the parts of a model that `research.learner.model_parts` gives it.

If the chunks do not divide the layers, the state has a part of every layer on each stage. A step
sends the layers to their stages, pads the last chunks, and sends the gradients back.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from itertools import compress
from typing import Any

import jax
import jax.numpy as jnp
from flax import nnx
from jax.sharding import Mesh

from research.base import Tree
from research.base.configuration import is_shipped, multiples_near
from research.errors import UserError, located, place_of_class
from research.hosts.group.log import warn_once
from research.learner.model_parts import (
    CutParts,
    OwnParts,
    StageParts,
    staged_blocks,
    with_changed_buffers,
)
from research.learner.objectives import Turns
from research.learner.state import Batch, Sums
from research.learner.traits import Traits
from research.losses import Loss, Objective, TargetLoss, Totals
from research.losses.objective import FunctionObjective, at_step, current_step
from research.models.decoder.mixture import Mixture
from research.models.frozen import on_current_mesh
from research.models.model import add_extras
from research.models.stacks.blocks import (
    CalledTwice,
    settings_of,
)
from research.models.wrapping.any_module import Structure, with_mean_statistics
from research.models.wrapping.batch_invariance import RowKeys, ambiguous_shape
from research.models.wrapping.compute import compute_of
from research.models.wrapping.own_collectives import named_axes
from research.models.wrapping.pipeline_stages import (
    find_scanned,
    has_own_parts,
    join_at,
    split_at,
    stack_of,
    staged_layers,
    staged_path,
    user_class,
)
from research.parallel.layout import axes_of_dimension, path_text
from research.parallel.pipelines import executor, pipeline
from research.parallel.pipelines.pipeline import (
    Gradients,
    StageContext,
    changed_on_any_stage,
    on_stages,
)
from research.parallel.pipelines.schedules import PipelineConfig, Schedule, in_lockstep

SMALL_ENDS = 0.1
"""Share of a stage's parameters below which the head is not worth a meeting of all stages."""


class Pipelined:
    """Forward and backward passes of a model on the pipeline stages of a mesh."""

    def __init__(
        self,
        structure: Structure,
        loss: Objective,
        config: PipelineConfig,
        mesh: Mesh,
        microbatches: int,
        sequence: int,
        traits: Callable[[], Traits] = lambda: Traits({}, 0, 1),
        shards: Tree = None,
        mixes: Callable[[], bool] = lambda: False,
    ):
        """`structure` is that of the model, and `sequence` the number of tokens in an example.
        `traits()` says what the model does in training, and `shards` how its parameters are split.
        `mixes()` says whether it mixes the examples of a batch.

        Raises UserError if the number of stages does not fit `microbatches` or `sequence`, or if
        the stages cannot compute the loss.
        """
        stages = mesh.shape["stage"]
        states = structure.parameters, structure.buffers, structure.frozen
        self._module = module = structure.merge(*map(nnx.to_pure_dict, states))
        path = staged_path(module)
        assert path is not None, "only blocks can use the axis `stage`"
        is_cut = stack_of(module).members or find_scanned(module)
        self._kind: type[StageParts] = CutParts if is_cut else StageParts
        if has_own_parts(module) and self._kind is StageParts:
            self._kind = OwnParts
        self._splits_tokens = self._kind is OwnParts or (
            self._kind is StageParts and settings_of(staged_blocks(module)).split_loss == "tokens"
        )
        if self._splits_tokens:
            _check_sequence(sequence, mesh)
        if has_own_parts(module) and (loss.needs_whole_batch or not isinstance(loss, TargetLoss)):
            raise UserError(
                f"each pipeline stage computes the loss of some tokens or examples, which "
                f"{loss.name} cannot do: use --mesh.stage 1, or a loss of single examples such as "
                "--loss cross-entropy"
            )
        self._structure, self._loss, self._path, self._traits = structure, loss, path, traits
        self._mixes = mixes
        stated = settings_of(staged_blocks(module)).remat if self._kind is StageParts else None
        remat = (compute_of(module).remat or stated) == "full"
        self.schedule = config.on(mesh.devices.flat[0].platform).build(stages, microbatches, remat)
        """The schedule of training. `accepts` may replace it."""
        self.checks: list[Schedule] | None = None
        """While a program is traced that will be shown to `accepts`: the schedules that need it."""
        self.shares_loss = True
        """Whether all stages have computed a part of the loss, in the last trace of training."""
        self._forward_schedule = config.forward(stages, microbatches)
        self._shards, self._count = shards, (staged_layers(module) or ((), 0))[1]
        self.padding = -self._count % (stages * self.schedule.rounds)
        """Number of further layers, which do nothing, with which all chunks have the same size."""

    @property
    def separates_examples(self) -> bool:
        """Whether a part of a microbatch can be computed without the others."""
        is_mapped = not self._structure.is_model and self._traits().mapped_axes is not None
        if self._loss.needs_whole_batch or is_mapped or any(jax.tree.leaves(self._changes)):
            return False
        return not self._mixes()

    @property
    def _changes(self) -> Tree:
        return self._traits().changes if jax.tree.leaves(self._structure.buffers) else {}

    def accepts(self, program: str) -> bool:
        """Returns whether stages can skip the passes of a compiled `program`. If not, it warns, and
        later traces are in lockstep."""
        if not executor.may_hang(program):
            return True
        asked, self.schedule = self.schedule, self._in_lockstep()
        warn_once(
            f"the schedule {asked.name} is replaced by {self.schedule.name} in lockstep, in which "
            "idle stages compute too: on this mesh, a pass has a collective-permute, which waits "
            f"for all stages; --pipeline.schedule {self.schedule.name} --pipeline.skip-idle False "
            "saves a compilation"
        )
        return False

    def _in_lockstep(self) -> Schedule:
        own = self.schedule
        table = in_lockstep(own.name, own.stages, own.microbatches, own.rounds)
        return replace(table, recomputes=own.recomputes)

    def _safe_schedule(self) -> Schedule:
        """Returns the schedule for the current trace. If XLA partitions the passes, stages skip
        them only in a program that is checked."""
        mesh, own = (
            jax.sharding.get_abstract_mesh(),
            ("stage", "data")[: 1 + self.separates_examples],
        )
        if self.schedule.skips_idle and any(mesh.shape[a] > 1 for a in {*mesh.auto_axes} - {*own}):
            if self.checks is None:
                return self._in_lockstep()
            self.checks.append(self.schedule)
        return self.schedule

    def gradients(self, parameters: Tree, buffers: Tree, batch: Batch) -> tuple[Tree, Any]:
        """Returns the gradient of the losses and penalties summed over `batch`, and (the sums, the
        updated buffers).

        Raises UserError if the model reads buffers that it changes.
        """
        self._check_buffers()
        passes = partial(self._passes, parameters, buffers, batch)
        if isinstance(self._loss, Turns):
            return self._loss.one_by_one(passes, pipeline.empty_sums(parameters), buffers)
        return passes(self._loss, True)

    def _passes(
        self, parameters: Tree, buffers: Tree, batch: Batch, loss: Objective, backward: bool
    ) -> tuple[Tree, Any]:
        """Returns the same for one objective. Without the `backward` pass, the gradient is None."""
        weighs_each = isinstance(loss, FunctionObjective) and not loss.traits.reads_weights
        if "weights" in batch and weighs_each:  # the blocks then run inside a `vmap`
            self._kind, self._splits_tokens = CutParts, False
        schedule = self._safe_schedule() if backward else self._forward_schedule
        gradients, report = self._on_stages(schedule, loss, parameters, buffers, batch, train=True)
        of_blocks, (totals, of_rest), changes = report
        extras = add_extras(with_mean_statistics(self._module, of_blocks), of_rest)
        if changes:
            old = compress(jax.tree.leaves(buffers), jax.tree.leaves(self._changes))
            new = map(changed_on_any_stage, old, changes)
            buffers = with_changed_buffers(buffers, self._changes, new)
        return self._join(gradients) if backward else None, (Sums(totals, extras), buffers)

    def totals(self, parameters: Tree, buffers: Tree, batch: Batch) -> Totals:
        """Returns the totals of an evaluation over `batch`, without dropout."""
        arguments = self._forward_schedule, self._loss, parameters, buffers, batch
        _, (_, (totals, _), _) = self._on_stages(*arguments, train=False)
        return totals

    def _on_stages(
        self,
        schedule: Schedule,
        loss: Objective,
        parameters: Tree,
        buffers: Tree,
        batch: Batch,
        train: bool,
    ) -> tuple[Gradients, Any]:
        """Returns the sums of the executor's results over all devices."""
        # With an interception, each stage would add the gradient of a `custom_vjp` before the
        # blocks. A model with collectives runs inside a `vmap`.
        is_own = self._kind is StageParts and not is_shipped(user_class(self._module))
        if is_own and (self._traits().has_custom_gradient or named_axes(self._module)):
            self._kind, self._splits_tokens = CutParts, False
        layers, shared = self._split(parameters, self._shards)
        frozen, _ = self._split(self._structure.weights.values, self._structure.weights.abstract)
        loss_axis, stack = self._loss_axis(batch.get("row_keys")), stack_of(self._module)
        in_layers, in_ends = (sum(w.size for w in jax.tree.leaves(x)) for x in (layers, shared))
        is_small = SMALL_ENDS * in_layers > schedule.stages * in_ends
        loss_axis = None if loss_axis == 0 and schedule.skips_idle and is_small else loss_axis
        changes = (train and self._changes) or jax.tree.map(lambda _: False, buffers)
        of_layers = self._count, self.padding > 0, compute_of(self._module).remat

        def on_stage(place: StageContext) -> tuple[Gradients, Any]:
            own, step = jax.tree.map(on_current_mesh, (buffers, current_step()))
            settings = train, schedule.stages, loss_axis, stack, changes, self._shards
            parts = self._kind(self._structure, self._path, loss, own, *settings, *of_layers)
            place = place._replace(buffers=parts.changed(own))
            with at_step(step):
                staged = parts.staged(place)
                self.shares_loss = staged.loss_axis is not None if train else self.shares_loss
                return executor.run(staged, place)

        by_device = self.separates_examples
        with located(user_class(self._module)):
            try:
                return on_stages(on_stage, schedule, layers, frozen, shared, batch, by_device)
            except CalledTwice:
                self._kind, self._splits_tokens = CutParts, False
        return self._on_stages(schedule, loss, parameters, buffers, batch, train)

    def _loss_axis(self, row_keys: RowKeys | None) -> int | None:
        """Returns the dimension along which the stages can share the loss, if there is one."""
        if not self.separates_examples:
            return None
        if self._splits_tokens and isinstance(self._loss, TargetLoss):
            return 1
        if not isinstance(self._loss, Loss):  # it may not know of the padding of a part
            return None
        # A part of a microbatch must draw the numbers that the microbatch drew before the blocks.
        if self._loss.uses_key or (not self._structure.is_model and self._traits().draws):
            sizes = range(1, row_keys.total + 1) if row_keys else ()
            if row_keys is None or any(ambiguous_shape(row_keys.draws, n) for n in sizes):
                return None
        # The losses of a router would count the padding of a part.
        routers = (path for path, node in nnx.iter_graph(self._module) if isinstance(node, Mixture))
        stored = map(stack_of(self._module).stored_path, routers)
        return 0 if all(path[: len(self._path)] == self._path for path in stored) else None

    def _check_buffers(self) -> None:
        for path, changes in jax.tree.leaves_with_path(self._changes):
            if changes and (self._kind is OwnParts or path in self._traits().reads):
                raise UserError(
                    f"training changes {path_text(path)} and computes with it, which is not "
                    "implemented for pipeline stages: change it in `after_step`, or use "
                    "--mesh.stage 1"
                ).at(place_of_class(user_class(self._module)))

    def _split(self, parameters: Tree, stored: Tree) -> tuple[Tree, Tree]:
        """Returns the layers, [rounds, layers per round, ...], and the parameters that all stages
        share."""
        layers, shared = split_at(parameters, self._path)
        if self.padding:
            layers = jax.tree.map(self._padded, layers, split_at(stored, self._path)[0])
        elif self.schedule.rounds == 1:
            layers = jax.tree.map(lambda leaf: leaf[None], layers)
        return layers, shared

    def _join(self, gradients: Gradients) -> Tree:
        layers, shared = gradients
        if self.padding:
            layers = jax.tree.map(self._unpadded, layers, split_at(self._shards, self._path)[0])
        elif self.schedule.rounds == 1:
            layers = jax.tree.map(lambda leaf: leaf[0], layers)
        return join_at(layers, shared, self._path)

    def _padded(self, stack: jax.Array, stored: Any) -> jax.Array:
        """Returns a `stack` in rounds. Copies of its last layer keep the padding finite."""
        padded = jnp.concatenate([stack, *[stack[-1:]] * self.padding])
        return _as_stored(padded.reshape(self.schedule.rounds, -1, *stack.shape[1:]), stored)

    def _unpadded(self, rounds: jax.Array, stored: Any) -> jax.Array:
        return _as_stored(rounds, stored).reshape(-1, *rounds.shape[2:])[: self._count]


def _as_stored(rounds: jax.Array, stored: Any) -> jax.Array:
    """Returns layers in `rounds` that `stage` splits like the `stored` ones. XLA then exchanges the
    parts of the layers, and gathers no stack."""
    free = jax.P.UNCONSTRAINED
    entries = (
        entry if "stage" in axes_of_dimension(entry) else free for entry in stored.sharding.spec
    )
    return jax.lax.with_sharding_constraint(rounds, jax.P(free, *entries))


def _check_sequence(sequence: int, mesh: Mesh) -> None:
    stages, context = mesh.shape["stage"], mesh.shape["context"]
    if context > 1 and sequence % (stages * context):
        raise UserError(
            f"pipeline stages split each sequence to compute the loss, and {sequence} tokens do "
            f"not divide over stage {stages} × context {context} = {stages * context}: use "
            f"--data.context {multiples_near(sequence, stages * context)}, or --mesh.context 1"
        )
