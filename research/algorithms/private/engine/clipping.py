"""The sum of clipped gradients over a batch.

The sum is computed one microbatch at a time, and added up over microbatches and devices. The number
of examples in a batch is random, and the other rows are padding. The loop ends after the last
microbatch that has an example, so padding costs no computation.

    g_i = ∇ℓ(w; x_i)        for each example alone, and for all of a microbatch at once (`vmap`)

Ghost clipping then stores most g_i only as their factors, which `privacy/factoring.py` finds. If
the terms of a g_i nearly cancel each other, rounding hides its norm in these factors. Such a
*vague* example is left out of their sum, and its gradient is computed and clipped on its own.

Devices hold different examples, so the model and the loss run `without_manual_axes`: none of their
collectives reaches another device.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, Literal, NamedTuple, Protocol

import jax
import jax.numpy as jnp
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from research.base import Tree
from research.data.privacy_units import SIZES
from research.losses import Totals
from research.losses.loss import divisor
from research.methods.fixed_parameters import without_gradients
from research.methods.local_update import LocalUpdate
from research.methods.stack import zeros_of
from research.methods.state import Batch, Sums
from research.models.model import Extras
from research.models.wrapping.own_collectives import without_manual_axes
from research.parallel.gradients.accumulation import scattered_once
from research.parallel.layer_stacks.paths import NO_LISTS, StackedLists
from research.parallel.spmd.layout import (
    constrain_only,
    devices_of_batch,
    into_microbatches,
)
from research.parallel.spmd.side_by_side import side_by_side
from research.privacy import ClipFactors, Groups, clip_factors
from research.privacy.exact_noise import Grid
from research.privacy.factoring import with_factors
from research.privacy.ghost_clipping import Norms, dense, is_factored, squared_norms, weighted_sum

LEAST_ACCURACY = 0.998
"""Share of its right length that ghost clipping must be sure to give an example. Rounding to
bfloat16 can change a number by twice as much."""


class ClippedSum(NamedTuple):
    """The sum of the clipped gradients of a batch, which is released with noise, and metrics, which
    are not private."""

    gradients: Tree  # Σ clip(g_i), like the parameters, float32
    within: jax.Array  # [groups] Σ (b_i - ½), b_i = 1 if the norm is within the bound, else 0
    metrics: Sums  # over the examples whose gradient and loss are finite
    examples: jax.Array  # [] number of examples
    dropped: jax.Array  # [] number of examples whose gradient is not finite: it counts as zero
    clipped: jax.Array  # [] number of examples with a norm above a bound


Objective = Callable[[Tree, Tree, Batch], tuple[jax.Array, tuple[Sums, Tree]]]
"""`objective(parameters, buffers, batch)`, as `RunStep.objective`."""

GradientOfRow = Callable[[tuple[Tree, Tree], Batch], tuple[Tree, Sums]]
"""`gradient((parameters, buffers), batch)`: the gradient and the metrics of a batch of one row."""

NormMethod = Literal["auto", "ghost", "per_example"]
"""Ways to compute the norms of the examples' gradients."""


class ClipMicrobatch(Protocol):
    """Returns the clipped sum of a microbatch, in which the `weights` of padding are 0. Its
    gradients are added to any `earlier` ones, in place."""

    def __call__(
        self, model: tuple[Tree, Tree], rows: Batch, bounds: jax.Array, earlier: Tree = None
    ) -> ClippedSum: ...


def weights_of_examples(rows: Batch) -> jax.Array:
    """Returns the weight of each row, [rows]: the mean of its weights that are not 0.

    It scales the gradient before clipping, so that no weight can raise an example's influence.
    """
    weights = rows["weights"].reshape(len(rows["weights"]), -1)
    return jnp.sum(weights, axis=1) / divisor(jnp.sum(weights > 0, axis=1))


def examples_of(rows: Batch) -> Batch:
    """Returns the examples of all `rows`, [rows·k, ...]. A row is a unit with k examples, each of
    which gets its own key, or else a single example."""
    if SIZES not in rows:
        return rows
    of_examples = {name: rows[name] for name in rows if name not in (SIZES, "keys", "padding")}
    if "keys" in rows:
        size = rows["weights"].shape[1]
        of_examples["keys"] = jax.vmap(lambda key: jax.random.split(key, size))(rows["keys"])
    return jax.tree.map(lambda leaf: leaf.reshape(-1, *leaf.shape[2:]), of_examples)


def statistics(
    clipping: ClipFactors, weights: jax.Array, totals: Totals, extras: Extras
) -> dict[str, Any]:
    """Returns all fields of a `ClippedSum` except the gradients, given the `totals` and `extras` of
    each example, [rows, ...]."""
    is_used = weights > 0
    is_kept = is_used & clipping.finite & jnp.isfinite(totals.loss)

    def sum_of(leaf: jax.Array) -> jax.Array:
        selected = is_kept.reshape(-1, *(1,) * (leaf.ndim - 1))
        return jnp.sum(jnp.where(selected, leaf, 0), axis=0)

    is_clipped = jnp.any(clipping.within == 0, axis=-1) & clipping.finite
    return {
        "within": jnp.sum(is_used[:, None] * (clipping.within - 0.5), axis=0),
        "metrics": jax.tree.map(sum_of, Sums(totals, extras)),
        "examples": jnp.sum(is_used, dtype=jnp.float32),
        "dropped": jnp.sum(is_used & ~clipping.finite),
        "clipped": jnp.sum(is_used & is_clipped),
    }


def padded_batch(examples: int, microbatch: int, mesh: Mesh) -> tuple[int, int]:
    """Returns the number of rows and of microbatches of a batch that has room for `examples`
    examples. Each device gets at most `microbatch` examples of a microbatch."""
    devices = devices_of_batch(mesh)
    size = min(microbatch, -(-examples // devices)) * devices
    microbatches = -(-examples // size)
    return size * microbatches, microbatches


def sum_over_microbatches(
    clip: ClipMicrobatch,
    model: tuple[Tree, Tree],
    batch: Batch,
    bounds: jax.Array,
    microbatches: int,
    single: LocalUpdate,
) -> ClippedSum:
    """Returns the clipped sum of the whole `batch`, with the memory of one microbatch at a time.

    As in gradient accumulation, the loop is manual over the mesh axis `data`, and the sums are
    reduced once after it. The gradient of an example must not be summed over devices before it is
    clipped. With `check_vma`, `shard_map` would do that silently, because the parameters of the
    `model` are replicated over `data`. The `single` model may gather them once, as in ZeRO-2.
    """
    gathers = single.gathers_once
    manual = {"data"} if single.mesh.shape["data"] > 1 and not gathers else set()
    has_examples = jnp.any(into_microbatches(weights_of_examples(batch), microbatches) > 0, axis=1)
    count = jnp.max(jnp.where(has_examples, jnp.arange(1, microbatches + 1), 0))

    def on_device(
        model: tuple[Tree, Tree], bounds: jax.Array, count: jax.Array, batch: Batch
    ) -> ClippedSum:
        parts = jax.tree.map(lambda rows: into_microbatches(rows, microbatches), batch)

        def microbatch_at(number: Any) -> Batch:
            return jax.tree.map(
                lambda rows: jax.lax.dynamic_index_in_dim(rows, number, keepdims=False), parts
            )

        def add(number: Any, total: ClippedSum) -> ClippedSum:
            part = clip(model, microbatch_at(number), bounds, earlier=total.gradients)
            counts = (each._replace(gradients=()) for each in (total, part))
            return jax.tree.map(jnp.add, *counts)._replace(gradients=part.gradients)

        zeros = zeros_of(lambda: clip(model, microbatch_at(0), bounds))
        total = jax.lax.fori_loop(0, count, add, zeros)
        return jax.lax.psum(total, "data") if manual else total

    def of_whole(given: tuple[Tree, jax.Array, jax.Array], batch: Batch) -> tuple[Tree, ClippedSum]:
        total = on_device(*given, batch)
        return total.gradients, total._replace(gradients=())

    if gathers:
        parameters, buffers = model
        given = (single.gathered(parameters), buffers), bounds, count
        gradients, total = scattered_once(of_whole, single.shards, given, batch)
        return total._replace(gradients=gradients)
    if not manual:
        return on_device(model, bounds, count, batch)
    return jax.shard_map(
        on_device,
        in_specs=(P(), P(), P(), P("data")),
        out_specs=P(),
        axis_names=manual,
        check_vma=False,
    )(model, bounds, count, batch)


def gradient_of_objective(objective: Objective, fixed: Tree) -> GradientOfRow:
    """Returns the gradient of an example or unit: that of the mean of the `objective` over its
    targets, times its weight. `fixed` parameters get none."""

    def mean_loss(parameters: Tree, buffers: Tree, batch: Batch) -> tuple[jax.Array, Sums]:
        weight = weights_of_examples(batch)[0]
        batch = batch | {"weights": batch["weights"] / divisor(weight)}
        trained = without_gradients(parameters, fixed)
        total, (metrics, _) = objective(trained, buffers, examples_of(batch))
        weighted = jax.tree.map(lambda x: weight * x, metrics)
        return weight * total / divisor(metrics.totals.targets), weighted

    return lambda model, batch: jax.grad(mean_loss, has_aux=True)(*model, batch)


def _rounded(array: jax.Array) -> jax.Array:
    """Returns an array that really has only the bits of its dtype. XLA may otherwise give more of
    them to the norm than to the sum, which then exceeds its bound."""
    if array.dtype not in (jnp.bfloat16, jnp.float16):
        return array
    bits = jnp.finfo(array.dtype)
    return jax.lax.reduce_precision(array, bits.nexp, bits.nmant)


class _Partial(NamedTuple):
    """The clipped sum of a microbatch that still lacks its vague examples."""

    summed: Tree
    clipping: ClipFactors
    is_missing: jax.Array  # [rows]


def _completed(
    first: _Partial, gradients: Tree, groups: Groups, bounds: jax.Array, lists: StackedLists
) -> _Partial:
    """Adds the missing examples one at a time, and corrects their rows of the clipping. The norm
    and the sum read the same array, which is computed from the factors in `gradients`."""
    mesh = jax.sharding.get_abstract_mesh()
    count = jnp.sum(first.is_missing)
    if any(mesh.shape[axis] > 1 for axis in mesh.auto_axes):
        count = jax.lax.pmax(count, mesh.manual_axes)  # a collective may wait for all devices
        # XLA would otherwise split the factors of all examples like their weight.
        gradients = jax.tree.map(lambda rows: constrain_only(rows, {0: "batch"}), gradients)

    def add_example(_: jax.Array, before: _Partial) -> _Partial:
        is_missing = before.is_missing
        is_chosen = is_missing & (jnp.arange(len(is_missing)) == jnp.argmax(is_missing))

        def where_chosen(new: jax.Array, old: jax.Array | int) -> jax.Array:
            return jnp.where(is_chosen.reshape(-1, *[1] * (new.ndim - 1)), new, old)

        # For an index, XLA would gather the rows of all devices, even before an empty loop.
        chosen = jax.tree.map(lambda x: where_chosen(x, 0).sum(0, dtype=x.dtype), gradients)
        gradient = jax.lax.optimization_barrier(jax.tree.map(dense, chosen, is_leaf=is_factored))
        own = clip_factors(groups.squared_norms(gradient), bounds)

        def clipped(group: int, array: jax.Array) -> jax.Array:
            return jnp.where(own.finite, own.factors[group] * array, 0)

        summand = lists.stacked(jax.tree.map(clipped, groups.numbers, gradient))
        return _Partial(
            jax.tree.map(jnp.add, before.summed, summand),
            jax.tree.map(lambda new, old: where_chosen(new[None], old), own, before.clipping),
            is_missing & ~is_chosen,
        )

    with jax.named_scope("runs_0_of_1"):  # so estimates leave it out
        return jax.lax.fori_loop(0, count, add_example, first)


def per_example(
    gradient: GradientOfRow,
    groups: Groups,
    grid: Grid | None = None,
    norm_method: NormMethod = "auto",
    lists: StackedLists = NO_LISTS,
) -> ClipMicrobatch:
    """Returns the function that clips a microbatch. With a `grid`, its sums are integers. It stacks
    the layers of `lists`, which the `gradient` and the `groups` have apart."""
    stores_gradients = norm_method == "per_example" or grid is not None  # a grid rounds each one

    def clip(
        model: tuple[Tree, Tree], rows: Batch, bounds: jax.Array, earlier: Tree = None
    ) -> ClippedSum:
        def of_row(row: Batch) -> tuple[Tree, Norms, Sums]:
            alone = partial(gradient, model, jax.tree.map(lambda x: x[None], row))
            if stores_gradients:
                gradients, metrics = alone()
            else:
                gradients, metrics = with_factors(alone, always=norm_method == "ghost")
            gradients = jax.tree.map(_rounded, gradients)
            return gradients, squared_norms(gradients, groups), metrics

        gradients, norms, metrics = without_manual_axes(partial(side_by_side(of_row), rows))
        weights = weights_of_examples(rows)
        clipping = clip_factors(norms.most, bounds)
        largest = clip_factors(norms.least, bounds).factors
        is_vague = (weights > 0) & jnp.any(clipping.factors < LEAST_ACCURACY * largest, axis=1)
        is_summed = (weights > 0) & ~is_vague
        # Without the barrier, XLA would compute the factors again for each weight.
        factors = jax.lax.optimization_barrier(clipping.factors * is_summed[:, None])
        bound = jnp.sqrt(jnp.sum(bounds**2))

        def sum_of(number: int, of_examples: Tree) -> jax.Array:
            if grid is None:
                return weighted_sum(of_examples, factors[:, number])
            return grid.rounded_sum(of_examples, factors[:, number], bound)

        summed = lists.stacked(jax.tree.map(sum_of, groups.numbers, gradients))
        if earlier is not None:  # after the loop below, a lookup's rows would need a whole table
            summed = jax.tree.map(jnp.add, earlier, summed)
        if any(map(is_factored, jax.tree.leaves(gradients, is_leaf=is_factored))):
            first = _Partial(summed, clipping, is_missing=is_vague)
            summed, clipping, _ = _completed(first, gradients, groups, bounds, lists)
        return ClippedSum(summed, **statistics(clipping, weights, *metrics))

    return clip
