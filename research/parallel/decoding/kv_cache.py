"""Runs the program of a whole text on some new tokens, with a cache for what they read of others.

    k = x @ w            [length, width]        k = x @ w                     [new, width]
    s = q @ k.T          [length, length]  ->   keys = keys.at[rows].set(k)   [length, width]
                                                s = q @ keys.T                [new, length]

The proof in `dimensions/` shows that an equation treats each token alone. Only these may read other
tokens, which they then get from a cache:

- an equation in which each query meets each key, such as the scores or a mask of documents,
- a matmul that sums over the keys,
- a cumulative sum or maximum from the left.

`future.py` checks that the first two read no later token. Any other equation raises `NoCache`.
"""

from collections import defaultdict
from dataclasses import replace
from itertools import compress
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn, Var

from research.parallel.decoding.future import Future, add_function, described
from research.parallel.dimensions.execution import Arrays, run
from research.parallel.dimensions.proof import Options, Proof
from research.parallel.dimensions.propagation import Propagation
from research.parallel.dimensions.rules import CUMULATIVE, Reduction, shape
from research.parallel.dimensions.splits import Split, divide, unfolded
from research.parallel.dimensions.steps import Late, Part, Program, Step, Value
from research.parallel.jaxprs.graph import needed_for, variables
from research.parallel.jaxprs.primitives import ELEMENTWISE, RESHAPES
from research.parallel.jaxprs.rewriting import Atom, shape_of
from research.parallel.jaxprs.running import bind
from research.parallel.kernels.grouped_matmul import grouped

TOKENS = Split(axis=1)
"""The place of the tokens in the program's input and in its logits."""
MEETINGS = *ELEMENTWISE, "broadcast_in_dim", "dot_general"
"""The primitives in which queries may meet keys."""
PRINTS = "debug_callback", "debug_print"


class NoCache(Exception):
    """The proof does not understand how an equation treats the tokens. The message names it."""


class Reading(NamedTuple):
    """The results for some new tokens of one text."""

    logits: jax.Array  # [new, vocabulary]
    caches: Arrays
    looks_ahead: dict[str, jax.Array]
    """For some equations, whether they have read a later token, which spoils the other results."""


class CachedProgram:
    """A `flat_program` that reads a text piece by piece. Raises NoCache."""

    def __init__(self, program: Jaxpr):
        [tokens] = program.invars
        [logits] = program.outvars
        self._length = shape(tokens)[TOKENS.axis]
        constants = dict(zip(program.constvars, program.consts, strict=True))
        self._proof = Proof(Options(self._length), constants, {tokens: TOKENS})
        self._future = Future(self._proof)
        self._is_real = Value(Var(jax.core.ShapedArray((self._length,), bool)), Split(0))
        self._caches: dict[Value, Value] = {}  # the old and the new content of each cache

        for equation in program.eqns:
            changes_state = equation.effects and equation.primitive.name not in PRINTS
            # The types of such arrays state their shardings, which do not hold for one token.
            is_explicit = any(shape_of(atom).sharding for atom in variables(equation.invars))
            if changes_state or is_explicit:
                raise NoCache(described(equation) + (" on explicit axes" if is_explicit else ""))
        equations = needed_for(program.eqns, [logits])
        meetings = _meetings(equations, tokens, self._length)
        for equation in equations:
            self._add(equation, meetings.get(id(equation)))
        if self._proof.fact(logits) != TOKENS:
            raise NoCache("its last operation")
        self._future.check_unmarked(equations[-1], logits)

        self.checked = [described(equation) for _, equation in self._future.checks]
        """The equation of each check. All layers of a model share these texts."""
        checks = [check for check, _ in self._future.checks]
        steps = self._proof.program([Value(logits, TOKENS), *self._caches.values(), *checks])
        inputs = [Value(tokens, TOKENS), self._is_real, *self._caches]
        self._program = _with_prepared_weights(replace(steps, inputs=inputs))

    def empty(self) -> Arrays:
        """Returns the caches of a text without tokens."""
        return [jnp.zeros_like(shape_of(cache.atom)) for cache in self._caches]

    def read(
        self, caches: Arrays, text: jax.Array, first: jax.Array, end: jax.Array, count: int
    ) -> Reading:
        """Reads `count` tokens of a `text` [length] from `first` on. Padding begins at `end`."""
        rows = first + jnp.arange(count)
        is_real = rows < end
        part = Part(count, self._length, rows)
        logits, *results = run(self._program, [text[rows][None], is_real, *caches], part)
        looks_ahead: dict[str, jax.Array] = {}
        for place, flags in zip(self.checked, results[len(caches) :], strict=True):
            looks_ahead[place] = looks_ahead.get(place, False) | jnp.any(flags & is_real)
        return Reading(logits[0], results[: len(caches)], looks_ahead)

    def _add(self, equation: JaxprEqn, queries: Split | None) -> None:
        facts = [*map(self._proof.fact, equation.invars)]
        if queries is not None:
            self._add_meeting(equation, queries)
            return
        if _accumulates_tokens(equation, facts[0] if facts else None, self._length):
            self._add_cumulative(equation, Split(equation.params["axis"]))
            return
        for step in self._proof.prove(equation, facts):
            late = next((fact for fact in step.results if isinstance(fact, Late)), None)
            if late is not None:
                raise NoCache(described(late.cause))
            self._proof.add([_batchable(step)])
            self._future.follow(step)

    def _add_meeting(self, equation: JaxprEqn, queries: Split) -> None:
        """Adds an equation that computes the rows of its queries from all keys."""
        forms = divide(equation, self._length, results=[queries])
        assert forms is not None
        operands = [*equation.invars]
        of_keys: list[Split | None] = [None] * len(operands)
        for number, (atom, form) in enumerate(zip(equation.invars, forms.operands, strict=True)):
            fact = self._proof.fact(atom)
            if form is None and type(fact) is Split:
                operands[number] = self._cached(equation, number, fact)
                of_keys[number] = fact
            elif fact not in (None, form):
                raise NoCache(described(equation))
        step = Step(equation.replace(invars=operands), forms.operands, forms.results)
        self._proof.add([step])

        along_keys = divide(equation, self._length, of_keys) if any(of_keys) else None
        if along_keys is None or equation.primitive.name not in MEETINGS or len(step.results) > 1:
            raise NoCache(described(equation))
        [keys] = along_keys.results
        if isinstance(keys, Split) and keys.axis != queries.axis:
            self._future.mark(step, keys, variables(compress(operands, of_keys)))
            return
        if keys is not Reduction.SUM:
            raise NoCache(described(equation))
        side = of_keys.index(None)
        summed = along_keys.operands[side]
        assert isinstance(summed, Split)
        self._future.check_weights(step, step.reads[side], summed)

    def _add_cumulative(self, equation: JaxprEqn, split: Split) -> None:
        def rows(operands: Arrays, part: Part) -> Arrays:
            assert part.rows is not None
            return [jnp.take(bind(equation, operands)[0], part.rows, split.axis, mode="clip")]

        on_cache = equation.replace(invars=[self._cached(equation, 0, split)])
        self._proof.add([Step(on_cache, (None,), (split,), function=rows)])

    def _cached(self, reader: JaxprEqn, number: int, split: Split) -> Atom:
        """Adds the steps that write the new tokens of an operand into a cache, and returns the
        operand with all tokens."""
        atom = reader.invars[number]
        self._future.check_unmarked(reader, atom)
        order = _order_of_axes(reader, number)
        ordered = tuple(shape(atom)[axis] for axis in order)
        sizes, axis = unfolded(ordered, Split(order.index(split.axis), split.stride), self._length)

        def write(part: Part, cache: jax.Array, rows: jax.Array, is_real: jax.Array) -> jax.Array:
            assert part.rows is not None
            rows = rows.transpose(order).reshape(*sizes[:axis], part.size, *sizes[axis + 1 :])
            # Padding may give NaN, which a weight of 0 would not remove.
            is_real = jax.lax.broadcast_in_dim(is_real, rows.shape, [axis])
            rows = jnp.where(is_real, rows, jnp.zeros_like(rows))
            return jax.lax.dynamic_update_slice_in_dim(cache, rows, part.rows[0], axis)

        def as_operand(_: Part, cache: jax.Array) -> jax.Array:
            return cache.reshape(ordered).transpose(np.argsort(order))

        like = jax.ShapeDtypeStruct(sizes, shape_of(atom).dtype)
        old = Value(Var(jax.core.ShapedArray(like.shape, like.dtype)), None)
        reads = [old, Value(atom, split), self._is_real]
        new = add_function(self._proof, reader, write, reads, like, None)
        self._caches[old] = new
        return add_function(self._proof, reader, as_operand, [new], shape_of(atom), None).atom


def _order_of_axes(reader: JaxprEqn, number: int) -> list[int]:
    """Returns the axes of an operand in the order in which XLA reads it without a copy."""
    axes = [*range(len(shape(reader.invars[number])))]
    if reader.primitive.name != "dot_general":
        return axes
    summed, batch = (sides[number] for sides in reader.params["dimension_numbers"])
    free = [axis for axis in axes if axis not in (*summed, *batch)]
    return [*batch, *free, *summed] if number == 0 else [*batch, *summed, *free]


def _accumulates_tokens(equation: JaxprEqn, fact: object, length: int) -> bool:
    if equation.primitive.name not in CUMULATIVE or equation.params["reverse"]:
        return False
    axis = equation.params["axis"]
    return fact == Split(axis) and shape(equation.invars[0])[axis] == length


def _meetings(equations: list[JaxprEqn], tokens: Var, length: int) -> dict[int, Split]:
    """Returns the place of the queries, by the `id` of each equation in which they meet keys.

    Scores have two axes of tokens, and only their readers show which has the queries: the one that
    reaches the logits. This is a guess, since the proof then shows each equation again.
    """
    propagation = Propagation(length)
    places: dict[Var, set[Split]] = defaultdict(set, {tokens: {TOKENS}})
    for equation in equations:
        for number, atom in enumerate(equation.invars):
            for place in places[atom] if isinstance(atom, Var) else ():
                alone = [place if n == number else None for n in range(len(equation.invars))]
                is_kept = equation.primitive.name in CUMULATIVE
                results = alone if is_kept else propagation.results(equation, alone)
                for result, split in zip(equation.outvars, results, strict=True):
                    places[result].update(filter(None, [split]))

    queries = {}
    meetings = {}
    for equation in reversed(equations):
        result = equation.outvars[0]
        if result not in queries and len(places[result]) == 1:
            [queries[result]] = places[result]
        forms = divide(equation, length, results=[queries[result]]) if result in queries else None
        if forms is None:
            continue
        for atom, form in zip(equation.invars, forms.operands, strict=True):
            if isinstance(atom, Var) and isinstance(form, Split):
                queries.setdefault(atom, form)
            elif isinstance(atom, Var) and places[atom]:
                meetings[id(equation)] = queries[result]
    return meetings


def _batchable(step: Step) -> Step:
    """Returns a step that `vmap` can run for several texts, which `ragged_dot` itself is not."""
    equation = step.equation
    if equation.primitive.name != "ragged_dot_general":
        return step
    numbers = equation.params["ragged_dot_dimension_numbers"]
    is_plain = [*map(list, numbers.dot_dimension_numbers[0])] == [[1], [1]]
    if not is_plain or len(shape(equation.outvars[0])) != 2 or equation.params["group_offset"]:
        raise NoCache(described(equation))
    dtype = shape_of(equation.outvars[0]).dtype
    return replace(step, function=lambda operands, _: [_by_expert(*operands).astype(dtype)])


@jax.custom_batching.custom_vmap
def _by_expert(rows: jax.Array, weights: jax.Array, sizes: jax.Array) -> jax.Array:
    mesh = jax.sharding.get_abstract_mesh()
    if all(size == 1 or axis == "data" for axis, size in mesh.shape.items()):
        return grouped(rows, weights, sizes, choice="xla")
    # For the kernel's loop, XLA would gather sharded experts. So each multiplies all rows.
    is_chosen = _experts_of(len(rows), sizes) == jnp.arange(len(weights))[:, None]
    return jnp.einsum("eni,eio->no", jnp.where(is_chosen[:, :, None], rows, 0), weights)


def _experts_of(count: int, sizes: jax.Array) -> jax.Array:
    """Returns the expert of each sorted row, [..., count], from the `sizes` [..., experts]."""
    ends = jnp.cumsum(sizes, axis=-1)[..., None, :]
    return jnp.sum(jnp.arange(count)[:, None] >= ends, axis=-1)


@_by_expert.def_vmap
def _of_all_texts(
    _: int, __: list[bool], rows: jax.Array, weights: jax.Array, sizes: jax.Array
) -> tuple[jax.Array, bool]:
    """Sorts the rows [texts, count, width] together, so that each expert is read only once."""
    texts, count, width = rows.shape
    order = jnp.argsort(_experts_of(count, sizes).ravel())
    outputs = _by_expert(rows.reshape(-1, width)[order], weights, sizes.sum(axis=0))
    return outputs[jnp.argsort(order)].reshape(texts, count, -1), True


def _with_prepared_weights(program: Program) -> Program:
    """Runs now what reads no token, such as the conversion of a weight. XLA would repeat it in the
    loop over tokens. Transposes, broadcasts and counts stay, since XLA fuses them."""
    of_tokens = {value.atom for value in program.inputs}
    wanted = []
    kept = []
    for step in program.steps:
        is_fixed = of_tokens.isdisjoint(variables(step.equation.invars))
        if not is_fixed:
            of_tokens.update(step.equation.outvars)
        is_fused = step.equation.primitive.name in (*RESHAPES, "iota")
        if is_fixed and not step.is_divided and not is_fused:
            wanted += step.writes
        else:
            kept.append(step)
    fixed = [step for step in program.steps if of_tokens.isdisjoint(step.equation.outvars)]
    whole = [step for step in fixed if not step.is_divided]
    arrays = run(Program([], whole, wanted, program.constants), [])
    prepared = dict(zip(variables(value.atom for value in wanted), arrays, strict=True))
    return replace(program, steps=kept, constants=program.constants | prepared)
