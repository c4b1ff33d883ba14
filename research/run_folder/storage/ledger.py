"""The ledger of a run's checkpoints: `checkpoints.json` says why each one is kept.

    {"step": 200, "reason": "best", "score": {"metric": "validation_loss", "sign": 1, ...}}
    {"step": 500, "reason": "final"}
    {"step": 700, "reason": "newest"}

Only the newest checkpoints depend on the settings of the present start. Every other entry is a
promise that later starts keep. A best checkpoint goes only when a better one of the same contest is
complete, so a kill between the entry and its checkpoint loses nothing.
"""

import json
import math
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple

from research.base import formats
from research.base.file_status import exists
from research.base.formats import Json
from research.run_folder.storage.folder import RunFolder, write_atomically
from research.run_folder.storage.json_files import checking_types, read_json

LEDGER = "checkpoints.json"

REPAIR = "restore it from a copy, or delete it"


class Reason(StrEnum):
    """The reason for which a checkpoint is kept."""

    NEWEST = "newest"
    BEST = "best"
    PERIODIC = "periodic"
    FINAL = "final"
    BEFORE_CHANGE = "before a change"
    UNKNOWN = "kept before this ledger"


class Score(NamedTuple):
    """The evaluation that has made a checkpoint the best one."""

    metric: str
    sign: int
    """1 if lower values are better, -1 if higher ones are."""
    examples: str | None
    """Digest of the evaluated examples, if the run knows it."""
    value: float

    @property
    def contest(self) -> tuple[str, int, str | None]:
        """The properties that two scores must share to be compared."""
        return self.metric, self.sign, self.examples


class Entry(NamedTuple):
    """One reason to keep the checkpoint of a step. A step can have several."""

    step: int
    reason: Reason
    score: Score | None = None

    def to_json(self) -> Json:
        content: Json = {"step": self.step, "reason": self.reason.value}
        if self.score is not None:
            content["score"] = self.score._asdict()
        return content

    @classmethod
    def from_json(cls, content: Json) -> "Entry":
        score = None
        if stored := content.get("score"):
            metric = str(stored["metric"])
            examples = stored["examples"]
            score = Score(metric, int(stored["sign"]), examples, float(stored["value"]))
            if not math.isfinite(score.value):  # it could displace the true best checkpoint
                raise ValueError(f"a score is {score.value}")
        return cls(int(content["step"]), Reason(content["reason"]), score)


def read_entries(folder: RunFolder) -> list[Entry] | None:
    """Returns the promises in a run's ledger, or None if it has no ledger."""
    if not exists(path := folder.path / LEDGER):
        return None
    content = read_json(path, fix=REPAIR)
    formats.RUN.check(content[formats.KEY], path)
    with checking_types(path, REPAIR):
        entries = [Entry.from_json(entry) for entry in content["checkpoints"]]
    return [entry for entry in entries if entry.reason is not Reason.NEWEST]


def write_entries(folder: RunFolder, entries: Iterable[Entry]) -> None:
    """Writes the ledger of a run."""
    folder.check_owned()
    ordered = sorted(entries, key=lambda entry: entry.step)
    content = formats.RUN.numbered({"checkpoints": [entry.to_json() for entry in ordered]})
    write_atomically(folder.path / LEDGER, json.dumps(content, indent=2) + "\n")


@dataclass
class Ledger:
    """Decides which checkpoints a run keeps, on its disk and at its address."""

    newest: int = 2
    """Number of recent checkpoints to keep."""
    every: int | None = None
    """Number of steps between periodic checkpoints."""
    entries: list[Entry] = field(default_factory=list)
    """The promises. Some may be of steps that have no checkpoint yet, or not any more."""
    extra: set[int] = field(default_factory=set)
    """Steps that were saved only as the best one. They do not count among the newest."""

    def add(self, entry: Entry) -> None:
        """Adds a promise, in place of an earlier form of it."""

        def subject(of: Entry) -> tuple[object, ...]:
            return of.step, of.reason, of.score and (of.score.metric, of.score.sign)

        self.entries = [old for old in self.entries if subject(old) != subject(entry)] + [entry]

    def forget_after(self, step: int) -> None:
        """Takes back the promises for later steps, which the run is going to train again."""
        self.entries = [entry for entry in self.entries if entry.step <= step]

    def update(self, steps: Collection[int], has_others: bool = False) -> None:
        """Promises the periodic ones of the present `steps`, and forgets former best ones. A run
        that `has_others` at its address may still need those."""
        for step in {*self._periodic(steps)} - {*self._steps_with(Reason.PERIODIC)}:
            self.entries.append(Entry(step, Reason.PERIODIC))
        if not has_others:
            self.entries = [e for e in self.entries if e.score is None or e.step in steps]

    def kept(self, steps: Iterable[int]) -> set[int]:
        """Returns those of `steps` that stay, if all of them are complete."""
        present = {*steps}
        promised = [entry for entry in self.entries if entry.step in present]
        best: dict[object, tuple[float, int]] = {}  # by contest: the signed value, and its step
        for step, _, score in promised:
            if score is not None:
                rank = score.sign * score.value, step
                best[score.contest] = min(rank, best.get(score.contest, rank))
        return {
            *self._newest(present),
            *self._periodic(present),
            *(entry.step for entry in promised if entry.score is None),
            *(step for _, step in best.values()),
        }

    def listing(self, steps: Iterable[int]) -> list[Entry]:
        """Returns the entries of the file, for a run with these checkpoints."""
        return self.entries + [Entry(step, Reason.NEWEST) for step in self._newest(steps)]

    def _newest(self, steps: Iterable[int]) -> list[int]:
        return sorted({*steps} - self.extra)[-self.newest :]

    def _periodic(self, steps: Iterable[int]) -> list[int]:
        return [step for step in {*steps} - self.extra if self.every and step % self.every == 0]

    def _steps_with(self, reason: Reason) -> list[int]:
        return [entry.step for entry in self.entries if entry.reason is reason]
