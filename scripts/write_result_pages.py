"""Writes the pages that show published results again, from their result files. Trains nothing.

python scripts/write_result_pages.py

Stored rows first get the numbers and tolerances that their `paper.json` has now.
"""

import inspect
import re
from pathlib import Path

from research.algorithms import ALGORITHMS
from research.base.plain_text import markdown_table
from research.tools.comparison.page import read_results, write_page
from research.tools.comparison.records import load_comparison
from research.tools.reproduction.catalog import DEFAULT, FULL, with_summary
from research.tools.reproduction.confirmation import read_record
from research.tools.reproduction.measurements import read_rows, with_numbers, write_rows
from research.tools.reproduction.paper import load_paper, read_programs
from research.tools.reproduction.report import HEADINGS, write_table
from research.tools.reproduction.verdicts import PROGRAM, judge_program

ROOT = Path(__file__).resolve().parents[1]
OUTSIDE_CODE = {
    "tested": "It was run, and a test keeps its numbers.",
    "run": "It gave our results up to rounding and the stated differences. No test keeps them.",
    "read": "Its update rule was compared with ours by reading.",
    "none": "No outside code was compared.",
}


def with_outside_code(page: str) -> str:
    """Returns a `page` with the table of how each algorithm was compared with outside code. It
    follows from `experiments/same_program/` and from the docstrings of the algorithms' files."""
    tested = {program.method for program in read_programs(ROOT / "experiments")}
    names: dict[str, list[str]] = {kind: [] for kind in OUTSIDE_CODE}
    for name, algorithm in ALGORITHMS.items():
        text = inspect.getdoc(inspect.getmodule(algorithm)) or ""
        stated = "run" if "(run" in text else "read" if "(read" in text else "none"
        names["tested" if name in tested else stated].append(f"`{name}`")
    table = "| outside code | meaning | algorithms |\n|---|---|---|\n" + "".join(
        f"| {kind} | {meaning} | {len(names[kind])}: {', '.join(names[kind])} |\n"
        for kind, meaning in OUTSIDE_CODE.items()
        if names[kind]
    )
    between = r"(?s)(?<=<!-- outside code -->\n).*(?=<!-- end of outside code -->)"
    return re.sub(between, lambda _: table, page)


def with_programs(page: str) -> str:
    """Returns a `page` with the table of all comparisons in `experiments/same_program/`."""
    lines = [judge_program(program).cells for program in read_programs(ROOT / "experiments")]
    begin, end = DEFAULT.markers
    table = markdown_table(HEADINGS[PROGRAM], lines)
    return f"{page[: page.index(begin)]}{begin}\n{table}\n{page[page.index(end) :]}"


def main() -> None:
    """Writes the tables of the reproductions, their summary, and the page of the comparison."""
    for form in (DEFAULT, FULL):
        for results in ROOT.glob(f"experiments/*/{form.results}"):
            stored = read_rows(results)
            paper = load_paper(results.with_name("paper.json"), form is FULL)
            rows = with_numbers(stored, paper.numbers)
            if rows != stored:
                write_rows(results, rows)
            record = read_record(results.with_name(form.confirmation))
            write_table(results.with_name("README.md"), rows, form.markers, paper, record)
    page = ROOT / "docs/reproductions.md"
    text = with_summary(page.read_text(encoding="utf-8"), ROOT / "experiments")
    page.write_text(text, encoding="utf-8")
    page = ROOT / "experiments/same_program/README.md"
    text = with_programs(page.read_text(encoding="utf-8"))
    page.write_text(with_outside_code(text), encoding="utf-8")
    folder = ROOT / "docs/results/low_communication"
    comparison = load_comparison(ROOT / "configs/bench/low_communication.py")
    write_page(comparison, read_results(folder), folder)


if __name__ == "__main__":
    main()
