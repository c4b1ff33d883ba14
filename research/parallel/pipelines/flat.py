"""Any traced program as one sequence of equations, which can be cut between any two of them.

    mask = tokens > 0           free     each piece that reads it computes it
    a = conv(x, w0)             bound    place 1 follows it: a is live
    b = conv(pool(a), w1)       bound    place 2: a and b are live
    y = join(a, b) * mask       bound

A *bound* equation runs once. A *place* is the number of bound equations before a cut, and a *piece*
has those between two places. Every cut is exact, so its place decides only the cost.
`recomputation.py` chooses places for remat, and `pieces.py` for pipeline stages. Alpa cuts programs
in a similar way (Zheng et al. 2022, arXiv:2201.12023).
"""

from collections.abc import Callable, Container, Iterable, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import cast

import jax
import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn, Var

from research.parallel.dimensions.work import work_of
from research.parallel.jaxprs.graph import flattened, needed_for, operands_of, reads, variables
from research.parallel.jaxprs.primitives import PLAIN_CALLS
from research.parallel.jaxprs.rewriting import bytes_of, has_custom_gradient
from research.parallel.jaxprs.side_effects import has_effect
from research.parallel.pipelines.graph import evaluate

MAX_PLACES = 512
"""Number of places among which a search chooses. Its time is quadratic in them."""


class FlatProgram:
    """The equations of a `jaxpr` that its outputs need, without the user's calls.

    Some of its inputs or constants are `data` and `weights`.
    """

    def __init__(self, jaxpr: Jaxpr, data: Iterable[Var], weights: Iterable[Var]):
        self._jaxpr = jaxpr
        self._data = {*data}
        self.weights = {*weights}
        self._graph = flattened(jaxpr, PLAIN_CALLS)
        self.outputs = cast(list[Var], self._graph.outputs)
        self._sort()

    def rewrite(self, replacement: Callable[[JaxprEqn], list[JaxprEqn]]) -> None:
        """Replaces each equation by some that have the same results."""
        equations = [new for old in self._graph.equations for new in replacement(old)]
        self._graph = replace(self._graph, equations=equations).without_literals()
        self._sort()

    def _sort(self) -> None:
        self.free: list[JaxprEqn] = []
        self.of_data = {*self._data}
        """The values that depend on the data."""
        self.of_weights = {*self.weights}
        """The values that depend on the weights, and not on the data."""
        bound = []
        binding: set[Var] = set()
        for equation in self._graph.equations:
            reads_data = reads(equation, self.of_data)
            reads_weights = reads(equation, self.of_weights)
            if reads_data:
                self.of_data.update(equation.outvars)
            elif reads_weights:
                self.of_weights.update(equation.outvars)
            if reads(equation, binding) or (reads_data and reads_weights) or _runs_once(equation):
                binding.update(equation.outvars)
                bound.append(equation)
            else:
                self.free.append(equation)
        self.bound = _beside_their_readers(bound, self.of_data)
        self.made_at = {v: n for n, equation in enumerate(self.bound) for v in equation.outvars}
        """The number of the bound equation that computes each of their results."""
        self.last_read = {v: n for n, each in enumerate(self.bound) for v in variables(each.invars)}

    def live_at(self, place: int) -> list[Var]:
        """Returns the values that cross a cut."""
        return [v for v, made in self.made_at.items() if made < place <= self.last_read.get(v, -1)]

    def live_bytes(self) -> np.ndarray:
        """Returns the size of the values that cross a cut at each place."""
        changes = np.zeros(len(self.bound) + 1)
        for variable, made in self.made_at.items():
            changes[made + 1] += bytes_of(variable)
            changes[self.last_read.get(variable, made) + 1] -= bytes_of(variable)
        return np.cumsum(changes)

    def narrow_places(self, piece: range, widths: np.ndarray) -> np.ndarray:
        """Returns both ends of a `piece`, and the narrowest place between each two of its matmuls.

        Of equal `widths`, the first wins. Remat then need not repeat the matmul before it.
        """
        anchors = [number for number in piece if work_of(self.bound[number])] or [*piece]
        stride = len(anchors) // MAX_PLACES + 1
        gaps = pairwise(anchor + 1 for anchor in anchors[::stride])
        inner = (start + int(np.argmin(widths[start:stop])) for start, stop in gaps)
        return np.array([piece.start, *inner, piece.stop])

    def equations_of(
        self, piece: range, outputs: Iterable[Var], known: Container[Var] = ()
    ) -> list[JaxprEqn]:
        """Returns the equations of a `piece`, after the free ones that they and `outputs` need."""
        bound = self.bound[piece.start : piece.stop]
        return [*needed_for(self.free, [*outputs, *operands_of(bound)], known=known), *bound]

    def evaluate(
        self, piece: range, known: dict[Var, jax.Array], outputs: Sequence[Var]
    ) -> list[jax.Array]:
        """Runs a `piece`, given the inputs and the live values that it reads."""
        equations = self.equations_of(piece, outputs, known)
        return evaluate(self._jaxpr, equations, self._graph.constants | known, outputs)


def _runs_once(equation: JaxprEqn) -> bool:
    """A user's `custom_vjp` need not be linear in its cotangent, so pieces cannot share it."""
    return work_of(equation) > 0 or has_custom_gradient(equation) or has_effect(equation)


def _beside_their_readers(equations: list[JaxprEqn], of_data: set[Var]) -> list[JaxprEqn]:
    """Moves the work on weights to its first reader. LoRA may merge all adapters at the start, and
    the merged weights would then cross every cut."""
    first_reader: dict[Var, int] = {}
    positions = [*range(len(equations))]
    for number, equation in reversed([*enumerate(equations)]):
        if not reads(equation, of_data) and not equation.effects:
            readers = (first_reader[v] for v in equation.outvars if v in first_reader)
            positions[number] = min(readers, default=number)
        for operand in variables(equation.invars):
            first_reader[operand] = min(
                first_reader.get(operand, len(equations)), positions[number]
            )
    return [equations[number] for number in np.argsort(positions, kind="stable")]
