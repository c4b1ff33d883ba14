"""The page of a run: `index.html` in its folder, which any browser opens without a server.

It has the run's state, curves, images and starts. `train` adds sections about its experiment.
"""

import base64
import time
from pathlib import Path

import numpy as np

from research.base.file_status import exists
from research.base.formats import Json
from research.hosts.group.log import errors_as_warnings
from research.run_folder.pages.html_page import html_page, index_folder, link_to_index
from research.run_folder.pages.index_page import write_entries
from research.run_folder.storage.folder import RunFolder, write_atomically
from research.run_folder.storage.logs.logged_run import evaluation_at
from research.run_folder.storage.logs.metrics import Curves, Record, newest_media, page_columns
from research.run_folder.storage.outcomes import state_at_end, state_of

EVERY_SECONDS = 10.0
"""Minimum time between two versions of a page."""

MAX_SHARE = 0.005
"""Maximum share of the training time that pages take."""

MAX_TEXT = 20_000
"""Maximum number of characters of a sample on a page."""

FILES = (
    "config.json",
    "environment.json",
    "schema.json",
    "metrics.jsonl",
    "step.json",
    "evaluation.json",
    "clients.svg",
    "reliability.svg",
    "nll_over_members.svg",
    "generations.jsonl",
    "releases.json",
    "not_finite.json",
    "sample.txt",
)
"""Files to which a page has links. Secret keys are never among them."""


class LivePage:
    """A tracker that keeps the page of a running run up to date, and the page of all runs."""

    def __init__(self, folder: RunFolder, records: list[Record], steps: int):
        """`records` are those that the run has logged before it was resumed."""
        self._folder = folder
        self._curves = Curves(records)
        self._steps = steps
        self._due_time = 0.0
        self._write("running")

    def log(self, record: Record) -> None:
        """Adds a record, and writes the pages if they are old enough."""
        self._curves.add(record)
        if time.perf_counter() >= self._due_time:
            self._write("running")

    def close(self) -> None:
        """Writes the last version, with the state in which the run has ended."""
        step = int(self._curves.last.get("step", 0))
        self._write(state_at_end(self._folder, step, self._steps))

    def _write(self, state: str) -> None:
        if self._folder.loss():
            return
        began = time.perf_counter()
        with errors_as_warnings("the page of this run was not written"):
            write_page(self._folder, self._content(state))
            root = index_folder(self._folder.path)
            if root is not None:
                self._write_index(root, state)
        now = time.perf_counter()
        self._due_time = now + max(EVERY_SECONDS, (now - began) / MAX_SHARE)

    def _content(self, state: str) -> Json:
        return folder_content(self._folder, self._curves.arrays(), self._curves.last, state)

    def _write_index(self, root: Path, state: str) -> None:
        write_entries(root, {self._folder.path: state})


def write_page(folder: RunFolder, content: Json) -> None:
    """Writes the page of a run, with the content of `folder_content` and any further sections."""
    text = html_page(f"{content['name']} · {content['state']}", "run", content)
    write_atomically(folder.path / "index.html", text)


def folder_content(
    folder: RunFolder, columns: dict[str, np.ndarray], last: Record, state: str = ""
) -> Json:
    """Returns what the page of every run shows. It comes only from files that can be published.

    `columns` has all records, and `last` is the newest one. The `state` is read if it is not given.
    """
    path = folder.path
    step = int(last.get("step", 0))
    steps = folder.read("config").get("run", {}).get("steps", 0)
    environment = folder.read("environment", missing_ok=True)
    starts = [*environment.get("earlier", []), environment]
    return {
        "name": path.resolve().name,
        "index": link_to_index(path),
        "state": state or state_of(folder, step, steps),
        "written": time.time(),
        "step": step,
        "steps": steps,
        "unit": "steps",
        "best": evaluation_at("best", folder, columns),
        "last": last,
        "columns": page_columns(columns) if last else {},
        "starts": [_start(start) for start in starts],
        "media": [_medium(file) for file in newest_media(path)],
        "files": [name for name in FILES if exists(path / name)],
    }


def _start(environment: Json) -> Json:
    return {
        "time": environment.get("started", ""),
        "command": environment.get("command", [])[1:],
        "hardware": environment.get("hardware", ""),
        "versions": environment.get("versions", {}),
        "git": environment.get("git"),
    }


MAX_IMAGE_BYTES = 2**21
"""A page contains images up to this size, and has links to larger ones."""


def _medium(file: Path) -> Json:
    content = {"name": file.parent.name, "step": int(file.stem), "file": "/".join(file.parts[-3:])}
    if file.suffix == ".txt":
        return content | {"text": read_text(file)}
    is_small = file.stat().st_size <= MAX_IMAGE_BYTES
    return content | {"image": base64.b64encode(file.read_bytes()).decode() if is_small else ""}


def read_text(path: Path) -> str:
    """Returns the beginning of a text file, or an empty text if there is no such file."""
    if not exists(path):
        return ""
    with open(path, encoding="utf-8", errors="replace") as file:
        return file.read(MAX_TEXT)
