"""Computes an interval for each token of a value, from the data alone.

                                     a visible key      a hidden key
    s = q @ k.T                      [-1e7, 1e7]        [-1e7, 1e7]
    s = where(mask, s, -1e9)         [-1e7, 1e7]        [-1e9, -1e9]
    e = exp(s - s.max(-1))           [0, ∞]             [0, 0], if the query sees any key

The bounds of a value have one axis for each of its `Place`s, and hold along all others. An
entry with [0, 0] is zero for any weights, so its derivative is zero too.

This is the one assumption of the proof: weights, and what a network computes without larger
constants, stay below `LARGEST`. In float32, scores of that size have no digit after the point.
"""

from collections.abc import Callable, Hashable, Sequence
from functools import partial, reduce
from typing import NamedTuple, cast

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import JaxprEqn, Literal, Var
from jax.typing import ArrayLike

from research.hosts.system import jax_internals
from research.parallel.dimensions.rules import RULES, Atom, Shape, shape
from research.parallel.dimensions.splits import shape_of_part
from research.parallel.jaxprs.graph import variables
from research.parallel.jaxprs.primitives import MATMULS, RESHAPES
from research.parallel.jaxprs.rewriting import JAX, is_from, shape_of
from research.parallel.jaxprs.running import bind
from research.parallel.padding.axes import Flow, Node, Places

LARGEST = 1e7
DEEPEST_DATA = 16
"""Number of equations through which a search follows data to their smaller sources."""
MASK_LOGIC = "add", "and", "convert_element_type", "eq", "mul", "ne", "not", "or", "select_n", "sub"
Reduce = Callable[..., jax.Array]


class Bounds(NamedTuple):
    """The least and the greatest value at each token. A number holds for all tokens."""

    low: jax.Array | float
    high: jax.Array | float

    @property
    def is_zero(self) -> jax.Array | bool:
        return (self.low == 0) & (self.high == 0)

    @property
    def is_ordinary(self) -> jax.Array | bool:
        return (self.low >= -LARGEST) & (self.high <= LARGEST)

    def aligned(self, old: Sequence[Hashable], new: Sequence[Hashable]) -> "Bounds":
        if isinstance(self.low, float):
            return self
        return Bounds(aligned(self.low, old, new, jnp.min), aligned(self.high, old, new, jnp.max))


ORDINARY = Bounds(-LARGEST, LARGEST)
UNBOUNDED = Bounds(-np.inf, np.inf)


def aligned(
    array: ArrayLike, old: Sequence[Hashable], new: Sequence[Hashable], combine: Reduce
) -> jax.Array:
    """Returns an array whose axes have the `old` names with the `new` ones. It `combine`s the
    entries along the axes that it loses. The name None matches no axis."""
    if not jnp.ndim(array) or ([*old] == [*new] and None not in old):
        return cast(jax.Array, array)  # a number stays one, so that Python can decide by it
    kept = [name for name in old if name is not None and name in new]
    if lost := [axis for axis, name in enumerate(old) if name not in kept]:
        array = combine(array, axis=lost)
    array = jnp.transpose(array, [kept.index(name) for name in new if name in kept])
    return jnp.expand_dims(array, [axis for axis, name in enumerate(new) if name not in kept])


def by_token(sizes: Sequence[int], places: Places) -> tuple[tuple[int, ...], list[Hashable]]:
    """Returns a shape in which each of the `places` has an axis alone, and its axes' names."""
    factors: list[tuple[int, Hashable]] = []
    for axis, size in enumerate(sizes):
        for place in sorted((place for place in places if place.axis == axis), reverse=True):
            factors += (size // (place.stride * place.length), None), (place.length, place)
            size = place.stride
        factors.append((size, None))
    factors = [(size, name) for size, name in factors if name or size != 1]
    return tuple(size for size, _ in factors), [name for _, name in factors]


def resized_shape(sizes: Shape, places: Places, rows: int, tokens: int) -> Shape:
    """Returns the shape of an array with so many `rows` and `tokens` at its `places`."""
    for place in places:
        size = rows if place.is_example else tokens
        sizes = shape_of_part(sizes, place.split, size, place.length)
    return sizes


class Data:
    """The whole values of a program. It computes data only when they are read."""

    def __init__(self, flow: Flow, inputs: Sequence[jax.Array | None]):
        self._flow = flow
        self._compact: dict[Atom, jax.Array] = {}
        pairs = zip(flow.traced.inputs, inputs, strict=True)
        self.values = flow.traced.constants | {v: array for v, array in pairs if array is not None}

    def read(self, atom: Atom) -> jax.Array:
        if isinstance(atom, Literal):
            return atom.val
        pending = [atom]  # a recursion would be as deep as a chain of random keys
        while pending:
            last = pending.pop()
            if last in self.values:
                continue
            equation = self._flow.sources[last].equation
            if missing := [v for v in variables(equation.invars) if v not in self.values]:
                pending += last, *missing
                continue
            with jax_internals.traced_like(equation, jax.sharding.get_abstract_mesh()):
                results = bind(equation, [*map(self.read, equation.invars)])
            self.values.update(zip(equation.outvars, results, strict=True))
        return self.values[atom]

    def by_token(self, variable: Var, places: Places) -> tuple[jax.Array, list[Hashable]]:
        """Returns data with an axis for each of the `places`, and its axes' names. An axis along
        which the data only repeat, as a mask does for all heads, may have the size 1."""
        array = self._without_repeats(variable, DEEPEST_DATA)
        varying = tuple(place for place in places if array.shape[place.axis] > 1)
        sizes, names = by_token(array.shape, varying)
        # XLA's search for fusions on a GPU hardly ends if it may join a proof with a normalization
        # of the data, such as that of GRPO's rewards.
        return jax.lax.optimization_barrier(array.reshape(sizes)), names

    def _without_repeats(self, atom: Atom, depth: int) -> jax.Array:
        source = self._flow.sources.get(atom) if isinstance(atom, Var) and depth else None
        name = source.equation.primitive.name if source else ""
        if source is None or name not in (*MASK_LOGIC, "broadcast_in_dim", "transpose"):
            return jnp.asarray(self.read(atom))
        if atom not in self._compact:
            equation = source.equation
            operands = [self._without_repeats(each, depth - 1) for each in equation.invars]
            if name == "broadcast_in_dim":
                kept = equation.params["broadcast_dimensions"]
                array = jnp.expand_dims(operands[0], sorted({*range(len(shape(atom)))} - {*kept}))
            else:
                [array] = bind(equation, [*jnp.broadcast_arrays(*operands)])
            self._compact[atom] = array
        return self._compact[atom]

    def known_in(self, body: Flow, operands: Sequence[Atom]) -> list[jax.Array | None]:
        """Returns the inputs of a `body` that a proof may read."""
        pairs = zip(body.traced.inputs, operands, strict=True)
        return [self.read(atom) if body.fact(own).is_known else None for own, atom in pairs]


class Intervals:
    """The bounds of a program's values. It computes only those that somebody asks for."""

    def __init__(self, flow: Flow, data: Data):
        self._flow = flow
        self._data = data
        self._of_data: dict[tuple[Var, Places], Bounds] = {}
        self.computed: dict[Var, Bounds] = {}

    def of(self, variable: Var) -> Bounds:
        """Returns the bounds of a value that is not known, along its own places."""
        pending = [variable]  # a recursion would be as deep as the network
        while pending:
            last = pending[-1]
            missing = [each for each in self._read_for(last) if each not in self.computed]
            if missing:
                pending += missing
            elif pending.pop() not in self.computed:
                self.computed[last] = self._of_result(last)
        return self.computed[variable]

    def of_operands(self, node: Node) -> list[Bounds]:
        """Returns the bounds of each operand, with one axis for each link."""
        bounds = []
        for number, atom in enumerate(node.equation.invars):
            linked = node.of_operand(number)
            if isinstance(atom, Var) and not self._flow.fact(atom).is_known:
                bounds.append(self.of(atom).aligned(self._flow.places(atom), linked))
            else:
                places = tuple(sorted(filter(None, linked)))
                bounds.append(self._of_known(atom, places).aligned(places, linked))
        return bounds

    def _of_known(self, atom: Atom, places: Places) -> Bounds:
        dtype = shape_of(atom).dtype
        is_real = jnp.issubdtype(dtype, bool) or jnp.issubdtype(dtype, jnp.number)
        if not is_real or jnp.issubdtype(dtype, jnp.complexfloating) or 0 in shape(atom):
            return UNBOUNDED
        if isinstance(atom, Literal):
            return Bounds(float(np.min(atom.val)), float(np.max(atom.val)))
        if (atom, places) not in self._of_data:
            values, names = self._data.by_token(atom, places)
            values = values.astype(float)
            self._of_data[atom, places] = Bounds(values, values).aligned(names, places)
        return self._of_data[atom, places]

    def _read_for(self, variable: Var) -> list[Var]:
        """Returns the unknown values from whose bounds those of `variable` follow."""
        node = self._flow.sources.get(variable)
        if node is None or node.equation.primitive.name in MATMULS or _is_opaque(node.equation):
            return []
        return [v for v in variables(node.equation.invars) if not self._flow.fact(v).is_known]

    def _of_result(self, variable: Var) -> Bounds:
        node = self._flow.sources.get(variable)
        if node is None:
            return ORDINARY if self._flow.fact(variable).is_weight else UNBOUNDED
        equation = node.equation
        if equation.primitive.name in MATMULS:
            return ORDINARY
        if _is_opaque(equation):
            return UNBOUNDED
        operands = self.of_operands(node)
        if all(map(_says_nothing, operands)):
            return ORDINARY
        if not has_rule(node, self._flow):
            return _ordinary_if_all_are(operands)
        bounds = _by_rule(node, operands)
        linked = node.of_result(equation.outvars.index(variable))
        return bounds.aligned(linked, self._flow.places(variable))


def _is_opaque(equation: JaxprEqn) -> bool:
    """Returns whether an equation may hold large constants of its own."""
    if equation.primitive.name == "custom_jvp_call":
        return not is_from(equation.params["call_jaxpr"], JAX)
    return equation.primitive.name not in RULES


def _says_nothing(bounds: Bounds) -> bool:
    return isinstance(bounds.low, float) and bool(bounds.is_ordinary) and not bounds.is_zero


def has_rule(node: Node, flow: Flow) -> bool:
    """Returns whether the bounds of a result rest on those of the operands at the same tokens."""
    equation = node.equation
    name = equation.primitive.name
    if any(flow.unlinked(node, number) for number in range(len(equation.invars))):
        return False
    if name == "select_n":
        return shape_of(equation.invars[0]).dtype == bool
    if name == "integer_pow":
        return equation.params["y"] > 0
    is_real = jnp.issubdtype(shape_of(equation.outvars[0]).dtype, jnp.floating)
    return name in (*COPIES, *KEEP_ZEROS, *PRODUCTS) or (name in ARITHMETIC and is_real)


def _by_rule(node: Node, operands: list[Bounds]) -> Bounds:
    equation = node.equation
    name = equation.primitive.name
    first = operands[0]
    if name in COPIES:
        return jax.tree.map(partial(after_shift, node), first)
    if name == "select_n":
        return _select(*operands)
    is_real = jnp.issubdtype(shape_of(equation.outvars[0]).dtype, jnp.floating)
    if name == "convert_element_type" and is_real:
        return first
    if name == "reduce_max":
        reduced = [axis for axis, link in enumerate(node.links) if link.is_reduced]
        return Bounds(*(jnp.max(x, reduced, keepdims=True) if jnp.ndim(x) else x for x in first))
    if name in ARITHMETIC and is_real:
        return _arithmetic(name, operands)
    return _zero_if_any_is(operands)


def after_shift(node: Node, array: jax.Array) -> jax.Array:
    """Returns an array with one axis for each link, without the tokens that a slice drops."""
    for axis, link in enumerate(node.links):
        place = link.operands[0]
        if place and link.forms is None and jnp.ndim(array) and array.shape[axis] > 1:
            start = node.equation.params["start_indices"][place.axis]
            limit = node.equation.params["limit_indices"][place.axis]
            array = jax.lax.slice_in_dim(array, start, limit, axis=axis)
    return array


def may_be_maximum(node: Node, bounds: Bounds) -> jax.Array:
    """Returns the entries that may win a `reduce_max`, given the `bounds` of its operand."""
    axes = [axis for axis, link in enumerate(node.links) if link.is_reduced]
    least = jnp.max(bounds.low, axes, keepdims=True) if jnp.ndim(bounds.low) else bounds.low
    return jnp.logical_not(bounds.high < least)


# The rules. Each is traced once for all layers. ---------------------------------------------------


def _where(condition: jax.Array | bool, chosen: Bounds, other: Bounds) -> Bounds:
    return jax.tree.map(partial(jnp.where, condition), chosen, other)


def _are_ordinary(operands: Sequence[Bounds]) -> jax.Array | bool:
    return reduce(jnp.logical_and, [operand.is_ordinary for operand in operands])


@jax.jit
def _ordinary_if_all_are(operands: list[Bounds]) -> Bounds:
    return _where(jnp.all(_are_ordinary(operands)), ORDINARY, UNBOUNDED)


@jax.jit
def _zero_if_any_is(operands: list[Bounds]) -> Bounds:
    is_zero = reduce(jnp.logical_or, [operand.is_zero for operand in operands])
    return _where(is_zero, Bounds(0.0, 0.0), _where(_are_ordinary(operands), ORDINARY, UNBOUNDED))


@jax.jit
def _select(condition: Bounds, if_false: Bounds, if_true: Bounds) -> Bounds:
    low = jnp.minimum(if_false.low, if_true.low)
    either = Bounds(low, jnp.maximum(if_false.high, if_true.high))
    return _where(condition.is_zero, if_false, _where(condition.low > 0, if_true, either))


@partial(jax.jit, static_argnames="name")
def _arithmetic(name: str, operands: list[Bounds]) -> Bounds:
    low, high = ARITHMETIC[name](*operands)
    result = _where(jnp.isnan(low) | jnp.isnan(high), UNBOUNDED, Bounds(low, high))
    clipped = Bounds(*(jnp.clip(end, -LARGEST, LARGEST) for end in result))
    return _where(_are_ordinary(operands) & (low != high), clipped, result)


def _add(first: Bounds, second: Bounds) -> Bounds:
    total = Bounds(first.low + second.low, first.high + second.high)
    # A mask may absorb a score by rounding. The difference of two such scores has a derivative.
    return _where(total.is_zero & jnp.logical_not(first.is_zero), ORDINARY, total)


def _multiply(first: Bounds, second: Bounds) -> Bounds:
    products = [left * right for left in first for right in second]
    result = Bounds(reduce(jnp.minimum, products), reduce(jnp.maximum, products))
    return _where(first.is_zero | second.is_zero, Bounds(0.0, 0.0), result)


def _divide(first: Bounds, second: Bounds) -> Bounds:
    has_one_sign = (second.low > 0) | (second.high < 0)
    inverse = _where(has_one_sign, Bounds(1 / second.high, 1 / second.low), UNBOUNDED)
    return _multiply(first, inverse)


def _negate(bounds: Bounds) -> Bounds:
    return Bounds(-bounds.high, -bounds.low)


ARITHMETIC: dict[str, Callable[..., Bounds]] = {
    "add": _add,
    "div": _divide,
    "exp": partial(jax.tree.map, jnp.exp),
    "max": partial(jax.tree.map, jnp.maximum),
    "mul": _multiply,
    "neg": _negate,
    "reduce_max": lambda bounds: bounds,
    "sub": lambda first, second: _add(first, _negate(second)),
}
COPIES = *RESHAPES, "copy", "name", "sharding_constraint", "slice", "split", "stop_gradient"
"""Primitives whose results have only entries of their operand."""
KEEP_ZEROS = "abs", "convert_element_type", "integer_pow", "reduce_sum", "square"
PRODUCTS = "and", "mul"
