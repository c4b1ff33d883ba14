"""Finds the batch among the inputs of a program: the axis along which it has most of its matmuls.

    def loss(weights):
        x = images[indices]              `indices` [64] has the examples, and the data set does not
        y = teacher @ x.T                the rows of `teacher` [64, 784] reach only this matmul
        ...  labels ...                  `labels` [64] meets the examples row by row

The answer only decides about constraints, and about which proof is tried. A wrong one costs time,
and changes no result.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from jax.extend.core import Jaxpr, Var

from research.parallel.dimensions.propagation import Places, Propagation, splits_of
from research.parallel.dimensions.rules import shape
from research.parallel.dimensions.splits import Split
from research.parallel.dimensions.steps import variables
from research.parallel.dimensions.work import work_of
from research.parallel.library.undivided_work import LITTLE_WORK

NEARLY_ALL = 0.9
"""Share of the FLOPs at which the search ends."""
CLEARLY_MORE = 1.5
"""Factor by which an unusual batch, such as a time-major one, must divide more FLOPs."""
TRIALS_OF_A_FORM = 3
"""Number of inputs with the same shape and dtype that are tried. A frozen model has hundreds."""


class Examples(NamedTuple):
    """The batch of a program."""

    rows: int
    axes: dict[Var, int]
    """The axis of the examples in each array of the batch."""


class _Trial(NamedTuple):
    """The result of following one axis of one array."""

    array: Var
    axis: int
    places: Places
    work: float


def find_examples(
    program: Jaxpr, inputs: Sequence[Var], computed: Sequence[Var] = ()
) -> Examples | None:
    """Returns the batch among some `inputs` of a `program`, or None if none divides much work.

    One array of the batch may also be among the `computed` ones, such as the noise of a GAN.
    """
    total = sum(map(work_of, program.eqns))
    if total == 0:
        return None
    candidates = {*inputs}
    operands = (operand for each in program.eqns for operand in variables(each.invars))
    read = [operand for operand in dict.fromkeys(operands) if operand in candidates]

    best = None
    for arrays, axis in ((read, 0), (computed, 0), (read, 1)):
        least = LITTLE_WORK * total if best is None else CLEARLY_MORE * best.work
        for trial in _trials(program, arrays, axis) if least <= total else ():
            if trial.work >= least:
                best = trial
                least = trial.work + 1
            if trial.work >= NEARLY_ALL * total:
                break
    return best and _with_companions(program, best, read)


def _trials(program: Jaxpr, arrays: Sequence[Var], axis: int) -> Iterator[_Trial]:
    for alike in _by_form(arrays):
        sizes = shape(alike[0])
        if len(sizes) <= axis or sizes[axis] == 0:
            continue
        for array in alike[:TRIALS_OF_A_FORM]:
            propagation = Propagation(sizes[axis])
            places = propagation.through(program, {array: Split(axis)})
            yield _Trial(array, axis, places, _divided_work(propagation, program, places))


def _by_form(arrays: Sequence[Var]) -> list[list[Var]]:
    """Returns groups of the `arrays` that have the same shape and dtype."""
    groups: dict[object, list[Var]] = defaultdict(list)
    for array in arrays:
        groups[shape(array), getattr(array.aval, "dtype", None)].append(array)
    return [*groups.values()]


def _divided_work(propagation: Propagation, program: Jaxpr, places: Places) -> int:
    """Returns the multiplications of the matmuls whose results have rows."""
    work = 0
    for equation in program.eqns:
        operands = splits_of(equation.invars, places)
        if not any(operands):
            continue
        bodies = propagation.bodies(equation, operands)
        for body, inner in bodies.items():
            work += equation.params.get("length", 1) * _divided_work(propagation, body, inner)
        if not bodies and any(result in places for result in equation.outvars):
            work += work_of(equation)
    return work


def _with_companions(program: Jaxpr, first: _Trial, inputs: Sequence[Var]) -> Examples:
    """Returns the `first` array of a batch with the `inputs` that have its rows too, as labels do.

    A bias may have that size by chance. It then puts rows on a second axis of the activations, so
    that these lose their place.
    """
    rows = shape(first.array)[first.axis]
    axes = {first.array: first.axis}
    propagation = Propagation(rows)
    for alike in _by_form([array for array in inputs if array is not first.array]):
        sizes = dict(enumerate(shape(alike[0])))
        axis = next((axis for axis in (first.axis, 0) if sizes.get(axis) == rows), None)
        if axis is None:
            continue
        joined = axes | dict.fromkeys(alike, axis)
        places = propagation.through(program, {array: Split(joined[array]) for array in joined})
        if places.items() >= first.places.items():
            axes = joined
    return Examples(rows, axes)
