"""Compares runs in a table, for a terminal, a notebook or a paper.

Runs that differ only in their seed form a group. A table has the mean of each group, with the 95 %
confidence interval of Student's t.
"""

import csv
import html
import io
import json
import math
import os
import re
import shlex
import statistics
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

import numpy as np
from rich import box
from rich.console import Console
from rich.table import Table

from research.base.configuration import nearest
from research.base.destinations import writing
from research.base.formats import Json
from research.base.paths import expand_home, shown_path
from research.base.plain_text import clock, csv_cell, markdown_table, printable
from research.errors import UserError
from research.hosts.group.log import inform
from research.run_folder.storage.logs.kept_steps import TRAINING_LOSS, VALIDATION_LOSS, Criterion
from research.run_folder.storage.logs.logged_run import is_run
from research.run_folder.storage.logs.seeds import INTERVAL, groups_of
from research.runs.pages.index_page import page_entry, read_runs
from research.runs.plots.console import report_console
from research.runs.plots.curves import half_interval
from research.runs.storage.setting_changes import meaning_of
from research.runs.storage.table import SEED, Place, Runs, StoredRun, read_each

if TYPE_CHECKING:
    import pandas


SPLITS = ("validation", "test", "train")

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


def _mean_cost(group: RunGroup, criterion: Criterion) -> float:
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
            text = _value_text(group.settings[name])
            parts.append(f"{short.replace('_', '-')} {text or repr(text)}")
    return ", ".join(parts)


def _value_text(value: object) -> str:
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


# Tuned methods ------------------------------------------------------------------------------------


class Tuned(NamedTuple):
    """A method with one size of the model, and the grid of settings that it has tried."""

    best: RunGroup
    tried: list[RunGroup]
    settings: Sequence[str]

    def values(self, setting: str) -> set[float]:
        """Returns the numbers that it has tried for a `setting`."""
        values = (group.settings[setting] for group in self.tried if setting in group.settings)
        return {value for value in values if type(value) in (int, float)}

    @property
    def edges(self) -> dict[str, str]:
        """The settings whose best value is the `lowest` or the `highest` one."""
        edges = {}
        for setting in self.settings:
            values = self.values(setting)
            ends = {min(values): "lowest", max(values): "highest"} if len(values) > 1 else {}
            if ends and (value := self.best.settings.get(setting)) and value in ends:
                edges[setting] = ends[value]  # 0 is a limit, and no edge
        return edges


def tuned_methods(settings: Sequence[str], groups: Sequence[RunGroup]) -> list[Tuned]:
    """Returns each method with the values of `settings` that have the best mean `shared_criterion`.
    Warns of each value at the edge of its grid."""
    criterion = shared_criterion(groups)
    if settings and not any(group.values(criterion.name) for group in groups):
        raise UserError(
            f"no run has a {criterion.name} by which --best could choose: leave --best out, wait "
            "for an evaluation, or name the metric of your own loop as `keep_best`"
        )

    def rank(group: RunGroup) -> tuple[bool, float]:  # one lucky seed must not hide diverged ones
        is_broken = any(run["state"] in ("failed", "diverged") for run in group.runs)
        return is_broken, _mean_cost(group, criterion)

    names, grids = apart_from(settings, groups), defaultdict(list)
    stored = [json.dumps(group.settings, sort_keys=True) for group in groups]
    # Runs do not store the numbers inside a function, so only names tell such methods apart.
    has_twins = any(re.search("<locals>|<lambda>", t) for t, n in Counter(stored).items() if n > 1)
    for group in groups:
        name = without_values(group.name, group) if has_twins else ""
        grids[describe(group, names), name].append(group)
    methods = [Tuned(min(tried, key=rank), tried, settings) for tried in grids.values()]
    for method in methods:
        for setting, end in method.edges.items():
            inform(
                f"{method.best.name}: its best {setting} is the {end} one tried: widen the sweep"
            )
    return methods


def at_best(settings: Sequence[str], groups: Sequence[RunGroup]) -> list[RunGroup]:
    """Returns the best group of each of the `tuned_methods`, or all groups without `settings`."""
    if not settings:
        return [*groups]
    methods = tuned_methods(settings, groups)
    names = method_names([method.tried for method in methods])
    return [replace(each.best, method=name) for each, name in zip(methods, names, strict=True)]


def without_values(name: str, group: RunGroup) -> str:
    """Returns `diloco` for `diloco,learning-rate-0.1`, the `name` that a sweep gives a `group`."""
    words = [re.escape(n.rpartition(".")[-1].replace("_", "-")) for n in (*group.settings, SEED)]
    return re.sub(rf"(^|,)([\w-]+\.)*({'|'.join(words)})-[\d.][^,]*", "", name).strip(",")


def method_names(methods: Sequence[Sequence[RunGroup]]) -> list[str]:
    """Returns the words that the names of each method's groups share, such as `DiLoCo` for
    `DiLoCo-0.4,0.01` and `DiLoCo-0.8,0.03`. Without any, its settings are its name."""
    every = [group for groups in methods for group in groups]
    kinds = [
        name
        for name in differences(every)
        if any(isinstance(group.settings.get(name), str) for group in every)
    ]
    names = []
    for groups in methods:
        texts = [
            group.label or without_values(str(run["name"]), group)
            for group in groups
            for run in group.runs
        ]
        # Each word keeps the separator before it. A number such as 1e-05 is one word.
        words = [re.findall(r"[-_,/= ]*(?:[\d.]+e-\d+|[^-_,/= ]+)", text) for text in texts]
        shared = [word for word in words[0] if all(word in others for others in words)]
        name = texts[0] if len({*texts}) == 1 else "".join(shared).strip("-_,/= ")
        algorithm = str(groups[0].settings.get("algorithm", groups[0].name)).rpartition(":")[2]
        name = re.sub(r"[-_,/ ]*\bseed$", "", name)
        names.append(name or describe(groups[0], kinds) or algorithm)
    return names


# Tables -------------------------------------------------------------------------------------------


def compare_runs(
    folder: Runs = "runs",
    metrics: Sequence[str] | None = None,
    split: Literal["validation", "test", "train"] = "validation",
    at: Literal["best", "last"] = "best",
    target: float | Mapping[str, float] | None = None,
    labels: Sequence[str] | None = None,
    best: str | Sequence[str] | None = None,
) -> "RunGroups":
    """Returns the table of `research runs`, with a row for the runs that differ only in their seed.

    Args:
        folder: a folder with runs, whose best rows come first. A list of runs or of such folders,
            or a dict that gives them labels, keeps its order.
        metrics: columns, such as `accuracy` or `epsilon` (None: the loss, and any accuracy).
            Your own loops are shown and ranked by their metric of `keep_best`, if they name one,
            and by their last loss if they have no validation loss.
        split: examples on which the metrics were measured. Test scores are those of `evaluate`.
        at: evaluation whose validation scores count: that with the lowest loss, or the last.
        target: a loss, or a metric with its value, such as `{"accuracy": 0.9}`. Adds the steps,
            bytes and seconds until the first record that reaches it.
        labels: names of the rows: one for each given path, or for each group of seeds.
        best: a setting such as `learning_rate`, or several. Each method keeps the values with its
            lowest validation loss.

    Returns:
        A list of the groups, with `to_latex()`, `to_markdown()`, `to_csv()` and `to_pandas()`.

    Raises:
        UserError: if there is no run, or if none has one of the metrics.

    Example:
        >>> import research
        >>> experiment = research.Experiment(
        ...     model=research.LinearConfig(),
        ...     data=research.ImagesConfig(name="digits"),
        ...     run=research.RunConfig(steps=20),
        ... )
        >>> runs = [research.train(experiment, seed=seed) for seed in (0, 1)]
        >>> len(research.compare_runs(runs, metrics=["accuracy"]))  # one row for both seeds
        1
    """
    if split not in SPLITS:
        raise UserError(f"there is no split `{split}`: {nearest(split, list(SPLITS))}")
    prefix = "" if split == "train" else f"{split}_"
    goal = None if target is None else _goal(target, "" if split == "train" else "validation_")

    def read(run: StoredRun) -> dict[str, Any]:
        return {"scores": run.scores(at) | (_until(run, *goal) if goal else {}), "path": run.path}

    is_folder = isinstance(folder, str | os.PathLike)
    groups = _listed(folder) if is_folder and at == "best" and not (goal or labels) else []
    groups = groups or read_groups(folder, labels, read)
    tuned = full_names(best, groups)
    criterion = shared_criterion(groups)
    groups = at_best(tuned, groups)
    runs = [run for group in groups for run in group.runs]
    numbers = {name for run in runs for name in run["scores"]}
    known = sorted(numbers)
    if split == "test":
        _check_tested(runs, folder)
    if goal and "steps_to_target" not in numbers:
        raise UserError(f"no run has logged {goal[0]} for --target: {nearest(goal[0], known)}")
    order = Criterion(f"{prefix}loss", 1)
    if split == "validation" and criterion != VALIDATION_LOSS:
        order = criterion
        prefix = ""  # a user's own loop gives its metrics their full names
    columns = [order.name, *({f"{prefix}accuracy"} & numbers)]
    if metrics:
        metrics = [metrics] if isinstance(metrics, str) else metrics
        columns = [_column(name.replace("-", "_"), prefix, known) for name in metrics]
    if split == "test" and any(map(_is_tested_elsewhere, runs)):
        columns.append("test_step")  # or old scores would pass for those of the finished run
    if any(run["privacy_warning"] for run in runs) and "epsilon" not in " ".join(columns):
        columns.append("epsilon")  # or the settings would show a budget without its verdict
    for group in groups if any(column.endswith("epsilon") for column in columns) else ():
        if warning := max(run["privacy_warning"] for run in group.runs):
            inform(f"{group.name}: {warning}")
    if is_folder:
        groups.sort(key=lambda group: (group.data, _mean_cost(group, order)))
    columns = [*dict.fromkeys(columns), *(c for c in TO_TARGET if c in numbers)]
    caption = caption_of(columns, at, tuned, criterion) + _accepted_risks(groups)
    return RunGroups(groups, columns, caption, tuned)


def _accepted_risks(groups: list[RunGroup]) -> list[str]:
    """Returns a sentence for each group whose runs have met a risk. Every format has a caption."""
    sentences = []
    for group in groups:
        if names := sorted({run["risks"] for run in group.runs if run.get("risks")}):
            sentences.append(f"{group.name} has accepted the risk {', '.join(names)}")
    return sentences


def caption_of(
    columns: Sequence[str], at: str, best: Sequence[str], criterion: Criterion = VALIDATION_LOSS
) -> list[str]:
    """Returns sentences that say which step and which runs the `columns` show."""
    scores = [column for column in columns if column not in TO_TARGET]
    lines = list(dict.fromkeys(_origin_of(column, at, criterion) for column in scores))
    if best:
        metric = criterion.name.replace("_", " ")
        lines.append(f"Each method has its best {' and '.join(best)}, by {metric}")
    return lines


def _origin_of(column: str, at: str, criterion: Criterion) -> str:
    """Returns a sentence that says from which step a column is."""
    if criterion != VALIDATION_LOSS:  # of users' own loops
        if column == criterion.name and criterion != TRAINING_LOSS:
            return f"Each run has its {at} {column.replace('_', ' ')}"
        if not column.startswith("validation_"):
            return f"Each run has its last {column.replace('_', ' ')}"
    if column.startswith("validation_"):
        return f"Validation scores are from the {at} evaluation of each run"
    if column.startswith("test_"):
        return "Test scores are from the checkpoint that `research evaluate` has tested"
    return "Training metrics are from the last step"


def _listed(folder: Any) -> list[RunGroup]:
    """Returns the groups in a folder of runs. Its page has the exact scores of those that have not
    changed, so that their records are not read again."""
    root, members = Path(expand_home(os.fspath(folder))), defaultdict(list)
    for run in (
        [] if is_run(root) else sorted(read_runs(root), key=lambda r: (r["seed"], r["name"]))
    ):
        members[run["group"]].append(run)
    return [RunGroup(tuple(runs)) for runs in members.values()]


def _column(metric: str, prefix: str, known: list[str]) -> str:
    """Returns the column with a metric of a split, or with one that belongs to no split."""
    is_of_other_split = any(f"{split}_{metric}" in known for split in SPLITS)
    if prefix + metric in known:
        return prefix + metric
    if metric in known and not (is_of_other_split or metric in ("loss", "accuracy")):
        return metric
    raise UserError(f"no run has the metric {prefix + metric}: {nearest(prefix + metric, known)}")


def _check_tested(runs: list[dict[str, Any]], folder: Any) -> None:
    """Says which runs lack test scores. Raises UserError if all lack them."""
    untested = [run for run in runs if "test_loss" not in run["scores"]]
    if untested:
        path = untested[0].get("path") or Path(folder, untested[0]["name"])
        problem = (
            f"{len(untested)} of {len(runs)} runs have no test scores: if the data have a test "
            f"split, compute them as in `research evaluate {shlex.quote(str(path))}`"
        )
        if len(untested) == len(runs):
            raise UserError(problem)
        inform(problem)


def _is_tested_elsewhere(run: Json) -> bool:
    """Returns whether the test scores of a run are neither from its last nor its best step."""
    step = run["scores"].get("test_step", run["step"])
    return step not in (run["step"], run["scores"].get("validation_step"))


def _goal(target: float | Mapping[str, float], prefix: str) -> tuple[str, float, int]:
    """Returns the metric of a target, its value, and 1 if lower values reach it, or else -1."""
    targets = target if isinstance(target, Mapping) else {"loss": target}
    name, value = next(iter(targets.items()), ("", None))
    if len(targets) != 1 or not isinstance(value, int | float | np.number) or math.isnan(value):
        raise UserError(f"--target must be a loss, or one metric with a number, but is {target}")
    name = name.replace("-", "_")
    if name == "loss":
        return prefix + name, value, 1
    try:
        criterion = Criterion.of(name)
    except UserError:
        raise UserError(
            f"--target does not say whether {name} must fall or rise: use min:{name} or max:{name}"
        ) from None
    return prefix + criterion.name.removeprefix("validation_"), value, criterion.sign


def _until(run: StoredRun, metric: str, value: float, sign: int) -> dict[str, float]:
    """Returns the totals at the first record that reaches a target, which are NaN without one."""
    if metric not in run.columns:
        return {}
    rows = np.flatnonzero(sign * run.columns[metric] <= sign * value)
    return {
        name: run.columns[total][rows[0]].item() if len(rows) else math.nan
        for name, total in TO_TARGET.items()
        if total in run.columns
    }


# The escapes of pandas and tabulate leave out `|`, `[`, `*` and Greek letters.
LATEX = str.maketrans(
    {character: f"\\{character}" for character in "&%$#_{}"}
    | {"\\": r"\textbackslash{}", "~": r"\textasciitilde{}", "^": r"\textasciicircum{}"}
    | {"<": r"\textless{}", ">": r"\textgreater{}", "|": r"\textbar{}", "[": "{[}", "*": "{*}"}
    | {"±": r"$\pm$", "ε": r"$\varepsilon$", "δ": r"$\delta$"}
)


class RunGroups(list[RunGroup]):
    """Groups of runs as a table. Each `to_` method returns a text, and writes it to any `path`."""

    def __init__(
        self,
        groups: Iterable[RunGroup] = (),
        columns: Sequence[str] = (),
        notes: Sequence[str] = (),
        best: str | Sequence[str] | None = None,
    ):
        """`columns` are the metrics to show, by their names in `run_table`."""
        super().__init__(groups)
        self._best = [best] if isinstance(best, str) else [*(best or ())]
        self.columns = list(columns) or ["validation_loss", "validation_accuracy"]
        self._notes = [*notes, *[INTERVAL] * self._has_intervals()]
        self._caption = " ".join(f"{note}." for note in self._notes)

    def to_pandas(self) -> "pandas.DataFrame":
        """Returns a row for each group, with the settings that differ. Each metric has its mean,
        half the width of its `_interval`, and the number of `_seeds` that have it."""
        import pandas

        return pandas.DataFrame(self._rows())

    def _settings(self) -> list[str]:
        """Returns the settings that differ, and the tuned ones even if all have the same value."""
        return [*dict.fromkeys([*differences(self), *self._best])]

    def _rows(self) -> list[dict[str, Any]]:
        rows, names = [], self._settings()
        for group in self:
            row = {"group": group.name, "data_set": group.data, "state": group.state}
            numbers: dict[str, Any] = {"seeds": len(group.runs)}
            for column in self.columns:
                values = group.values(column)
                numbers |= {
                    column: statistics.fmean(values) if values else None,
                    f"{column}_interval": float(half_interval(values)) if values[1:] else None,
                    f"{column}_seeds": len(values),
                }
                if column.endswith("epsilon"):
                    numbers["privacy_warning"] = max(run["privacy_warning"] for run in group.runs)
            settings = {re.sub("^loss$", "loss.type", n): group.settings.get(n) for n in names}
            rows.append(row | numbers | settings | {"error": "; ".join(_errors(group)) or None})
        return [row | {"caption": self._caption} for row in rows]

    def to_csv(self, path: Place | None = None) -> str:
        """Returns the numbers of `to_pandas`, with all their digits."""
        file, rows = io.StringIO(), self._rows()
        lines = [*map(list, rows[:1]), *(row.values() for row in rows)]
        csv.writer(file, lineterminator="\n").writerows(map(csv_cell, line) for line in lines)
        return _written(file.getvalue(), path)

    def to_markdown(self, path: Place | None = None) -> str:
        """Returns a table in Markdown."""
        columns = self._cells()
        head, *rows = [
            [re.sub(r"([\\`*_\[\]<>$&~])", r"\\\1", cell) for cell in row]
            for row in [columns, *zip(*columns.values(), strict=True)]
        ]
        right = [cell for cell, name in zip(head, columns, strict=True) if name in self._headings()]
        return _written(f"{markdown_table(head, rows, right)}\n\n{self._caption}\n", path)

    def to_latex(
        self, path: Place | None = None, columns: Sequence[str] | Mapping[str, str] | None = None
    ) -> str:
        """Returns a `tabular` for a paper, with the rules of the package booktabs.

        Each row begins with the name of its method. `columns` are settings, metrics or `seeds`,
        and a dict gives them headings. By default, they are the tuned settings, those that tell
        rows of one name apart, and the table's metrics. Raises UserError for an unknown column.
        """
        import pandas

        alone = method_names([[group] for group in self])
        names = [group.method or name for group, name in zip(self, alone, strict=True)]
        cells = [("Method", [_latex_text(name) for name in names])]
        if len({group.data for group in self}) > 1:
            cells.append(("Data", [_latex_text(group.data) for group in self]))
        if any(group.state != "finished" for group in self):
            cells.append(("State", [_latex_text(group.state) for group in self]))
        sides = "l" * len(cells)
        chosen = self._paper_columns(names) if columns is None else columns
        for column in [chosen] if isinstance(chosen, str) else chosen:
            heading, texts = self._latex_column(column)
            cells.append((chosen[column] if isinstance(chosen, Mapping) else heading, texts))
            sides += "r"

        rows = zip(*(texts for _, texts in cells), strict=True)
        table = pandas.DataFrame(rows, columns=[_latex_text(heading) for heading, _ in cells])
        tabular = table.style.hide().to_latex(column_format=sides, hrules=True)
        counts = " or ".join(map(str, sorted({len(group.runs) for group in self})))
        seeds = f" Each row has {counts} seeds." if self._has_intervals() else ""
        comment = rf"% Needs \usepackage{{booktabs}}. {self._caption}{seeds}"
        return _written(f"{comment}\n{tabular}", path)

    def _paper_columns(self, names: Sequence[str]) -> list[str]:
        """Returns the default columns of `to_latex`, for rows with these `names`."""
        rows = defaultdict(list)
        for name, group in zip(names, self, strict=True):
            rows[name].append(group)
        settings = [name for alike in rows.values() for name in apart_from(self._best, alike)]
        has_equal_seeds = len({len(group.runs) for group in self}) < 2
        seeds = [] if has_equal_seeds else ["seeds"]
        return [*dict.fromkeys([*settings, *self._best, *seeds, *self.columns])]

    def _latex_column(self, column: str) -> tuple[str, list[str]]:
        """Returns the usual heading and the cells of a metric, of a setting, or of `seeds`."""
        name = column.replace("-", "_")
        metrics = {metric for group in self for run in group.runs for metric in run["scores"]}
        if name == "seeds":
            texts = [str(len(group.runs)) for group in self]
        elif name in (*self.columns, *metrics):
            texts = [_mean(group, name) for group in self]
        else:
            known = [*dict.fromkeys(setting for group in self for setting in group.settings)]
            name = _setting_named(name, known, self._settings(), ["seeds", *sorted(metrics)])
            texts = [_value_text(group.settings.get(name, "--")) for group in self]
            last = name.rpartition(".")[-1]
            if not any(other != name and other.endswith(f".{last}") for other in self._settings()):
                name = last
        return re.sub("[_.]", " ", name).capitalize(), [*map(_latex_number, texts)]

    def _repr_html_(self) -> str:
        import pandas

        table = pandas.DataFrame(self._cells()).to_html(index=False, border=0)
        return table + f"<p>{html.escape(self._caption)}</p>"

    def __repr__(self) -> str:
        print_runs(self, console := report_console(io.StringIO()))
        return re.sub(r"(?m) +$", "", console.file.getvalue()).strip()  # type: ignore[attr-defined]

    def _headings(self) -> dict[str, str]:
        return {column.replace("_", " "): column for column in self.columns}

    def _has_intervals(self) -> bool:
        return any(len(group.runs) > 1 for group in self)

    def _cells(self) -> dict[str, list[str]]:
        """Returns the texts of each column by its heading. Columns without news are left out."""
        names = self._settings()
        cells = {"run": [group.name for group in self]}
        if len({group.data for group in self}) > 1:
            cells["data"] = [group.data for group in self]
        if any(group.state != "finished" for group in self):
            cells["state"] = [group.state for group in self]
        if self._has_intervals():
            cells["seeds"] = [str(len(group.runs)) for group in self]
        for heading, column in self._headings().items():
            cells[heading] = [_mean(group, column) for group in self]
        if names and not all(group.label for group in self):
            cells["settings that differ"] = [describe(group, names) for group in self]
        return {key: [" ".join(printable(text).split()) for text in cells[key]] for key in cells}


def _setting_named(
    name: str, known: Sequence[str], differing: Sequence[str], others: Sequence[str]
) -> str:
    """Returns the setting whose name ends with `name`. One that differs is preferred."""
    if name in known:
        return name
    for candidates in (differing, known):
        if len(found := [each for each in candidates if each.endswith(f".{name}")]) == 1:
            return found[0]
    hint = f"use {' or '.join(found)}" if found else nearest(name, [*others, *differing])
    raise UserError(f"the column `{name}` is no single metric or setting of these runs: {hint}")


def _latex_text(text: str) -> str:
    return " ".join(printable(text).split()).translate(LATEX)


def _latex_number(text: str) -> str:
    """Returns a cell in which numbers have true minus signs and powers of 10."""

    def in_math(number: re.Match[str]) -> str:
        digits, exponent = number[1].replace(",", "{,}"), number[2]
        if exponent is not None:
            return rf"${digits} \times 10^{{{int(exponent)}}}$"
        return f"${digits}$" if digits.startswith("-") else number[1]

    return re.sub(r"(?<!\S)(-?\d[\d,.]*)(?:e([-+]\d+))?(?!\S)", in_math, _latex_text(text))


def _written(text: str, path: Place | None) -> str:
    if path is not None:
        (file := Path(expand_home(os.fspath(path)))).parent.mkdir(parents=True, exist_ok=True)
        with writing(file, "a table of runs"):
            file.write_text(text, encoding="utf-8", errors="backslashreplace")
    return text


def print_runs(groups: Sequence[RunGroup], console: Console | None = None) -> None:
    """Prints a table for each data set, and the errors of failed runs."""
    console = console or report_console()
    every = groups if isinstance(groups, RunGroups) else RunGroups(groups)
    for data, members in groupby(every, key=lambda group: group.data):
        table = _table(data, RunGroups(members, every.columns, best=every._best))
        console.print(table, highlight=False)
    for line in every._notes + [error for group in every for error in _errors(group)]:
        console.print(line, highlight=False, soft_wrap=True)


def _table(data: str, groups: RunGroups) -> Table:
    names = groups._settings()
    table = Table(
        title=data and shown_path(data), title_justify="left", box=box.SIMPLE_HEAD, pad_edge=False
    )
    table.add_column("run", overflow="fold")
    table.add_column("state")
    for heading in (*groups._headings(), "time"):
        table.add_column(heading.replace(" ", "\n", 1), justify="right", no_wrap=True)
    table.add_column("settings that differ" if names else "", overflow="fold")
    for group in groups:
        name = group.name
        if len(group.runs) > 1:
            name += f" (seeds {', '.join(map(str, group.seeds))})"
        means = [_mean(group, column) for column in groups.columns]
        table.add_row(name, group.state, *means, _time(group), describe(group, names))
    return table


def _errors(group: RunGroup) -> list[str]:
    return [f"{run['name']} failed: {e}" for run in group.runs if (e := run["error"])]


def _mean(group: RunGroup, column: str) -> str:
    """Returns the mean and its interval, and the number of runs in it unless these are all."""
    if not (values := group.values(column)):
        has_target = column in TO_TARGET and any(column in run["scores"] for run in group.runs)
        return "not reached" if has_target else "-"
    mean = statistics.fmean(values)
    if not math.isfinite(mean) or 0 < abs(mean) < 1e-4 or column == "flops":
        form = ".3e"
    elif column.startswith(("step", "bytes_", "tokens", "examples", "messages_")):
        form = ",.0f"
    else:  # four digits, and the interval has the same decimals
        form = f",.{max(3 - math.floor(math.log10(abs(mean) or 1)), 0)}f"
    text = f"{mean:{form}}" + (f" ± {half_interval(values):{form}}" if values[1:] else "")
    if column.endswith("epsilon") and any(run["privacy_warning"] for run in group.runs):
        text += " (does not hold)"
    return text + f" ({len(values)} of {len(group.runs)})" * (len(values) < len(group.runs))


def _time(group: RunGroup) -> str:
    """Returns the mean time of a run in minutes and seconds."""
    return clock(statistics.fmean(seconds)) if (seconds := group.values("seconds")) else "-"
