"""Groups the runs that differ only in their seed, and finds the settings that tell groups apart."""

import json
import math
import re
import statistics
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from research.base.configuration import nearest
from research.base.paths import shown_path
from research.errors import UserError
from research.run_folder.storage.logs.kept_steps import TRAINING_LOSS, VALIDATION_LOSS, Criterion
from research.run_folder.storage.logs.seeds import groups_of
from research.runs.pages.index_page import page_entry
from research.runs.storage.setting_changes import meaning_of
from research.runs.storage.table import SEED, Runs, StoredRun, read_each

AXES = {
    "steps": "step",
    "seconds": "seconds",
    "tokens": "tokens",
    "examples": "examples",
    "bytes": "bytes_sent_total",
    "flops": "flops",
}
"""Names of the horizontal axes, and their metrics."""

TO_TARGET = {f"{axis}_to_target": AXES[axis] for axis in ("steps", "bytes", "seconds")}


@dataclass(frozen=True)
class RunGroup:
    """Runs with the same settings and history, apart from their seed."""

    runs: tuple[dict[str, Any], ...]
    """The runs in the order of their seeds, as `read_runs` returns them."""

    label: str | None = None
    """The user's name for these runs."""

    method: str | None = None
    """The name of their method, if they are the best ones of its grid."""

    @property
    def name(self) -> str:
        """The label, or the name of the first run: a path below the folder of all runs.

        Several seeds of a sweep have the name of their variant.
        """
        name = str(self.runs[0]["name"])
        return self.label or (re.sub(r",seed-\d+$", "", name) if len(self.runs) > 1 else name)

    @property
    def settings(self) -> dict[str, Any]:
        """Settings that all runs of the group share, by name."""
        return {key: value for key, value in self.runs[0]["settings"].items() if key != SEED}

    @property
    def seeds(self) -> list[int]:
        """Seeds of the runs."""
        return [run["settings"].get(SEED, 0) for run in self.runs]

    def best(self, metric: str) -> list[float]:
        """Returns a metric of each run at its lowest validation loss, such as `validation_loss`."""
        return [run["best"][metric] for run in self.runs if metric in run["best"]]

    def values(self, column: str) -> list[float]:
        """Returns a column of `run_table`, for the runs that have a number in it."""
        values = (run["scores"].get(column) for run in self.runs)
        return [value for value in values if value is not None and not math.isnan(value)]

    @property
    def state(self) -> str:
        """The state of all runs, with the share of their steps, or the number of runs in each."""
        states = Counter(run["state"] for run in self.runs)
        if len(states) > 1:
            return ", ".join(f"{count} {state}" for state, count in states.most_common())
        [state] = states
        done = sum(run["step"] for run in self.runs) / max(sum(r["steps"] for r in self.runs), 1)
        return state if state in ("finished", "failed") else f"{state} {math.floor(100 * done)} %"

    @property
    def loss(self) -> float:
        """Mean of the lowest validation losses, or infinity without an evaluation."""
        losses = self.best("validation_loss")
        return statistics.fmean(losses) if losses else math.inf

    @property
    def data(self) -> str:
        """Name of the data set. Losses on different data cannot be compared."""
        settings = self.settings
        names = (settings.get(f"data.{key}") for key in ("name", "source", "path"))
        name = next(filter(None, names), settings.get("data.sources") or settings.get("data", ""))
        return ", ".join(shown_path(str(n)) for n in name) if type(name) is list else str(name)

    def __repr__(self) -> str:
        return f"<{self.name}: seeds {self.seeds}, {self.state}>"


def read_groups(
    runs: Runs, labels: Sequence[str] | None, read: Callable[[StoredRun], dict[str, Any]]
) -> list[RunGroup]:
    """Returns the groups of `runs` in their order. `read` adds to the entry of a run."""
    labels = [labels] if isinstance(labels, str) else list(labels or ())
    if labels and isinstance(runs, Mapping):
        raise UserError("the keys of a dict of runs are their labels: leave out `labels`")
    places: list[Any] = []
    if labels:
        runs = places = [*runs] if isinstance(runs, Iterable) and type(runs) is not str else [runs]
    if labels and len(labels) == len(places):
        pairs = list(zip(labels, places, strict=True))
        runs, labels = {label: [p for name, p in pairs if name == label] for label in labels}, []
    found = read_each(runs, lambda run: page_entry(run) | read(run))
    members: dict[tuple[str, bool], list[dict[str, Any]]] = {}
    for (run, entry), name in zip(found, groups_of([run for run, _ in found]), strict=True):
        members.setdefault((name, run.label is not None), []).append(entry)
    if labels and (len(labels), len(places)) != (len(members), len(found)):
        raise UserError(
            f"--labels has {len(labels)} names for {len(places)} paths: give one for each path, or "
            "list the runs and give one for each group of seeds"
        )
    names: Sequence[str | None] = labels or [
        name if is_label else None for name, is_label in members
    ]
    return [
        RunGroup(tuple(sorted(entries, key=lambda run: run["settings"].get(SEED, 0))), name)
        for entries, name in zip(members.values(), names, strict=True)
    ]


def shared_criterion(groups: Sequence[RunGroup]) -> Criterion:
    """Returns the metric that ranks these groups. It is the validation loss unless all are users'
    own loops that agree on another one."""
    runs = (run for group in groups for run in group.runs)
    criteria = {Criterion(*run.get("criterion", VALIDATION_LOSS)) for run in runs}
    if len(criteria) > 1:  # a loop may not have reached its first evaluation
        criteria.discard(TRAINING_LOSS)
    return criteria.pop() if len(criteria) == 1 else VALIDATION_LOSS


def mean_cost(group: RunGroup, criterion: Criterion) -> float:
    """Returns a number that is lower for a better group, and infinite without a score."""
    values = group.values(criterion.name)
    return criterion.sign * statistics.fmean(values) if values else math.inf


def differences(groups: Sequence[RunGroup]) -> list[str]:
    """Returns the names of the settings in which the groups differ.

    A group without a setting, for example of another algorithm, is no difference.
    """
    values: dict[str, set[str]] = {}
    for group in groups:
        for name, value in group.settings.items():
            values.setdefault(name, set()).add(json.dumps(value))
    names = [name for name, different in values.items() if len(different) > 1]
    is_explained = sum(name.startswith("data") for name in names) > 1
    return [name for name in names if not (name == "data.digest" and is_explained)]


def describe(group: RunGroup, names: Sequence[str]) -> str:
    """Returns these settings of a group as text, such as `learning-rate 0.003, steps 200`."""
    lasts = [name.rpartition(".")[-1] for name in names]
    parts = []
    for name, last in zip(names, lasts, strict=True):
        if name == "history":
            parts += [f"({history})"] if (history := group.settings.get(name)) else []
        elif name in group.settings:
            short = last if lasts.count(last) == 1 else name
            text = value_text(group.settings[name])
            parts.append(f"{short.replace('_', '-')} {text or repr(text)}")
    return ", ".join(parts)


def value_text(value: object) -> str:
    """Returns the value of a setting as a table shows it."""
    value = float(f"{value:.12g}") if isinstance(value, float) else value
    return value if isinstance(value, str) else json.dumps(value)


def full_name(name: str, groups: Sequence[RunGroup], others: Iterable[str] = ()) -> str:
    """Returns the full name of a setting in which the groups differ, given its end."""
    name, known = name.replace("-", "_"), differences(groups)
    if any(name in group.settings for group in groups):
        return name
    if len(found := [each for each in known if each.endswith(f".{name}")]) != 1:
        hint = f"use {' or '.join(found)}" if found else nearest(name, [*others, *known])
        raise UserError(f"`{name}` is no single setting in which the runs differ: {hint}")
    return found[0]


def full_names(names: str | Sequence[str] | None, groups: Sequence[RunGroup]) -> list[str]:
    """Returns the `full_name` of each tuned setting, of which there may be none or one."""
    names = [names] if isinstance(names, str) and names else names or []
    if not isinstance(names, Iterable) or not all(isinstance(name, str) for name in names):
        raise UserError(f'`best` is {names!r:.60}, but must name settings, as in ["learning_rate"]')
    return [*dict.fromkeys(full_name(name, groups) for name in names)]


def apart_from(varied: Sequence[str], groups: Sequence[RunGroup]) -> list[str]:
    """Returns the settings that tell methods apart, while some are `varied`. Numbers that only
    follow one do not, such as a final rate, or the depth and the steps of a wider model."""
    kept = [_apart_from_one(name, groups) for name in varied]
    return [name for name in differences(groups) if all(name in names for names in kept)]


def _apart_from_one(varied: str, groups: Sequence[RunGroup]) -> list[str]:
    section = "model" if varied == "parameters" else varied.partition(".")[0]
    names = []
    has_budget = all(g.settings.get("run.tokens") or g.settings.get("run.examples") for g in groups)
    for name in (name for name in differences(groups) if not (has_budget and name == "run.steps")):
        having = [group.settings for group in groups if name in group.settings]
        pairs = [(str(settings.get(varied)), settings[name]) for settings in having]
        is_size = varied == "parameters" and name in ("model.widths", "model.depths")
        if is_size:  # lists of numbers
            pairs = [(size, str(value)) for size, value in pairs]
        is_number = all(type(value) in (int, float) for _, value in pairs)
        if is_size or is_number or name.endswith(".digest"):
            is_tied = name.startswith(section) and len({v for _, v in pairs}) == len(dict(pairs))
            if len({*pairs}) == len(dict(pairs)) and (is_tied or section == "model"):
                continue
        if name != varied and (not name.startswith("run.") or meaning_of(name).is_in_identity):
            names.append(name)
    return [name for name in names if not name.startswith(("callbacks", "data.schema"))]
