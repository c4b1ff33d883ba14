"""Counts the batches that `--optimizer.skip-non-finite` skips.

`skipped.jsonl` has a line for each one, with its step and its examples. So the count of a resumed
run is exact, and the user can look at the examples.
"""

import json
import math
from collections.abc import Callable
from pathlib import Path

import numpy as np

from research.parallel.processes import broadcast_from_process_0, is_first
from research.training.metrics import remove_records_after

SKIPPED = "skipped.jsonl"

MAX_IN_A_ROW = 20
"""Number of batches in a row that are skipped. After more, the model is at fault, not the data."""


class SkippedBatches:
    """The skipped steps of a run."""

    def __init__(self, folder: Path, start: int, indexes: Callable[[int], np.ndarray]):
        """Forgets the steps after `start`, which run again. All processes must call."""
        self._path, self._indexes = folder / SKIPPED, indexes
        has_file = is_first() and self._path.exists()
        steps = [r["step"] for r in remove_records_after(self._path, start)] if has_file else []
        self._steps = set(json.loads(broadcast_from_process_0("skipped", json.dumps(steps))))

    def __len__(self) -> int:
        return len(self._steps)

    def is_skipped(self, step: int, metrics: dict[str, float]) -> bool:
        """Returns whether the run can continue after `step` without its update, and records it."""
        is_bad = not (math.isfinite(metrics["loss"]) and math.isfinite(metrics["gradient_norm"]))
        is_hopeless = self._steps.issuperset(range(step - MAX_IN_A_ROW, step))
        if not is_bad or is_hopeless or not math.isfinite(metrics["parameter_norm"]):
            return False
        self._steps.add(step)
        if is_first():
            line = json.dumps({"step": step, "examples": self._indexes(step - 1).tolist()})
            with open(self._path, "a", encoding="utf-8") as file:
                file.write(line + "\n")
        return True
