"""The record of a confirmation, `confirmation.json`: which results a version of Reigen confirmed.

It also words that record for the terminal, for a paper's page and for the table of all papers.
"""

import json
import re
from collections import Counter
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Literal, NamedTuple, get_args

from research.base import formats
from research.base.durable_files import write_atomically
from research.errors import UserError
from research.run_folder.storage.json_files import read_json
from research.tools.reproduction.measurements import Row

Verdict = Literal["confirmed", "differs", "undecided", "not run"]


class Check(NamedTuple):
    """The verdict of today's code on a stored result."""

    verdict: Verdict
    reason: str  # the comparison that was made, or why there was none


class CheckedResult(NamedTuple):
    """A stored result with its last check."""

    name: str
    ours: float | None  # its mean at that time, so that a new result inherits no verdict
    verdict: Verdict
    reason: str
    version: str  # of Reigen at the last check
    last_confirmed: str  # version (empty: none has confirmed it)


def checked_results(rows: Sequence[Row], record: Sequence[CheckedResult]) -> list[CheckedResult]:
    """Returns the entry of `record` for each row that was run. A row without one is `not run`."""
    known = {(entry.name, entry.ours): entry for entry in record}
    reason = "no `research reproduce --confirm --record` has checked them"
    return [
        known.get(
            (row.name, row.ours), CheckedResult(row.name, row.ours, "not run", reason, "", "")
        )
        for row in rows
        if row.was_run
    ]


def write_record(path: Path, record: Sequence[CheckedResult]) -> None:
    """Writes `confirmation.json`, with a line for each result."""
    entries = [formats.REPRODUCTION.numbered(entry._asdict()) for entry in record]
    lines = ",\n".join(json.dumps(entry, ensure_ascii=False) for entry in entries)
    write_atomically(path, f"[\n{lines}\n]\n")


def read_record(path: Path) -> list[CheckedResult]:
    """Returns what `write_record` has written, or nothing if there is no such file.

    Raises UserError if it is damaged.
    """
    fix = "remove it, or restore a copy"
    try:
        contents = read_json(path, list, fix)
        record = [CheckedResult(**formats.REPRODUCTION.read(each, path)) for each in contents]
        for entry in record:
            texts = entry.name, entry.reason, entry.version, entry.last_confirmed
            has_texts = all(isinstance(text, str) for text in texts)
            has_mean = isinstance(entry.ours, int | float | None)
            if not (has_texts and has_mean and entry.verdict in get_args(Verdict)):
                raise ValueError(f"the entry of {entry.name!r:.60} is malformed")
    except (ValueError, TypeError) as error:
        raise UserError(f"{path} is damaged ({error}): {fix}") from None
    return record


# Texts --------------------------------------------------------------------------------------------


def made_by(rows: Sequence[Row]) -> str:
    """Returns the versions of Reigen that made the rows, such as `0.5.0, 0.10.0`."""
    texts = [row.versions.get("reigen", "of unknown version") for row in rows if row.was_run]
    return _in_order(version for text in texts for version in text.split("; "))


def confirmed_by(results: Sequence[CheckedResult]) -> str:
    """Returns the versions whose check confirmed results, or an empty text."""
    return _in_order(result.version for result in results if result.verdict == "confirmed")


def _in_order(versions: Iterable[str]) -> str:
    def numbers(version: str) -> list[int]:
        return [int(digits) for digits in re.findall(r"\d+", version)]

    return ", ".join(sorted(set(versions), key=numbers))


def count_verdicts(results: Sequence[CheckedResult]) -> str:
    """Returns the number of results with each verdict, such as `confirmed: 10, not run: 6`."""
    counts = Counter(result.verdict for result in results)
    return ", ".join(f"{each}: {counts[each]}" for each in get_args(Verdict) if counts[each])


def explanations(results: Sequence[CheckedResult]) -> list[str]:
    """Returns a sentence for each verdict and reason. It names the results that are unconfirmed."""
    groups: dict[tuple[str, str, str], list[str]] = {}
    for result in results:
        groups.setdefault((result.verdict, result.reason, result.last_confirmed), []).append(
            result.name
        )
    sentences = []
    for (verdict, reason, last_confirmed), names in groups.items():
        is_all = len(names) == len(results)
        share = f"{len(names)} of {len(results)} results"
        if verdict == "confirmed":
            sentences.append(f"Confirmed, {share}: {reason}.")
            continue
        listed = "" if is_all else f" ({'; '.join(names)})"
        sentence = f"Not confirmed ({verdict}), {share}{listed}: {reason}."
        if last_confirmed:
            sentence += f" An earlier check with Reigen {last_confirmed} had confirmed them."
        sentences.append(sentence)
    return sentences


def about_versions(rows: Sequence[Row], record: Sequence[CheckedResult]) -> list[str]:
    """Returns the paragraphs of a page that say which versions made and confirmed its results."""
    if not (results := checked_results(rows, record)):
        return []
    text = f"Reigen {made_by(rows)} made these results."
    if versions := confirmed_by(results):
        count = sum(result.verdict == "confirmed" for result in results)
        share = "them" if count == len(results) else f"{count} of them"
        text += f" Reigen {versions} last confirmed {share}."
    elif checkers := _in_order(result.version for result in results if result.version):
        text += f" Reigen {checkers} has confirmed none of them."
    return [text, "\n".join(f"- {sentence}" for sentence in explanations(results))]
