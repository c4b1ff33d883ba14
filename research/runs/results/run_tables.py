"""Shows groups of runs as a table, for a terminal, a notebook or a paper."""

import csv
import html
import io
import math
import os
import re
import statistics
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from itertools import groupby
from pathlib import Path
from typing import TYPE_CHECKING, Any

from rich import box
from rich.console import Console
from rich.table import Table

from research.base.configuration import nearest
from research.base.destinations import writing
from research.base.paths import expand_home, shown_path
from research.base.plain_text import clock, csv_cell, markdown_table, printable
from research.errors import UserError
from research.run_folder.storage.logs.seeds import INTERVAL
from research.runs.plots.console import report_console
from research.runs.plots.curves import half_interval
from research.runs.results.run_groups import (
    TO_TARGET,
    RunGroup,
    apart_from,
    describe,
    differences,
    value_text,
)
from research.runs.results.tuned_methods import method_names
from research.runs.storage.table import Place

if TYPE_CHECKING:
    import pandas

# The escapes of pandas and tabulate leave out `|`, `[`, `*` and Greek letters.
LATEX = str.maketrans(
    {character: f"\\{character}" for character in "&%$#_{}"}
    | {"\\": r"\textbackslash{}", "~": r"\textasciitilde{}", "^": r"\textasciicircum{}"}
    | {"<": r"\textless{}", ">": r"\textgreater{}", "|": r"\textbar{}", "[": "{[}", "*": "{*}"}
    | {"±": r"$\pm$", "ε": r"$\varepsilon$", "δ": r"$\delta$"}
)


class RunGroups(list[RunGroup]):
    """Groups of runs as a table. Each `to_` method returns a text, and writes it to any `path`."""

    def __init__(
        self,
        groups: Iterable[RunGroup] = (),
        columns: Sequence[str] = (),
        notes: Sequence[str] = (),
        best: str | Sequence[str] | None = None,
    ):
        """`columns` are the metrics to show, by their names in `run_table`."""
        super().__init__(groups)
        self._best = [best] if isinstance(best, str) else [*(best or ())]
        self.columns = list(columns) or ["validation_loss", "validation_accuracy"]
        self._notes = [*notes, *[INTERVAL] * self._has_intervals()]
        self._caption = " ".join(f"{note}." for note in self._notes)

    def to_pandas(self) -> "pandas.DataFrame":
        """Returns a row for each group, with the settings that differ. Each metric has its mean,
        half the width of its `_interval`, and the number of `_seeds` that have it."""
        import pandas

        return pandas.DataFrame(self._rows())

    def _settings(self) -> list[str]:
        """Returns the settings that differ, and the tuned ones even if all have the same value."""
        return [*dict.fromkeys([*differences(self), *self._best])]

    def _rows(self) -> list[dict[str, Any]]:
        rows, names = [], self._settings()
        for group in self:
            row = {"group": group.name, "data_set": group.data, "state": group.state}
            numbers: dict[str, Any] = {"seeds": len(group.runs)}
            for column in self.columns:
                values = group.values(column)
                numbers |= {
                    column: statistics.fmean(values) if values else None,
                    f"{column}_interval": float(half_interval(values)) if values[1:] else None,
                    f"{column}_seeds": len(values),
                }
                if column.endswith("epsilon"):
                    numbers["privacy_warning"] = max(run["privacy_warning"] for run in group.runs)
            settings = {re.sub("^loss$", "loss.type", n): group.settings.get(n) for n in names}
            rows.append(row | numbers | settings | {"error": "; ".join(_errors(group)) or None})
        return [row | {"caption": self._caption} for row in rows]

    def to_csv(self, path: Place | None = None) -> str:
        """Returns the numbers of `to_pandas`, with all their digits."""
        file, rows = io.StringIO(), self._rows()
        lines = [*map(list, rows[:1]), *(row.values() for row in rows)]
        csv.writer(file, lineterminator="\n").writerows(map(csv_cell, line) for line in lines)
        return _written(file.getvalue(), path)

    def to_markdown(self, path: Place | None = None) -> str:
        """Returns a table in Markdown."""
        columns = self._cells()
        head, *rows = [
            [re.sub(r"([\\`*_\[\]<>$&~])", r"\\\1", cell) for cell in row]
            for row in [columns, *zip(*columns.values(), strict=True)]
        ]
        right = [cell for cell, name in zip(head, columns, strict=True) if name in self._headings()]
        return _written(f"{markdown_table(head, rows, right)}\n\n{self._caption}\n", path)

    def to_latex(
        self, path: Place | None = None, columns: Sequence[str] | Mapping[str, str] | None = None
    ) -> str:
        """Returns a `tabular` for a paper, with the rules of the package booktabs.

        Each row begins with the name of its method. `columns` are settings, metrics or `seeds`,
        and a dict gives them headings. By default, they are the tuned settings, those that tell
        rows of one name apart, and the table's metrics. Raises UserError for an unknown column.
        """
        import pandas

        alone = method_names([[group] for group in self])
        names = [group.method or name for group, name in zip(self, alone, strict=True)]
        cells = [("Method", [_latex_text(name) for name in names])]
        if len({group.data for group in self}) > 1:
            cells.append(("Data", [_latex_text(group.data) for group in self]))
        if any(group.state != "finished" for group in self):
            cells.append(("State", [_latex_text(group.state) for group in self]))
        sides = "l" * len(cells)
        chosen = self._paper_columns(names) if columns is None else columns
        for column in [chosen] if isinstance(chosen, str) else chosen:
            heading, texts = self._latex_column(column)
            cells.append((chosen[column] if isinstance(chosen, Mapping) else heading, texts))
            sides += "r"

        rows = zip(*(texts for _, texts in cells), strict=True)
        table = pandas.DataFrame(rows, columns=[_latex_text(heading) for heading, _ in cells])
        tabular = table.style.hide().to_latex(column_format=sides, hrules=True)
        counts = " or ".join(map(str, sorted({len(group.runs) for group in self})))
        seeds = f" Each row has {counts} seeds." if self._has_intervals() else ""
        comment = rf"% Needs \usepackage{{booktabs}}. {self._caption}{seeds}"
        return _written(f"{comment}\n{tabular}", path)

    def _paper_columns(self, names: Sequence[str]) -> list[str]:
        """Returns the default columns of `to_latex`, for rows with these `names`."""
        rows = defaultdict(list)
        for name, group in zip(names, self, strict=True):
            rows[name].append(group)
        settings = [name for alike in rows.values() for name in apart_from(self._best, alike)]
        has_equal_seeds = len({len(group.runs) for group in self}) < 2
        seeds = [] if has_equal_seeds else ["seeds"]
        return [*dict.fromkeys([*settings, *self._best, *seeds, *self.columns])]

    def _latex_column(self, column: str) -> tuple[str, list[str]]:
        """Returns the usual heading and the cells of a metric, of a setting, or of `seeds`."""
        name = column.replace("-", "_")
        metrics = {metric for group in self for run in group.runs for metric in run["scores"]}
        if name == "seeds":
            texts = [str(len(group.runs)) for group in self]
        elif name in (*self.columns, *metrics):
            texts = [_mean(group, name) for group in self]
        else:
            known = [*dict.fromkeys(setting for group in self for setting in group.settings)]
            name = _setting_named(name, known, self._settings(), ["seeds", *sorted(metrics)])
            texts = [value_text(group.settings.get(name, "--")) for group in self]
            last = name.rpartition(".")[-1]
            if not any(other != name and other.endswith(f".{last}") for other in self._settings()):
                name = last
        return re.sub("[_.]", " ", name).capitalize(), [*map(_latex_number, texts)]

    def _repr_html_(self) -> str:
        import pandas

        table = pandas.DataFrame(self._cells()).to_html(index=False, border=0)
        return table + f"<p>{html.escape(self._caption)}</p>"

    def __repr__(self) -> str:
        print_runs(self, console := report_console(io.StringIO()))
        return re.sub(r"(?m) +$", "", console.file.getvalue()).strip()  # type: ignore[attr-defined]

    def _headings(self) -> dict[str, str]:
        return {column.replace("_", " "): column for column in self.columns}

    def _has_intervals(self) -> bool:
        return any(len(group.runs) > 1 for group in self)

    def _cells(self) -> dict[str, list[str]]:
        """Returns the texts of each column by its heading. Columns without news are left out."""
        names = self._settings()
        cells = {"run": [group.name for group in self]}
        if len({group.data for group in self}) > 1:
            cells["data"] = [group.data for group in self]
        if any(group.state != "finished" for group in self):
            cells["state"] = [group.state for group in self]
        if self._has_intervals():
            cells["seeds"] = [str(len(group.runs)) for group in self]
        for heading, column in self._headings().items():
            cells[heading] = [_mean(group, column) for group in self]
        if names and not all(group.label for group in self):
            cells["settings that differ"] = [describe(group, names) for group in self]
        return {key: [" ".join(printable(text).split()) for text in cells[key]] for key in cells}


def _setting_named(
    name: str, known: Sequence[str], differing: Sequence[str], others: Sequence[str]
) -> str:
    """Returns the setting whose name ends with `name`. One that differs is preferred."""
    if name in known:
        return name
    for candidates in (differing, known):
        if len(found := [each for each in candidates if each.endswith(f".{name}")]) == 1:
            return found[0]
    hint = f"use {' or '.join(found)}" if found else nearest(name, [*others, *differing])
    raise UserError(f"the column `{name}` is no single metric or setting of these runs: {hint}")


def _latex_text(text: str) -> str:
    return " ".join(printable(text).split()).translate(LATEX)


def _latex_number(text: str) -> str:
    """Returns a cell in which numbers have true minus signs and powers of 10."""

    def in_math(number: re.Match[str]) -> str:
        digits, exponent = number[1].replace(",", "{,}"), number[2]
        if exponent is not None:
            return rf"${digits} \times 10^{{{int(exponent)}}}$"
        return f"${digits}$" if digits.startswith("-") else number[1]

    return re.sub(r"(?<!\S)(-?\d[\d,.]*)(?:e([-+]\d+))?(?!\S)", in_math, _latex_text(text))


def _written(text: str, path: Place | None) -> str:
    if path is not None:
        (file := Path(expand_home(os.fspath(path)))).parent.mkdir(parents=True, exist_ok=True)
        with writing(file, "a table of runs"):
            file.write_text(text, encoding="utf-8", errors="backslashreplace")
    return text


def print_runs(groups: Sequence[RunGroup], console: Console | None = None) -> None:
    """Prints a table for each data set, and the errors of failed runs."""
    console = console or report_console()
    every = groups if isinstance(groups, RunGroups) else RunGroups(groups)
    for data, members in groupby(every, key=lambda group: group.data):
        table = _table(data, RunGroups(members, every.columns, best=every._best))
        console.print(table, highlight=False)
    for line in every._notes + [error for group in every for error in _errors(group)]:
        console.print(line, highlight=False, soft_wrap=True)


def _table(data: str, groups: RunGroups) -> Table:
    names = groups._settings()
    table = Table(
        title=data and shown_path(data), title_justify="left", box=box.SIMPLE_HEAD, pad_edge=False
    )
    table.add_column("run", overflow="fold")
    table.add_column("state")
    for heading in (*groups._headings(), "time"):
        table.add_column(heading.replace(" ", "\n", 1), justify="right", no_wrap=True)
    table.add_column("settings that differ" if names else "", overflow="fold")
    for group in groups:
        name = group.name
        if len(group.runs) > 1:
            name += f" (seeds {', '.join(map(str, group.seeds))})"
        means = [_mean(group, column) for column in groups.columns]
        table.add_row(name, group.state, *means, _time(group), describe(group, names))
    return table


def _errors(group: RunGroup) -> list[str]:
    return [f"{run['name']} failed: {e}" for run in group.runs if (e := run["error"])]


def _mean(group: RunGroup, column: str) -> str:
    """Returns the mean and its interval, and the number of runs in it unless these are all."""
    if not (values := group.values(column)):
        has_target = column in TO_TARGET and any(column in run["scores"] for run in group.runs)
        return "not reached" if has_target else "-"
    mean = statistics.fmean(values)
    if not math.isfinite(mean) or 0 < abs(mean) < 1e-4 or column == "flops":
        form = ".3e"
    elif column.startswith(("step", "bytes_", "tokens", "examples", "messages_")):
        form = ",.0f"
    else:  # four digits, and the interval has the same decimals
        form = f",.{max(3 - math.floor(math.log10(abs(mean) or 1)), 0)}f"
    text = f"{mean:{form}}" + (f" ± {half_interval(values):{form}}" if values[1:] else "")
    if column.endswith("epsilon") and any(run["privacy_warning"] for run in group.runs):
        text += " (does not hold)"
    return text + f" ({len(values)} of {len(group.runs)})" * (len(values) < len(group.runs))


def _time(group: RunGroup) -> str:
    """Returns the mean time of a run in minutes and seconds."""
    return clock(statistics.fmean(seconds)) if (seconds := group.values("seconds")) else "-"
