"""The page of all runs: `index.html` in the folder above the run folders."""

import os
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from research.errors import UserError
from research.hosts.group.log import warn
from research.run_folder.pages.html_page import content_of, html_page, is_index
from research.run_folder.storage.folder import RunFolder, state_of, write_atomically
from research.run_folder.storage.metrics import page_columns
from research.runs.plots.curves import INTERVAL, interval_factor
from research.runs.storage.table import (
    Member,
    StoredRun,
    groups_of,
    run_folders,
)

MAX_POINTS = 50
"""Number of points in a long curve of this page, about, so that it can have hundreds of runs."""

FORMAT = 8
"""Version of the content. Change it if an older page cannot be used again."""

METRICS = ("step", "seconds", "loss", "accuracy", "validation_loss", "validation_accuracy")
"""Metrics that can be compared between runs."""

TOTALS = ("tokens", "examples", "bytes_sent_total", "epsilon")
"""Further metrics in the curves of this page."""


Entries = Sequence[dict[str, Any]]


def write_index(root: Path, states: Mapping[Path, str] | None = None, known: Entries = ()) -> Path:
    """Writes the page of all runs below `root`, and returns its path.

    `states` has the states of run folders that the caller knows better than their files. `known`
    is that of `read_runs`.

    Raises UserError if `root` has another `index.html`.
    """
    path = root / "index.html"
    if path.exists() and not is_index(path):
        raise UserError(f"{path} is not a page of runs: move it away, so that one can be written")
    damaged: list[str] = []
    runs = read_runs(root, damaged.append, known)
    for folder, state in (states or {}).items():
        name = os.path.relpath(folder.absolute(), root.absolute())
        runs = [run | {"state": state} if run["name"] == name else run for run in runs]
    content = {"runs": runs, "damaged": damaged, "written": time.time(), "meaning": INTERVAL}
    counts = range(2, len({run["seed"] for run in runs}) + 1)
    content["intervals"] = {count: interval_factor(count) for count in counts}
    text = html_page("Runs", "index", content)
    write_atomically(path, text)
    return path


def read_runs(
    root: Path, report: Callable[[str], None] = warn, known: Entries = ()
) -> list[dict[str, Any]]:
    """Returns the runs below `root`, newest first: name, group, state, settings and curves.

    Takes runs whose files have not changed from the `known` ones, or else from the page in `root`.
    `report` gets a sentence about each run that is left out, because it cannot be read.
    """
    earlier = {run["name"]: run for run in known or content_of(root / "index.html").get("runs", [])}
    runs = []
    for folder in run_folders(root):
        name, version = str(folder.relative_to(root)), _version(folder)
        run = earlier.get(name, {})
        try:
            if run.get("version") != version:
                run = page_entry(StoredRun(folder, name)) | {"version": version}
            else:
                run["state"] = state_of(RunFolder(folder), run["step"], run["steps"])
            runs.append(run)
        except UserError as error:
            report(f"the run {name} is left out: {error}")
    members = [Member(r["name"], None, r["kind"], r["seed"], r["has_begun"]) for r in runs]
    runs = [run | {"group": group} for run, group in zip(runs, groups_of(members), strict=True)]
    return sorted(runs, key=lambda run: run["started"], reverse=True)


def _version(folder: Path) -> list[int]:
    """Returns numbers that change with the files of a run."""
    numbers = [FORMAT]
    names = ["config", "format", "environment", "data", "step", "identity", "history", "parent"]
    names += ["guarantee", "outcome", "evaluation"]
    for name in ("metrics.jsonl", *(f"{name}.json" for name in names)):
        try:
            status = os.stat(f"{folder}/{name}")
            numbers += [status.st_mtime_ns, status.st_size]
        except OSError:
            numbers += [0, 0]
    return numbers


def read_run(folder: Path) -> dict[str, Any]:
    """Returns one run, as `read_runs` does, with every record of all its metrics."""
    run = StoredRun(folder)
    return page_entry(run) | {"columns": page_columns(run.columns, None)}


def page_entry(run: StoredRun) -> dict[str, Any]:
    """Returns what the page of all runs has about a run. Its curves are thinned."""
    columns = {name: run.columns[name] for name in (*METRICS, *TOTALS) if name in run.columns}
    names = (
        "name kind seed has_begun state error started step steps unit privacy_warning settings data"
    )
    return {name: getattr(run, name) for name in names.split()} | {
        "scores": run.scores(),
        "best": {name: value for name, value in run.evaluation().items() if name in METRICS},
        "columns": page_columns(columns, MAX_POINTS) if run.step else {},
    }
