"""The engine of algorithms with differential privacy for every example. A step is:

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

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from research.algorithms.private.engine.clipping import (
    ClippedSum,
    GradientOfRow,
    NormMethod,
    per_example,
    sum_over_microbatches,
)
from research.base import Tree
from research.methods.engine import Clipping, Engine
from research.methods.local_update import SHARED, LocalUpdate
from research.methods.stack import with_leading_axis
from research.methods.state import OF_THE_UPDATE, Batch, StepMetrics, Sums, TrainState
from research.models.model import num_rows
from research.parallel.layer_stacks.paths import NO_LISTS
from research.parallel.spmd.fsdp import shardings_of
from research.parallel.spmd.layout import BatchLayout, abstract, batch_sharding, constrain
from research.privacy import (
    Event,
    Groups,
    Ledger,
    Quantile,
    StepKeys,
    adapt_bounds,
    correlate,
    gaussian,
    initial_past,
    noise_of_sum,
)
from research.privacy import accounting as ledger
from research.privacy.exact_noise import EXACT_NOISE, CountNoise, Grid
from research.privacy.keys import DROPOUT, NOISE, derive
from research.privacy.noise import COUNTS, KEY, KEY_WORDS, key_words

FOLLOWS_SUM = "follows_sum"
"""The entry of a batch that has this field of the `Secrets`."""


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
    """The state of a private training between two steps."""

    step: jax.Array  # [] int32
    parameters: Tree
    buffers: Tree
    optimizer: Tree
    bounds: jax.Array  # [groups] float32: the clipping norm of each group
    dropped: jax.Array  # [] int32: number of examples so far whose gradient was not finite
    ledger: Ledger  # the releases so far, for the privacy accounting
    past_noise: Tree  # y of the last steps: [bands - 1, ...] like the parameters; () with 1 band
    examples: Tree = ()  # uint32 [8]: a digest of a loop's data, if positions decide their batches


class Secrets(NamedTuple):
    """The inputs of a step that nobody may learn."""

    noise: jax.Array  # uint32 [8]: the key of the noise
    dropout: jax.Array  # a key of JAX
    exact_noise: jax.Array | None
    follows_sum: jax.Array | None  # [] uint32: 1 if the noise also depends on the clipped sum


class PrivateEngine[Single: LocalUpdate](Engine[Single]):
    """Updates a `single` model with the noisy mean of its examples' clipped gradients."""

    def __init__(
        self,
        single: Single,
        mechanism: Mechanism,
        microbatches: int,
        gradient: GradientOfRow,
        norm_method: NormMethod = "auto",
    ):
        """`gradient` gets the parameters, and what the model has `beside_weights`."""
        super().__init__(single)
        self.mechanism = mechanism
        self.microbatches = microbatches
        apart = single.lists if mechanism.clip_by_layer else NO_LISTS
        self.groups = Groups.of(apart.listed(single.shards), mechanism.clip_by_layer)
        self.noise_multiplier = noise_of_sum(
            mechanism.event.noise_multiplier, mechanism.quantile, self.groups.size
        )
        self.grid, self.count_noise = self._exact_noise(single.shards)

        def of_row(model: tuple[Tree, Tree], row: Batch) -> tuple[Tree, Sums]:
            gradients, sums = gradient(model, row)
            return apart.listed(gradients), sums

        self._clip = per_example(of_row, self.groups, self.grid, norm_method, apart)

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
        return why_failed(dropped, steps, mechanism.expected, mechanism.event.sampling_probability)

    def stated_bounds(self) -> np.ndarray:
        """Returns the clipping norm of each group, or with adaptive clipping its first one."""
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

    def _split_secrets(self, batch: Batch) -> tuple[Batch, Secrets]:
        """Returns the examples of a step's `batch`, and its `extra_inputs`."""
        batch = dict(batch)
        batch.pop(SHARED, None)
        exact_noise = batch.pop(EXACT_NOISE, None)
        follows_sum = batch.pop(FOLLOWS_SUM, None)
        noise, dropout = jnp.split(batch.pop(KEY), [KEY_WORDS])
        dropout = jax.random.wrap_key_data(dropout, impl="threefry2x32")
        return batch, Secrets(noise, dropout, exact_noise, follows_sum)

    def _with_keys(self, batch: Batch, key: jax.Array) -> Batch:
        """Returns the `batch` with a key of dropout for each example."""
        # Dropout depends on the position of an example among all examples of the step. So it is the
        # same on a mesh with another number m of microbatches. Examples fill one microbatch after
        # another, and row r is in microbatch r mod m.
        rows = jnp.arange(num_rows(batch))
        row, microbatch = jnp.divmod(rows, self.microbatches)
        positions = microbatch * (len(rows) // self.microbatches) + row
        keys = jax.vmap(lambda position: jax.random.fold_in(key, position))(positions)
        return batch | {"keys": constrain(keys, "batch")}

    def _release(
        self, summed: ClippedSum, bounds: jax.Array, past_noise: Tree, secrets: Secrets
    ) -> tuple[Tree, jax.Array, Tree]:
        """Returns g̃, and the clipping norms and the past noise for the next step."""
        expected, quantile = self.mechanism.expected, self.mechanism.quantile
        bound = jnp.sqrt(jnp.sum(bounds**2))  # C
        within = summed.within
        lists = self.single.lists
        if secrets.exact_noise is None:
            own = lists.listed(self.single.shards)
            noise = lists.stacked(gaussian(own, secrets.noise, shardings_of(own)))
            noise, past_noise = correlate(noise, past_noise, self.mechanism.bands)
            deviation = self.noise_multiplier * bound
            noisy = jax.tree.map(lambda s, y: s + deviation * y, summed.gradients, noise)
            if quantile is not None:
                within += quantile.deviation * gaussian(within, secrets.noise, purpose=COUNTS)
        else:
            noise, noise_of_counts = jnp.split(secrets.exact_noise, [self.grid.size])
            noisy = lists.unstacking(self.grid.release)(summed.gradients, noise, bound)
            within = self.count_noise.release(within, noise_of_counts)
        if quantile is not None:
            bounds = adapt_bounds(bounds, within, quantile, expected)
        return jax.tree.map(lambda leaf: leaf / expected, noisy), bounds, past_noise

    def with_settings(self, state: PrivateState) -> PrivateState:
        """Returns the state with the clipping norm of the mechanism, unless that is adapted."""
        if self.mechanism.quantile is not None:
            return state
        return state._replace(bounds=jax.device_put(self.stated_bounds(), self.replicated))

    def undefined_metrics(self, metrics: dict[str, float]) -> list[str]:
        if metrics["examples_drawn"]:
            return []
        return [name for name in metrics.keys() - OF_THE_UPDATE if np.isnan(metrics[name])]

    def stop_reason(self, metrics: dict[str, float]) -> str | None:
        return self.why_failed(metrics["examples_dropped"], metrics["step"])

    # A step -------------------------------------------------------------------------------------

    def initial(self, weights: Tree = None) -> PrivateState:
        model = self.single.initial(weights)
        return PrivateState(
            **model._asdict(),
            bounds=jnp.asarray(self.stated_bounds()),
            dropped=jnp.zeros((), jnp.int32),
            ledger=ledger.empty(),
            past_noise=initial_past(model.parameters, self.mechanism.bands),
        )

    def _placed(self) -> PrivateState:
        shapes = jax.eval_shape(self.initial)
        shardings = jax.tree.map(lambda _: self.replicated, shapes)
        shardings = shardings._replace(**self.single.shardings._asdict())
        if self.mechanism.bands > 1:
            past_noise = jax.tree.map(with_leading_axis, shardings_of(self.single.shards))
            shardings = shardings._replace(past_noise=past_noise)
        return abstract(shapes, shardings)

    def advance(self, state: PrivateState, batch: Batch) -> tuple[PrivateState, Tree]:
        single = self.single
        sample, secrets = self._split_secrets(batch)
        before = TrainState(state.step, state.parameters, state.buffers, state.optimizer)
        others = single.beside_weights(before, batch)
        summed = self.clipped_sum(state.parameters, state.bounds, sample, secrets.dropout, others)
        if secrets.follows_sum is not None:
            checksum = _checksum((summed.gradients, summed.within, state.bounds))
            secrets = secrets._replace(noise=secrets.noise ^ secrets.follows_sum * checksum)
        gradients, bounds, past_noise = self._release(
            summed, state.bounds, state.past_noise, secrets
        )
        model, results = single.with_gradients(
            before, batch, gradients, summed.metrics, is_empty=summed.examples == 0
        )
        after = state._replace(
            **model._asdict(),
            bounds=bounds,
            dropped=state.dropped + summed.dropped.astype(jnp.int32),
            ledger=ledger.add_event(state.ledger, self.mechanism.event),
            past_noise=past_noise,
        )

        def of_clipping() -> StepMetrics:
            return {
                "clip_norm": jnp.sqrt(jnp.sum(state.bounds**2)),
                "examples_drawn": summed.examples,
                "examples_dropped": after.dropped.astype(jnp.float32),
                "share_clipped": summed.clipped / jnp.maximum(summed.examples, 1),
            }

        return after, single.with_metrics(results, of_clipping)

    def clipped_sum(
        self,
        parameters: Tree,
        bounds: jax.Array,
        batch: Batch,
        key: jax.Array,
        others: Tree = None,
    ) -> ClippedSum:
        """Returns Σ ḡ_i over a `batch`, in which padding has `weights` of 0. `others` are what
        the model has `beside_weights` (None: nothing).

        Adding or removing one example changes the sum by at most the norm of `bounds`. Replacing
        one example changes it by at most twice that norm.

        `key` is that of dropout, and has to be secret. Another example in the batch moves those
        after it, which then drop other units. If all keys are random, this changes no
        probabilities.
        """
        batch = self._with_keys(batch, key)
        return sum_over_microbatches(
            self._clip, (parameters, others or {}), batch, bounds, self.microbatches, self.single
        )

    def clipping(self, rows: int) -> Clipping:
        """Returns how a step clips a microbatch of so many `rows`, for `excess_influence`."""

        def summed(model: tuple[Tree, Tree], batch: Batch, bounds: jax.Array) -> Tree:
            return sum_over_microbatches(self._clip, model, batch, bounds, 1, self.single).gradients

        layout = BatchLayout.of(batch_sharding(self.mesh, rows), rows)
        return Clipping(summed, layout, self.groups.size, self.grid)


def _checksum(tree: Tree) -> jax.Array:
    """Returns the sum of a hash of each number, uint32 []. It is the same in any order."""
    total = jnp.uint32(0)
    for leaf in jax.tree.leaves(tree):
        bits = leaf.astype(jnp.float32).view(jnp.uint32)
        bits = (bits ^ bits >> 16) * np.uint32(0x85EBCA6B)  # two flipped signs must not cancel
        total += jnp.sum(bits ^ bits >> 13, dtype=jnp.uint32)
    return total


def why_failed(dropped: float, steps: float, expected: float, q: float) -> str | None:
    """Returns a sentence if so many `steps` have dropped more than 1 % of their `expected` batches.
    The limit is far above the q·steps draws of one example. ε would not cover a count in it."""
    if dropped <= steps * max(0.01 * expected, 2 * q) + 20:
        return None
    return (
        "the gradients of many examples are not finite, so the model does not learn from them: "
        "look for NaN in the data, or for a square root or a logarithm of 0 in the loss"
    )
