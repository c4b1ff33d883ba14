"""Gives convolutions and max pooling the forms that XLA computes fastest on CPUs.

    y = conv[NCHW] x k      ->      y = transpose (conv[NHWC] (transpose x) (transpose k))

Inside a loop, such as that over microbatches, XLA has a fast kernel only for channels last. JAX's
gradients of a convolution have other layouts, whichever one the model has. For strides s, they are
those of y[p] = Σ_k x[s·p + k] · K[k]. The kernel's gradient is ∂K[k] = Σ_p x[s·p + k]ᵀ · ∂y[p].

    convolution                    why XLA is slow                   computed as
    gradient of a kernel           its window is the whole image     matmuls, a few images at a time
    groups, `vmap` over kernels    it has no fast kernel for them    a loop over the groups
    image smaller than the kernel  it swaps the two                  a matmul of patches
    one channel, with strides      it has no fast kernel for it      a matmul of patches
    any other                      in loops, it needs channels last  XLA's, with channels last

The first form needs groups, as in the gradients of single examples, or else a loop and many
channels. It then takes 0.4 to 1.0 times the CPU time of XLA's convolution.
A loop over a sharded axis would gather it. So a program that XLA partitions gets no loops.
If `context` splits the pixels, a convolution only gets channels last. For the shifted slices of the
other forms, XLA would gather whole images, and is sometimes wrong.

The rewrite only puts stand-ins into the program. They choose their form when they are lowered, so
after every `vmap` and derivative. On accelerators, they become JAX's own operations. Results differ
only by the order of sums.
"""

import itertools
import math
from collections.abc import Callable, Sequence
from functools import partial, reduce
from typing import NamedTuple, cast

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.core import ShapedArray
from jax.extend.core import JaxprEqn, primitives
from jax.interpreters import mlir

from research.base import Tree
from research.parallel.jaxprs.rewriting import Nesting, call_rewritten, rewritten_program
from research.parallel.jaxprs.stand_ins import StandIn
from research.parallel.jaxprs.strict_flags import no_strict_flags

POSITIONS = 2048
"""Number of pixels in one matmul of a kernel's gradient. Their patches stay in the cache."""

WIDE_GROUP = 4
"""Number of input times output channels from which a group is worth a convolution of its own."""

MANY_CHANNELS = 32
"""Number of a layer's input channels from which matmuls win. With 3, they are level."""

LARGE_KERNEL = 2**16
"""Number of weights above which the slow convolution of a small image matters."""

SLICES = 64
"""Largest number of shifted copies of an image. Each one takes time to compile."""

MAX_PATCHES = 2**26
"""Largest number of values in the patches that exist at one time: 256 MB."""

_CONVOLUTION = StandIn(primitives.conv_general_dilated_p, is_linear=(True, True))
_POOLING_GRADIENT = StandIn(primitives.select_and_scatter_add_p, is_linear=(True, False))


class Axis(NamedTuple):
    """A spatial axis of a convolution: output p reads the inputs p·stride + k·dilation."""

    outputs: int
    stride: int
    taps: int
    dilation: int = 1
    padding: tuple[int, int] = (0, 0)
    input_dilation: int = 1


def fast_convolutions(equation: JaxprEqn, nesting: Nesting) -> list[JaxprEqn] | None:
    """Returns a convolution, or a gradient of pooling, that takes its fastest form on a CPU."""
    if equation.primitive.name == "custom_linear_solve":
        return _in_linear_solve(equation)
    replacement = _CONVOLUTION.substitute(equation, nesting)
    return replacement or _POOLING_GRADIENT.substitute(equation, nesting)


def _in_linear_solve(equation: JaxprEqn) -> list[JaxprEqn]:
    """Returns a solver, such as `cg`, with fast convolutions in its loops. Its programs are in a
    record, which rewrites do not enter by themselves."""
    programs = equation.params["jaxprs"]
    rewritten = programs._make(rewritten_program(body, fast_convolutions) for body in programs)
    return [equation.replace(params=equation.params | {"jaxprs": rewritten})]


def patches_along(x: jax.Array, axes: Sequence[Axis]) -> jax.Array:
    """Returns [batch, *outputs, taps · channels] for `x` [batch, *pixels, channels]."""
    pads = [(*axis.padding, axis.input_dilation - 1) for axis in axes]
    x = lax.pad(x, jnp.zeros((), x.dtype), [(0, 0, 0), *pads, (0, 0, 0)])
    for index, axis in reversed(list(enumerate(axes, 1))):
        if axis.taps > 1 or x.shape[index] > axis.outputs:
            length = (axis.outputs - 1) * axis.stride + 1
            starts = range(0, axis.taps * axis.dilation, axis.dilation)
            taps = [lax.slice_in_dim(x, k, k + length, axis.stride, index) for k in starts]
            # Without the barrier, XLA fuses the axes into one loop that copies single numbers.
            x = lax.optimization_barrier(jnp.concatenate(taps, axis=-1))
    return x


# Convolutions ---------------------------------------------------------------------------------


class _Convolution(NamedTuple):
    """The shapes and the options of a convolution."""

    x: ShapedArray
    kernel: ShapedArray
    y: ShapedArray
    layout: lax.ConvDimensionNumbers
    axes: list[Axis]
    feature_groups: int
    batch_groups: int

    @property
    def groups(self) -> int:
        return self.feature_groups * self.batch_groups

    @property
    def taps(self) -> int:
        return math.prod(axis.taps for axis in self.axes)

    @property
    def channels(self) -> int:
        """Number of input channels in a group."""
        return self.kernel.shape[self.layout.rhs_spec[1]]

    @property
    def size_of_patches(self) -> int:
        """Number of values in the patches of all outputs."""
        positions = self.y.size // self.y.shape[self.layout.out_spec[1]]
        return positions * self.taps * self.channels * self.groups

    @property
    def has_wide_groups(self) -> bool:
        return self.groups > 1 and self.kernel.size >= WIDE_GROUP * self.taps * self.groups


_Form = Callable[[jax.Array, jax.Array], jax.Array]
"""Convolves x [batch, *pixels, channels] with a kernel [*taps, channels, features]."""


@no_strict_flags()
def _lower_convolution(context: mlir.LoweringRuleContext, *operands: Tree, **options: Tree) -> Tree:
    """Translates `lax.conv_general_dilated` for a CPU."""
    function: _Form = partial(_CONVOLUTION.original.bind, **options)
    if _is_ordinary(context):
        convolution = _convolution_of(context, options)
        if form := _fastest_form(convolution, may_loop=not _is_partitioned(context)):
            function = partial(_with_channels_last, convolution, form)
    return mlir.lower_fun(function, multiple_results=False)(context, *operands)


def _convolution_of(context: mlir.LoweringRuleContext, options: dict[str, Tree]) -> _Convolution:
    x, kernel, y = _types_of(context)
    layout = options["dimension_numbers"]
    axes = [
        Axis(
            outputs=y.shape[layout.out_spec[2 + number]],
            stride=options["window_strides"][number],
            taps=kernel.shape[layout.rhs_spec[2 + number]],
            dilation=options["rhs_dilation"][number],
            padding=options["padding"][number],
            input_dilation=options["lhs_dilation"][number],
        )
        for number in range(x.ndim - 2)
    ]
    feature_groups = options["feature_group_count"]
    batch_groups = options["batch_group_count"]
    return _Convolution(x, kernel, y, layout, axes, feature_groups, batch_groups)


def _fastest_form(convolution: _Convolution, may_loop: bool) -> _Form | None:
    """Returns a form from the table at the top, or None if the convolution has it already."""
    if not _has_split_pixels() and (form := _form_by_group(convolution, may_loop)):
        return form
    if convolution.layout == _layout(len(convolution.axes)):
        return None
    return partial(
        _channels_last,
        axes=convolution.axes,
        feature_groups=convolution.feature_groups,
        batch_groups=convolution.batch_groups,
    )


def _form_by_group(convolution: _Convolution, may_loop: bool) -> _Form | None:
    """Returns matmuls or a loop over the groups, if these are faster than a single convolution."""
    axes = convolution.axes
    groups = convolution.groups
    if _suits_kernel_gradient(convolution, may_loop):
        gradient = partial(_kernel_gradient, axes=axes, may_loop=may_loop)
        at_once = _divisor(groups, POSITIONS // (convolution.taps * convolution.channels))
        return partial(_map_groups, convolution, gradient, at_once if may_loop else groups)
    if _suits_patches(convolution, may_loop):
        return partial(_map_groups, convolution, partial(_matmul_of_patches, axes=axes), groups)
    if convolution.has_wide_groups and may_loop:
        # A single group may have a faster form again, as with one channel and strides.
        def of_group(x: jax.Array, kernel: jax.Array) -> jax.Array:
            return call_rewritten(partial(_channels_last, x, kernel, axes), fast_convolutions)

        return partial(_map_groups, convolution, of_group, 1)
    return None


def _suits_kernel_gradient(convolution: _Convolution, may_loop: bool) -> bool:
    # For the gradient of a kernel, JAX convolves x with ∂y, and swaps examples and channels.
    batch_axis, channel_axis, *_ = convolution.layout.lhs_spec
    if batch_axis < channel_axis or sum(axis.outputs for axis in convolution.axes) > SLICES:
        return False
    always_wins = may_loop and convolution.x.shape[batch_axis] >= MANY_CHANNELS
    if convolution.groups == 1 and not always_wins:
        return False
    parts = 1
    if may_loop:
        examples = convolution.groups * convolution.channels
        examples_at_once = max(POSITIONS // convolution.taps, 1)
        parts = max(examples // examples_at_once, 1)
    return convolution.size_of_patches <= MAX_PATCHES * parts


def _suits_patches(convolution: _Convolution, may_loop: bool) -> bool:
    axes = convolution.axes
    if sum(axis.taps for axis in axes) > SLICES or convolution.size_of_patches > MAX_PATCHES:
        return False
    _, channels, *pixels = (convolution.x.shape[axis] for axis in convolution.layout.lhs_spec)
    if math.prod(pixels) < convolution.taps and convolution.kernel.size > LARGE_KERNEL:
        return True
    if channels == 1 and any(axis.stride > 1 for axis in axes):
        return True
    return convolution.has_wide_groups and not may_loop


def _with_channels_last(
    convolution: _Convolution, form: _Form, x: jax.Array, kernel: jax.Array
) -> jax.Array:
    """Returns the result of `form` in float32, for arrays in the layout of the `convolution`."""
    inputs, weights, outputs = convolution.layout
    x = x.astype(jnp.float32)
    kernel = kernel.astype(jnp.float32)
    x = x.transpose(inputs[0], *inputs[2:], inputs[1])  # [batch, *pixels, channels]
    kernel = kernel.transpose(*weights[2:], weights[1], weights[0])  # [*taps, in, out]
    order = np.argsort([outputs[0], *outputs[2:], outputs[1]])
    return form(x, kernel).transpose(*order).astype(convolution.y.dtype)


def _layout(rank: int) -> lax.ConvDimensionNumbers:
    """Returns the layout with channels last: NHWC, HWIO and NHWC, if the `rank` is 2."""
    images = (0, rank + 1, *range(1, rank + 1))
    return lax.ConvDimensionNumbers(images, (rank + 1, rank, *range(rank)), images)


def _channels_last(
    x: jax.Array,
    kernel: jax.Array,
    axes: Sequence[Axis],
    feature_groups: int = 1,
    batch_groups: int = 1,
) -> jax.Array:
    """Returns XLA's convolution."""
    _, strides, _, dilation, padding, input_dilation = zip(*axes, strict=True)
    layout = _layout(len(axes))
    return lax.conv_general_dilated(
        x, kernel, strides, padding, input_dilation, dilation, layout, feature_groups, batch_groups
    )


def _matmul_of_patches(x: jax.Array, kernel: jax.Array, axes: Sequence[Axis]) -> jax.Array:
    return patches_along(x, axes) @ kernel.reshape(-1, kernel.shape[-1])


def _kernel_gradient(
    x: jax.Array, delta: jax.Array, axes: Sequence[Axis], may_loop: bool
) -> jax.Array:
    """Returns the convolution [channels, *outputs, features] of `x` [channels, *pixels, examples]
    with `delta` [*taps, examples, features]. Its outputs are the taps of the layer's kernel.

    Patches of 3 × 3 pixels copy x nine times. It is cheaper to shift x along the rows, and ∂y along
    the columns: six copies, and a matmul that is closer to a square.
    """
    x = x.swapaxes(0, -1)  # [examples, *pixels, channels]
    delta = jnp.moveaxis(delta, -2, 0)  # [examples, *taps, features]
    channels, features, width = x.shape[-1], delta.shape[-1], x.shape[-2]
    of_x = [Axis(a.taps, a.dilation, a.outputs, a.stride, *a[4:]) for a in axes]
    of_delta = [Axis(a.taps, 1, 1) for a in axes]
    last, shape = axes[-1], [axis.outputs for axis in axes]
    shifts_delta = (
        last.dilation == last.input_dilation == 1
        and features <= math.prod(shape[:-1]) * channels  # fewer copies
        and width <= 1.25 * last.taps  # few products with zeros
    )
    if shifts_delta:
        before = last.padding[0]
        padding = (last.outputs - 1) * last.stride - before, width + before - last.taps
        of_x[-1] = Axis(width, 1, 1)
        of_delta[-1] = Axis(width, 1, last.outputs, last.stride, padding)

    def product(x: jax.Array, delta: jax.Array) -> jax.Array:
        factors = patches_along(x, of_x), patches_along(delta, of_delta)
        # With more than one axis of positions, XLA would transpose a factor.
        return jnp.einsum("pi,pj->ij", *(rows.reshape(-1, rows.shape[-1]) for rows in factors))

    at_once = max(1, POSITIONS // math.prod(delta.shape[1:-1])) if may_loop else len(x)
    total = _sum_of_parts(product, x, delta, at_once)
    if shifts_delta:
        total = total.reshape(*shape[:-1], channels, shape[-1], features)
        return jnp.moveaxis(jnp.flip(total, -2), -3, 0)
    return jnp.moveaxis(total.reshape(*shape, channels, features), -2, 0)


def _sum_of_parts(
    product: Callable[..., jax.Array], x: jax.Array, delta: jax.Array, at_once: int
) -> jax.Array:
    """Returns the sum of `product` over parts of at most `at_once` examples."""
    if len(x) <= at_once:
        return product(x, delta)
    size = _divisor(len(x), at_once)
    size = size if 2 * size > at_once else at_once

    def parts(rows: jax.Array) -> jax.Array:
        rows = jnp.pad(rows, [(0, -len(rows) % size)] + [(0, 0)] * (rows.ndim - 1))
        return rows.reshape(-1, size, *rows.shape[1:])

    zeros = jnp.zeros_like(product(x[:size], delta[:size]))  # XLA drops this product
    return lax.scan(
        lambda total, part: (total + product(*part), None), zeros, (parts(x), parts(delta))
    )[0]


def _split(array: jax.Array, axis: int, groups: int) -> jax.Array:
    """Returns the `groups` of an axis, as [groups, ...]."""
    axis %= array.ndim
    split = array.reshape(*array.shape[:axis], groups, -1, *array.shape[axis + 1 :])
    return jnp.moveaxis(split, axis, 0)


def _map_groups(
    convolution: _Convolution, convolve: _Form, at_once: int, x: jax.Array, kernel: jax.Array
) -> jax.Array:
    """Convolves the groups of `x` and `kernel`, some `at_once`, and joins their features."""
    x = _split(x, 0 if convolution.batch_groups > 1 else -1, convolution.groups)
    kernel = _split(kernel, -1, convolution.groups)
    if len(x) == 1:
        return convolve(x[0], kernel[0])
    if len(x) == at_once:
        y = jax.vmap(convolve)(x, kernel)
    else:
        size = at_once if at_once > 1 else None
        y = lax.map(lambda group: convolve(*group), (x, kernel), batch_size=size)
    return jnp.moveaxis(y, 0, -2).reshape(*y.shape[1:-1], -1)


def _divisor(number: int, limit: int) -> int:
    """Returns the largest divisor of `number` up to `limit`, or 1."""
    return next((size for size in range(min(number, limit), 1, -1) if number % size == 0), 1)


# Max pooling ----------------------------------------------------------------------------------


@no_strict_flags()
def _lower_pooling_gradient(
    context: mlir.LoweringRuleContext, *operands: Tree, **options: Tree
) -> Tree:
    """Translates the gradient of max or min pooling, which XLA computes one number at a time."""
    window = options["window_dimensions"]
    strides = options["window_strides"]
    padding = options["padding"]
    keeps = options["select_prim"]
    # On split pixels, XLA's own form sends less. But it is wrong for windows of two strides.
    has_short_windows = all(size < 2 * stride for size, stride in zip(window, strides, strict=True))
    sends_less = _has_split_pixels() and has_short_windows
    if sends_less or not _is_ordinary(context) or math.prod(window) > SLICES // 4:
        as_in_jax = mlir.lower_fun(_POOLING_GRADIENT.original.bind, multiple_results=False)
        return as_in_jax(context, *operands, **options)

    def gradient(delta: jax.Array, x: jax.Array) -> jax.Array:
        worst = jnp.array(-np.inf if keeps is primitives.ge_p else np.inf, x.dtype)
        padded = lax.pad(x, worst, [(low, high, 0) for low, high in padding])
        lengths = (np.array(delta.shape) - 1) * strides + 1
        taps = [lax.slice(padded, k, k + lengths, strides) for k in np.ndindex(*window)]
        best, winner = taps[0], jnp.zeros_like(delta)
        for number, tap in enumerate(taps[1:], 1):  # as in XLA, the first of equal pixels wins
            stays = keeps.bind(best, tap)
            best = jnp.where(stays, best, tap)
            winner = jnp.where(stays, winner, number)
        winner = lax.optimization_barrier(winner)

        # Pixel q·stride + r is tap j·stride + r of window q - j. Each axis becomes [q, r].
        shifts = -(-np.array(window) // strides)
        blocks = -(-np.array(padded.shape) // strides)
        numbers = np.full(shifts * strides, -1)
        numbers[tuple(map(slice, window))] = np.arange(len(taps)).reshape(window)
        numbers = numbers.reshape(np.stack([shifts, strides], 1).ravel())
        terms = []
        for j in np.ndindex(*shifts):
            pads = [(int(a), int(b), 0) for a, b in zip(j, blocks - delta.shape - j, strict=True)]
            won, share = (
                jnp.expand_dims(lax.pad(a, jnp.zeros((), a.dtype), pads), range(1, 2 * x.ndim, 2))
                for a in (winner, delta)
            )
            here = numbers[tuple(itertools.chain(*((slice(i, i + 1), slice(None)) for i in j)))]
            terms.append(jnp.where(won == here.astype(won.dtype), share, 0))
        total = reduce(jnp.add, terms).reshape(blocks * strides)
        starts = np.array(padding)[:, 0]
        return lax.slice(total, starts.tolist(), (starts + x.shape).tolist())

    return mlir.lower_fun(gradient, multiple_results=False)(context, *operands)


# Where the forms apply ------------------------------------------------------------------------


def _types_of(context: mlir.LoweringRuleContext) -> list[ShapedArray]:
    """Returns the types of an operation's operands, and then that of its result."""
    return cast(list[ShapedArray], [*context.avals_in, *context.avals_out])


def _is_ordinary(context: mlir.LoweringRuleContext) -> bool:
    """Returns whether all arrays are floats of up to 32 bits, with pixels and known sizes, and
    without a sharding in their type."""
    return all(
        array.dtype in (jnp.float32, jnp.bfloat16, jnp.float16)
        and array.ndim > 2
        and all(isinstance(size, int) and size > 0 for size in array.shape)
        and not any(array.sharding.spec)
        for array in _types_of(context)
    )


def _is_partitioned(context: mlir.LoweringRuleContext) -> bool:
    """Returns whether XLA may divide the operation among devices."""
    axes = context.module_context.axis_context
    if isinstance(axes, mlir.SPMDAxisContext):  # inside `shard_map`
        return any(n > 1 for name, n in axes.mesh.shape.items() if name not in axes.manual_axes)
    return axes.num_devices > 1


def _has_split_pixels() -> bool:
    """Returns whether XLA may divide an image among devices. A user's mesh may have any axes."""
    mesh = jax.sharding.get_abstract_mesh()
    return "context" in mesh.auto_axes and mesh.shape["context"] > 1


mlir.register_lowering(_CONVOLUTION, _lower_convolution, "cpu")
mlir.register_lowering(_POOLING_GRADIENT, _lower_pooling_gradient, "cpu")
