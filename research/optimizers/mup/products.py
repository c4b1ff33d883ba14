"""Finds the lookups and products of a model, their constants, and the weights that can scale them.

    q = x @ Wq + bq                     carriers of q: Wq and bq
    s = (q / 8) @ k.T                   a product of two activations, with the gain 1/8
    s = (q * k).mean(-1)                the same kind of product, with the gain 1/head_dim
    c = (q * k).sum(-1) / (‖q‖ * ‖k‖)   again the gain 1/head_dim: a norm counts as √head_dim
    h = normalize(x) * γ + β            carriers of h: γ and β
    logits = h @ E.T                    a product with the weight E

If all carriers of an array are multiplied by a number, so is the array. If they reach nothing but
products that need this multiplier, they can absorb it, and the model needs no edit. A fused matrix
for queries, keys and values also reaches other products, so it cannot.
"""

import math
import operator
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var

from research.parallel.jaxprs.bodies import Body, bodies_of, follow
from research.parallel.jaxprs.primitives import ALL_CALLS, MATMULS, RESHAPES, SLICES
from research.parallel.jaxprs.rewriting import is_float, place_of, shape_of

Names = frozenset[str]

COPIES = (
    *RESHAPES,
    *("convert_element_type", "copy", "name", "sharding_constraint", "reshard"),
    *("stage", "stop_gradient"),
)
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
KERNELS = "pallas_call", "ffi_call", "pure_callback"


class Site(NamedTuple):
    """The identity of a product, which is the same in a narrow and a wide copy of a model."""

    kind: str
    """`lookup` in a table, product with a `weight`, or product of two `activations`."""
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
    terms: int
    """Number of terms in each of its sums."""
    weights: Names
    """The weights from which its first operand is computed, if that does not depend on the data."""
    inputs: tuple[tuple[Site, ...], ...]
    """For each operand, the products whose result it is. Their constants are part of the gain."""
    applies_weight: bool
    """Whether it multiplies the data by a single weight, as a layer does."""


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
    weights: Names = frozenset()
    """The weights from which it is computed, if it does not depend on the data."""
    factors: tuple["_Array", ...] = ()
    """The two factors, if it is an elementwise product. The first one has its carriers."""
    is_square: bool = False
    norm: float | None = None
    """If it is computed from a sum of squares: its value for entries of size 1."""


@dataclass
class Products:
    """The products of a traced model."""

    tables: Collection[str]
    """Names of the weights whose rows are looked up."""
    found: dict[Site, Product] = field(default_factory=dict)
    kernels: set[tuple[str, tuple[int, ...]]] = field(default_factory=set)
    """The place of each custom kernel that may multiply activations, and their last dimensions."""
    _readers: dict[str, set[tuple[Site, int] | None]] = field(
        default_factory=lambda: defaultdict(set)
    )
    """The operands of products that each weight carries. None stands for any other use."""
    _squared: set[Site] = field(default_factory=set)
    """The products whose results are squared. Dividing them by a norm is no constant of theirs."""
    _equations: int = 0

    @classmethod
    def of(cls, jaxpr: Jaxpr, names: Sequence[str], tables: Collection[str]) -> "Products":
        """Returns the products of a program whose first inputs are the weights with `names`."""
        products = cls(tables)
        singles = [frozenset({name}) for name in names]
        weights = [_Array(has_weights=True, carriers=name, weights=name) for name in singles]
        data = [_Array(has_data=True)] * (len(jaxpr.invars) - len(names))
        products._consume(follow(jaxpr, weights + data, products._results, _constant))
        return products

    def absorbers(self, site: Site, alike: Collection[Site]) -> tuple[Names, set[Site]]:
        """Returns weights that scale this product, and all products that they scale. These must be
        among the `alike` ones, which need the same multiplier. There may be no such weights."""
        for side, carriers in enumerate(site.carriers):
            readers = {reader for name in carriers for reader in self._readers[name]}
            scaled = {
                other
                for other, other_side in filter(None, readers)
                if other in alike and other.carriers[other_side] == carriers
            }
            # A weight that carries both operands of a product would scale it twice.
            if (site, side) in readers and len(scaled) == len(readers):
                return carriers, scaled
        return frozenset(), set()

    def uses(self, kind: str, name: str) -> list[Site]:
        """Returns the products of this `kind` with a weight."""
        return [
            site
            for site, product in self.found.items()
            if site.kind == kind and name in product.weights | site.carriers[0]
        ]

    def _results(self, equation: JaxprEqn, operands: list[_Array]) -> list[_Array]:
        self._equations += 1
        bodies = bodies_of(equation, ALL_CALLS)
        if not bodies:
            result = self._result(equation, operands)
            weights = frozenset().union(*(operand.weights for operand in operands))
            result = replace(result, weights=frozenset() if result.has_data else weights)
            return [result] * len(equation.outvars)
        if bodies[0].num_carried:
            return self._loop(bodies[0], operands)
        branches = [
            follow(body.jaxpr, body.inputs(operands), self._results, _constant) for body in bodies
        ]
        return [self._sum(results) for results in zip(*branches, strict=True)]

    def _loop(self, body: Body, operands: list[_Array]) -> list[_Array]:
        constants, carry, stacks = body.split(operands)
        for number, first in enumerate(carry):
            before = body.jaxpr.invars[len(constants) + number]
            is_changed = body.jaxpr.outvars[number] is not before
            # A recurrent cell starts from zeros, but its later states are activations.
            if is_changed and is_float(before) and shape_of(before).ndim:
                self._consume([first])
                carry[number] = _Array(has_weights=True, has_data=True)
        results = follow(body.jaxpr, [*constants, *carry, *stacks], self._results, _constant)
        carried = [self._consume([result]) for result in results[: body.num_carried]]
        stacked = [replace(self._consume([x]), sites=x.sites) for x in results[body.num_carried :]]
        return carried + stacked

    def _result(self, equation: JaxprEqn, operands: list[_Array]) -> _Array:
        name = equation.primitive.name
        if name == "integer_pow":
            name = "pow"
            operands = [*operands, _Array(constant=equation.params["y"])]
        constants = [operand.constant for operand in operands]
        if name in SCALAR_FUNCTIONS and None not in constants:
            return _Array(constant=_computed(name, constants))
        if (norm := _norm_after(name, operands)) is not None:
            return replace(self._consume(operands), norm=norm)
        if _squares(equation, operands):
            self._squared.update(operands[0].sites)
            if name in MATMULS:
                return replace(self._consume(operands), norm=terms_of(equation))
            return replace(self._consume(operands), is_square=True)
        if name in MATMULS:
            return self._matmul(equation, operands[:2])
        if name == "reduce_sum":
            return self._reduced(equation, operands[0])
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
            has_scalar = any(not shape_of(operand).ndim for operand in equation.invars)
            return self._elementwise_product(operands[0], operands[1], has_scalar)
        if name == "div" and operands[1].norm:
            return self._normalized(operands[0], replace(operands[1], norm=1 / operands[1].norm))
        if name == "div" and not operands[1].has_weights:
            inverse = 1 / constants[1] if constants[1] else None
            return self._elementwise_product(operands[0], replace(operands[1], constant=inverse))
        if name == "div" and not operands[1].has_data and not shape_of(equation.invars[1]).ndim:
            self._consume(operands[1:])  # a trained temperature
            return replace(operands[0], has_weights=True)
        if is_kernel(equation):
            shapes = [
                shape_of(variable).shape
                for variable, operand in zip(equation.invars, operands, strict=True)
                if operand.has_data and is_float(variable) and shape_of(variable).ndim
            ]
            if len(shapes) > 1:
                self.kernels.add((place_of(equation) or name, tuple(x[-1] for x in shapes)))
        return self._consume(operands)

    def _is_table(self, array: _Array) -> bool:
        return not array.has_data and any(name in self.tables for name in array.carriers)

    def _reduced(self, equation: JaxprEqn, terms: _Array) -> _Array:
        """Returns a sum over some axes. That of an elementwise product is a matmul."""
        if terms.is_square:
            return replace(self._consume([terms]), norm=terms.gain * terms_of(equation))
        if not terms.factors:
            return self._consume([terms])
        first, second = terms.factors
        return self._matmul(equation, [replace(first, gain=first.gain * terms.gain), second])

    def _matmul(self, equation: JaxprEqn, operands: list[_Array]) -> _Array:
        weights = [x for x in operands if x.has_weights and not x.has_data]
        if weights:
            operands = operands if weights[-1] is operands[0] else operands[::-1]
        elif not all(operand.has_weights for operand in operands):
            return self._consume(operands)
        result = self._product("weight" if weights else "activations", equation, operands)
        return replace(result, has_data=any(operand.has_data for operand in operands))

    def _product(self, kind: str, equation: JaxprEqn, operands: Sequence[_Array]) -> _Array:
        """Records a product. A weight goes on as its carrier, and the other carriers end here."""
        self._forget_factors(operands)
        site = Site(kind, tuple(operand.carriers for operand in operands), number=0)
        while site in self.found:
            site = site._replace(number=site.number + 1)
        self.found[site] = Product(
            gain=math.prod(operand.gain for operand in operands),
            place=place_of(equation),
            terms=terms_of(equation),
            weights=operands[0].weights,
            inputs=tuple(operand.sites for operand in operands),
            applies_weight=len(operands[0].weights) == 1 and operands[-1].has_data,
        )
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

    def _elementwise_product(self, left: _Array, right: _Array, has_scalar: bool = False) -> _Array:
        has_data = left.has_data or right.has_data
        if left.norm or right.norm:
            return self._normalized(right, left) if left.norm else self._normalized(left, right)
        if left.has_weights and right.has_weights:
            return self._product_of_trained(left, right, has_scalar)
        array, factor = (left, right) if left.has_weights else (right, left)
        if not array.has_weights:
            return _Array(has_data=has_data)
        if factor.constant:
            for site in array.sites:
                self.found[site].gain *= abs(factor.constant)
        if factor.has_data and not array.has_data and not array.factors:  # as in a first layer
            array = replace(array, factors=(replace(array, gain=1.0), factor))
        return replace(array, has_data=has_data, gain=array.gain * abs(factor.constant or 1.0))

    def _product_of_trained(self, left: _Array, right: _Array, has_scalar: bool) -> _Array:
        """Returns the elementwise product of two arrays that both depend on weights."""
        # In a norm, the scale is the carrier, and not the matrix that has made its input.
        newer, older = sorted((left, right), key=lambda x: (not x.carriers, -x.age))
        self._forget_factors([newer, older])
        has_data = left.has_data or right.has_data
        product = _Array(
            has_weights=True,
            has_data=has_data,
            carriers=newer.carriers,
            age=min(newer.age, self._equations) if has_data else newer.age,
            factors=(replace(newer, factors=()), replace(older, factors=())),
        )
        # Constants pass through a trained temperature, and through the scale of a unit vector.
        sites = (*left.sites, *right.sites)
        if left.has_data != right.has_data and (has_scalar or not sites):
            factors = tuple(replace(factor, gain=1.0) for factor in product.factors)
            return replace(product, gain=left.gain * right.gain, sites=sites, factors=factors)
        return product

    def _normalized(self, array: _Array, scale: _Array) -> _Array:
        """Returns `array` times a `scale` that is computed from a norm, and takes the place of its
        earlier constants."""
        assert scale.norm is not None
        self._forget_factors([array])
        sites = tuple(site for site in array.sites if site not in self._squared)
        for site in sites:
            self.found[site].gain *= scale.norm
        has_data = array.has_data or scale.has_data
        is_own_norm = bool(array.weights & scale.weights)  # it takes out the weight's multiplier
        return _Array(
            has_weights=array.has_weights or scale.has_weights,
            has_data=has_data,
            carriers=frozenset() if is_own_norm else array.carriers,
            age=min(array.age, self._equations) if has_data else array.age,
            gain=scale.norm,
            sites=sites,
        )

    def _sum(self, operands: Sequence[_Array]) -> _Array:
        # Dropout fills in zeros, and a lookup fills in nan for an index outside of its table.
        terms = [x for x in operands if x.constant is None or abs(x.constant) > 0]
        if len(terms) == 1:
            return terms[0]
        self._forget_factors(terms)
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
        self._forget_factors(operands)
        for operand in operands:
            for name in operand.carriers:
                self._readers[name].add(None)
        return _Array(
            has_weights=any(operand.has_weights for operand in operands),
            has_data=any(operand.has_data for operand in operands),
        )

    def _forget_factors(self, operands: Sequence[_Array]) -> None:
        """Records that no sum follows these elementwise products, so that only their first factors
        go on as carriers."""
        for operand in operands:
            if operand.factors:
                self._consume(operand.factors[1:])


def _squares(equation: JaxprEqn, operands: Sequence[_Array]) -> bool:
    """Returns whether an equation multiplies each entry of an array by itself."""
    name = equation.primitive.name
    if name in ("pow", "integer_pow"):
        return operands[1].constant == 2
    is_twice = len(equation.invars) == 2 and equation.invars[0] is equation.invars[1]
    if name == "dot_general" and is_twice:
        summed, stacked = equation.params["dimension_numbers"]
        has_no_other_axes = len(summed[0]) + len(stacked[0]) == shape_of(equation.invars[0]).ndim
        return has_no_other_axes and summed[0] == summed[1]
    return name == "square" or (name == "mul" and is_twice)


def _norm_after(primitive: str, operands: Sequence[_Array]) -> float | None:
    """Returns the `norm` of a result, such as 8 for `sqrt(sum of 64 squares + ε)`."""
    norms = [operand.norm for operand in operands if operand.norm]
    if not norms:
        return None
    values = [operand.norm or operand.constant for operand in operands]
    if primitive in SCALAR_FUNCTIONS and None not in values:
        return abs(_computed(primitive, values))
    # These add an ε, bound the norm from below, or subtract the squared mean.
    is_adjusted = primitive in ("add", "sub", "max", "select_n")
    return norms[0] if is_adjusted and not any(operand.sites for operand in operands) else None


def _computed(primitive: str, operands: Sequence[float | None]) -> float:
    with np.errstate(all="ignore"):
        return float(SCALAR_FUNCTIONS[primitive](*operands))


def _constant(atom: Var | Literal) -> _Array:
    if not isinstance(atom, Literal) or np.ndim(atom.val) or np.iscomplexobj(atom.val):
        return _Array()
    return _Array(constant=float(atom.val))


def terms_of(equation: JaxprEqn) -> int:
    """Returns the number of terms in each sum of a matmul, a convolution or a `reduce_sum`."""
    name = equation.primitive.name
    options = equation.params
    if name == "conv_general_dilated":
        _, *summed = options["dimension_numbers"].rhs_spec
        return math.prod(shape_of(equation.invars[1]).shape[axis] for axis in summed)
    if name == "reduce_sum":
        summed = options["axes"]
    elif name == "dot_general":
        (summed, _), _ = options["dimension_numbers"]
    elif name == "ragged_dot_general":
        (summed, _), _ = options["ragged_dot_dimension_numbers"].dot_dimension_numbers
    else:
        return 1
    return math.prod(shape_of(equation.invars[0]).shape[axis] for axis in summed)


def is_kernel(equation: JaxprEqn) -> bool:
    """Returns whether an equation runs code whose products the traced program does not show."""
    return equation.primitive.name in KERNELS or "attention" in equation.primitive.name
