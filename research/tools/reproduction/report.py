"""Shows measurements and their verdicts: on the terminal, and as Markdown in a README."""

from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from rich import box
from rich.console import Console
from rich.table import Table
from rich.text import Text

from research.base.durable_files import write_atomically
from research.base.file_status import exists
from research.base.plain_text import markdown_table
from research.runs.plots.console import report_console
from research.tools.reproduction.confirmation import CheckedResult, about_versions
from research.tools.reproduction.measurements import Row
from research.tools.reproduction.paper import Paper
from research.tools.reproduction.verdicts import CLAIM, NUMBERS, PROGRAM, Finding, judge, mean_text

MEASURED = ("measurement", "ours", "unit", "seeds")

MAX_MEASUREMENTS = 16
"""Largest number of measurements without a verdict that a README lists."""

SPREAD = "After our mean, ± is the standard deviation over seeds."

LONG_LIST = 8
"""Number of rows above which a note does not name them."""

HEADINGS = {
    NUMBERS: ("result", "source", "ours", "verdict"),
    PROGRAM: ("method", "outside code", "largest difference", "verdict"),
    CLAIM: ("claim", "test", "ours", "verdict"),
}


def print_rows(
    rows: Sequence[Row], title: str, console: Console | None = None, paper: Paper | None = None
) -> None:
    """Prints all measurements, then the verdicts, and the causes of misses."""
    console = console or report_console()
    findings = judge(rows, paper or Paper())
    console.print(_table(title, MEASURED, map(cells, rows)), highlight=False)
    for kind in (NUMBERS, CLAIM):
        chosen = [finding for finding in findings if finding.kind == kind]
        lines = [(each.name, each.expected, each.ours, each.verdict) for each in chosen]
        if lines:
            console.print(_table(kind, HEADINGS[kind], lines), highlight=False)
    for sentence in statement(rows, paper):
        console.print(sentence, highlight=False, soft_wrap=True, markup=False)


def _table(title: str, headings: Sequence[str], lines: Iterable[Sequence[str]]) -> Table:
    table = Table(*headings, title=title, title_justify="left", box=box.SIMPLE_HEAD)
    for line in lines:
        table.add_row(*map(Text, line))
    return table


def cells(row: Row) -> tuple[str, ...]:
    """Returns the texts of a row under `MEASURED`."""
    return row.name, mean_text(row), row.unit, str(len(row.seeds) or "")


def statement(rows: Sequence[Row], paper: Paper | None = None) -> list[str]:
    """Returns sentences that count the verdicts, give the causes of misses, and say which runs
    the means exclude."""
    findings = judge(rows, paper or Paper())
    lines = []
    for kind, good, counted in (
        (NUMBERS, "agrees", "numbers agree with the paper's"),
        (CLAIM, "holds", "claims hold"),
    ):
        verdicts = [finding.verdict for finding in findings if finding.kind == kind]
        decided = sum(verdict in (good, "misses", "fails") for verdict in verdicts)
        if decided:
            lines.append(f"{verdicts.count(good)} of {decided} {counted}.")
    lines += _causes(findings)
    lines += _about_means(rows)
    if not_run := sum(not row.was_run for row in rows):
        lines.append(f"{not_run} of {len(rows)} rows were not run here.")
    return lines


def _about_means(rows: Sequence[Row]) -> list[str]:
    """Returns sentences that explain the spread of the means, and which seeds they include."""
    averaged = [row for row in rows if row.ours is not None]
    sentences = []
    if any(row.spread is not None for row in averaged):
        sentences.append(SPREAD)
    conditions = []
    if any(row.diverged for row in averaged):
        conditions.append("did not diverge")
    if any(row.missed for row in averaged):
        conditions.append("reached the goal")
    if conditions:
        sentences.append(f"Means are over the seeds that {' and '.join(conditions)}.")
    return sentences


def _about_commits(rows: Sequence[Row]) -> list[str]:
    """Returns sentences on rows that do not come from one commit."""
    commits = [row.commit for row in rows if row.was_run]
    hashes = sorted({commit[:8] for commit in commits})
    sentences = []
    if len(hashes) > 1:
        listed = ", ".join(hashes)
        sentences.append(f"The rows come from separate commands, at the commits {listed}.")
    if any("+changes" in commit for commit in commits):
        sentences.append("Some runs were made in a checkout with uncommitted changes.")
    return sentences


def _causes(findings: Sequence[Finding]) -> list[str]:
    """Returns each cause of a miss once, after the names of its findings."""
    negative = [finding for finding in findings if finding.is_negative]
    groups = _names_by_text(negative, lambda finding: finding.cause or "not examined")
    return [f"Cause ({_listed(names)}): {text.rstrip('.')}." for text, names in groups.items()]


def _notes(title: str, findings: Sequence[Finding], text_of: Callable[[Finding], str]) -> list[str]:
    """Returns each different text once, after the names of its findings unless all have it."""
    groups = _names_by_text(findings, text_of)
    commonest = max(groups, key=lambda text: len(groups[text]))
    have_all_a_text = "" not in groups
    if have_all_a_text and LONG_LIST < len(groups[commonest]) < len(findings):
        del groups[commonest]  # so that it comes last
        groups[commonest] = ["all other rows"]
    groups.pop("", None)
    notes = []
    for text, names in groups.items():
        heading = f"{title} ({_listed(names)})" if len(names) < len(findings) else title
        notes.append(f"{heading}: {text.rstrip('.')}.")
    return notes


def _names_by_text(
    findings: Sequence[Finding], text_of: Callable[[Finding], str]
) -> dict[str, list[str]]:
    groups: dict[str, list[str]] = {}
    for finding in findings:
        groups.setdefault(text_of(finding), []).append(finding.name)
    return groups


def _listed(names: Sequence[str]) -> str:
    return "; ".join(dict.fromkeys(names))


def markdown(
    rows: Sequence[Row], paper: Paper | None = None, record: Sequence[CheckedResult] = ()
) -> str:
    """Returns the versions that made and confirmed the rows, a table for each kind of evidence
    with its notes, and the other measurements."""
    paper = paper or Paper()
    findings = judge(rows, paper)
    parts = about_versions(rows, record)
    for kind in HEADINGS:
        if chosen := [finding for finding in findings if finding.kind == kind]:
            parts += _section(kind, chosen)
    shown: set[object] = set()
    for claim in paper.claims:
        shown |= {claim.result, claim.above, claim.below, claim.near}
    others = [row for row in rows if row.paper is None and row.name not in shown]
    if len(others) > MAX_MEASUREMENTS:
        parts.append(f"The file of results has {len(others)} more measurements.")
    elif others:
        parts += ["**Without a verdict**", markdown_table(MEASURED, map(cells, others))]
    if sentences := _about_means(rows) + _about_commits(rows):
        parts.append(" ".join(sentences))
    return "\n\n".join(parts)


def _section(kind: str, findings: Sequence[Finding]) -> list[str]:
    """Returns the paragraphs for one kind of evidence: its title, its table and any notes."""
    table = markdown_table(HEADINGS[kind], [finding.cells for finding in findings])
    paragraphs = [f"**{kind}**", table]
    notes = _causes(findings)
    notes += _notes("Note", findings, lambda finding: finding.note)
    notes += _notes("Source", findings, lambda finding: finding.source)
    if notes:
        paragraphs.append("\n".join(f"- {note}" for note in notes))
    return paragraphs


BEGIN = "<!-- results -->"
END = "<!-- end of results -->"
"""Comments around the table in a README."""


def write_table(
    readme: Path,
    rows: Sequence[Row],
    markers: tuple[str, str] = (BEGIN, END),
    paper: Paper | None = None,
    record: Sequence[CheckedResult] = (),
) -> bool:
    """Replaces the text between two comments of a README. Returns False if it lacks them."""
    text = readme.read_text(encoding="utf-8") if exists(readme) else ""
    before, begin, rest = text.partition(markers[0])
    _, end, after = rest.partition(markers[1])
    if begin and end:
        write_atomically(readme, f"{before}{begin}\n{markdown(rows, paper, record)}\n{end}{after}")
    return bool(begin and end)
