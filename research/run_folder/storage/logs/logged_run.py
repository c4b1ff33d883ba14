"""Finds run folders, and reads what any run has logged: its settings, state and scores.

Nothing here writes a file, runs a run's own code, or imports JAX.
"""

import math
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cached_property
from pathlib import Path

import numpy as np

from research.base.file_status import exists, is_dir, is_file
from research.base.formats import Json
from research.errors import UserError
from research.run_folder.storage.folder import OWN_LOOP, RunFolder
from research.run_folder.storage.json_files import RESTORE
from research.run_folder.storage.logs.kept_steps import (
    AUTO,
    TRAINING_LOSS,
    VALIDATION_LOSS,
    Criterion,
    have_same_examples,
)
from research.run_folder.storage.logs.metrics import read_columns
from research.run_folder.storage.outcomes import OUTCOME, Outcome, state_of
from research.run_folder.storage.remote_runs import read_file
from research.run_folder.storage.risk_records import read_risks


class LoggedRun:
    """A run as its metrics and its outcome describe it. Raises UserError if a file is damaged."""

    label: str | None = None
    """The user's name for its group."""
    kind = OWN_LOOP
    """A text that runs share if they differ only in their seed."""
    seed = 0
    has_begun = True
    data = ""
    """A name that runs share if their losses can be compared."""

    def __init__(self, folder: RunFolder, config: Json, name: str | None = None):
        """`config` is the content of config.json. `name` is that of the folder by default."""
        self.folder = folder
        self.config = config
        self.name = name or self.path.resolve().name
        self.environment = folder.read("environment", missing_ok=True)
        with self._checking_types():
            self.steps = int(config["run"]["steps"])
            starts = [*self.environment.get("earlier", []), self.environment]
            self.started = str(starts[0].get("started", ""))
        self.settings: Json = {"run.steps": self.steps}
        """The settings in which runs may differ, by name."""

    @contextmanager
    def _checking_types(self) -> Iterator[None]:
        try:
            yield
        except (AttributeError, TypeError, ValueError, LookupError) as error:
            raise UserError(
                f"config.json, environment.json or step.json in {self.path} has a value of a wrong "
                f"type ({error}): {RESTORE}"
            ) from None

    @property
    def path(self) -> Path:
        """The run folder."""
        return self.folder.path

    @cached_property
    def columns(self) -> dict[str, np.ndarray]:
        """Every record of each metric."""
        return read_columns(self.folder.metrics)

    @cached_property
    def step(self) -> int:
        """The last step that was logged."""
        return int(self.columns["step"][-1]) if len(self.columns["step"]) else 0

    @cached_property
    def state(self) -> str:
        """Running, finished, diverged, failed or stopped."""
        return state_of(self.folder, self.step, self.steps) if self.has_begun else "failed"

    @property
    def error(self) -> str | None:
        """Why the run has failed, if it has."""
        return Outcome.read(self.path).error if self.state == "failed" else None

    @cached_property
    def criterion(self) -> Criterion:
        """The metric by which this run is ranked among others.

        A user's own loop has that of `keep_best`, or else its validation loss, or else its loss.
        A run without held-out examples has its loss.
        """
        if self.config.get("type") != OWN_LOOP:
            return TRAINING_LOSS if "training_loss" in self.columns else VALIDATION_LOSS
        keep_best = self.config["run"].get("keep_best")
        if keep_best not in (None, AUTO):
            return Criterion.of_own_loop(keep_best)
        return VALIDATION_LOSS if "validation_loss" in self.columns else TRAINING_LOSS

    @property
    def risks(self) -> str:
        """Names of the accepted risks that the run has met, with commas between them."""
        return ", ".join(sorted({record.name for record in read_risks(self.folder.path)}))

    def evaluation(self, at: str = "best") -> dict[str, float]:
        """Returns the record with the lowest validation loss, or the `last` one that has any."""
        if at not in ("best", "last"):
            raise UserError(f"--at must be best or last, but is {at}")
        return evaluation_at(at, self.folder, self.columns)

    def scores(self, at: str = "best") -> dict[str, float]:
        """Returns the validation and test scores, and the last value of every other metric."""
        scores = {"validation_loss": math.nan}
        for name, value in self.evaluation(at).items():
            if name == "step" or name.startswith("validation_"):
                scores["validation_step" if name == "step" else name] = value
        scores |= self._test_scores()
        has_evaluations = "validation_loss" in self.columns
        for name, column in self.columns.items():
            if name != "step" and not (has_evaluations and name.startswith("validation_")):
                logged = column[~np.isnan(column)]
                scores[name] = logged[-1].item() if len(logged) else math.nan
        return scores | self._score_of_criterion(at)

    def _score_of_criterion(self, at: str) -> dict[str, float]:
        """Returns the best or last value of a loop's own metric of `keep_best`, with its step."""
        name, sign = self.criterion
        values = self.columns.get(name, np.zeros(0))
        rows = np.flatnonzero(np.isfinite(values))
        if self.criterion in (VALIDATION_LOSS, TRAINING_LOSS) or not len(rows):
            return {}
        row = rows[np.argmin(sign * values[rows]) if at == "best" else -1]
        return {name: values[row].item(), f"{at}_step": self.columns["step"][row].item()}

    def _test_scores(self) -> dict[str, float]:
        return {}


def evaluation_at(at: str, folder: RunFolder, columns: dict[str, np.ndarray]) -> dict[str, float]:
    """Returns a run's `last` evaluation, or the `best` one of those with the same examples."""
    losses = columns.get("validation_loss", np.zeros(0))
    if not len(rows := np.flatnonzero(np.isfinite(losses))):
        return {}
    steps = columns["step"][rows].tolist()
    rows = rows[have_same_examples(folder, "validation_loss", steps, steps[-1])]
    row = rows[losses[rows].argmin() if at == "best" else -1]
    record = {name: column[row].item() for name, column in columns.items()}
    return {name: value for name, value in record.items() if not math.isnan(value)}


MAX_DEPTH = 3
"""Maximum number of folders between a run and the folder in which it is found."""


def is_run(folder: Path) -> bool:
    """Returns whether a folder has a run, or the error of a run that could not begin."""
    if is_file(folder / "config.json"):  # an exported model has one too
        return any(exists(folder / name) for name in ("environment.json", "metrics.jsonl"))
    return b'"config"' in (read_file(folder / OUTCOME) or b"")  # the settings that a sweep planned


def run_folders(root: Path, depth: int = MAX_DEPTH) -> Iterator[Path]:
    """Yields the run folders in `root` and in the folders below it."""
    try:
        folders = sorted(path for path in root.iterdir() if is_dir(path))
    except OSError:
        return
    for folder in folders:
        if is_run(folder):
            yield folder
        elif depth > 1 and not (folder.name.startswith(".") or is_file(folder / "config.json")):
            yield from run_folders(folder, depth - 1)
