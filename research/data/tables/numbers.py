"""Numbers as people and spreadsheets write them: `1234.5`, `1,234.5`, `1.234,5` or `1 234,5`.

In `1,234` alone, the comma may be a decimal or a thousands separator. Other numbers of the same
file decide, or the user does.
"""

import re
from collections.abc import Iterable
from typing import Literal, NamedTuple

import numpy as np

Decimal = Literal[".", ","]


class NumberFormat(NamedTuple):
    """How the numbers of a column are written."""

    decimal: Decimal | None = None
    """Decimal separator. None if no number showed it."""
    unit: str = ""
    """Sign beside the numbers, such as `€` or `%`. It does not change their values."""


_SPACES = " \u00a0\u202f'’"  # between groups of three digits, in many countries
_SIGN, _EXPONENT = r"[+\-\u2212]?", r"(?:[eE][+\-]?\d+)?"


def _pattern(decimal: str, groups: str) -> re.Pattern[str]:
    """Returns the pattern of numbers with this decimal separator, and these between groups."""
    mark, group = re.escape(decimal), f"[{re.escape(groups)}]"
    whole = rf"(?:\d+|\d{{1,3}}(?:{group}\d{{3}})+)"
    return re.compile(rf"{_SIGN}(?:{whole}(?:{mark}\d*)?|{mark}\d+){_EXPONENT}")


UNITS = "$€£¥%"
"""Signs that may stand beside all numbers of a column."""

PATTERNS: dict[str, re.Pattern[str]] = {
    ".": _pattern(".", "," + _SPACES),
    ",": _pattern(",", "." + _SPACES),
}


def to_numbers(texts: list[str | None], decimal: Decimal) -> np.ndarray | None:
    """Returns the numbers in `texts`, float64 `[texts]` with NaN for None.

    All may have the same unit, such as `$`. Returns None if one of them is no number.
    """
    units = {sign for text in set(texts) - {None} for sign in UNITS if sign in str(text)}
    if len(units) == 1:
        [unit] = units
        texts = [None if text is None else text.replace(unit, "", 1).strip() for text in texts]
    if decimal == ".":
        try:  # the usual case, without a pattern for each value
            return np.array([np.nan if text is None else float(text) for text in texts])
        except ValueError:
            pass
    cache: dict[str | None, float] = {None: np.nan}
    for text in set(texts) - {None}:
        assert text is not None
        if (number := to_number(text, decimal)) is None:
            return None
        cache[text] = number
    return np.array([cache[text] for text in texts])


def to_number(text: str, decimal: Decimal) -> float | None:
    """Returns the number that `text` shows, or None."""
    if PATTERNS[decimal].fullmatch(text) is None:
        return None
    groups = "," if decimal == "." else "."
    digits = text.translate(str.maketrans("", "", groups + _SPACES))
    return float(digits.replace(decimal, ".").replace("\u2212", "-"))


def decisive_numbers(texts: Iterable[str]) -> dict[Decimal | None, str]:
    """Returns an example for each decimal separator that the numbers among `texts` show.

    `1,5` shows a comma, and `1,234.5` a point. The example under None, such as `1,234`, shows
    neither. Without any comma, the result is empty.
    """
    examples: dict[Decimal | None, str] = {}
    with_comma = [text for text in texts if "," in text]
    for text in with_comma:
        if (shown := _shown_by(text)) != "no number":
            examples.setdefault(shown, text)  # type: ignore[arg-type]
    if "," in examples:
        for text in texts:
            if "." in text and _shown_by(text) == ".":
                return examples | {".": text}
    return examples


def _shown_by(text: str) -> str | None:
    """Returns the decimal separator that a number shows, None if it may be both."""
    fits = [mark for mark, pattern in PATTERNS.items() if pattern.fullmatch(text)]
    if not fits:
        return "no number"
    return fits[0] if len(fits) == 1 else None
