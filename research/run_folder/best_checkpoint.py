"""Follows the evaluations of a run, so that it saves and keeps its best step."""

import math

from research.base.configuration import nearest
from research.hosts.group.processes import on_process_0
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.logs.kept_steps import (
    PREFIX,
    Criterion,
    Evaluated,
    examples_at,
    with_scores,
)
from research.run_folder.storage.logs.metrics import Record
from research.run_folder.storage.remote_runs import steps_at_address
from research.run_folder.storage.saving.checkpoints import Checkpoints


class BestCheckpoint:
    """Tells the checkpoints of a run which step is the best one so far."""

    def __init__(self, criterion: Criterion, checkpoints: Checkpoints, records: list[Record]):
        """`records` are those of the steps so far, which only process 0 needs. All must call."""
        self._criterion = criterion
        self._checkpoints = checkpoints
        run = RunFolder(checkpoints.folder.parent)
        kept = {*checkpoints.complete(), *steps_at_address(run.path)}

        def find_rival() -> tuple[Record | None, str | None]:
            # The next evaluations have the examples of the last start.
            rivals = criterion.comparable(run, with_scores(records, run, kept), step=math.inf)
            examples = examples_at(Evaluated.read(run), criterion.name, math.inf)
            return criterion.best(rivals, kept), examples

        self._best, self._examples = on_process_0(find_rival)
        if self._best is not None:
            checkpoints.keep(criterion.entry(self._best, self._examples))

    def is_improved(self, record: Record, is_saved: bool) -> bool:
        """Returns whether the `record` of an evaluation is the new best one, whose step has to be
        saved."""
        if self._criterion.best(filter(None, [self._best, record])) is not record:
            return False
        self._best = record
        self._checkpoints.keep(self._criterion.entry(record, self._examples), is_extra=not is_saved)
        return True

    def missing_metric(self, record: Record) -> str | None:
        """Returns a sentence if the user has chosen a metric that evaluations do not have."""
        names = [name.removeprefix(PREFIX) for name in record if name.startswith(PREFIX)]
        name = self._criterion.name.removeprefix(PREFIX)
        if not names or name in names:
            return None
        return f"--run.keep-best {name} is no metric of this run: {nearest(name, names)}"
