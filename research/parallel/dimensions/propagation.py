"""Finds the axis of each value along which its rows lie, whether or not they mix.

    h = x @ w               Split(axis=0)
    m = h.mean(0)           no rows
    y = (h - m).T           Split(axis=1)

`proof.py` asks what a part of the rows can compute alone, so it ends at `h - m`. A sharding needs
only their place. A value whose place the table does not give has none here.
"""

from collections.abc import Sequence
from dataclasses import replace

from jax.extend.core import Jaxpr, JaxprEqn, Var

from research.parallel.dimensions.splits import Split, divide
from research.parallel.jaxprs.bodies import Body, bodies_of, scan_inputs
from research.parallel.jaxprs.rewriting import Atom

Splits = Sequence[Split | None]
Places = dict[Var, Split]
"""The split of each variable that has rows."""


def splits_of(atoms: Sequence[Atom], places: Places) -> list[Split | None]:
    """Returns the place of the rows in each of the `atoms`."""
    return [places.get(atom) if isinstance(atom, Var) else None for atom in atoms]


class Propagation:
    """Follows `count` rows through equations, calls and loops."""

    def __init__(self, count: int):
        self.count = count
        self._bodies: dict[tuple[Jaxpr, Splits], Places] = {}

    def through(self, program: Jaxpr, known: Places) -> Places:
        """Returns the places in a program, given those of its inputs and constants."""
        places = dict(known)
        for equation in program.eqns:
            operands = splits_of(equation.invars, places)
            if any(operands):
                places |= _places(equation.outvars, self.results(equation, operands))
        return places

    def results(self, equation: JaxprEqn, operands: Splits) -> Splits:
        """Returns the places in the results of an equation."""
        bodies = self.bodies(equation, operands)
        if not bodies:
            forms = divide(equation, self.count, operands)
            if forms is None:
                return [None] * len(equation.outvars)
            return [form if isinstance(form, Split) else None for form in forms.results]
        by_body = [splits_of(body.outvars, places) for body, places in bodies.items()]
        results = [_agreed(column) for column in zip(*by_body, strict=True)]
        if equation.primitive.name == "scan":
            carried = len(scan_inputs(equation, operands).carry)
            results[carried:] = [_shifted(split, 1) for split in results[carried:]]
        return results

    def bodies(self, equation: JaxprEqn, operands: Splits) -> dict[Jaxpr, Places]:
        """Returns the places in each program that computes the results of a call or a loop."""
        return {body.jaxpr: self._inside(body, operands) for body in bodies_of(equation)}

    def _inside(self, body: Body, operands: Splits) -> Places:
        """A carry may get its rows in a later iteration, as a state that starts from zeros does."""
        constants, carry, stacks = body.split(operands)
        rows = [_shifted(split, -1) for split in stacks]
        while True:
            places = self._of_body(body.jaxpr, [*constants, *carry, *rows])
            pairs = [*zip(carry, splits_of(body.jaxpr.outvars, places), strict=False)]
            if any(before and after and before != after for before, after in pairs):
                return {}
            if all(before or not after for before, after in pairs):
                return places
            carry = [before or after for before, after in pairs]

    def _of_body(self, body: Jaxpr, inputs: Splits) -> Places:
        key = body, tuple(inputs)
        if key not in self._bodies:
            self._bodies[key] = self.through(body, _places(body.invars, inputs))
        return self._bodies[key]


def _places(variables: Sequence[Var], splits: Splits) -> Places:
    return {variable: split for variable, split in zip(variables, splits, strict=True) if split}


def _agreed(splits: Splits) -> Split | None:
    """Returns the place that all branches give to a result."""
    return splits[0] if len(set(splits)) == 1 else None


def _shifted(split: Split | None, axes: int) -> Split | None:
    """Returns the place after so many leading axes are added. A loop over the rows loses them."""
    if split is None or split.axis + axes < 0:
        return None
    return replace(split, axis=split.axis + axes)
