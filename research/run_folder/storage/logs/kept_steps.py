"""Ranks the evaluations of a run, and finds the checkpoint that a user chooses.

Only evaluations of the same examples compete, and `environment.json` says which these are.
A user chooses a checkpoint with `--step`: a number, or `best`.
"""

import math
import re
from collections.abc import Container, Iterable, Sequence
from itertools import compress
from typing import Literal, NamedTuple

from research.errors import UserError
from research.hosts.group.log import inform
from research.run_folder.storage.disk_errors import matching
from research.run_folder.storage.folder import RunFolder, complete_steps
from research.run_folder.storage.ledger import Entry, Reason, Score, read_entries
from research.run_folder.storage.logs.metrics import Record, read
from research.run_folder.storage.remote_runs import fetch_step, steps_at_address

AUTO = "auto"
PREFIX = "validation_"

DIRECTIONS = {
    "min": {"loss", "error", "perplexity"}
    | {"err", "ppl", "nll", "bpb", "mse", "rmse", "mae", "wer", "fid"},
    "max": {"accuracy", "auc", "f1", "precision", "recall", "r2"}
    | {"acc", "auroc", "iou", "miou", "bleu", "psnr", "reward", "return"},
}
"""Last words of the names of metrics whose direction is known."""

EVALUATIONS = frozenset({"validation", "valid", "val", "evaluation", "eval", "test"})
"""Words that mark a metric as the result of an evaluation, as in `val_loss` or `eval/return`."""

QUALIFIERS = EVALUATIONS | {"mean", "avg", "top1", "top5"}
"""Words that do not change the direction of a metric, as in `Loss/test` or `reward_mean`."""

SPLIT = "validation split"


class Evaluated(NamedTuple):
    """The examples on which one start of a run evaluates."""

    first_step: int
    digests: dict[str, str]
    """Digest of the examples of each task by its name, and of those of the `SPLIT`."""

    @classmethod
    def read(cls, folder: RunFolder) -> list["Evaluated"]:
        """Returns the records of all starts, oldest first. Versions up to 0.9 wrote none."""
        return folder.starts("evaluated", lambda x: cls(int(x["first_step"]), dict(x["digests"])))


def have_same_examples(
    folder: RunFolder, metric: str, steps: Iterable[float], reference: float
) -> list[bool]:
    """Returns for each of `steps` whether its `metric` has the examples of the step `reference`."""
    starts = Evaluated.read(folder)
    wanted = examples_at(starts, metric, reference)
    return [examples_at(starts, metric, step) == wanted for step in steps]


def examples_at(starts: Sequence[Evaluated], metric: str, step: float) -> str | None:
    """Returns the digest of the examples on which a run has computed `metric` at `step`."""
    task = metric.removeprefix(PREFIX).partition("/")[0]
    for start in reversed(starts):
        if start.first_step <= step:
            return start.digests.get(task, start.digests.get(SPLIT))
    return None


class Criterion(NamedTuple):
    """The metric by which evaluations are compared."""

    name: str
    """Name of the metric in a record, such as `validation_loss`."""
    sign: int
    """1 if lower values are better, -1 if higher ones are."""

    @classmethod
    def of(cls, setting: str | None) -> "Criterion":
        """Returns the criterion of `--run.keep-best`. Raises UserError if its direction is
        unknown."""
        direction, _, name = ("loss" if setting in (None, AUTO) else str(setting)).rpartition(":")
        if not (sign := _sign(direction, name)):
            raise UserError(
                f"--run.keep-best {setting} does not say whether low or high values are better: "
                f"use min:{name} or max:{name}"
            )
        return cls(PREFIX + name.removeprefix(PREFIX), sign)

    @classmethod
    def of_own_loop(cls, setting: str | None) -> "Criterion":
        """Returns the criterion of `open_run`, whose metrics have the names that the user gives."""
        direction, _, name = str(setting).rpartition(":")
        if setting in (None, AUTO):
            name = "validation_loss"
        if not (sign := _sign(direction, name)) or not name:
            raise UserError(
                f'keep_best="{setting}" does not say whether low or high values are better: use '
                f'"min:{name or "NAME"}" or "max:{name or "NAME"}"'
            )
        return cls(name, sign)

    @classmethod
    def of_run(cls, folder: RunFolder, setting: str | None) -> "Criterion":
        """Returns the criterion that a `keep_best` means for the kind of run in `folder`."""
        return cls.of_own_loop(setting) if folder.is_of_own_loop else cls.of(setting)

    def entry(self, record: Record, examples: str | None) -> Entry:
        """Returns the entry of the ledger that keeps the step of `record` as the best one."""
        score = Score(self.name, self.sign, examples, float(record[self.name]))
        return Entry(int(record["step"]), Reason.BEST, score)

    def comparable(
        self, folder: RunFolder, records: Iterable[Record], step: float | None = None
    ) -> list[Record]:
        """Returns the evaluations that have the examples of `step` (None: of the newest one)."""
        scored = [record for record in records if math.isfinite(record.get(self.name, math.nan))]
        if not scored:
            return []
        steps = [record["step"] for record in scored]
        reference = steps[-1] if step is None else step
        return list(compress(scored, have_same_examples(folder, self.name, steps, reference)))

    def best(self, records: Iterable[Record], among: Container[int] | None = None) -> Record | None:
        """Returns the first record with the best finite value, of the steps `among` (None: all)."""
        evaluated = [
            record
            for record in records
            if math.isfinite(record.get(self.name, math.nan))
            and (among is None or record["step"] in among)
        ]
        return min(evaluated, key=lambda record: self.sign * record[self.name], default=None)


VALIDATION_LOSS = Criterion("validation_loss", 1)
TRAINING_LOSS = Criterion("loss", 1)


def words_of(metric: str) -> list[str]:
    """Returns the words in the name of a user's metric, in lower case."""
    return re.split(r"[\W_]", metric.lower())


def _sign(direction: str, metric: str) -> int | None:
    """Returns the sign of a `direction`, or without one, that which the name of a `metric` has."""
    last = [word for word in words_of(metric) if word not in QUALIFIERS][-1:]
    known = (key for key, words in DIRECTIONS.items() if words.intersection(last))
    return {"min": 1, "max": -1}.get(direction or next(known, ""))


Step = int | Literal["best"] | None
"""A checkpoint of a run: its step, `best` for the best evaluation, or None for the newest one."""


def with_scores(records: Iterable[Record], folder: RunFolder, kept: Container[int]) -> list[Record]:
    """Returns `records` with the scores of the best checkpoints, which a lost log may lack."""
    entries = [entry for entry in read_entries(folder) or () if entry.step in kept]
    scores = [{"step": step, score.metric: score.value} for step, _, score in entries if score]
    return sorted([*records, *scores], key=lambda record: record["step"])


def fetch_chosen(folder: RunFolder, step: int | str, keep_best: str | None) -> int:
    """Returns the step of the chosen checkpoint, after copying it from the run's address, if any.

    Raises UserError if the run has not kept it.
    """
    kept = sorted({*complete_steps(folder.checkpoints), *steps_at_address(folder.path)})
    choices = f"choose one of the steps {', '.join(map(str, kept))}" if kept else "train it first"
    if step == "best":
        criterion = Criterion.of_run(folder, keep_best)
        records = criterion.comparable(folder, with_scores(read(folder.metrics), folder, kept))
        chosen = criterion.best(records, kept)
        best = criterion.best(records)
        if chosen is None or best is None:
            raise UserError(f"no checkpoint of {folder.path} has a {criterion.name}: {choices}")
        if chosen[criterion.name] != best[criterion.name]:
            inform(
                f"step {best['step']} had the best {criterion.name}, but has no checkpoint: using "
                f"step {chosen['step']}, the best of those that are kept"
            )
        step = int(chosen["step"])
    if isinstance(step, str | bool) or step not in kept:
        other = "--run.keep-every keeps more of them"
        for aside in sorted(matching(folder.checkpoints, "abandoned-*")):
            if step in complete_steps(aside):
                other = f"after a rewind, only --run.initialize-from {aside}/{step} reads it"
        raise UserError(
            f"{folder.path} has no checkpoint of step {step!r}: {choices}, or `best`; {other}"
        )
    fetch_step(folder.path, int(step))
    return int(step)
