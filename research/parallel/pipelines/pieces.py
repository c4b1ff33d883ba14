"""Cuts any program into pieces for pipeline stages: equal in FLOPs, then in weights, and narrow.

    stem | 3 narrow blocks | scan of 10 blocks             | 3 wide blocks | head
    └────── piece 0 ──────────┘└─ piece 1 ─┘└─ piece 2 ─┘└────── piece 3 ───────┘

A scan that a cut meets becomes two scans, each with its own rows of the stacked weights.
"""

from collections.abc import Container, Iterable, Sequence
from itertools import pairwise
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import JaxprEqn, Var

from research.parallel.dimensions.rules import shape
from research.parallel.dimensions.work import work_of
from research.parallel.jaxprs.bodies import scan_inputs
from research.parallel.jaxprs.graph import connected, variables
from research.parallel.jaxprs.rewriting import bytes_of, inlined
from research.parallel.jaxprs.running import bind
from research.parallel.layer_stacks.find import ranges_taken_by
from research.parallel.pipelines.flat import FlatProgram

ANYWHERE = "*"
"""The value of the setting `blocks` with which a program is cut into pieces, and not at a list."""
PRICE_OF_WEIGHTS = 0.1
PRICE_OF_MESSAGES = 0.1
"""The costs of an average piece's weights and of a typical cut's bytes. Its FLOPs cost 1."""


class Portion(NamedTuple):
    """A weight, or some rows of a stacked one."""

    weight: Var
    rows: range | None = None

    @property
    def bytes(self) -> int:
        size = bytes_of(self.weight)
        return size if self.rows is None else size * len(self.rows) // shape(self.weight)[0]


class Piece(NamedTuple):
    """The part of a program that one stage runs in one round."""

    equations: range
    """The numbers of its bound equations."""
    outputs: list[Var]
    """The outputs of the program that it computes."""
    weights: dict[Var, Portion]
    """The values that it takes from the weights, in the order of their use."""
    work: float
    """The piece's multiplications, forward and backward."""


def num_passes(equation: JaxprEqn, varying: set[Var]) -> int:
    """Returns how often a step does an equation's work: once more for each `varying` factor."""
    if varying.isdisjoint(equation.outvars):
        return 1
    factors = sum(operand in varying for operand in equation.invars)
    return 1 + (2 if equation.primitive.name == "scan" else min(factors, 2))


def cut_into(
    program: FlatProgram,
    count: int,
    trained: Sequence[Var],
    undivided: Container[Var] = (),
) -> list[Piece]:
    """Returns `count` pieces of a `program`, whose scans it may divide. Some may be empty.

    A piece takes all rows of the `undivided` weights.
    """
    _divide_scans(program, _work_before(program, trained), count)
    work = _work_before(program, trained)
    portions = _portions(program, undivided)
    uses = _uses(program, portions)

    widths = program.live_bytes()
    places = program.narrow_places(range(len(program.bound)), widths)
    weights = _weights_before(program, uses, portions)
    cuts = places[_balanced(work[places], weights[places], widths[places], count)].tolist()

    pieces = []
    for number, (start, stop) in enumerate(pairwise(cuts)):
        outputs = [v for v in program.outputs if start <= program.made_at.get(v, -1) < stop]
        if number == count - 1:
            outputs += [v for v in program.outputs if v not in program.made_at]
        operands = [v for equation in program.bound[start:stop] for v in variables(equation.invars)]
        used = {variable: portions[variable] for variable in _used_by([*operands, *outputs], uses)}
        pieces.append(Piece(range(start, stop), outputs, used, work[stop] - work[start]))
    return pieces


def _work_before(program: FlatProgram, trained: Sequence[Var]) -> np.ndarray:
    """Returns the work of a step before each place."""
    equations = [*program.free, *program.bound]
    varying = connected(equations, trained) & connected(equations, program.outputs, backward=True)
    work = (float(work_of(equation) * num_passes(equation, varying)) for equation in program.bound)
    return np.cumsum([0.0, *work])


def _balanced(work: np.ndarray, weights: np.ndarray, widths: np.ndarray, count: int) -> list[int]:
    """Returns the numbers of the `count` + 1 places with the least cost. The arrays have the `work`
    and the `weights` before each place, and the bytes that cross it."""

    def loads(before: np.ndarray) -> np.ndarray:
        """[start, stop]: 1 for an average piece."""
        return count * (before - before[:, None]) / max(before[-1], 1)

    # The slowest stage sets the pace, so its work counts with a high power.
    costs = loads(work) ** 4 + PRICE_OF_WEIGHTS * loads(weights) ** 2
    # Bytes may differ by a factor of 1,000 within a U-Net, and must not outweigh the balance.
    costs += PRICE_OF_MESSAGES * np.log2(1 + widths / max(np.median(widths), 1))
    costs[np.tril_indices(len(work), -1)] = np.inf

    least = costs[0]
    starts = []
    for _ in range(count - 1):
        totals = least[:, None] + costs
        starts.append(totals.argmin(axis=0))
        least = totals.min(axis=0)
    cuts = [len(work) - 1]
    for start in reversed(starts):
        cuts.append(int(start[cuts[-1]]))
    return [0, *reversed(cuts)]


# The weights of a piece ---------------------------------------------------------------------------

_Uses = dict[Var, list[Var]]
"""For each free value, the portions from which it is computed."""


def _portions(program: FlatProgram, undivided: Container[Var]) -> dict[Var, Portion]:
    """Returns the values that are a weight, or rows of one. Rows may follow a cast of the stack."""
    portions = {weight: Portion(weight) for weight in program.weights}
    stacks = {weight: weight for weight in program.weights if weight not in undivided}
    for equation in program.free:
        operand = next(iter(variables(equation.invars)), None)
        if operand is None or operand not in stacks:
            continue
        if equation.primitive.name == "convert_element_type" and operand in program.weights:
            stacks[equation.outvars[0]] = operand
        for result, rows in zip(equation.outvars, ranges_taken_by(equation), strict=False):
            portions[result] = Portion(stacks[operand], rows)
    return portions


def _uses(program: FlatProgram, portions: Iterable[Var]) -> _Uses:
    uses = {variable: [variable] for variable in portions}
    for equation in program.free:
        for result in equation.outvars:
            uses.setdefault(result, _used_by(variables(equation.invars), uses))
    return uses


def _used_by(values: Iterable[Var], uses: _Uses) -> list[Var]:
    return [*dict.fromkeys(portion for value in values for portion in uses.get(value, ()))]


def _weights_before(program: FlatProgram, uses: _Uses, portions: dict[Var, Portion]) -> np.ndarray:
    """Returns the bytes of the weights that are first read before each place."""
    counted: set[Portion] = set()
    sizes = [0.0]
    for equation in program.bound:
        new = {portions[v] for v in _used_by(variables(equation.invars), uses)} - counted
        counted |= new
        sizes.append(sum(portion.bytes for portion in new))
    return np.cumsum(sizes)


# Scans --------------------------------------------------------------------------------------------


def _divide_scans(program: FlatProgram, work: np.ndarray, count: int) -> None:
    """Divides scans at the iterations that are nearest to the ends of `count` equal pieces."""
    ideal = np.linspace(0, work[-1], count + 1)
    replacements = {}
    for equation, (before, after) in zip(program.bound, pairwise(work), strict=True):
        if equation.primitive.name != "scan" or before == after:
            continue
        length = equation.params["length"]
        iterations = np.round(length * (ideal - before) / (after - before)).clip(0, length)
        ends = sorted({0, *iterations.astype(int).tolist(), length})
        if len(ends) > 2:
            replacements[id(equation)] = _shorter_scans(equation, ends)
    program.rewrite(lambda equation: replacements.get(id(equation), [equation]))


def _shorter_scans(scan: JaxprEqn, ends: list[int]) -> list[JaxprEqn]:
    """Returns the equations of one scan for the iterations between each two `ends`."""
    length = scan.params["length"]

    def one_after_another(*operands: jax.Array) -> list[jax.Array]:
        constants, carry, stacks = scan_inputs(scan, operands)
        stacked = {}  # by their first row
        for start, stop in pairwise(ends):
            first = length - stop if scan.params["reverse"] else start
            rows = [jax.lax.slice_in_dim(stack, first, first + stop - start) for stack in stacks]
            options = {**scan.params, "length": stop - start}
            results = bind(scan, [*constants, *carry, *rows], options)
            stacked[first] = results[len(carry) :]
            carry = results[: len(carry)]
        columns = zip(*(stacked[first] for first in sorted(stacked)), strict=True)
        return [*carry, *map(jnp.concatenate, columns)]

    return inlined(scan, one_after_another, scan.invars, scan.outvars)
