"""The sum of clipped gradients over a batch, by per-example gradients or by ghost clipping.

The sum is computed one microbatch at a time. There are two ways to clip a microbatch, `per_example`
and `ghost`. Both return sums over examples, which are added up over microbatches and devices. The
number of examples in a batch is random, and the other rows are padding. The loop ends after the
last microbatch that has an example, so padding costs no computation.

Devices hold different examples, so the model and the loss run `without_manual_axes`: none of their
collectives reaches another device.

**Per-example clipping** computes the gradient of every example, for models that do not mix
examples:

    g_i = ∇ℓ(w; x_i)        for all examples of a microbatch at once (`vmap`)

A microbatch of n examples needs the memory of n gradients.

**Ghost clipping** computes the norm of an example's gradient without the gradient itself.
Goodfellow 2015, *Efficient Per-Example Gradient Computations*, arXiv:1510.01799; Li et al. 2021,
*Large Language Models Can Be Strong Differentially Private Learners*, arXiv:2110.05679, §4; Bu et
al. 2022, arXiv:2210.00038 (Book-Keeping). Example i uses a linear layer y = x·W + b at T positions.
With δ = ∂ℓ_i/∂y:

    ∂ℓ_i/∂W = x_iᵀ·δ_i                       [inputs, T]·[T, outputs]
    ‖x_iᵀ·δ_i‖² = ⟨x_i·x_iᵀ, δ_i·δ_iᵀ⟩       T = 1: ‖x_i‖²·‖δ_i‖²
    Σ_i c_i·x_iᵀ·δ_i = xᵀ·(c·δ)              c_i: clipping factors; one product for all examples

This takes one forward and one backward pass, which ends at δ. The product in the last line replaces
the product for ∂ℓ/∂W in a step without clipping. A convolution is a linear layer on patches. If
2·T² exceeds the size of W, the gradients of single examples are cheaper than the norms above (Bu et
al. 2022, arXiv:2205.10683). Then the layer computes these gradients.

These formulas need the entries of x and δ that belong to example i. `parallel.dimensions` proves
which axis of each layer holds the examples, and that no loss depends on another example. A model
without that proof gets per-example clipping.
"""

import math
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from research.algorithms.functions import zeros_of
from research.base import Tree
from research.data.privacy_units import SIZES
from research.learner import Batch, Learner, Sums, num_rows
from research.learner.gradient_average import without_gradients, zeros_if_fixed
from research.learner.objectives import totals_of
from research.losses import Loss, Totals
from research.losses.loss import divisor
from research.models.model import Extras, Model
from research.models.wrapping.any_module import Structure
from research.models.wrapping.own_collectives import without_manual_axes
from research.parallel.dimensions.proof import follow
from research.parallel.dimensions.splits import Split, rows_first
from research.parallel.dimensions.steps import Value
from research.parallel.gradients.accumulation import scattered_once
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.layer_stacks.paths import NO_LISTS, StackedLists
from research.parallel.rewrites.operations.cpu_convolutions import patches
from research.parallel.spmd.layout import LAYOUT, into_microbatches
from research.parallel.spmd.side_by_side import side_by_side
from research.privacy import ClipFactors, Groups, clip_factors, scaled_sum
from research.privacy.clipping import EXACT
from research.privacy.exact_noise import Grid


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
"""`objective(parameters, buffers, batch)`, as `Learner.objective`."""

ClipMicrobatch = Callable[[tuple[Tree, Tree], Batch, jax.Array], ClippedSum]
"""`clip((parameters, buffers), rows, bounds)`: the clipped sum of a microbatch. The `weights` of
its rows are 0 for padding."""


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
    devices = math.prod(mesh.shape[axis] for axis in LAYOUT["batch"].mesh_axes)
    size = min(microbatch, -(-examples // devices)) * devices
    microbatches = -(-examples // size)
    return size * microbatches, microbatches


def sum_over_microbatches(
    clip: ClipMicrobatch,
    model: tuple[Tree, Tree],
    batch: Batch,
    bounds: jax.Array,
    microbatches: int,
    learner: Learner | None = None,
) -> ClippedSum:
    """Returns the clipped sum of the whole `batch`, with the memory of one microbatch at a time.

    As in gradient accumulation, the loop is manual over the mesh axis `data`, and the sums are
    reduced once after it. The gradient of an example must not be summed over devices before it is
    clipped. With `check_vma`, `shard_map` would do that silently, because the parameters of the
    `model` are replicated over `data`. A `learner` may gather them once, by its stage of ZeRO.
    """
    mesh = jax.sharding.get_abstract_mesh() if learner is None else learner.mesh
    gathers = learner is not None and learner.zero < 3
    manual = {"data"} if mesh.shape.get("data", 1) > 1 and not gathers else set()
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
            return jax.tree.map(jnp.add, total, clip(model, microbatch_at(number), bounds))

        zeros = zeros_of(lambda: clip(model, microbatch_at(0), bounds))
        total = jax.lax.fori_loop(0, count, add, zeros)
        return jax.lax.psum(total, "data") if manual else total

    def of_whole(given: tuple[Tree, jax.Array, jax.Array], batch: Batch) -> tuple[Tree, ClippedSum]:
        total = on_device(*given, batch)
        return total.gradients, total._replace(gradients=())

    if learner is not None and gathers:
        parameters, buffers = model
        given = (learner.gathered(parameters), buffers), bounds, count
        gradients, total = scattered_once(of_whole, learner.shards, given, batch)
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


def per_example(
    objective: Objective,
    groups: Groups,
    fixed: Tree,
    grid: Grid | None = None,
    lists: StackedLists = NO_LISTS,
) -> ClipMicrobatch:
    """Returns the function that clips a microbatch. `objective` is the loss of a batch. That of an
    example or unit is the mean over its targets, times its weight. `fixed` parameters get no
    gradient. With a `grid`, sums are integers. The `groups` have the layers of `lists` apart."""

    def clip(model: tuple[Tree, Tree], rows: Batch, bounds: jax.Array) -> ClippedSum:
        (parameters, buffers), weights = model, weights_of_examples(rows)

        def mean_loss(parameters: Tree, row: Batch) -> tuple[jax.Array, Sums]:
            batch = jax.tree.map(lambda x: x[None], row)
            weight = weights_of_examples(batch)[0]
            batch["weights"] /= divisor(weight)
            trained = without_gradients(parameters, fixed)
            total, (metrics, _) = objective(trained, buffers, examples_of(batch))
            weighted = jax.tree.map(lambda x: weight * x, metrics)
            return weight * total / divisor(metrics.totals.targets), weighted

        def gradient(row: Batch) -> tuple[Tree, jax.Array, Sums]:
            g, metrics = jax.grad(mean_loss, has_aux=True)(parameters, row)
            return (own := lists.listed(g)), groups.squared_norms(own), metrics

        of_each_example = partial(side_by_side(gradient), rows)
        gradients, squared_norms, metrics = without_manual_axes(of_each_example)
        clipping = clip_factors(squared_norms, bounds)
        factors = clipping.factors * (weights > 0)[:, None]
        bound = jnp.sqrt(jnp.sum(bounds**2))

        def sum_of(number: int, leaf: jax.Array) -> jax.Array:
            if grid is None:
                return scaled_sum(leaf, factors[:, number])
            return grid.rounded_sum(leaf, factors[:, number], bound)

        summed = lists.stacked(jax.tree.map(sum_of, groups.numbers, gradients))
        return ClippedSum(summed, **statistics(clipping, weights, *metrics))

    return clip


Path = tuple[str, ...]


@jax.custom_vjp
def tapped(y: jax.Array, tap: jax.Array) -> jax.Array:
    """Returns `y`. The gradient with respect to `tap` is that with respect to `y`."""
    return y


tapped.defvjp(lambda y, tap: (y, None), lambda _, cotangent: (cotangent, cotangent))


class TappedLayer:
    """Replaces a layer of a model. Records its inputs, and adds a tap to its output."""

    def __init__(self, layer: Any, path: Path, taps: dict[Path, jax.Array] | None, record: Tree):
        """Without `taps`, the layer records its inputs and outputs."""
        self.layer, self.path, self.taps, self.record = layer, path, taps, record

    def __call__(self, x: jax.Array) -> jax.Array:
        y = self.layer(x)
        self.record.setdefault(self.path, []).append(x if self.taps is not None else (x, y))
        return y if self.taps is None else tapped(y, self.taps[self.path])


class KernelGradients(NamedTuple):
    """The gradients of a layer's kernel W for all examples, as the two factors x_i and δ_i."""

    x: jax.Array  # [rows, T, inputs]
    delta: jax.Array  # [rows, T, outputs]

    @property
    def uses_gram_matrices(self) -> bool:
        """Whether norms are cheaper with x_i·x_iᵀ and δ_i·δ_iᵀ than with the gradients."""
        _, positions, inputs = self.x.shape
        return 2 * positions**2 <= inputs * self.delta.shape[-1]

    def gradients(self) -> jax.Array:
        """Returns ∂ℓ_i/∂W of each example, [rows, inputs, outputs]."""
        return jnp.einsum("bti,bto->bio", self.x, self.delta, precision=EXACT)

    def squared_norms(self, gradients: jax.Array | None) -> jax.Array:
        """Returns ‖∂ℓ_i/∂W‖² of each example, [rows], from the `gradients` unless they are None."""
        if gradients is not None:
            return jnp.sum(jnp.square(gradients), axis=(1, 2))
        if self.x.shape[1] == 1:
            return jnp.sum(self.x**2, axis=(1, 2)) * jnp.sum(self.delta**2, axis=(1, 2))
        gram_x = jnp.einsum("bti,bsi->bts", self.x, self.x, precision=EXACT)
        gram_delta = jnp.einsum("bto,bso->bts", self.delta, self.delta, precision=EXACT)
        return jnp.maximum(jnp.sum(gram_x * gram_delta, axis=(1, 2)), 0.0)

    def scaled_sum(self, gradients: jax.Array | None, factors: jax.Array) -> jax.Array:
        """Returns Σ c_i·∂ℓ_i/∂W, [inputs, outputs], from the `gradients` unless they are None. An
        example with factor 0 adds nothing, even if its gradient is not finite."""
        if gradients is not None:
            return scaled_sum(gradients, factors)
        delta = _where(factors, self.delta) * factors[:, None, None]
        # With two axes to sum over, XLA would transpose x, which is slow on CPUs.
        x, delta = (rows.reshape(-1, rows.shape[-1]) for rows in (_where(factors, self.x), delta))
        return jnp.einsum("pi,po->io", x, delta, precision=EXACT)


class LinearLayers(NamedTuple):
    """The linear layers and convolutions, as the trace of a microbatch shows them."""

    uses: dict[Path, list[tuple[jax.ShapeDtypeStruct, jax.ShapeDtypeStruct]]]
    """The input and the output of each call of a layer."""
    splits: dict[Path, Split] | None
    """Where both hold the examples (None: the table of dimensions does not prove that)."""


def ghost(
    structure: Structure, loss: Loss, groups: Groups, fixed: Tree, otherwise: ClipMicrobatch
) -> ClipMicrobatch:
    """Returns the function that clips a microbatch, for a model without an `obstacle`. `fixed`
    parameters get no gradient.

    A model may do other things for another number of examples. So the function proves where the
    examples are for the microbatch that it gets, and without a proof it clips it `otherwise`.
    """

    def clip(model: tuple[Tree, Tree], rows: Batch, bounds: jax.Array) -> ClippedSum:
        return without_manual_axes(partial(clip_if_proven, model, rows, bounds))

    def clip_if_proven(model: tuple[Tree, Tree], of_units: Batch, bounds: jax.Array) -> ClippedSum:
        parameters, buffers = model
        weights = weights_of_examples(of_units)
        units = len(weights)
        rows = examples_of(of_units)
        uses, splits = traced_layers(structure, loss, parameters, buffers, rows)
        if splits is None:
            return otherwise(model, of_units, bounds)
        taps = {path: jnp.zeros(y.shape, y.dtype) for path, ((_, y),) in uses.items()}

        def objective(taps: Any) -> tuple[jax.Array, tuple[Totals, Any]]:
            totals, record = _forward(structure, loss, parameters, buffers, rows, taps)
            totals = jax.tree.map(lambda sums: sums.reshape(units, -1).sum(axis=1), totals)
            return jnp.sum(weights * totals.loss / divisor(totals.targets)), (totals, record)

        deltas, (totals, record) = jax.grad(objective, has_aux=True)(taps)
        module = structure.merge(parameters, buffers)
        layers = {path: layer for path, _, layer in _layers(module)}
        kernels = {}
        for path, delta in deltas.items():
            examples_first = partial(_examples_first, split=splits[path], count=num_rows(rows))
            x = examples_first(record[path][0])
            kernels[path] = _kernel_gradients(layers[path], x, examples_first(delta), units)
        gradients = {
            path: None if k.uses_gram_matrices else k.gradients() for path, k in kernels.items()
        }

        squared_norms = [jnp.zeros(weights.shape)] * groups.size
        for path, kernel in kernels.items():
            numbers = _at(groups.numbers, path)
            if not _at(fixed, path)["kernel"]:
                squared_norms[numbers["kernel"]] += kernel.squared_norms(gradients[path])
            if "bias" in numbers and not _at(fixed, path)["bias"]:
                bias = jnp.sum(kernel.delta, axis=1)
                squared_norms[numbers["bias"]] += jnp.sum(bias**2, axis=-1)
        clipping = clip_factors(jnp.stack(squared_norms, axis=-1), bounds)
        factors = clipping.factors * (weights > 0)[:, None]

        summed: Tree = {}
        for path, kernel in kernels.items():
            numbers, like = _at(groups.numbers, path), _at(parameters, path)
            layer = summed
            for name in path:
                layer = layer.setdefault(name, {})
            total = kernel.scaled_sum(gradients[path], factors[:, numbers["kernel"]])
            layer["kernel"] = total.reshape(like["kernel"].shape)
            if "bias" in numbers:
                bias = jnp.sum(kernel.delta, axis=1)
                layer["bias"] = scaled_sum(bias, factors[:, numbers["bias"]])
        summed = zeros_if_fixed(summed, fixed)
        return ClippedSum(summed, **statistics(clipping, weights, totals, Extras({}, {})))

    return clip


def obstacle(
    structure: Structure, loss: Loss, parameters: Tree, buffers: Tree, batch: Batch
) -> str | None:
    """Returns why ghost clipping does not work for a model, or None if it does.

    All parameters must belong to linear layers and plain convolutions, and each layer must be used
    once. `batch` has any examples, or their shapes.
    """
    module = structure.merge(parameters, buffers)
    if not isinstance(module, Model):
        return f"{type(module).__name__} is no subclass of research.models.Model"
    if loss.uses_model:
        return f"the loss {loss.name} uses the parameters or random numbers"
    layers = {path: layer for path, _, layer in _layers(module)}
    leaves = jax.tree_util.tree_leaves_with_path(parameters)
    other_layers = {tuple(key.key for key in path)[:-1] for path, _ in leaves} - layers.keys()
    if other_layers:
        return f"{'.'.join(map(str, min(other_layers)))} is no linear layer or convolution"
    for path, layer in layers.items():
        if isinstance(layer, nnx.Conv) and not _is_plain(layer):
            return f"{'.'.join(path)} is a convolution with dilation, groups or unusual padding"
    try:
        record = traced_layers(structure, loss, parameters, buffers, batch).uses
    except TypeError as error:  # see `_forward`
        return str(error)
    except jax.errors.UnexpectedTracerError:  # the recorded input has left its trace
        return "a layer runs inside a loop or another transform of JAX"
    for path in layers:
        if len(record.get(path, ())) != 1:
            return f"{'.'.join(path)} is used {len(record.get(path, ()))} times"
    return None


def _forward(
    structure: Structure, loss: Loss, parameters: Tree, buffers: Tree, rows: Batch, taps: Any
) -> tuple[Totals, dict[Path, list[Any]]]:
    """Returns the totals of each example, and the inputs of every layer. Without `taps`, it returns
    the outputs of every layer, too."""
    module = structure.merge(parameters, buffers)
    record: dict[Path, list[Any]] = {}
    for path, parent, layer in list(_layers(module)):
        setattr(parent, path[-1], TappedLayer(layer, path, taps, record))
    totals, extras = totals_of(loss, module, rows, train=True, of_each=True)
    if extras.penalties or extras.statistics:
        raise TypeError("the model adds penalties to its loss")
    return totals, record


def traced_layers(
    structure: Structure, loss: Loss, parameters: Tree, buffers: Tree, rows: Batch
) -> LinearLayers:
    """Traces the losses of these `rows`, and follows the examples through the program."""

    def forward(model: tuple[Tree, Tree], rows: Batch) -> tuple[Totals, dict[Path, list[Any]]]:
        return _forward(structure, loss, *model, rows, None)

    model = parameters, buffers
    count = num_rows(rows)
    program, shapes = make_jaxpr(forward, return_shape=True)(model, rows)
    uses = shapes[1]
    if count == 1:  # every entry belongs to the one example
        return LinearLayers(uses, dict.fromkeys(uses, Split(0)))

    facts = [None] * len(jax.tree.leaves(model)) + [Split(0)] * len(jax.tree.leaves(rows))
    proof = follow(program, facts, count)
    totals, calls = jax.tree.unflatten(jax.tree.structure(shapes), program.outvars)
    if any(proof.fact(total) not in (None, Split(0)) for total in jax.tree.leaves(totals)):
        return LinearLayers(uses, None)
    splits = {}
    for path, [(x, y), *_] in calls.items():
        split = proof.fact(y)
        # A subclass of `Split` stands for rows that the model has sorted.
        if type(split) is not Split or proof.fact(x) != split:
            return LinearLayers(uses, None)
        splits[path] = split
    # One more example moves the later ones to other rows, which must not change their gradients.
    outputs = [Value(atom, proof.fact(atom)) for atom in program.outvars]
    return LinearLayers(uses, None if proof.program(outputs).needs_rows else splits)


def _layers(model: Any) -> Iterator[tuple[Path, Any, Any]]:
    """Yields (path, parent, layer) of every linear layer and convolution."""
    nodes: dict[Any, Any] = dict(nnx.iter_graph(model))
    for path, node in nodes.items():
        if type(node) in (nnx.Linear, nnx.Conv):  # not those with adapters
            yield path, nodes[path[:-1]], node


def _is_plain(layer: nnx.Conv) -> bool:
    """Returns whether a convolution is 2D, with zeros as padding, and no dilation or groups."""

    def ones(setting: Any) -> bool:
        return setting is None or set(jax.tree.leaves(setting)) == {1}

    return (
        len(layer.kernel_size) == 2
        and ones(layer.input_dilation)
        and ones(layer.kernel_dilation)
        and layer.feature_group_count == 1
        and (layer.padding in ("SAME", "VALID") or np.shape(layer.padding) == (2, 2))
    )


def _examples_first(array: jax.Array, split: Split, count: int) -> jax.Array:
    """Returns an array that holds `count` examples at `split` as [count, ...]."""
    return array[None] if count == 1 else rows_first(array, split, count)


def _kernel_gradients(
    layer: nnx.Linear | nnx.Conv, x: jax.Array, delta: jax.Array, units: int
) -> KernelGradients:
    """Returns the factors of so many `units`, from arrays [examples, ...]. The examples of a unit
    are further positions."""
    if isinstance(layer, nnx.Conv):
        padding: Any = layer.padding
        images = x.reshape(-1, *x.shape[-3:])
        strides = np.broadcast_to(layer.strides or 1, 2).tolist()
        x = patches(images, layer.kernel_size, padding, strides)
    x = x.astype(jnp.float32).reshape(units, -1, x.shape[-1])
    return KernelGradients(x, delta.astype(jnp.float32).reshape(units, -1, delta.shape[-1]))


def _where(factors: jax.Array, rows: jax.Array) -> jax.Array:
    """Returns `rows` [n, ...], with zeros where the factor is 0."""
    return jnp.where(factors.reshape(-1, *(1,) * (rows.ndim - 1)) > 0, rows, 0.0)


def _at(tree: Tree, path: Path) -> Any:
    for name in path:
        tree = tree[name]
    return tree
