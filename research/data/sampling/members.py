"""Training data of the members of an ensemble: a pure function of (seed, step, member).

all        every member trains on all examples, in its own random order (Lakshminarayanan, Pritzel
           and Blundell 2017, arXiv:1612.01474, §2.4)
bagging    every member trains on its own bootstrap sample (Breiman 1996, *Bagging Predictors*)
disjoint   every member trains on its own part of the examples, like machines that cannot share data

For PATE, one record must change only one member. So the hash of its unit of privacy can choose the
member, in place of a shuffle of all examples.

A batch has one row per member: [members, batch, ...]. With `all`, member 0 has the same batches as
a single model with the same seed.
"""

import hashlib
from collections.abc import Generator, Sequence
from functools import cached_property
from typing import Any, Literal

import numpy as np

from research.data.dataset import LabeledArrays
from research.data.privacy_units import mixed
from research.data.sampling.batches import PREFETCHED_STEPS, Batches, read_ahead
from research.data.source import Example, Source, map_arrays, split_first_axis
from research.errors import UserError

MemberData = Literal["all", "bagging", "disjoint"]


class MemberBatches:
    """The batches of all members. The interface is that of `Batches`."""

    def __init__(
        self,
        source: Source,
        members: int,
        batch: int,
        seed: int,
        member_data: MemberData = "all",
        hashes: np.ndarray | None = None,
    ):
        """`batch` is the number of examples per member and step. `hashes` of the examples' units
        decide the disjoint parts, if they are given.

        Raises UserError if a member has fewer examples.
        """
        self.source, self.batch, self.members = source, batch, members
        self._seed, self._member_data = seed, member_data
        self._parts: dict[int, np.ndarray] = {}  # by member, computed when first needed
        sizes = [len(source)] * members
        if member_data == "disjoint":
            sizes = [len(range(member, len(source), members)) for member in range(members)]
            if batch > min(sizes):
                raise UserError(
                    f"--data.batch {batch} is too large: with {members} disjoint parts of "
                    f"{len(source)} training examples, some members have only {min(sizes)}; use "
                    f"--data.batch {min(sizes)} or less, or fewer --algorithm.members"
                )
            if hashes is not None:
                self._parts = dict(enumerate(_parts_by_hash(hashes, members, batch, seed)))
                sizes = [len(part) for part in self._parts.values()]
        # `Batches` needs only the size of a part to shuffle it.
        parts: list[Any] = [range(size) for size in sizes]
        self._batches = [
            Batches(part, batch, member_seed(seed, member)) for member, part in enumerate(parts)
        ]

    @property
    def examples(self) -> int:
        """Number of examples per step, over all members."""
        return self.batch * self.members

    def examples_of(self, member: int) -> np.ndarray:
        """Returns the indexes of a member's training examples, int64 [examples], ascending.

        A bootstrap sample contains some examples several times.
        """
        if member not in self._parts:
            self._parts[member] = self._part(member)
        return self._parts[member]

    def shift(self, offset: int) -> None:
        """Adds `offset` to the positions of every member, as `Batches.shift` does."""
        for batches in self._batches:
            batches.shift(offset)

    def indexes(self, step: int) -> np.ndarray:
        """Returns the indexes of the examples in a step, ordered by member: int64 [members ·
        batch]."""
        return np.concatenate([self._indexes(member, step) for member in range(self.members)])

    def rows(self, step: int, rows: Sequence[int] | np.ndarray) -> Example:
        """Returns the batches of some members in `step`, [len(rows), batch, ...].

        `rows` are the numbers of the members.
        """
        if isinstance(self.source, LabeledArrays):  # never augmented, so one read is enough
            indexes = np.concatenate([self._indexes(int(member), step) for member in rows])
            return split_first_axis(self.source.rows(indexes), (len(rows), self.batch))
        all_rows = np.arange(self.batch)
        parts = [
            self._batches[member].read(self.source, self._indexes(member, step), step, all_rows)
            for member in map(int, rows)
        ]
        return map_arrays(lambda *arrays: np.stack(arrays), *parts)

    def iterate(self, start: int, rows: Sequence[int] | np.ndarray) -> Generator[Example]:
        """Yields the batches of the members `rows` in steps `start`, `start + 1`, ...

        Workers prefetch them.
        """
        rows = np.asarray(rows, np.int64)
        return read_ahead(lambda step: self.rows(step, rows), start, PREFETCHED_STEPS, self.source)

    def _indexes(self, member: int, step: int) -> np.ndarray:
        return self.examples_of(member)[self._batches[member].indexes(step)]

    def _part(self, member: int) -> np.ndarray:
        if self._member_data == "all":
            return self._examples
        if self._member_data == "disjoint":
            return np.sort(self._examples[member :: self.members])
        count, generator = len(self.source), _generator(member_seed(self._seed, member))
        return np.sort(generator.integers(count, size=count))

    @cached_property
    def _examples(self) -> np.ndarray:
        """Indexes of all examples, shuffled if the members have disjoint parts."""
        if self._member_data == "disjoint":
            return _generator(self._seed).permutation(len(self.source))
        return np.arange(len(self.source))


def _parts_by_hash(hashes: np.ndarray, members: int, batch: int, seed: int) -> list[np.ndarray]:
    """Returns the examples of each member. A part that is smaller than a batch is repeated."""
    owners = mixed(hashes, np.full(len(hashes), seed, np.uint64)) % np.uint64(members)
    parts = [np.flatnonzero(owners == member) for member in range(members)]
    if empty := sum(not len(part) for part in parts):
        raise UserError(
            f"each record chooses its member by itself, and {empty} of {members} members got none: "
            "use fewer --algorithm.members"
        )
    return [np.sort(np.resize(part, max(len(part), batch))) for part in parts]


def member_seed(seed: int, member: int) -> int:
    """Returns the seed of a member: `seed` for member 0, and unrelated seeds for the others."""
    if member == 0:
        return seed
    digest = hashlib.blake2b(f"{seed} member {member}".encode(), digest_size=7).digest()
    return int.from_bytes(digest, "little")


def _generator(seed: int) -> np.random.Generator:
    return np.random.Generator(np.random.Philox(seed))
