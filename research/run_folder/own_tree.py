"""Turns the state of a user's own loop into named arrays for a checkpoint, and back.

A restored leaf is of the kind that the user's function has created:

    an array on a mesh            is read shard by shard, with today's sharding
    any other array or a number   is read on each host, and stays free to join any mesh
    a function or a text          is not stored, and comes from that function again

The arrays of all checkpoints have the dtypes of the created state. `Notes` beside them have what
else the loop has changed, such as a `best = 0` that has become 0.5. Any change that neither can
hold is refused in the step that makes it. They also have the random keys in which processes differ,
as with `pmap`. Any other array that is on no common mesh must be equal in all processes.
"""

import json
from collections.abc import Callable, Container, Mapping, Sequence
from contextlib import suppress
from functools import partial
from operator import attrgetter
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core.primitives import convert_element_type_p
from jax.tree_util import PyTreeDef

from research.base import Tree
from research.base.formats import Json
from research.base.step_calls import ReportingState
from research.errors import UserError
from research.hosts.group.consistency import first_difference
from research.hosts.group.log import inform, warn_of_failure
from research.hosts.group.processes import count, to_host
from research.migrations.own_loops import read_beside_arrays
from research.parallel.library.losses.objects import is_same
from research.parallel.library.losses.trees import names_of
from research.run_folder.own_constants import is_immutable, is_plain, watches
from research.run_folder.own_nodes import Fields, Identities, OwnNodes
from research.run_folder.own_position import of_all_processes, of_this_process
from research.run_folder.own_values import decoded, encoded
from research.run_folder.storage.arrays.outline import Outline, nesting_of
from research.run_folder.storage.arrays.translation import as_host_template, is_key
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.logs.kept_steps import Step, fetch_chosen
from research.run_folder.storage.remote_runs import fetch_checkpoint
from research.run_folder.storage.saving.checkpoint_reader import CheckpointReader, OtherState

Array = jax.Array | np.ndarray
NUMBERS = jax.Array | np.ndarray | np.generic | int | float | complex

COMPARISONS_PER_STEP = 200
"""Work that a step spends on constants. Larger ones are compared less often, and at each save."""


Reports = list[Callable[[Tree], Mapping[str, float]]]
"""The functions that return the metrics of the algorithms in a state."""


class Recorded(NamedTuple):
    """A state from which a run can go on."""

    state: Tree
    leaves: list[Tree]
    """NNX changes a tree in place, but these leaves stay those of their step."""
    names: list[str]
    fields: Fields
    reports: Reports

    def by_name(self) -> dict[str, Tree]:
        """Returns the leaves by their names."""
        return dict(zip(self.names, self.leaves, strict=True))


class Notes(NamedTuple):
    """The parts of a state that a checkpoint has besides its arrays."""

    identities: Identities
    fields: Fields
    values: dict[str, Tree]
    """Texts that have changed, and the scalars and weakly typed arrays whose type has changed."""
    dtypes: dict[str, str]
    """The dtypes of the arrays that are narrower than at first, and so were stored wider."""
    weak: Sequence[str] = ()
    """The arrays with a weak type, such as `jnp.full(3, 1.0)`, besides scalars."""
    keys: Mapping[str, list[np.ndarray]] = {}
    """The numbers of the random keys in which processes differ, for each process."""

    def to_json(self) -> Tree:
        """Returns the notes as a checkpoint has them."""
        return encoded(self._asdict() | {"identities": self.identities._asdict()}, "the state")

    @classmethod
    def from_json(cls, content: Tree) -> "Notes":
        """Returns the notes of `to_json`."""
        parts = decoded(content)
        return cls(**parts | {"identities": Identities(**parts["identities"])})


class _Leaf(NamedTuple):
    """An array or a number of the state, without its value."""

    like: jax.ShapeDtypeStruct | np.ndarray
    """The form in which it is read."""
    revive: Callable[[Tree], Tree]
    """Returns the user's leaf for what was read."""
    is_python: bool = False
    """Whether it is a number of Python, which has no precision of its own."""
    is_weak: bool = False
    """Whether it takes the dtype of what it meets. A `scan` lets such a carry change its dtype."""


class _Layout(NamedTuple):
    """A structure that was found to fit. Most steps have that of the step before."""

    structure: PyTreeDef
    names: list[str]
    fields: Fields
    constants: list[tuple[int, str]]
    """The position and the name of each leaf that is not stored."""
    positions: dict[tuple[int, ...], list[int]]
    """The positions of the stored leaves, by their shapes."""
    reports: Reports


class OwnTree:
    """The structure of a state. It holds none of its arrays."""

    def __init__(self, state: Tree):
        """Raises UserError if a checkpoint could not bring `state` back. It may have shapes."""
        self._nodes = OwnNodes(state)
        leaves = _by_name(state)
        self._names = list(leaves)
        self._stored = {name: _described(x) for name, x in leaves.items() if _is_stored(x)}
        self._static = {name: x for name, x in leaves.items() if name not in self._stored}
        self._watches = list(self._nodes.watches)
        seen: set[int] = set()
        for name, leaf in self._static.items():
            if not (callable(leaf) or is_immutable(leaf) or isinstance(leaf, NUMBERS)):
                raise UserError(
                    f"{name} is a {type(leaf).__name__}, which a checkpoint cannot hold: use a "
                    "pytree of arrays and numbers, and give other objects to `run.register`"
                )
            self._watches += watches(name, leaf, seen)
        if not self._stored:
            raise UserError("the state has no array: let the function of `restore_or` return it")
        self._watch_every = 1 + sum(watch.cost for watch in self._watches) // COMPARISONS_PER_STEP
        self._layout = self._new_layout(state, self._names, fields={})
        self.outline = encoded(_outline_of(state, leaves)._asdict(), "the state")
        """The `Outline`, as a checkpoint has it."""
        self._forms: list[object] = []  # of the last leaves that were found to fit

    # Restoring ----------------------------------------------------------------------------------

    @property
    def abstract(self) -> dict[str, jax.ShapeDtypeStruct | np.ndarray]:
        """The shape, dtype and sharding of each stored array."""
        return {name: leaf.like for name, leaf in self._stored.items()}

    def check_dtypes(
        self, step: int, stored: Mapping[str, np.dtype], may_round: bool = False
    ) -> None:
        """Raises UserError if this state cannot hold the `stored` arrays. Names other casts."""
        casts = []
        for name, like in self.abstract.items():
            if stored[name] == like.dtype:
                continue
            cast = f"{name} is {stored[name]} in checkpoint {step}, and {like.dtype} in this state"
            is_rounded = may_round and jnp.issubdtype(like.dtype, jnp.floating)
            if not (np.can_cast(stored[name], like.dtype) or is_rounded):
                raise UserError(
                    f"{cast}, which would lose digits: create it as {stored[name]}, and cast it "
                    "after the restore"
                )
            casts.append(cast)
        if casts:
            inform(f"{casts[0]}, so it is cast (arrays that are cast: {len(casts)})")

    def by_name(self, created: Tree) -> dict[str, Tree]:
        """Returns the leaves of the `created` state."""
        return dict(zip(self._names, jax.tree.leaves(created), strict=True))

    def first_numbers(self, created: Tree) -> dict[str, Array]:
        """Returns the stored leaves of the `created` state, except those that are only shapes."""
        leaves = self.by_name(created)
        return {n: _numbers(leaves[n]) for n in self._stored if isinstance(leaves[n], NUMBERS)}

    def forget_unused(self) -> None:
        """Frees the parts of the created state that the program does not hold."""
        self._nodes.forget_unused()

    def started(self, state: Tree) -> Tree:
        """Returns the created `state` in the same objects in which a resume would return it."""
        return self._nodes.build(jax.tree.leaves(state), self._nodes.first, fields={})

    def restored(self, arrays: dict[str, Array], notes: Notes | None) -> Tree:
        """Returns the user's tree. Empties `arrays`, so that no array exists twice."""
        if notes is None:  # format 10 has trained copies of all that was shared
            for place, first_place in list(self._nodes.first.shared.items())[:1]:
                inform(f"{place} stays a copy of {first_place}, as in the steps of this checkpoint")
            notes = Notes(Identities(shared={}, in_place=[]), fields={}, values={}, dtypes={})
        leaves = dict(self._static)
        for name, leaf in self._stored.items():
            array = arrays.pop(name)
            if name in notes.keys:
                array = of_this_process(notes.keys[name], f"random key {name}")
            leaves[name] = leaf.revive(array)
            if name in notes.dtypes:
                leaves[name] = leaves[name].astype(notes.dtypes[name])
        leaves |= notes.values
        leaves |= {name: _weakly_typed(leaves[name]) for name in notes.weak}
        ordered = [leaves[name] for name in self._names]
        return self._nodes.build(ordered, notes.identities, notes.fields)

    # Recording ----------------------------------------------------------------------------------

    def recorded(self, state: Tree, step: int) -> Recorded:
        """Returns the `state` of a step. Raises UserError if a resume could not bring it back."""
        flat = self._leaves_as_before(state) or self._checked_leaves(state)
        for position, name in self._layout.constants:
            if flat[position] is not self._static[name]:
                _check_constant(name, self._static[name], flat[position])
        if step % self._watch_every == 0:
            self._check_watches()
        return Recorded(state, flat, self._layout.names, self._layout.fields, self._layout.reports)

    def holds(self, recorded: Recorded, value: Tree) -> bool:
        """Returns whether a value is itself an array of the last recorded state."""
        positions = self._layout.positions.get(getattr(value, "shape", ()), ())
        return any(recorded.leaves[position] is value for position in positions)

    def _leaves_as_before(self, state: Tree) -> list[Tree] | None:
        """Returns the leaves of a state with the structure and the forms of the last one."""
        try:
            flat = self._layout.structure.flatten_up_to(state)  # thrice as fast as a comparison
        except ValueError:
            return None
        return flat if _forms_of(flat) == self._forms else None  # a new subtree has another type

    def _checked_leaves(self, state: Tree) -> list[Tree]:
        flat, structure = jax.tree.flatten(state)
        self._forms = []
        if not _is_equal(structure, self._layout.structure):
            self._layout = self._layout_of(state)
        leaves = dict(zip(self._layout.names, flat, strict=True))
        for name in self._stored:
            self._check_stored(name, leaves[name])
        self._forms = _forms_of(flat)
        return flat

    def check_first(self, recorded: Recorded) -> None:
        """Raises UserError for what is too slow to look for in each step. All processes call it."""
        self._nodes.check_views(recorded.state)
        self.arrays(recorded)

    def arrays(self, recorded: Recorded) -> dict[str, Array]:
        """Returns the arrays of a checkpoint. All processes call it."""
        self._check_watches()
        values = self._changed_values(recorded)
        leaves = recorded.by_name()
        arrays = {}
        for name, stored in self._stored.items():
            leaf = leaves[name]
            self._check_stored(name, leaf)  # the code after a `break` may have donated it
            if name in values and not np.can_cast(_numbers(leaf).dtype, stored.like.dtype):
                leaf = np.zeros(stored.like.shape, stored.like.dtype)  # the notes have its value
            arrays[name] = _as_stored(leaf, stored.like)
        on_hosts = {
            name: array
            for name, array in arrays.items()
            if isinstance(array, np.ndarray) and not _is_key_of_process(leaves[name])
        }
        texts = {name: json.dumps(encoded(x, name)) for name, x in values.items()}
        if difference := first_difference(on_hosts | texts):
            raise UserError(
                f"{difference}, but a checkpoint holds only one: give all processes the same "
                "seed, or make it an array on the mesh"
            )
        return arrays

    def numbers(self, recorded: Recorded) -> dict[str, Array]:
        """Returns the stored leaves as they are. `arrays` lacks the scalars that the notes have."""
        leaves = recorded.by_name()
        return {name: _numbers(leaves[name]) for name in self._stored}

    def notes(self, recorded: Recorded) -> Notes:
        """Returns what a checkpoint needs besides the `arrays`. All processes call it."""
        values = self._changed_values(recorded)
        leaves = recorded.by_name()
        dtypes = {}
        weak = []
        for name, stored in self._stored.items():
            if not stored.like.shape:
                continue
            dtype = _numbers(leaves[name]).dtype
            if dtype != stored.like.dtype and name not in values:
                dtypes[name] = str(dtype)
            if _is_weak(leaves[name]):
                weak.append(name)
        identities = self._nodes.identities(recorded.state)
        return Notes(identities, recorded.fields, values, dtypes, weak, _differing_keys(leaves))

    def _changed_values(self, recorded: Recorded) -> dict[str, Tree]:
        values = {}
        for name, leaf in recorded.by_name().items():
            if name in self._static:
                has_changed = is_plain(leaf) and not is_same(leaf, self._static[name])
            else:
                has_changed = _has_other_type(leaf, self._stored[name])
            if has_changed:
                values[name] = leaf
        return values

    def _layout_of(self, state: Tree) -> _Layout:
        leaves = _by_name(state)
        for name in self._names:
            if name not in leaves:
                raise UserError(
                    f"{name} is missing, so a resume would lack it: give `record` a state like "
                    "that of `restore_or`"
                )
        for name in leaves:
            if name not in self._stored and name not in self._static:
                raise UserError(
                    f"{name} is new, so a resume would lose it: let the function of `restore_or` "
                    "create it too, or give a list that grows to `run.register`"
                )
        return self._new_layout(state, list(leaves), self._nodes.changed_fields(state))

    def _new_layout(self, state: Tree, names: list[str], fields: Fields) -> _Layout:
        constants = [(place, name) for place, name in enumerate(names) if name in self._static]
        positions: dict[tuple[int, ...], list[int]] = {}
        for place, name in enumerate(names):
            if name in self._stored:
                positions.setdefault(self._stored[name].like.shape, []).append(place)
        nodes = jax.tree.leaves(state, is_leaf=lambda node: isinstance(node, ReportingState))
        reports = dict.fromkeys(node.report for node in nodes if isinstance(node, ReportingState))
        return _Layout(jax.tree.structure(state), names, fields, constants, positions, [*reports])

    def _check_stored(self, name: str, leaf: Tree) -> None:
        if not isinstance(leaf, NUMBERS):
            raise UserError(
                f"{name} has become a {type(leaf).__name__}, which a checkpoint cannot hold: keep "
                "it an array or a number"
            )
        if isinstance(leaf, jax.Array) and leaf.is_deleted():
            raise UserError(
                f"{name} was donated to a step, and is deleted: record the result of that step, or "
                "a copy from `jnp.copy`"
            )
        array = _numbers(leaf)
        stored = self._stored[name]
        like = stored.like
        has_room = not like.shape or stored.is_weak or np.can_cast(array.dtype, like.dtype)
        if array.shape != like.shape or not has_room:
            form = f"{array.dtype}{list(array.shape)}"
            raise UserError(
                f"{name} has changed from {like.dtype}{list(like.shape)} to {form}, so a resume "
                f"would lose its values: let the function of `restore_or` create it as {form}"
            )

    def _check_watches(self) -> None:
        for watch in self._watches:
            if watch.has_changed():
                raise UserError(
                    f"{watch.name} has changed in place, but it is no array of the state, so a "
                    "resume would undo that: give it to `run.register` instead"
                )


def read_own_state(folder: RunFolder, step: Step, like: Tree = None) -> Tree:
    """Returns the leaves of `like` from a checkpoint, or else all in their `Outline`.

    It takes no lock, and changes no file.
    """
    if not folder.is_of_own_loop:
        if like is not None:
            raise UserError(
                f"{folder.place} is a run of `train`: call `restore()` without a tree, or use its "
                "`model` or its `module`"
            )
        arrays, _ = _read(folder, step, tree=None)
        return Outline.from_names(arrays, root=None).filled(arrays)
    if like is None:
        return _in_outline(*_read(folder, step, tree=None))

    def as_array(leaf: Tree) -> Tree:
        is_shape = isinstance(leaf, jax.ShapeDtypeStruct)
        return jnp.zeros(leaf.shape, leaf.dtype, device=leaf.sharding) if is_shape else leaf

    tree = OwnTree(jax.tree.map(as_array, like))
    try:
        arrays, beside = _read(folder, step, tree)
    except OtherState as error:
        raise UserError(
            f"{error.cause_for_a_state}: give the tree of `record`, with None for the parts "
            "that you do not need, or no tree at all"
        ) from None
    if "state" not in beside:
        return tree.restored(arrays, notes=None)
    notes = Notes.from_json(beside["state"])
    identities = notes.identities._replace(in_place=[])  # `like` stays as it is
    _report_other_keys(notes, arrays)
    return tree.restored(arrays, notes._replace(identities=identities, dtypes={}, weak=(), keys={}))


def _read(folder: RunFolder, step: Step, tree: OwnTree | None) -> tuple[dict[str, Tree], Json]:
    """Returns the arrays of `tree` (None: all, in NumPy), and the JSON beside them."""
    only = None
    if step is None:
        fetch_checkpoint(folder.path)
    else:
        only = fetch_chosen(folder, step, folder.read("config")["run"].get("keep_best"))
    checkpoints = CheckpointReader(folder.checkpoints, folder.known_identity())
    if tree is None:
        number, arrays = checkpoints.restore(None, warn_of_failure, only, is_part=True)
    else:
        check_dtypes = partial(tree.check_dtypes, may_round=True)
        number, arrays = checkpoints.restore(
            tree.abstract, warn_of_failure, only, is_part=True, check_dtypes=check_dtypes
        )
    checkpoints.check_none_damaged(number)
    return arrays, read_beside_arrays(checkpoints.saved_position(number))


def _in_outline(arrays: dict[str, np.ndarray], beside: Json) -> Tree:
    """Returns the whole state of a checkpoint in plain containers."""
    if "outline" in beside:
        outline = Outline(**decoded(beside["outline"]))
    else:
        outline = Outline.from_names(arrays)
    values = {name: outline.revived(name, array) for name, array in arrays.items()}
    if "state" in beside:
        notes = Notes.from_json(beside["state"])
        _report_other_keys(notes, arrays)
        values |= {name: arrays[name].astype(dtype) for name, dtype in notes.dtypes.items()}
        values |= jax.device_get(notes.values)
    return outline.filled(values)


def _outline_of(state: Tree, leaves: Mapping[str, Tree]) -> Outline:
    constants = {}
    python_numbers = []
    key_impls = {}
    for name, leaf in leaves.items():
        if not _is_stored(leaf):
            if isinstance(leaf, Array):  # it is empty
                constants[name] = np.zeros(leaf.shape, _numbers(leaf).dtype)
            elif is_plain(leaf):
                constants[name] = leaf
        elif isinstance(leaf, jax.Array) and is_key(leaf):
            key_impls[name] = str(jax.random.key_impl(leaf))
        elif not isinstance(leaf, Array | np.generic | jax.ShapeDtypeStruct):
            python_numbers.append(name)
    return Outline(nesting_of(state, iter(leaves)), constants, python_numbers, key_impls)


def _report_other_keys(notes: Notes, read: Container[str]) -> None:
    if names := [name for name in notes.keys if name in read]:
        inform(f"each process has saved its own {', '.join(names)}: this is that of process 0")


def _by_name(state: Tree) -> dict[str, Tree]:
    """Returns the leaves in their order, by names such as `state.0.layers.1.kernel`."""
    leaves = {}
    for path, leaf in jax.tree.leaves_with_path(state):
        name = ".".join(map(str, ["state", *names_of(path)]))
        if name in leaves:
            raise UserError(f"two leaves have the path {name}: rename a key with a dot or a slash")
        leaves[name] = leaf
    return leaves


def _is_equal(first: PyTreeDef, second: PyTreeDef) -> bool:
    with suppress(ValueError):  # static fields that are arrays cannot be compared
        return first == second
    return False


def _forms_of(leaves: list[Tree]) -> list[object]:
    """Returns all that decides whether the leaves can be stored.

    Each step pays for this, so it loops over the few types, and leaves their arrays to `map`.
    """
    types: list[Tree] = list(map(type, leaves))
    is_uniform = types and types.count(types[0]) == len(types)
    distinct = types[:1] if is_uniform else dict.fromkeys(types)
    forms: list[object] = [types]
    for kind in distinct:
        is_of_jax = hasattr(kind, "is_deleted")
        if not (is_of_jax or issubclass(kind, np.ndarray)):
            continue
        arrays: list[Tree] = (
            leaves if len(distinct) == 1 else [x for x in leaves if type(x) is kind]
        )
        if is_of_jax:
            forms.append(sum(map(kind.is_deleted, arrays)))
            forms.append(list(map(attrgetter("aval"), arrays)))
        else:
            forms.append([(array.shape, array.dtype) for array in arrays])
    return forms


def _check_constant(name: str, first: Tree, leaf: Tree) -> None:
    if is_plain(leaf) or is_same(first, leaf):
        return
    if isinstance(leaf, NUMBERS) and isinstance(first, NUMBERS) and not np.size(leaf):
        return  # an empty array has no values to lose
    raise UserError(
        f"{name} has changed from {first!r:.40} to {leaf!r:.40}, which a resume would undo: keep "
        "what changes as arrays of fixed shapes, numbers or texts"
    )


def _has_other_type(leaf: Tree, stored: _Leaf) -> bool:
    """Returns whether a leaf would come back from the arrays as another kind of number than it is.

    That is true for a `0.0` that has become a float32, and for `jnp.full(3, 0)` with fractions.
    """
    dtype = _numbers(leaf).dtype
    first = stored.like.dtype
    if stored.like.shape:
        return not np.can_cast(dtype, first)
    if isinstance(leaf, jax.Array) and dtype != np.bool_ and _is_weak(leaf) != stored.is_weak:
        return True
    if dtype == first:
        return False
    return not (stored.is_python and dtype.kind == first.kind and np.can_cast(dtype, first))


def _is_weak(leaf: Tree) -> bool:
    return isinstance(leaf, jax.Array) and jax.typeof(leaf).weak_type


def _weakly_typed(array: Array) -> jax.Array:
    return convert_element_type_p.bind(array, new_dtype=array.dtype, weak_type=True, sharding=None)


def _is_key_of_process(leaf: Tree) -> bool:
    """Returns whether a leaf has random keys, typed or from `PRNGKey`, of one of many processes."""
    if count() == 1 or not isinstance(leaf, Array) or _is_global(leaf):
        return False
    is_typed = isinstance(leaf, jax.Array) and is_key(leaf)
    # The keys of threefry have two numbers, and those of `rbg` four.
    return is_typed or (leaf.dtype == np.uint32 and leaf.shape[-1:] in [(2,), (4,)])


def _differing_keys(leaves: Mapping[str, Tree]) -> dict[str, list[np.ndarray]]:
    """Returns the `keys` of the notes. All processes call it."""
    own = {
        name: encoded(np.asarray(_numbers(leaf)), name)
        for name, leaf in leaves.items()
        if _is_key_of_process(leaf)
    }
    everyones = of_all_processes(own)
    differing = [name for name in own if any(other[name] != own[name] for other in everyones)]
    return {name: [decoded(of_process[name]) for of_process in everyones] for name in differing}


def _is_stored(leaf: Tree) -> bool:
    is_numeric = isinstance(leaf, NUMBERS | jax.ShapeDtypeStruct)
    return is_numeric and np.size(leaf) > 0  # Orbax saves no empty array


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
    if isinstance(leaf, jax.ShapeDtypeStruct):
        return _described_shape(leaf)
    if not isinstance(leaf, jax.Array):
        on_host = as_host_template(np.asarray(leaf))
        if isinstance(leaf, np.ndarray):
            return _Leaf(on_host, np.asarray)
        kind = type(leaf)
        is_python = not isinstance(leaf, np.generic)
        return _Leaf(on_host, lambda stored: kind(stored[()]), is_python, is_weak=is_python)
    if is_key(leaf):
        numbers = _described(_numbers(leaf))
        impl = jax.random.key_impl(leaf)
        return numbers._replace(
            revive=lambda stored: jax.random.wrap_key_data(numbers.revive(stored), impl=impl)
        )
    is_free = not leaf.committed and len(leaf.devices()) == 1
    sharding = None if is_free else leaf.sharding
    return _described_shape(
        jax.ShapeDtypeStruct(leaf.shape, leaf.dtype, sharding=sharding, weak_type=leaf.weak_type)
    )


def _described_shape(array: jax.ShapeDtypeStruct) -> _Leaf:
    """Describes an array of JAX. One without a sharding is free to join any mesh."""
    on_host = as_host_template(array)
    is_weak = array.weak_type
    if is_weak and not array.shape:  # a strong float32 would widen the bfloat16 it meets
        return _Leaf(on_host, lambda stored: jnp.asarray(stored.item()), is_weak=True)
    if array.sharding is None:
        return _Leaf(on_host, jnp.asarray, is_weak=is_weak)
    if count() > 1 and array.sharding.is_fully_addressable:
        return _Leaf(on_host, partial(jax.device_put, device=array.sharding), is_weak=is_weak)
    like = jax.ShapeDtypeStruct(array.shape, array.dtype, sharding=array.sharding)
    return _Leaf(like, lambda stored: stored, is_weak=is_weak)
