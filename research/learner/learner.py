"""One model on one mesh: its initialization, its gradients, its update and its evaluation.

    g_t = 1/n · Σ_i ∇ℓ(w_t; x_i)        over the n targets of a batch
    w_{t+1} = w_t + update(g_t)          by any optax optimizer

This file contains no communication. XLA's partitioner derives it from the shardings of state and
batch: all-reduces of gradients over `data`, all-gathers of parameters and reduce-scatters of
gradients over `fsdp`, and all-reduces of activations over `tensor`.

Stages 1 and 2 of ZeRO are a placement around any way to compute a gradient, in every family:

    `gathered` → gradient → `scattered_once` → the family's exchange → `apply_update`

`module_loss.py` hands the module to the engine that also computes the gradient of a user's step.
"""

import math
import operator
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cached_property, partial
from typing import Any

import jax
import jax.numpy as jnp
import optax
from flax import nnx
from jax.sharding import Mesh

from research.base import Tree
from research.base.configuration import is_shipped
from research.errors import UserError, located
from research.learner.after_step import AfterStep
from research.learner.analysis import Analysis
from research.learner.gradient_average import (
    screened,
    with_skipped,
    without_gradients,
    zeros_if_fixed,
)
from research.learner.module_loss import ModuleLoss, check_remat, has_full_remat
from research.learner.objectives import Turns, evaluation_keys, totals_of
from research.learner.placed_model import ModelConfig, PlacedModel, shardings_of
from research.learner.rewrites import most_logits, notes_of, rewritten
from research.learner.state import (
    NO_HOOKS,
    Batch,
    Begun,
    Hooks,
    OfReplicas,
    StepMetrics,
    Sums,
    TrainState,
)
from research.learner.traits import Traits
from research.losses import CrossEntropy, Loss, Objective, Totals
from research.losses.loss import divisor, mean_loss
from research.losses.objective import ROWS
from research.models.model import Model, num_rows
from research.models.parameters import describe_parameters
from research.models.specification import Specification
from research.models.wrapping.any_module import (
    Predictor,
    with_overwritten,
)
from research.models.wrapping.lora import merged
from research.models.wrapping.pipeline_stages import user_class
from research.optimizers import trained_parameters, with_parameter_layout
from research.optimizers.mup.running import NO_MUP, RunningMuP, following
from research.parallel.gradients.step import Division
from research.parallel.jaxprs.rewriting import Note
from research.parallel.layer_stacks.paths import Path
from research.parallel.layer_stacks.stored_parameters import Parameter
from research.parallel.pipelines.pipeline import empty_sums
from research.parallel.pipelines.schedules import PipelineConfig
from research.parallel.pipelines.stages import Stages
from research.parallel.rewrites.offload import Offload, offloaded, with_optimizers_offloaded
from research.parallel.spmd.fsdp import gather_once, placed_like
from research.parallel.spmd.layout import constrain, fsdp_axes, num_parts
from research.parallel.weight_rules.derived_rules import Use
from research.parallel.weight_rules.optimizer_sharding import placed_state

OF_THE_UPDATE = {"gradient_norm", "parameter_norm", "learning_rate"}
"""The metrics that are no means over examples."""


class Learner(PlacedModel):
    """Pure functions of one model. `jit` compiles them, alone or as parts of an algorithm's step.

    Raises UserError if the model cannot use the mesh.
    """

    def __init__(
        self,
        model: ModelConfig,
        specification: Specification,
        optimizer: optax.GradientTransformation,
        learning_rate: optax.Schedule | None,
        mesh: Mesh,
        seed: int = 0,
        microbatches: int = 1,
        pipeline: PipelineConfig | None = None,
        outside: Sequence[str] = (),
        loss: Objective | None = None,
        is_fixed: Callable[[str], bool] = lambda name: False,
        skips: bool = False,
        after_step: Callable[..., None] | None = None,
        zero: int = 3,
        any_order: bool = False,
        shard_over_context: bool = False,
        mup: RunningMuP = NO_MUP,
        batch_size: int | None = None,
        offload: Offload | None = None,
    ):
        """`learning_rate` is only logged (None: unknown). `outside` are the mesh axes that the
        algorithm uses outside the model. `loss` is cross-entropy if it is None. `is_fixed` says by
        its name whether a parameter gets no gradient. `skips` says that the optimizer skips
        gradients that are not finite. `after_step(module, context)` can change the module. `zero`
        is the stage of ZeRO. `any_order` says that the optimizer and the algorithm accept stacks
        with any `LayerOrder`. `mup` scales the initial weights and all `fitted` optimizers."""
        self.batch_size = batch_size
        """Number of examples in a step, if it is known."""
        self.microbatches = microbatches
        self.loss = loss or CrossEntropy()
        pipeline = pipeline or PipelineConfig()
        stages = mesh.shape["stage"]
        rounds = pipeline.rounds_of(stages, microbatches)
        chunks = None
        if any_order and stages > 1:
            chunks = partial(pipeline.chunks, stages, microbatches)
        PlacedModel.__init__(
            self,
            model,
            specification,
            mesh,
            seed,
            rounds,
            outside,
            zero,
            chunks,
            shard_over_context,
            offload,
        )

        check_remat(self.structure, stages)
        self.mup = mup
        self.skips = skips
        self._learning_rate = learning_rate
        self._outside = outside
        self.compiler.tells_step = self.has_own_objective or after_step is not None
        if type(self.loss) is not CrossEntropy:
            self.compiler.passes = self.compiler.passes._replace(needs_guards=True)
        self.after_step = AfterStep(self, after_step)
        """`after_step(key, parameters, buffers)`: both after the user's function, if any."""

        parameters = self.abstract_model.parameters
        self.lists = self.stack.lists(self.own_shapes, parameters, self.order)
        """Where the state has the parameters of the module's lists."""
        if isinstance(self.loss, Turns):
            self.loss = replace(self.loss, lists=self.lists)
            self.analysis.loss = self.loss
        marked = {
            "/".join(map(str, path))
            for path, variable in nnx.to_flat_state(self.structure.parameters)
            if variable.get_metadata("is_fixed", False)
        }
        self.fixed = jax.tree.map_with_path(
            lambda path, _: self.lists.mask(lambda name: name in marked or is_fixed(name), path),
            parameters,
        )
        """Whether each parameter stays as it starts: a bool, or a mask of a stack's layers."""

        self.pipeline: Stages | None = None
        if stages > 1:
            self.pipeline = Stages(
                pipeline,
                mesh,
                microbatches,
                self.staged.length or None,
                has_full_remat(self.structure),
                is_arranged=bool(self.order),
                stores_rounds=True,
            )
            self.compiler.pipeline = self.pipeline

        if self.zero == 1:  # the float32 copy of a parameter with 16 bits is sharded, too
            parameters = jax.tree.map(
                lambda whole, shard, sent: whole if sent.dtype == shard.dtype else shard,
                parameters,
                self.shards,
                self.sent_shards,
            )
            self.abstract_model = self.abstract_model._replace(parameters=parameters)
        self.optimizer = self.fitted(optimizer)
        state = placed_state(self.optimizer.init, self.shards, mesh)
        self.abstract_state: TrainState = self.abstract_model._replace(optimizer=state)
        self.shardings: Tree = shardings_of(self.abstract_state)
        self.init: Any = jax.jit(self.initial, out_shardings=self.shardings)
        """Is `initial`, compiled."""

    @cached_property
    def analysis(self) -> Analysis:
        """Facts about the model and its loss."""
        return Analysis(self.structure, self.loss, self.specification, self.mesh)

    def _uses_of_weights(self) -> dict[Path, Use]:
        # A `Model` names the axes of its own weights.
        is_sharded = self.mesh.shape["fsdp"] > 1 or self.shard_over_context
        if self.structure.is_model or not is_sharded:
            return {}
        examples = self.batch_size / self.microbatches if self.batch_size else self.mesh.size
        with located(user_class(self.shapes)):
            return self.analysis.uses_of_weights(self.zero, examples)

    def initial(self, weights: Tree = None) -> TrainState:
        """Returns the state before the first step. See `start` for the `weights`."""
        parameters, buffers = self.start(weights)
        zero = jnp.zeros((), jnp.int32)
        return TrainState(zero, parameters, buffers, self.optimizer.init(parameters))

    def as_stored(self, state: Tree) -> Tree:
        """Returns the shapes of an algorithm's `state` between two steps, when some arrays may lie
        on the host."""
        if self.offload == "all":
            state = state._replace(parameters=offloaded(state.parameters))
        return with_optimizers_offloaded(state) if self.offload else state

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

        If the learner `skips`, see `screened` for a batch that is not finite.
        """
        result = self._gradients(parameters, buffers, batch, key)
        return screened(*result, buffers) if self.skips else result

    def _gradients(
        self, parameters: Tree, buffers: Tree, batch: Batch, key: jax.Array
    ) -> tuple[Tree, Sums, Tree]:
        rows = jnp.arange(num_rows(batch))
        keys = jax.vmap(lambda row: jax.random.fold_in(key, row))(rows)
        batch = batch | {"keys": constrain(keys, "batch")}
        passes = partial(self._module_loss(len(rows)).in_parts, parameters, buffers, batch)
        if isinstance(self.loss, Turns) and (self.pipeline or self.microbatches > 1):
            total, (sums, buffers) = self.loss.one_by_one(passes, empty_sums(parameters), buffers)
        else:
            total, (sums, buffers) = passes(self.loss, backward=True)
        total = zeros_if_fixed(total, self.fixed)
        scale = 1 / divisor(sums.totals.targets)  # multiplication is faster than division

        def mean(gradient: jax.Array) -> jax.Array:
            # For a complex parameter, JAX's gradient is the conjugate of the steepest ascent.
            return scale * (gradient.conj() if jnp.iscomplexobj(gradient) else gradient)

        return jax.tree.map(mean, total), sums, buffers

    @property
    def sees_whole_batch(self) -> bool:
        """Whether the results are those of one microbatch, because no option asks for others."""
        facts = self.analysis
        if self.microbatches == 1:
            return True
        if facts.loss_by_microbatch and self.loss.may_compare_examples:
            return False
        return not facts.independent_examples or facts.keeps_examples_apart()

    def _module_loss(self, rows: int) -> ModuleLoss:
        """Returns the loss of a batch with this number of `rows`."""
        scales = self.structure.overwritten(self.abstract_model.buffers)
        division = Division(
            microbatches=self.microbatches,
            zero=self.zero,
            stored=self.abstract_model.parameters | scales,
            sent=self.sent_shards | scales,
            shards=self.shards | scales,
            keeps_sent_dtypes=self._takes_narrow_weights,
            in_bucket=self.zero == 3 and self._sends_bucket and rows % self.mesh.size == 0,
        )
        return ModuleLoss(self, self.analysis, division, self.pipeline)

    def _at_once(
        self, parameters: Tree, buffers: Tree, batch: Batch, train: bool
    ) -> tuple[Sums, Tree]:
        division = Division(zero=3, stored=self.shards, sent=self.shards, shards=self.shards)
        return ModuleLoss(self, self.analysis, division).at_once(parameters, buffers, batch, train)

    @property
    def gathers_once(self) -> bool:
        """Whether a step gathers its parameters once, as in stages 1 and 2 of ZeRO."""
        return self.zero < 3

    def gathered(self, parameters: Tree, narrow: bool = False) -> Tree:
        """Returns the parameters for a gradient, which are whole over `fsdp` in stages 1 and 2 of
        ZeRO. If `narrow`, they keep the types in which they have traveled."""
        if self.zero == 3:
            return parameters
        return gather_once(parameters, self.abstract_model.parameters, self.sent_shards, narrow)

    def objective(
        self, parameters: Tree, buffers: Tree, batch: Batch
    ) -> tuple[jax.Array, tuple[Sums, Tree]]:
        """Returns the sum of losses and penalties over `batch`, for differentiation, and (the sums
        over the batch, the updated buffers)."""
        parameters = without_gradients(parameters, self.fixed)
        sums, updated = self._at_once(parameters, buffers, batch, train=True)
        return sums.totals.loss + sum(sums.extras.penalties.values()), (sums, updated)

    def fitted(self, optimizer: optax.GradientTransformation, is_outer: bool = False) -> Any:
        """Returns `optimizer`, which knows how this model's parameters are stored, and leaves the
        fixed ones as they are. It may get a part of the parameters. If it `is_outer`, its gradients
        are differences of weights, which μP has already scaled."""
        shapes = nnx.traversals.flatten_mapping(self.own_shapes)
        ranks = {self.stack.stored_path(path): leaf.ndim for path, leaf in shapes.items()}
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
            if self.zero == 1:
                parameters = placed_like(parameters, self.abstract_model.parameters)
            parameters, buffers = self.after_step(key, parameters, buffers)
        return TrainState(state.step + 1, parameters, buffers, optimizer_state), norms

    def as_shards(self, parameters: Tree) -> Tree:
        """Returns some `parameters` of a state with the shardings that they have in an update."""
        return _by_path(placed_like, parameters, self.shards) if self.zero == 1 else parameters

    def key(self, step: jax.Array) -> jax.Array:
        """Returns the random key of step `step` (from 0)."""
        seed = self.inputs.get("seed", self.seed, "uint32")
        return jax.random.fold_in(jax.random.fold_in(jax.random.key(seed), 1), step)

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

    # Evaluation -----------------------------------------------------------------------------------

    def totals(self, parameters: Tree, buffers: Tree, batch: Batch) -> Totals:
        """Returns the totals of an evaluation over `batch`."""
        is_sum = not (self.has_own_objective or self.loss.may_compare_examples)
        has_parts = self.pipeline is not None or self.evaluates_microbatches
        rows = num_rows(batch)
        if not (is_sum and has_parts and rows % self.microbatches == 0):
            sums, _ = self._at_once(parameters, buffers, batch, train=False)
            return sums.totals
        if "keys" not in batch and (self.loss.uses_key or not self.structure.is_model):
            batch = batch | {"keys": evaluation_keys(batch)}
        passes = self._module_loss(rows).in_parts
        _, (sums, _) = passes(parameters, buffers, batch, self.loss, backward=False, train=False)
        return sums.totals

    def totals_of_each(self, parameters: Tree, buffers: Tree, batch: Batch) -> Totals:
        """Returns the totals of each example, [batch] each.

        Raises UserError with pipeline parallelism, which returns only sums.
        """
        if self.pipeline is not None:
            raise UserError(
                "single examples cannot be evaluated with pipeline stages, and --mesh.stage is "
                f"{self.mesh.shape['stage']}: use --mesh.stage 1"
            )

        def of_each() -> Totals:
            return totals_of(self.loss, self.module(parameters, buffers), batch, of_each=True)[0]

        if not self.structure.is_model:
            return of_each()
        return rewritten(of_each, self.structure, (parameters, self.frozen.values), batch)

    def affordable_rows(self, in_training: int) -> int:
        """Returns the number of examples that an evaluation can hold in the memory of a training
        step, which holds `in_training` examples and the gradients."""
        return in_training + self.size // self.traits.bytes_per_example

    def loss_chunks(self, rows: int) -> int:
        """Returns the number of chunks in which a step computes the logits of `rows` examples."""
        limit = self.compute.max_logits
        if not (self.structure.is_model and limit):
            return 1
        logits = most_logits(self.structure, rows * math.prod(self.specification.shape))
        with jax.sharding.use_abstract_mesh(self.mesh.abstract_mesh):
            devices = math.prod(map(num_parts, ("batch", "sequence", "vocab")))
        return math.ceil(logits / devices / limit)

    # The model ------------------------------------------------------------------------------------

    def model(self, parameters: Tree, buffers: Tree) -> Any:
        """Returns the model with these arrays of a state: a function of inputs [batch, ...]."""
        module = self.module(parameters, buffers)
        is_finished = isinstance(module, Model) and not module.takes_rewrites
        return module if is_finished else Predictor(module)

    def parameters(self, parameters: Tree, buffers: Tree) -> Tree:
        """Returns the `parameters` of a state in the layout of the model. Stacked layers are in
        order, even if the state stores them by pipeline round. Adapters are added to the frozen
        weights."""
        if jax.tree.leaves(self.frozen.abstract):
            return merged(self.module(parameters, buffers))
        return self.structure.in_own_types(self.in_order(parameters))

    def trained(self, state: Any) -> Tree:
        """Returns the parameters to evaluate. They differ from those in `state` for schedule-free
        optimizers and for moving averages."""
        return trained_parameters(state.parameters, state.optimizer, self.lists)

    @property
    def has_own_objective(self) -> bool:
        """Whether a user's function calls the module."""
        return not isinstance(self.loss, Loss)

    @property
    def traits(self) -> Traits:
        """Effects and size of the model's forward pass in training."""
        return self.analysis.traits

    @cached_property
    def notes(self) -> list[Note]:
        """The patterns that rewrites replace in the model, and those that they leave."""
        rows = self.batch_size or ROWS * self.mesh.size * self.microbatches
        if not self.loss.may_compare_examples:  # or the objective may refuse a smaller batch
            rows //= self.microbatches
        return notes_of(self, self.loss, max(rows, 1))

    @cached_property
    def descriptions(self) -> dict[str, Parameter]:
        """How the state stores each parameter, by its name."""
        is_known = self.structure.is_model and not self.stack.members
        uses = None if is_known else self.analysis.scanned_dimensions()
        return describe_parameters(self.shapes, self.own_shapes, self.shards, uses, self.order)

    @property
    def changed_buffers(self) -> Tree:
        """Whether a step changes each buffer, like the buffers."""
        changes = jax.tree.map(operator.or_, self.traits.changes, self.after_step.changes[1])
        scales = jax.tree.map(lambda _: True, self.structure.overwritten(changes))
        return with_overwritten(scales, changes)[1]

    @property
    def keeps_statistics(self) -> bool:
        """Whether a step changes buffers, as BatchNorm does."""
        has_buffers = bool(jax.tree.leaves(self.abstract_model.buffers))
        return has_buffers and any(jax.tree.leaves(self.changed_buffers))

    @property
    def has_batch_statistics(self) -> bool:
        """Whether the forward or the backward pass itself changes buffers."""
        return self.analysis.has_batch_statistics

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

    @cached_property
    def sent_shards(self) -> Tree:
        """`shards` in the types in which stages 1 and 2 of ZeRO gather them: with 16 bits, if the
        model would convert them anyway. In stage 1, `after_step` needs whole float32 arrays."""
        if self.zero == 3 or (self.zero == 1 and self.after_step.function is not None):
            return self.shards
        in_use = nnx.traversals.flatten_mapping(self.analysis.types_in_use())
        if self._takes_narrow_weights:  # `Blocks` round a router only because they gather it
            for path in in_use:
                if path[-1] == "router":
                    in_use[path] = jnp.dtype(jnp.float32)
        types = self.stack.common_dtypes(in_use, self.shards)

        def sent(shard: Tree, dtype: jnp.dtype) -> jax.ShapeDtypeStruct:
            return shard.update(dtype=dtype) if fsdp_axes(shard) else shard

        return jax.tree.map(sent, self.shards, types)

    @property
    def _takes_narrow_weights(self) -> bool:
        """Whether the model gets its parameters in the dtypes in which ZeRO has sent them."""
        is_plain = not (self.has_own_objective or jax.tree.leaves(self.frozen.abstract))
        return isinstance(self.shapes, Model) and self.shapes.takes_narrow_weights and is_plain

    @property
    def accumulates_by_device(self) -> bool:
        """Whether a device can add up the gradients of its microbatches before it sends them."""
        return self.microbatches > 1 and self.analysis.keeps_examples_apart()

    @property
    def _sends_bucket(self) -> bool:
        """Whether processes on CPUs compute their gradients apart, and add them in one message."""
        mesh = self.mesh
        is_cpu = mesh.devices.flat[0].platform == "cpu"
        is_data_parallel = mesh.shape["data"] == mesh.size and not self._outside
        if not (is_cpu and is_data_parallel and mesh.is_multi_process):
            return False
        is_wanted = self.compute.bucket_gradients
        if is_shipped(user_class(self.shapes)):  # it has no such setting
            is_wanted = self.structure.is_model and isinstance(self.loss, CrossEntropy)
        return (is_wanted or self.microbatches > 1) and self.separates_examples

    @property
    def separates_examples(self) -> bool:
        """Whether a part of a batch can be computed without the others, with the same result."""
        return self.analysis.separates_examples()

    @property
    def evaluates_microbatches(self) -> bool:
        """Whether the model mixes examples in evaluation too, so that its batches must not be cut
        into smaller ones."""
        if self.microbatches == 1 or self.loss.may_compare_examples:
            return False
        return all(map(self.analysis.mixing, (True, False)))


def apply_gradients(
    optimizer: optax.GradientTransformation,
    gradients: Tree,
    parameters: Tree,
    state: Tree,
    loss: jax.Array | None = None,
    change: Callable[[Tree], Tree] = lambda updates: updates,
) -> tuple[Tree, Tree]:
    """Returns the `parameters` and the optimizer's `state` after one update.

    Some optimizers read the `loss`. `change` scales or exchanges the update before it is added.
    """
    extra = {} if loss is None else {"value": loss}
    update = optax.with_extra_args_support(optimizer).update
    with jax.named_scope("optimizer"):
        updates, state = update(gradients, state, parameters, **extra)
        return optax.apply_updates(parameters, change(updates)), state


def _by_path(function: Callable[[Tree, Tree], Tree], tree: Tree, other: Tree) -> Tree:
    """Returns `tree` with `function(leaf, that of other)` at the paths that both have."""
    others = dict(jax.tree.leaves_with_path(other))
    return jax.tree.map_with_path(
        lambda path, leaf: function(leaf, others[path]) if path in others else leaf, tree
    )
