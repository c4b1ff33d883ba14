"""Keeps what the leaves of a state do not say about it: its objects and their static fields.

A pytree forgets which of its nodes are one object. After `unflatten`, an actor and a critic with
one trunk would have two. So each checkpoint describes the objects of the recorded state:

    shared      places that hold the same object. They get one object again.
    in place    objects that the loop changes in place, such as NNX's modules. If the program still
                holds such an object, it is filled, so that every view of it sees the checkpoint.
    fields      static fields that the loop has set to other numbers or texts, as `eval()` does.
"""

import sys
import weakref
from collections.abc import Container, Iterator, Mapping
from contextlib import suppress
from itertools import combinations
from typing import NamedTuple

import jax
import numpy as np
from jax.tree_util import PyTreeDef

from research.base import Tree
from research.errors import UserError
from research.parallel.library.losses.objects import attributes_of, is_same
from research.run_folder.own_constants import Watch, is_plain, watches
from research.run_folder.storage.arrays.outline import one_level

ROOT = "state"

Fields = dict[str, dict[str, object]]
"""Values of static fields, by the place of their node and by their name."""


class Identities(NamedTuple):
    """The objects of a recorded state."""

    shared: dict[str, str]
    """The first place of each object, by its further places."""
    in_place: list[str]
    """The places that still hold the object that `restore_or` has returned."""


class _Node(NamedTuple):
    """A container in a pytree, without its children."""

    level: PyTreeDef
    """Its type and its static fields."""
    children: list[str]
    """The places of its children."""


class _Visit(NamedTuple):
    """A place in a pytree, such as `state.0.kernel`."""

    value: Tree
    node: _Node | None
    """None for a leaf."""


class OwnNodes:
    """The containers of the state that the user's function has created. It holds no leaf."""

    def __init__(self, state: Tree):
        """Raises UserError if the state contains itself."""
        visits = _visits(state)
        self._nodes = {place: visit.node for place, visit in visits.items() if visit.node}
        self._leaves = [place for place, visit in visits.items() if not visit.node]
        self._objects = _references(visits, among=visits)
        self._variables = _variables_in_containers(visits)
        """A model outside of the state may own them, as with `nnx.state(model, nnx.Param)`."""
        self.first = self.identities(state)
        """The objects of the created state."""
        self.watches: list[Watch] = []
        """The static fields that can change in place."""
        seen: set[int] = set()
        for place, node in self._nodes.items():
            self.watches += _watches_of_fields(place, visits[place].value, node, seen)

    def forget_unused(self) -> None:
        """Frees the variables that nothing else holds. They allow no weak references."""
        lone = {ROOT: object()}
        for place in [*self._variables]:
            if sys.getrefcount(self._variables[place]) <= sys.getrefcount(lone[ROOT]):
                del self._variables[place]

    def identities(self, state: Tree) -> Identities:
        """Returns which objects of `state` are shared, and which are still the first ones."""
        self.forget_unused()
        identities = Identities(shared={}, in_place=[])
        first_places: dict[int, str] = {}
        visits = _visits(state)
        for place, visit in visits.items():
            if not _is_mutable(visit):
                continue
            first_place = first_places.setdefault(id(visit.value), place)
            if first_place != place:
                identities.shared[place] = first_place
            elif self._object_at(place) is visit.value:
                identities.in_place.append(place)
        return identities

    def check_views(self, state: Tree) -> None:
        """Raises UserError if the loop changes arrays in place that overlap in memory."""
        visits = _visits(state)
        places = self.identities(state).in_place
        arrays = [place for place in places if isinstance(visits[place].value, np.ndarray)]
        for first, second in combinations(arrays, 2):
            if np.shares_memory(visits[first].value, visits[second].value):
                raise UserError(
                    f"{first} and {second} are views of the same memory, which a resume would "
                    "separate: keep only the whole array in the state, and slice it in the loop"
                )

    def changed_fields(self, state: Tree) -> Fields:
        """Returns the static fields of `state` that differ from those of the created state.

        Raises UserError for one that a checkpoint cannot bring back.
        """
        changed = {}
        visits = _visits(state)
        for place, first in self._nodes.items():
            if place not in visits:
                continue
            value, node = visits[place]
            # A list may stand for a tuple. The names of the leaves are compared elsewhere.
            if node is None or node.children != first.children or _kind(node) != _kind(first):
                continue
            if not is_same(node.level.node_data(), first.level.node_data()):
                restored = first.level.unflatten([visits[child].value for child in node.children])
                changed[place] = _fields_to_set(place, restored, value)
        return changed

    def build(self, leaves: list[Tree], identities: Identities, fields: Fields) -> Tree:
        """Returns the state with these `leaves`, in the objects that the `identities` describe."""
        leaf_at = dict(zip(self._leaves, leaves, strict=True))
        in_place = set(identities.in_place)
        built: dict[str, Tree] = {}  # by the first place of the object
        filled: set[int] = set()

        def build_at(place: str, original: Tree) -> Tree:
            """`original` is the created object at this place, if its parent is being filled."""
            first_place = identities.shared.get(place, place)
            if first_place in built:
                return built[first_place]
            if place in self._objects:
                original = self._object_at(place) if place in in_place else None
            elif original is None and place in in_place:
                original = self._variables.get(place)
            if id(original) in filled:  # the loop has separated what was one object at first
                original = None
            filled.add(id(original))
            if place in leaf_at:
                value = _filled_array(original, leaf_at[place])
            else:
                level, places = self._nodes[place]
                originals = [None] * len(places) if original is None else _children(original)
                children = list(map(build_at, places, originals))
                value = level.unflatten(children)
                _set_fields(value, fields.get(place, {}))
                value = _filled_node(original, value, children)
            built[first_place] = value
            return value

        state = build_at(ROOT, None)
        self._objects = _references(_visits(state), among=in_place)
        built.clear()  # `build_at` is in a cycle, which would hold the arrays
        leaf_at.clear()
        return state

    def _object_at(self, place: str) -> Tree:
        return self._objects[place]() if place in self._objects else self._variables.get(place)


def _visits(value: Tree, place: str = ROOT, parents: tuple[int, ...] = ()) -> dict[str, _Visit]:
    """Returns all nodes and leaves of a pytree by their places, in the order of `flatten`."""
    if id(value) in parents:
        raise UserError(
            f"{place} refers to an object that contains it, which a pytree cannot hold: remove "
            "this reference, or keep `nnx.state(model)` in the state"
        )
    children, level = _named_children(value)
    if level.node_data() is None:
        return {place: _Visit(value, None)}
    node = _Node(level, [f"{place}.{name}" for name in children])
    visits = {place: _Visit(value, node)}
    for child_place, child in zip(node.children, children.values(), strict=True):
        visits |= _visits(child, child_place, (*parents, id(value)))
    return visits


def _named_children(value: Tree) -> tuple[dict[str, Tree], PyTreeDef]:
    """Returns the children of a node by their names, and the structure that joins them."""
    pairs, level = one_level(value)
    children = {}
    for path, child in pairs:
        name = jax.tree_util.keystr(path, simple=True).replace(".", r"\.")
        children[name] = child
    return children, level


def _children(value: Tree) -> list[Tree]:
    children, _ = _named_children(value)
    return list(children.values())


def _kind(node: _Node) -> type | None:
    data = node.level.node_data()
    return data[0] if data else None


def _is_mutable(visit: _Visit) -> bool:
    if visit.node is None:
        return isinstance(visit.value, np.ndarray)
    return visit.value is not None and not isinstance(visit.value, tuple)


def _references(
    visits: Mapping[str, _Visit], among: Container[str]
) -> dict[str, weakref.ref[Tree]]:
    """Returns weak references to the objects that can change. Strong ones would hold arrays."""
    references = {}
    for place, visit in visits.items():
        if _is_mutable(visit) and place in among:
            with suppress(TypeError):  # a dict or a variable of NNX is found through its parent
                references[place] = weakref.ref(visit.value)
    return references


def _variables_in_containers(visits: Mapping[str, _Visit]) -> dict[str, Tree]:
    """Returns the boxes of single arrays that are in no module, each at its first place."""
    places: dict[int, str] = {}
    for parent, node in visits.values():
        if node is None or not isinstance(parent, Mapping | list | tuple):
            continue
        for place in node.children:
            child = visits[place].value
            if hasattr(type(child), "get_raw_value"):  # a variable of NNX
                places.setdefault(id(child), place)
    return {place: visits[place].value for place in places.values()}


def _watches_of_fields(place: str, value: Tree, node: _Node, seen: set[int]) -> Iterator[Watch]:
    if isinstance(value, dict | list | tuple | None):
        return
    names = {id(field): name for name, field in attributes_of(value).items()}

    def search(static: object) -> Iterator[Watch]:
        if id(static) in names:
            yield from watches(f"{place}.{names[id(static)]}", static, seen)
        elif isinstance(static, tuple):
            for part in static:
                yield from search(part)
        else:
            yield from watches(f"a static field in {place}", static, seen)

    yield from search(node.level.node_data())


def _fields_to_set(place: str, restored: Tree, recorded: Tree) -> dict[str, object]:
    """Returns the fields that turn a `restored` node into the `recorded` one."""
    before = attributes_of(restored)
    after = attributes_of(recorded)
    changed = [
        name for name in after if name not in before or not is_same(before[name], after[name])
    ]
    fields = {name: after[name] for name in changed if is_plain(after[name])}
    _set_fields(restored, fields)
    if is_same(one_level(restored)[1].node_data(), one_level(recorded)[1].node_data()):
        return fields
    lost = [name for name in changed if name not in fields and not name.startswith("_")]
    culprit = f"{place}.{lost[0]}" if lost else f"a static field in {place}"
    raise UserError(
        f"{culprit} has changed, but it is static, so a resume would undo that: keep what changes "
        "as a number in the state, as `optax.inject_hyperparams` does"
    )


def _set_fields(node: Tree, fields: Mapping[str, object]) -> None:
    for name, value in fields.items():
        try:
            setattr(node, name, value)
        except AttributeError:  # of a frozen dataclass
            object.__setattr__(node, name, value)


def _filled_array(original: Tree, leaf: Tree) -> Tree:
    """Returns the `original` array of NumPy with the values of `leaf`, or else `leaf`."""
    if not (isinstance(original, np.ndarray) and isinstance(leaf, np.ndarray)):
        return leaf
    if original is leaf or not original.flags.writeable or original.dtype != leaf.dtype:
        return leaf
    original[...] = leaf
    return original


def _filled_node(original: Tree, node: Tree, children: list[Tree]) -> Tree:
    """Returns the `original` object with the contents of `node`, or else `node`."""
    if original is None:
        return node
    if isinstance(original, dict):
        original.update(node)
    elif isinstance(original, list):
        original[:] = node
    for name, value in attributes_of(node).items():
        object.__setattr__(original, name, value)
    is_filled = list(map(id, _children(original))) == list(map(id, children))
    return original if is_filled else node
