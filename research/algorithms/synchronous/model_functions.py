"""Compiled functions of one model: initialization, the training step, and evaluation.

    g_t = 1/n · Σ_i ∇ℓ(w_t; x_i)        over the n targets of the global batch
    w_{t+1} = w_t + update(g_t)          by any optax optimizer

This file contains no communication. XLA's partitioner derives it from the shardings of state and
batch: all-reduces of gradients over `data`, all-gathers of parameters and reduce-scatters of
gradients over `fsdp`, and all-reduces of activations over `tensor`.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple, Protocol

import jax
import jax.numpy as jnp
import optax
from flax import nnx
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from research.algorithms.functions import Functions
from research.algorithms.synchronous.gradients import Sums, accumulated_gradient, batch_gradient
from research.algorithms.synchronous.pipelined import Pipelined, into_rounds, out_of_rounds
from research.errors import UserError
from research.losses import CrossEntropy, Loss, Totals
from research.losses.chunks import num_chunks, totals_of_head
from research.models.any_module import Structure, arrange, buffers_of, forward
from research.models.lora import merged
from research.models.model import Extras, Model
from research.models.packing import inputs_of
from research.models.specification import Specification
from research.optimizers import trained_parameters, with_parameter_layout
from research.parallel.layout import abstract, constrain, parameter_shardings, unused_axes
from research.parallel.mesh import describe
from research.parallel.schedules import PipelineConfig
from research.parallel.state_layout import state_shardings

Tree = Any
Batch = dict[str, Any]


class ModelConfig(Protocol):
    """The interface of all model configs."""

    def build(self, specification: Specification, rngs: nnx.Rngs) -> nnx.Module: ...


class TrainState(NamedTuple):
    """The training state, a pytree of arrays that a checkpoint stores."""

    step: jax.Array  # [] int32: number of previous updates
    parameters: Tree  # nested dict of float32
    buffers: Tree  # nested dict of arrays without gradients (BatchNorm's statistics)
    optimizer: Tree  # state of the optax optimizer


StepMetrics = dict[str, jax.Array]
"""Metrics of a step over the global batch, [] float32 each: `loss` (mean over the targets, before
the update and without penalties), the other metrics of the loss such as `accuracy`, `gradient_norm`
(before clipping), `parameter_norm` (after the update), `learning_rate` (if it is known), and the
penalties and statistics of the model (divided by the number of targets)."""


class ModelFunctions(Functions):
    """Compiled functions of one model on one mesh.

    All other algorithms are built on them. Raises UserError if the model cannot use the mesh.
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
        loss: Loss | None = None,
    ):
        """`learning_rate` is only logged (None: unknown). `outside` are the mesh axes that the
        algorithm uses outside the model. `loss` is cross-entropy if it is None."""
        self.single = self
        self.mesh = mesh
        self.specification = specification
        self.microbatches = microbatches
        self.seed = seed
        self.loss = loss = loss or CrossEntropy()
        self._learning_rate = learning_rate

        stages = mesh.shape["stage"]
        pipeline = pipeline or PipelineConfig()
        self._rounds = pipeline.rounds_of(stages)

        module = nnx.eval_shape(lambda: model.build(specification, nnx.Rngs(0)))
        self.structure = structure = Structure(module)
        parameters, frozen = jax.eval_shape(
            lambda states: tuple(map(self.to_pipeline_layout, states)),
            (structure.parameters, structure.frozen),
        )
        is_model = isinstance(module, Model)
        whole = NamedSharding(mesh, PartitionSpec())
        placed, placed_frozen = (
            parameter_shardings(state, mesh, split_unnamed=not is_model)
            for state in (parameters, frozen)
        )
        self.frozen = structure.weights
        self.frozen.abstract = abstract(nnx.to_pure_dict(frozen), placed_frozen)
        self.jit = self.frozen.jit
        splits = module.splits if isinstance(module, Model) else ()
        unused = unused_axes((placed, placed_frozen), mesh, splits)
        unused = [axis for axis in unused if axis not in outside]
        if unused:
            names = " and ".join(f"`{axis}` = {mesh.shape[axis]}" for axis in unused)
            flags = " ".join(f"--mesh.{axis} 1" for axis in unused)
            raise UserError(
                f"mesh {describe(mesh)}: this model does not use {names}: set {flags}, and use the "
                "devices for another axis"
            )
        if isinstance(module, Model):
            with jax.set_mesh(mesh):
                module.check_mesh(specification)
        self._pipeline = (
            Pipelined(structure, loss, pipeline, mesh, microbatches, specification.shape[0])
            if stages > 1
            else None
        )
        like = nnx.to_pure_dict(parameters)
        self.optimizer = with_parameter_layout(optimizer, abstract(like, placed))
        self.shardings: Any = TrainState(
            step=whole,  # type: ignore[arg-type]
            parameters=placed,
            buffers=jax.tree.map(lambda _: whole, nnx.to_pure_dict(structure.buffers)),
            optimizer=state_shardings(
                jax.eval_shape(optimizer.init, like), abstract(like, placed), whole
            ),
        )

        def random_model(number: int | jax.Array = 0) -> Structure:
            key = jax.random.fold_in(jax.random.key(seed), 0)
            return Structure(model.build(specification, nnx.Rngs(key_of_model(key, number))))

        def drawn(number: int | jax.Array = 0) -> tuple[Tree, Tree]:
            """Returns random initial parameters and buffers of model `number`."""
            drawn = random_model(number)
            parameters = self.to_pipeline_layout(nnx.to_pure_dict(drawn.parameters))
            return parameters, nnx.to_pure_dict(drawn.buffers)

        def drawn_frozen() -> Tree:
            return self.to_pipeline_layout(nnx.to_pure_dict(random_model().frozen))

        self.drawn = drawn
        if jax.tree.leaves(self.frozen.abstract):
            self.frozen.read = jax.jit(drawn_frozen, out_shardings=placed_frozen)

        def init() -> TrainState:
            parameters, buffers = drawn()
            zero = jnp.zeros((), jnp.int32)
            return TrainState(zero, parameters, buffers, optimizer.init(parameters))

        self.init: jax.stages.Wrapped = jax.jit(init, out_shardings=self.shardings)
        self.abstract_state: TrainState = abstract(jax.eval_shape(init), self.shardings)
        self.step = self.jit(self.update, donate_argnums=0, out_shardings=(self.shardings, whole))
        self.evaluate = self.jit(
            lambda state, batch: self.totals(self.trained(state), state.buffers, batch),
            out_shardings=whole,
        )
        self.evaluate_each = self.jit(
            lambda state, batch: self.totals_of_each(self.trained(state), state.buffers, batch),
            out_shardings=whole,
        )

    def model(self, state: TrainState) -> Any:
        """Returns the trained model: a function of inputs [batch, ...]."""
        module = self.module(self.trained(state), state.buffers)
        return module if isinstance(module, Model) else lambda inputs: forward(module, inputs)[0]

    def parameters(self, state: TrainState) -> Tree:
        """Returns the parameters of `state` in the layout of the model. Stacked layers are in
        order, even if the state stores them by pipeline round. Adapters are added to the frozen
        weights."""
        if jax.tree.leaves(self.frozen.abstract):
            return merged(self.module(self.trained(state), state.buffers))
        return out_of_rounds(self.trained(state), self._rounds)

    def trained(self, state: TrainState) -> Tree:
        """Returns the parameters to evaluate. They differ from those in `state` for schedule-free
        optimizers."""
        return trained_parameters(state.parameters, state.optimizer)

    def to_pipeline_layout(self, parameters: Tree) -> Tree:
        """Returns the model's `parameters` in the layout of the state. Inverts `parameters`."""
        return into_rounds(parameters, self._rounds, self.mesh.shape["stage"])

    @property
    def size(self) -> int:
        """Size of all parameters (bytes)."""
        leaves = jax.tree.leaves(self.abstract_state.parameters)
        return sum(leaf.size * leaf.dtype.itemsize for leaf in leaves)

    def update(self, state: TrainState, batch: Batch) -> tuple[TrainState, StepMetrics]:
        """Returns the state after one update, and the metrics of the step. `step` is its compiled
        form."""
        key = self.key(state.step)
        gradients, sums, buffers = self.gradients(state.parameters, state.buffers, batch, key)
        # Without the barriers, XLA's CPU backend computes the update twice: once for its norm.
        gradients = jax.lax.optimization_barrier(gradients)
        updates, optimizer = self.optimizer.update(
            gradients,
            state.optimizer,
            state.parameters,
            value=sums.totals.loss / sums.totals.targets,  # some optimizers read the loss
        )
        parameters = optax.apply_updates(state.parameters, updates)
        parameters = jax.lax.optimization_barrier(parameters)
        norms = optax.tree.norm(gradients), optax.tree.norm(parameters)
        metrics = self.metrics(state.step, sums, *norms)
        return TrainState(state.step + 1, parameters, buffers, optimizer), metrics

    def key(self, step: jax.Array) -> jax.Array:
        """Returns the random key of step `step` (from 0)."""
        return jax.random.fold_in(jax.random.fold_in(jax.random.key(self.seed), 1), step)

    def metrics(
        self, step: jax.Array, sums: Sums, gradient_norm: jax.Array, parameter_norm: jax.Array
    ) -> StepMetrics:
        """Returns the metrics of step `step` (from 0), from the sums over its batch."""
        totals, (penalties, statistics) = sums
        rate = self._learning_rate
        return {
            "loss": totals.loss / totals.targets,
            **{name: total / totals.targets for name, total in totals.metrics.items()},
            "gradient_norm": gradient_norm,
            "parameter_norm": parameter_norm,
            **({} if rate is None else {"learning_rate": jnp.asarray(rate(step), jnp.float32)}),
            **{name: total / totals.targets for name, total in (penalties | statistics).items()},
        }

    def gradients(
        self, parameters: Tree, buffers: Tree, batch: Batch, key: jax.Array
    ) -> tuple[Tree, Sums, Tree]:
        """Returns the gradient of the mean loss over `batch`, the sums over the batch, and the
        updated buffers. The dropout of an example depends on `key` and its row number."""
        rows = jnp.arange(num_rows(batch))
        keys = jax.vmap(lambda row: jax.random.fold_in(key, row))(rows)
        batch = batch | {"keys": constrain(keys, "batch")}
        arguments = (self.objective, parameters, buffers, batch)
        if self._pipeline is not None:
            total, sums = self._pipeline.gradients(parameters, buffers, batch)
        elif self.microbatches == 1:
            total, (sums, buffers) = batch_gradient(*arguments)
        else:
            total, (sums, buffers) = accumulated_gradient(*arguments, self.microbatches, self.mesh)
        targets = sums.totals.targets
        if self.loss.compares_examples:  # without complete microbatches, there are no targets
            targets = jnp.maximum(targets, 1)
        scale = 1 / targets  # multiplication is faster than division
        return jax.tree.map(lambda g: scale * g, total), sums, buffers

    def totals(self, parameters: Tree, buffers: Tree, batch: Batch) -> Totals:
        """Returns the totals of an evaluation over `batch`. `evaluate` is its compiled form."""
        if self._pipeline is not None:
            return self._pipeline.totals(parameters, buffers, batch)
        return self._totals(self.module(parameters, buffers), batch)[0]

    def totals_of_each(self, parameters: Tree, buffers: Tree, batch: Batch) -> Totals:
        """Returns the totals of each example, [batch] each. `evaluate_each` is its compiled form.

        Raises UserError with pipeline parallelism, which returns only sums.
        """
        if self._pipeline is not None:
            raise UserError(
                "single examples cannot be evaluated with pipeline stages, and --mesh.stage is "
                f"{self.mesh.shape['stage']}: use --mesh.stage 1"
            )
        module = self.module(parameters, buffers)
        outputs, _ = forward(module, inputs_of(module, batch))
        return self.loss.totals_of_each(outputs, arranged(module, batch))

    def outputs(self) -> Any:
        """Returns the shapes of the model's outputs for a batch of two examples."""
        state, batch = self.abstract_state, self.specification.batch(2)

        def outputs(state: TrainState, inputs: Any) -> Any:
            return forward(self.module(state.parameters, state.buffers), inputs)[0]

        return self.jit(outputs).eval_shape(state, batch["inputs"])

    def module(self, parameters: Tree, buffers: Tree) -> Any:
        """Returns the Flax module with `parameters` in the layout of the state."""
        parts = parameters, self.frozen.values
        parameters, frozen = (out_of_rounds(part, self._rounds) for part in parts)
        return self.structure.merge(parameters, buffers, frozen)

    def objective(self, parameters: Tree, buffers: Tree, batch: Batch) -> Any:
        """Returns the sum of losses and penalties over `batch`, for differentiation, and (the sums
        over the batch, the updated buffers)."""
        module = self.structure.merge(parameters, buffers)
        totals, extras = self._totals(module, batch, train=True)
        return totals.loss + sum(extras.penalties.values()), (
            Sums(totals, extras),
            buffers_of(module),
        )

    def _totals(self, module: Any, batch: Batch, train: bool = False) -> tuple[Totals, Extras]:
        """Returns the totals of `batch`, and the model's extras.

        A batch has `inputs`, and usually `targets`. Optional entries are `keys` (random keys for
        training), `weights` (0 for padding), and `soft` (probabilities of a teacher).
        """
        inputs, keys = inputs_of(module, batch), batch.get("keys")
        if num_chunks(self.loss, module, batch) > 1:
            x, extras = module.encode(inputs, keys if train else None)
            return totals_of_head(self.loss, module, x, arranged(module, batch)), extras
        outputs, extras = forward(module, inputs, train=train, keys=keys)
        return self.loss.totals(outputs, arranged(module, batch)), extras


def num_rows(batch: Batch) -> int:
    """Returns the number of examples of a batch, including padding."""
    return len(jax.tree.leaves(batch)[0])


def key_of_model(key: jax.Array, number: int | jax.Array) -> jax.Array:
    """Returns the random key of model `number`. Model 0 uses `key` itself, like a single model."""
    if isinstance(number, int):
        return jax.random.fold_in(key, number) if number else key
    return jnp.where(number == 0, key, jax.random.fold_in(key, number))


def arranged(module: Any, batch: Batch) -> Batch:
    """Returns the part of `batch` that a loss needs, with targets in the order of the outputs."""
    batch = {name: leaf for name, leaf in batch.items() if name != "keys"}
    if "targets" in batch:
        batch["targets"] = arrange(module, batch["targets"])
    return batch
