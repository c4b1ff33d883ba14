"""A user's pytrees as settings of a run, and examples that are such a tree.

A run stores a tree's *form* and its arrays. For dicts, tuples and lists, the form is a text that
describes the structure. Nothing is pickled, so with other classes it only names a structure, which
a process knows once it has been given such a tree.
"""

import hashlib
import json
import re
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import count

import jax
import numpy as np
from jax.tree_util import PyTreeDef
from numpy.typing import ArrayLike

from research.base import Tree
from research.base.configuration import PositiveInt, adapter
from research.base.plain_text import listed
from research.data.arrays import InMemory
from research.data.dataset import Dataset, NaturalClients, dataset_of_splits
from research.data.federated.clients import NOBODY
from research.data.own_dataset import PERSONS
from research.data.privacy_units import Units, hashes_of_persons
from research.data.source import Example
from research.data.user_examples import ArrayExamples, specification_of
from research.errors import UserError
from research.parallel.library.losses.trees import names_of
from research.parallel.spmd.layout import path_text

# Forms --------------------------------------------------------------------------------------------

_STRUCTURES: dict[str, PyTreeDef] = {}
"""The structures with classes that this process has seen, by their forms. They hold no weights."""


def form_of(tree: Tree) -> str:
    """Returns the text from which `structure_of` restores the structure of `tree`."""
    structure: Tree = jax.tree.structure(tree)
    described = _described(tree)
    if jax.tree.structure(_skeleton(described)) == structure:
        return json.dumps(described)
    text = re.sub(r" at 0x[0-9a-f]+", "", str(structure))
    digest = hashlib.sha256(text.encode()).hexdigest()[:12]
    # Structures that differ only in a lambda have the same text.
    forms = (f"<{type(tree).__name__} {digest}-{number}>" for number in count())
    return next(form for form in forms if _STRUCTURES.setdefault(form, structure) == structure)


def structure_of(form: str) -> PyTreeDef:
    """Inverts `form_of`. Raises UserError for classes that this process has not been given."""
    if not form.startswith("<"):
        return jax.tree.structure(_skeleton(json.loads(form)))
    if form not in _STRUCTURES:
        raise UserError(
            f"this run was given a tree of the class {form[1:].split()[0]}, which a folder cannot "
            "store: first repeat its call of `Experiment.from_loss`; new runs need no such call if "
            "functions create their models, and their batches are dicts or tuples"
        )
    return _STRUCTURES[form]


def _described(tree: Tree) -> Tree:
    if type(tree) is dict:
        return {str(key): _described(tree[key]) for key in sorted(tree)}
    if type(tree) in (tuple, list):
        return [type(tree).__name__, *map(_described, tree)]
    return None if tree is None else "array"


def _skeleton(described: Tree) -> Tree:
    if isinstance(described, dict):
        return {key: _skeleton(part) for key, part in described.items()}
    if isinstance(described, list):
        kind, *parts = described
        return (tuple if kind == "tuple" else list)(map(_skeleton, parts))
    return described


# Examples -----------------------------------------------------------------------------------------


def _names(structure: PyTreeDef) -> list[str]:
    leaves = jax.tree.leaves_with_path(structure.unflatten(range(structure.num_leaves)))
    return [path_text(("batch", *names_of(path))) for path, _ in leaves]


def as_examples(tree: Tree, form: str, where: str, like: Example | None = None) -> Example:
    """Returns a user's `tree` of arrays [examples, ...] as the examples of a run.

    Raises UserError, which calls it `where`, unless it has this `form`, and the shapes and kinds of
    numbers of the examples `like`.
    """
    expected: Tree = structure_of(form)
    leaves, structure = jax.tree.flatten(tree)
    if structure != expected:
        raise UserError(
            f"{where} is {str(structure)[10:-1]:.100}, but must be {str(expected)[10:-1]:.100}, "
            "with an array at each *: give it the structure of the examples of `from_loss`"
        )
    arrays = {}
    for name, leaf in zip(_names(structure), leaves, strict=True):
        model = like["inputs"][name] if like else None
        arrays[name] = _checked_array(leaf, f"`{name}` of {where}", model)
    sizes = {len(array) for array in arrays.values()}
    if len(sizes) != 1:
        shapes = listed([f"{name} {[*array.shape]}" for name, array in arrays.items()], 5)
        raise UserError(
            f"{where} has {shapes or 'no arrays'}: give all its arrays the same number of rows"
        )
    return {"inputs": arrays}


def _checked_array(leaf: Tree, where: str, like: np.ndarray | None) -> np.ndarray:
    dtype = getattr(leaf, "dtype", type(leaf).__name__)
    if not (isinstance(dtype, np.dtype) and dtype.kind in "biuf" and leaf.ndim):
        raise UserError(
            f"{where} is {dtype}{[*getattr(leaf, 'shape', ())]}, but must be a NumPy or JAX array "
            "[examples, ...] of float32, integers or booleans: convert it, or keep it out of the "
            "batch"
        )
    if not getattr(leaf, "is_fully_addressable", True):
        raise UserError(f"{where} is sharded over hosts: give every process the whole array")
    array = np.asarray(leaf)
    converted = array.astype(
        jax.dtypes.canonicalize_dtype(dtype) if like is None else like.dtype, copy=False
    )
    shape = array.shape[1:] if like is None else like.shape[1:]
    if array.shape[1:] != shape or (dtype.kind == "f") != (converted.dtype.kind == "f"):
        raise UserError(
            f"an example in {where} is {dtype}{[*array.shape[1:]]}, but must be "
            f"{converted.dtype}{[*shape]} as in `from_loss`: pad or convert it"
        )
    if dtype.kind != "f" and converted is not array and (converted != array).any():
        raise UserError(f"{where} has integers beyond {converted.dtype}: use smaller ones")
    return converted


def as_tree(examples: Example, form: str) -> Tree:
    """Inverts `as_examples`."""
    structure = structure_of(form)
    return structure.unflatten([examples["inputs"][name] for name in _names(structure)])


def joined(parts: Sequence[Example], where: str) -> Example:
    """Returns the examples of all `parts`, one after another. Raises UserError for none."""
    if not any(len(ArrayExamples(part)) for part in parts):
        raise UserError(f"there are no examples in {where}: give arrays with at least one row")
    return jax.tree.map(lambda *arrays: np.concatenate(arrays), *parts)


@adapter
@dataclass(frozen=True)
class TreeData:
    """The examples of `Experiment.from_loss`. Nothing is scaled, held out, or taken for a label."""

    train: InMemory
    """The `examples`, and the `sizes` of their clients."""
    validation: InMemory | None
    """The same for evaluations (None: the training examples). Without `sizes`, no client owns
    them."""
    has_clients: bool
    """Whether the user has divided the examples among clients."""
    batch: PositiveInt
    """Global batch size: the number of examples in one step, on all devices together. Federated
    clients and ensemble members each get a batch of this size."""
    persons: InMemory | None = None
    """The `hashes` of the persons of the training examples (None: each example is a unit)."""

    @classmethod
    def of(
        cls,
        train: Sequence[Tree],
        validation: Sequence[Tree] | None,
        has_clients: bool,
        central: Tree = None,
        persons: Sequence[ArrayLike] | None = None,
    ) -> "TreeData":
        """Returns the data for a tree of each client. A batch has the size of the largest one.
        `central` are held-out examples of no client, in the place of `validation`."""
        form = form_of(train[0])
        first = as_examples(train[0], form, "client 0" if has_clients else "`examples`")

        def kept(trees: Sequence[Tree], split: str) -> InMemory:
            parts = [
                as_examples(tree, form, f"{split} of client {n}" if has_clients else split, first)
                for n, tree in enumerate(trees)
            ]
            sizes = np.array([len(ArrayExamples(part)) for part in parts])
            return InMemory.of({"examples": joined(parts, split), "sizes": sizes})

        examples = kept(train, "the data")
        sizes = examples.value["sizes"]
        held_out = None if validation is None else kept(validation, "`validation`")
        if central is not None:
            copied = joined([as_examples(central, form, "`validation`", first)], "`validation`")
            held_out = InMemory.of({"examples": copied})
        units = None if persons is None else _hashed(persons, sizes, has_clients)
        return cls(examples, held_out, has_clients, int(sizes.max()), units)

    def load(self) -> Dataset:
        """Returns the examples as a data set."""
        splits = self.train, self.validation or self.train
        values = [split.value for split in splits]
        train, validation = (ArrayExamples(value["examples"]) for value in values)
        notes: tuple[str, ...] = ()
        if self.validation is None:
            validation = train
        clients = None
        if self.has_clients:
            numbers = np.arange(len(values[0]["sizes"]))
            of_train = np.repeat(numbers, values[0]["sizes"])
            of_validation = np.full(len(validation), NOBODY)
            if "sizes" in values[1]:
                of_validation = np.repeat(numbers, values[1]["sizes"])
            else:
                notes = ("`validation` belongs to no client, so only the server's model is scored",)
            names = tuple(map(str, numbers))
            clients = NaturalClients(names, of_train, of_validation, of_validation)
        units = None
        digests = [split.digest for split in splits]
        if self.persons is not None:
            units = Units.of_persons(PERSONS, self.persons.value["hashes"])
            digests.append(units.digest)
        return dataset_of_splits(
            "arrays",
            [train, validation],
            specification_of(train[0], classes=None),
            hashlib.sha256("".join(digests).encode()).hexdigest(),
            has_held_out=self.validation is not None,
            clients=clients,
            notes=notes,
            units=units,
        )


def _hashed(persons: Sequence[ArrayLike], sizes: np.ndarray, has_clients: bool) -> InMemory:
    """Returns the hashes of each client's `persons`, so that no run folder keeps their names.
    Raises UserError unless each example has one."""
    hashes = []
    for client, (given, size) in enumerate(zip(persons, sizes, strict=True)):
        where = f"`persons` of client {client}" if has_clients else "`persons`"
        names = np.asarray(given, object)
        if names.shape != (size,):
            raise UserError(
                f"{where} has the shape {[*names.shape]}, but there are {size} examples: give one "
                "name or number for each"
            )
        hashes.append(hashes_of_persons(names))
    return InMemory.of({"hashes": np.concatenate(hashes)})
