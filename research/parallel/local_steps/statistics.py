"""Finds out how each value of a step depends on its examples, from traces for two batch sizes.

    for 4 examples                 for 8 examples
    a: f32[4] = ...                a: f32[8] = ...               ROWS: its shape has grown
    b: f32[] = reduce_sum a        b: f32[] = reduce_sum a       a SUM of power 1
    c: f32[] = div b 4.0           c: f32[] = div b 8.0          a SUM of power 0, which is a mean
    d: f32[] = exp c               d: f32[] = exp c              UNKNOWN

The *power* is that of the batch size by which a value grows, if the examples are repeated. Only the
second trace tells the size of the batch from a constant that happens to be 4.
"""

import math
from collections.abc import Container, Sequence
from enum import Enum, auto
from typing import NamedTuple

import jax.numpy as jnp
import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var

from research.parallel.dimensions.rules import CUMULATIVE, Atom, shape
from research.parallel.jaxprs.bodies import Body, bodies_of
from research.parallel.jaxprs.primitives import ELEMENTWISE, RESHAPES
from research.parallel.jaxprs.rewriting import is_float, shape_of
from research.parallel.local_steps.dataflow import LOSS
from research.parallel.local_steps.terms import CASTS
from research.parallel.microbatches.rows import row_axes


class Kind(Enum):
    """The ways in which a value depends on the examples."""

    ZERO = auto()
    SHARED = auto()  # on none of them, but perhaps on their number
    ROWS = auto()
    SUM = auto()
    MAX = auto()
    MIN = auto()
    UNKNOWN = auto()


CONSTANTS = Kind.ZERO, Kind.SHARED
MOVES = *RESHAPES, *CASTS, "name", "slice", "concatenate", "stack"
"""Primitives that only copy entries."""
ADDITIONS = "add", "add_any", "sub", "neg", "reduce_sum"
PRODUCTS = "mul", "dot_general"
NONLINEAR = "abs", "exp", "integer_pow", "log", "log1p", "pow", "rsqrt", "sqrt", "square", "tanh"
SUMS_OF_ROWS = "reduce_sum", "dot_general", "scatter-add"
EXTREMES = {
    **dict.fromkeys(("max", "or", "reduce_max", "reduce_or"), Kind.MAX),
    **dict.fromkeys(("min", "and", "reduce_min", "reduce_and"), Kind.MIN),
}


class Statistic(NamedTuple):
    """The dependence of one value on the examples."""

    kind: Kind
    power: int = 0
    divisor: Var | None = None
    """The count by which a masked mean has divided its sum."""
    mixed_at: frozenset[JaxprEqn] = frozenset()
    """The equations on the way to this value in which examples have read each other."""
    is_reordered: bool = False
    """Whether its rows have just left the order of the examples, as by a sort."""
    is_numbered: bool = False
    """Whether it follows from the numbers of the rows, as an index that keeps them apart does."""


class Paired(NamedTuple):
    """The statistic of a variable, and the same variable of the twin."""

    statistic: Statistic
    twin: Var


class Statistics:
    """The statistics of the `outputs` and `losses` of a `program`.

    Its `twin` has `growth` times as many examples. Masked means may divide by one of the `counts`.
    """

    def __init__(self, program: Jaxpr, twin: Jaxpr, growth: float, counts: Container[Var] = ()):
        self._growth = growth
        self._counts = counts
        self.losses: list[Statistic] = []
        pairs = zip(program.invars, twin.invars, strict=True)
        inputs = [Statistic(Kind.ROWS if row_axes(*pair) else Kind.SHARED) for pair in pairs]
        self.variables: dict[Var, Paired] = {}
        self.outputs = self._walk(program, twin, inputs)

    def _walk(self, program: Jaxpr, twin: Jaxpr, inputs: Sequence[Statistic]) -> list[Statistic]:
        if _primitives(program) != _primitives(twin):  # such as a Python loop over the examples
            return [Statistic(Kind.UNKNOWN)] * len(program.outvars)
        known = dict(zip(program.invars, map(Paired, inputs, twin.invars), strict=True))

        def of_atom(atom: Atom, counterpart: Atom) -> Statistic:
            if isinstance(atom, Var) and atom in known:
                return known[atom].statistic
            return self._of_constant(atom, counterpart)

        for equation, other in zip(program.eqns, twin.eqns, strict=True):
            operands = [*map(of_atom, equation.invars, other.invars)]
            results = self._results(equation, other, operands)
            known.update(zip(equation.outvars, map(Paired, results, other.outvars), strict=True))
        self.variables |= known
        return [*map(of_atom, program.outvars, twin.outvars)]

    def _of_constant(self, atom: Atom, counterpart: Atom) -> Statistic:
        if row_axes(atom, counterpart):
            return Statistic(Kind.ROWS, is_numbered=True)  # such as `np.arange(len(batch))`
        if not (isinstance(atom, Literal) and isinstance(counterpart, Literal)) or shape(atom):
            return Statistic(Kind.SHARED)
        if np.asarray(atom.val).tobytes() == np.asarray(counterpart.val).tobytes():
            return Statistic(Kind.SHARED if atom.val else Kind.ZERO)
        for power in (-2, -1, 1, 2):
            # The size of a batch may have been rounded to bfloat16.
            if math.isclose(float(atom.val) * self._growth**power, counterpart.val, rel_tol=1e-2):
                return Statistic(Kind.SHARED, power)
        # A count such as that of all tokens but the first grows about as the batch does.
        ratio = float(counterpart.val) / float(atom.val) if atom.val else 0
        power = round(math.log(ratio, self._growth)) if 0 < ratio < math.inf else 0
        return Statistic(Kind.UNKNOWN, max(-1, min(power, 1)))

    def _results(
        self, equation: JaxprEqn, twin: JaxprEqn, operands: list[Statistic]
    ) -> list[Statistic]:
        bodies = [*zip(bodies_of(equation), bodies_of(twin), strict=False)]
        if bodies and all(body.length == other.length for body, other in bodies):
            branches = [self._through(body, other, operands) for body, other in bodies]
            return [*map(_one_of, zip(*branches, strict=True))]

        result = self._of_primitive(equation, twin, operands)
        mixed_at = _mixed_at(operands)
        if _mixes(equation, twin, operands) or _picks_rows(equation, twin, operands):
            mixed_at |= {equation}
        is_reordered = _reorders(equation, twin, operands)
        is_numbered = equation.primitive.name == "iota" or _any_numbered(operands)
        result = result._replace(
            mixed_at=mixed_at, is_reordered=is_reordered, is_numbered=is_numbered
        )
        if equation.primitive.name == "name" and equation.params["name"] == LOSS:
            self.losses.append(result)
            if result.kind is not Kind.SUM:  # each replica minimizes its own, and these add up
                result = Statistic(Kind.SUM, power=int(result.power > 0))
        rows = result if result.kind is Kind.ZERO else result._replace(kind=Kind.ROWS)
        pairs = zip(equation.outvars, twin.outvars, strict=False)
        return [rows if row_axes(*pair) else result for pair in pairs]

    def _through(self, body: Body, twin: Body, operands: list[Statistic]) -> list[Statistic]:
        """Returns the statistics of a body's outputs after any number of iterations."""
        constants, carry, stacks = body.split(operands)
        for _ in Kind:  # the kinds have settled by then, but a power can grow in each iteration
            outputs = self._walk(body.jaxpr, twin.jaxpr, [*constants, *carry, *stacks])
            grown = [*map(_one_of, zip(carry, outputs, strict=False))]
            if grown == carry:
                break
            carry = grown
        return [*carry, *outputs[len(carry) :]]

    def _of_primitive(
        self, equation: JaxprEqn, twin: JaxprEqn, operands: list[Statistic]
    ) -> Statistic:
        name = equation.primitive.name
        result = self._of_arithmetic(equation, operands)
        if any(map(row_axes, equation.outvars, twin.outvars)):
            return result
        reduced = max(map(len, map(row_axes, equation.invars, twin.invars)), default=0)
        if not reduced:
            return result
        if name in SUMS_OF_ROWS:
            is_sum = reduced == 1 and (name != "scatter-add" or operands[0].kind is Kind.ZERO)
            kind = Kind.SUM if is_sum else Kind.UNKNOWN
            return Statistic(kind, result.power + reduced, result.divisor)
        return Statistic(EXTREMES.get(name, Kind.UNKNOWN) if not result.power else Kind.UNKNOWN)

    def _of_arithmetic(self, equation: JaxprEqn, operands: list[Statistic]) -> Statistic:
        """Returns the statistic of a result, as if the equation reduced no examples."""
        name = equation.primitive.name
        dtype = shape_of(equation.outvars[0]).dtype if equation.outvars else None
        if name in PRODUCTS:
            return _product(*operands)
        if name == "div" and is_float(equation.outvars[0]):
            return self._quotient(equation.invars[1], *operands)
        if name in MOVES and (dtype != jnp.bool or operands[0].kind is not Kind.SUM):
            return _one_of(operands)
        if name == "select_n":
            chosen = _one_of(operands[1:])
            if chosen.kind not in CONSTANTS or operands[0].kind in CONSTANTS:
                return chosen
        if name in ADDITIONS:
            total = _one_of(operands)
            return Statistic(Kind.UNKNOWN) if total.kind in (Kind.MAX, Kind.MIN) else total

        varying = {each.kind for each in operands if each.kind not in CONSTANTS or each.power}
        if not varying:
            return Statistic(Kind.SHARED)
        if name not in (*EXTREMES, "clamp"):
            return Statistic(Kind.UNKNOWN)
        kind = EXTREMES[name] if varying == {EXTREMES.get(name)} else Kind.UNKNOWN
        return Statistic(kind, max(each.power for each in operands))  # as in `maximum(count, 1)`

    def _quotient(self, atom: Atom, numerator: Statistic, denominator: Statistic) -> Statistic:
        quotient = _product(numerator, Statistic(denominator.kind, -denominator.power))
        if denominator.kind in CONSTANTS:
            return quotient
        is_count = isinstance(atom, Var) and atom in self._counts and not shape(atom)
        has_sum = numerator.kind in (Kind.SUM, Kind.ROWS) and numerator.divisor is None
        if is_count and denominator.power == 1 and has_sum:
            assert isinstance(atom, Var)
            return Statistic(numerator.kind, quotient.power, divisor=atom)
        return quotient._replace(kind=Kind.UNKNOWN)


def _primitives(program: Jaxpr) -> list[tuple[str, object]]:
    """The order of an einsum's matmuls can depend on the size of the batch."""
    return [(each.primitive.name, each.params.get("dimension_numbers")) for each in program.eqns]


def _product(*factors: Statistic) -> Statistic:
    power = sum(factor.power for factor in factors)
    varying = [factor for factor in factors if factor.kind not in CONSTANTS]
    rows = [factor for factor in varying if factor.kind is Kind.ROWS]
    if rows:
        return Statistic(Kind.ROWS, power, rows[0].divisor or rows[-1].divisor)
    if not varying:
        return Statistic(Kind.SHARED, power)
    if len(varying) == 1 and varying[0].kind is Kind.SUM:
        return varying[0]._replace(power=power)
    return Statistic(Kind.UNKNOWN, power)


def _one_of(values: Sequence[Statistic]) -> Statistic:
    """Returns the statistic that all `values` have, which is also that of their sum. A shared
    value is the mean of its copies, and the size of the batch is a sum over its examples."""
    present = [value for value in values if value.kind is not Kind.ZERO] or [values[0]]
    varying = [value for value in present if value.kind is not Kind.SHARED] or present
    power = max(value.power for value in present)
    mixed_at = _mixed_at(values)
    kinds = {value.kind for value in varying}
    divisors = {value.divisor for value in varying}
    if Kind.ROWS in kinds:
        divisor = divisors.pop() if len(divisors) == 1 else None
        is_reordered = any(value.is_reordered for value in values)
        return Statistic(Kind.ROWS, power, divisor, mixed_at, is_reordered, _any_numbered(values))
    if len(kinds) > 1 or len(divisors) > 1 or any(value.power != power for value in present):
        # A mean plus a summed penalty counts as a mean, and a sum plus a weight decay as a sum.
        return Statistic(Kind.UNKNOWN, min(value.power for value in varying), mixed_at=mixed_at)
    return varying[0]._replace(mixed_at=mixed_at)


def _mixed_at(values: Sequence[Statistic]) -> frozenset[JaxprEqn]:
    return frozenset().union(*(value.mixed_at for value in values))


def _any_numbered(values: Sequence[Statistic]) -> bool:
    return any(value.is_numbered for value in values)


def _picks_rows(equation: JaxprEqn, twin: JaxprEqn, operands: Sequence[Statistic]) -> bool:
    """Returns whether an equation chooses a partner for each example, as `x[order]` does in mixup.

    The order is a shuffle, or an array of the batch. A sort by expert numbers the rows instead.
    """
    name = equation.primitive.name
    if name not in ("sort", "gather"):
        return False
    first = equation.invars[0]
    axes = row_axes(first, twin.invars[0])
    if name == "sort":  # `jax.random.permutation` sorts by random bits
        return equation.params["dimension"] in axes and shape_of(first).dtype == jnp.uint32
    indexed = equation.params["dimension_numbers"].start_index_map
    indexes = operands[1]
    return bool(axes) and indexed == axes and indexes.kind is Kind.ROWS and not indexes.is_numbered


def _mixes(equation: JaxprEqn, twin: JaxprEqn, operands: Sequence[Statistic]) -> bool:
    """Returns whether the examples certainly read each other's numbers in an equation.

    Integers may be the counts of a sort by expert, an extreme the scale of a quantization, and a
    sum of power 1 the count of a masked mean. All these are also defined for a single example.
    """
    if not equation.outvars or not is_float(equation.outvars[0]):
        return False
    name = equation.primitive.name
    axes = row_axes(equation.outvars[0], twin.outvars[0])
    if name in CUMULATIVE:
        return equation.params["axis"] in axes
    if name == "rev":
        return not {*axes}.isdisjoint(equation.params["dimensions"])
    sums = [operand.kind is Kind.SUM for operand in operands]
    if (name in PRODUCTS and all(sums)) or (name in NONLINEAR and sums[0]):
        return True  # such as the square of a covariance, or the root of a mean
    reads_mean = any(
        is_float(atom) and operand.kind in (Kind.SUM, Kind.UNKNOWN) and operand.power == 0
        for atom, operand in zip(equation.invars, operands, strict=True)
    )
    return len(axes) > 1 or (bool(axes) and reads_mean)


def _reorders(equation: JaxprEqn, twin: JaxprEqn, operands: Sequence[Statistic]) -> bool:
    """Returns whether the rows of two halves of the batch would not follow each other."""
    name = equation.primitive.name
    axes = row_axes(equation.outvars[0], twin.outvars[0]) if equation.outvars else ()
    if name in ("concatenate", "sort"):
        return equation.params["dimension"] in axes
    if name == "reshape" and axes and (before := row_axes(equation.invars[0], twin.invars[0])):
        # [time, examples] has become [time · examples].
        leading = math.prod(shape(equation.invars[0])[: before[0]])
        return math.prod(shape(equation.outvars[0])[: axes[0]]) < leading
    return name in ELEMENTWISE and any(operand.is_reordered for operand in operands)
