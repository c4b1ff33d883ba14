"""Summarizes all reproductions from their result files, with every number that a paper reports."""

import json
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

from research.plots.ledger import BEGIN, END, HEADINGS, Row, cells, read_rows
from research.reproduction.folders import names


class Reproduced(NamedTuple):
    """The results of one experiment that have a number from the paper."""

    name: str
    same_setting: bool  # whether model, data and settings are the paper's
    setup: str
    rows: list[Row]


def read_experiments(experiments: Path) -> list[Reproduced]:
    """Returns the experiments of a folder that have results."""
    found = []
    for name in names(experiments):
        if (results := experiments / name / "results.json").exists():
            paper = json.loads((experiments / name / "paper.json").read_text(encoding="utf-8"))
            rows = [row for row in read_rows(results) if row.paper is not None]
            same, setup = paper.get("same_setting", False), paper.get("our_setup", "")
            found.append(Reproduced(name, same, setup, rows))
    return found


def summary(experiments: Path) -> str:
    """Returns Markdown with the counts of all results, and a table for each experiment."""
    found = read_experiments(experiments)

    def chosen(condition: Callable[[Reproduced, Row], bool]) -> list[Reproduced]:
        parts = [e._replace(rows=[row for row in e.rows if condition(e, row)]) for e in found]
        return [part for part in parts if part.rows]

    groups = {
        "Same setting": chosen(lambda e, row: e.same_setting and not _is_computed(row)),
        "Scaled down": chosen(lambda e, row: not e.same_setting and not _is_computed(row)),
        "Computed without training": [
            part._replace(setup="") for part in chosen(lambda e, row: _is_computed(row))
        ],
    }
    counts = [(title, *map(str, _counts(parts))) for title, parts in groups.items()]
    text = [_table(("", "numbers of the papers", "agree", "miss", "not run"), counts)]
    if without := [f"`{each.name}`" for each in found if not each.rows]:
        text.append(
            f"{len(without)} of {len(found)} experiments have no number from their paper: "
            f"{', '.join(without)}."
        )
    for title, parts in groups.items():
        text += [f"### {title}"] if parts else []
        for part in parts:
            text.append(f"`{part.name}`" + (f": {part.setup}" if part.setup else ""))
            text.append(_table(HEADINGS, map(cells, part.rows)))
    return "\n\n".join(text)


def with_summary(page: str, experiments: Path) -> str:
    """Returns a `page` with the summary between the comments BEGIN and END."""
    before, after = page[: page.index(BEGIN)], page[page.index(END) :]
    return f"{before}{BEGIN}\n{summary(experiments)}\n{after}"


def _is_computed(row: Row) -> bool:
    return row.was_run and not row.seeds


def _counts(parts: Sequence[Reproduced]) -> tuple[int, int, int, int]:
    """Returns the number of all rows, and of those that agree, miss, and were not run."""
    rows = [row for part in parts for row in part.rows]
    missed, not_run = sum(row.misses for row in rows), sum(not row.was_run for row in rows)
    return len(rows), len(rows) - missed - not_run, missed, not_run


def _table(headings: Sequence[str], lines: Iterable[Sequence[str]]) -> str:
    rule = ["---"] * len(headings)
    return "\n".join(f"| {' | '.join(line)} |" for line in (headings, rule, *lines))
