"""Converts a batch or a state that the user gives to a Stepper into what its compiled step takes.

Two pipeline schedules can store other layers in stacks of the same shape, so a state does not show
its order. `note_order` therefore remembers the arrays that users get, for `in_order_of`.
"""

from weakref import WeakValueDictionary

import jax
import numpy as np

from research.base import Tree
from research.errors import UserError
from research.optimizers.groups import name_of
from research.parallel.layer_stacks.rows import LayerOrder
from research.recipe import RunStep
from research.run_folder.storage.arrays.translation import Translation, Weights, by_path
from research.runs.loop.probe import by_name

_HANDED_OUT: dict[tuple[tuple[str, LayerOrder], ...], WeakValueDictionary[int, jax.Array]] = {}
"""For the orders of a pipeline's stacks, the arrays that users still hold, by their `id`."""


def placed_like(expected: Tree, given: Tree, kind: str) -> Tree:
    """Returns a `given` "batch" or "state" with the dtypes and shardings of `expected`. Raises
    UserError if its arrays have other names or shapes."""
    arrays = by_name(given)  # a checkpoint may return dicts in the place of named tuples
    needed = {name: list(np.shape(leaf)) for name, leaf in by_name(expected).items()}
    shapes = {name: list(np.shape(leaf)) for name, leaf in arrays.items()}
    original = "next_batch()" if kind == "batch" else "the state"
    for name in needed | shapes:
        if shapes.get(name) != needed.get(name):
            raise UserError(
                f"`{name}` of this {kind} is {shapes.get(name, 'absent')}, but must be "
                f"{needed.get(name, 'absent')} for the compiled step: change a copy of {original}"
            )

    def place(path: jax.tree_util.KeyPath, old: jax.Array) -> jax.Array | np.ndarray:
        new = arrays[name_of(path)]
        if not isinstance(new, jax.Array):
            new = np.asarray(new)
        elif new.is_deleted():
            raise UserError(f"this {kind} has an array that a `jit` has deleted: do not donate it")
        if isinstance(new, np.ndarray) and new.dtype.kind in "OSU":
            raise UserError(
                f"this {kind} has texts or objects, but needs {old.dtype}: convert them"
            )
        if jax.dtypes.issubdtype(old.dtype, np.integer) and new.dtype.kind == "f":
            raise UserError(
                f"this {kind} has floats where the step needs {old.dtype}: convert them"
            )
        if not hasattr(old, "sharding"):  # it stays on the host, as the states of clients can
            return np.asarray(new, old.dtype)
        return jax.device_put(new.astype(old.dtype), old.sharding)

    return jax.tree.map_with_path(place, expected)


def note_order(single: RunStep, state: Tree) -> None:
    """Remembers that the stacks of `state` are in the order of this step's stages."""
    arrays = _HANDED_OUT.setdefault(tuple(single.orders.items()), WeakValueDictionary())
    for leaf in jax.tree.leaves(state):
        if isinstance(leaf, jax.Array):
            arrays[id(leaf)] = leaf


def in_order_of(single: RunStep, placed: Tree, given: Tree) -> Tree:
    """Returns the state `placed` with its layers where this step's stages store them. It was
    made from `given`, whose arrays may come from Steppers with other schedules."""
    own_orders = tuple(single.orders.items())
    arrays = by_path(placed)
    originals = by_path(given)
    unknown = set(originals)  # the arrays that no Stepper has handed out
    ambiguous: set[str] = set()  # the stacks that the user holds in several orders
    for orders, handed_out in _HANDED_OUT.items():
        names = {name for name, array in originals.items() if handed_out.get(id(array)) is array}
        unknown -= names
        if orders == own_orders or not handed_out:
            continue
        ambiguous |= {f"parameters.{name}" for name, _ in (*orders, *own_orders)}
        if not names:
            continue
        stored = Weights.of(placed, dict(orders))
        translation = Translation(stored, placed, lambda: single.descriptions)
        if translation.misfits:
            raise UserError(
                f"`{translation.misfits[0]}` of this state has other layers than in "
                "this Stepper: give both the same number of blocks"
            )
        reordered = by_path(translation.read(names))
        arrays |= {name: reordered[name] for name in names}
    if unknown & ambiguous:
        raise UserError(
            "this state has copies of stacked layers, and your Steppers store these in different "
            "orders: assign the state of a Stepper as it is, and delete the other Stepper before "
            "you change it"
        )
    return jax.tree.unflatten(jax.tree.structure(placed), arrays.values())
