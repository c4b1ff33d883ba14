"""The step that a run writes: the initial state of one model, its gradient and its update.

    g_t = 1/n · Σ_i ∇ℓ(w_t; x_i)        over the n targets of a batch
    w_{t+1} = w_t + update(g_t)          by any optax optimizer

It is a `LocalUpdate` that states the roles of its arrays, as the fields of a `TrainState`. The cut
at which algorithms act lies between `gradients` and `apply_update`.

This file contains no communication. XLA's partitioner derives it from the shardings of state and
batch: all-reduces of gradients over `data`, all-gathers of parameters and reduce-scatters of
gradients over `fsdp`, and all-reduces of activations over `tensor`.
"""

import operator
from collections.abc import Callable
from dataclasses import replace
from functools import cached_property, partial
from typing import Any

import jax
import jax.numpy as jnp
import optax
from flax import nnx

from research.base import Tree
from research.hosts.group.log import errors_as_warnings
from research.hosts.system.device_memory import fetched
from research.losses.loss import divisor, mean_loss
from research.losses.objective import ROWS
from research.methods.fixed_parameters import SentPart, without_gradients, zeros_if_fixed
from research.methods.state import (
    NO_HOOKS,
    OF_THE_UPDATE,
    Batch,
    Begun,
    Hooks,
    OfReplicas,
    StepMetrics,
    Sums,
    TrainState,
    apply_gradients,
)
from research.models.model import num_rows
from research.models.parameters import describe_parameters
from research.models.wrapping.any_module import with_overwritten
from research.optimizers import trained_parameters, with_parameter_layout
from research.optimizers.mup.running import NO_MUP, RunningMuP, following
from research.parallel.compiling.checked_programs import Compilation
from research.parallel.compiling.program_inputs import ProgramInputs
from research.parallel.jaxprs.rewriting import Note, with_rewrites
from research.parallel.layer_stacks.rows import LayerOrder
from research.parallel.layer_stacks.stored_parameters import Parameter
from research.parallel.padding.steps import capacity_of_losses
from research.parallel.pipelines.pipeline import empty_sums
from research.parallel.rewrites.offload import offloaded, with_optimizers_offloaded
from research.parallel.rewrites.order import rewrites_for
from research.parallel.spmd.fsdp import placed_like, shardings_of
from research.parallel.spmd.layout import constrain
from research.parallel.weight_rules.optimizer_sharding import placed_state
from research.recipe.after_step import AfterStep
from research.recipe.loss import at_once, in_parts
from research.recipe.model import BuiltModel, with_weights
from research.recipe.objectives import Turns, totals_of
from research.recipe.plan import RunPlan, abstract_model, passes_of
from research.recipe.programs import ModelProgram, facts_for_passes, telling_step
from research.recipe.rewrites import rewrite_settings
from research.recipe.skipped_batches import screened, with_skipped


class RunStep:
    """Pure functions of one model. `jit` compiles them, alone or as parts of an algorithm's step.

    Raises UserError if the model cannot use the mesh.
    """

    def __init__(
        self,
        built: BuiltModel,
        plan: RunPlan,
        optimizer: optax.GradientTransformation,
        learning_rate: optax.Schedule | None = None,
        is_fixed: Callable[[str], bool] = lambda name: False,
        skips: bool = False,
        after_step: Callable[..., None] | None = None,
        mup: RunningMuP = NO_MUP,
        inputs: ProgramInputs | None = None,
    ):
        """`learning_rate` is only logged (None: unknown). `is_fixed` says by its name whether a
        parameter gets no gradient. `skips` says that the optimizer skips gradients that are not
        finite. `after_step(module, context)` can change the module. `mup` scales the initial
        weights and all `fitted` optimizers. The optimizer may read numbers from the `inputs`."""
        self.built = built
        self.plan = plan
        self.mesh = plan.mesh
        self.mup = mup
        self.skips = skips
        self.inputs = inputs or ProgramInputs()
        self._learning_rate = learning_rate

        self.passes = passes_of(built, plan, has_after_step=after_step is not None)
        layout = self.passes.layout
        self.layout = layout
        self.shards = layout.shards
        self.compilation = Compilation()
        self.compilation.shard_over_context = plan.shard_over_context
        self.compilation.pipeline = self.passes.stages
        self.facts = facts_for_passes(built, self.mesh.size)
        self.skips_padding = False
        """Whether the last traced gradient has skipped padding."""

        built.frozen.abstract = layout.frozen
        if jax.tree.leaves(layout.frozen):
            placed = shardings_of(layout.frozen)
            built.frozen.read = jax.jit(self._initial_frozen, out_shardings=placed)
        self.lists = built.stack.lists(built.own_shapes, layout.parameters, layout.layers.order)
        """Where the state has the parameters of the module's lists."""
        if isinstance(built.loss, Turns):
            built.loss = replace(built.loss, lists=self.lists)
        self.fixed = self._fixed(is_fixed)
        """Whether each parameter stays as it starts: a bool, or a mask of a stack's layers."""
        self.after_step = AfterStep(after_step, built, layout)
        """`after_step(key, parameters, buffers)`: both after the user's function, if any."""

        self.optimizer = self.fitted(optimizer)
        _, changed_buffers = self.after_step.changes
        self.abstract_model = abstract_model(built, plan, layout, changed_buffers)
        """Shapes and shardings of a state without an optimizer."""
        of_optimizer = placed_state(self.optimizer.init, self.shards, self.mesh)
        self.abstract_state = self.abstract_model._replace(optimizer=of_optimizer)
        self.shardings: Tree = shardings_of(self.abstract_state)
        self.init: Callable[..., TrainState] = jax.jit(self.initial, out_shardings=self.shardings)
        """The compiled form of `initial`."""

    def _fixed(self, is_fixed: Callable[[str], bool]) -> Tree:
        marked = {
            "/".join(map(str, path))
            for path, variable in nnx.to_flat_state(self.built.structure.parameters)
            if variable.get_metadata("is_fixed", False)
        }
        return jax.tree.map_with_path(
            lambda path, _: self.lists.mask(lambda name: name in marked or is_fixed(name), path),
            self.layout.parameters,
        )

    def jit(
        self, function: Callable[..., Tree], is_step: bool = False, **options: Tree
    ) -> ModelProgram:
        """Returns `jax.jit(function, **options)`, for a function that may call the model.

        If it `is_step`, it also gets the passes of an update.
        """
        facts = self.facts._replace(shards=jax.tree.leaves(self.shards) if is_step else ())
        if self.built.has_own_objective or self.after_step.function is not None:
            function = telling_step(function)
        return ModelProgram(self.compilation, facts, self.built.frozen, function, options)

    # The state ------------------------------------------------------------------------------------

    def initial(self, weights: Tree = None) -> TrainState:
        """Returns the state before the first step. See `start` for the `weights`."""
        parameters, buffers = self.start(weights)
        zero = jnp.zeros((), jnp.int32)
        return TrainState(zero, parameters, buffers, self.optimizer.init(parameters))

    def start(
        self, weights: Tree = None, number: int | jax.Array = 0, count: int = 1
    ) -> tuple[Tree, Tree]:
        """Returns the first parameters and buffers of model `number`. If that is traced, it is one
        of `count` models.

        `weights` has pretrained parameters and buffers in one nested dict, in the layout of the
        state. All arrays that it lacks are random.
        """
        parameters, buffers, _ = self.built.initial_arrays(self._seed(), number, count)
        if self.mup.parametrization is not None:
            parameters = self.mup.parametrization.initialize(parameters)
        parameters = self.layout.spread(self.layout.layers.stored(parameters))
        stages = jax.sharding.get_abstract_mesh().shape.get("stage", 1)  # shapes need no mesh
        if self.layout.zero == 1 and stages > 1:  # or XLA gathers each whole stack
            parameters = placed_like(parameters, self.shards)
        return with_weights((parameters, buffers), jax.tree.map(fetched, weights))

    def _initial_frozen(self) -> Tree:
        frozen = self.built.initial_arrays(self._seed()).frozen
        return self.layout.spread(self.layout.layers.stored(frozen))

    def _seed(self) -> int | jax.Array:
        return self.inputs.get("seed", self.built.seed, "uint32")

    def module(self, parameters: Tree, buffers: Tree) -> Any:
        """Returns the Flax module with these arrays of a state."""
        return self.built.module(self.layout, parameters, buffers)

    @cached_property
    def descriptions(self) -> dict[str, Parameter]:
        """How the state stores each parameter, by its name."""
        built = self.built
        is_known = built.structure.is_model and not built.stack.members
        uses = None if is_known else built.scanned_dimensions()
        order = self.layout.layers.order
        return describe_parameters(built.shapes, built.own_shapes, self.shards, uses, order)

    def stored_weights(self) -> dict[str, Parameter]:
        """Returns how the parameters and the frozen weights are stored, without a trace."""
        built = self.built
        describe = partial(
            describe_parameters, built.shapes, uses=None, layer_order=self.layout.layers.order
        )
        frozen = describe(nnx.to_pure_dict(built.structure.frozen), self.layout.frozen)
        return describe(built.own_shapes, self.shards) | frozen

    @property
    def orders(self) -> dict[str, LayerOrder]:
        """The `order` of each stack that has one, by its name. What stores a state records them."""
        if not self.layout.layers.order:
            return {}
        weights = self.stored_weights()
        return {name: weight.order for name, weight in weights.items() if weight.order}

    def as_stored(self, state: Tree) -> Tree:
        """Returns the shapes of an algorithm's `state` between two steps, when some arrays may lie
        on the host."""
        if self.plan.offload == "all":
            state = state._replace(parameters=offloaded(state.parameters))
        return with_optimizers_offloaded(state) if self.plan.offload else state

    # A step ---------------------------------------------------------------------------------------

    def update(
        self, state: TrainState, batch: Batch, hooks: Hooks = NO_HOOKS
    ) -> tuple[TrainState, StepMetrics]:
        """Returns the state after one update with the gradient of `batch`, and its metrics."""
        key = self.key(state.step)
        parameters = state.parameters if hooks.stale is None else hooks.stale
        gradients, sums, buffers = self.gradients(parameters, state.buffers, batch, key)
        after, norms = self.apply_update(
            state._replace(buffers=buffers),
            hooks.on_gradients(gradients),
            key,
            mean_loss(sums.totals),
            change=hooks.on_updates,
        )
        return after, self.metrics(state.step, sums, *norms)

    def begin(
        self, state: TrainState, batch: Batch, number: jax.Array, changes_gradients: bool
    ) -> Begun:
        """Computes the gradient of replica `number`."""
        key = jax.random.fold_in(self.key(state.step), number)
        gradients, sums, buffers = self.gradients(state.parameters, state.buffers, batch, key)
        return Begun((gradients, sums, buffers), sums.totals.loss, sums.totals.targets)

    def finish(
        self, state: TrainState, batch: Batch, number: jax.Array, begun: Begun, hooks: Hooks
    ) -> tuple[TrainState, tuple[Sums, jax.Array]]:
        """Returns a replica after its update, with its sums and the norm of its gradient."""
        gradients, sums, buffers = jax.lax.optimization_barrier(begun.work)
        gradients = hooks.on_gradients(gradients)
        after, _ = self.apply_update(
            state._replace(buffers=buffers),
            gradients,
            self.key(state.step),
            change=hooks.on_updates,
            with_norms=False,
        )
        return after, (sums, optax.tree.norm(gradients))

    def of_replicas(self, before: TrainState, batch: Batch, replicas: OfReplicas) -> StepMetrics:
        """Returns the metrics of a step, from the sums and the mean norms of all `replicas`."""
        sums, gradient_norms = replicas.results
        counted = None if self.skips else replicas.alive  # a skipped batch counts itself

        def total(rows: jax.Array) -> jax.Array:
            return jnp.sum(jnp.moveaxis(rows, 0, -1), axis=-1, where=counted)

        gradient_norm = jnp.mean(gradient_norms, where=replicas.can_update)
        parameter_norm = jnp.mean(jax.vmap(optax.tree.norm)(replicas.parameters))
        metrics = self.metrics(
            before.step, jax.tree.map(total, sums), gradient_norm, parameter_norm
        )
        if replicas.can_update is not None:
            metrics["loss"] = jnp.where(jnp.any(replicas.can_update), metrics["loss"], jnp.nan)
        return metrics

    def beside_weights(self, state: TrainState, batch: Batch) -> Tree:
        """Returns the second argument of `objective`."""
        return state.buffers

    def with_gradients(
        self, state: TrainState, batch: Batch, gradients: Tree, sums: Sums, is_empty: jax.Array
    ) -> tuple[TrainState, StepMetrics]:
        """Is `update` with private `gradients`. The loss is private, so no optimizer gets it."""
        after, norms = self.apply_update(state, gradients, self.key(state.step))
        metrics = self.metrics(state.step, sums, *norms)
        for name in metrics.keys() - OF_THE_UPDATE:  # an empty sample has no mean
            metrics[name] = jnp.where(is_empty, jnp.nan, metrics[name])
        return after, metrics

    def with_metrics(self, results: StepMetrics, metrics: Callable[[], StepMetrics]) -> StepMetrics:
        """Returns the `results` of an update with the `metrics` of its algorithm."""
        return results | metrics()

    def gradients(
        self, parameters: Tree, buffers: Tree, batch: Batch, key: jax.Array
    ) -> tuple[Tree, Sums, Tree]:
        """Returns the gradient of the mean loss over `batch`, the sums over the batch, and the
        updated buffers. The dropout of an example depends on `key` and its row number.

        If the step `skips`, see `screened` for a batch that is not finite.
        """
        result = self._gradients(parameters, buffers, batch, key)
        return screened(*result, buffers) if self.skips else result

    def _gradients(
        self, parameters: Tree, buffers: Tree, batch: Batch, key: jax.Array
    ) -> tuple[Tree, Sums, Tree]:
        rows = jnp.arange(num_rows(batch))
        keys = jax.vmap(lambda row: jax.random.fold_in(key, row))(rows)
        batch = batch | {"keys": constrain(keys, "batch")}
        self.skips_padding = capacity_of_losses() is not None
        of_objective = partial(in_parts, self.built, self.passes, parameters, buffers, batch)
        loss = self.built.loss
        if isinstance(loss, Turns) and (self.passes.stages or self.plan.microbatches > 1):
            total, (sums, buffers) = loss.one_by_one(of_objective, empty_sums(parameters), buffers)
        else:
            total, (sums, buffers) = of_objective(loss, backward=True)
        total = zeros_if_fixed(total, self.fixed)
        scale = 1 / divisor(sums.totals.targets)  # multiplication is faster than division

        def mean(gradient: jax.Array) -> jax.Array:
            # For a complex parameter, JAX's gradient is the conjugate of the steepest ascent.
            return scale * (gradient.conj() if jnp.iscomplexobj(gradient) else gradient)

        return jax.tree.map(mean, total), sums, buffers

    @property
    def gathers_once(self) -> bool:
        """Whether a step gathers its parameters once, as in stages 1 and 2 of ZeRO."""
        return self.layout.zero < 3

    def gathered(self, parameters: Tree) -> Tree:
        """Returns the parameters as all microbatches of a step read them."""
        return self.layout.gathered(parameters)

    def objective(
        self, parameters: Tree, buffers: Tree, batch: Batch
    ) -> tuple[jax.Array, tuple[Sums, Tree]]:
        """Returns the sum of losses and penalties over `batch`, for differentiation, and (the sums
        over the batch, the updated buffers)."""
        parameters = without_gradients(parameters, self.fixed)
        sums, updated = at_once(self.built, self.passes, parameters, buffers, batch, train=True)
        return sums.totals.loss + sum(sums.extras.penalties.values()), (sums, updated)

    def fitted(self, optimizer: optax.GradientTransformation, is_outer: bool = False) -> Any:
        """Returns `optimizer`, which knows how this model's parameters are stored, and leaves the
        fixed ones as they are. It may get a part of the parameters. If it `is_outer`, its gradients
        are differences of weights, which μP has already scaled."""
        shapes = nnx.traversals.flatten_mapping(self.built.own_shapes)
        ranks = {self.built.stack.stored_path(path): leaf.ndim for path, leaf in shapes.items()}
        init, update = with_parameter_layout(
            following(self.mup._replace(is_outer=is_outer), optimizer),
            self.shards,
            ranks,
            lambda name: self.descriptions.get(name, Parameter()),
            self.lists,
        )

        def without_fixed(*arguments: Tree, **extra: Tree) -> tuple[Tree, Tree]:
            updates, state = update(*arguments, **extra)
            return _by_path(zeros_if_fixed, updates, self.fixed), state

        return optax.GradientTransformationExtraArgs(init, without_fixed)

    def apply_update(
        self,
        state: TrainState,
        gradients: Tree,
        key: jax.Array | None,
        loss: jax.Array | None = None,
        optimizer: optax.GradientTransformation | None = None,
        change: Callable[[Tree], Tree] = lambda updates: updates,
        with_norms: bool = True,
    ) -> tuple[TrainState, Any]:
        """Returns `state` after one update, and the norms of the gradients and the new parameters.

        A parameter whose gradient is None has no part in it. `key` is that of `after_step` (None:
        it is not called), and another `optimizer` must be `fitted`. See `apply_gradients` for the
        rest. In stage 1 of ZeRO, a device updates only its shard, and the next reader gathers them.
        """
        # Without the barriers, XLA's CPU backend computes the update twice: once for its norm.
        barrier: Any = jax.lax.optimization_barrier if with_norms else lambda tree: tree
        gradients = barrier(gradients)
        before = self.as_shards(_by_path(lambda _, w: w, gradients, state.parameters))
        parameters, optimizer_state = apply_gradients(
            optimizer or self.optimizer, gradients, before, state.optimizer, loss, change
        )
        parameters = barrier(self.as_shards(parameters))
        buffers = state.buffers
        norms = tuple(map(optax.tree.norm, (gradients, parameters))) if with_norms else None
        parameters = _by_path(lambda _, new: new, state.parameters, parameters)
        if key is not None and self.after_step.function is not None:
            if self.layout.zero == 1:
                parameters = placed_like(parameters, self.layout.parameters)
            parameters, buffers = self.after_step(key, parameters, buffers)
        return TrainState(state.step + 1, parameters, buffers, optimizer_state), norms

    def as_shards(self, parameters: Tree) -> Tree:
        """Returns some `parameters` of a state with the shardings that they have in an update."""
        if self.layout.zero == 1:
            return _by_path(placed_like, parameters, self.shards)
        return parameters

    def key(self, step: jax.Array) -> jax.Array:
        """Returns the random key of step `step` (from 0)."""
        return jax.random.fold_in(jax.random.fold_in(jax.random.key(self._seed()), 1), step)

    def metrics(
        self, step: jax.Array, sums: Sums, gradient_norm: jax.Array, parameter_norm: jax.Array
    ) -> StepMetrics:
        """Returns the metrics of step `step` (from 0), from the sums over its batch."""
        totals, (penalties, statistics) = sums
        targets = divisor(totals.targets)
        summed = {"loss": totals.loss, **totals.metrics, **penalties, **statistics}
        means = {name: total / targets for name, total in summed.items()}
        metrics = with_skipped(means, sums) if self.skips else means
        metrics |= {"gradient_norm": gradient_norm, "parameter_norm": parameter_norm}
        if self._learning_rate is not None:
            metrics["learning_rate"] = jnp.asarray(self._learning_rate(step), jnp.float32)
        return metrics

    # What algorithms and evaluations ask about the state ------------------------------------------

    def trained(self, state: Any) -> Tree:
        """Returns the parameters to evaluate. They differ from those in `state` for schedule-free
        optimizers and for moving averages."""
        return trained_parameters(state.parameters, state.optimizer, self.lists)

    @property
    def sent(self) -> SentPart:
        """The parameters that the optimizer or `after_step` changes."""
        assigned, _ = self.after_step.changes
        return SentPart.of(self.fixed, assigned)

    @property
    def changed_buffers(self) -> Tree:
        """Whether a step changes each buffer, like the buffers."""
        changes = jax.tree.map(operator.or_, self.built.traits.changes, self.after_step.changes[1])
        scales = jax.tree.map(lambda _: True, self.built.structure.overwritten(changes))
        return with_overwritten(scales, changes)[1]

    @property
    def keeps_statistics(self) -> bool:
        """Whether a step changes buffers, as BatchNorm does."""
        has_buffers = bool(jax.tree.leaves(self.abstract_model.buffers))
        return has_buffers and any(jax.tree.leaves(self.changed_buffers))

    def with_statistics(self, buffers: Tree, changed: Callable[..., Any], *others: Tree) -> Tree:
        """Returns `buffers` with `changed(buffer, *others)` in place of those that steps change.
        Constants stay exact."""
        if not jax.tree.leaves(buffers):
            return buffers
        return jax.tree.map(
            lambda changes, *leaves: changed(*leaves) if changes else leaves[0],
            self.changed_buffers,
            buffers,
            *others,
        )

    @property
    def accumulates_by_device(self) -> bool:
        """Whether a device can add up the gradients of its microbatches before it sends them."""
        return self.plan.microbatches > 1 and self.built.keeps_examples_apart()

    @property
    def sees_whole_batch(self) -> bool:
        """Whether the results are those of one microbatch, because no option asks for others."""
        built = self.built
        if self.plan.microbatches == 1:
            return True
        if built.loss_by_microbatch and built.loss.may_compare_examples:
            return False
        return not built.independent_examples or built.keeps_examples_apart()

    def trace_rewrites(self, rows: int) -> list[Note]:
        """Traces the loss of so many `rows` on the mesh, which also tries its kernels. Returns the
        patterns that the rewrites replace, and those that they leave."""
        built = self.built
        notes = list[Note]()

        def trace(state: TrainState, batch: Batch) -> None:
            def forward() -> Tree:
                module = self.module(state.parameters, state.buffers)
                return totals_of(built.loss, module, batch, train=True)

            with_rewrites(forward, (state.parameters, built.frozen.values), rewrites, notes)

        with jax.set_mesh(self.mesh):
            batch = built.specification.batch(rows)
            if rewrites := rewrites_for(rewrite_settings(built.structure, batch), notes):
                self.jit(trace).eval_shape(self.abstract_model, batch)
        return notes

    @cached_property
    def notes(self) -> list[Note]:
        """The result of `trace_rewrites` for a microbatch."""
        rows = self.plan.batch_size or ROWS * self.mesh.size * self.plan.microbatches
        if not self.built.loss.may_compare_examples:  # or the objective may refuse a smaller batch
            rows //= self.plan.microbatches
        with errors_as_warnings("the rewritten patterns are not listed"):
            return self.trace_rewrites(max(rows, 1))
        return []


def _by_path(function: Callable[[Tree, Tree], Tree], tree: Tree, other: Tree) -> Tree:
    """Returns `tree` with `function(leaf, that of other)` at the paths that both have."""
    others = dict(jax.tree.leaves_with_path(other))
    return jax.tree.map_with_path(
        lambda path, leaf: function(leaf, others[path]) if path in others else leaf, tree
    )
