"""Finds the weights that an initialization loads instead of creating. μP must not rescale them.

def init(key):
    return {
        "body": trained["body"],              a constant of the traced program: it is brought
        "head": normal(key, (width, 10)),     computed from the key: it is new
        "scale": jnp.ones(width),             computed from a number: it is new
    }
"""

from collections.abc import Callable, Iterable
from dataclasses import replace

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import ShapedArray
from jax.extend.core import Literal, Var

from research.base import Tree
from research.optimizers.groups import name_of
from research.optimizers.mup.dependencies import Sources
from research.optimizers.mup.parametrization import Parametrization
from research.parallel.jaxprs.graph import follow_sources
from research.parallel.jaxprs.tracing import make_jaxpr


def brought_weights(init: Callable[[jax.Array], Tree]) -> set[str]:
    """Returns the names of the weights of `init(key)` that come from existing arrays. It only
    traces `init`."""
    program, shapes = make_jaxpr(init, return_shape=True)(jax.random.key(0))
    values = dict(zip(program.constvars, program.consts, strict=True))

    def of_constant(atom: Var | Literal) -> Sources:
        if not _is_array_of_floats(atom):
            return frozenset()
        value = atom.val if isinstance(atom, Literal) else values.get(atom)
        return frozenset({"uniform" if _is_uniform(value) else "varied"})

    reads = follow_sources(program, [frozenset()], frozenset(), of_constant=of_constant)
    # Alone, an array of ones is an initializer. Beside trained weights, it is one of them.
    if not any("varied" in read for read in reads):
        return set()
    names = [name_of(path) for path, _ in jax.tree.leaves_with_path(shapes)]
    return {name for name, read in zip(names, reads, strict=True) if read}


def keeping(parametrization: Parametrization, names: Iterable[str]) -> Parametrization:
    """Returns μP whose `initialize` leaves the weights with these `names` as they are."""
    kept = {name: replace(parametrization.weights[name], base_rms=None) for name in names}
    return Parametrization({**parametrization.weights, **kept})


def _is_array_of_floats(atom: Var | Literal) -> bool:
    aval = atom.aval
    return (
        isinstance(aval, ShapedArray) and aval.ndim > 0 and jnp.issubdtype(aval.dtype, jnp.inexact)
    )


def _is_uniform(array: jax.Array | np.ndarray | None) -> bool:
    """Returns whether an array is known to have a single value."""
    if array is None or (isinstance(array, jax.Array) and not array.is_fully_addressable):
        return False
    values = np.asarray(array)
    return bool((values == values.flat[:1]).all())
