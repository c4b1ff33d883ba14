"""Compares the arrays of a sharded program with those of plain JAX."""

from collections.abc import Sequence

import jax
import numpy as np
from jax.tree_util import KeyPath

from research.base import Tree

LAST_BITS = 2**-22
"""Share of a number in float32 that a few roundings may change."""
SPREADS = 4
"""Accepted error, in multiples of the effect of a disturbance."""
NEGLIGIBLE = 1e-4
"""Share of the largest change below which that of another array may be rounding alone."""


def first_differing_array(
    found: Tree,
    expected: Tree,
    initial: Tree,
    share: float,
    disturbed: Sequence[Tree] = (),
    gradient_rounding: float = 0,
) -> str | None:
    """Describes the first array of `found` that is not as `expected`, or returns None.

    The norm of an error may be a `share` of the array's change from `initial`, plus its last bits.
    Adam makes a whole step of a gradient that is only rounding, and rounding can choose another
    expert. So the error may also be 4 times that of a right training that is `disturbed` a little.

    The terms of a gradient may cancel, as for the bias of attention's keys. A disturbance then
    changes it by more than a `share`, but is no reliable bound of its rounding. Such an array may
    also differ by the share `gradient_rounding` of the largest one.
    """
    largest = 0.0
    if gradient_rounding:
        largest = max((_norm(_numbers(array)) for array in jax.tree.leaves(expected)), default=0)

    def problem(path: KeyPath, *arrays: jax.Array | np.ndarray) -> str | None:
        right, result, start, *others = map(_numbers, arrays)
        with np.errstate(invalid="ignore"):  # of ∞ - ∞
            is_equal = np.isclose(result, right, rtol=0, atol=0, equal_nan=True)
            error = np.linalg.norm((result - right)[~is_equal])
            change = _norm(start - right)
            spread = max((_norm(other - right) for other in others), default=0)
        bound = share * change + LAST_BITS * _norm(right) + SPREADS * spread
        is_only_rounding = spread > share * _norm(right)
        if is_only_rounding:
            bound = max(bound, gradient_rounding * largest)
        if error <= bound:
            return None
        name = jax.tree_util.keystr(path, simple=True, separator=".")
        return f"{name} differs by {error:.2g}, where the right change is {change:.2g}"

    problems = jax.tree.map_with_path(problem, expected, found, initial, *disturbed)
    return next(iter(jax.tree.leaves(problems)), None)


def undecided_arrays(expected: Tree, initial: Tree, disturbed: Sequence[Tree]) -> list[str]:
    """Returns the names of the arrays for which `first_differing_array` may accept half of the
    right change, or which have NaN."""
    changes = jax.tree.map(distance, expected, initial)
    largest = max(jax.tree.leaves(changes), default=0)

    def name(path: KeyPath, change: float, right: jax.Array, *others: jax.Array) -> str | None:
        spread = max((distance(other, right) for other in others), default=0)
        # A quarter leaves room for the accepted share, and for the rounding of the wrong array.
        is_hidden = change > NEGLIGIBLE * largest and SPREADS * spread > change / 4
        if is_hidden or np.isnan(_numbers(right)).any():
            return jax.tree_util.keystr(path, simple=True, separator=".")
        return None

    return jax.tree.leaves(jax.tree.map_with_path(name, changes, expected, *disturbed))


def distance(array: jax.Array | np.ndarray, other: jax.Array | np.ndarray) -> float:
    """Returns the norm of the finite differences between two arrays."""
    with np.errstate(invalid="ignore"):  # of ∞ - ∞
        return _norm(_numbers(array) - _numbers(other))


def _norm(numbers: np.ndarray) -> float:
    """Returns the norm of the finite `numbers`. An infinite bound would accept any error."""
    return float(np.linalg.norm(numbers[np.isfinite(numbers)]))


def _numbers(array: jax.Array | np.ndarray) -> np.ndarray:
    """Returns the entries of any `array`, also of random keys, as a vector in double precision."""
    is_key = jax.dtypes.issubdtype(array.dtype, jax.dtypes.prng_key)
    entries = np.ravel(jax.device_get(jax.random.key_data(array) if is_key else array))
    return entries.astype(complex if np.iscomplexobj(entries) else float)
