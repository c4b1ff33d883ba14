"""Checks the cells of a file against each other, and decides what they mean together.

It reports cells that contradict the others. It also warns of columns that can be read, but probably
do not mean what the user thinks.
"""

import re
from collections.abc import Iterator, Sequence
from shlex import join, quote
from typing import Any

import numpy as np

from research.base.plain_text import quoted, similar_names
from research.data.files.finder import Undecided
from research.data.readers.columns import (
    MAX_NUMBER,
    MAX_WORDS,
    ODD_SHARE,
    ColumnReader,
    Seen,
    describe,
)
from research.data.readers.interface import Reading
from research.data.readers.table import (
    MISSING_VALUES,
    NAMES_ROWS,
    SEEMS_TO_NUMBER,
    Column,
    Fix,
    ReadOptions,
    parse_number,
)
from research.data.schema.dates import has_dates

MANY_DOUBTS = 10
"""Number of cells such as `1,234` whose meaning a single other cell may not decide."""

Evidence = dict[str, list[tuple[ColumnReader, Seen]]]
"""The cells with each mark."""


def check_cells(column: ColumnReader, reading: Reading) -> None:
    """Reports texts among numbers, numbers among texts, infinite numbers, and unequal units."""

    def report(kind: str, seen: Seen, what: str, fix: str) -> None:
        sentence = f"column `{column.name}` has {what} {quoted(seen.text)}: {fix}"
        reading.problem((column.name, kind), seen.line, sentence, seen.count)
        words = tuple(column.words)
        # A command line takes `--` for an option.
        are_marks = 0 < len(words) <= MAX_WORDS and not any(re.search(r"\d|^-.", w) for w in words)
        if kind in ("mixed", "huge") and are_marks:
            reading.fixes.append(Fix("missing_values", words, column.name))
        else:
            option = "categories" if kind == "mixed" else "ignore"
            reading.fixes.append(Fix(option, (column.name,), column.name))

    as_category = "add the column to --data.categories"
    as_missing = "correct it, or add it to --data.missing-values"
    if column.is_text:
        if bare := column.seen.get(("bare", "")):
            example = quoted(column.seen["text", ""].text)
            what = f"texts such as {example}, but here the number"
            fix = "add such texts to --data.missing-values, leave the column out with --data.ignore"
            report("mixed", bare, what, f"{fix}, or {as_category}")
        return
    if text := column.seen.get(("text", "")):
        fix = "correct it" if column.format else f"{as_missing}, or the column to --data.categories"
        report("mixed", text, "numbers, but here", fix)
    if huge := column.seen.get(("huge", "")):
        report("huge", huge, f"a number beyond ±{MAX_NUMBER:.1e}, namely", as_missing)
    units = column.marks("unit")
    named = sorted(filter(None, units), key=lambda unit: -units[unit].count)
    usual = named[0] if named else ""
    if column.format is not None and (column.format.unit or usual in ("%", "‰")):
        usual = column.format.unit
    for unit in (unit for unit in named if unit != usual):
        what = f"numbers in {usual}" if usual else "numbers without a unit"
        report(f"unit {unit}", units[unit], f"{what}, but here", "convert it")
    if column.format is not None and usual and not column.format.unit:
        # Another currency may come with other separators.
        for seen in () if reading.options.decimal else column.doubts().values():
            what = "numbers without a unit in the training data, but here"
            report("unit", seen, what, "remove the unit, or add --data.decimal with , or .")
        reading.note(f"column `{column.name}` has numbers in {usual}, and had no unit in training")
    plain = units.get("") or column.seen.get(("stored", ""))
    if plain and not named and usual in ("%", "‰") and 0 < column.largest <= 1:
        what = f"{usual} in training, but here only numbers that may be shares of 1, such as"
        report("unit", plain, what, f"write them with {usual}, as in training")
    if named and plain:
        rare = min(plain, units[named[0]], key=lambda seen: seen.count)
        if usual in ("%", "‰"):  # 0.5 may be 0.5 % or 50 %
            what = f"numbers with and without {usual}, here"
            report("unit", rare, what, "write all of them in the same way")
        elif column.format is None:
            reading.note(
                f"column `{column.name}` has numbers with and without {usual}, which are read "
                f"alike, such as {quoted(rare.text)} in {reading.place} {rare.line}"
            )


def decimal_separators(columns: Sequence[ColumnReader], reading: Reading) -> dict[str, Any]:
    """Returns the decimal separator of each column of numbers, or None if nothing shows it."""
    columns = [column for column in columns if not column.is_text]
    if stated := reading.options.decimal:
        for column in columns:
            for seen in (seen for mark, seen in column.marks("shows").items() if mark != stated):
                reading.problem(
                    (column.name, "decimal"),
                    seen.line,
                    f"{describe(column, seen)} is no number with --data.decimal {stated}: correct "
                    "it, or add the column to --data.categories",
                )
                reading.fixes.append(Fix("categories", (column.name,), column.name))
        return {column.name: stated for column in columns}
    known = {c: c.format.decimal for c in columns if c.format is not None and c.format.decimal}
    shows = _evidence({column: column.marks("shows") for column in columns})
    _check_known(known, shows, reading)
    others = [column for column in columns if column not in known]
    decimal = _find(shows, _evidence({c: c.doubts() for c in others}), reading, not known)
    return {column.name: known.get(column, decimal) for column in columns}


def _evidence(cells: dict[ColumnReader, dict[str, Seen]]) -> Evidence:
    found: Evidence = {}
    for column, marks in cells.items():
        for mark, seen in marks.items():
            found.setdefault(mark, []).append((column, seen))
    return found


def _check_known(known: dict[ColumnReader, Any], shows: Evidence, reading: Reading) -> None:
    """Reports cells such as `1.200` if the file does not keep to the known separators."""
    contrary = [
        describe(column, seen)
        for column, decimal in known.items()
        for mark, seen in column.marks("shows").items()
        if mark != decimal
    ]
    for column, decimal in known.items():
        is_foreign = reading.separator == {".": ";", ",": ","}[decimal] and decimal not in shows
        for seen in column.doubts().values() if is_foreign and not contrary else ():
            reading.problem(
                "decimal",
                seen.line,
                f"{describe(column, seen)} has two meanings, because a file with "
                f"`{reading.separator}` between columns seldom has the training data's decimal "
                f"separator `{decimal}`: add --data.decimal with , or .",
            )
        for seen in column.doubts().values() if contrary else ():
            reading.problem(
                "decimal",
                seen.line,
                f"{describe(column, seen)} has two meanings, because {contrary[0]} has another "
                f"decimal separator than the training data: write all numbers with `{decimal}`",
            )


def _find(shows: Evidence, doubts: Evidence, reading: Reading, must_agree: bool) -> str | None:
    """Returns the decimal separator that the cells show. Reports it if they show none, or both."""
    doubtful = [cell for cells in doubts.values() for cell in cells]

    def ask(cells: list[tuple[ColumnReader, Seen]], reason: str) -> None:
        shown = " and ".join(
            f"{describe(*cell)} ({reading.place} {cell[1].line})" for cell in cells
        )
        fix = "correct the file, or add --data.decimal with , or ."
        reading.problem("decimal", None, f"{shown} {reason}: {fix}")
        reading.fixes.append(Fix("decimal", "," if reading.separator == ";" else "."))

    if len(shows) == 2:
        if must_agree or doubtful:
            ask([shows[","][0], shows["."][0]], "have different decimal separators")
        return None
    if not doubtful:
        return next(iter(shows), None)
    # A program that writes 950 without decimals would write 1.2, and not 1.200.
    grouped = [c for c in doubtful if c[0].count("whole") and c[0].count("last zero")]
    is_european = reading.separator == ";" or any("€" in c.marks("unit") for c, _ in doubtful)
    if shows:
        [(decimal, deciding)] = shows.items()
        count, votes = (sum(seen.count for _, seen in cells) for cells in (doubtful, deciding))
        is_alone = votes == 1 and count >= MANY_DOUBTS
        is_odd = is_european and (is_alone or votes < min(ODD_SHARE * count, MANY_DOUBTS))
        if decimal == "." and "," not in doubts and not grouped and not is_odd:
            return decimal
        if is_alone:
            ask(
                deciding,
                f"alone would decide what {count:,} numbers like {describe(*doubtful[0])} mean",
            )
        elif any(mark != decimal for mark in doubts) or grouped or decimal == ".":
            reading.note(
                f"the decimal separator is `{decimal}`, as {describe(*deciding[0])} shows, also "
                f"for {describe(*doubtful[0])}"
            )
        return decimal
    beside_whole = [cell for cell in doubtful if cell[0].count("whole")]
    # Commas between the columns leave only the point as a decimal separator.
    if "," in doubts or beside_whole or is_european or reading.separator != ",":
        cell = (doubts.get(",") or grouped or beside_whole or doubtful)[0]
        ask([cell], "may have a decimal or a thousands separator")
    return "."


MIN_ROWS = 20
"""Number of rows below which a pattern may be chance."""
OUTLIER = 1000
"""A number is an outlier if it is this many times as far from the others as they are apart."""
EXAMINED_TEXTS = 1000

_INDEX = re.compile(
    r"index|level_0|__index_level_0__|Unnamed: 0|(row|record)?[ _]?(id|no|nr)", re.I
)
_QUANTITY = re.compile(r"([^\w+-]{1,3}|[A-Z]{3} )?[+-]?\d[\d.,]* ?([^\d\s.,][^\d]{0,9})?")


def suspicions(name: str, column: Column, lines: np.ndarray, reading: Reading) -> Iterator[str]:
    """Yields sentences about a whole column."""
    options = reading.options
    is_input = name not in options.labels and name not in options.names
    if column.is_text:
        if has_dates(column):
            return
        texts = column.texts.different()
        if sentence := similar_names(texts):
            yield f"column `{name}` has {sentence}"
        if not is_input and (markers := sorted(texts.intersection(MISSING_VALUES))):
            yield (
                f"{quoted(markers[0])} in column `{name}` is read as a name: if it means a missing "
                "value, empty these cells"
            )
        if name not in reading.stated and len(texts) > 2:
            units = {found and found.groups() for found in map(_QUANTITY.fullmatch, texts)}
            is_few = len(units) <= max(len(texts) // 3, 1)
            if is_few and not units & {None, (None, None)}:
                yield (
                    f"column `{name}` has categories such as {quoted(min(texts))}: if they are "
                    "quantities, remove their unit"
                )
            elif len(texts) == len(lines) >= MIN_ROWS and not _numbers_as_texts(texts):
                yield f"column `{name}` {NAMES_ROWS}: leave it out with --data.ignore {quote(name)}"
        if name not in reading.stated and (sentence := _numbers_as_texts(texts)):
            yield f"column `{name}` {sentence}"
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
    elif len(values) >= MIN_ROWS and is_input and _numbers_rows(name, values, high - low):
        yield (
            f"column `{name}` {SEEMS_TO_NUMBER}, which can give away the target of a "
            f"sorted table: leave it out with --data.ignore {quote(name)}"
        )
    elif len(values) >= MIN_ROWS:
        codes = _far_codes(values, options)
        far = codes or _outliers(values)
        if not far:
            return
        line = lines[np.argmax(column.values == far[0])]
        cause = (
            f"column `{name}` has {far[0]:.15g} in {reading.place} {line}, far from all others, "
            "which then look alike"
        )
        if not codes:
            yield f"{cause}: correct it, or add it to --data.missing-values"
            return
        # Each option replaces its present list.
        missing = join([*(f"{code:.15g}" for code in codes), *options.missing_values])
        valid = join(f"{code:.15g}" for code in (*codes, *options.valid_numbers))
        yield Undecided(
            f"{cause}: if it means a missing value, add --data.missing-values {missing} "
            f"--data.missing fill, and otherwise --data.valid-numbers {valid}"
        )


def _far_codes(values: np.ndarray, options: ReadOptions) -> list[float]:
    """Returns the codes for missing values that are farther from the others than these are apart.

    No code counts among the others, or 998 would hide 999. Unlike outliers, codes may be frequent.
    """
    is_code = options.is_code(values)
    if is_code.all() or not is_code.any():
        return []
    others = values[~is_code]
    low, high = others.min(), others.max()
    codes = np.unique(values[is_code])
    distances = np.maximum(low - codes, codes - high)
    # Percentages from 94 to 99 have no gap, although only 94 and 95 are no codes.
    gap = max(high - low, max(-low, high) / 10)
    return codes[distances > gap].tolist() if low < high else []


def _outliers(values: np.ndarray) -> list[float]:
    """Returns the least or the largest of the `values`, if it is rare and an outlier."""
    low, high = values.min(), values.max()
    first = [value for value in values[:MIN_ROWS] if low < value < high]
    if first and OUTLIER * np.ptp(first) >= high - low:
        return []  # a few rows are already far enough apart
    for extreme in (low, high):
        others = values[values != extreme]
        if len(others) >= 0.99 * len(values) - 1 and 0 < OUTLIER * np.ptp(others) < high - low:
            return [extreme]
    return []


def _numbers_as_texts(texts: set[str]) -> str | None:
    """Returns the end of a sentence if at least half of the different texts are numbers."""
    examined = sorted(texts.difference(MISSING_VALUES))[:: len(texts) // EXAMINED_TEXTS + 1]
    numbers = [text for text in examined if parse_number(text)]
    if len(numbers) < max(len(examined) / 2, 3):
        return None
    others = [text for text in examined if not parse_number(text)]
    cause = f"it also has {quoted(others[0])}" if others else "the file stores them as texts"
    return (
        f"has numbers such as {quoted(numbers[0])}, but is read as categories, because {cause}: if "
        "they are quantities, save the column with numbers only"
    )


def _numbers_rows(name: str, values: np.ndarray, spread: float) -> bool:
    """Returns whether whole numbers count up in long runs, or all differ, and not by chance."""
    if spread < max(len(values) / 10, MIN_ROWS - 1) or (values[:MIN_ROWS] % 1).any():
        return False
    steps = np.diff(values)
    if (values != np.rint(values)).any():
        return False
    if (steps > 0).all() or (steps < 0).all() or (steps == 1).mean() > 0.9:
        return True
    # n random numbers all differ with a probability of at most exp(-n² / (2·spread)).
    is_dense = spread < max(3 * len(values), len(values) ** 2 / 20)
    if spread < len(values) - 1 or not (is_dense or _INDEX.fullmatch(name)):
        return False
    return bool(np.diff(np.sort(values)).all())
