"""Chooses the groups and the scores with which `research runs` compares runs.

Runs that differ only in their seed form a group. A table has the mean of each group, with the 95 %
confidence interval of Student's t.
"""

import math
import os
import shlex
from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Literal

import numpy as np

from research.base.configuration import nearest
from research.base.formats import Json
from research.base.paths import expand_home
from research.errors import UserError
from research.hosts.group.log import inform
from research.run_folder.storage.logs.kept_steps import TRAINING_LOSS, VALIDATION_LOSS, Criterion
from research.run_folder.storage.logs.logged_run import is_run
from research.runs.pages.index_page import read_runs
from research.runs.results.run_groups import (
    TO_TARGET,
    RunGroup,
    full_names,
    mean_cost,
    read_groups,
    shared_criterion,
)
from research.runs.results.run_tables import RunGroups
from research.runs.results.tuned_methods import at_best
from research.runs.storage.table import Runs, StoredRun

SPLITS = ("validation", "test", "train")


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
        groups.sort(key=lambda group: (group.data, mean_cost(group, order)))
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
