"""Keeps users' text from acting as a command in terminals, or a formula in figures and sheets.

`similar_names` finds classes, clients or categories that are probably spellings of one name.
"""

import re
import unicodedata
from collections.abc import Container, Iterable, Sequence
from typing import Any

# Control characters, halves of surrogate pairs, and the marks that reverse the direction of text.
_UNPRINTABLE = re.compile(
    "[\x00-\x08\x0b-\x1f\x7f-\x9f\ud800-\udfff\u202a-\u202e\u2066-\u2069\ufffe\uffff]"
)
_NUMBER = re.compile(r"[+-](\d+\.?\d*|\.\d+)([eE][+-]?\d+)?")


def printable(text: str) -> str:
    r"""Returns `text` with control characters written out, such as `\x1b`.

    Line feeds and tabs stay.
    """
    return _UNPRINTABLE.sub(lambda found: ascii(found[0])[1:-1], text)


def quoted(text: str, length: int = 60) -> str:
    """Returns a cell or a name for a message: in quotes, on one line, and cut to `length`."""
    return repr(text if len(text) <= length else text[: length - 1] + "…")


def listed(names: Sequence[str], most: int, noun: str = "") -> str:
    """Returns the first `most` names and the number of the others: `a, b and 5 more columns`."""
    if len(names) <= most:
        return ", ".join(names)
    return f"{', '.join(names[:most])} and {len(names) - most:,} more {noun}".rstrip()


def clock(seconds: float) -> str:
    """Returns a time as minutes:seconds or hours:minutes:seconds."""
    minutes, seconds = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}:{minutes:02}:{seconds:02}" if hours else f"{minutes}:{seconds:02}"


def markdown_table(
    headings: Sequence[str], rows: Iterable[Sequence[str]], right: Container[str] = ()
) -> str:
    """Returns a table in Markdown. The columns with the headings `right` are aligned right."""
    # tabulate, and with it pandas, leaves a bar in a cell as it is, which splits the cell.
    rule = ["---:" if heading in right else "---" for heading in headings]
    lines = [[cell.replace("|", "\\|") for cell in line] for line in (headings, rule, *rows)]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def figure_text(text: str) -> str:
    """Returns `text` so that matplotlib draws it as it is.

    matplotlib reads a formula between dollar signs, and hides legend entries that begin with `_`.
    """
    text = printable(text).replace("$", r"\$")
    return "\u200b" + text if text.startswith("_") else text


def csv_cell(value: Any) -> Any:
    """Returns `value` for a CSV file, with an apostrophe before a text that looks like a formula.

    Spreadsheets evaluate cells that begin with `=`, `+`, `-` or `@`. Numbers stay as they are.
    """
    if not isinstance(value, str) or _NUMBER.fullmatch(value) or value in ("+", "-"):
        return value
    is_formula = value.lstrip().startswith(("=", "+", "-", "@")) or value.startswith(("\t", "\r"))
    return "'" + value if is_formula else value


SHOWN_PAIRS = 5


def similar_names(names: Iterable[str]) -> str | None:
    """Returns the end of a sentence about names that differ only in their spelling, if any do.

    Such names differ in case, in the encoding of accents, in spaces, or in a final dot.
    """
    first: dict[str, str] = {}
    pairs = []
    for name in sorted(names):
        other = first.setdefault(_key(name), name)
        if other != name:
            pairs.append((other, name))
    if not pairs:
        return None
    shown = "; ".join(_difference(*pair) for pair in pairs[:SHOWN_PAIRS])
    more = f"; {len(pairs) - SHOWN_PAIRS:,} more pairs" if len(pairs) > SHOWN_PAIRS else ""
    return f"similar names that count as different ({shown}{more}): spell equal ones alike"


def _key(name: str) -> str:
    if not name.isascii():
        name = unicodedata.normalize("NFKC", name)
        name = "".join(letter for letter in name if unicodedata.category(letter) != "Cf")
    return " ".join(name.casefold().split()).rstrip(". ")


def _difference(one: str, other: str) -> str:
    if unicodedata.normalize("NFC", one) == unicodedata.normalize("NFC", other):
        cause = "the encoding of accents"
    elif one.casefold() == other.casefold():
        cause = "case"
    elif one.rstrip(".") == other.rstrip("."):
        cause = "a final dot"
    else:
        cause = "case, dots, spaces or invisible characters"
    return f"{quoted(one)} and {quoted(other)} differ only in {cause}"
