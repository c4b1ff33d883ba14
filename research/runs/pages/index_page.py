"""The entries of experiments on the page of all runs, with their identity, totals and privacy."""

from collections.abc import Callable, Mapping
from pathlib import Path

from research.base.formats import Json
from research.hosts.group.log import warn_of_failure
from research.run_folder.pages.index_page import (
    Entries,
    entry_of,
    read_entries,
    write_entries,
)
from research.run_folder.storage.logs.metrics import page_columns
from research.runs.storage.table import StoredRun


def write_index(root: Path, states: Mapping[Path, str] | None = None, known: Entries = ()) -> Path:
    """Writes the page of all runs below `root`, of any kind. See `write_entries`."""
    return write_entries(root, states or {}, _read_entry, known)


def read_runs(
    root: Path, report: Callable[[str], None] = warn_of_failure, known: Entries = ()
) -> list[Json]:
    """Returns the entries of all runs below `root`, of any kind. See `read_entries`."""
    return read_entries(root, report, _read_entry, known)


def _read_entry(folder: Path, name: str) -> Json:
    return page_entry(StoredRun(folder, name))


def read_run(folder: Path) -> Json:
    """Returns one run, as `read_runs` does, with every record of all its metrics."""
    run = StoredRun(folder)
    return page_entry(run) | {"columns": page_columns(run.columns, None)}


def page_entry(run: StoredRun) -> Json:
    """Returns what the page of all runs has about a run. Its curves are thinned."""
    return entry_of(run) | {"unit": run.unit, "privacy_warning": run.privacy_warning}
