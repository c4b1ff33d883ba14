"""Finds the lookups and matmuls of a model, their constants, and the weights that can scale them.

    q = x @ Wq + bq                     carriers of q: Wq and bq
    s = (q / 8) @ k.T                   a product of two activations, with the gain 1/8
    h = normalize(x) * γ + β            carriers of h: γ and β
    logits = h @ E.T                    a product with the weight E

If all carriers of an array are multiplied by a number, so is the array. If they reach nothing but
one product, they can absorb a multiplier of that product, and the model needs no edit. A fused
matrix for queries, keys and values reaches several products, so it cannot.
"""

import math
import operator
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var

from research.errors import user_place
from research.hosts.system.jax_internals import frames_of
from research.optimizers.mup.dependencies import ALL_CALLS, follow
from research.parallel.jaxprs.bodies import bodies_of
from research.parallel.jaxprs.primitives import MATMULS, RESHAPES, SLICES

Names = frozenset[str]

COPIES = (*RESHAPES, "convert_element_type", "copy", "name", "sharding_constraint", "reshard")
SELECTIONS = (*COPIES, *SLICES, "gather", "rev", "tile", "neg", "pvary")
"""Primitives that are linear in their first operand."""
SUMS = "add", "add_any", "sub", "concatenate", "stack", "pad"
SCALAR_FUNCTIONS: Mapping[str, Callable[..., float]] = {
    "mul": operator.mul,
    "div": np.divide,
    "pow": np.power,
    "sqrt": np.sqrt,
    "rsqrt": lambda x: 1 / np.sqrt(x),
}


class Site(NamedTuple):
    """The identity of a product, which is the same in a narrow and a wide copy of a model."""

    kind: str
    """`lookup` in a table, matmul with a `weight`, or matmul of two `activations`."""
    carriers: tuple[Names, ...]
    """The carriers of each operand. A weight comes first."""
    number: int
    """Number of earlier products with the same kind and carriers."""


@dataclass
class Product:
    """What the program does at a `Site`."""

    gain: float
    """Product of the constants by which the operands and the result are multiplied."""
    place: str | None
    """The user's file and line."""
    terms: int = 1
    """Number of terms in each sum of a matmul."""


@dataclass(frozen=True)
class _Array:
    """Known facts about an array of the traced model."""

    has_weights: bool = False
    has_data: bool = False
    constant: float | None = None
    """The value of all its entries, if it is known."""
    carriers: Names = frozenset()
    age: float = math.inf
    """Number of the equation at which its carriers have met the data."""
    gain: float = 1.0
    """Product of the constants since the last matmul."""
    sites: tuple[Site, ...] = ()
    """The products whose result it is, apart from constants, biases and masks."""


@dataclass
class Products:
    """The products of a traced model."""

    tables: Collection[str]
    """Names of the weights whose rows are looked up."""
    found: dict[Site, Product] = field(default_factory=dict)
    kernels: list[str] = field(default_factory=list)
    """The places of custom kernels, whose products are not visible."""
    _readers: dict[str, set[tuple[Site, int] | None]] = field(
        default_factory=lambda: defaultdict(set)
    )
    """The operands of products that each weight carries. None stands for any other use."""
    _equations: int = 0

    @classmethod
    def of(cls, jaxpr: Jaxpr, names: Sequence[str], tables: Collection[str]) -> "Products":
        """Returns the products of a program whose first inputs are the weights with `names`."""
        products = cls(tables)
        weights = [_Array(has_weights=True, carriers=frozenset({name})) for name in names]
        data = [_Array(has_data=True)] * (len(jaxpr.invars) - len(names))
        products._consume(follow(jaxpr, weights + data, products._results, _constant))
        return products

    def absorbers(self, site: Site) -> Names:
        """Returns weights that scale this product and nothing else. There may be none."""
        for side, carriers in enumerate(site.carriers):
            if carriers and all(self._readers[name] == {(site, side)} for name in carriers):
                return carriers
        return frozenset()

    def last_use(self, kind: str, name: str) -> Site | None:
        """Returns the last product of this `kind` with a weight."""
        sites = [site for site in self.found if site.kind == kind and name in site.carriers[0]]
        return sites[-1] if sites else None

    def _results(self, equation: JaxprEqn, operands: list[_Array]) -> list[_Array]:
        self._equations += 1
        bodies = bodies_of(equation, ALL_CALLS)
        if not bodies:
            return [self._result(equation, operands)] * len(equation.outvars)
        branches = [
            follow(body.jaxpr, body.inputs(operands), self._results, _constant) for body in bodies
        ]
        if bodies[0].num_carried:  # the next iteration reads the results too
            return [self._consume([result]) for result in branches[0]]
        return [self._sum(results) for results in zip(*branches, strict=True)]

    def _result(self, equation: JaxprEqn, operands: list[_Array]) -> _Array:
        name = equation.primitive.name
        constants = [operand.constant for operand in operands]
        if name in SCALAR_FUNCTIONS and None not in constants:
            with np.errstate(all="ignore"):
                return _Array(constant=float(SCALAR_FUNCTIONS[name](*constants)))
        if name in MATMULS:
            return self._matmul(equation, operands[:2])
        if name == "gather" and self._is_table(operands[0]):
            return self._product("lookup", equation, operands[:1])
        if name in SELECTIONS:
            is_weight = operands[0].has_weights  # the data may choose an expert's matrix
            return operands[0] if is_weight or len(operands) == 1 else self._consume(operands)
        if name in SUMS:
            return self._sum(operands)
        if name == "select_n":
            return self._sum(operands[1:])
        if name == "mul":
            return self._elementwise_product(*operands)
        if name == "div" and not operands[1].has_weights:
            inverse = 1 / constants[1] if constants[1] else None
            return self._elementwise_product(operands[0], replace(operands[1], constant=inverse))
        if name == "pallas_call" or "attention" in name:
            self.kernels.append(_place(equation) or name)
        return self._consume(operands)

    def _is_table(self, array: _Array) -> bool:
        return not array.has_data and any(name in self.tables for name in array.carriers)

    def _matmul(self, equation: JaxprEqn, operands: list[_Array]) -> _Array:
        weights = [x for x in operands if x.has_weights and not x.has_data]
        if weights:
            operands = operands if weights[-1] is operands[0] else operands[::-1]
        elif not all(operand.has_weights for operand in operands):
            return self._consume(operands)
        result = self._product("weight" if weights else "activations", equation, operands)
        if equation.primitive.name == "dot_general":
            (summed, _), _ = equation.params["dimension_numbers"]
            shape = equation.invars[0].aval.shape  # type: ignore[attr-defined]
            self.found[result.sites[0]].terms = math.prod(shape[axis] for axis in summed)
        return replace(result, has_data=any(operand.has_data for operand in operands))

    def _product(self, kind: str, equation: JaxprEqn, operands: Sequence[_Array]) -> _Array:
        """Records a product. A weight goes on as its carrier, and the other carriers end here."""
        site = Site(kind, tuple(operand.carriers for operand in operands), number=0)
        while site in self.found:
            site = site._replace(number=site.number + 1)
        gain = math.prod(operand.gain for operand in operands)
        self.found[site] = Product(gain, _place(equation))
        has_weight = kind != "activations"
        for side in range(has_weight, len(operands)):
            for name in operands[side].carriers:
                self._readers[name].add((site, side))
        return _Array(
            has_weights=True,
            has_data=True,
            carriers=operands[0].carriers if has_weight else frozenset(),
            age=self._equations,
            sites=(site,),
        )

    def _elementwise_product(self, left: _Array, right: _Array) -> _Array:
        has_data = left.has_data or right.has_data
        if left.has_weights and right.has_weights:
            # In a norm, the scale is the carrier, and not the matrix that has made its input.
            newer, older = sorted((left, right), key=lambda x: (not x.carriers, -x.age))
            self._consume([older])
            age = min(newer.age, self._equations) if has_data else newer.age
            return _Array(has_weights=True, has_data=has_data, carriers=newer.carriers, age=age)
        array, factor = (left, right) if left.has_weights else (right, left)
        if not array.has_weights:
            return _Array(has_data=has_data)
        if factor.constant:
            for site in array.sites:
                self.found[site].gain *= abs(factor.constant)
        return replace(array, has_data=has_data, gain=array.gain * abs(factor.constant or 1.0))

    def _sum(self, operands: Sequence[_Array]) -> _Array:
        # Dropout fills in zeros, and a lookup fills in nan for an index outside of its table.
        terms = [x for x in operands if x.constant is None or abs(x.constant) > 0]
        if len(terms) == 1:
            return terms[0]
        activations = [x for x in terms if x.has_weights and x.has_data]
        gains = {x.gain for x in activations}
        sites = [site for x in activations for site in x.sites]
        are_embeddings = all(x.sites for x in activations) and {s.kind for s in sites} == {"lookup"}
        if terms and all(term.carriers for term in terms):
            result = _Array(
                has_weights=True,
                has_data=any(term.has_data for term in terms),
                carriers=frozenset().union(*(term.carriers for term in terms)),
                age=min(term.age for term in terms),
            )
        else:
            result = self._consume(terms)
        return replace(
            result,
            gain=gains.pop() if len(gains) == 1 else 1.0,
            sites=tuple(dict.fromkeys(sites)) if len(activations) == 1 or are_embeddings else (),
        )

    def _consume(self, operands: Sequence[_Array]) -> _Array:
        """Returns the result of a function that is not linear in the carriers of its operands."""
        for operand in operands:
            for name in operand.carriers:
                self._readers[name].add(None)
        return _Array(
            has_weights=any(operand.has_weights for operand in operands),
            has_data=any(operand.has_data for operand in operands),
        )


def _constant(atom: Var | Literal) -> _Array:
    if not isinstance(atom, Literal) or np.ndim(atom.val) or np.iscomplexobj(atom.val):
        return _Array()
    return _Array(constant=float(atom.val))


def _place(equation: JaxprEqn) -> str | None:
    return user_place((frame.file_name, frame.line_num) for frame in frames_of(equation))
