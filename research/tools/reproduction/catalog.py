"""Finds and lists all reproductions, and summarizes their result files with every miss.

The folders of the experiments are in a checkout or in the installed package.
"""

import ast
import shutil
from collections import Counter
from pathlib import Path
from typing import NamedTuple

from research.base.configuration import nearest
from research.base.file_status import exists
from research.base.plain_text import markdown_table
from research.errors import UserError
from research.tools.reproduction.confirmation import (
    CheckedResult,
    checked_results,
    confirmed_by,
    count_verdicts,
    made_by,
    read_record,
)
from research.tools.reproduction.measurements import Row, read_rows, with_numbers
from research.tools.reproduction.paper import is_same_setting, load_paper, read_programs
from research.tools.reproduction.report import BEGIN, END
from research.tools.reproduction.verdicts import (
    CLAIM,
    NUMBERS,
    PROGRAM,
    Finding,
    judge,
    judge_program,
)

SHIPPED = Path(__file__).resolve().parents[2] / "experiments"
"""The experiments of this package. In a checkout, it is a link to `experiments/`."""


class Form(NamedTuple):
    """The files of one setting of an experiment."""

    code: str
    results: str
    figure: str
    markers: tuple[str, str]  # comments around its table in the README
    runs: str  # subfolder of its runs
    curves: str = "curves.json"
    confirmation: str = "confirmation.json"


DEFAULT = Form("experiment.py", "results.json", "figure.svg", (BEGIN, END), "")
FULL = Form(
    "full.py",
    "results_full.json",
    "figure_full.svg",
    ("<!-- full results -->", "<!-- end of full results -->"),
    "full",
    "curves_full.json",
    "confirmation_full.json",
)


def full_form(folder: Path) -> Form:
    """Returns the files of the paper's own setting. Raises UserError if the folder lacks it."""
    if exists(folder / FULL.code):
        return FULL
    if is_same_setting(folder / "paper.json"):
        return DEFAULT
    raise UserError(
        f"{folder.name} has no {FULL.code} with its paper's own setting: leave --full out, or "
        "write that file"
    )


def experiments_folder() -> Path:
    """Returns `experiments/` in the current folder if it has any, or else those of this package."""
    own = Path("experiments")
    return own if names(own) else SHIPPED.resolve()


def names(experiments: Path) -> dict[str, str]:
    """Returns the experiments in a folder, with the first line of their docstrings.

    Does not execute their code.
    """
    paths = sorted(experiments.glob("*/experiment.py"))
    return {path.parent.name: _first_line(path) for path in paths}


def list_experiments(experiments: Path | None = None) -> None:
    """Prints the experiments, and then the benchmarks of the default folder, one per line."""
    descriptions = names(experiments_folder() if experiments is None else experiments)
    for path in sorted(experiments_folder().glob("*/benchmark.py")) if experiments is None else ():
        descriptions[path.parent.name] = _first_line(path)
    width = max(map(len, descriptions), default=0)
    for name, description in descriptions.items():
        print(f"{name:<{width}}  {description}")


def find_experiment(name: str, experiments: Path | None) -> Path:
    """Returns the folder of the experiment `name`. Raises UserError if there is none."""
    places = [experiments_folder(), SHIPPED.resolve()] if experiments is None else [experiments]
    for place in places:
        if name in names(place):
            return place / name
    existing = list(names(places[0]))
    hint = nearest(name, existing)
    suggestion = f" {hint}" if hint.startswith("did") else ""
    listed = ", ".join(existing) or "none"
    raise UserError(f"there is no experiment `{name}`:{suggestion} {places[0]} has {listed}")


def output_folder(folder: Path, runs_folder: Path) -> Path:
    """Returns the folder for the results of the experiment in `folder`.

    An installed package stays unchanged, so the results of its experiments go beside their runs.
    """
    return runs_folder if folder.resolve().parent == SHIPPED else folder


def prepare_output(folder: Path, runs_folder: Path) -> Path:
    """Returns the `output_folder` of the experiment in `folder`, and gives it the README."""
    if output_folder(folder, runs_folder) == folder:
        return folder
    runs_folder.mkdir(parents=True, exist_ok=True)
    if not exists(runs_folder / "README.md"):
        shutil.copyfile(folder / "README.md", runs_folder / "README.md")
    return runs_folder


def _first_line(path: Path) -> str:
    try:
        docstring = ast.get_docstring(ast.parse(path.read_text(encoding="utf-8")))
    except SyntaxError as error:
        return f"{path} has a syntax error (line {error.lineno})"
    return docstring.splitlines()[0] if docstring else ""


VERDICTS = {
    NUMBERS: ("agrees", "misses", "undetermined"),
    PROGRAM: ("agrees", "misses"),
    CLAIM: ("holds", "fails", "undecided"),
}


def read_findings(folder: Path) -> list[Finding]:
    """Returns the findings of an experiment's stored results, in both settings."""
    findings = []
    for form in (DEFAULT, FULL):
        if exists(results := folder / form.results):
            paper = load_paper(folder / "paper.json", form is FULL)
            findings += judge(with_numbers(read_rows(results), paper.numbers), paper)
    return findings


def _read_checks(folder: Path) -> tuple[list[Row], list[CheckedResult]]:
    """Returns an experiment's stored rows, in both settings, and their last checks."""
    rows, results = [], []
    for form in (DEFAULT, FULL):
        stored = read_rows(folder / form.results)
        rows += stored
        results += checked_results(stored, read_record(folder / form.confirmation))
    return rows, results


def _confirmed_share(results: list[CheckedResult]) -> str:
    """Returns the version that last confirmed results, with their number unless it is all."""
    count = sum(result.verdict == "confirmed" for result in results)
    if not count:
        return "**none**"
    share = "" if count == len(results) else f": **{count} of {len(results)}**"
    return confirmed_by(results) + share


def summary(experiments: Path) -> str:
    """Returns Markdown with the verdicts and versions of each paper, and the counts of verdicts."""
    # A comparison of programs can belong to several papers, or to none.
    found = [judge_program(program) for program in read_programs(experiments)]
    papers, totals, checked = [], [], []
    for name in names(experiments):
        folder = experiments / name
        findings = read_findings(folder)
        found += [finding for finding in findings if finding.kind != PROGRAM]
        not_run = sum(finding.verdict == "not run" for finding in findings)
        waiting = [f"{not_run} of its results"] * bool(not_run)
        if exists(folder / FULL.code) and not exists(folder / FULL.results):
            waiting.append("`--full`")
        counts = [_count_verdicts(findings, kind) for kind in VERDICTS]
        rows, results = _read_checks(folder)
        checked += results
        versions = made_by(rows), _confirmed_share(results)
        papers.append((f"[{name}](../experiments/{name})", *counts, ", ".join(waiting), *versions))
    for kind in VERDICTS:
        for basis in sorted({finding.basis for finding in found}, reverse=True):
            if counted := _count_verdicts([f for f in found if f.basis == basis], kind):
                totals.append((kind + f", {basis}" * bool(basis), counted))
    totals.append(("Stored results at their last check", count_verdicts(checked)))
    headings = ("paper", *map(str.lower, VERDICTS), "not run", "made by", "confirmed by")
    by_paper = markdown_table(headings, papers)
    return f"{by_paper}\n\n{markdown_table(('all evidence', 'verdicts'), totals)}"


def _count_verdicts(findings: list[Finding], kind: str) -> str:
    """Returns the counts for one kind of evidence, such as `agrees: 4, **misses**: 1`."""
    chosen = [f for verdict in VERDICTS[kind] for f in findings if f.verdict == verdict]
    counts = Counter(finding.cells[-1] for finding in chosen if finding.kind == kind)
    return ", ".join(f"{verdict}: {count}" for verdict, count in counts.items())


def with_summary(page: str, experiments: Path) -> str:
    """Returns a `page` with the summary between the comments BEGIN and END."""
    before, after = page[: page.index(BEGIN)], page[page.index(END) :]
    return f"{before}{BEGIN}\n{summary(experiments)}\n{after}"
