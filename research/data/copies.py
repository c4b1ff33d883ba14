"""Finds the examples that are copies of another one, so that a split can keep them together.

Equal examples are not always copies. In a table with three columns of yes and no, most rows are
equal by chance, and a model will meet them again. So an example counts as copied only if its values
are too rare, column by column, for another example to have them all.
"""

from collections.abc import Sequence

import numpy as np

from research.data.privacy_units import hashes_of, mixed

CHANCE = 0.01
"""Largest probability that another example equals a copied one by chance."""

TOLERATED = 0.01
"""Share of held-out examples that may be copies. It changes an accuracy by one point at most."""

EXAMINED_COLUMNS = 256
"""Number of an array's values in each example from which this probability is estimated."""


def originals_of(arrays: Sequence[np.ndarray]) -> np.ndarray:
    """Returns the index of each example's first copy, which is its own for most: `[examples]`.

    The `arrays` are `[examples, ...]`, and have numbers.
    """
    rows = [array.reshape(len(array), -1) for array in arrays]
    columns = [
        row[:, place]
        for row in rows
        for place in np.unique(np.linspace(0, row.shape[1], EXAMINED_COLUMNS, False, dtype=int))
        if row.shape[1]
    ]
    indexes = np.arange(len(rows[0]))

    # A hash of the examined columns is cheap, and rules out nearly all examples.
    hashes = np.zeros(len(indexes), np.uint64)
    for place, column in enumerate(columns):
        hashes += _hashes_of_values(place, column)
    _, distinct, groups, sizes = np.unique(
        hashes, return_index=True, return_inverse=True, return_counts=True
    )
    suspects = np.flatnonzero(sizes[groups] > 1)
    if not len(suspects):
        return indexes

    log_chance = np.full(len(suspects), np.log(len(distinct)))
    for place, column in enumerate(columns):
        values, counts = np.unique(column[distinct], return_counts=True)
        frequencies = counts / len(distinct)
        places = np.searchsorted(values, column[suspects]).clip(max=len(values) - 1)
        log_chance += np.log(frequencies[places])

        # That product is too small for columns that depend on each other. Chance then shows in the
        # examples that differ in only one column.
        without_column = hashes[distinct] - _hashes_of_values(place, column[distinct])
        neighbors = 1 - len(np.unique(without_column)) / len(distinct)
        if neighbors * np.sum(frequencies**2) > CHANCE:
            return indexes
    suspects = suspects[log_chance < np.log(CHANCE)]

    contents = hashes_of(b"".join(row[index].tobytes() for row in rows) for index in suspects)
    _, firsts, groups = np.unique(contents, return_index=True, return_inverse=True)
    indexes[suspects] = suspects[firsts[groups]]
    return indexes


def _hashes_of_values(place: int, column: np.ndarray) -> np.ndarray:
    bits = column.real.astype(np.float64).view(np.uint64)
    return mixed(np.full(len(column), place + 1, np.uint64), bits)
