"""Curves of several variants in one plot.

A variant has a line for the mean, and a thin line for each seed.
"""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from research.base.plain_text import figure_text
from research.hosts.group.log import inform
from research.run_folder.storage.logs.seeds import interval_factor

if TYPE_CHECKING:
    from matplotlib.axes import Axes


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
