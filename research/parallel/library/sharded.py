"""The object that `research.shard` returns. It plans once, and traces a step at each new call."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cached_property, partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.sharding import AbstractMesh, Mesh, NamedSharding, use_abstract_mesh
from jax.stages import Traced

from research.base import Tree
from research.base.spelling import spelled_as_arguments
from research.errors import UserError, located
from research.hosts.group.log import warn_of_cost
from research.hosts.system.jax_internals import without_devices
from research.parallel.compiling.checked_programs import Compilation, is_traced
from research.parallel.compiling.excess_traffic import Needs
from research.parallel.compiling.memory_budget import Limit
from research.parallel.dimensions.work import work_of
from research.parallel.gradients.engine import Engine
from research.parallel.gradients.padding_probe import is_worth_probing
from research.parallel.gradients.ways import Mixing
from research.parallel.jaxprs.rewriting import Note
from research.parallel.jaxprs.strict_flags import has_lifted_flags, lifting_flags, with_user_flags
from research.parallel.jaxprs.surroundings import OUTERMOST, Attempt
from research.parallel.layer_stacks.find import Repeated, in_words
from research.parallel.layer_stacks.stored_layout import StoredLayers, StoredLayout
from research.parallel.library.checking.comparison import Pair, tolerance_of
from research.parallel.library.choice.choosing import Problem
from research.parallel.library.losses.frozen_layers import frozen_layers
from research.parallel.library.losses.sharded_loss import Outcome, ShardedLoss
from research.parallel.library.losses.single_examples import (
    on_devices_when_mapped,
    split_when_mapped,
)
from research.parallel.library.losses.trees import (
    Nesting,
    hide_static,
    restore_static,
    shapes_of,
    with_contents,
)
from research.parallel.library.losses.undivided_work import (
    warning_of_idle_context,
    warning_of_undivided_work,
)
from research.parallel.library.losses.user_loss import Arguments, Others, UserLoss
from research.parallel.library.meshes import (
    clash_with_context,
    create_on,
    mesh_of_step,
    onto_devices,
)
from research.parallel.library.placing.blocks import FoundBlocks, find_blocks
from research.parallel.library.placing.frozen_weights import Leaf, Weights, find_weights, leaves_of
from research.parallel.library.placing.placement import Placement
from research.parallel.library.placing.step_shardings import StepShardings
from research.parallel.library.placing.tree_shardings import TreeShardings
from research.parallel.library.settings import Settings
from research.parallel.library.whole_steps.around_loss import (
    calls_of_loss,
    entering_loss,
    leaving_loss,
)
from research.parallel.library.whole_steps.mesh_step import (
    MeshStep,
    StepPlan,
    agrees,
    report_slow_batch,
)
from research.parallel.library.whole_steps.model_checks import has_checks
from research.parallel.pipelines.layer_scan import LayerScan
from research.parallel.pipelines.parts import ModelLayers
from research.parallel.pipelines.stages import Stages, check_enough_layers
from research.parallel.pipelines.work import Estimate, PieceShare
from research.parallel.rewrites.offload import OFFLOADED
from research.parallel.rewrites.order import (
    RewriteSettings,
    agree_on_kernels,
    call_with_passes,
    types_of_weights,
)
from research.parallel.spmd.fsdp import placed_like
from research.parallel.spmd.layout import (
    LAYOUT,
    SMALL_SHARE,
    describe_sharding,
    num_parts,
    path_text,
    shares_of_axes,
    warning_of_fsdp,
)
from research.parallel.spmd.mesh import describe
from research.parallel.weight_rules.axis_names import name_parts


class Sharded:
    """A loss function that is sharded over a mesh, as `research.shard` returns it.

    Call it to evaluate the loss, or call `value_and_grad` to get its gradients too. `print` shows
    what each mesh axis splits.
    """

    # `research.shard` sets these, so that `research.inspect` can compile for absent GPUs.
    _on_devices: Callable[[Sequence[jax.Device]], "Sharded"]
    _problem_on: Callable[[jax.Device], Problem]
    _takes_all_devices: bool

    def __init__(
        self,
        loss: UserLoss,
        settings: Settings,
        parameters: Tree,
        batch: Tree,
        others: tuple[Tree, ...],
        limit: Limit | None = None,
    ):
        self.mesh: Mesh = settings.mesh
        """The mesh that holds all arrays. It has every axis, and the unused ones have size 1."""
        self.notes: list[Note] = []
        """The notes on Reigen's rewrites of the loss. Each names a source line, and says which
        operation got a kernel or a lower precision, or why it did not."""
        self._loss = loss
        self._settings = settings
        self._limit = limit
        self._batch_shapes = batch
        self._last = Attempt(settings.remat, settings.microbatches)
        """The settings of the last traced gradient, which the `limit` may have chosen."""
        self._is_undivided = False
        """Whether that gradient had to take the whole batch at once, without any pipeline."""

        # Trace the loss.
        example = shapes_of(loss.arguments(parameters, batch, others, {}))
        rows = example.rows
        self._rows = rows
        self._usual_rows = settings.usual_rows or rows
        jaxpr = loss.jaxpr(example, self.mesh)
        self._tolerance = tolerance_of(jaxpr, settings)
        self._has_checks = has_checks(jaxpr)
        work = sum(map(work_of, jaxpr.eqns))
        self._may_skip_padding = is_worth_probing(work, example.batch, self.mesh)
        if loss.explicit_axes:
            text = f"XLA chooses the shardings that the model states for {loss.explicit_axes}"
            self.notes.append(Note(text, "its `out_sharding` and `reshard`", False))

        # Find its weights and its blocks, and place them.
        leaves = leaves_of(shapes_of((loss.hide_static(parameters), *hide_static(others))))
        self._annotated_names = _names_in_annotations(leaves)
        weights = find_weights(loss, example, leaves, jaxpr, settings)
        blocks = find_blocks(weights, settings, loss.has_flat_names, rows)
        placement = Placement(weights, blocks, settings)
        shardings = placement.shardings()
        self._derived_rules = placement.derived
        rounded = _rounded_weights(loss, example, settings) if settings.zero == 1 else []
        self._trees = TreeShardings(
            loss, weights, shardings, self.mesh, settings.zero, rounded, settings.offload
        )
        if not settings.is_chosen:
            self._warn_of_replicated_weights()
        if any(self.mesh.shape[axis] > 1 for axis in LAYOUT["batch"].mesh_axes):
            warning = warning_of_undivided_work(jaxpr, len(weights.trained), rows)
            if warning:
                warn_of_cost(warning)
        if self.mesh.shape["context"] > 1:
            inputs = jaxpr.invars[len(example.weights) :][: len(jax.tree.leaves(example.batch))]
            if warning := warning_of_idle_context(jaxpr, inputs, self.mesh, rows):
                warn_of_cost(warning)

        # Put the passes together.
        self._compilation = Compilation(settings.deterministic)
        self._compilation.shard_over_context = settings.shard_over_context
        self._compilation.pipeline = _stages(blocks, settings)
        self._blocks = blocks
        self._warned: set[str] = set()
        self._warn_of_estimates()
        self._passes = self._passes_for(blocks.layers, weights)
        if blocks.fallback is not None:
            fallback = self._passes_for(blocks.fallback, weights)
            self._passes = replace(self._passes, fallback=fallback)
        if settings.kernels:
            agree_on_kernels(self._compilation, self.mesh, settings.rewrites, loss, *example)

    def _passes_for(self, repeated: Repeated | None, weights: Weights) -> ShardedLoss:
        """Returns the loss, cut at these layers or for None into pieces."""
        settings = self._settings
        trained = {number: number for number in range(len(weights.trained))}
        nesting = Nesting.of(repeated and repeated.renumbered(trained), len(trained))
        layers = None
        if repeated is not None:
            layers = ModelLayers(
                stack=nesting.stack,
                name=repeated.name,
                count=repeated.length,
                scan=LayerScan(settings.remat or "auto"),
            )
        staged = repeated
        if staged is None and settings.stages > 1:  # any frozen weight may go to a stage, as it is
            columns = [[number] for number in range(len(weights.leaves))]
            staged = Repeated(name="", length=1, columns=columns, is_stacked=True)
        shards = nesting.stacked(self._trees.shards)
        layout = StoredLayout(
            layers=StoredLayers(nesting.stack, 0 if repeated is None else repeated.length),
            zero=settings.zero,
            parameters=nesting.stacked(self._trees.stored),
            shards=shards,
            sent=shards,
            frozen={},  # each call has its own
        )
        engine = Engine(
            layout,
            settings.rewrites,
            settings.remat,
            self.notes,
            microbatches=settings.microbatches,
            mixing=self._mixing(),
            layers=layers,
            stages=self._compilation.pipeline,
        )
        return ShardedLoss(
            loss=self._loss,
            stored=self._trees.stored,
            nesting=nesting,
            engine=engine,
            frozen_layers=partial(
                frozen_layers,
                staged,
                weights,
                fixed_paths=self._loss.fixed_paths,
                sharding_of=self._trees.in_a_step,
            ),
            usual_rows=self._usual_rows,
            on_whole_batch=self._note_whole_batch,
        )

    def _mixing(self) -> Mixing:
        if self._settings.keeps_results:
            return Mixing.NEVER
        return Mixing.ACCEPTED if self._settings.independent_examples else Mixing.UNSTATED

    def _note_whole_batch(self) -> None:
        self._is_undivided = True

    def _passes_here(self) -> ShardedLoss:
        """Returns the passes for the current trace."""
        budget = OUTERMOST.value.budget
        if budget is not None and budget.model is self._compilation:
            return self._passes.changed(budget.attempt)
        return self._passes

    def __repr__(self) -> str:
        """Returns what each axis of the mesh splits."""
        settings = self._settings
        lines = {
            "mesh": describe(self.mesh),
            "weights": describe_sharding(self._trees.by_name) or "all are replicated",
        }
        batch_axes = [axis for axis in LAYOUT["batch"].mesh_axes if self.mesh.shape[axis] > 1]
        lines["batch"] = f"split over {' × '.join(batch_axes)}" if batch_axes else "replicated"
        if self._is_undivided:
            lines["batch"] += ", all at once, since microbatches cannot divide the network"
        elif self._last.microbatches > 1:
            lines["batch"] += f", in {self._last.microbatches} microbatches"
        if self.mesh.shape["context"] > 1:
            lines["sequences"] = "split over context"
        if layers := self._passes.engine.layers:
            lines["blocks"] = f"{layers.count} of {in_words(layers.name)}"
            if (stages := self._passes.engine.stages) and not self._is_undivided:
                lines["blocks"] += f" on {settings.stages} stages, by {stages.schedule.name}"
            if self._last.remat is not None:
                lines["blocks"] += f", with remat {self._last.remat}"
        if settings.offload is not None:
            lines["on the host"] = OFFLOADED[settings.offload]
        if settings.memory_gb is not None:
            lines["budget"] = f"{settings.memory_gb:g} GB, with remat={self._last.remat!r}"
        lines |= {name: line for name, (line, _) in self._estimates().items() if line}
        return "\n  ".join(["Sharded", *(f"{name}: {line}" for name, line in lines.items())])

    def pieces(self) -> list[PieceShare]:
        """Returns the estimated work of each piece, if a pipeline has cut the model into pieces.

        The list is empty without a pipeline, or if the stages have equal blocks.
        `research.plots.pieces` draws it.
        """
        stages = self._passes.engine.stages
        if stages is None or not stages.has_pieces or self._blocks.work is None:
            return []
        return self._blocks.work.pieces(stages.schedule)

    def _warn_of_replicated_weights(self) -> None:
        by_name = self._trees.by_name
        if warning := warning_of_fsdp(self.mesh, self._settings.shard_over_context, by_name):
            warn_of_cost(warning)
        split = shares_of_axes(self._trees.by_name).get("tensor")
        if split and split.share < SMALL_SHARE:
            warn_of_cost(
                f"`tensor` splits only {split.share:.0%} of the weights, and replicates the "
                f"others: add `rules`, first for {split.largest_unsplit}, or use `fsdp`"
            )

    def _estimates(self) -> dict[str, Estimate]:
        if self._is_undivided and self._passes.engine.stages:
            return {}  # they are about a pipeline that does not run
        return self._blocks.estimates(self._compilation.pipeline, self._last.remat)

    def _warn_of_estimates(self) -> None:
        for estimate in self._estimates().values():
            if estimate.warning and estimate.line not in self._warned:
                self._warned.add(estimate.line)
                warn_of_cost(estimate.warning)

    def _needs(self, step: Traced) -> Needs:
        """Returns the sizes that decide what a `step` sends."""
        trained = self._trees.shards
        frozen = [*self._trees.by_name.values()][len(trained) :]
        calls = calls_of_loss(step.jaxpr)
        return Needs(self.mesh.shape, trained, frozen, self._last.microbatches, calls)

    # The loss -----------------------------------------------------------------------------------

    def value_and_grad(
        self, parameters: Tree, batch: Tree, *others: Tree, **named: Tree
    ) -> tuple[Tree, Tree]:
        """Computes the loss and its gradients on the mesh.

        It replaces `jax.value_and_grad(loss, has_aux=has_aux)` in your step. It warns if you call
        it under a `jax.set_mesh` with a mesh in which JAX could not use these gradients.

        Args:
            parameters: a pytree with the structure and the shapes of the one that `shard` got.
            batch: the global batch, with the examples of all devices.
            *others: the further arguments of the loss, such as a random key.
            **named: its keyword arguments.

        Returns:
            `(loss, gradients)`, or with `has_aux` `((loss, aux), gradients)`. The gradients are
            sharded. A leaf that is not a floating-point array gets the gradient None.
        """
        if not OUTERMOST.value.is_reference and (clash := clash_with_context(self.mesh)):
            warn_of_cost(clash)
        call = parameters, batch, others, named
        if not is_traced(call):
            return self._jitted_value_and_grad(parameters, batch, *others, **named)
        outcome = self._in_transformation(call, backward=True)
        gradients = self._loss.like_parameters(outcome.gradients)
        return self._as_returned(outcome), restore_static(gradients, as_none=True)

    def __call__(self, parameters: Tree, batch: Tree, *others: Tree, **named: Tree) -> Tree:
        """Computes the loss on the mesh without its gradients, as an evaluation needs it.

        Args:
            parameters: a pytree with the structure and the shapes of the one that `shard` got.
            batch: the global batch, with the examples of all devices.
            *others: the further arguments of the loss, such as a random key.
            **named: its keyword arguments.

        Returns:
            The loss, or with `has_aux` `(loss, aux)`.
        """
        call = parameters, batch, others, named
        if not is_traced(call):
            return self._jitted_value(parameters, batch, *others, **named)
        return self._as_returned(self._in_transformation(call, backward=False))

    @cached_property
    def _jitted_value_and_grad(self) -> Callable[..., Tree]:
        return self.jit(self.value_and_grad)

    @cached_property
    def _jitted_value(self) -> Callable[..., Tree]:
        return self.jit(self.__call__)

    def _as_returned(self, outcome: Outcome) -> Tree:
        loss, aux = outcome.result
        return (loss, aux) if self._loss.has_aux else loss

    @lifting_flags
    def _in_transformation(self, call: Tree, backward: bool) -> Outcome:
        """Returns the outcome of a traced `call`, inside our `jit` or a user's transformation."""
        if OUTERMOST.value.is_reference:
            return self._as_written(backward, *self._loss.arguments(*call))
        if not jax.sharding.get_abstract_mesh().empty:
            return self._run(call, backward)
        # The transformation may be a `vmap` alone, which would run each operation by itself.
        hidden = with_contents(self._loss.hide_static(call))
        return self._jitted_run(onto_devices(hidden, self.mesh), backward)

    @cached_property
    def _jitted_run(self) -> Callable[[Tree, bool], Outcome]:
        return jax.jit(self._run, static_argnames="backward")

    def _run(self, call: Tree, backward: bool) -> Outcome:
        mesh = mesh_of_step(self.mesh)
        # Libraries such as Diffrax compute constants while they are traced, also on a stage.
        with spelled_as_arguments(), located(), use_abstract_mesh(mesh), without_devices():
            weights, batch, others = jax.tree.map(jnp.asarray, self._loss.arguments(*call))
            arguments = Arguments(weights, batch, others)
            if has_lifted_flags() and not self._loss.is_traced:
                jax.eval_shape(with_user_flags(self._loss), *arguments)  # raises as JAX would
            if arguments.rows == 0:
                return self._as_written(backward, *arguments)
            if self._is_single_example(batch):
                return self._of_single_example(arguments, backward)
            replicas = 1 if "replica" in mesh.manual_axes else mesh.shape["replica"]
            passes = self._passes_here()
            settings = replace(self._settings, microbatches=passes.engine.microbatches)
            if cause := settings.cause_of_uneven_parts(arguments.rows, replicas):
                report_slow_batch(cause)
            if [w.shape for w in weights] != [w.shape for w in self._trees.stored]:
                raise UserError(
                    "the parameters have other shapes than those given to `shard`: call `shard` "
                    "again for another model"
                )
            others = self._trees.with_frozen_sharded(others)
            if backward:
                self._is_undivided = False
            outcome = self._computed(partial(passes, backward), weights, batch, others)
            loss, aux = outcome.result
            outcome = outcome._replace(result=(leaving_loss(loss), aux))
            if not backward:
                return outcome
            self._last = Attempt(passes.engine.remat, passes.engine.microbatches)
            if (
                self._passes.engine.stages and self._passes.engine.layers
            ):  # they may not share the loss
                self._warn_of_estimates()
            return outcome._replace(gradients=placed_like(outcome.gradients, self._trees.shards))

    def _computed(self, passes: Callable[..., Outcome], *arguments: Tree) -> Outcome:
        with self._compilation.tracing():
            compute = partial(passes, *entering_loss(arguments))
            return self._guarded(compute, is_mixed=self._settings.dtype is not None)

    def _guarded(self, compute: Callable[[], Outcome], is_mixed: bool = False) -> Outcome:
        """Returns `compute()`, with guards unless our `jit` adds them to the step."""
        settings = RewriteSettings(needs_guards=not OUTERMOST.value.is_guarded, is_mixed=is_mixed)
        return call_with_passes(settings, compute)

    def _is_single_example(self, batch: Tree) -> bool:
        """Returns whether `batch` is one example, as under a `jax.vmap`, and cannot be split."""
        sizes = {array.shape[:1] for array in jax.tree.leaves(batch)}
        has_parts = num_parts("batch") * self._settings.microbatches > 1
        return sizes == {(1,)} and has_parts

    def _of_single_example(self, arguments: Arguments, backward: bool) -> Outcome:
        """Without a `backward` pass, it runs the loss as it is written. JAX can then differentiate
        it, as `jax_privacy` does."""
        settings = self._settings
        if settings.stages > 1:
            warn_of_cost(
                "a single example fills no pipeline, so the stages send their weights and may "
                "repeat its work: use `data` or `fsdp` in place of `stage`"
            )

        def as_written(arguments: Arguments) -> Outcome:
            weights, batch, others = arguments
            batch = jax.tree.map(split_when_mapped, batch)
            others = self._trees.with_frozen_sharded(others)
            return self._guarded(partial(self._as_written, backward, weights, batch, others))

        def rewritten(arguments: Arguments) -> Outcome:
            with spelled_as_arguments(), located():
                return self._computed(self._passes_here().of_example, *arguments)

        if backward:
            return on_devices_when_mapped(as_written, rewritten)(arguments)
        if settings.dtype or settings.remat:
            warn_of_cost(
                "a single example runs as it is written: put dtype and remat into the loss"
            )
        return as_written(arguments)

    def _as_written(
        self, backward: bool, weights: list[jax.Array], batch: Tree, others: Others
    ) -> Outcome:
        if not backward:
            return Outcome(self._loss(weights, batch, others), [])
        return Outcome(*jax.value_and_grad(self._loss, has_aux=True)(weights, batch, others))

    # The user's trees ---------------------------------------------------------------------------

    @lifting_flags
    def init(self, function: Callable[..., Tree], *arguments: Tree) -> Tree:
        """Runs an initialization so that its results are already sharded.

        Each device computes only its own shards, so the model may be larger than any one device.
        For example, write `sharded.init(init, key)` instead of `init(key)`.

        Args:
            function: a function that returns the parameters, an optimizer state, or any pytree that
                contains them.
            *arguments: its arguments, such as a random key.

        Returns:
            The result of `function(*arguments)`, sharded as `shardings` says.
        """
        if OUTERMOST.value.is_reference:
            return function(*arguments)
        hide = self._loss.hide_static
        create = with_user_flags(function)
        return create_on(self.mesh, self._annotated_names, create, arguments, hide, self.shardings)

    @lifting_flags
    def place(self, tree: Tree) -> Tree:
        """Shards arrays that already exist, such as pretrained weights.

        As with `jax.device_put`, a result may share its memory with the array that you gave. If a
        step donates the result, your array is then deleted too.

        Args:
            tree: the parameters, or any pytree that contains them. All processes must pass the same
                values.

        Returns:
            The same pytree, sharded as `shardings` says.
        """
        return restore_static(self._trees.place(self._loss.hide_static(tree)))

    def shardings(self, tree: Tree) -> Tree:
        """Returns the sharding of each array in a pytree, for example to restore a checkpoint.

        An array is sharded like a parameter or a frozen weight if its path ends with that weight's
        path. So Adam's moment `mu.up.kernel` is sharded like `up.kernel`. If a tree has all the
        parameters under other paths, they are matched by shape. All other arrays are replicated.

        Args:
            tree: a pytree of arrays or shapes, such as the parameters or a `TrainState`.

        Returns:
            A pytree of the same structure, with a `NamedSharding` for each array.
        """
        return self._trees.of(tree)

    @property
    def batch_sharding(self) -> NamedSharding:
        """The sharding of a global batch.

        If each process loads its own rows, pass it to `jax.make_array_from_process_local_data`.
        """
        return NamedSharding(self.mesh, jax.P(LAYOUT["batch"].mesh_axes))

    # The user's step ----------------------------------------------------------------------------

    def jit(
        self, function: Callable[..., Tree] | None = None, **options: Tree
    ) -> Callable[..., Tree]:
        """Compiles a training step that calls this loss. Use it instead of `jax.jit`.

        As with `research.jit`, each call moves its arguments to the mesh, and the new state comes
        back with the same shardings. But NNX modules do not change in place, so return them.

        Args:
            function: your step, which calls this loss or its `value_and_grad`. Leave it out to get
                a decorator.
            **options: any option of `jax.jit`, such as `donate_argnums`.

        Returns:
            The step, with `lower` and `trace` as in JAX. Its `check(*arguments)` compares all its
            results with plain JAX on one device, without donating an argument. The possible
            outcomes are those of `Sharded.check`.
        """
        if function is None:
            return partial(self.jit, **options)
        plan = self._step_plan()
        step = MeshStep(with_user_flags(function), options, lambda _: plan, self._loss.hide_static)
        step.sharded = self  # type: ignore[attr-defined]
        return step

    def _step_plan(self) -> StepPlan:
        """Returns the plan of a step around this loss."""
        return StepPlan(
            shardings=StepShardings(self.mesh, [self._trees], self._rows),
            compilation=self._compilation,
            tolerance=self._tolerance,
            limit=self._limit,
            needs=self._needs,
            notes=self.notes,
            may_skip_padding=self._may_skip_padding,
            has_checks=self._has_checks,
        )

    def check(self, parameters: Tree, batch: Tree, *others: Tree, **named: Tree) -> bool:
        """Checks that the sharded loss computes the same as plain JAX on one device.

        It compares the loss, its `aux` results and its gradients. In 16-bit dtypes and on
        accelerators, rounding could hide a fault, so there it also runs both programs at full
        precision.

        Args:
            parameters: the parameters, as arrays. They must be small enough for one device.
            batch: the global batch, with the examples of all devices.
            *others: the further arguments of the loss, such as a random key.
            **named: its keyword arguments.

        Returns:
            True if all results agree up to rounding. False, with a warning, if the comparison could
            have missed a fault, for example because a gradient is zero.

        Raises:
            RunError: if a result differs by more than rounding explains. It names the first one.
        """

        def by_name(result: Tree, gradients: Tree) -> _Results:
            names = map(path_text, self._loss.weight_paths)
            loss, aux = result
            return _Results(loss, aux, dict(zip(names, jax.tree.leaves(gradients), strict=True)))

        def on_mesh(*arguments: Tree, **named: Tree) -> _Results:
            result, gradients = self.value_and_grad(*arguments, **named)
            return by_name(result if self._loss.has_aux else (result, None), gradients)

        def plain(parameters: Tree, batch: Tree, *others: Tree, **named: Tree) -> _Results:
            arguments = self._loss.arguments(parameters, batch, others, named)
            return by_name(*self._as_written(True, *arguments))

        call = (parameters, batch, *others), named
        pair = Pair(on_mesh, plain, call, options={}, updates_state=False)
        return agrees(pair, self._step_plan(), self._loss.hide_static)


class _Results(NamedTuple):
    """The results of a loss, under the names that `check` reports."""

    loss: jax.Array
    aux: Tree
    gradient: dict[str, jax.Array]


def _rounded_weights(loss: UserLoss, example: Arguments, settings: Settings) -> list[int]:
    """Returns the numbers of the weights that the `loss` reads only with fewer bits."""
    with use_abstract_mesh(AbstractMesh((), ())), use_abstract_mesh(settings.mesh.abstract_mesh):
        types = types_of_weights(settings.rewrites, loss, *example)
    return [number for number, each in enumerate(example.weights) if each.dtype != types[number]]


def _stages(blocks: FoundBlocks, settings: Settings) -> Stages | None:
    """Returns the pipeline, if the mesh has stages. Raises UserError for too few layers."""
    layers = blocks.layers or blocks.fallback
    if settings.stages == 1:
        return None
    if layers is not None:
        rounds = settings.chunks // settings.stages
        check_enough_layers(layers.name, layers.length, settings.stages, rounds)
    return Stages(
        settings.pipeline,
        settings.mesh,
        settings.microbatches,
        StoredLayers(count=0 if layers is None else layers.length),
        has_full_remat=settings.remat == "full",
        prefers_pieces=blocks.layers is None,
    )


def _names_in_annotations(leaves: list[Leaf]) -> list[str]:
    """Returns the mesh axes that Flax itself expects for the annotations of these `leaves`."""
    names: set[str] = set()
    for leaf in leaves:
        if leaf.annotation is not None:
            stated = name_parts(leaf.annotation.names)
            names.update(stated, name_parts(tuple(map(leaf.annotation.rules.get, stated))))
    return sorted(names)
