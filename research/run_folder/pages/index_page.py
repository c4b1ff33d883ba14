"""The page of all runs: `index.html` in the folder above the run folders.

The page keeps an entry for each run, which is read again only if the run's files change. A user's
own loop can read only runs of its kind. It keeps the entries that `train` has written for others.
"""

import os
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from research.base.file_status import exists
from research.base.formats import Json
from research.errors import UserError
from research.run_folder.pages.html_page import content_of, html_page, is_index
from research.run_folder.storage.folder import RunFolder, write_atomically
from research.run_folder.storage.logs.logged_run import LoggedRun, run_folders
from research.run_folder.storage.logs.metrics import page_columns
from research.run_folder.storage.logs.seeds import INTERVAL, Member, groups_of, interval_factor
from research.run_folder.storage.outcomes import Outcome, state_of
from research.run_folder.storage.private_runs import has_private_data

MAX_POINTS = 50
"""Number of points in a long curve of this page, about, so that it can have hundreds of runs."""

FORMAT = 8
"""Version of the content. Change it if an older page cannot be used again."""

METRICS = ("step", "seconds", "loss", "accuracy", "validation_loss", "validation_accuracy")
"""Metrics that can be compared between runs."""

TOTALS = ("tokens", "examples", "flops", "bytes_sent_total", "epsilon")
"""Further metrics in the curves of this page."""

Entries = Sequence[Json]

Reader = Callable[[Path, str], Json]
"""Returns the entry of any run, from its folder and its name."""


def write_entries(
    root: Path, states: Mapping[Path, str], read: Reader | None = None, known: Entries = ()
) -> Path:
    """Writes the page of all runs below `root`, and returns its path.

    `states` has the states of run folders that the caller knows better than their files. `read`
    and `known` are those of `read_entries`.

    Raises UserError if `root` has another `index.html`.
    """
    path = root / "index.html"
    if exists(path) and not is_index(path):
        raise UserError(f"{path} is not a page of runs: move it away, so that one can be written")
    damaged: list[str] = []
    runs = read_entries(root, damaged.append, read, known)
    for folder, state in states.items():
        name = os.path.relpath(folder.absolute(), root.absolute())
        runs = [run | {"state": state} if run["name"] == name else run for run in runs]
    seed_counts = range(2, len({run["seed"] for run in runs}) + 1)
    content = {
        "runs": runs,
        "damaged": damaged,
        "written": time.time(),
        "meaning": INTERVAL,
        "intervals": {count: interval_factor(count) for count in seed_counts},
    }
    shows_private = any(has_private_data(root / run["name"]) for run in runs)
    write_atomically(path, html_page("Runs", "index", content), 0o600 if shows_private else 0o666)
    return path


def read_entries(
    root: Path, report: Callable[[str], None], read: Reader | None, known: Entries = ()
) -> list[Json]:
    """Returns the runs below `root`, newest first: name, group, state, settings and curves.

    Takes runs whose files have not changed from the `known` ones, or else from the page in `root`.
    Without `read`, only users' own loops are read. `report` gets a sentence about each run that is
    left out.
    """
    earlier = {run["name"]: run for run in known or content_of(root / "index.html").get("runs", [])}
    runs = []
    for folder in run_folders(root):
        name = str(folder.relative_to(root))
        try:
            runs.append(_current_entry(RunFolder(folder), name, earlier.get(name, {}), read))
        except UserError as error:
            report(f"the run {name} is left out: {error}")
    members = [Member(r["name"], None, r["kind"], r["seed"], r["has_begun"]) for r in runs]
    runs = [run | {"group": group} for run, group in zip(runs, groups_of(members), strict=True)]
    return sorted(runs, key=lambda run: run["started"], reverse=True)


def _current_entry(folder: RunFolder, name: str, earlier: Json, read: Reader | None) -> Json:
    version = _version(folder.path)
    can_be_completed = read is not None and earlier.get("is_brief", False)
    if earlier.get("version") == version and not can_be_completed:
        if not earlier["has_begun"]:
            return earlier
        return earlier | {"state": state_of(folder, earlier["step"], earlier["steps"])}
    if read is not None:
        return read(folder.path, name) | {"version": version}
    if folder.is_of_own_loop:
        run = LoggedRun(folder, folder.read("config"), name)
        return entry_of(run) | {"version": version, "is_brief": True}
    if earlier.get("version", [])[:1] != [FORMAT]:
        raise UserError("use `research runs` to add it")
    # The entry keeps its old version, so that the next writer with `read` replaces it.
    step = max(earlier["step"], Outcome.read(folder.path).step)
    return earlier | {"state": state_of(folder, step, earlier["steps"])}


def _version(folder: Path) -> list[int]:
    """Returns numbers that change with the files of a run."""
    numbers = [FORMAT]
    names = ["config", "format", "environment", "data", "step", "identity", "history", "parent"]
    names += ["guarantee", "outcome", "evaluation", "risks"]
    for name in ("metrics.jsonl", *(f"{name}.json" for name in names)):
        try:
            status = os.stat(f"{folder}/{name}")
            numbers += [status.st_mtime_ns, status.st_size]
        except OSError:
            numbers += [0, 0]
    return numbers


def entry_of(run: LoggedRun) -> Json:
    """Returns what the page of all runs has about a run, with thinned curves."""
    columns = {name: run.columns[name] for name in (*METRICS, *TOTALS) if name in run.columns}
    return {
        "name": run.name,
        "kind": run.kind,
        "seed": run.seed,
        "has_begun": run.has_begun,
        "state": run.state,
        "error": run.error,
        "risks": run.risks,
        "started": run.started,
        "step": run.step,
        "steps": run.steps,
        "settings": run.settings,
        "data": run.data,
        "scores": run.scores(),
        "criterion": list(run.criterion),
        "best": {name: value for name, value in run.evaluation().items() if name in METRICS},
        "columns": page_columns(columns, MAX_POINTS) if run.step else {},
    }
