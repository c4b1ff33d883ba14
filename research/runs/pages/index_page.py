"""The entries of experiments on the page of all runs, with their identity, totals and privacy."""

from collections.abc import Mapping
from pathlib import Path

from research.base.formats import Json
from research.hosts.group.log import warn_of_failure
from research.run_folder.pages.index_page import (
    Entries,
    entry_of,
    read_entries,
    write_entries,
)
from research.runs.storage.table import StoredRun


def write_index(root: Path, states: Mapping[Path, str] | None = None, known: Entries = ()) -> Path:
    """Writes the page of all runs below `root`, of any kind. See `write_entries`."""
    return write_entries(root, states or {}, _read_entry, known)


def read_runs(root: Path) -> list[Json]:
    """Returns the entries of all runs below `root`, of any kind. See `read_entries`."""
    return read_entries(root, warn_of_failure, _read_entry)


def _read_entry(folder: Path, name: str) -> Json:
    return page_entry(StoredRun(folder, name))


def page_entry(run: StoredRun) -> Json:
    """Returns what the page of all runs has about a run. Its curves are thinned."""
    return entry_of(run) | {"unit": run.unit, "privacy_warning": run.privacy_warning}
