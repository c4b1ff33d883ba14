"""Finds the last row of a file that sums up the others, as spreadsheets write it."""

import re
from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from research.data.readers.table import Table

WITHOUT_TOTALS = "a last row is left out, because it sums up the others"

_TOTAL = re.compile(r"(grand )?totals?:?|sum(me)?:?|gesamt\w*:?", re.IGNORECASE)
_MEAN = re.compile(r"average:?|mean:?", re.IGNORECASE)

ROUNDING = 1e-3
"""Relative error of a total. A spreadsheet adds its numbers before it rounds them for the file."""


def summary_word(values: Sequence[str]) -> str:
    """Returns the cell of a row that says `Total`, `Mean` or the like, or else an empty text."""
    first = next(filter(None, values), "")
    word = next((value for value in values if value.lower() == "total"), first)
    return word if _TOTAL.fullmatch(word) or _MEAN.fullmatch(word) else ""


def total_rows(table: Table, file_rows: Sequence[int], words: Sequence[str]) -> np.ndarray:
    """Returns whether each row ends a file and sums up that file's others, bool `[rows]`.

    A category may be called `Total` or `average` too, so the numbers must confirm a word. Without
    one of the `words`, two columns must have a sum.
    """
    numbers = [column.values for column in table.columns.values() if not column.is_text]
    is_total = np.zeros(len(table), bool)
    ends = np.cumsum(file_rows or [len(table)])
    for start, end in zip([0, *ends[:-1]], ends, strict=True):
        if end - start < 3:
            continue
        parts = [values[start:end] for values in numbers]
        has_word = any(map(_TOTAL.fullmatch, words))
        sums = sum(_ends_with_sum(part, terms=2 if has_word else 3) for part in parts)
        has_means = any(map(_MEAN.fullmatch, words)) and parts and all(map(_ends_with_mean, parts))
        is_total[end - 1] = sums >= (1 if has_word else 2) or has_means
    return is_total


def without_totals(table: Table, is_total: np.ndarray) -> Table:
    """Returns `table` without the rows that `total_rows` has found, and with a note on them."""
    if not is_total.any():
        return table
    table = table.without(is_total, "sum up the others")
    return replace(table, notes=(*table.notes, WITHOUT_TOTALS))


def _ends_with_sum(values: np.ndarray, terms: int) -> bool:
    others, last = values[:-1], values[-1]
    # With fewer `terms` other than 0, a sum is easily chance.
    if np.count_nonzero(np.nan_to_num(others)) < terms:
        return False
    is_telling = abs(last) > np.nanmax(abs(others))
    return bool(is_telling and np.isclose(last, np.nansum(others), rtol=ROUNDING, atol=0))


def _ends_with_mean(values: np.ndarray) -> bool:
    others, last = values[:-1][~np.isnan(values[:-1])], values[-1]
    if np.isnan(last) or not len(others):
        return False
    return bool(abs(last - others.mean()) <= 10 * ROUNDING * others.std())
