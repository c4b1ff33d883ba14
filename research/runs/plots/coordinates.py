"""Draws a coordinate check: the activations of each layer over the widths, for each step."""

from collections.abc import Collection
from typing import TYPE_CHECKING

from research.runs.plots.picture import SERIES, Picture, styled, use_log_scale

if TYPE_CHECKING:
    import pandas


@styled
def draw_coordinates(table: "pandas.DataFrame", failures: Collection[str], title: str) -> Picture:
    """Returns the figure of `CoordinateCheck.table`. The layers among the `failures` are orange."""
    steps = table.groupby("step")
    picture = Picture(2.2 * len(steps), 2.8)
    for axes, (step, rows) in zip(picture.subplots(1, len(steps)), steps, strict=True):
        column = "change" if step else "size"
        for layer, points in rows[rows[column] > 0].groupby("layer"):
            color = SERIES[layer in failures]
            axes.plot(points["width"], points[column], ".-", color=color, linewidth=0.8)
        use_log_scale(axes, "x")
        use_log_scale(axes, "y")
        axes.set_xticks(sorted({*rows["width"]}))
        axes.set_xticks([], minor=True)
        axes.set_xlabel("width / first width")
        axes.set_title(f"change after step {step}" if step else "initial output")
    picture.supylabel("root mean square")
    picture.suptitle(title + " (orange)" * bool(failures))
    return picture
