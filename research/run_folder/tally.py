"""Summarizes the steps since the last record, so that no spike is lost between two records.

    step 10   loss 2.1
    step 20   loss 1.9   loss_mean 6.0   loss_min 1.9   loss_max 42.0      of steps 11 to 20

A checkpoint may lie between two records. So each save appends the tally to `tallies.jsonl`, and a
resumed run logs what an uninterrupted one does.
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from research.base.formats import Json

TALLIES = "tallies.jsonl"


class Spread(NamedTuple):
    """The values of a metric in several steps. If one is NaN, so is their sum."""

    steps: int
    sum: float
    lowest: float
    highest: float

    def including(self, value: float) -> "Spread":
        lowest = min(self.lowest, value)
        highest = max(self.highest, value)
        return Spread(self.steps + 1, self.sum + value, lowest, highest)


class Tally:
    """The metrics of the steps that no record has yet, and the totals of all steps."""

    def __init__(self, saved: Json | None = None):
        """`saved` is a result of `to_json`."""
        saved = saved or {"spreads": {}, "totals": {}}
        self.spreads = {name: Spread(*spread) for name, spread in saved["spreads"].items()}
        self.totals: dict[str, float] = dict(saved["totals"])
        """The examples, tokens and FLOPs of a user's own loop."""

    def to_json(self) -> Json:
        return {"spreads": self.spreads, "totals": self.totals}

    def add(self, values: Mapping[str, float], names: Iterable[str]) -> None:
        """Adds those `values` of a step that have one of these `names`."""
        for name in filter(values.__contains__, names):
            value = values[name]
            spread = self.spreads.get(name) or Spread(0, 0.0, value, value)
            self.spreads[name] = spread.including(value)

    def summary(self, values: Mapping[str, float]) -> dict[str, float]:
        """Returns the means and extremes up to a logged step with these `values`, and begins anew.

        It is empty if the step before was logged too.
        """
        self.add(values, self.spreads)
        summary = {}
        for name, spread in sorted(self.spreads.items()):
            summary[f"{name}_mean"] = spread.sum / spread.steps
            summary[f"{name}_min"] = spread.lowest
            summary[f"{name}_max"] = spread.highest
        self.spreads = {}
        return {name: value for name, value in summary.items() if name not in values}
