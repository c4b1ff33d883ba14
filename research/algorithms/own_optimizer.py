"""Shows an Optax optimizer the user's own tree, which its masks and labels describe.

A run keeps parameters, gradients and moments as nested dicts, so that they are sharded and
stacked alike. So each call of the optimizer converts its arguments, and then its results:

    the run has           ScaleByAdamState(count, mu={"weights": {0: a}}, ...)
    the optimizer gets    ScaleByAdamState(count, mu=Line(weights=[a]), ...)
"""

from collections.abc import Callable
from dataclasses import replace
from functools import wraps
from typing import NamedTuple

import jax
import optax
from flax import nnx

from research.algorithms.own_loss import TreeModule
from research.base import Tree
from research.optimizers import Optimizer, OwnOptimizer, OwnScheduledOptimizer
from research.parallel.layer_stacks.paths import nested
from research.parallel.library.losses.trees import ARRAYS, restore_static


class _Layouts(NamedTuple):
    """Two trees whose leaves are the numbers of the trained parameters."""

    of_user: Tree
    """The user's tree, with None in the place of everything that does not train."""
    of_run: Tree

    def on_run_trees(self, method: Callable[..., Tree]) -> Callable[..., Tree]:
        """Returns an optimizer's `init` or `update` as a function of the run's trees."""

        def call(*trees: Tree, **extra: Tree) -> Tree:
            arguments = [_converted(tree, self.of_run, self.of_user) for tree in trees]
            return _converted(method(*arguments, **extra), self.of_user, self.of_run)

        return call


def on_user_tree(optimizer: Optimizer, module: TreeModule) -> Optimizer:
    """Returns `optimizer`. If it is the user's Optax optimizer, it then sees the user's tree."""
    if not isinstance(optimizer, OwnOptimizer | OwnScheduledOptimizer):
        return optimizer
    layouts = _layouts_of(module)
    if jax.tree_util.all_leaves([layouts.of_user]):  # a single array looks like every counter
        return optimizer

    @wraps(optimizer.function, updated=())
    def function(*steps_or_rate: int | optax.Schedule, **arguments: float) -> Tree:
        built = optimizer.function(*steps_or_rate, **arguments)
        if not isinstance(built, optax.GradientTransformation | optax.MultiSteps):
            return built  # `OwnOptimizer` refuses it
        if not isinstance(built, optax.MultiSteps):
            built = optax.with_extra_args_support(built)
        return optax.GradientTransformationExtraArgs(
            init=layouts.on_run_trees(built.init),
            update=layouts.on_run_trees(built.update),
        )

    return replace(optimizer, function=function)


def _layouts_of(module: TreeModule) -> _Layouts:
    places = module.places_of("parameters")
    numbers = [
        number if isinstance(variable, nnx.Param) else None
        for number, variable in enumerate(module.variables_of("parameters"))
    ]
    return _Layouts(
        of_user=restore_static(places.structure.unflatten(numbers), as_none=True),
        of_run=nested({places.paths[number]: number for number in jax.tree.leaves(numbers)}),
    )


def _converted(tree: Tree, source: Tree, target: Tree) -> Tree:
    """Returns `tree`, in which each part with the layout `source` has the layout `target`.
    Other parts stay as they are, such as Adam's count."""
    numbers = jax.tree.leaves(source)
    structure: Tree = jax.tree.structure(source)

    def is_like_source(node: Tree) -> bool:
        try:
            parts = structure.flatten_up_to(node)
        except ValueError:
            return False
        return all(isinstance(part, ARRAYS | optax.MaskedNode) for part in parts)

    def convert(node: Tree) -> Tree:
        if not is_like_source(node):
            return node
        parts = dict(zip(numbers, structure.flatten_up_to(node), strict=True))
        return jax.tree.map(parts.get, target)

    return jax.tree.map(convert, tree, is_leaf=is_like_source)
