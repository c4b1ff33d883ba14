"""Warns of columns that can be read, but probably do not mean what the user thinks."""

import re
from collections.abc import Iterator
from shlex import quote

import numpy as np

from research.data.similar_names import similar_names
from research.data.tables.reading import Reading
from research.data.tables.table import MISSING_VALUES, Column
from research.plain_text import quoted

MIN_ROWS = 20
"""Number of rows below which a pattern may be chance."""
OUTLIER = 1000
"""A number is an outlier if it is this many times as far from the others as they are apart."""

_QUANTITY = re.compile(r"[+-]?\d[\d.,]* ?([^\d\s.,][^\d]{0,9})")


def suspicions(name: str, column: Column, lines: np.ndarray, reading: Reading) -> Iterator[str]:
    """Yields sentences about a whole column."""
    options = reading.options
    is_input = name not in options.labels and name not in options.names
    if column.is_text:
        texts = set(column.values.tolist()) - {None}
        if sentence := similar_names(texts):
            yield f"column `{name}` has {sentence}"
        if not is_input and (markers := sorted(texts.intersection(MISSING_VALUES))):
            yield (
                f"{quoted(markers[0])} in column `{name}` is read as a name: if it means a missing "
                "value, empty these cells"
            )
        if name not in reading.stated and len(texts) > 2:
            units = {found and found[1] for found in map(_QUANTITY.fullmatch, texts)}
            if len(units) == 1 and None not in units:
                yield (
                    f"column `{name}` has categories such as {quoted(min(texts))}: if they are "
                    "quantities, remove their unit"
                )
        return
    is_known = ~column.missing
    values = column.values if is_known.all() else column.values[is_known]
    if not len(values):
        return
    low, high = values.min(), values.max()
    if 2**53 <= max(-low, high) < 2**64 and is_input:
        yield (
            f"column `{name}` has numbers of more than 15 digits, which are rounded: if they are "
            "identifiers, add it to --data.ignore or --data.categories"
        )
    elif len(values) >= MIN_ROWS and is_input and _numbers_rows(values, high - low):
        yield (
            f"column `{name}` seems only to number the rows, which can give away the target of a "
            f"sorted table: leave it out with --data.ignore {quote(name)}"
        )
    elif len(values) >= MIN_ROWS:
        first = [value for value in values[:MIN_ROWS] if low < value < high]
        if first and OUTLIER * np.ptp(first) >= high - low:
            return  # a few rows are already far enough apart
        for extreme in (low, high):
            others = values[values != extreme]
            if len(others) < 0.99 * len(values) - 1:
                continue
            spread = np.ptp(others)
            if 0 < OUTLIER * spread < high - low:
                line = lines[np.argmax(column.values == extreme)]
                yield (
                    f"column `{name}` has {extreme:.15g} in {reading.place} {line}, far from all "
                    "others, which then look alike: correct it, or add it to --data.missing-values"
                )


def _numbers_rows(values: np.ndarray, spread: float) -> bool:
    """Returns whether numbers are whole and different, and either in order or nearly gapless."""
    if spread < len(values) - 1 or (values[:MIN_ROWS] % 1).any() or (values % 1).any():
        return False
    steps = np.diff(values)
    if (steps > 0).all() or (steps < 0).all():
        return True
    return bool(spread < 3 * len(values) and np.diff(np.sort(values)).all())
