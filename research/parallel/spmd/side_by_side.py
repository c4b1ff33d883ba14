"""`jax.vmap` over models or examples, in a form that layers can detect.

Some kernels of accelerators have no complete rule for `vmap`. A layer inside a `scan` cannot see
from its arrays that it is mapped, so it asks `is_side_by_side` and chooses another kernel.
"""

from collections.abc import Callable

import jax
from jax.custom_batching import custom_vmap

from research.base import Tree
from research.hosts.group.log import warn_of_cost
from research.parallel.jaxprs.surroundings import AROUND


def side_by_side(function: Callable[..., Tree]) -> Callable[..., Tree]:
    """Returns `jax.vmap(function)`, for a function that may call a model.

    If JAX cannot map one of its operations, such as `ragged_dot`, a loop computes the same results.

    Args:
        function: a function of positional arguments, which are arrays or pytrees.

    Returns:
        A function whose arguments and results have a further first dimension.

    Example:
        >>> import jax.numpy as jnp
        >>> from research.algorithms import side_by_side
        >>> side_by_side(jnp.dot)(jnp.ones((2, 3)), jnp.ones((2, 3))).tolist()
        [3.0, 3.0]
    """

    def mapped(*arguments: Tree) -> Tree:
        size = len(jax.tree.leaves(arguments)[0])
        with AROUND.changed(num_mapped=num_side_by_side() * max(size, 1)):
            try:
                return jax.vmap(function)(*arguments)
            except NotImplementedError as error:
                reason = str(error).partition("\n")[0] or "it gives no reason"
            results = jax.lax.map(lambda row: function(*row), arguments)
        warn_of_cost(
            "examples, clients or models run one after another, with the same results, because "
            f"JAX has no `vmap` for an operation of the model: {reason}"
        )
        return results

    return mapped


def is_side_by_side() -> bool:
    """Returns whether the caller is traced by `side_by_side`."""
    return AROUND.now.num_mapped > 0


def num_side_by_side() -> int:
    """Returns how many times larger the caller's arrays are than their shapes say."""
    return max(AROUND.now.num_mapped, 1)


@custom_vmap
def in_any_model(flags: jax.Array) -> jax.Array:
    """Returns `flags`, and under any `vmap` whether each is set in one of its rows.

    A branch that they choose then stays a branch. With its own flags, each row would run all.
    """
    return flags


@in_any_model.def_vmap
def _united(size: int, is_mapped: list[bool], flags: jax.Array) -> tuple[jax.Array, bool]:
    return in_any_model(flags.any(0)), False
