"""`jax.vmap` over models or examples, in a form that layers can detect.

Some kernels of accelerators have no complete rule for `vmap`. A layer inside a `scan` cannot see
from its arrays that it is mapped, so it asks `is_side_by_side` and chooses another kernel.
"""

from collections.abc import Callable
from typing import Any

import jax

from research.parallel.surroundings import AROUND


def side_by_side(function: Callable[..., Any]) -> Callable[..., Any]:
    """Returns `jax.vmap(function)`, for a function that may call a model."""

    def mapped(*arguments: Any) -> Any:
        size = len(jax.tree.leaves(arguments)[0])
        with AROUND.changed(num_mapped=num_side_by_side() * max(size, 1)):
            return jax.vmap(function)(*arguments)

    return mapped


def is_side_by_side() -> bool:
    """Returns whether the caller is traced by `side_by_side`."""
    return AROUND.now.num_mapped > 0


def num_side_by_side() -> int:
    """Returns how many times larger the caller's arrays are than their shapes say."""
    return max(AROUND.now.num_mapped, 1)
