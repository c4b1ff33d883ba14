"""Integers in a model's state: their exact means, and the seeds among them.

float32 has 24 bits, so a plain mean of replicas would turn the seed 826551505 into 826551488.

Keras 3 keeps `[seed, counter]` for each dropout layer, and all replicas start from the same pair.
So a loss gets each such seed with an offset of its own, and the state stays as in plain JAX:

    state              [seed, n]
    the loss gets      [seed + offset, n]        and returns [seed + offset, n + 1]
    next state         [seed, n + 1]
"""

from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var

from research.algorithms.own_state import Leaf, Role, leaves_of, may_be_legacy_key
from research.base import Tree
from research.optimizers.mup.dependencies import Sources
from research.parallel.jaxprs.graph import follow_sources
from research.parallel.jaxprs.primitives import DRAWS
from research.parallel.jaxprs.rewriting import is_float
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.library.losses.trees import ARRAYS

HALF = 2**16
"""The base of the two digits of an integer's change. A float32 has 8 bits to spare beside one."""

MEAN_ERROR = 2**-18
"""Bound on the relative error of a weighted mean in float32: 64 roundings in one direction."""


def is_integer(leaf: Tree) -> bool:
    """Returns whether `leaf` is an array of integers."""
    return isinstance(leaf, ARRAYS) and jnp.issubdtype(leaf.dtype, jnp.integer)


# Means --------------------------------------------------------------------------------------------


def mean_of_rows(stacked: jax.Array) -> jax.Array:
    """Returns the mean over the first axis, in the same dtype. That of integers is rounded down."""
    if not is_integer(stacked):
        return jnp.mean(stacked, axis=0).astype(stacked.dtype)
    quotients, remainders = jnp.divmod(stacked, len(stacked))  # so that no sum overflows
    return (quotients.sum(axis=0) + remainders.sum(axis=0) // len(stacked)).astype(stacked.dtype)


def as_summand(old: jax.Array, new: jax.Array) -> jax.Array:
    """Returns what a client adds to a weighted mean, after it has changed `old` to `new`.

    Floats stay as they are. Integers [...] give the two digits of their change, [2, ...].
    """
    if not is_integer(old):
        return new
    signed = jnp.dtype(f"int{8 * old.dtype.itemsize}")
    change = (new - old).astype(signed).astype(jnp.promote_types(signed, jnp.int32))
    low = change.astype(jnp.int16)
    high = change // HALF + (low < 0)
    return jnp.stack([high, low]).astype(jnp.float32)


def from_mean(old: jax.Array, mean: jax.Array) -> jax.Array:
    """Returns the array that follows `old`, from the `mean` of the clients' `as_summand`.
    An integer on which the clients agree is exact."""
    if not is_integer(old):
        return mean.astype(old.dtype)
    high, low = mean
    whole = jnp.round(high)
    fraction = jnp.where(jnp.abs(high - whole) > MEAN_ERROR * jnp.abs(high), high - whole, 0)
    signed = jnp.result_type(int)
    change = whole.astype(signed) * HALF + jnp.round(fraction * HALF + low).astype(signed)
    return old + change.astype(old.dtype)


# Seeds --------------------------------------------------------------------------------------------


class Seeds(NamedTuple):
    """The names of the integers from which a loss draws random numbers, without any key."""

    pairs: set[str]
    """The arrays that look like a key, so that an offset can renew them."""
    others: set[str]
    """The arrays that the loss may also use as counters, so that they must keep their values."""


def find_seeds(loss: Callable[[Tree], jax.Array], trees: Tree) -> Seeds:
    """Returns the integers in `trees` that `loss(trees)` uses as seeds."""
    integers = [x for x in leaves_of(trees) if x.role is Role.LOCAL and is_integer(x.value)]
    if not integers:
        return Seeds(set(), set())

    def of_integers(values: dict[str, jax.Array]) -> jax.Array:
        return loss(_with_values(trees, lambda leaf: values.get(leaf.name, leaf.value)))

    values = {leaf.name: leaf.value for leaf in integers}
    program = make_jaxpr(of_integers)(values)
    constants = zip(program.constvars, program.consts, strict=True)
    traced = {variable for variable, value in constants if isinstance(value, jax.core.Tracer)}
    drawn_from = _sources_of_draws(program, sorted(values), traced)
    pairs = {name for name in drawn_from if may_be_legacy_key(name, values[name])}
    return Seeds(pairs, drawn_from - pairs)


def _sources_of_draws(jaxpr: Jaxpr, names: Sequence[str], varying: Collection[Var]) -> set[str]:
    """Returns the `names` of those inputs on which some random numbers depend, and on nothing else
    that is `varying`."""
    seeds: set[str] = set()
    varies = frozenset({None})  # the source of all that differs between replicas

    def of_constant(atom: Var | Literal) -> Sources:
        return varies if isinstance(atom, Var) and atom in varying else frozenset()

    def of_result(equation: JaxprEqn, result: Var, read: Sources) -> Sources:
        if equation.primitive.name in DRAWS and not read & varies:
            seeds.update(name for name in names if name in read)
        return read & varies if is_float(result) else read

    follow_sources(
        jaxpr, [frozenset({name}) for name in names], frozenset(), of_result, of_constant
    )
    return seeds


def with_offset(trees: Tree, seeds: Collection[str], offset: jax.Array) -> Tree:
    """Returns `trees` with a uint32 `offset` added to the first number of each of these `seeds`."""
    shift = offset * np.array([1, 0], np.uint32)
    return _with_values(
        trees, lambda leaf: leaf.value + shift if leaf.name in seeds else leaf.value
    )


def _with_values(trees: Tree, value_of: Callable[[Leaf], Tree]) -> Tree:
    return jax.tree.unflatten(jax.tree.structure(trees), map(value_of, leaves_of(trees)))
