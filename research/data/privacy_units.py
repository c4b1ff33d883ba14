"""Units of privacy: the person, document or other record that each training example comes from.

A private step samples whole units, and clips the mean gradient of up to k examples of each. This is
user-level sampling (Charles et al. 2024, *Fine-Tuning Large Language Models with User-Level
Differential Privacy*, arXiv:2407.07737). A unit adds one clipped vector, so the accounting is that
of DP-SGD with units in place of examples, for any k and any sizes of units.

A unit's hash depends on that unit alone. It decides the unit's split, its group in DP-FTRL, and
which of its examples a step takes. Hashes have 64 bits, and come from a record's own content.

A coupling is a way in which one record of a file changes training examples other than its own.
Differential privacy bounds the influence of one training example, or of one client. The bound
carries over to a record only if that record changes nothing else. Each loader lists its couplings
in `Dataset.couplings`, and a private run reports those that break its guarantee.
"""

import hashlib
import re
import unicodedata
from collections.abc import Iterable
from copy import copy
from dataclasses import dataclass
from typing import Any, NamedTuple, Self

import numpy as np

from research.data.source import Example, RowSource, Source, read_rows, split_first_axis, weighted

SIZES = "examples_of_unit"
"""Entry of a batch whose rows are units with several examples, `[units, k, ...]`. It has the number
of examples that are no padding, int32 `[units]`."""


@dataclass(frozen=True, eq=False)
class Units:
    """The unit that each training example belongs to."""

    name: str
    """Name of a unit, such as `person`. With `example`, every example is a unit by itself."""
    meaning: str
    """Meaning of a unit in the user's files, such as `all rows with one value of patient`."""
    hashes: np.ndarray
    """Hash of each training example's unit, uint64 `[examples]`."""

    @classmethod
    def of_persons(cls, column: str, hashes: np.ndarray) -> "Units":
        """Returns the units of the persons that a `column` or field names."""
        return cls("person", f"all records with one value of `{column}`", hashes)

    @property
    def digest(self) -> str:
        """SHA-256 (hexadecimal) of the name and the hashes."""
        return hashlib.sha256(self.name.encode() + self.hashes.astype("<u8").tobytes()).hexdigest()


def hashes_of_persons(names: Iterable[Any]) -> np.ndarray:
    """Returns the hash of each name or number, uint64.

    Spellings such as `Anna` and `anna `, or `7` and `7.0`, are one person. Joining two persons
    weakens no guarantee, but dividing one would.
    """
    names = list(map(str, names))
    numbers = {name: number for number, name in enumerate(dict.fromkeys(names))}
    plain = (unicodedata.normalize("NFKC", name).strip().casefold() for name in numbers)
    known = hashes_of(ascii(re.sub(r"^(-?\d+)[.,]0+$", r"\1", name)).encode() for name in plain)
    return known[np.fromiter(map(numbers.__getitem__, names), np.int64, len(names))]


def hashes_of_clients(names: Iterable[Any], owners: np.ndarray) -> np.ndarray:
    """Returns the hash of each record's client, uint64. Unlike its number in `owners`, it does not
    depend on other clients."""
    return hashes_of(ascii(str(name)).encode() for name in names)[owners]


def one_of_each(units: np.ndarray, contents: np.ndarray) -> np.ndarray:
    """Returns the index of one record of each unit, given the hashes of the records' `units` and
    `contents`. Estimates from these records have the sensitivity of a single record."""
    order = np.lexsort((mixed(contents, units), units))
    return np.sort(order[np.unique(units[order], return_index=True)[1]])


class UnitExamples(RowSource):
    """A source with a row for each unit. A row has `size` of the unit's examples, which differ from
    step to step if the unit has more."""

    def __init__(
        self, source: Source, hashes: np.ndarray, size: int, owners: np.ndarray | None = None
    ):
        """`hashes` has the unit of each example of `source`. Examples of different `owners` are in
        different units. With a `size` of 1, a row is a usual example."""
        self.source, self.size, self.step = source, size, 0
        keys = [hashes] if owners is None else [hashes, owners]
        self._order = np.lexsort(keys)
        is_new = np.any([np.diff(key[self._order]) != 0 for key in keys], axis=0)
        self._starts = np.flatnonzero(np.append(True, is_new))
        self._hashes = hashes[self.first_examples]
        self.sizes = np.diff(self._starts, append=len(hashes))
        """Number of examples of each unit, int64 `[units]`."""

    @property
    def first_examples(self) -> np.ndarray:
        """Index of the first example of each unit, int64 `[units]`."""
        return self._order[self._starts]

    @property
    def targets(self) -> np.ndarray:
        """The targets of step 0, `[units, size, ...]`, for the partitions of clients."""
        return self.source.targets[self._examples(np.arange(len(self)))]  # type: ignore[attr-defined]

    def at_step(self, step: int) -> Self:
        """Returns the source with the examples of another `step`."""
        other = copy(self)
        other.step = step
        return other

    def __len__(self) -> int:
        return len(self.sizes)

    def rows(self, indexes: np.ndarray) -> Example:
        """Returns units, `[units, size, ...]`. A smaller unit repeats its own examples, with
        `weights` of 0."""
        chosen = self._examples(indexes)
        examples = read_rows(self.source, chosen.ravel())
        if self.size == 1:
            return examples
        sizes = np.minimum(self.sizes[indexes], self.size).astype(np.int32)
        is_present = np.arange(self.size) < sizes[:, None]
        examples = weighted(examples, is_present.ravel().astype(np.float32))
        return split_first_axis(examples, chosen.shape) | {SIZES: sizes}

    def _examples(self, units: np.ndarray) -> np.ndarray:
        """Returns examples at equal distances from a random start, int64 `[units, size]`. So all
        examples of a unit are equally likely."""
        sizes = self.sizes[units][:, None]
        random = mixed(self._hashes[units], np.full(len(units), self.step, np.uint64))[:, None]
        start = (random % sizes.astype(np.uint64)).astype(np.int64)
        distances = np.arange(self.size) * np.maximum(sizes, self.size) // self.size
        return self._order[self._starts[units][:, None] + (start + distances) % sizes]


def mixed(hashes: np.ndarray, values: np.ndarray) -> np.ndarray:
    """Returns `hashes` combined with `values`, both uint64, by the finalizer of SplitMix64."""
    bits = hashes * np.uint64(0x9E3779B97F4A7C15) + values
    for shift, factor in ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB), (31, 1)):
        bits = (bits ^ (bits >> np.uint64(shift))) * np.uint64(factor)
    return bits


def hashes_of(contents: Iterable[bytes]) -> np.ndarray:
    """Returns 64 bits for each of the `contents`, uint64."""
    digests = b"".join(hashlib.blake2b(each, digest_size=8).digest() for each in contents)
    return np.frombuffer(digests, "<u8")


def numbered(contents: np.ndarray, owners: np.ndarray | None = None) -> np.ndarray:
    """Returns the hashes `contents`, each combined with the number of equal ones before it at the
    same one of the `owners`. One more record then adds one hash, and changes no other."""
    groups = contents if owners is None else mixed(contents, owners.astype(np.uint64))
    order = np.argsort(groups, kind="stable")
    numbers = np.empty(len(contents), np.uint64)
    numbers[order] = np.arange(len(order)) - np.searchsorted(groups[order], groups[order])
    return mixed(contents, numbers)


class Coupling(NamedTuple):
    """A step of preprocessing through which one record changes other examples, or a shape."""

    reason: str
    """Completes the sentence "ε does not hold, because ..."."""
    crosses_clients: bool = True
    """Whether a record also changes the examples of other natural clients."""

    def within_clients(self) -> "Coupling":
        """Returns the same step, taken by each natural client on its own records."""
        return self._replace(crosses_clients=False)


SCALING = Coupling("values are scaled with the mean and deviation of the private records")
CATEGORIES = Coupling("the categories of columns come from the private records")
CLASSES = Coupling("the classes come from the private records, and not from --data.classes")
CLASS_WEIGHTS = Coupling("balanced class weights are counted in the private records")
ESTIMATES = Coupling("the estimates in the schema protect single examples, and not clients")
SPLIT = Coupling("one more record changes the split into training and held-out examples")
OTHER_ESTIMATES = Coupling("the estimates in the schema were made for another unit of privacy")
SEVERAL_CLIENTS = Coupling("a person has records at several clients, or persons share a name")
SHUFFLED_CLIENTS = Coupling("the partition spreads each named client over several simulated ones")
MEMBERS = Coupling("one more record moves others to other members of the teacher")
OTHER_SPLIT = Coupling("the examples that get votes are not the teacher's validation examples")
SHARED_EXAMPLES = Coupling("the examples that get votes are training examples")
VOCABULARY = Coupling("the tokenizer is learned from the private text")
OVERLAP = Coupling("text examples overlap, so each token is in up to --data.context + 1 of them")
WINDOWS = Coupling("text examples are consecutive windows, which overlap and move with each token")
PACKING = Coupling("conversations are packed into shared examples, so one of them moves the others")
