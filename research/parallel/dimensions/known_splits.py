"""The operations that XLA's partitioner is known to compute rightly along a split axis.

    h = conv(x, 3 × 3)                 known: devices exchange one row
    p = max_pool(h, 3 × 3, stride 2)   known, if the stride divides the rows of a device
    q = max_pool(p, 3 × 3, stride 1)   not known: XLA's gradient is wrong

An axis along which `rules.py` lets positions pass is split as the examples are. For any other axis,
`KNOWN` has a condition. That of a window covers its derivative too. A primitive without an entry
is not known. `safe_splits.py` gives the others another form, or lets them run whole.

The conditions come from a comparison with one device. Run it before you widen one:

    python -m research.tools.doctor.partitioning --seeds 0 2000
"""

from collections.abc import Callable, Iterator
from typing import NamedTuple

from jax.extend.core import Jaxpr, JaxprEqn, Literal

from research.parallel.dimensions.along_tokens import runs_along
from research.parallel.dimensions.propagation import Places, Splits, splits_of
from research.parallel.dimensions.rules import (
    CUDNN_ATTENTION,
    CUMULATIVE,
    OF_MATRICES,
    Dimensions,
    rule_of,
    shape,
)
from research.parallel.dimensions.tokens import Tokens
from research.parallel.jaxprs.bodies import bodies_of
from research.parallel.jaxprs.primitives import CUSTOM
from research.parallel.jaxprs.rewriting import PACKAGE, equations_of, is_from

Condition = Callable[[JaxprEqn, int, int], bool]
"""`condition(equation, axis, parts)` says whether so many devices may split an operand's axis."""


# Windows ------------------------------------------------------------------------------------------


class _Window(NamedTuple):
    """The window of a convolution or of a pooling, along one axis."""

    length: int
    result_length: int
    size: int
    stride: int
    padding: tuple[int, int]
    dilation: int
    input_dilation: int
    """The stride of a transposed convolution."""

    def is_known(self, parts: int) -> bool:
        reach = (self.size - 1) * self.dilation
        if not all(0 <= width <= reach for width in self.padding):
            return False
        if self.stride == self.input_dilation == 1:
            return True
        # XLA ends the process for some strides with a dilation.
        if self.dilation > 1 or min(self.stride, self.input_dilation) > 1:
            return False
        is_aligned = self.is_aligned(parts)
        if max(self.stride, self.input_dilation) > 2:
            # XLA has had wrong gradients of the kernel for other strides of 4.
            reads_last_row = self.padding[0] <= self.size - self.stride
            if not (is_aligned and reads_last_row):
                return False
        shorter, longer = sorted([self.length, self.result_length])
        shard = (longer if is_aligned else shorter) // parts
        return shard >= max(reach, 1)

    def is_aligned(self, parts: int) -> bool:
        """Returns whether all shards are equal, and consist of whole strides."""
        shorter, longer = sorted([self.length, self.result_length])
        return shorter % parts == 0 and longer == shorter * self.stride * self.input_dilation


def _convolution(equation: JaxprEqn, axis: int, parts: int) -> bool:
    options = equation.params
    image_axes, kernel_axes, result_axes = options["dimension_numbers"]
    if options["batch_group_count"] > 1:
        return False
    number = image_axes[2:].index(axis)
    window = _Window(
        length=shape(equation.invars[0])[axis],
        result_length=shape(equation.outvars[0])[result_axes[2 + number]],
        size=shape(equation.invars[1])[kernel_axes[2 + number]],
        stride=options["window_strides"][number],
        padding=options["padding"][number],
        dilation=options["rhs_dilation"][number],
        input_dilation=options["lhs_dilation"][number],
    )
    low, high = window.padding
    if low < 0 and window.input_dilation > 1:
        # In a periodic U-Net, `grouped_convolutions.py` crops the result instead.
        window = window._replace(padding=(0, high), result_length=window.result_length - low)
    return window.is_known(parts)


def _window_of_pooling(equation: JaxprEqn, axis: int) -> _Window:
    options = equation.params
    return _Window(
        length=shape(equation.invars[0])[axis],
        result_length=shape(equation.outvars[0])[axis],
        size=options["window_dimensions"][axis],
        stride=options["window_strides"][axis],
        padding=options["padding"][axis],
        dilation=options["window_dilation"][axis],
        input_dilation=options["base_dilation"][axis],
    )


def _sum_pooling(equation: JaxprEqn, axis: int, parts: int) -> bool:
    """XLA's gradient can be wrong if a stride crosses the border of a shard."""
    window = _window_of_pooling(equation, axis)
    has_whole_strides = window.stride == 1 or window.is_aligned(parts)
    return window.input_dilation == 1 and has_whole_strides and window.is_known(parts)


def _max_pooling(equation: JaxprEqn, axis: int, parts: int) -> bool:
    """XLA shifts the first device's gradient if a window is at least twice its stride."""
    window = _window_of_pooling(equation, axis)
    is_plain = window.dilation == window.input_dilation == 1
    return is_plain and window.size < 2 * window.stride and window.is_known(parts)


# Slices -------------------------------------------------------------------------------------------


def _pad(equation: JaxprEqn, axis: int, parts: int) -> bool:
    """If XLA splits only the result, it can drop a negative padding, or fail at an interior."""
    low, high, interior = equation.params["padding_config"][axis]
    return min(low, high) >= 0 and interior == 0


def _slice(equation: JaxprEqn, axis: int, parts: int) -> bool:
    """The derivative of a slice with a stride pads the interior."""
    strides = equation.params["strides"]
    if strides is None or strides[axis] == 1:
        return True
    length = shape(equation.outvars[0])[axis]
    return length % parts == 0 and length * strides[axis] == shape(equation.invars[0])[axis]


def _dynamic_slice(equation: JaxprEqn, axis: int, parts: int) -> bool:
    """XLA does not clamp the start of an update, which is also the derivative of a slice."""
    sizes = shape(equation.invars[0])
    start = equation.invars[axis - len(sizes)]
    is_update = equation.primitive.name == "dynamic_update_slice"
    window = shape(equation.invars[1] if is_update else equation.outvars[0])
    return isinstance(start, Literal) and 0 <= start.val <= sizes[axis] - window[axis]


def _always(equation: JaxprEqn, axis: int, parts: int) -> bool:
    return True


KNOWN: dict[str, Condition] = {
    "conv_general_dilated": _convolution,
    "reduce_window_max": _max_pooling,
    "reduce_window_min": _max_pooling,
    "reduce_window_sum": _sum_pooling,
    "dynamic_slice": _dynamic_slice,
    "dynamic_update_slice": _dynamic_slice,
    "pad": _pad,
    "slice": _slice,
    **dict.fromkeys(("concatenate", "reshape", "rev", "split", "tile"), _always),
    **dict.fromkeys(("iota", "stack", "unstack", "bitcast_convert_type"), _always),
    **dict.fromkeys(("argmax", "argmin", "reduce_prod", "top_k", "fft"), _always),
    **dict.fromkeys((*CUMULATIVE, *OF_MATRICES), _always),
    **dict.fromkeys(("random_bits", "random_split", "random_unwrap", "random_wrap"), _always),
    **dict.fromkeys(("gather", "sort", "scatter", "scatter-add", "scatter-sub"), _always),
    **dict.fromkeys(("scatter-max", "scatter-min"), _always),
    # These bring their own partitioning, or get it from `rewrites/`.
    **dict.fromkeys(("shard_map", "custom_partitioning", "ragged_dot_general"), _always),
    **dict.fromkeys(CUDNN_ATTENTION, _always),
}
ALWAYS_KNOWN = frozenset(name for name, condition in KNOWN.items() if condition is _always)


# The operations of a program ----------------------------------------------------------------------


class Crossing(NamedTuple):
    """An operation that reads across the shards of an axis, if devices split it."""

    equation: JaxprEqn
    operand: int
    axis: int
    times: int = 1
    """How often the loops around it run."""

    def is_known(self, parts: int) -> bool:
        """Returns whether XLA computes it rightly on so many devices."""
        condition = KNOWN.get(self.equation.primitive.name)
        is_kernel = condition is _convolution and self.operand == 1
        if condition is None or is_kernel:
            return False
        return condition(self.equation, self.axis, parts)


def window_axes(equation: JaxprEqn) -> list[tuple[int, int]]:
    """Returns the axes along which a convolution or a pooling moves, in input and result."""
    if equation.primitive.name == "conv_general_dilated":
        of_input, _, of_result = equation.params["dimension_numbers"]
        return [*zip(of_input[2:], of_result[2:], strict=True)]
    if equation.primitive.name.startswith("reduce_window"):
        sizes = equation.params["window_dimensions"]
        return [(axis, axis) for axis, size in enumerate(sizes) if size > 1]
    return []


def has_unknown_window(program: Jaxpr, parts: int) -> bool:
    """Returns whether XLA may compute a window wrongly if so many devices split an image's rows."""
    return parts > 1 and any(
        not Crossing(equation, 0, axis).is_known(parts)
        for equation in equations_of(program)
        for axis, _ in window_axes(equation)
    )


def crossings_in(program: Jaxpr, tokens: Tokens, places: Places) -> Iterator[Crossing]:
    """Yields the crossings of a `program` that has its tokens at these `places`, and those of its
    bodies. It leaves out the operations for which `along_tokens.py` splits another dimension."""
    for equation in program.eqns:
        operands = splits_of(equation.invars, places)
        if not (any(operands) and runs_along(equation, tokens, operands)):
            yield from crossings_of(equation, tokens, places)


def crossings_of(equation: JaxprEqn, tokens: Tokens, places: Places) -> Iterator[Crossing]:
    """Yields the crossings of one equation. Of a call or a loop, they are those of its bodies."""
    operands = splits_of(equation.invars, places)
    if not bodies_of(equation):
        yield from _own_crossings(equation, operands)
        return
    if equation.primitive.name in CUSTOM and is_from(equation.params["call_jaxpr"], PACKAGE):
        return  # our kernels divide their own work
    times = equation.params.get("length", 1)
    for body, inner in tokens.bodies(equation, operands).items():
        for crossing in crossings_in(body, tokens, inner):
            yield crossing._replace(times=times * crossing.times)


def _own_crossings(equation: JaxprEqn, operands: Splits) -> Iterator[Crossing]:
    rule = rule_of(equation) if any(operands) else None
    for number, split in enumerate(operands):
        if split and (rule is None or split.axis in whole_axes(rule.operands[number])):
            yield Crossing(equation, number, split.axis)


def whole_axes(dimensions: Dimensions) -> list[int]:
    """Returns the axes of an array along which an operation needs several positions at once."""
    return [
        axis
        for axis, dimension in enumerate(dimensions)
        if any(factor.is_whole for factor in dimension)
    ]
