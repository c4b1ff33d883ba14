"""Results of an evaluated ensemble: its scores, calibration, and loss by number of members."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
from matplotlib.ticker import MaxNLocator
from rich import box
from rich.console import Console
from rich.table import Table

from research.errors import UserError
from research.runs.plots.console import report_console
from research.runs.plots.picture import (
    MUTED_COLOR,
    SERIES,
    TEXT_COLOR,
    Picture,
    panel,
    styled,
)

MIN_PREDICTIONS = 10
"""Minimum number of predictions in a bin that the line of a reliability diagram goes through. The
accuracy of smaller bins is mostly chance."""
COLUMNS = {
    "nll": "NLL (nats)",
    "error": "error",
    "brier": "Brier",
    "ece": "ECE",
    "ece_adaptive": "ECE adaptive",
    "auroc": "AUROC",
    "aupr": "AUPR",
}


def ensemble_table(content: Mapping[str, Any]) -> Table:
    """Returns a table of scores, with a row for each way to combine the members.

    `content` is the result of `research evaluate`.
    """
    rows: Mapping[str, Mapping[str, float]] = _ensemble_of(content)["combinations"]
    columns = [name for name in COLUMNS if name in next(iter(rows.values()))]
    table = Table(box=box.SIMPLE_HEAD, pad_edge=False)
    table.add_column("")
    for name in columns:
        table.add_column(COLUMNS[name], justify="right", no_wrap=True)
    for name, row in rows.items():
        cells = [f"{row[c]:.2%}" if c == "error" else f"{row[c]:.4f}" for c in columns]
        table.add_row(name, *cells)
    return table


def print_ensemble(content: Mapping[str, Any], console: Console | None = None) -> None:
    """Prints the table, and how much the members differ, to `console` (default: standard
    output)."""
    content = _ensemble_of(content)
    console = console or report_console()
    console.print(ensemble_table(content), highlight=False)
    for line in (
        f"Pairs of members disagree on {content['disagreement']:.2%} of the targets; their mean "
        f"KL divergence is {content['divergence']:.4f} nats.",
        f"The NLL of the mean is {content['gain']:.4f} nats below that of the average member.",
    ):
        console.print(line, highlight=False)


@styled
def reliability_diagram(content: Mapping[str, Any], path: Path | None = None) -> Picture:
    """Draws accuracy over confidence in 15 bins, for the average member and for the combined mean.

    Calibrated predictions are on the diagonal. A line joins the bins with at least
    MIN_PREDICTIONS predictions. The figure is written to `path` (.svg, .png, .pdf),
    if given.
    """
    picture, axes = panel(3.8, 3.4)
    axes.plot([0, 1], [0, 1], color=MUTED_COLOR, linewidth=0.8, linestyle="dashed")
    curves = _ensemble_of(content)["reliability"]
    for color, (name, bins) in zip(SERIES, curves.items(), strict=False):
        label = "mean of all members" if name == "mean" else name
        joined = np.array(bins["predictions"]) >= MIN_PREDICTIONS
        x, y = np.array(bins["confidence"])[joined], np.array(bins["accuracy"])[joined]
        axes.plot(x, y, color=color, linewidth=1.1, label=label)
        sizes = [4 + 90 * share**0.5 for share in bins["share"]]
        axes.scatter(bins["confidence"], bins["accuracy"], sizes, color=color, alpha=0.6)
    axes.set_xlabel("confidence")
    axes.set_ylabel("accuracy")
    axes.set_title("area of a dot: share of predictions", size=8)
    axes.legend(loc="lower right", labelcolor=TEXT_COLOR)
    return picture.saved(path)


@styled
def nll_over_members(content: Mapping[str, Any], path: Path | None = None) -> Picture:
    """Draws the negative log-likelihood (NLL) over the number of combined members.

    Also shows the NLL of each member alone. The figure is written to `path` (.svg, .png, .pdf), if
    given.
    """
    picture, axes = panel(4.6, 3.2)
    content = _ensemble_of(content)
    combined = [row["nll"] for row in content["by_members"]]
    single = [row["nll"] for row in content["members"]]
    numbers = range(1, len(single) + 1)
    axes.plot(numbers, single, "o", markersize=3, color=MUTED_COLOR, label="each member alone")
    axes.plot(
        numbers, combined, color=SERIES[0], linewidth=1.4, label="mean of the first M members"
    )
    axes.set_xlabel("members M")
    axes.set_ylabel("test NLL (nats)")
    axes.xaxis.set_major_locator(MaxNLocator(integer=True))
    axes.grid(axis="y")
    axes.set_axisbelow(True)
    axes.legend(labelcolor=TEXT_COLOR)
    return picture.saved(path)


def _ensemble_of(content: Mapping[str, Any]) -> Mapping[str, Any]:
    """Returns the part of an evaluation about the ensemble. Raises UserError if there is none."""
    if "ensemble" in content:
        content = content["ensemble"]
    if "combinations" not in content:
        raise UserError(
            "this run is not an ensemble: train one, for example with --algorithm deep-ensemble"
        )
    return content
