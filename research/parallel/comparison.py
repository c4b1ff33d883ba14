"""Compares the arrays of a sharded program with those of plain JAX."""

from collections.abc import Sequence
from typing import Any

import jax
import numpy as np


def first_differing_array(
    found: Any, expected: Any, initial: Any, share: float, disturbed: Sequence[Any] = ()
) -> str | None:
    """Describes the first array of `found` that is not as `expected`, or returns None.

    The norm of an error may be a `share` of the array's change from `initial`, plus its last bits.
    Adam makes a whole step of a gradient that is only rounding, and rounding can choose another
    expert. So the error may also be 4 times that of a right training that is `disturbed` a little.
    """

    def norm(x: np.ndarray) -> float:
        return float(np.linalg.norm(x[np.isfinite(x)]))

    def problem(path: Any, *arrays: Any) -> str | None:
        right, own, first, *others = map(_numbers, arrays)
        with np.errstate(invalid="ignore"):
            error = np.linalg.norm((own - right)[~np.isclose(own, right, 0, 0, equal_nan=True)])
            change, *spreads = (norm(x - right) for x in (first, *others))
        if error <= share * change + 2**-22 * norm(right) + 4 * max(spreads, default=0):
            return None
        name = jax.tree_util.keystr(path, simple=True, separator=".")
        return f"{name} differs by {error:.2g}, where the right change is {change:.2g}"

    problems = jax.tree.map_with_path(problem, expected, found, initial, *disturbed)
    return next(iter(jax.tree.leaves(problems)), None)


def _numbers(array: Any) -> np.ndarray:
    is_key = jax.dtypes.issubdtype(array.dtype, jax.dtypes.prng_key)
    array = np.ravel(jax.device_get(jax.random.key_data(array) if is_key else array))
    return array.astype(complex if np.iscomplexobj(array) else float)
