"""Draws runs over time or over a setting, with a line for the mean of their seeds, in a band."""

import math
import os
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Literal, NamedTuple, cast

import numpy as np
from matplotlib.axes import Axes
from matplotlib.ticker import EngFormatter

from research.base.configuration import nearest
from research.base.file_status import exists
from research.base.paths import expand_home
from research.base.plain_text import figure_text
from research.errors import UserError
from research.hosts.group.log import inform, warn_of_failure
from research.run_folder.storage.folder import RunFolder
from research.runs.plots.curves import BANDS, draw_band, draw_scores, draw_seeds
from research.runs.plots.picture import SERIES, TEXT_COLOR, Picture, panel, styled, use_log_scale
from research.runs.results.compare_runs import caption_of
from research.runs.results.run_groups import (
    AXES,
    RunGroup,
    apart_from,
    describe,
    differences,
    full_name,
    full_names,
    read_groups,
    shared_criterion,
)
from research.runs.results.tuned_methods import at_best, without_values
from research.runs.storage.table import Place, Runs, StoredRun

Lines = list[tuple[str, list[RunGroup]]]
AXIS_NAMES = {"bytes": "bytes sent", "flops": "training FLOPs"}
DASHES = "-", "--", ":", "-."
LEGEND_WIDTH = 100
"""Number of characters that fit into a row of the legend."""
MAX_SETTINGS = 3
"""Maximum number of settings in a legend. With more differences, it has the names of the runs."""


@styled
def plot_runs(
    runs: Runs,
    metric: str = "validation_loss",
    over: str = "steps",
    path: Place | None = None,
    *,
    labels: Sequence[str] | None = None,
    log: Literal["", "x", "y", "xy"] = "",
    band: Literal["range", "deviation", "interval", "none"] = "range",
    parents: bool = False,
    title: str | None = None,
    xlabel: str | None = None,
    ylabel: str | None = None,
    at: Literal["best", "last"] = "best",
    best: str | Sequence[str] | None = None,
) -> Picture:
    """Draws a metric of runs. Runs that differ only in their seed get a line for their mean.

    Args:
        runs: a run, a folder with runs, a list of them, or a dict that gives them labels.
        metric: name of a logged metric. Your own loops without a validation_loss show their
            metric of `keep_best` in its place, or else their loss.
        over: horizontal axis: steps, seconds, tokens, examples, bytes or flops. With `parameters`,
            or a setting such as `learning_rate`, each method has a line through its runs' scores.
        path: file that also gets the figure: .svg, .png or .pdf (None: no file).
        labels: names in the legend: one for each given path, or for each group of seeds.
        log: the axes that are logarithmic.
        band: what the band around a mean covers: all seeds, their standard deviation, or the 95 %
            confidence interval.
        parents: whether to add the curve of each run from which one of these has started.
        title: text above the figure (None: which scores it shows).
        xlabel: text of the horizontal axis (None: its name).
        ylabel: text of the vertical axis (None: the metric).
        at: evaluation whose scores count, as in `compare_runs`.
        best: settings of which each method keeps only its best values, as in `compare_runs`.

    Returns:
        A figure of matplotlib, which a notebook displays.

    Raises:
        UserError: if a folder has no run, or a finished run lacks the metric.

    Example:
        >>> import research
        >>> experiment = research.Experiment(
        ...     model=research.LinearConfig(),
        ...     data=research.ImagesConfig(name="digits"),
        ...     run=research.RunConfig(steps=20),
        ... )
        >>> figure = research.plot_runs([research.train(experiment)], "loss", over="seconds")
        >>> len(figure.axes)
        1
    """
    if band not in BANDS:
        raise UserError(f"there is no band `{band}`: {nearest(band, list(BANDS))}")
    if log not in ("", "x", "y", "xy"):
        raise UserError(f"--log must be x, y or xy, but is {log}")

    def read(run: StoredRun) -> dict[str, Any]:
        facts: dict[str, object] = {"parent": run.origin.run, "path": run.path, "label": run.label}
        if over == "parameters":
            facts["settings"] = run.settings | {over: run.parameters}
        return _points(run, metric, over, at) | facts | {"scores": run.scores(at)}

    if isinstance(runs, Iterator):  # they may be read twice
        runs = list(runs)
    tried = read_groups(runs, labels, read)
    criterion = shared_criterion(tried)
    is_logged = any(group.values(metric) for group in tried)
    if metric == "validation_loss" and metric != criterion.name and not is_logged:
        metric = criterion.name
        inform(f"no run has logged a validation_loss, so this shows {metric}")
        tried = read_groups(runs, labels, read)
    tuned = full_names(best, tried)
    groups = at_best(tuned, tried)
    if parents:
        groups += _parents(groups, read)
    setting = "" if over in AXES else full_name(over, tried, [*AXES, "parameters"])
    names = apart_from([setting, *tuned], tried) if setting else differences(groups)
    every = [run for group in groups for run in group.runs]
    for run in (run for run in every if run["problem"]):
        if run["state"] == "finished" or all(run["problem"] for run in every):
            raise UserError(run["problem"])
        warn_of_failure(f"{run['problem']}; this {run['state']} run is left out")

    picture, axes = panel(6.4, 4.0)
    _draw(axes, _lines(groups, names, setting), metric, log, band, setting)
    axis = AXIS_NAMES.get(over, re.sub("[-_.]", " ", over))
    axes.set_xlabel(figure_text(xlabel or axis))
    axes.set_ylabel(figure_text(ylabel or metric.replace("_", " ")))
    caption = "\n".join(caption_of([metric] if setting else [], at, tuned, criterion))
    axes.set_title(figure_text(title) if title is not None else caption)
    file = None if path is None else Path(expand_home(os.fspath(path)))
    return picture.saved(file)


def _points(run: StoredRun, metric: str, over: str, at: str) -> dict[str, Any]:
    """Returns the finite `points` of both axes, `[2, records]`, and the `problem` without any."""
    columns, points = run.columns, np.zeros((2, 0))
    missing = metric if over not in AXES or AXES[over] in columns else AXES[over]
    if over == "parameters" and not run.parameters:
        missing = over
    elif over not in AXES:
        points = np.array([[1], [run.scores(at).get(metric, math.nan)]])
    elif AXES[over] in columns and metric in columns:
        points = np.array([columns[AXES[over]], columns[metric]], float)
    points = points[:, np.isfinite(points).all(axis=0)]
    known = ", ".join(each for each in columns if each not in AXES.values()) or "no record"
    problem = f"the run {run.name} has logged no {missing}: it has {known}"
    spread = AXES.get(over), f"{metric}_min", f"{metric}_max"
    extremes = [columns[name] for name in spread if name in columns]
    return {"points": points, "extremes": extremes, "problem": None if points.size else problem}


def _parents(groups: list[RunGroup], read: Callable[[StoredRun], Any]) -> list[RunGroup]:
    """Returns the groups of the runs' parents, without those that are among the runs."""
    runs = [run for group in groups for run in group.runs]
    shown = {os.path.realpath(run["path"]) for run in runs}
    places = []
    for run in runs:
        if (place := run["parent"]) and os.path.realpath(place) not in shown:
            if exists(Path(place, "metrics.jsonl")):
                places.append(place)
            else:
                warn_of_failure(
                    f"{place}, the parent of {run['name']}, has no metrics here: it is left out"
                )
    found = read_groups(places, None, read) if places else []
    return [RunGroup(group.runs, f"{group.name} (parent)") for group in found]


def _variant(group: RunGroup) -> str:
    """Returns the label of a group, or the name of its variant without the values of a sweep."""
    path = group.runs[0]["path"]
    has_config = any(name.startswith("config.") for name in group.settings)
    if RunFolder(path).is_of_own_loop and not has_config:  # nothing else says what sets it apart
        return group.name
    is_of_sweep = "," in path.name or exists(path / ".claim")
    name = without_values(path.name, group) if is_of_sweep else ""
    return group.method or group.runs[0]["label"] or group.label or name


def _lines(groups: Sequence[RunGroup], names: list[str], setting: str) -> Lines:
    """Returns the label and the groups of each line. Only a line over a `setting` has several."""
    methods, repeats, variants = defaultdict(list), Counter[Any](), [*map(_variant, groups)]
    for group, variant in zip(groups, variants, strict=True):
        alike = [g for g, name in zip(groups, variants, strict=True) if name == variant]
        is_line = variant and 1 < len(alike) == len({describe(g, [setting]) for g in alike})
        method = variant if is_line else describe(group, names)
        repeats[point := (method, describe(group, [setting]))] += 1
        methods[method, repeats[point]].append(group)
    lines = [(_variant_of_line(own, names), own) for own in methods.values()]
    texts = []
    for variant, (group, *_) in lines:
        differing = differences([own[0] for name, own in lines if name == variant or not variant])
        shown = [name for name in differing if name in names and name != "history"]
        text = describe(group, shown) if len(shown) <= MAX_SETTINGS else ""
        is_changed = text and "history" in differing and group.settings["history"]
        texts.append(": ".join(filter(None, [group.name if is_changed else variant, text])))
    texts = ["all runs"] if setting and texts == [""] else texts
    curves = [*methods.values()]
    for other_name in (_shared_name, lambda own: describe(own[0], names), lambda own: own[0].name):
        pairs = zip(texts, curves, strict=True)
        texts = [
            text if text and texts.count(text) == 1 else other_name(own) for text, own in pairs
        ]
    return [*zip(texts, curves, strict=True)]


def _variant_of_line(groups: Sequence[RunGroup], names: list[str]) -> str:
    """Returns the variant of all these groups. If the lines differ in a user's `code`, their
    settings would be paths and digests, so they get what the names of their variants share."""
    variants = {*map(_variant, groups)}
    if len(variants) == 1:
        return variants.pop()
    return _shared_name(groups) if "code" in names and all(variants) else ""


def _shared_name(groups: Sequence[RunGroup]) -> str:
    """Returns the parts of their names that all runs of a line share: `diloco` for `diloco-small`
    and `diloco-large`. Seeds that share nothing keep the name of their group."""
    names = [group.label or str(run["name"]) for group in groups for run in group.runs]
    if len({*names}) == 1:
        return names[0]
    names = [re.sub(r"[-_,/]?seed[-_]?\d+", "", name) for name in names]
    if len({*names}) == 1 and names[0]:
        return names[0]
    # A sweep separates its settings by commas, and a value means nothing without its name.
    is_sweep = "," in names[0]
    separator = "," if is_sweep else "-"
    pattern = "," if is_sweep else "[-_/ ]"
    first, *others = (re.split(pattern, name) for name in names)
    shared = separator.join(part for part in first if all(part in other for other in others))
    return shared or (groups[0].name if len(groups) == 1 else "")


class _Look(NamedTuple):
    """The numbers of a line's color and of its dashes."""

    color: int
    dashes: int


def _looks(lines: Lines, setting: str, num_colors: int) -> list[_Look]:
    """Returns the look of each line. With several methods and sizes of the model, a method keeps
    its color, and a size its dashes."""
    groups = [own[0] for _, own in lines]
    names = apart_from([setting], [g for _, own in lines for g in own]) if setting else None
    names = differences(groups) if names is None else names
    texts = {n for n in names if any(isinstance(group.settings.get(n), str) for group in groups)}
    of_size = [name for name in names if name.startswith("model.") and name not in texts]
    sizes = [describe(group, of_size) for group in groups]
    # Numbers such as a tuned rate change with the size. They count only if nothing else is enough.
    for keys in (
        [describe(group, sorted(texts)) for group in groups],
        [*map(_variant, groups)],
        [describe(group, apart_from(of_size, groups)) for group in groups],
    ):
        methods = [*dict.fromkeys(keys)]
        is_enough = len({*zip(keys, sizes, strict=True)}) == len(lines)
        if of_size and is_enough and 1 < len(methods) <= min(num_colors, len(lines) - 1):
            order = sorted({*sizes}, key=lambda text: [*map(int, re.findall(r"\d+", text))])
            pairs = zip(keys, sizes, strict=True)
            return [_Look(methods.index(key), order.index(size)) for key, size in pairs]
    return [_Look(number % num_colors, number // num_colors) for number in range(len(lines))]


def _draw(axes: Axes, lines: Lines, metric: str, log: str, band: str, setting: str) -> None:
    hidden = 0
    bands = set()
    for (label, groups), look in zip(lines, _looks(lines, setting, len(SERIES)), strict=True):
        runs = [run for group in groups for run in group.runs if run["points"].size]
        if not (curves := [run["points"] for run in runs]):
            continue
        hidden += sum((c[[*map("xy".index, log)]] <= 0).any(axis=0).sum() for c in curves)
        scores = [(run["settings"].get(setting), run["points"][1, 0]) for run in runs]
        seeds = sorted({*Counter(str(x) for x, _ in scores).values()})
        label += f" ({' or '.join(map(str, seeds))} seeds)" * (seeds != [1])
        warning = max(run["privacy_warning"] for run in runs)
        if metric == "epsilon" and warning:
            inform(f"{groups[0].name}: {warning}")
            label += f" ({warning.partition(',')[0]})"
        style = figure_text(label), SERIES[look.color], DASHES[look.dashes % len(DASHES)], band
        if setting:
            draw_scores(axes, scores, *style)
        else:
            draw_seeds(axes, curves, *style)
        if band != "none" and seeds != [1]:
            bands.add(BANDS[band])
        elif band != "none" and len(runs[0]["extremes"]) == 3:
            draw_band(axes, np.array(runs[0]["extremes"]), SERIES[look.color])
            bands.add("lowest to highest step of a single run")
    if hidden:
        inform(f"--log {log} cannot show {hidden:,} points, whose values are 0 or less")
    if setting in ("", "parameters"):
        axes.xaxis.set_major_formatter(EngFormatter(sep=" "))
    for axis in log:
        use_log_scale(axes, axis)
    axes.grid(axis="y")
    axes.set_axisbelow(True)
    _add_legend(axes, f"band: {', or '.join(sorted(bands))}" if axes.collections else None)


def _add_legend(axes: Axes, title: str | None) -> None:
    """Puts the legend below the axes, where it covers no curve, and makes the figure taller."""
    _, labels = axes.get_legend_handles_labels()
    sample = 8  # the line before a label is as wide as so many characters
    num_columns = max(LEGEND_WIDTH // (max(map(len, labels), default=0) + sample), 1)
    axes.legend(
        labelcolor=TEXT_COLOR,
        fontsize=8,
        title=title,
        title_fontsize=8,
        alignment="left",
        loc="upper left",
        bbox_to_anchor=(0, -0.15),
        borderaxespad=0,
        ncols=num_columns,
    )
    figure = cast(Picture, axes.figure)
    num_rows = math.ceil(len(labels) / num_columns) + bool(title)
    figure.set_figheight(figure.get_figheight() + 0.17 * num_rows)  # inches
