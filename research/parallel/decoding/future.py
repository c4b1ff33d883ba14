"""Follows the entries that a query computes from later tokens, until a mask removes them.

                                     the marks of its entries
    s = q @ k.T                      key > query
    s = where(mask, s, -1e9)         key > query and mask
    m = s.max(-1)                    a check that none is left
    y = exp(s - m) @ v               a check that each later value has the weight 0

Marks are computed beside the values, from the real masks. So a mask may have any form, and may come
from a buffer or from the tokens. No check depends on what the cache holds for later tokens.

There is one assumption: a number below `HIDDEN` absorbs any score to which it is added.
"""

import re
from collections.abc import Callable, Sequence
from functools import partial, reduce

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn, Var

from research.hosts.system import jax_internals
from research.parallel.dimensions.execution import Arrays
from research.parallel.dimensions.proof import Proof
from research.parallel.dimensions.rules import Atom, Shape, shape
from research.parallel.dimensions.splits import Forms, Split, parameters_of_part, rows_first
from research.parallel.dimensions.steps import Fact, Part, Step, Value
from research.parallel.jaxprs.primitives import ELEMENTWISE, RESHAPES
from research.parallel.jaxprs.rewriting import place_of, shape_of
from research.parallel.jaxprs.running import bind
from research.parallel.rewrites.attention.pattern import HIDDEN

MOVES = *RESHAPES, "concatenate", "slice"
"""Primitives that move marks as they move entries."""


def described(equation: JaxprEqn) -> str:
    """Returns the primitive of an equation, with the user's line if it has one. A converted model
    states its line in PyTorch as a scope in braces."""
    stated = re.search(r"\{(.*?)\}", jax_internals.scopes_of(equation))
    place = stated[1] if stated else place_of(equation)
    return f"`{equation.primitive.name}`" + (f" at {place}" if place else "")


def add_function(
    proof: Proof,
    like: JaxprEqn,
    function: Callable[..., jax.Array],
    reads: Sequence[Value],
    result: jax.ShapeDtypeStruct,
    form: Fact,
) -> Value:
    """Adds the step `function(part, *reads)` at the line of an equation, and returns its result."""
    variable = Var(jax.core.ShapedArray(result.shape, result.dtype))
    step = Step(
        like.replace(invars=[value.atom for value in reads], outvars=[variable]),
        operands=tuple(value.form for value in reads),
        results=(form,),
        function=lambda operands, part: [function(part, *operands)],
    )
    proof.add([step])
    return Value(variable, form)


class Future:
    """Adds the steps that compute marks and checks to a proof."""

    def __init__(self, proof: Proof):
        self._proof = proof
        self._marks: dict[Var, Value] = {}
        self.checks: list[tuple[Value, JaxprEqn]] = []
        """For some equations, whether each query reads a later token there, [length]."""

    def mark(self, step: Step, keys: Split, cached: Sequence[Var]) -> None:
        """Marks the later `keys` in the result of a step that reads some `cached` operands."""
        [result] = step.writes

        def is_later(part: Part, value: jax.Array) -> jax.Array:
            return _is_later(value.shape, result.form, keys, part)

        later = self._new_marks(step, is_later, [result])
        # An elementwise step may already be the mask, as in `causal & is_token`.
        is_elementwise = step.equation.primitive.name in ELEMENTWISE
        self._marks.update(dict.fromkeys(cached if is_elementwise else [], later))
        self.follow(step)
        self._marks.setdefault(step.equation.outvars[0], later)

    def check_weights(self, step: Step, weights: Value, keys: Split) -> None:
        """Checks that a matmul, which sums over the `keys`, leaves out the later ones."""

        def is_read(part: Part, value: jax.Array) -> jax.Array:
            return _is_later(value.shape, weights.form, keys, part) & (value != 0)

        self.follow(step)
        self._check(step.equation, is_read, weights)

    def follow(self, step: Step) -> None:
        """Hands the marks of a step's operands on to its result, or checks that they have none."""
        name = step.equation.primitive.name
        is_marked = [bool(self._marks_of(atom)) for atom in step.equation.invars]
        marks = [marks for atom in step.equation.invars for marks in self._marks_of(atom)]
        if not marks:
            return
        if name in (*ELEMENTWISE, *MOVES) and len(step.results) == 1:
            after = partial(_marks_after, step, is_marked)
            [result] = step.equation.outvars
            self._marks[result] = self._new_marks(step, after, [*step.reads, *marks])
            return
        for atom in step.equation.invars:
            self.check_unmarked(step.equation, atom)

    def check_unmarked(self, reader: JaxprEqn, atom: Atom) -> None:
        """Checks that an operand has no marks. Its further readers then need none."""
        if isinstance(atom, Var) and atom in self._marks:
            self._check(reader, lambda _, marks: marks, self._marks.pop(atom))

    def _marks_of(self, atom: Atom) -> list[Value]:
        return [self._marks[atom]] if isinstance(atom, Var) and atom in self._marks else []

    def _new_marks(
        self, step: Step, function: Callable[..., jax.Array], reads: list[Value]
    ) -> Value:
        like = jax.ShapeDtypeStruct(shape(step.equation.outvars[0]), bool)
        return add_function(self._proof, step.equation, function, reads, like, step.results[0])

    def _check(self, equation: JaxprEqn, is_read: Callable[..., jax.Array], value: Value) -> None:
        def by_query(part: Part, array: jax.Array) -> jax.Array:
            assert isinstance(value.form, Split)
            entries = rows_first(is_read(part, array), value.form, part.size)
            return jnp.any(entries, axis=range(1, entries.ndim))

        like = jax.ShapeDtypeStruct((self._proof.options.count,), bool)
        check = add_function(self._proof, equation, by_query, [value], like, Split(0))
        self.checks.append((check, equation))


def _is_later(sizes: Shape, queries: Fact, keys: Split, part: Part) -> jax.Array:
    """Returns for each entry of an array whether its key comes after its query."""
    assert isinstance(queries, Split) and part.rows is not None

    def along(split: Split, positions: jax.Array) -> jax.Array:
        numbers = jnp.arange(sizes[split.axis]) // split.stride % len(positions)
        return jax.lax.broadcast_in_dim(positions[numbers], sizes, [split.axis])

    return along(keys, jnp.arange(part.count)) > along(queries, part.rows)


def _marks_after(step: Step, is_marked: list[bool], part: Part, *arrays: jax.Array) -> jax.Array:
    """Returns the marks of a result, given the step's operands and then the marks that exist."""
    equation = step.equation
    name = equation.primitive.name
    operands = [*map(jnp.asarray, arrays[: len(is_marked)])]
    given = iter(arrays[len(is_marked) :])
    marks = [
        next(given) if flag else jnp.zeros(operand.shape, bool)
        for operand, flag in zip(operands, is_marked, strict=True)
    ]
    if name in MOVES:
        forms = Forms(step.operands, step.results)  # type: ignore[arg-type]
        return bind(equation, marks, parameters_of_part(equation, forms, part.size, part.count))[0]
    if name == "select_n":
        return marks[0] | jax.lax.select_n(operands[0], *marks[1:])
    result = reduce(jnp.logical_or, marks)
    for number, is_absorbing in enumerate(_absorbing(equation, operands)):
        result &= marks[number] | ~is_absorbing
    return result


def _absorbing(equation: JaxprEqn, operands: Arrays) -> Arrays:
    """Returns for each operand where it decides the result alone, as 0 does in a product."""
    name = equation.primitive.name
    dtype = shape_of(equation.outvars[0]).dtype
    if name in ("and", "mul"):
        return [operand == 0 for operand in operands]
    if name == "or" and dtype == jnp.bool_:
        return operands
    if name not in ("add", "min", "sub") or not jnp.issubdtype(dtype, jnp.floating):
        return []
    first, second = operands
    hidden = max(HIDDEN, float(jnp.finfo(dtype).min))
    return [first <= hidden, (-second if name == "sub" else second) <= hidden]
