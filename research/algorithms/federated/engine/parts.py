"""Parts of a model's parameters: trees with None in place of the parameters of other parts."""

from collections.abc import Sequence
from typing import Any

import jax

from research.base import Tree
from research.errors import UserError
from research.parallel.layer_stacks.paths import StackedLists

HEAD = "head"
"""Value of `personal_parameters` that stands for the last layer of any model."""
LAST_LAYERS = ("output", "head")
"""Names of the last layer in the models of `research.models`."""


def split(parameters: Tree, prefixes: Sequence[str]) -> tuple[Tree, Tree]:
    """Splits `parameters` into those whose names begin with one of `prefixes`, and the others. The
    prefix `head` stands for the last layer.

    Raises UserError for prefixes without a parameter, and if all parameters have one.
    """
    paths = _resolve(prefixes, parameters)

    def is_chosen(path: tuple[Any, ...]) -> bool:
        return any(_below(prefix, [_name(path)]) for prefix in paths)

    chosen = jax.tree_util.tree_map_with_path(lambda p, x: x if is_chosen(p) else None, parameters)
    others = jax.tree_util.tree_map_with_path(lambda p, x: None if is_chosen(p) else x, parameters)
    return chosen, others


def as_stored(prefixes: Sequence[str], lists: StackedLists) -> tuple[str, ...]:
    """Returns `prefixes` for the stored parameters. Raises UserError if they divide a stack."""
    chosen = {name for prefix in prefixes for name in _below(prefix, [*lists.all_names])}
    if lists.differ_in(chosen.__contains__):
        raise UserError(
            f"--algorithm.personal-parameters {' '.join(prefixes)} are only some of the stacked "
            "blocks: stack only the shared ones, as in --pipeline.blocks 'layers[:-1]'"
        )
    stacks = {_name(path) for path in lists.stacks if lists.names(path)[0] in chosen}
    apart = [*chosen.difference(*map(lists.names, lists.stacks))]
    return (*(p for p in prefixes if _below(p, apart) or not _below(p, [*chosen])), *sorted(stacks))


def join(part: Tree, other: Tree) -> Tree:
    """Joins two parts to one tree. `other` may be (), for an empty part."""
    if other == ():
        return part
    return jax.tree.map(lambda a, b: b if a is None else a, part, other, is_leaf=_is_none)


def fill(part: Tree, tree: Tree) -> Tree:
    """Returns `part`, with leaves of `tree` in place of None."""
    return jax.tree.map(lambda x, p: x if p is None else p, tree, part)


def select_like(part: Tree, tree: Tree) -> Tree:
    """Returns `tree`, with None wherever `part` has None."""
    return jax.tree.map(lambda p, x: None if p is None else x, part, tree, is_leaf=_is_none)


def _resolve(prefixes: Sequence[str], parameters: Tree) -> list[str]:
    """Returns `prefixes`, with the name of the last layer in place of `head`."""
    names = [_name(path) for path, _ in jax.tree_util.tree_leaves_with_path(parameters)]
    paths: list[str] = []
    for prefix in prefixes:
        is_head = prefix == HEAD
        found = [last for last in LAST_LAYERS if _below(last, names)] if is_head else [prefix]
        if not found:
            raise UserError(
                "--algorithm.personal-parameters head does not exist in this model, whose output "
                "layer shares the weights of the input embedding: use --model.tied-head False, or "
                "other parameters"
            )
        if not _below(found[0], names):
            raise UserError(
                f"--algorithm.personal-parameters {prefix} does not exist in this model: use some "
                f"of {', '.join(names)}"
            )
        paths += found[:1]
    if names and all(any(_below(path, [name]) for path in paths) for name in names):
        raise UserError(
            f"--algorithm.personal-parameters {' '.join(prefixes)} are all parameters, so that "
            f"clients share none: leave some of {', '.join(names)} out"
        )
    return paths


def _below(prefix: str, names: Sequence[str]) -> list[str]:
    return [name for name in names if f"{name}/".startswith(f"{prefix.rstrip('/')}/")]


def _name(path: tuple[Any, ...]) -> str:
    return "/".join(str(getattr(key, "key", key)) for key in path)


def _is_none(leaf: Any) -> bool:
    return leaf is None
