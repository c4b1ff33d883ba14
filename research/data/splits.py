"""Divides a user's examples into training, validation and test examples, and names their clients.

The user gives the training examples, and for validation and test either further examples or a share
of the training examples. A fixed shuffle draws the share. If the examples have clients, each client
gives its part of it. Copies of one example stay in one split.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np

from research.base.configuration import nearest
from research.data.copies import originals_of
from research.data.dataset import SPLITS, NaturalClients, split_by_permutation
from research.data.federated.clients import NOBODY
from research.data.files.finder import Leak
from research.data.privacy_units import numbered
from research.data.source import Example, Source, map_arrays, read_rows
from research.data.user_examples import (
    Selected,
    SequenceExamples,
    collect,
    count,
    fingerprint,
    is_sequence,
    leaves,
    sample,
    seeding,
    to_arrays,
    with_target_type,
)
from research.errors import UserError

KEEPS_COPIES = "some examples are copies of others, and are in the same split as those"
NONE_HELD_OUT = "the data are too few to hold any out"
COMPARED_EXAMPLES = 2**13
COMPARED_VALUES = 2**26
"""Largest source that is read whole before it is split."""


@dataclass(frozen=True, eq=False)
class Part:
    """Examples in memory or in a source, and their clients."""

    examples: Example | Source
    owners: np.ndarray | None = None
    """Number of the client that owns each example, int64 `[examples]`."""
    hashes: np.ndarray | None = None
    """Hash of each example's unit of privacy, uint64 `[examples]`."""

    def __len__(self) -> int:
        return count(self.examples) if isinstance(self.examples, dict) else len(self.examples)

    def select(self, indexes: np.ndarray) -> "Part":
        """Returns the examples at `indexes`."""
        owners = None if self.owners is None else self.owners[indexes]
        hashes = None if self.hashes is None else self.hashes[indexes]
        if isinstance(self.examples, dict):
            return Part(map_arrays(lambda array: array[indexes], self.examples), owners, hashes)
        return Part(Selected(self.examples, indexes), owners, hashes)


class Splits(NamedTuple):
    """The three splits of a data set."""

    train: Part
    validation: Part
    test: Part
    """The validation examples if there are no test examples."""
    clients: NaturalClients | None
    notes: tuple[str, ...] = ()


def split_examples(
    train: Any,
    validation: Any,
    test: Any,
    clients: Any = None,
    units: Callable[[Part], np.ndarray] | None = None,
) -> Splits:
    """Returns the splits of a user's examples.

    `train` has arrays (see `array_examples`), a source, or a dict with one of them for each client.
    `validation` and `test` have the same form, or are shares of the training examples.
    `clients` has the name or number of each training example's client. `units(part)` returns hashes
    that decide the splits, in place of a shuffle.

    Raises UserError if the examples have a wrong form, or are too few.
    """
    names: tuple[str, ...] = ()
    if is_by_client(train):
        names = tuple(map(str, train))
    part = _read(train, "train", names)
    if clients is not None:
        names, owners = number_clients(clients, len(part))
        part = Part(part.examples, owners)
    shares = {
        split: float(value)
        for split, value in (("validation", validation), ("test", test))
        if isinstance(value, int | float)
    }
    held_out = shares.get("validation", 0.0), shares.get("test", 0.0)
    indexes = draw_splits(len(part), part.owners, *held_out)
    notes: list[str] = []
    if units is None and any(held_out) and (arrays := _comparable(part)):
        indexes = draw_with_copies(arrays, part.owners, *held_out, notes)
    if units is not None:  # `draw_splits` has checked the shares
        part = Part(part.examples, part.owners, hashes := units(part))
        indexes = split_by_unit(hashes, *held_out, notes)
    parts = {split: part.select(chosen) for split, chosen in zip(SPLITS, indexes, strict=True)}
    for split, value in (("validation", validation), ("test", test)):
        if split not in shares:
            parts[split] = _read(value, split, names)
    if not len(parts["validation"]):
        raise UserError(
            "--data.validation is 0, but a run needs validation examples: use a share such as 0.1"
        )
    if not len(parts["test"]):
        parts["test"] = parts["validation"]
    natural = None
    if names:
        natural = NaturalClients(names, *(parts[split].owners for split in SPLITS))  # type: ignore
    return Splits(parts["train"], parts["validation"], parts["test"], natural, tuple(notes))


def _read(value: Any, where: str, clients: tuple[str, ...]) -> Part:
    """Returns the examples of one split. `clients` has the names of the clients, if there are
    any. Held-out examples that are not given by client are a central set, which nobody owns."""
    if is_by_client(value):
        if unknown := [name for name in map(str, value) if name not in clients]:
            raise UserError(
                f"{where} has the client {unknown[0]!r}, which has no training examples: "
                f"{nearest(unknown[0], list(clients))}"
            )
        parts = [_read(part, f"{where}[{name!r}]", ()) for name, part in value.items()]
        owners = np.repeat([clients.index(str(name)) for name in value], [len(p) for p in parts])
        return Part(_join([part.examples for part in parts], where), owners)
    value = collect(value, where)
    if is_sequence(value):
        part = Part(SequenceExamples(value, where))
    else:
        part = Part(with_target_type(to_arrays(value, where)))
    return Part(part.examples, np.full(len(part), NOBODY)) if clients else part


def is_by_client(value: Any) -> bool:
    """Returns whether `value` is a dict with the examples of each client."""
    return (
        isinstance(value, Mapping)
        and len(value) > 0
        and all(
            isinstance(part, tuple) or (isinstance(part, Mapping) and "targets" in part)
            for part in value.values()
        )
    )


def _join(parts: list[Any], where: str) -> Example:
    """Returns the examples of all clients together."""

    def join(first: np.ndarray, *others: np.ndarray) -> np.ndarray:
        for array in others:
            if array.shape[1:] != first.shape[1:]:
                raise UserError(
                    f"{where}: the examples of a client have shape {array.shape[1:]}, and those of "
                    f"another {first.shape[1:]}: all need the same shape"
                )
        return np.concatenate([first, *others])

    try:
        return map_arrays(join, *parts)
    except (KeyError, TypeError) as error:
        raise UserError(
            f"{where}: the examples of all clients need the same arrays, but {error} is missing"
        ) from error


def number_clients(clients: Any, examples: int) -> tuple[tuple[str, ...], np.ndarray]:
    """Returns the names of all clients, and the number of each example's client."""
    column = np.asarray(clients)
    if column.shape != (examples,):
        raise UserError(
            f"clients has shape {column.shape}, but must have one name or number for each of the "
            f"{examples} training examples"
        )
    names, owners = np.unique(column, return_inverse=True)
    return tuple(map(str, names)), owners.astype(np.int64)


def draw_splits(
    examples: int, owners: np.ndarray | None, validation: float, test: float
) -> list[np.ndarray]:
    """Returns the indexes of the training, validation and test examples, ascending.

    `validation` and `test` are shares of all examples. `owners` has the client of each example, if
    there are clients. Raises UserError if a split would be empty.
    """
    for option, share in (("--data.validation", validation), ("--data.test", test)):
        if not 0 <= share < 1:
            raise UserError(f"{option} must be 0 or more, and below 1, but is {share}")
        if share and not round(share * examples):
            raise UserError(
                f"{option} {share:g} of {examples} examples is less than one: use more examples or "
                "a larger share"
            )
    if round(validation * examples) + round(test * examples) >= examples:
        raise UserError(
            f"--data.validation {validation:g} and --data.test {test:g} leave none of {examples} "
            "examples for training: use smaller shares"
        )
    if owners is None:
        indexes = split_by_permutation(examples, validation, test)
    else:
        indexes = split_by_client(owners, validation, test)
    return [np.sort(split) for split in indexes]


def _comparable(part: Part) -> list[np.ndarray]:
    """Returns the arrays in which to look for copies, or none if a source is large or random."""
    source = part.examples
    if isinstance(source, dict):
        return [array for _, array in leaves(source)]
    if len(source) > COMPARED_EXAMPLES:
        return []
    with seeding(source):  # restores the generators with which a user's code augments
        known = sample(source)
        values = len(source) * sum(array[0].size for _, array in leaves(known))
        if values > COMPARED_VALUES or fingerprint(source, known).random:
            return []
        return [array for _, array in leaves(read_rows(source, np.arange(len(source))))]


def draw_with_copies(
    arrays: Sequence[np.ndarray],
    owners: np.ndarray | None,
    validation: float,
    test: float,
    notes: list[str],
) -> list[np.ndarray]:
    """Returns `draw_with_originals` for the examples in `arrays`, each `[examples, ...]`."""
    originals = originals_of(arrays) if validation or test else np.arange(len(arrays[0]))
    return draw_with_originals(originals, owners, validation, test, notes)


def draw_with_originals(
    originals: np.ndarray,
    owners: np.ndarray | None,
    validation: float,
    test: float,
    notes: list[str],
) -> list[np.ndarray]:
    """Returns the splits of `draw_splits`, unless they part the copies of an example.

    The shares are then those of the distinct examples, and `notes` gets a sentence. `originals`
    has the index of each example's first copy.
    """
    splits = draw_splits(len(originals), owners, validation, test)
    if all(np.isin(originals[split], split).all() for split in splits):
        return splits
    distinct = np.unique(originals)
    their_owners = None if owners is None else owners[distinct]
    try:
        splits = draw_splits(len(distinct), their_owners, validation, test)
    except UserError as error:
        raise UserError(f"only {len(distinct)} examples are distinct, and {error}") from None
    if KEEPS_COPIES not in notes:
        notes.append(KEEPS_COPIES)
    return [np.flatnonzero(np.isin(originals, distinct[split])) for split in splits]


def split_by_files(
    given: np.ndarray,
    validation: float,
    test: float,
    draw: Callable[[np.ndarray, float, float], list[np.ndarray]],
) -> list[np.ndarray]:
    """Returns the indexes of the training, validation and test examples.

    `given` has the number of each example's split, from the name of its file. A split without files
    gets its share of the training examples: `draw(indexes, validation, test)` splits these, and
    returns positions in `indexes`. Raises UserError if there are none.
    """
    train, *held_out = (np.flatnonzero(given == number) for number in range(len(SPLITS)))
    if len(given) and not len(train):
        raise UserError(
            "only the validation and test files have usable records: add training records, or "
            "train on all files with --data.file-splits False"
        )
    shares = (0.0 if len(own) else x for own, x in zip(held_out, (validation, test), strict=True))
    parts = [train[positions] for positions in draw(train, *shares)]
    return [parts[0], *(own if len(own) else x for own, x in zip(held_out, parts[1:], strict=True))]


def split_in_order(
    keys: np.ndarray, validation: float, test: float, option: str
) -> list[np.ndarray]:
    """Returns the indexes of the training, validation and test examples, ascending.

    The examples with the last `keys` are for the test, and those before them for validation. Equal
    keys stay together, so the shares are the nearest possible ones. Raises UserError if there are
    fewer different keys than splits. `option` is their source.
    """
    _, ranks, counts = np.unique(keys, return_inverse=True, return_counts=True)
    needed = 1 + (validation > 0) + (test > 0)
    if len(counts) < needed or validation + test >= 1:
        raise UserError(
            f"{option} has {len(counts)} different values, but --data.validation {validation:g} "
            f"and --data.test {test:g} need {needed} and must leave rows for training: use "
            "another column, or --data.test 0"
        )
    before = np.cumsum([0, *counts]) / len(keys)  # share of the examples before each key

    def cut(share: float, end: int, first: int) -> int:
        nearest = np.abs(before - (before[end] - share)).argmin()
        return int(np.clip(nearest, first, end - 1)) if share else end

    tested = cut(test, len(counts), needed - 1)
    chosen = np.digitize(ranks, [cut(validation, tested, 1), tested])
    return [np.flatnonzero(chosen == number) for number in range(len(SPLITS))]


def shared_persons(given: np.ndarray, persons: np.ndarray) -> tuple[np.ndarray, list[str]]:
    """Returns which training records have a person who is also in a held-out file, and a sentence.

    These records are left out, so that each person is in one split.
    """
    is_shared = (given == 0) & np.isin(persons, persons[given > 0])
    if not is_shared.any():
        return is_shared, []
    if is_shared.sum() == np.count_nonzero(given == 0):
        raise UserError(
            "each --data.person of the training files is also in a validation or test file, but "
            "must be in one split: add --data.file-splits False to split all records by person"
        )
    return is_shared, [
        f"{is_shared.sum():,} training records belong to persons of the validation or test files"
    ]


def split_by_content(
    contents: np.ndarray, validation: float, test: float, owners: np.ndarray | None = None
) -> list[np.ndarray]:
    """Returns the indexes of the training, validation and test examples, ascending.

    `contents` has a hash of each example, uint64 `[examples]`. It decides the example's split, so
    that adding or removing one example moves no other one. Equal examples of one of the `owners`
    are numbered, and so are spread over the splits. Raises UserError if a split would be empty.
    """
    splits = _split_by_hash(numbered(contents, owners), validation, test)
    if not len(splits[0]) or (validation and not len(splits[1])):
        raise UserError(
            f"--data.validation {validation:g} and --data.test {test:g} leave none of "
            f"{len(contents)} examples for training or for validation: use more examples, or other "
            "shares"
        )
    return splits


def split_by_unit(
    hashes: np.ndarray, validation: float, test: float, notes: list[str]
) -> list[np.ndarray]:
    """Returns the indexes of the training, validation and test examples, ascending.

    `hashes` has the hash of each example's unit, which alone decides its split. If no unit is held
    out for validation, a training unit serves for it too, and `notes` gets a `Leak`. Raises
    UserError if none is left for training.
    """
    train, held_out, tested = _split_by_hash(hashes, validation, test)
    if not len(train):
        raise UserError(
            f"all {len(np.unique(hashes))} units of privacy are held out for validation or the "
            "test: use more data, or hold out smaller shares"
        )
    if validation and not len(held_out):
        held_out = train[hashes[train] == hashes[train].min()]
        cause = f"{NONE_HELD_OUT}, so validation would use training examples"
        notes.append(Leak(f"{cause}: use more data, or a larger share for validation"))
    return [train, held_out, tested]


def _split_by_hash(hashes: np.ndarray, validation: float, test: float) -> list[np.ndarray]:
    places = hashes / 2.0**64
    chosen = np.where(places < validation, 1, np.where(places < validation + test, 2, 0))
    return [np.flatnonzero(chosen == number) for number in range(len(SPLITS))]


def split_by_client(
    owners: np.ndarray, validation: float, test: float
) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Returns the indexes of the training, validation and test examples.

    Every client gives its share of the validation and test examples, up to rounding.
    """
    order, _, _ = split_by_permutation(len(owners), 0.0, 0.0)
    order = order[np.argsort(owners[order], kind="stable")]  # the examples of a client in a row

    def take(order: np.ndarray, share: float) -> tuple[np.ndarray, np.ndarray]:
        steps = np.rint(np.arange(len(order) + 1) * share)
        taken = np.diff(steps) > 0
        return order[~taken], order[taken]

    order, held_out = take(order, validation)
    train, tested = take(order, test / (1 - validation))
    return train, held_out, tested
