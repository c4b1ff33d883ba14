"""Finds the random keys and the counters in the trees of `Experiment.from_loss`."""

import re
from collections.abc import Iterator
from enum import Enum, auto
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from research.base import Tree
from research.parallel.library.losses.trees import ARRAYS, names_of
from research.parallel.local_steps.local_step import folded
from research.parallel.spmd.layout import path_text

KEY_OF_RUNS = 0x7FFF_FFFF
"""Folded into a user's key first, since NNX and `split` have already folded in small numbers."""


class Role(Enum):
    """The kind of an array in the state."""

    FLOATS = auto()
    KEY = auto()
    LOCAL = auto()  # such as a counter


class Leaf(NamedTuple):
    """An array of the state."""

    name: str
    value: jax.Array
    role: Role


def leaves_of(tree: Tree) -> Iterator[Leaf]:
    """Yields the leaves in JAX's order."""
    for path, array in jax.tree.leaves_with_path(tree):
        name = path_text(names_of(path))
        yield Leaf(name, array, _role_of(name, array))


def _role_of(name: str, array: jax.Array) -> Role:
    is_called_key = re.search(r"(key|rng)s?$|rngs\.", name, re.IGNORECASE)
    if _has_dtype(array, jax.dtypes.prng_key) or (is_called_key and may_be_legacy_key(name, array)):
        return Role.KEY
    return Role.FLOATS if is_float(array) else Role.LOCAL


def is_float(leaf: Tree) -> bool:
    """Returns whether `leaf` has real or complex floating-point numbers."""
    return isinstance(leaf, float | complex) or _has_dtype(leaf, jnp.inexact)


def _has_dtype(leaf: Tree, kind: type) -> bool:
    return isinstance(leaf, ARRAYS) and jnp.issubdtype(leaf.dtype, kind)


def may_be_legacy_key(name: str, leaf: Tree) -> bool:
    """Returns whether an array has the dtype and the shape of `jax.random.PRNGKey`."""
    # The counters of NNX for a stack of two layers have the dtype and the shape of a key.
    if not _has_dtype(leaf, np.uint32) or name.endswith("count"):
        return False
    return bool(leaf.shape[-1:] == jax.eval_shape(jax.random.PRNGKey, 0).shape)


def with_folded_keys(state: Tree, *numbers: jax.Array) -> Tree:
    """Returns `state` with the `numbers` folded into its keys, typed or legacy and of any shape."""
    leaves = [
        folded(leaf.value, [KEY_OF_RUNS, *numbers]) if leaf.role is Role.KEY else leaf.value
        for leaf in leaves_of(state)
    ]
    return jax.tree.unflatten(jax.tree.structure(state), leaves)
