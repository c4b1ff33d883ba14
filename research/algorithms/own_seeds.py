"""Finds the integers in the trees of `Experiment.from_loss` that a loss uses as seeds.

Keras 3 keeps `[seed, counter]` for each dropout layer, and all replicas start from the same pair.
So a loss gets each such seed with an offset of its own, and the state stays as in plain JAX:

    state              [seed, n]
    the loss gets      [seed + offset, n]        and returns [seed + offset, n + 1]
    next state         [seed, n + 1]
"""

from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

import jax
import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var

from research.algorithms.own_state import Leaf, Role, leaves_of, may_be_legacy_key
from research.base import Tree
from research.methods.integer_means import is_integer
from research.optimizers.mup.dependencies import Sources
from research.parallel.jaxprs.graph import follow_sources
from research.parallel.jaxprs.primitives import DRAWS
from research.parallel.jaxprs.rewriting import is_float
from research.parallel.jaxprs.tracing import make_jaxpr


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

    inputs: list[Sources] = [frozenset({name}) for name in names]
    follow_sources(jaxpr, inputs, frozenset(), of_result, of_constant)
    return seeds


def with_offset(trees: Tree, seeds: Collection[str], offset: jax.Array) -> Tree:
    """Returns `trees` with a uint32 `offset` added to the first number of each of these `seeds`."""
    shift = offset * np.array([1, 0], np.uint32)
    return _with_values(
        trees, lambda leaf: leaf.value + shift if leaf.name in seeds else leaf.value
    )


def _with_values(trees: Tree, value_of: Callable[[Leaf], Tree]) -> Tree:
    return jax.tree.unflatten(jax.tree.structure(trees), map(value_of, leaves_of(trees)))
