"""Groups of parameters by their names, for different learning rates and frozen parameters.

The name of a parameter has the path to it, such as `blocks/attention/query/kernel`. A pattern is a
complete name or its beginning, such as `blocks/attention`, and can have wildcards: `*/bias`.
A pattern that matches no such name can leave out the numbers of stacked blocks: `layers/kernel`.
"""

from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager
from fnmatch import fnmatchcase
from functools import lru_cache, partial
from typing import Any

import jax
import jax.numpy as jnp
import optax

from research.base import Tree
from research.base.configuration import nearest
from research.errors import UserError
from research.parallel.layer_stacks.paths import Name
from research.parallel.weight_rules.optimizer_sharding import lists_in_use, parameter_paths

ALL_OTHERS = "*"


def name_of(path: tuple[Any, ...]) -> str:
    """Returns the name of the parameter at `path`, a path of `jax.tree_util`. Within an optimizer,
    a stack has the name of its first layer."""
    return lists_in_use().names(path)[0]


def names_in(parameters: Tree) -> list[str]:
    """Returns the names of `parameters`, and of all others that the running optimizer knows."""
    paths = [*(path for path, _ in jax.tree.leaves_with_path(parameters)), *parameter_paths()]
    return [*dict.fromkeys(name for path in paths for name in lists_in_use().names(path))]


def within(
    optimizer: optax.GradientTransformation, context: Callable[[], AbstractContextManager[object]]
) -> optax.GradientTransformationExtraArgs:
    """Returns `optimizer`, whose `init` and `update` each run in a new `context()`."""

    def informed(function: Callable[..., Tree]) -> Callable[..., Tree]:
        def call(*arguments: Tree, **extra: Tree) -> Tree:
            with context():
                return function(*arguments, **extra)

        return call

    accepting = optax.with_extra_args_support(optimizer)
    return optax.GradientTransformationExtraArgs(*map(informed, accepting))


def groups_by_name(groups: Mapping[str, str]) -> Callable[[Tree], Tree]:
    """Assigns parameters to groups by their names, for `optax.partition`.

    Args:
        groups: the group of each pattern, such as `blocks/attention`. The first pattern that
            matches a parameter counts, and `*` matches all.

    Returns:
        A function that maps a tree of parameters to the tree of their groups.

    Raises:
        UserError: from that function, if a pattern has no parameter, or a parameter has no group.

    Example:
        >>> import jax.numpy as jnp
        >>> import optax
        >>> from research.optimizers import groups_by_name
        >>> groups = groups_by_name({"embedding": "frozen", "*": "trained"})
        >>> optimizers = {"trained": optax.adamw(1e-3), "frozen": optax.set_to_zero()}
        >>> optimizer = optax.partition(optimizers, groups)
        >>> groups({"embedding": jnp.ones((10, 4)), "head": jnp.ones((4, 10))})
        {'embedding': 'frozen', 'head': 'trained'}
    """

    def labels(parameters: Tree) -> Tree:
        check_patterns(groups, names_in(parameters))

        def label(path: tuple[Any, ...], _: Any) -> str:
            pattern, *others = (first_match(groups, name) for name in lists_in_use().names(path))
            if any(groups.get(other or "") != groups.get(pattern or "") for other in others):
                raise UserError(
                    f"{name_of(path)} is stacked with layers of another group: write the "
                    "optimizer's masks and labels for the module's own tree"
                )
            if pattern is None:
                raise UserError(
                    f"the parameter {name_of(path)} has no group: add one for `{ALL_OTHERS}`, all "
                    "other parameters"
                )
            return groups[pattern]

        return jax.tree_util.tree_map_with_path(label, parameters)

    return labels


def check_patterns(patterns: Iterable[str], names: list[str]) -> None:
    """Raises UserError for a pattern that matches none of the `names` of parameters."""
    for pattern in patterns:
        if pattern != ALL_OTHERS and not any(_matches(pattern, name) for name in names):
            raise UserError(f"no parameter has the name `{pattern}`: {nearest(pattern, names)}")


def first_match(patterns: Iterable[str], name: str) -> str | None:
    """Returns the first of `patterns` that matches the name of a parameter, or None."""
    return next((pattern for pattern in patterns if _matches(pattern, name)), None)


def with_rate_factors(
    optimizer: optax.GradientTransformation, factors: Mapping[str, float]
) -> optax.GradientTransformation:
    """Returns `optimizer` with its updates multiplied by `factors`, by the names of parameters.

    The gradients of frozen parameters, with a factor of 0, do not count in the global norm. They
    need no memory in the state of the optimizer, unless they are stacked with trained ones.
    """
    accepting = optax.with_extra_args_support(optimizer)

    def has_factor(pattern: str, name: str) -> bool:
        return first_match(factors, name) == pattern

    def scaled(updates: Tree, chosen: Mapping[str, float]) -> Tree:
        def of_array(path: tuple[Any, ...], update: jax.Array) -> jax.Array:
            for pattern, factor in chosen.items():
                rows = lists_in_use().mask(partial(has_factor, pattern), path)
                if rows is not False:
                    new = factor * update if factor else jnp.zeros_like(update)
                    update = new if rows is True else jnp.where(rows, new, update)
            return update

        return jax.tree.map_with_path(of_array, updates)

    def update(gradients: Tree, state: Tree, params: Tree = None, **extra: Any) -> Any:
        gradients = scaled(gradients, {pattern: 0 for pattern in factors if not factors[pattern]})
        return accepting.update(gradients, state, params, **extra)

    def labels(parameters: Tree) -> Tree:
        def label(path: tuple[Any, ...], _: Any) -> str:
            is_frozen = lists_in_use().mask(partial(freezes, factors), path) is True
            return "frozen" if is_frozen else "trained"

        check_patterns(factors, names_in(parameters))
        return jax.tree.map_with_path(label, parameters)

    trained = optax.chain(
        optax.GradientTransformationExtraArgs(accepting.init, update),
        optax.stateless(lambda updates, _: scaled(updates, factors)),
    )
    return optax.partition({"trained": trained, "frozen": optax.set_to_zero()}, labels)


def freezes(factors: Mapping[str, float], name: str) -> bool:
    """Returns whether the parameter with this `name` has the factor 0."""
    return (pattern := first_match(factors, name)) is not None and factors[pattern] == 0


def _matches(pattern: str, name: str) -> bool:
    if isinstance(name, Name) and not _matches_any(pattern, name.model):
        name = name.stored
    return fnmatchcase(name, pattern) or fnmatchcase(name, f"{pattern}/*")


@lru_cache(256)
def _matches_any(pattern: str, names: frozenset[str]) -> bool:
    return any(_matches(pattern, name) for name in names)
