"""How a run has last ended, and the state that pages and tables show for it."""

import json
from pathlib import Path
from typing import NamedTuple

from research.base.durable_files import write_atomically
from research.migrations import run_files
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.json_files import read_json

OUTCOME = "outcome.json"


class Outcome(NamedTuple):
    """How a run has last ended. A run that was killed, or is of an earlier version, has none."""

    state: str = ""
    """Finished, ended (by the user's code), stopped (by a signal or its budget), diverged or
    failed."""
    step: int = 0
    steps: int = 0
    """The planned length. A run that has finished with its stream is shorter."""
    error: str | None = None

    @classmethod
    def read(cls, folder: Path) -> "Outcome":
        """Returns the outcome of a run. Raises UserError if its file is damaged."""
        stored = run_files.outcome(read_json(folder / OUTCOME, fix="delete it"))
        return cls(**{name: stored[name] for name in cls._fields if name in stored})

    def write(self, folder: Path, **details: object) -> None:
        write_atomically(folder / OUTCOME, json.dumps(self._asdict() | details) + "\n")


def state_of(folder: RunFolder, step: int, steps: int) -> str:
    """Returns running, finished, diverged, failed or stopped. `step` is the last logged one."""
    if folder.is_in_use():
        return "running"
    return state_at_end(folder, step, steps)


def state_at_end(folder: RunFolder, step: int, steps: int) -> str:
    """Returns the state of a run that no process trains any more."""
    diverged_at = read_json(folder.path / "not_finite.json").get("step", 0)
    if diverged_at == step > 0 and Outcome.read(folder.path).state == "diverged":
        return "diverged"  # a step is logged before its state is checked
    has_epochs = not steps and "epochs" in folder.read("config", missing_ok=True).get("run", {})
    if step >= steps and not has_epochs:
        return "finished"
    outcome = Outcome.read(folder.path)
    if outcome == Outcome("finished", step, steps) or (has_epochs and outcome.state == "finished"):
        return "finished"
    if diverged_at > step:
        return "diverged"
    return "failed" if outcome.error and outcome.step >= step else "stopped"
