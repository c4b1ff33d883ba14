"""The inputs of the kernels of attention. Four records say which keys each query sees:

    Band         a causal mask or a window, whose hidden scores a kernel skips
    Documents    a number for each token; a query sees only the keys with its own number
    Mask         any other mask, as a formula of small arrays
    Gathered     the keys of other devices, in chunks of which causal queries see some

A device narrows a `Mask` or `Documents` to its own tokens, and only then computes an array.
"""

import dataclasses
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

Positions = jax.Array | None
"""The positions of some tokens (None: all). One beyond the end stands for the last token."""


class Band(NamedTuple):
    """A mask that depends only on the distance from a key to its query. It needs no array."""

    is_causal: bool = False
    window: int | None = None
    """Number of keys that a query sees, with its own (None: all earlier ones)."""

    def shows(self, distance: jax.Array) -> jax.Array:
        """Returns whether a causal band has the keys that are so far before their query."""
        is_earlier = distance >= 0
        return is_earlier if self.window is None else is_earlier & (distance < self.window)


class Form(NamedTuple):
    """The settings of a kernel."""

    scale: float
    band: Band = Band()
    cap: float | None = None
    """The soft cap: a score s becomes `cap · tanh(s / cap)`."""


@jax.tree_util.register_dataclass
@dataclass(frozen=True)
class Documents:
    """The documents of the queries and of the keys, int32 [batch or 1, tokens]. The tokens of a
    document need not be contiguous."""

    of_queries: jax.Array
    of_keys: jax.Array
    bound: int = field(metadata={"static": True})
    """All numbers are at least 0, and below this bound."""

    def at(self, rows: Positions, columns: Positions) -> "Documents":
        """Returns the documents of the queries at `rows`, and of the keys at `columns`."""
        of_queries = _taken(self.of_queries, rows, axis=1)
        return Documents(of_queries, _taken(self.of_keys, columns, axis=1), self.bound)

    def padded(self, added_queries: int, added_keys: int) -> "Documents":
        """Returns the documents with further tokens at the end, which form a new document."""
        of_queries, of_keys = (
            jnp.pad(numbers, ((0, 0), (0, added)), constant_values=self.bound)
            for numbers, added in ((self.of_queries, added_queries), (self.of_keys, added_keys))
        )
        return Documents(of_queries, of_keys, self.bound + 1)


@jax.tree_util.register_dataclass
@dataclass(frozen=True)
class Mask:
    """The array `formula(arrays)`, which is true for visible keys. The formula is elementwise."""

    arrays: Sequence[jax.Array]
    """Each is [batch or 1, 1, queries or 1, keys or 1]."""
    formula: Callable[[Sequence[jax.Array]], jax.Array] = field(metadata={"static": True})

    @classmethod
    def of(cls, array: jax.Array) -> "Mask":
        """Returns the mask that is this whole `array`."""
        return cls([array], _only)

    def at(self, rows: Positions, columns: Positions) -> "Mask":
        """Returns the mask of the queries at `rows`, and of the keys at `columns`."""
        arrays = [_taken(_taken(array, rows, axis=2), columns, axis=3) for array in self.arrays]
        return dataclasses.replace(self, arrays=arrays)

    def showing_all_to(self, queries: jax.Array) -> "Mask":
        """Returns the mask that hides nothing from some `queries`, bool [batch or 1, queries]."""
        formula = self.formula
        arrays = [*self.arrays, queries[:, None, :, None]]
        return Mask(arrays, lambda arrays: formula(arrays[:-1]) | arrays[-1])

    def array(self, num_queries: int, num_keys: int) -> jax.Array:
        """Returns the mask as bool [batch or 1, 1, queries, keys]."""
        visible = self.formula(self.arrays)
        return jnp.broadcast_to(visible, (len(visible), 1, num_queries, num_keys))


def _only(arrays: Sequence[jax.Array]) -> jax.Array:
    [array] = arrays
    return array


def _taken(array: jax.Array, positions: Positions, axis: int) -> jax.Array:
    if positions is None or array.shape[axis] == 1:
        return array
    return jnp.take(array, positions, axis=axis, mode="clip")


class Operands(NamedTuple):
    """The inputs of attention [batch, tokens, heads, features], or their gradients."""

    query: jax.Array
    key: jax.Array
    value: jax.Array


class Terms(NamedTuple):
    """The arrays besides queries, keys and values that a kernel may get."""

    mask: Mask | None = None
    documents: Documents | None = None
    bias: jax.Array | None = None
    """[1, heads, queries, keys], which is added to the scores."""
    sinks: jax.Array | None = None
    """[1, heads]: the score of a further key that all queries see, and whose value is zero."""

    def at(self, rows: Positions, columns: Positions) -> "Terms":
        """Returns the terms of the queries at `rows`, and of the keys at `columns`."""
        return self._replace(
            mask=self.mask and self.mask.at(rows, columns),
            documents=self.documents and self.documents.at(rows, columns),
        )


def zigzag_chunks(groups: int) -> np.ndarray:
    """Returns the numbers of an early and a late chunk for each of some `groups`, [groups, 2]."""
    return np.stack([np.arange(groups), 2 * groups - 1 - np.arange(groups)], axis=1)


class Gathered(NamedTuple):
    """All keys and values of a causal sequence, for a device that has two chunks of its tokens.

    Late queries see more keys. So the groups of devices have the `zigzag_chunks`, and each sees
    equally many chunks of the others. With 3 groups:

        own chunks      seen by the early one      seen by the late one, besides its own two
        0, 5                                       1, 4, 2, 3
        1, 4            0                          0, 2, 3
        2, 3            0, 1                       0, 1
    """

    key: jax.Array
    """[batch, tokens, heads, features], with the chunks of one group after another."""
    value: jax.Array
    terms: Terms
    """The mask or the documents of the device's queries and these keys."""
    chunks: jax.Array
    """The number of each of their chunks in the sequence."""
    group: jax.Array
    """The number of the device's group."""

    @classmethod
    def of(
        cls, key: jax.Array, value: jax.Array, terms: Terms, group: jax.Array, groups: int
    ) -> tuple["Gathered", Terms]:
        """Returns the record, and the terms of the device's own tokens, given those of all."""
        chunks = jnp.asarray(zigzag_chunks(groups).ravel(), jnp.int32)
        gathered = cls(key, value, Terms(), chunks, group)
        rows = gathered.positions(gathered.own_chunks)
        of_all_keys = Terms(terms.mask, terms.documents).at(rows, gathered.positions(chunks))
        return gathered._replace(terms=of_all_keys), terms.at(rows, rows)

    @property
    def size(self) -> int:
        """The number of tokens in a chunk."""
        return self.key.shape[1] // len(self.chunks)

    @property
    def own_chunks(self) -> jax.Array:
        return self.chunks.reshape(-1, 2)[self.group]

    def positions(self, chunks: jax.Array) -> jax.Array:
        """Returns the positions in the sequence of the tokens in some `chunks`."""
        return (chunks[:, None] * self.size + jnp.arange(self.size)).ravel()

    def pairs(self) -> tuple[jax.Array, jax.Array]:
        """Returns which chunk of queries, 0 or 1, sees which chunk of `key` from another group."""
        others = jnp.arange(len(self.chunks) // 2 - 1)
        is_earlier = others < self.group
        early_keys = 2 * jnp.where(is_earlier, others, others + 1)
        # The late queries see all early keys. An earlier group's are seen by the early queries too,
        # and a later group's late keys by the late queries.
        readers = jnp.concatenate([jnp.ones_like(others), jnp.where(is_earlier, 0, 1)])
        return readers, jnp.concatenate([early_keys, early_keys + ~is_earlier])

    def in_order(self, x: jax.Array) -> jax.Array:
        """Returns an array [batch, keys, ...] in the order of the sequence."""
        by_group = x.reshape(len(x), -1, 2, self.size, *x.shape[2:])
        return jnp.concatenate([by_group[:, :, 0], by_group[:, ::-1, 1]], axis=1).reshape(x.shape)
