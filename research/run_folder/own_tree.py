"""Turns the state of a user's own loop into named arrays for a checkpoint, and back.

A restored leaf is of the kind that the user's function has created:

    an array on a mesh            is read shard by shard, with today's sharding
    any other array or a number   is read on each host, and stays free to join any mesh
    a function or a text          is not stored, and comes from that function again
"""

from collections import Counter
from collections.abc import Callable
from contextlib import closing
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx

from research.base import Tree
from research.errors import UserError
from research.hosts.group.consistency import first_difference
from research.hosts.group.log import warn
from research.hosts.group.processes import count, to_host
from research.parallel.library.trees import names_of
from research.run_folder.storage.checkpoints import Checkpoints, OtherState, Step, fetch_chosen
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.remote_runs import fetch_checkpoint
from research.run_folder.storage.translation import is_key

Array = jax.Array | np.ndarray
NUMBERS = jax.Array | np.ndarray | np.generic | int | float | complex


class _Leaf(NamedTuple):
    """An array or a number of the state, without its value."""

    like: jax.ShapeDtypeStruct | np.ndarray
    """The form in which it is read."""
    revive: Callable[[Tree], Tree]
    """Returns the user's leaf for what was read."""


class OwnTree:
    """The structure of a state. It holds none of its arrays."""

    def __init__(self, state: Tree):
        """Raises UserError if a checkpoint could not bring `state` back."""
        _check_untied(state)
        leaves = _by_name(state)
        self._structure = jax.tree.structure(state)
        self._names = list(leaves)
        self._stored = {name: _described(x) for name, x in leaves.items() if _is_stored(x)}
        self._static = {name: x for name, x in leaves.items() if name not in self._stored}
        for name, leaf in self._static.items():
            is_immutable = type(leaf).__hash__ not in (None, object.__hash__)
            if not (callable(leaf) or is_immutable or isinstance(leaf, NUMBERS)):
                raise UserError(
                    f"{name} is a {type(leaf).__name__}, which a checkpoint cannot hold: use a "
                    "pytree of arrays and numbers, and give an iterator to `open_run` as `data`"
                )
        if not self._stored:
            raise UserError("the state has no array: let the function of `restore_or` return it")

    @property
    def abstract(self) -> dict[str, jax.ShapeDtypeStruct | np.ndarray]:
        """The shape, dtype and sharding of each stored array."""
        return {name: leaf.like for name, leaf in self._stored.items()}

    def restored(self, arrays: dict[str, Array]) -> Tree:
        """Returns the user's tree. Empties `arrays`, so that no array exists twice."""
        leaves = {name: leaf.revive(arrays.pop(name)) for name, leaf in self._stored.items()}
        leaves |= self._static
        return jax.tree.unflatten(self._structure, [leaves[name] for name in self._names])

    def arrays(self, state: Tree) -> dict[str, Array]:
        """Returns what a checkpoint stores of `state`. All processes call it.

        Raises UserError with the first path at which a restored state would differ from `state`.
        """
        flat, structure = jax.tree.flatten(state)
        # Naming the leaves would prolong each save.
        is_alike = structure == self._structure  # type: ignore[operator]
        leaves = dict(zip(self._names, flat, strict=True)) if is_alike else _by_name(state)
        for name in dict.fromkeys((*self._names, *leaves)):
            if problem := self._change_of(name, leaves):
                raise UserError(
                    f"{name} {problem}: give `record` a state like that of `restore_or`, or a "
                    "resume could not restore it"
                )
        arrays = {name: _as_stored(leaves[name], x.like) for name, x in self._stored.items()}
        on_hosts = {name: x for name, x in arrays.items() if isinstance(x, np.ndarray)}
        if difference := first_difference(on_hosts):
            raise UserError(
                f"{difference}, but a checkpoint holds only one: give all processes the same "
                "seed, or make it an array on the mesh"
            )
        return arrays

    def _change_of(self, name: str, leaves: dict[str, Tree]) -> str | None:
        if name not in leaves:
            return "is missing"
        leaf = leaves[name]
        if name in self._static:
            first = self._static[name]
            is_kept = not _is_stored(leaf) and (callable(leaf) or np.array_equal(leaf, first))
            return None if is_kept else f"has changed from {first!r:.40} to {leaf!r:.40}"
        if name not in self._stored:
            return "is new"
        if not isinstance(leaf, NUMBERS):
            return f"has become a {type(leaf).__name__}"
        if isinstance(leaf, jax.Array) and leaf.is_deleted():
            return "was donated to a step, and is deleted"
        array = _numbers(leaf)
        like = self._stored[name].like
        if array.shape != like.shape or not np.can_cast(array.dtype, like.dtype):
            return f"has changed from {like.dtype}{[*like.shape]} to {array.dtype}{[*array.shape]}"
        return None


def read_own_state(folder: RunFolder, step: Step, like: Tree) -> Tree:
    """Returns the leaves of `like` from a checkpoint. It takes no lock, and changes no file."""
    if not folder.is_of_own_loop:
        raise UserError(f"{folder.place} is a run of `train`: use its `model` or its `module`")

    def as_array(leaf: Tree) -> Tree:
        is_shape = isinstance(leaf, jax.ShapeDtypeStruct)
        return jnp.zeros(leaf.shape, leaf.dtype, device=leaf.sharding) if is_shape else leaf

    tree = OwnTree(jax.tree.map(as_array, like))
    only = None
    if step is None:
        fetch_checkpoint(folder.path)
    else:
        only = fetch_chosen(folder, step, "validation_loss")
    with closing(Checkpoints(folder.checkpoints, identity=folder.known_identity())) as checkpoints:
        try:
            _, arrays = checkpoints.restore(tree.abstract, warn, only, is_part=True)
        except OtherState as error:
            raise UserError(
                f"{error.cause_for_a_state}: give the tree of `record`, with None for the parts "
                "that you do not need"
            ) from None
    return tree.restored(arrays)


def _by_name(state: Tree) -> dict[str, Tree]:
    """Returns the leaves in their order, by names such as `state.0.layers.1.kernel`."""
    leaves = {}
    for path, leaf in jax.tree.leaves_with_path(state):
        name = ".".join(map(str, ["state", *names_of(path)]))
        if name in leaves:
            raise UserError(f"two leaves have the path {name}: rename a key with a dot or a slash")
        leaves[name] = leaf
    return leaves


def _check_untied(state: Tree) -> None:
    """Raises UserError for tied weights in a module of NNX. Its pytree would untie them."""
    for module in jax.tree.leaves(state, is_leaf=lambda node: isinstance(node, nnx.Module)):
        nodes = jax.tree.leaves_with_path(module, is_leaf=lambda x: isinstance(x, nnx.Variable))
        uses = Counter(id(node) for _, node in nodes if isinstance(node, nnx.Variable))
        for path in (path for path, node in nodes if uses[id(node)] > 1):
            raise UserError(
                f"{type(module).__name__}{jax.tree_util.keystr(path)} is shared between layers, "
                "which a pytree forgets: keep `nnx.state(model)` in the state, and restore it "
                "with `nnx.update`"
            )


def _is_stored(leaf: Tree) -> bool:
    return isinstance(leaf, NUMBERS) and np.size(leaf) > 0  # Orbax saves no empty array


def _numbers(leaf: Tree) -> Array:
    if not isinstance(leaf, jax.Array):
        return np.asarray(leaf)
    return jax.random.key_data(leaf) if is_key(leaf) else leaf


def _is_global(array: Array) -> bool:
    """Returns whether an array is one of all processes, which Orbax can save from its devices."""
    return isinstance(array, jax.Array) and (count() == 1 or not array.is_fully_addressable)


def _as_stored(leaf: Tree, like: jax.ShapeDtypeStruct | np.ndarray) -> Array:
    array = _numbers(leaf)
    if _is_global(array) and array.dtype == like.dtype:
        return array
    return np.array(to_host(array), like.dtype)  # a copy, since the loop may change it in place


def _described(leaf: Tree) -> _Leaf:
    array = _numbers(leaf)
    on_host = np.broadcast_to(np.zeros((), array.dtype), array.shape)  # takes no memory
    if isinstance(leaf, np.ndarray):
        return _Leaf(on_host, np.asarray)
    if not isinstance(leaf, jax.Array):
        kind = type(leaf)
        return _Leaf(on_host, lambda stored: kind(stored[()]))
    if is_key(leaf):
        numbers = _described(array)
        impl = jax.random.key_impl(leaf)
        return numbers._replace(
            revive=lambda stored: jax.random.wrap_key_data(numbers.revive(stored), impl=impl)
        )
    if leaf.weak_type and not leaf.shape:  # a strong float32 would widen the bfloat16 it meets
        return _Leaf(on_host, lambda stored: jnp.asarray(stored.item()))
    if not leaf.committed and len(leaf.devices()) == 1:
        return _Leaf(on_host, jnp.asarray)
    if not _is_global(leaf):
        return _Leaf(on_host, partial(jax.device_put, device=leaf.sharding))
    like = jax.ShapeDtypeStruct(leaf.shape, leaf.dtype, sharding=leaf.sharding)
    return _Leaf(like, lambda stored: stored)
