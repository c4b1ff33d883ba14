"""Shows measurements and their verdicts: on the terminal, and as Markdown in a README."""

from collections.abc import Iterable, Sequence
from pathlib import Path

from rich import box
from rich.console import Console
from rich.table import Table
from rich.text import Text

from research.runs.plots.console import report_console
from research.tools.reproduction.measurements import Row, replace_text
from research.tools.reproduction.paper import Paper
from research.tools.reproduction.verdicts import CLAIM, NUMBERS, PROGRAM, Finding, judge, mean_text

MEASURED = ("measurement", "ours", "unit", "seeds")


MAX_MEASUREMENTS = 16
"""Largest number of measurements without a verdict that a README lists."""


SPREAD = "After our mean, ± is the standard deviation over seeds."


HEADINGS = {
    NUMBERS: ("result", "source", "ours", "verdict"),
    PROGRAM: ("method", "outside code", "largest difference", "verdict"),
    CLAIM: ("claim", "test", "ours", "verdict"),
}


def print_rows(
    rows: Sequence[Row], title: str, console: Console | None = None, paper: Paper | None = None
) -> None:
    """Prints all measurements, then the verdicts, and the causes of misses."""
    console, findings = console or report_console(), judge(rows, paper or Paper())
    tables = [(title, MEASURED, [cells(row) for row in rows])]
    for kind in (NUMBERS, CLAIM):
        if lines := [finding[1:5] for finding in findings if finding.kind == kind]:
            tables.append((kind, HEADINGS[kind], lines))  # type: ignore[arg-type]
    for name, headings, texts in tables:
        table = Table(*headings, title=name, title_justify="left", box=box.SIMPLE_HEAD)
        for line in texts:
            table.add_row(*map(Text, line))
        console.print(table, highlight=False)
    for sentence in statement(rows, paper):
        console.print(sentence, highlight=False, soft_wrap=True, markup=False)


def cells(row: Row) -> tuple[str, ...]:
    """Returns the texts of a row under `MEASURED`."""
    return row.name, mean_text(row), row.unit, str(len(row.seeds) or "")


def statement(rows: Sequence[Row], paper: Paper | None = None) -> list[str]:
    """Returns sentences that count the verdicts, give the causes of misses, and say which runs
    the means exclude."""
    findings, lines = judge(rows, paper or Paper()), []
    for kind, good, counted in (
        (NUMBERS, "agrees", "numbers agree with the paper's"),
        (CLAIM, "holds", "claims hold"),
    ):
        verdicts = [finding.verdict for finding in findings if finding.kind == kind]
        decided = sum(verdict in (good, "misses", "fails") for verdict in verdicts)
        lines += [f"{verdicts.count(good)} of {decided} {counted}."] * bool(decided)
    lines += _notes(findings, "cause")
    averaged = [row for row in rows if row.ours is not None]
    lines += [SPREAD] * any(row.spread is not None for row in averaged)
    conditions = ["did not diverge"] if any(row.diverged for row in averaged) else []
    conditions += ["reached the goal"] if any(row.missed for row in averaged) else []
    lines += [f"Means are over the seeds that {' and '.join(conditions)}."] * bool(conditions)
    if not_run := sum(not row.was_run for row in rows):
        lines.append(f"{not_run} of {len(rows)} rows were not run here.")
    return lines


LONG_LIST = 8
"""Number of rows above which a note does not name them."""


def _notes(findings: Sequence[Finding], field: str) -> list[str]:
    """Returns each different text in a field of the findings once, after those that it is for."""
    groups: dict[str, list[str]] = {}
    for finding in findings:
        if field != "cause":
            groups.setdefault(getattr(finding, field), []).append(finding.name)
        elif finding.is_negative:
            groups.setdefault(finding.cause or "not examined", []).append(finding.name)
    most = max(groups, key=lambda text: len(groups[text]), default="")
    if (
        field != "cause"
        and "" not in groups
        and LONG_LIST < len(groups.get(most, ())) < len(findings)
    ):
        del groups[most]
        groups[most] = ["all other rows"]
    groups.pop("", None)
    title = {"cause": "Cause", "note": "Note", "source": "Source"}[field]
    return [
        f"{title}{f' ({_listed(names)})' * (field == 'cause' or len(names) < len(findings))}: "
        f"{text.rstrip('.')}."
        for text, names in groups.items()
    ]


def _listed(names: Sequence[str]) -> str:
    return "; ".join(dict.fromkeys(names))


def markdown(rows: Sequence[Row], paper: Paper | None = None) -> str:
    """Returns a table for each kind of evidence with its notes, and the other measurements."""
    paper = paper or Paper()
    findings, parts = judge(rows, paper), []
    for kind, headings in HEADINGS.items():
        if chosen := [finding for finding in findings if finding.kind == kind]:
            notes = [line for name in ("cause", "note", "source") for line in _notes(chosen, name)]
            parts += [f"**{kind}**", markdown_table(headings, [each.cells for each in chosen])]
            parts += ["\n".join(f"- {note}" for note in notes)] * bool(notes)
    shown = {name for c in paper.claims for name in (c.result, c.above, c.below, c.near)}
    others = [row for row in rows if row.paper is None and row.name not in shown]
    if len(others) > MAX_MEASUREMENTS:
        parts.append(f"The file of results has {len(others)} more measurements.")
    elif others:
        parts += ["**Without a verdict**", markdown_table(MEASURED, map(cells, others))]
    notes = [line for line in statement(rows) if line.startswith(("Means", SPREAD))]
    if len(commits := sorted({row.commit[:8] for row in rows if row.was_run})) > 1:
        notes.append(f"The rows come from separate commands, at the commits {', '.join(commits)}.")
    if any("+changes" in row.commit for row in rows if row.was_run):
        notes.append("Some runs were made in a checkout with uncommitted changes.")
    return "\n\n".join(parts + [" ".join(notes)] * bool(notes))


def markdown_table(headings: Sequence[str], lines: Iterable[Sequence[str]]) -> str:
    """Returns a table in Markdown."""
    texts = [[cell.replace("|", "\\|") for cell in line] for line in lines]
    rule = ["---"] * len(headings)
    return "\n".join(f"| {' | '.join(line)} |" for line in (headings, rule, *texts))


BEGIN, END = "<!-- results -->", "<!-- end of results -->"
"""Comments around the table in a README."""


def write_table(
    readme: Path,
    rows: Sequence[Row],
    markers: tuple[str, str] = (BEGIN, END),
    paper: Paper | None = None,
) -> bool:
    """Replaces the text between two comments of a README. Returns False if it lacks them."""
    text = readme.read_text(encoding="utf-8") if readme.exists() else ""
    before, begin, rest = text.partition(markers[0])
    _, end, after = rest.partition(markers[1])
    if begin and end:
        replace_text(readme, f"{before}{begin}\n{markdown(rows, paper)}\n{end}{after}")
    return bool(begin and end)
