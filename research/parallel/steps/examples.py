"""Finds the batch among the inputs of a program: the axis along which it has most of its matmuls.

    def loss(weights):
        x = images[indices]              `indices` [64] has the examples, and the data set does not
        y = teacher @ x.T                the rows of `teacher` [64, 784] reach only this matmul
        ...  labels ...                  `labels` [64] meets the examples row by row

The answer only decides about constraints, and about which proof is tried. A wrong one costs time,
and changes no result.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from jax.extend.core import Jaxpr, JaxprEqn, Var, jaxprs_in_params

from research.parallel.dimensions.propagation import Places, Propagation, Splits, splits_of
from research.parallel.dimensions.rules import shape
from research.parallel.dimensions.splits import Split
from research.parallel.dimensions.tokens import find_tokens
from research.parallel.dimensions.work import work_of
from research.parallel.jaxprs.graph import depending_on, variables
from research.parallel.jaxprs.rewriting import is_float
from research.parallel.library.losses.undivided_work import LITTLE_WORK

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
    matmuls: Counter[JaxprEqn]
    """The multiplications of each matmul that has this axis."""

    @property
    def work(self) -> int:
        return self.matmuls.total()

    @property
    def rows(self) -> int:
        return shape(self.array)[self.axis]


class _Guess(Propagation):
    """Also follows the rows past a `shard_map`, such as the lookup of our own transformer."""

    def results(self, equation: JaxprEqn, operands: Splits) -> Splits:
        if equation.primitive.name != "shard_map":
            return super().results(equation, operands)
        pairs = zip(equation.invars, operands, strict=True)
        operand, split = next((operand, split) for operand, split in pairs if split)
        leading = shape(operand)[: split.axis + 1]
        return [
            split if shape(result)[: split.axis + 1] == leading else None
            for result in equation.outvars
        ]


def _work(equation: JaxprEqn) -> int:
    """Returns the work of matmuls and of lookups. A recommender may have only the latter."""
    return work_of(equation) + _looked_up(equation)


def _looked_up(equation: JaxprEqn) -> int:
    if equation.primitive.name == "gather":
        return math.prod(shape(equation.outvars[0]))
    inner = (each for body in jaxprs_in_params(equation.params) for each in body.eqns)
    return equation.params.get("length", 1) * sum(map(_looked_up, inner))


def find_examples(
    program: Jaxpr, inputs: Sequence[Var], computed: Sequence[Var] = (), share: float = LITTLE_WORK
) -> Examples | None:
    """Returns the batch among some `inputs`, or None if none divides this `share` of the work.

    One array of the batch may also be among the `computed` ones, such as the noise of a GAN.
    """
    total = sum(map(_work, program.eqns))
    if total == 0:
        return None
    candidates = {*inputs}
    operands = (operand for each in program.eqns for operand in variables(each.invars))
    read = [operand for operand in dict.fromkeys(operands) if operand in candidates]

    usual = _best_trial(program, read, axis=0, total=total)
    best = usual if usual and usual.work >= share * total else None
    single = [array for array in read if shape(array)[:1] == (1,)]
    if _is_single_example(program, single, best, total):
        return Examples(1, dict.fromkeys(single, 0))

    for arrays, axis in ((computed, 0), (read, 1)):
        least = share * total if best is None else CLEARLY_MORE * best.work
        unusual = _best_trial(program, arrays, axis, total) if least <= total else None
        if unusual and unusual.work >= least:
            best = unusual

    # The examples may get lost in an operation that the table lacks, such as a user's own kernel.
    if best is None and usual and _reach(program, [usual.array]).work >= NEARLY_ALL * total:
        best = usual
    return best and _with_companions(program, best, read)


def _best_trial(program: Jaxpr, arrays: Sequence[Var], axis: int, total: int) -> _Trial | None:
    """Returns the array whose `axis` divides most of the `total` work, if any divides some."""
    best = None
    for alike in _by_form(arrays):
        sizes = shape(alike[0])
        if len(sizes) <= axis or sizes[axis] < 2:
            continue
        for array in alike[:TRIALS_OF_A_FORM]:
            propagation = _Guess(sizes[axis])
            places = propagation.through(program, {array: Split(axis)})
            trial = _Trial(array, axis, places, _divided(propagation, program, places))
            if trial.work > (best.work if best else 0):
                best = trial
            if trial.work >= NEARLY_ALL * total:
                return best
    return best


def _is_single_example(program: Jaxpr, arrays: list[Var], rival: _Trial | None, total: int) -> bool:
    """Returns whether `arrays` [1, ...] are the batch. No rule follows an axis of size 1.

    A table [tokens, width] of positions is a `rival`, since its rows reach most matmuls. So is a
    true batch beside a table [1, tokens, width]. In both cases, the data come earlier.
    """
    reach = _reach(program, arrays)
    if reach.work < NEARLY_ALL * total:
        return False
    if rival is None:
        return True
    if reach <= _reach(program, [rival.array]):
        return False
    if find_tokens(program, [rival.array]):  # it has examples and tokens, so it is no table
        return False
    tokens = find_tokens(program, arrays)
    return tokens is not None and tokens.length == rival.rows


class _Reach(NamedTuple):
    """The part of a program that depends on some arrays in any way."""

    work: int
    num_equations: int


def _reach(program: Jaxpr, arrays: Sequence[Var]) -> _Reach:
    equations = depending_on(program.eqns, arrays)
    return _Reach(sum(map(_work, equations)), len(equations))


def _by_form(arrays: Sequence[Var]) -> list[list[Var]]:
    """Returns groups of the `arrays` that have the same shape and dtype."""
    groups: dict[object, list[Var]] = defaultdict(list)
    for array in arrays:
        groups[shape(array), getattr(array.aval, "dtype", None)].append(array)
    return [*groups.values()]


def _divided(propagation: Propagation, program: Jaxpr, places: Places) -> Counter[JaxprEqn]:
    """Returns the multiplications of each matmul whose result has rows, also in calls and loops."""
    matmuls = Counter[JaxprEqn]()
    for equation in program.eqns:
        operands = splits_of(equation.invars, places)
        if not any(operands):
            continue
        bodies = propagation.bodies(equation, operands)
        for body, inner in bodies.items():
            for matmul, work in _divided(propagation, body, inner).items():
                matmuls[matmul] += equation.params.get("length", 1) * work
        if not bodies and any(result in places for result in equation.outvars):
            matmuls[equation] += _work(equation)
    return +matmuls  # without all other operations, whose work is 0


def _with_companions(program: Jaxpr, first: _Trial, inputs: Sequence[Var]) -> Examples:
    """Returns the `first` array of a batch with the `inputs` that have its rows too, as labels do.

    A bias may have that size by chance. It then puts rows on a second axis of the activations, so
    that these lose their place. The texts of CLIP do that to its scores too, but they divide the
    work of another tower. A running mean of that size harms no place, but never meets the rows.
    """
    axes = {first.array: first.axis}
    places = first.places
    matmuls = first.matmuls
    propagation = _Guess(first.rows)
    groups: list[list[Var]] = []
    for alike in _by_form([array for array in inputs if array is not first.array]):
        if len(shape(alike[0])) == 1 and is_float(alike[0]):
            alike = _meeting_rows(program, alike, places)
        groups += [alike] if len(alike) > TRIALS_OF_A_FORM else [[array] for array in alike]
    for group in groups:
        sizes = dict(enumerate(shape(group[0])))
        axis = next((axis for axis in (first.axis, 0) if sizes.get(axis) == first.rows), None)
        if axis is None:
            continue
        joined = axes | dict.fromkeys(group, axis)
        new_places = propagation.through(program, {array: Split(joined[array]) for array in joined})
        new_matmuls = _divided(propagation, program, new_places)
        if new_places.items() >= places.items() or new_matmuls.keys() - matmuls.keys():
            axes = joined
            places = new_places
            matmuls = new_matmuls
    return Examples(first.rows, axes)


def _meeting_rows(program: Jaxpr, vectors: list[Var], places: Places) -> list[Var]:
    """Returns the `vectors` whose entries meet the rows one by one, as the targets of a regression
    do. A bias meets them along another axis."""
    rows = shape(vectors[0])[0]
    sources = {vector: {vector} for vector in vectors}
    meeting: set[Var] = set()
    for equation in program.eqns:
        operands = variables(equation.invars)
        reached = {vector for operand in operands for vector in sources.get(operand, ())}
        if not places.keys().isdisjoint(operands):
            meeting |= reached
        elif reached:
            sources |= {each: reached for each in equation.outvars if shape(each)[:1] == (rows,)}
    return [vector for vector in vectors if vector in meeting]
