"""Trains the missing runs of a comparison, prints its table and writes its page.

A user's method from `--add` gets a row only if it holds the laws, and if a second run has the same
bits.
"""

import os
import subprocess
import tempfile
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from rich import box
from rich.table import Table

from research.errors import RunError, UserError
from research.hosts.group.processes import count
from research.hosts.launcher.program import module_command
from research.parallel.spmd.compilation import optimizations
from research.runs.clean import TEMPORARY_PREFIX
from research.runs.plots.console import report_console
from research.tools.comparison.page import check_page, claims_table, read_results, table, write_page
from research.tools.comparison.records import Comparison, Method, Size
from research.tools.comparison.runs import Finished, best_value, plan, train_missing, train_run
from research.tools.comparison.summary import effects, rows_of


def compare(
    comparison: Comparison,
    methods: tuple[Method, ...],
    sizes: Sequence[Size],
    directory: Path,
    page: Path,
    command: str,
    entries: Sequence[Method] = (),
) -> None:
    """Trains the missing runs of these methods and sizes in `directory`, and writes the page into
    `page`.

    Runs that the `results.json` of the page has already are not repeated. Raises UserError if one
    of the new methods `entries` does not give the same bits twice.
    """
    _check_single_process()
    part = replace(comparison, methods=methods)
    check_page(page)
    finished = train_missing(part, sizes, directory, read_results(page), _say, command)
    for method in entries:
        check_repetition(comparison, method, sizes[0], finished, directory)
        _say(f"{method.name}: a repeated run has the same bits")
    write_page(comparison, finished, page)
    for size in sizes:
        print_tables(comparison, size, finished)
    print(f"written: {page / 'README.md'}")


def compare_quickly(comparison: Comparison) -> Finished:
    """Runs a tiny form of every method in a temporary folder, and prints the table."""
    _check_single_process()
    small = comparison.small()
    with tempfile.TemporaryDirectory(prefix=TEMPORARY_PREFIX) as folder, optimizations(False):
        finished = train_missing(small, small.sizes, Path(folder), {}, _say)
    print_tables(small, small.quick, finished)
    print("quick form, too small for conclusions: nothing was written")
    return finished


def _check_single_process() -> None:
    if count() > 1:
        raise UserError(
            f"research compare needs a single process, but there are {count()}: start it several "
            "times without `research launch`, with the same folder"
        )


def _say(line: str) -> None:
    print(line, flush=True)


def print_tables(comparison: Comparison, size: Size, finished: Finished) -> None:
    """Prints the methods, the lowest loss first, and the papers' claims."""
    console = report_console()
    rows = rows_of(comparison, size, finished)
    found = effects(comparison, rows)
    claims = [claims_table(found, links=False)] if found else []
    for cells in [table(comparison, rows, links=False), *claims]:
        printed = Table(title=f"size {size.name}", title_justify="left", box=box.SIMPLE_HEAD)
        for heading in cells[0]:
            printed.add_column(heading, no_wrap=heading in ("method", "validation loss"))
        for line in cells[1:]:
            printed.add_row(*line)
        console.print(printed, highlight=False, markup=False)


def check_laws(comparison_file: Path, method_file: Path) -> None:
    """Raises UserError if the method in a file breaks a law.

    The laws need virtual devices, and this process may have other devices. So a new process checks
    them.
    """
    with tempfile.NamedTemporaryFile("r", encoding="utf-8") as report:
        files = [str(comparison_file), str(method_file), report.name]
        status = subprocess.call(
            [*module_command("research.tools.comparison.laws"), *files],
            env=os.environ | {"JAX_PLATFORMS": "cpu"},
        )
        if problem := report.read():
            raise UserError(f"--add {method_file}: {problem}")
    if status:
        raise RunError(f"--add {method_file} fails with the error above: correct the file")


def check_repetition(
    comparison: Comparison, method: Method, size: Size, finished: Finished, directory: Path
) -> None:
    """Trains the first seed of a finished method again. Raises UserError if a loss differs."""
    value = best_value(comparison, method, size, finished)
    assert value is not None, "training comes first"
    run = plan(comparison, method, size, value, comparison.seeds[0])
    first, second = finished[run.name], train_run(run, directory / "repetitions" / run.name)
    if second.points != first.points:
        raise UserError(
            f"{method.name} has other losses when {run.name} is repeated, at the end {second.loss} "
            f"instead of {first.loss}: draw all random numbers from the key of the step, and "
            "train both runs on the same kind of machine"
        )
