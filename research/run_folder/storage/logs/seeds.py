"""Groups runs that differ only in their seed, and estimates the uncertainty of their mean."""

import math
import re
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from research.run_folder.storage.logs.logged_run import LoggedRun


class Member(NamedTuple):
    """The attributes of a run that decide its group."""

    name: str
    label: str | None
    kind: str
    seed: int
    has_begun: bool


def groups_of(runs: Sequence[LoggedRun | Member]) -> list[str]:
    """Returns the name of each run's group: its label, or the name of its first run.

    Runs of one label that differ in more than their seed are not averaged: they get two names. A
    run that repeats a seed is no further sample, so it begins another group.
    """
    # A seed of a sweep that could not begin has no identity. It counts among the other seeds.
    variants = {run.name: re.sub(r"\bseed-\d+", "", run.name) for run in runs}
    begun = {variants[run.name]: run.kind for run in runs if run.has_begun}
    repeats: Counter[tuple[str | None, str, int]] = Counter()
    keys = []
    for run in runs:
        kind = run.kind if run.has_begun else begun.get(variants[run.name], run.kind)
        repeats[run.label, kind, run.seed] += 1
        keys.append((run.label, kind, repeats[run.label, kind, run.seed]))
    first: dict[tuple[str | None, str, int], LoggedRun | Member] = {}
    for key, run in sorted(zip(keys, runs, strict=True), key=lambda pair: pair[1].seed):
        first.setdefault(key, run)
    uses = Counter(run.label for run in first.values())

    def name(run: LoggedRun | Member) -> str:
        if run.label is None:
            return run.name
        return run.label if uses[run.label] == 1 else f"{run.label}: {run.name}"

    return [name(first[key]) for key in keys]


INTERVAL = "± is the 95 % confidence interval of the mean over seeds"


def interval_factor(count: int) -> float:
    """Returns the `half_interval` of `count` values whose standard deviation is 1."""
    from scipy.special import stdtrit

    return float(stdtrit(count - 1, 0.975)) / math.sqrt(count)
