"""The base class and the training step of algorithms with differential privacy for every example.

The privacy budget (ε, δ) holds for adding or removing one example, or one of the data's `units`. It
determines the noise. A subclass returns its batches, and describes its clipping and noise by a
`Mechanism`. The training step is:

    g_i = ∇ℓ(w_t; x_i)                        i ∈ B, ℓ: the mean over the targets of an example
    ḡ_i = g_i · min(1, C / ‖g_i‖₂)            by `per_example`
    g̃ = 1/(q·N) · (Σ_{i ∈ B} ḡ_i + z·C·y_t)   y_t: noise, independent or correlated over steps
    w_{t+1} = w_t + optimizer(g̃)              any optimizer of optax, without a cost in ε

The denominator is the *expected* batch size, because the actual size of a random batch is private.

The guarantee covers the parameters, the state of the optimizer and the clipping norms. It also
covers everything computed from them: generated text, exports, `parameter_norm`, `gradient_norm` and
`clip_norm`. It does not cover `past_noise`, which later steps subtract. **It does not cover the
metrics of examples either**: `loss`, `accuracy`, `examples_drawn`, `examples_dropped`,
`share_clipped`, all evaluations, and the names of examples in error messages. Do not publish
metrics.jsonl, unless the training data may be published.

Communication is that of synchronous training: one all-reduce of summed gradients over `data`.
"""

import operator
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar, NamedTuple, Self

import jax
import jax.numpy as jnp
import numpy as np

from research.algorithms.auditing import AuditableAlgorithm, AuditableTraining
from research.algorithms.functions import Functions, with_leading_axis
from research.algorithms.own_loss import TreeModule
from research.algorithms.private.engine.clipping import (
    ClipMicrobatch,
    ClippedSum,
    NormMethod,
    gradient_of_objective,
    padded_batch,
    per_example,
    sum_over_microbatches,
)
from research.algorithms.sensitivity import Clipping
from research.algorithms.setup import Setup
from research.algorithms.training import Training
from research.base import Tree
from research.base.configuration import InnerShare, PositiveFloat, PositiveInt
from research.base.meanings import STATE, declare
from research.data import Dataset, DistillationData, PoissonBatches, Source
from research.data.dataset import by_unit
from research.data.privacy_units import UnitExamples
from research.data.schema import Schema
from research.data.shapes import ShapesOnly
from research.errors import UserError
from research.learner import Batch, Learner, StepMetrics, TrainState, num_rows
from research.learner.placed_model import shardings_of
from research.learner.state import without_shardings
from research.learner.traits import never_updated
from research.optimizers import Optimizer
from research.parallel.layer_stacks.paths import NO_LISTS, StackedLists
from research.parallel.rewrites.offload import Offload
from research.parallel.spmd.layout import BatchLayout, batch_sharding, constrain
from research.parallel.spmd.mesh import MeshConfig
from research.privacy import (
    Account,
    Budget,
    Event,
    Groups,
    Ledger,
    Plan,
    Quantile,
    SimulationSeed,
    StepKeys,
    adapt_bounds,
    correlate,
    gaussian,
    initial_past,
    noise_of_sum,
)
from research.privacy import accounting as ledger
from research.privacy.accounting import Spent
from research.privacy.clipping import MIXED_EXAMPLES
from research.privacy.exact_noise import EXACT_NOISE, CountNoise, Grid
from research.privacy.keys import DROPOUT, NOISE, derive
from research.privacy.noise import COUNTS, KEY, KEY_WORDS, key_words

OF_THE_UPDATE = {"gradient_norm", "parameter_norm", "learning_rate"}
"""The metrics of `Learner` that are no means over examples."""


class Mechanism(NamedTuple):
    """The clipping and the noise of a step."""

    event: Event  # z and q, for the privacy accounting
    expected: float  # q·N: expected number of examples in a batch
    clip_norm: float  # C; with adaptive clipping its initial value
    keys: StepKeys  # of noise and dropout
    clip_by_layer: bool = False
    quantile: Quantile | None = None  # adaptive clipping
    bands: int = 1  # number of steps over which noise is correlated (1: independent noise)
    exact_summands: int | None = None  # with exact noise, the largest number of examples in a batch


class PrivateState(NamedTuple):
    """The state of a private run between two steps."""

    step: jax.Array  # [] int32
    parameters: Tree
    buffers: Tree
    optimizer: Tree
    bounds: jax.Array  # [groups] float32: the clipping norm of each group
    dropped: jax.Array  # [] int32: number of examples so far whose gradient was not finite
    ledger: Ledger  # the releases so far, for the privacy accounting
    past_noise: Tree  # y of the last steps: [bands - 1, ...] like the parameters; () with 1 band


class Secrets(NamedTuple):
    """The inputs of a step that nobody may learn."""

    noise: jax.Array  # uint32 [8]: the key of the noise
    dropout: jax.Array  # a key of JAX
    exact_noise: jax.Array | None


class PrivateGradient:
    """Turns a clipped sum into the noisy gradient of a step, in a run or in a user's own step."""

    def __init__(
        self, mechanism: Mechanism, microbatches: int, shards: Tree, lists: StackedLists = NO_LISTS
    ):
        """`shards` are the shapes and shardings of the gradient, which stacks these `lists`."""
        self.mechanism = mechanism
        self.microbatches = microbatches
        self._shards = shards
        self._lists = lists
        self._clipped_apart = lists if mechanism.clip_by_layer else NO_LISTS
        self.groups = Groups.of(self._clipped_apart.listed(shards), mechanism.clip_by_layer)
        self.noise_multiplier = noise_of_sum(
            mechanism.event.noise_multiplier, mechanism.quantile, self.groups.size
        )
        self.grid, self.count_noise = self._exact_noise(shards)

    def _exact_noise(self, parameters: Tree) -> tuple[Any, Any]:
        """Returns the grid of the vectors and the noise of the counts, or (None, None)."""
        summands, quantile = self.mechanism.exact_summands, self.mechanism.quantile
        if summands is None:
            return None, None
        size = sum(leaf.size for leaf in jax.tree.leaves(parameters))
        deviation = 1.0 if quantile is None else quantile.deviation
        counts = CountNoise.of(self.groups.size, deviation)
        return Grid.finest(size, summands, self.noise_multiplier), counts

    def why_failed(self, dropped: float, steps: float) -> str | None:
        """Returns a sentence if so many `steps` have dropped too many of their examples."""
        mechanism = self.mechanism
        reason = why_failed(
            dropped, steps, mechanism.expected, mechanism.event.sampling_probability
        )
        return reason and f"{reason}; if their terms nearly cancel, use norm_method per_example"

    def _stated_bounds(self) -> np.ndarray:
        return self.groups.bounds(self.mechanism.clip_norm)

    def extra_inputs(self, step: int) -> dict[str, np.ndarray]:
        """Returns the keys of noise and dropout, uint32 [10]. Exact noise itself is an input,
        int32 [parameters + groups]."""
        noise, dropout = (self.mechanism.keys.at(step, purpose) for purpose in (NOISE, DROPOUT))
        inputs = {KEY: np.concatenate([key_words(noise), key_words(dropout)[:2]])}
        if self.grid is not None:
            counts = self.count_noise.sample(derive(noise, b"counts"))
            inputs[EXACT_NOISE] = np.concatenate([self.grid.sample(noise), counts])
        return inputs

    def split_secrets(self, batch: Batch) -> tuple[Batch, Secrets]:
        """Returns the examples of a step's `batch`, and its `extra_inputs`."""
        batch = dict(batch)
        exact_noise = batch.pop(EXACT_NOISE, None)
        noise, dropout = jnp.split(batch.pop(KEY), [KEY_WORDS])
        dropout = jax.random.wrap_key_data(dropout, impl="threefry2x32")
        return batch, Secrets(noise, dropout, exact_noise)

    def with_keys(self, batch: Batch, key: jax.Array) -> Batch:
        """Returns the `batch` with a key of dropout for each example."""
        # Dropout depends on the position of an example among all examples of the step. So it is the
        # same on a mesh with another number m of microbatches. Examples fill one microbatch after
        # another, and row r is in microbatch r mod m.
        rows = jnp.arange(num_rows(batch))
        row, microbatch = jnp.divmod(rows, self.microbatches)
        positions = microbatch * (len(rows) // self.microbatches) + row
        keys = jax.vmap(lambda position: jax.random.fold_in(key, position))(positions)
        return batch | {"keys": constrain(keys, "batch")}

    def release(
        self, summed: ClippedSum, bounds: jax.Array, past_noise: Tree, secrets: Secrets
    ) -> tuple[Tree, jax.Array, Tree]:
        """Returns g̃, and the clipping norms and the past noise for the next step."""
        expected, quantile = self.mechanism.expected, self.mechanism.quantile
        bound = jnp.sqrt(jnp.sum(bounds**2))  # C
        within = summed.within
        if secrets.exact_noise is None:
            own = self._lists.listed(self._shards)
            noise = self._lists.stacked(gaussian(own, secrets.noise, shardings_of(own)))
            noise, past_noise = correlate(noise, past_noise, self.mechanism.bands)
            deviation = self.noise_multiplier * bound
            noisy = jax.tree.map(lambda s, y: s + deviation * y, summed.gradients, noise)
            if quantile is not None:
                within += quantile.deviation * gaussian(within, secrets.noise, purpose=COUNTS)
        else:
            noise, noise_of_counts = jnp.split(secrets.exact_noise, [self.grid.size])
            noisy = self._lists.unstacking(self.grid.release)(summed.gradients, noise, bound)
            within = self.count_noise.release(within, noise_of_counts)
        if quantile is not None:
            bounds = adapt_bounds(bounds, within, quantile, expected)
        return jax.tree.map(lambda leaf: leaf / expected, noisy), bounds, past_noise


class PrivateFunctions(PrivateGradient, Functions):
    """Functions of one model with a private training step, compiled for one mesh."""

    def __init__(
        self,
        single: Learner,
        mechanism: Mechanism,
        microbatches: int,
        norm_method: NormMethod = "auto",
    ):
        """`single` are the functions of the model without privacy. Raises UserError for models and
        meshes that mix the examples of a batch."""
        check_separable(single)
        Functions.__init__(self, single)
        PrivateGradient.__init__(self, mechanism, microbatches, single.shards, single.lists)
        self._clip = self._clip_function(norm_method)

        replicated = self.replicated
        shapes = jax.eval_shape(self._initial)
        past_noise = ()
        if mechanism.bands > 1:
            past_noise = jax.tree.map(with_leading_axis, shardings_of(single.shards))
        shardings = PrivateState(
            **single.shardings._asdict(),
            bounds=replicated,
            dropped=replicated,
            ledger=jax.tree.map(lambda _: replicated, shapes.ledger),
            past_noise=past_noise,
        )
        self.define(shapes, shardings)

    def with_settings(self, state: PrivateState) -> PrivateState:
        """Returns the state with the clipping norm of the mechanism, unless that is adapted."""
        if self.mechanism.quantile is not None:
            return state
        return state._replace(bounds=jax.device_put(self._stated_bounds(), self.replicated))

    def undefined_metrics(self, metrics: dict[str, float]) -> list[str]:
        if metrics["examples_drawn"]:
            return []
        return [name for name in metrics.keys() - OF_THE_UPDATE if np.isnan(metrics[name])]

    def stop_reason(self, metrics: dict[str, float]) -> str | None:
        return self.why_failed(metrics["examples_dropped"], metrics["step"])

    # A step -------------------------------------------------------------------------------------

    def _initial(self, weights: Tree = None) -> PrivateState:
        single = self.single.initial(weights)
        return PrivateState(
            **single._asdict(),
            bounds=jnp.asarray(self._stated_bounds()),
            dropped=jnp.zeros((), jnp.int32),
            ledger=ledger.empty(),
            past_noise=initial_past(single.parameters, self.mechanism.bands),
        )

    def _step(self, state: PrivateState, batch: Batch) -> tuple[PrivateState, StepMetrics]:
        batch, secrets = self.split_secrets(batch)
        summed = self.clipped_sum(
            state.parameters, state.bounds, batch, secrets.dropout, state.buffers
        )
        gradients, bounds, past_noise = self.release(
            summed, state.bounds, state.past_noise, secrets
        )
        bound = jnp.sqrt(jnp.sum(state.bounds**2))  # C

        public_key = self.single.key(state.step)  # the loss is private, so no optimizer gets it
        model, norms = self.single.apply_update(TrainState(*state[:4]), gradients, public_key)
        after = PrivateState(
            *model,
            bounds,
            state.dropped + summed.dropped.astype(jnp.int32),
            ledger.add_event(state.ledger, self.mechanism.event),
            past_noise,
        )
        return after, self._metrics(state.step, summed, norms, bound, after.dropped)

    def _metrics(
        self,
        step: jax.Array,
        summed: ClippedSum,
        norms: tuple[jax.Array, jax.Array],
        bound: jax.Array,
        dropped: jax.Array,
    ) -> StepMetrics:
        """Returns the metrics of `Learner`, and those of clipping."""
        metrics = self.single.metrics(step, summed.metrics, *norms)
        for name in metrics.keys() - OF_THE_UPDATE:  # an empty sample has no mean
            metrics[name] = jnp.where(summed.examples > 0, metrics[name], jnp.nan)
        return metrics | {
            "clip_norm": bound,
            "examples_drawn": summed.examples,
            "examples_dropped": dropped.astype(jnp.float32),
            "share_clipped": summed.clipped / jnp.maximum(summed.examples, 1),
        }

    def clipped_sum(
        self,
        parameters: Tree,
        bounds: jax.Array,
        batch: Batch,
        key: jax.Array,
        buffers: Tree = None,
    ) -> ClippedSum:
        """Returns Σ ḡ_i over a `batch`, in which padding has `weights` of 0. `buffers` are the
        model's constants (None: it has none).

        Adding or removing one example changes the sum by at most the norm of `bounds`. Replacing
        one example changes it by at most twice that norm.

        `key` is that of dropout, and has to be secret. Another example in the batch moves those
        after it, which then drop other units. If all keys are random, this changes no
        probabilities.
        """
        batch = self.with_keys(batch, key)
        return sum_over_microbatches(
            self._clip, (parameters, buffers or {}), batch, bounds, self.microbatches, self.single
        )

    def clipping(self, rows: int) -> Clipping:
        """Returns how a step clips a microbatch of so many `rows`, for `excess_influence`."""

        def summed(model: tuple[Tree, Tree], batch: Batch, bounds: jax.Array) -> Tree:
            return sum_over_microbatches(self._clip, model, batch, bounds, 1, self.single).gradients

        layout = BatchLayout.of(batch_sharding(self.mesh, rows), rows)
        return Clipping(summed, layout, self.groups.size, self.grid)

    def _clip_function(self, norm_method: NormMethod) -> ClipMicrobatch:
        # A parameter that is never updated must not use up a part of the clipping norm.
        fixed = jax.tree.map(operator.or_, self.single.fixed, self._never_updated())
        if self.grid is not None and norm_method == "ghost":
            raise UserError(
                "--algorithm.exact-noise True rounds the gradient of each example, which "
                "--algorithm.norm-method ghost does not compute: use auto"
            )
        gradient = gradient_of_objective(self.single.objective, fixed, self._clipped_apart)
        return per_example(gradient, self.groups, self.grid, norm_method, self._clipped_apart)

    def _never_updated(self) -> Tree:
        """Returns the parameters that the optimizer leaves as they are, like `Learner.fixed`."""
        optimizer, state, lists = self.single.optimizer, self.single.abstract_state, self._lists
        with suppress(LookupError, ValueError):  # its masks may be written for the stacks
            if lists.stacks:
                own = lists.listed(without_shardings(state.parameters))
                listed = state._replace(
                    parameters=own, optimizer=jax.eval_shape(optimizer.init, own)
                )
                flags = jax.tree.leaves_with_path(never_updated(optimizer, listed))
                by_name = {lists.names(path)[0]: flag for path, flag in flags}
                return jax.tree.map_with_path(
                    lambda p, _: lists.mask(by_name.get, p), state.parameters
                )
        return never_updated(optimizer, state)


def why_failed(dropped: float, steps: float, expected: float, q: float) -> str | None:
    """Returns a sentence if so many `steps` have dropped more than 1 % of their `expected` batches.
    The limit is far above the q·steps draws of one example. ε would not cover a count in it."""
    if dropped <= steps * max(0.01 * expected, 2 * q) + 20:
        return None
    return (
        "the gradients of many examples are not finite, so the model does not learn from them: "
        "look for NaN in the data, or for a square root or a logarithm of 0 in the loss"
    )


def check_separable(single: Learner) -> None:
    """Raises UserError if the gradient of a single example cannot be computed."""
    # A mean such as that over a batch's tokens is no sum of examples, but is defined for each one.
    is_mean = isinstance(single.shapes, TreeModule) and single.analysis.independent_examples is None
    compares_examples = single.loss.compares_examples and not is_mean
    if single.has_own_objective and compares_examples:
        raise UserError(
            f"private training clips the gradient of each example, but {single.loss.name} may "
            "compare them: state --independent-examples True if it does not"
        )
    if single.loss.is_unproven and not single.has_own_objective:
        raise UserError(
            f"private training computes each example alone, but the loss {single.loss.name} may "
            "compare them: state --independent-examples True if it does not"
        )
    if compares_examples:
        raise UserError(
            f"the loss {single.loss.name} compares the examples of a batch, so that clipping does "
            "not bound the effect of a single example: use another --loss"
        )
    if single.has_batch_statistics and single.has_own_objective:
        raise UserError(
            "the loss changes a state, such as BatchNorm's statistics, which would reveal its "
            "examples without noise: keep that state constant, or use GroupNorm"
        )
    if single.has_batch_statistics:
        raise UserError(MIXED_EXAMPLES)
    _check_axes(single.mesh.shape)


def _check_axes(sizes: Mapping[str, int]) -> None:
    for axis, other in (("stage", "data"), ("expert", "data"), ("context", "tensor")):
        if (size := sizes[axis]) > 1:
            raise UserError(
                "private training clips the gradient of each example, which is not implemented "
                f"for --mesh.{axis} {size}: use --mesh.{axis} 1, and --mesh.{other} {size}"
            )


EVALUATION_BATCH_SIZE = 512
"""Number of examples that --run.evaluate-batches counts as one batch. (`--data.batch` is the
expected size of a random batch.)"""


def releases_of(schema: Schema | None) -> Spent:
    """Returns the noisy estimates that a `schema` has made before the training."""
    return tuple((Event(noise, 1.0), 1) for noise in (schema.releases if schema else ()))


def budget_of_units(budget: Budget, data: Dataset) -> Budget:
    """Returns `budget` with the unit of privacy that `data` have, and their schema's releases."""
    units = data.units
    budget = replace(budget, before=releases_of(data.schema))
    return budget if units is None else replace(budget, unit=units.name, meaning=units.meaning)


@dataclass(frozen=True)
class PrivateAlgorithm(AuditableAlgorithm):
    """Base of algorithms with a privacy budget for every training example."""

    epsilon: PositiveFloat = 8.0
    """ε: privacy budget for one example, person or document. The run ends before the step that
    would exceed it."""

    delta: InnerShare = 1e-5
    """δ: probability with which the guarantee may fail, below 1 / number of training examples."""

    noise_multiplier: PositiveFloat | None = None
    """z: standard deviation of the noise, in units of the clipping norm (None: the smallest with
    which the budget lasts for --run.steps)."""

    clip_norm: PositiveFloat = 1.0
    """C: largest norm of an example's gradient. Longer gradients are scaled down."""

    clip_by_layer: bool = field(default=False, metadata=declare(STATE))
    """Whether each of m layers is clipped to C/√m, instead of the whole gradient to C."""

    norm_method: NormMethod = "auto"
    """How the gradients' norms are computed: per_example (from the gradient of each example), ghost
    (from the factors of matmuls, convolutions and lookups), or auto (the cheaper way for each
    weight). A weight of any other operation keeps the gradient of each example."""

    microbatch: PositiveInt = 32
    """Number of examples that a device clips at a time. A smaller number needs less memory."""

    exact_noise: bool = False
    """Whether sums and noise are exact integers. Otherwise, the low bits of floats reveal a little
    to attackers who know nearly all examples."""

    seed: SimulationSeed | None = None
    """Makes noise and sampling repeatable, for simulations. The run then protects nobody, because
    config.json has the seed (None: secret random keys)."""

    examples_per_unit: PositiveInt | None = field(default=None, kw_only=True)
    """k: number of examples of a sampled person or document that are clipped together. A larger
    unit gives another sample in each step (None: 8, or 1 for sequences of tokens)."""

    uses_replicas: ClassVar[bool] = False
    offloads: ClassVar[tuple[Offload, ...]] = ("optimizer",)
    allows_turns: ClassVar[bool] = False
    allows_streams: ClassVar[bool] = False
    varying_steps: ClassVar[bool] = True
    estimates_schema: ClassVar[bool] = True
    smallest_audited_batch: ClassVar[int] = 1  # an empty batch is possible anyway
    uses_cycle: ClassVar[bool] = False
    """Whether batches are groups of examples in a fixed cycle, instead of Poisson samples."""

    def batches(
        self, source: Source, event: Event, rows: int, microbatches: int, keys: StepKeys
    ) -> PoissonBatches:
        """Returns the batches, which have `rows` rows. The `event` describes their sampling."""
        raise NotImplementedError

    def mechanism(self, plan: Plan, keys: StepKeys) -> Mechanism:
        """Returns the clipping and the noise of a resolved algorithm."""
        return Mechanism(
            plan.event,
            plan.expected,
            self.clip_norm,
            keys,
            self.clip_by_layer,
            bands=self.num_bands(),
            exact_summands=plan.most if self.exact_noise else None,
        )

    def plan(self, setup: Setup) -> Plan:
        """Returns the noise, the sampling and the batch size. Raises UserError for an impossible
        budget."""
        examples, batch = len(setup.data.train), setup.batch_size
        is_drawn = setup.data.units is not None
        is_restored = isinstance(setup.data, ShapesOnly)
        if (is_drawn or is_restored) and batch <= examples + 4 * examples**0.5:
            batch = min(batch, examples)  # such a split has its share of the examples on average
        return self.plan_for(self.budget_for(setup.data), examples, batch, setup.steps)

    def plan_for(self, budget: Budget, examples: int, batch: int, steps: int) -> Plan:
        """Is `plan` for so many `examples`, of which a step has `batch` on average."""
        return budget.plan(examples, batch, steps, self.noise_multiplier, self.uses_cycle)

    def num_bands(self) -> int:
        """Returns the number of steps over which the noise is correlated."""
        return 1

    @property
    def budget(self) -> Budget:
        """The privacy budget for one example."""
        return Budget(self.epsilon, self.delta, "example")

    def budget_for(self, data: Dataset) -> Budget:
        """Returns the budget for a unit of `data`, with the releases that its schema has made."""
        return budget_of_units(self.budget, data)

    def batches_of(
        self, data: Dataset, event: Event, rows: int, microbatches: int, keys: StepKeys
    ) -> PoissonBatches:
        """Returns the `batches` of a data set."""
        return self.batches(data.train, event, rows, microbatches, keys)

    def violations(self, data: Dataset) -> tuple[str, ...]:
        """Returns the reasons why ε does not hold for `data`."""
        return data.privacy_violations("example")

    def check(self, mesh: MeshConfig, optimizer: Optimizer, batch_size: int) -> None:
        super().check(mesh, optimizer, batch_size)
        _check_axes(vars(mesh))
        if optimizer.microbatches > 1:
            raise UserError(
                f"--optimizer.microbatches {optimizer.microbatches} needs batches of a fixed size, "
                "and the size of private batches varies: use --algorithm.microbatch, the number of "
                "examples that a device clips at a time"
            )

    def prepare_data(self, data: Dataset, seed: int) -> Dataset:
        if isinstance(data.train, DistillationData):
            raise UserError(
                "--distillation uses the labels of a teacher, and the privacy budget does not "
                "cover the teacher's training examples: leave it out, or use --algorithm "
                "synchronous"
            )
        size = self.examples_per_unit
        if self.canaries and size not in (None, 1):
            raise UserError(
                f"--algorithm.canaries are single examples, and --algorithm.examples-per-unit is "
                f"{size}: leave it out"
            )
        return super().prepare_data(by_unit(data, 1 if self.canaries else size), seed)

    def resolve(self, setup: Setup) -> Self:
        if self.noise_multiplier is not None:
            return self
        return replace(self, noise_multiplier=self.plan(setup).event.noise_multiplier)

    def build(self, setup: Setup) -> Training:
        plan = self.plan(setup)
        keys = StepKeys.of(setup.keys, self.seed)
        mechanism = self.mechanism(plan, keys)
        size = setup.data.train.size if isinstance(setup.data.train, UnitExamples) else 1
        rows, microbatches = padded_batch(plan.most, max(self.microbatch // size, 1), setup.mesh)
        training = AuditableTraining(
            setup,
            PrivateFunctions(setup.learner(outside=()), mechanism, microbatches, self.norm_method),
            lambda: self.batches_of(setup.data, plan.event, rows, microbatches, keys),
            BatchLayout.of(batch_sharding(setup.mesh, rows // microbatches), rows),
            BatchLayout.of(
                batch_sharding(setup.mesh, EVALUATION_BATCH_SIZE), EVALUATION_BATCH_SIZE
            ),
            rows // microbatches,
        )
        training.account = Account(
            self.budget_for(setup.data),
            plan.event,
            lambda state: state.ledger,
            lambda state, ledger: state._replace(ledger=ledger),
            is_simulation=self.seed is not None,
            violations=self.violations(setup.data),
        )
        return training
