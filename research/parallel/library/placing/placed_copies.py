"""Places an argument only once if a step gets it again and again, as it does a teacher.

The step does not return such an argument, so the script's variable stays where it was. Its copy on
the mesh is kept until the script drops the original, or calls the step without it.
"""

import weakref
from collections import defaultdict
from collections.abc import Iterable, Sequence
from functools import partial
from typing import NamedTuple

import jax
import numpy as np
from jax.sharding import NamedSharding

from research.base import Tree
from research.hosts.group.log import warn_of_cost
from research.parallel.library.placing.tree_shardings import on_devices

LARGE_TRANSFER = 10**8
"""Bytes of NumPy arrays from which it is worth a warning that each call sends them again."""


class _Move(NamedTuple):
    """The transfer of one array in a call."""

    original_id: int
    sharding: NamedSharding
    repetition: int
    """An array that a call has twice gets two copies, because the step may donate one."""


class _Copy(NamedTuple):
    original: weakref.ref[jax.Array | np.ndarray]
    """A reference whose callback drops this copy, before another array can get the same `id`."""
    placed: jax.Array | None
    """The placed array, or None for a NumPy array, which may change in place."""


class PlacedCopies:
    """The copies that the last call of a step has made."""

    def __init__(self) -> None:
        self._copies: dict[_Move, _Copy] = {}

    def placed(
        self, leaves: Sequence[Tree], shardings: Iterable[NamedSharding | None]
    ) -> list[Tree]:
        """Returns the `leaves` of a call with these `shardings`. None leaves one as it is."""
        moves: dict[int, _Move] = {}
        repetitions: dict[int, int] = defaultdict(int)
        for position, (leaf, sharding) in enumerate(zip(leaves, shardings, strict=True)):
            if sharding is not None:
                moves[position] = _Move(id(leaf), sharding, repetitions[id(leaf)])
                repetitions[id(leaf)] += 1
        if self._copies:
            self._keep_only(moves, leaves)
        placed = [*leaves]
        for position, move in moves.items():
            placed[position] = self._copy_of(leaves[position], move)
        return placed

    def _keep_only(self, moves: dict[int, _Move], leaves: Sequence[Tree]) -> None:
        """Frees all other copies, and warns of NumPy arrays that come again."""
        for move in {*self._copies}.difference(moves.values()):
            self._copies.pop(move, None)
        repeated = (leaves[position] for position, move in moves.items() if move in self._copies)
        num_bytes = sum(leaf.nbytes for leaf in repeated if isinstance(leaf, np.ndarray))
        if num_bytes >= LARGE_TRANSFER:
            warn_of_cost(
                f"each call of the step sends the same {num_bytes / 1e9:.3g} GB of NumPy arrays to "
                "the devices: convert them once, with "
                '`jax.device_put(tree, jax.local_devices(backend="cpu")[0])`'
            )

    def _copy_of(self, leaf: Tree, move: _Move) -> jax.Array:
        known = self._copies.get(move)
        if known and known.placed is not None and not known.placed.is_deleted():
            return known.placed
        placed = on_devices(leaf, move.sharding)
        if isinstance(leaf, jax.Array | np.ndarray) and placed is not leaf:
            # The callback gets the dead reference, which serves as the default of `pop`.
            original = weakref.ref(leaf, partial(self._copies.pop, move))
            self._copies[move] = _Copy(original, placed if isinstance(leaf, jax.Array) else None)
        return placed
