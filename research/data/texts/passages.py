"""Finds the passages that two texts share, by rolling hashes (Rabin-Karp)."""

from collections.abc import Iterable
from functools import lru_cache

import numpy as np

SHORTEST_PASSAGE = 50
"""Minimum number of tokens in a passage. Shorter ones recur in any text."""
BASE = 0x9E3779B97F4A7C15


def part_size(width: int) -> int:
    """Returns the number of starts that are hashed at once, which is a multiple of `width`."""
    return width * (2**15 // width + 4)


@lru_cache(maxsize=2)
def _powers(exponent: int, count: int) -> np.ndarray:
    return np.full(count, pow(BASE, exponent, 2**64), np.uint64).cumprod()


def passage_hashes(tokens: np.ndarray, width: int, stride: int) -> np.ndarray:
    """Returns Σ_i token_i · BASE^i mod 2^64 for the passage at every `stride`-th token."""
    sums = np.append(np.uint64(0), (tokens.astype(np.uint64) * _powers(1, len(tokens))).cumsum())
    shifted = sums[width:] - sums[:-width]
    return shifted[::stride] * _powers(-1, len(tokens))[: len(shifted) : stride]


def candidates(parts: Iterable[np.ndarray], wanted: np.ndarray) -> np.ndarray:
    """Returns all hashes of the `parts` that are `wanted`, and a few others."""
    is_wanted = np.zeros(2**22, bool)  # by the first bits of a hash: faster than a search
    is_wanted[wanted >> 42] = True
    found = (hashes[is_wanted[(hashes >> 42).view(np.int64)]] for hashes in parts)
    return np.concatenate([np.zeros(0, np.uint64), *found])


def without_trained_passages(held_out: np.ndarray, trained: np.ndarray, context: int) -> np.ndarray:
    """Cuts the `held_out` tokens into passages, and joins those that occur nowhere in `trained`."""
    width = max(context, SHORTEST_PASSAGE)
    size = part_size(width)
    hashes = passage_hashes(held_out, width, stride=width)
    parts = (
        passage_hashes(trained[start : start + size + width - 1], width, stride=1)
        for start in range(0, len(trained), size)
    )
    is_trained = np.isin(hashes, candidates(parts, hashes))
    return np.delete(held_out, np.flatnonzero(is_trained.repeat(width)))
