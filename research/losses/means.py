"""Finds the count by which a user's mean divides, so that means of several batches can be joined.

    s = reduce_sum (mul losses mask)
    n = reduce_sum mask                    the count
    d = max n 1                            a guard against empty batches
    loss = add (div s d) penalty           a term without the batch fits any count

For such a loss, Σ_batches n·loss / Σ_batches n is the loss of all examples at once. `mean_of` reads
the formula of one result backwards. `find_counts` also proves that s and n add up examples.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple

import jax
import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var

from research.base import Tree
from research.losses.objective import ROWS
from research.parallel.dimensions.proof import Options, Proof
from research.parallel.dimensions.rules import Atom, Reduction, shape
from research.parallel.dimensions.splits import Split
from research.parallel.dimensions.steps import Value
from research.parallel.jaxprs.graph import needed_for, reached, results_of, variables
from research.parallel.jaxprs.primitives import CALLS, RANDOM, RESHAPES
from research.parallel.jaxprs.rewriting import as_function
from research.parallel.jaxprs.side_effects import pure_program
from research.parallel.microbatches.growth import growth_of_results
from research.parallel.microbatches.row_sums import RowSums
from research.parallel.microbatches.rows import row_axes
from research.parallel.microbatches.tracing import BatchFunction, traced_of

PASSING = (
    *RESHAPES,
    "convert_element_type",
    "copy",
    "name",
    "sharding_constraint",
    "stop_gradient",
)
"""Primitives whose result has the values of their operand."""
COMPARISONS = "eq", "ne", "gt", "ge", "lt", "le"
GUARDS = {"max": 1.0, "add": 1e-3}
"""The largest constant with which each primitive only avoids a division by 0. A larger one changes
the mean of a small batch."""


class Count(Enum):
    """The things over which a result is a mean."""

    ROWS = auto()
    """The examples, or equally many targets of each."""
    COMPUTED = auto()
    """Targets that the function counts, as with a mask."""
    UNKNOWN = auto()


class Finding(NamedTuple):
    """What the program of a function shows about one of its results."""

    kind: Count
    is_separable: bool = False
    """Whether its sums over single examples are those over their batch."""


@dataclass(frozen=True)
class Mean:
    """A linear formula of `sums` of the batch, divided by a `count` (None: by a constant)."""

    sums: tuple[Var, ...] = ()
    count: Var | None = None
    with_penalty: tuple[Var, ...] = ()
    """Its parts to which a term without the batch is added. They must be means already."""


class Formulas:
    """The program of `function(weights, batch, others)`, whose results are scalars."""

    def __init__(self, function: BatchFunction, weights: Tree, batch: Tree, others: Tree):
        self.program, result = pure_program(function, weights, batch, others, allowed=None)
        traced = traced_of(self.program, result, weights, batch)
        self.traced = traced = traced.opened(CALLS, keeps_functions_of_jax=False)
        self._of_batch = reached(traced.equations, traced.batch)
        self._of_weights = reached(traced.equations, traced.weights)
        draws = (each for each in traced.equations if each.primitive.name in RANDOM)
        self._random = reached(traced.equations, results_of(draws))

    def _varies(self, atom: Atom) -> bool:
        """Returns whether a value differs between batches. A random mask does too."""
        return isinstance(atom, Var) and (atom in self._of_batch or atom in self._random)

    def _operation(self, atom: Atom) -> tuple[str, Sequence[Atom]]:
        source = self.traced.producer(atom)
        return (source.primitive.name, source.invars) if source else ("", ())

    def mean_of(self, atom: Atom) -> Mean | None:
        """Returns the formula of a scalar, or None if it is no mean over one count."""
        if not (isinstance(atom, Var) and atom in self._of_batch):
            return Mean()
        name, operands = self._operation(atom)
        if name in (*PASSING, "neg") and not shape(operands[0]):
            return self.mean_of(operands[0])
        if name in ("add", "sub"):
            return self._joined(operands)
        if name == "select_n":  # where(n > 0, s / n, 0)
            mean = self._joined(operands[1:])
            return mean if mean and mean.count and self._tests(operands[0], mean.count) else None
        if name == "div" and self._varies(operands[1]):
            return self._divided(operands[0], operands[1])
        if name == "div":
            return self.mean_of(operands[0])
        if name == "mul":
            return self._product(*operands)
        divisor = self._divisor_of_terms(operands[0]) if name == "reduce_sum" else None
        if divisor is None:
            return Mean((atom,))
        count = self._count_in(divisor)
        return Mean((atom,), count) if count else None

    def _joined(self, terms: Sequence[Atom]) -> Mean | None:
        means = [mean for mean in map(self.mean_of, terms) if mean is not None]
        if len(means) < len(terms):
            return None
        counts = [mean.count for mean in means if mean.sums]
        if not all(self.are_equal(count, counts[0]) for count in counts):
            return None
        sums = tuple(total for mean in means for total in mean.sums)
        with_penalty = [part for mean in means for part in mean.with_penalty]
        pairs = [*zip(terms, means, strict=True)]
        if any(not mean.sums and self._number(term) != 0 for term, mean in pairs):
            with_penalty += variables(term for term, mean in pairs if mean.sums)
        return Mean(sums, counts[0] if counts else None, tuple(with_penalty))

    def _divided(self, numerator: Atom, divisor: Atom) -> Mean | None:
        total = self.mean_of(numerator)
        count = self._count_in(divisor)
        if total is None or total.count is not None or count is None:
            return None
        return Mean(total.sums, count) if total.sums and not total.with_penalty else None

    def _product(self, first: Atom, second: Atom) -> Mean | None:
        for factor, other in (first, second), (second, first):
            if (divisor := self._inverse(factor)) is not None:
                return self._divided(other, divisor)
            if not (isinstance(factor, Var) and factor in self._of_batch):
                return self.mean_of(other)
        return None

    def _inverse(self, atom: Atom) -> Atom | None:
        """Returns n, if `atom` is a constant divided by a scalar n that varies."""
        origin = self._origin(atom)
        if not isinstance(origin, Var):
            return None
        name, operands = self._operation(origin)
        is_quotient = name == "div" and not self._varies(operands[0])
        is_power = name == "integer_pow" and self.traced.producers[origin].params["y"] == -1
        if (is_quotient or is_power) and self._is_varying_scalar(operands[-1]):
            return operands[-1]
        return None

    def _is_varying_scalar(self, atom: Atom) -> bool:
        return self._varies(atom) and not shape(self._origin(atom))

    def _divisor_of_terms(self, terms: Atom) -> Atom | None:
        """Returns n for the terms of a sum such as `(losses * (mask / n)).sum()`."""
        pending = [terms]
        seen = set()
        while pending:
            atom = self._origin(pending.pop())
            if not self._varies(atom) or atom in seen:
                continue
            seen.add(atom)
            name, operands = self._operation(atom)
            if name == "div" and self._is_varying_scalar(operands[1]):
                return operands[1]
            if name in ("mul", "neg"):
                pending += operands
            elif name in ("div", "reduce_sum"):
                pending.append(operands[0])
        return None

    def _origin(self, atom: Atom) -> Atom:
        """Returns the first variable with the values of `atom`."""
        name, operands = self._operation(atom)
        return self._origin(operands[0]) if name in PASSING else atom

    def _count_in(self, divisor: Atom) -> Var | None:
        """Returns a `divisor` without constant factors and guards against 0. Returns None if it
        depends on the weights, since the gradient of a mean would then need the whole batch."""
        atom = self._origin(divisor)
        name, operands = self._operation(atom)
        varying = [operand for operand in operands if self._varies(operand)]
        numbers = [number for number in map(self._number, operands) if number is not None]
        is_scaled = name == "mul" or (name == "div" and self._varies(operands[0]))
        is_guarded = any(abs(number) <= GUARDS.get(name, -1) for number in numbers)
        if len(varying) == 1 and (is_scaled or is_guarded):
            return self._count_in(varying[0])
        if name == "select_n" and len(varying) == 2:  # where(n == 0, 1, n)
            count = self._count_in(varying[1])
            return count if count and self._tests(operands[0], count) else None
        if isinstance(atom, Literal) or shape(atom) or atom in self._of_weights:
            return None
        formula = self.mean_of(atom)
        return atom if formula and not (formula.count or formula.with_penalty) else None

    def _number(self, atom: Atom) -> float | None:
        """Returns the value of a real scalar that is written in the program."""
        origin = self._origin(atom)
        is_number = isinstance(origin, Literal) and not shape(origin) and np.isrealobj(origin.val)
        return float(origin.val) if isinstance(origin, Literal) and is_number else None

    def _tests(self, condition: Atom, count: Var) -> bool:
        """Returns whether a `condition` compares this `count` with a constant."""
        name, operands = self._operation(self._origin(condition))
        varying = [operand for operand in operands if self._varies(operand)]
        if name not in COMPARISONS or len(varying) != 1:
            return False
        return self.are_equal(self._count_in(varying[0]), count)

    def are_equal(self, first: Var | None, second: Var | None) -> bool:
        """Returns whether two counts are computed alike, as by two calls of `mask.sum()`."""
        if first is None or second is None or first is second:
            return first is second
        numbers: dict[object, int] = {}
        of_variable: dict[Var, int] = {}

        def number(atom: Atom) -> int:
            if isinstance(atom, Literal):
                return numbers.setdefault(np.asarray(atom.val).tobytes(), len(numbers))
            return of_variable.setdefault(atom, numbers.setdefault(atom, len(numbers)))

        for equation in needed_for(self.traced.equations, [first, second]):
            call = equation.primitive, str(equation.params), *map(number, equation.invars)
            for position, result in enumerate(equation.outvars):
                of_variable[result] = numbers.setdefault((call, position), len(numbers))
        return number(first) == number(second)

    def arithmetic(self, results: Sequence[Atom]) -> Jaxpr:
        """Returns the program of `results`, in which penalties of the weights are constants."""
        of_arguments = reached(self.traced.equations, [*self.traced.weights, *self.traced.others])
        fixed = of_arguments - self._of_batch - self._random
        equations = [each for each in self.traced.equations if fixed.isdisjoint(each.outvars)]
        return self.program.replace(eqns=equations, outvars=[*results])

    def count_of(self, result: int, batch: Tree, others: Tree) -> jax.Array | None:
        """Computes the count of a `result` for these arguments, if it has one."""
        traced = self.traced
        mean = self.mean_of(traced.outputs[result])
        if mean is None or mean.count is None:
            return None
        equations = needed_for(traced.equations, [mean.count])
        inputs = [*traced.batch, *traced.others]
        compute = as_function(self.program, equations, inputs, [mean.count], traced.constants)
        [count] = compute(*jax.tree.leaves((batch, others)))
        return count


def find_counts(function: BatchFunction, weights: Tree, batch: Tree, others: Tree) -> list[Finding]:
    """Returns a finding for each result of a function, which is traced for other batch sizes."""

    def formulas(rows: int) -> Formulas:
        shapes = jax.tree.map(lambda x: jax.ShapeDtypeStruct((rows, *x.shape[1:]), x.dtype), batch)
        return Formulas(function, weights, shapes, others)

    small = formulas(ROWS)
    findings = _findings(small, formulas(2 * ROWS))
    if not any(finding.is_separable for finding in findings):
        return findings
    try:
        alone = formulas(1)
        means = [*map(alone.mean_of, alone.traced.outputs)]
    except Exception:  # a user's function may need pairs of examples, and fail in any way
        means = [None] * len(findings)

    def confirmed(finding: Finding, mean: Mean | None) -> Finding:
        has_same_count = mean is not None and bool(mean.count) == (finding.kind is Count.COMPUTED)
        return finding._replace(is_separable=finding.is_separable and has_same_count)

    return [*map(confirmed, findings, means)]


def _findings(small: Formulas, large: Formulas) -> list[Finding]:
    traced = small.traced
    rows = shape(traced.batch[0])[0]
    proof = Proof(Options(rows, follows_sums=True, allows_extremes=False), traced.constants)
    proof.facts.update(dict.fromkeys(traced.batch, Split(0)))
    proof.follow(traced.equations)
    # The proof ends at what mixes examples, such as BatchNorm. Their losses are still added up.
    pairs = zip(traced.equations, large.traced.equations, strict=False)
    of_rows = {each.outvars[0] for each, twin in pairs if _adds_rows(each, twin)}

    findings = []
    for number, result in enumerate(traced.outputs):
        mean = small.mean_of(result)
        if mean is None or (mean.sums and _grows(small, large, number)):
            findings.append(Finding(Count.UNKNOWN))
            continue
        totals = [*mean.sums, mean.count] if mean.count else mean.sums
        unproven = {total for total in totals if proof.fact(total) is not Reduction.SUM}
        if unproven <= of_rows:
            count = Count.COMPUTED if mean.count else Count.ROWS
            findings.append(Finding(count, not unproven and not _reads_positions(proof, totals)))
        else:
            findings.append(Finding(Count.UNKNOWN))
    return findings


def _grows(small: Formulas, large: Formulas, result: int) -> bool:
    """Returns whether a `result` changes with the number of examples, as their sum does."""
    programs = []
    for formulas in (small, large):
        output = formulas.traced.outputs[result]
        mean = formulas.mean_of(output) or Mean()
        programs.append(formulas.arithmetic([output, *mean.with_penalty]))
    growths = growth_of_results(programs[0], programs[1])
    return any(growth is not None and growth.degree != 0 for growth in growths)


def _reads_positions(proof: Proof, totals: Sequence[Var]) -> bool:
    """Returns whether the term of an example depends on its place in the batch."""
    program = proof.program([Value(x, Reduction.SUM) for x in totals], must_run=lambda step: False)
    return RowSums(program, proof.options.count, result=None).reads_positions


def _adds_rows(small: JaxprEqn, large: JaxprEqn) -> bool:
    """Returns whether an equation sums over examples, given its twin for a larger batch."""
    is_sum = small.primitive.name in ("reduce_sum", "dot_general")
    if not is_sum or small.primitive is not large.primitive:
        return False
    return bool(row_axes(small.invars[0], large.invars[0]))
