"""Finds the axis of the tokens: the one along which `context` can split most of a program's work.

    tokens                           [batch, length + 1]          Split(1, length + 1)
    x = table[tokens[:, :-1]]        [batch, length, width]       Split(1, length)
    h = x.swapaxes(0, 1) @ w         [length, batch, hidden]      Split(0, length)
    c = h.reshape(-1, 64, hidden)    [chunks, 64, hidden]         Split(0, chunks)

The rows of an image or a volume count as its tokens. No shape tells where they are, so each further
axis of the batch is followed through the program, and that with the most work wins.

A whole sequence counts as one row here. So the stride of a `Split` is the number of neighboring
entries that belong to one sequence, and no length has to divide.
"""

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from jax.extend.core import Jaxpr, JaxprEqn, Var

from research.parallel.dimensions.propagation import Places, Propagation, Splits, splits_of
from research.parallel.dimensions.rules import CUDNN_ATTENTION, CUMULATIVE, WINDOWS, shape
from research.parallel.dimensions.splits import Split
from research.parallel.dimensions.work import work_of
from research.parallel.jaxprs.bodies import bodies_of
from research.parallel.jaxprs.primitives import LOOPS, WITH_BODIES

KEEP_THE_AXIS = {
    *("slice", "dynamic_slice", "dynamic_update_slice", "split", "concatenate", "pad", "rev"),
    *("fft", "sort", *CUMULATIVE, *WINDOWS, *CUDNN_ATTENTION),
}
"""Primitives that may move or mix the tokens, or change their number, but leave their axis."""


class TokenAxis(NamedTuple):
    """The tokens of a loss."""

    places: Places
    """The place of the tokens in each array of the batch that has them."""
    share: float
    """The share of the FLOPs that devices can divide by tokens."""
    length: int
    """The number of tokens, or of an image's rows, in the matmuls with the most work."""


def find_tokens(
    program: Jaxpr, batch: Sequence[Var], parts: int = 1, tokens: "Tokens | None" = None
) -> TokenAxis | None:
    """Returns the tokens of a `program`, or None if no axis of the `batch` divides a matmul.

    Args:
        program: a traced loss.
        batch: its inputs or constants that have the examples first.
        parts: the number of devices, if it is known. An axis then counts by the devices that it
            keeps busy, so a video of 4 frames is split by rows over 8 devices.
        tokens: the propagation, if it has to know more than the table, such as stated shardings.
    """
    tokens = tokens or Tokens()
    candidates = _further_axes(batch)

    def work_with(known: Places) -> Counter[int]:
        by_length = Counter[int]()
        for length, work in _divided_work(tokens, program, tokens.through(program, known), parts):
            by_length[length] += work
        return by_length

    # The arrays of an encoder and of a decoder have different lengths, so several axes may win.
    places: Places = {}
    best = Counter[int]()
    while candidates:
        trials = [work_with(places | candidate) for candidate in candidates]
        winner = max(trials, key=Counter.total)  # of equal axes the first, as an image's rows
        if winner.total() <= best.total():
            break
        best = winner
        places |= candidates[trials.index(winner)]
        candidates = [each for each in candidates if places.keys().isdisjoint(each)]
    if not places:
        return None
    [(length, _)] = best.most_common(1)
    return TokenAxis(places, best.total() / sum(map(work_of, program.eqns)), length)


def _further_axes(batch: Sequence[Var]) -> list[Places]:
    """Returns the axes after the examples. Arrays with the same size there share one entry."""
    axes: dict[tuple[int, int], Places] = {}
    for array in batch:
        for axis, size in enumerate(shape(array)[1:], start=1):
            if size > 1:
                axes.setdefault((axis, size), {})[array] = Split(axis, size)
    return [axes[key] for key in sorted(axes)]


def _divided_work(
    tokens: "Tokens", program: Jaxpr, places: Places, parts: int
) -> Iterator[tuple[int, int]]:
    """Yields the length and the multiplications of each matmul whose result has tokens."""
    for equation in program.eqns:
        operands = splits_of(equation.invars, places)
        if not any(operands):
            continue
        if equation.primitive.name in WITH_BODIES and not walks_along(equation, operands):
            times = equation.params.get("length", 1)
            for body, inner in tokens.bodies(equation, operands).items():
                for length, work in _divided_work(tokens, body, inner, parts):
                    yield length, times * work
        elif result := next((result for result in equation.outvars if result in places), None):
            size = shape(result)[places[result].axis]
            if work := work_of(equation) * size // (math.ceil(size / parts) * parts):
                yield places[result].stride, work


def walks_along(equation: JaxprEqn, operands: Splits) -> bool:
    """Returns whether `equation` is a scan whose iterations get one token or chunk each."""
    if equation.primitive.name != "scan":
        return False
    [body] = bodies_of(equation)
    return any(split is not None and split.axis == 0 for split in body.split(operands).stacks)


class Tokens(Propagation):
    """Follows the tokens, also through the operations that mix them and return as many."""

    def __init__(self) -> None:
        super().__init__(count=1)

    def results(self, equation: JaxprEqn, operands: Splits) -> Splits:
        name = equation.primitive.name
        if walks_along(equation, operands):
            [body] = bodies_of(equation)
            stacks = equation.outvars[body.num_carried :]
            return [None] * body.num_carried + [whole_axis(stack, 0) for stack in stacks]
        if name in WITH_BODIES:
            # A loop may fill an array of zeros, token by token.
            inputs = zip(equation.invars, operands, strict=True)
            by_shape = {shape(atom): split for atom, split in inputs if split and name in LOOPS}
            pairs = zip(equation.outvars, super().results(equation, operands), strict=True)
            return [split or by_shape.get(shape(result)) for result, split in pairs]
        number, split = next((n, split) for n, split in enumerate(operands) if split is not None)
        if name == "shard_map":  # a kernel, such as a lookup, that returns something for each token
            leading = shape(equation.invars[number])[: split.axis + 1]
            return [
                split if shape(y)[: len(leading)] == leading else None for y in equation.outvars
            ]
        if split.stride == shape(equation.invars[number])[split.axis]:
            if name in KEEP_THE_AXIS:
                return [whole_axis(result, split.axis) for result in equation.outvars]
            if number == 0 and (axis := _resampled_axis(equation, split.axis)) is not None:
                return [whole_axis(equation.outvars[0], axis)]
        results = super().results(equation, operands)
        if any(results) or sum(map(bool, operands)) == 1:
            return results
        # The tokens of two operands meet. Those of the first stay, as the queries do in scores.
        first = [split if each == number else None for each in range(len(operands))]
        results = super().results(equation, first)
        if any(results) or name != "dot_general":
            return results
        return [_queries(equation, split.stride)]


def whole_axis(array: Var, axis: int) -> Split | None:
    """Returns the place of one sequence that fills an `axis`, unless that has only one entry."""
    sizes = shape(array)
    return Split(axis, sizes[axis]) if axis < len(sizes) and sizes[axis] > 1 else None


def _resampled_axis(equation: JaxprEqn, axis: int) -> int | None:
    """Returns where a convolution, or a `take` with a list of positions, puts its input's axis."""
    if equation.primitive.name == "conv_general_dilated":
        of_input, _, of_result = equation.params["dimension_numbers"]
        return dict(zip(of_input[2:], of_result[2:], strict=True)).get(axis)
    if equation.primitive.name != "gather":
        return None
    numbers = equation.params["dimension_numbers"]
    rank = len(shape(equation.outvars[0]))
    lookups = [each for each in range(rank) if each not in numbers.offset_dims]
    is_take = tuple(numbers.collapsed_slice_dims) == (axis,) and len(lookups) == 1
    return lookups[0] if is_take else None


def _queries(matmul: JaxprEqn, length: int) -> Split | None:
    """Returns the tokens in `probabilities @ values`, for a matmul that has summed over the keys.

    The scores have two axes of tokens, but only one of them was followed.
    """
    _, (batch_axes, _) = matmul.params["dimension_numbers"]
    free = [*enumerate(shape(matmul.outvars[0]))][len(batch_axes) :]
    return next((Split(axis, length) for axis, size in free if size == length), None)
