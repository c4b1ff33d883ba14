"""Loss curves of runs, read from their folders, and curves of several variants in one plot.

A variant has a line for the mean, and a thin line for each seed.
"""

import operator
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from research.base.plain_text import figure_text
from research.errors import UserError
from research.hosts.group.log import inform
from research.run_folder.storage.folder import RunFolder, read_json
from research.run_folder.storage.metrics import Record, read
from research.run_folder.storage.seeds import interval_factor
from research.runs.storage.table import total_parts, total_until

if TYPE_CHECKING:
    from matplotlib.axes import Axes

    from research.runs.plots.picture import Picture


TICK_STEPS = (1, 2, 2.5, 5, 10)
"""Allowed distances between ticks, times a power of 10."""


class Curve(NamedTuple):
    """The logged metrics of a run."""

    name: str
    unit: str  # unit of the mean loss: "tokens" or "examples"
    per_step: int | None  # number of units per step (None: unknown, or it has changed)
    records: list[Record]  # as in metrics.jsonl: step, loss, sometimes validation_loss
    turns: int = 1  # number of replicas that a machine computes one after another in a step


def read_curve(run: Path) -> Curve:
    """Returns the logged metrics of a run folder. The run does not need to be finished.

    Raises UserError if the folder has no run, or no logged steps.
    """
    folder = RunFolder.existing(run)
    records = read(folder.metrics)
    if not records:
        raise UserError(f"{run} has not logged a step yet: wait until there is a loss to draw")
    data, batch = folder.read("data"), folder.read("config")["data"]["batch"]
    name, unit = folder.path.resolve().name, data["unit"]
    parts = total_parts(folder, read_json(folder.path / "step.json")).get(unit, [])
    if len({units for _, units in parts}) < 2:
        return Curve(name, unit, batch * (data["shape"][0] if unit == "tokens" else 1), records)
    totals = total_until(np.array([record["step"] for record in records]), parts).tolist()
    return Curve(name, unit, None, [r | {unit: n} for r, n in zip(records, totals, strict=True)])


def loss_curves(runs: Sequence[Path | Curve], path: Path | None = None) -> "Picture":
    """Draws the training loss (lines) and validation loss (dots) of runs over their steps.

    If all runs have the same number of tokens or examples per step, a second axis shows their total
    number. The errors are those of `read_curve`.

    Args:
        runs: run folders, or a `Curve` for the losses of your own loop.
        path: file that also gets the figure: .svg, .png or .pdf (None: no file).

    Returns:
        A figure of matplotlib, which a notebook displays.

    Example:
        >>> import research
        >>> experiment = research.Experiment(
        ...     model=research.LinearConfig(),
        ...     data=research.ImagesConfig(name="digits"),
        ...     run=research.RunConfig(steps=20),
        ... )
        >>> figure = research.plots.loss_curves([research.train(experiment)])
        >>> figure.axes[0].get_xlabel()
        'step'
    """
    from research.runs.plots.picture import draw_picture

    curves = [run if isinstance(run, Curve) else read_curve(run) for run in runs]
    return draw_picture(5.6, 3.4, lambda axes: draw_losses(axes, curves), path)


def draw_losses(axes: "Axes", curves: Sequence[Curve]) -> None:
    """Draws the figure of `loss_curves` on `axes`. Raises UserError without curves, or if their
    units differ."""
    from matplotlib.ticker import EngFormatter, MaxNLocator

    from research.runs.plots.picture import MUTED_COLOR, SERIES, TEXT_COLOR

    if not curves:
        raise UserError("there is no run to draw: give at least one run folder")
    name = loss_name(curves)
    for number, curve in enumerate(curves):
        color = SERIES[number % len(SERIES)]
        validation = _points(curve, "validation_loss")
        single = len(curves) == 1
        axes.plot(
            *_points(curve, "loss"),
            color=color,
            linewidth=1.1,
            label="training" if single else figure_text(curve.name),
            zorder=2,
        )
        if validation[0]:
            axes.plot(
                *validation,
                color=SERIES[1] if single else color,
                linestyle="none" if len(validation[0]) == 1 else (0, (1, 2)),
                linewidth=1,
                marker="o",
                markersize=4.5,
                markeredgecolor="white",
                markeredgewidth=0.8,
                label=f"validation (last: {validation[1][-1]:.2f})" if single else None,
                zorder=3,
            )
    axes.set_xlabel("step")
    axes.set_ylabel(figure_text(name))
    axes.set_xlim(left=0)
    axes.xaxis.set_major_locator(MaxNLocator(6, integer=True, steps=TICK_STEPS))
    axes.grid(axis="y")
    axes.set_axisbelow(True)
    has_validation = any(_points(curve, "validation_loss")[0] for curve in curves)
    axes.legend(
        title="lines: training, dots: validation" if len(curves) > 1 and has_validation else None,
        title_fontsize="small",
        alignment="left",
        loc="upper right",
        labelcolor=TEXT_COLOR,
    )
    per_step = {curve.per_step for curve in curves}
    scale = per_step.pop() if len(per_step) == 1 else None
    if scale:
        top = axes.secondary_xaxis(
            "top", functions=(partial(operator.mul, scale), partial(operator.mul, 1 / scale))
        )
        top.xaxis.set_major_formatter(EngFormatter(sep=" "))
        top.xaxis.set_major_locator(MaxNLocator(6, integer=True, steps=TICK_STEPS))
        top.spines["top"].set_visible(False)
        top.tick_params(length=0, labelcolor=MUTED_COLOR)
        top.set_xlabel(curves[0].unit, color=MUTED_COLOR)


def loss_name(curves: Sequence[Curve]) -> str:
    """Returns the name of the loss with its unit. Raises UserError if the units of `curves`
    differ."""
    units = {curve.unit for curve in curves}
    if len(units) > 1:
        raise UserError(
            f"losses per token and per example cannot be compared ({', '.join(sorted(units))}): "
            "draw these runs separately"
        )
    return f"loss (nats per {'token' if units == {'tokens'} else 'example'})"


def _points(curve: Curve, name: str) -> tuple[list[float], list[float]]:
    """Returns the steps and values of the metric `name`, from the records that contain it."""
    records = [record for record in curve.records if name in record]
    return [record["step"] for record in records], [record[name] for record in records]


Curves = Mapping[str, Sequence[tuple[Sequence[float], Sequence[float]]]]
"""The name of each variant, and the values (x, y) of each of its seeds."""


def draw_curves(axes: "Axes", curves: Curves) -> None:
    """Draws the mean over the seeds of every variant, and each seed as a thin line.

    All seeds of a variant must have the same x values, but a seed may end early, for example
    because its run diverged. The mean includes only the seeds that reach the last x.
    """
    from research.runs.plots.picture import SERIES, TEXT_COLOR

    for number, (name, seeds) in enumerate(curves.items()):
        color = SERIES[number % len(SERIES)]
        if len(seeds) > 1:
            for x, y in seeds:
                axes.plot(x, y, color=color, linewidth=0.6, alpha=0.4, zorder=2)
        length = max(len(x) for x, _ in seeds)
        complete = [(x, y) for x, y in seeds if len(x) == length]
        mean = np.mean([y for _, y in complete], axis=0)
        axes.plot(
            complete[0][0], mean, color=color, linewidth=1.4, label=figure_text(name), zorder=3
        )
    axes.grid(axis="y")
    axes.set_axisbelow(True)
    axes.legend(labelcolor=TEXT_COLOR)


def half_interval(values: Any) -> Any:
    """Returns half the width of the 95 % confidence interval of the mean over the first axis."""
    return interval_factor(len(values)) * np.std(values, axis=0, ddof=1)


BANDS = {
    "range": "lowest to highest seed",
    "deviation": "standard deviation",
    "interval": "95 % confidence interval",
    "none": "",
}
"""Kinds of bands around the mean of several seeds, with their labels."""

BAND_POINTS = 4000
"""Number of stretches in a long band. Each is narrower than a pixel, and keeps its extremes."""


def _edges(values: np.ndarray, band: str) -> tuple[Any, Any]:
    """Returns the lower and the upper edge of a band around `values`, `[seed, ...]`."""
    if band == "range" or len(values) == 1:
        return values.min(axis=0), values.max(axis=0)
    half = half_interval(values) if band == "interval" else values.std(axis=0, ddof=1)
    return values.mean(axis=0) - half, values.mean(axis=0) + half


def draw_band(axes: "Axes", points: np.ndarray, color: str) -> None:
    """Fills the area between two curves. `points` has x, the lower edge and the upper edge."""
    x, low, high = points[:, np.isfinite(points).all(axis=0)]
    if not len(x):
        return
    # A logarithmic axis stretches the first points.
    spaced = [f(1, len(x), BAND_POINTS) for f in (np.linspace, np.geomspace)]
    rows = np.unique(np.round(spaced).astype(int)) - 1
    edges = np.minimum.reduceat(low, rows), np.maximum.reduceat(high, rows)
    axes.fill_between(x[rows], *edges, color=color, alpha=0.18, linewidth=0, zorder=1)


def draw_scores(
    axes: "Axes", scores: list[tuple[Any, float]], label: str, color: str, style: str, band: str
) -> None:
    """Draws the mean of the `scores` at each value of a setting, in a band."""
    if all(x is None for x, _ in scores):  # a baseline without this setting
        axes.axhline(float(np.mean([y for _, y in scores])), color=color, ls="--", label=label)
        return
    if not all(type(x) in (int, float) for x, _ in scores):
        scores = [(figure_text(str(x)), y) for x, y in scores]
    places = sorted(dict(scores))
    seeds = [np.array([y for x, y in scores if x == place]) for place in places]
    if band != "none" and len(places) < len(scores):
        low, high = np.transpose([_edges(values, band) for values in seeds])
        axes.fill_between(places, low, high, color=color, alpha=0.18)
    axes.plot(places, [y.mean() for y in seeds], f"o{style}", color=color, label=label, ms=3)


def draw_seeds(
    axes: "Axes", curves: Sequence[np.ndarray], label: str, color: str, style: str, band: str
) -> None:
    """Draws the mean of `curves`, each `[2, points]` with rising x, in a band and over thin lines.

    Seeds have other seconds, and may log other steps. So the mean is taken at equal x: at the
    points of the seed with the fewest, where all seeds have a curve. The others are interpolated.
    """
    x, mean = curves[0]
    if len(curves) > 1:
        for curve in curves:
            marker = "." if curve.shape[1] == 1 else None
            axes.plot(*curve, color=color, linewidth=0.6, alpha=0.4, marker=marker, zorder=2)
        first, last = max(c[0, 0] for c in curves), min(c[0, -1] for c in curves)
        inner = min((c[0, (first <= c[0]) & (c[0] <= last)] for c in curves), key=len)
        x = np.union1d(inner, [first, last] if first <= last else [])
        values = np.array([np.interp(x, *curve) for curve in curves])  # [seed, point]
        mean = values.mean(axis=0)
        if not len(x):
            inform(
                f"{label}: these runs share no part of the horizontal axis, so they have no mean"
            )
        elif band != "none":
            draw_band(axes, np.array([x, *_edges(values, band)]), color)
    marker = "o" if len(x) < 20 else None
    options = {"linewidth": 1.4, "marker": marker, "markersize": 3, "zorder": 3}
    axes.plot(x, mean, style, color=color, label=label, **options)  # type: ignore[arg-type]
