"""Passes the modules of NNX and Equinox through a transformation of JAX, as their own ones do.

An NNX module changes in place, which JAX forgets. So it enters as a pytree and leaves as a further
result, from which Flax updates the caller's object:

    with modules_of(call) as pure_call:                 outside
        returned = jax.jit(returning_modules(function))(*pure_call)
        result = after_update(pure_call, returned)

Neither library is imported here. A user who has such a module has imported it.
"""

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import wraps
from itertools import starmap
from typing import NamedTuple

import jax
import numpy as np
from jax.tree_util import DictKey, KeyPath

from research.base import Tree
from research.parallel.jaxprs.tracing import abstract_value
from research.parallel.library.losses.trees import ARRAYS, EVERYWHERE, hide_static

_TAG = "research"
"""The name under which Flax remembers the objects between their split and their update."""


@jax.tree_util.register_pytree_with_keys_class
class SplitModule:
    """An NNX module as a pytree without shared objects. Its arrays keep their paths."""

    def __init__(self, graph: Tree, state: Tree):
        self.graph = graph
        self.state = state

    def tree_flatten_with_keys(self) -> tuple[list[tuple[DictKey, Tree]], "_Shell"]:
        entries = self.state.raw_mapping
        names = tuple(sorted(entries))
        return [(DictKey(name), entries[name]) for name in names], _Shell(self.graph, names)

    @classmethod
    def tree_unflatten(cls, shell: "_Shell", children: Sequence[Tree]) -> "SplitModule":
        return cls(shell.graph, _nnx().State(dict(zip(shell.names, children, strict=True))))


class _Shell(NamedTuple):
    """A `SplitModule` without its variables."""

    graph: Tree
    names: tuple[str | int, ...]


def _nnx() -> Tree:
    return sys.modules.get("flax.nnx")


def is_split_module(node: object) -> bool:
    """Returns whether `node` stands for an NNX module."""
    return isinstance(node, SplitModule)


def is_module(node: object) -> bool:
    """Returns whether `node` is an NNX module, optimizer, metric or `Rngs`."""
    return _nnx() is not None and isinstance(node, _nnx().Pytree)


def _is_variable(node: object) -> bool:
    return isinstance(node, _nnx().Variable)


def changes_in_place(node: object) -> bool:
    """Returns whether `node` is a module or a variable of NNX."""
    return _nnx() is not None and isinstance(node, (_nnx().Pytree, _nnx().Variable))


def has_modules(tree: Tree) -> bool:
    """Returns whether `tree` holds an NNX module, optimizer, metric or `Rngs`."""
    if _nnx() is None:
        return False
    kind = _nnx().Pytree
    nodes = jax.tree.leaves(tree, is_leaf=lambda node: kind in type(node).__mro__)
    return any(issubclass(each, kind) for each in {*map(type, nodes)})


def has_bare_variables(tree: Tree) -> bool:
    """Returns whether `tree` holds an NNX variable outside of any module."""
    nodes = jax.tree.leaves(tree, is_leaf=changes_in_place)
    return _nnx() is not None and any(map(_is_variable, nodes))


def split_modules(tree: Tree, tag: str | None = None) -> Tree:
    """Returns `tree` with a `SplitModule` for each NNX module. Other variables stay the same
    objects."""
    if _nnx() is None:
        return tree
    with _nnx().split_context(tag) as context:

        def split(node: Tree) -> Tree:
            return SplitModule(*context.split(node)) if is_module(node) else node

        return jax.tree.map(split, tree, is_leaf=changes_in_place)


def merge_modules(tree: Tree, tag: str | None = None, is_inner: bool | None = None) -> Tree:
    """Inverts `split_modules`."""
    if _nnx() is None:
        return tree
    with _nnx().merge_context(tag, is_inner) as context:

        def merge(node: Tree) -> Tree:
            return context.merge(node.graph, node.state) if is_split_module(node) else node

        return jax.tree.map(merge, tree, is_leaf=is_split_module)


@contextmanager
def modules_of(call: Tree) -> Iterator[Tree]:
    """Yields a `call` with split modules. The two following functions need this context."""
    with _nnx().update_context(_TAG):
        yield split_modules(call, _TAG)


def returning_modules(function: Callable[..., Tree]) -> Callable[..., Tree]:
    """Returns `function` for split modules. It returns their new states with any other
    variables that it has changed, and its own result."""

    @wraps(function)
    def pure(*arguments: Tree, **named: Tree) -> Tree:
        arguments, named = merge_modules((arguments, named), _TAG, is_inner=True)
        # The modules keep their paths, from which their shardings follow.
        nodes, structure = jax.tree.flatten((arguments, named), is_leaf=changes_in_place)
        before = {id(node): jax.tree.leaves(node) for node in filter(_is_variable, nodes)}
        result = function(*arguments, **named)

        def if_changed(node: Tree) -> Tree:
            if _is_variable(node):
                is_same = [*map(id, jax.tree.leaves(node))] == [*map(id, before[id(node)])]
                return None if is_same else node
            return node if is_module(node) else None

        return split_modules((jax.tree.unflatten(structure, map(if_changed, nodes)), result), _TAG)

    return pure


def after_update(given: Tree, returned: Tree) -> Tree:
    """Updates the caller's objects from what such a function has `returned` for the `given` call
    with split modules. Returns the function's own result."""
    modules, _ = returned
    _update_variables(given, modules)
    _, result = merge_modules(returned, _TAG, is_inner=False)
    return result


def _update_variables(given: Tree, changed: Tree) -> None:
    """Updates the `given` variables that lie in no module."""
    variables = _variables_in(changed)
    if variables:
        originals = _variables_in(given)
        for path, variable in variables.items():
            originals[path].update_from_state(variable)


def _variables_in(tree: Tree) -> dict[KeyPath, Tree]:
    kinds = SplitModule, _nnx().Variable
    nodes = jax.tree.leaves_with_path(tree, is_leaf=lambda node: isinstance(node, kinds))
    return {path: node for path, node in nodes if _is_variable(node)}


def returning_variables(function: Callable[..., Tree]) -> Callable[..., Tree]:
    """Is `returning_modules`, but leaves out the graphs if only the values of variables change.

    A training step is such a function. Flax would take a third of each call to build these again.
    """
    pure = returning_modules(function)

    def without_graph(node: Tree) -> Tree:
        return SplitModule(None, node.state) if is_split_module(node) else node

    @wraps(function)
    def without_graphs(*arguments: Tree, **named: Tree) -> Tree:
        modules, result = pure(*arguments, **named)
        pairs = zip(_split_modules_in((arguments, named)), _split_modules_in(modules), strict=True)
        if _split_modules_in(result) or not all(starmap(_keeps_its_graph, pairs)):
            return modules, result
        return jax.tree.map(without_graph, modules, is_leaf=is_split_module), result

    return without_graphs


def after_update_of(given: Tree, returned: Tree) -> Tree:
    """Is `after_update` for `returning_variables`, which was `given` the split modules."""
    modules, result = returned
    changed = _split_modules_in(modules)
    if any(module.graph is not None for module in changed):
        return after_update(given, returned)
    _update_variables(given, modules)
    for old, new in zip(_split_modules_in(given), changed, strict=True):
        for variable, update in zip(_entries_of(old), _entries_of(new), strict=True):
            variable.update_from_state(update)
    return result


def _split_modules_in(tree: Tree) -> list[SplitModule]:
    return [*filter(is_split_module, jax.tree.leaves(tree, is_leaf=is_split_module))]


def _entries_of(module: SplitModule) -> list[Tree]:
    """Returns the variables of a module, and any arrays that it holds without one."""
    return jax.tree.leaves(module.state.raw_mapping, is_leaf=lambda node: type(node) is not dict)


def _keeps_its_graph(old: SplitModule, new: SplitModule) -> bool:
    """Returns whether a module has the same objects as before, and all its arrays in variables."""
    has_only_variables = all(
        isinstance(entry, _nnx().Variable) and isinstance(entry.get_raw_value(), jax.Array)
        for entry in _entries_of(new)
    )
    return has_only_variables and new.graph == old.graph.with_same_outer_index()


def trained_part(module: SplitModule, wanted: object | None) -> Tree:
    """Returns the state of the variables that a filter of NNX selects (None: the parameters)."""
    return _nnx().filter_state(module.state, _nnx().Param if wanted is None else wanted)


def shapes_on_no_mesh(tree: Tree) -> Tree:
    """Returns a copy of `tree` with a shape for each array. Shared variables stay shared."""

    def as_shape(leaf: Tree) -> Tree:
        return abstract_value(leaf) if isinstance(leaf, ARRAYS) else leaf

    return merge_modules(jax.tree.map(as_shape, split_modules(tree)))


def _is_equinox_module(node: object) -> bool:
    return isinstance(node, sys.modules["equinox"].Module)


def equinox_modules(tree: Tree) -> list[KeyPath]:
    """Returns the paths of the outermost Equinox modules in `tree`."""
    if "equinox" not in sys.modules:
        return []
    nodes = jax.tree.leaves_with_path(tree, is_leaf=_is_equinox_module)
    return [path for path, node in nodes if _is_equinox_module(node)]


def hide_settings(tree: Tree) -> Tree:
    """Is `hide_static`, which also hides the numbers in Equinox modules, such as a dropout rate."""
    if "equinox" not in sys.modules:
        return hide_static(tree)

    def hide(node: Tree) -> Tree:
        return hide_static(node, EVERYWHERE) if _is_equinox_module(node) else node

    return hide_static(jax.tree.map(hide, tree, is_leaf=_is_equinox_module))


def with_flags_as_arrays(tree: Tree) -> Tree:
    """Returns `tree` with NumPy's flags for Python's, except for those in Equinox modules."""

    def as_array(leaf: Tree) -> Tree:
        return np.bool_(leaf) if isinstance(leaf, bool) else leaf

    is_leaf = _is_equinox_module if "equinox" in sys.modules else None
    return jax.tree.map(as_array, tree, is_leaf=is_leaf)
