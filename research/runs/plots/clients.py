"""Figures of clients: their label distributions, and the results of several methods for each.

The label distributions also come as a table. The results have a dot for each client, and the mean.
"""

import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from matplotlib.colors import to_rgb
from matplotlib.ticker import StrMethodFormatter
from rich import box
from rich.table import Table
from rich.text import Text

from research.base.plain_text import figure_text, printable
from research.data import Clients
from research.errors import UserError
from research.runs.plots.picture import (
    GRID_COLOR,
    MUTED_COLOR,
    SERIES,
    TEXT_COLOR,
    Picture,
    panel,
    styled,
)

Summary = Clients | Mapping[str, Any]
"""Clients, or their summary in a run folder (the result of `Clients.to_json`)."""

MAX_ROWS = 16
"""Maximum number of clients that are drawn as rows with names. More clients become columns."""
MAX_COLUMNS = 120
"""Maximum number of columns. If there are more clients, a sample of all sizes is drawn."""
HUES = 5
MAX_COLORS = 2 * HUES
"""Maximum number of labels with their own color. Rarer labels share one color."""
MAX_TABLE_ROWS = 20
"""Maximum number of clients in a table. If there are more, a sample is listed."""


@styled
def client_labels(
    clients: Summary, path: Path | None = None, labels: Sequence[str] = ()
) -> Picture:
    """Draws how many examples of each label every client has, with a bar for each client.

    A few clients are drawn as rows, in their own order. Many clients are drawn as columns, from the
    largest to the smallest. For text, the bars count target tokens.

    Args:
        clients: the clients of a split, or their summary in a run folder.
        path: file that also gets the figure: .svg, .png or .pdf (None: no file).
        labels: names of the labels (default: their numbers).

    Returns:
        A figure of matplotlib, which a notebook displays.

    Raises:
        UserError: if there are no clients.

    Example:
        >>> from pathlib import Path
        >>> from research.data import ImagesConfig, Shards, federate
        >>> from research.plots import client_labels
        >>> data = federate(ImagesConfig(name="digits").load(), Shards(num_clients=5))
        >>> figure = client_labels(data.train_clients, Path("clients.svg"))
        >>> Path("clients.svg").exists()
        True
    """
    content = _content(clients)
    histogram, groups = group_rare_labels(np.array(content["histogram"]), labels)
    count = len(histogram)
    as_rows = count <= MAX_ROWS
    picture, axes = panel(6.4, 1.1 + 0.26 * max(count, 3) if as_rows else 3.0)
    drawn = np.arange(count) if as_rows else sample_clients(content, MAX_COLUMNS)
    ends = np.cumsum(histogram[drawn], axis=1)  # [drawn, groups]
    for group, name in enumerate(groups):
        # The second five colors are lighter versions of the first five.
        lightness = 0.5 if group >= HUES else 0.0
        color = tuple(part + (1 - part) * lightness for part in to_rgb(SERIES[group % HUES]))
        if group == MAX_COLORS:
            color = to_rgb(GRID_COLOR)
        start = ends[:, group - 1] if group else np.zeros(len(drawn))
        size = ends[:, group] - start
        if as_rows:
            axes.barh(np.arange(count), size, 0.78, start, color=color, label=figure_text(name))
        else:
            width = 1.0 if len(drawn) > 60 else 0.86
            axes.bar(
                np.arange(len(drawn)), size, width, start, color=color, label=figure_text(name)
            )
    unit = "tokens" if histogram.sum() > content["examples"] else "examples"
    if as_rows:
        axes.set_yticks(range(count), [*map(figure_text, content["names"])])
        axes.set_ylim(count - 0.5, -0.5)
        axes.set_xlabel(unit)
    else:
        shown = f"{len(drawn)} of {count:,} clients" if len(drawn) < count else f"{count} clients"
        axes.set_xticks([])
        axes.set_xlim(-0.5, len(drawn) - 0.5)
        axes.set_xlabel(f"{shown}, largest first")
        axes.set_ylabel(unit)
    count_axis = axes.xaxis if as_rows else axes.yaxis
    count_axis.set_major_formatter(StrMethodFormatter("{x:,.0f}"))
    axes.tick_params(length=0)
    axes.set_title(_title(content), size=9)
    axes.legend(
        title="label",
        loc="center left",
        bbox_to_anchor=(1.0, 0.5),
        labelcolor=TEXT_COLOR,
        fontsize=7.5,
        title_fontsize=7.5,
        handlelength=0.9,
        handleheight=0.9,
        labelspacing=0.25,
    )
    return picture.saved(path)


def client_table(clients: Summary) -> Table:
    """Returns a table of the clients' sizes and labels.

    If there are more than MAX_TABLE_ROWS clients, it lists a sample, from the largest to the
    smallest. Raises UserError if there are no clients.
    """
    content = _content(clients)
    histogram, sizes = np.array(content["histogram"]), np.array(content["sizes"])
    is_short = len(sizes) <= MAX_TABLE_ROWS
    listed = np.arange(len(sizes)) if is_short else sample_clients(content, MAX_TABLE_ROWS)
    table = Table(title=_title(content), title_justify="left", box=box.SIMPLE_HEAD, pad_edge=False)
    table.add_column("client")
    for name in ("examples", "labels", "most frequent label", "its share", "distance"):
        table.add_column(name, justify="right", no_wrap=True)
    overall_shares = histogram.sum(axis=0) / max(histogram.sum(), 1)
    for client in listed:
        counts = histogram[client]
        total = max(counts.sum(), 1)
        distance = np.abs(counts / total - overall_shares).sum() / 2 if counts.any() else 0.0
        table.add_row(
            Text(printable(content["names"][client])),
            f"{sizes[client]:,}",
            str(np.count_nonzero(counts)),
            str(counts.argmax()) if counts.any() else "-",
            f"{counts.max() / total:.0%}",
            f"{distance:.2f}",
        )
    table.caption = "distance: total variation distance of a client's labels from all labels"
    table.caption_justify = "left"
    return table


def _content(clients: Summary) -> Mapping[str, Any]:
    content = clients.to_json() if isinstance(clients, Clients) else clients
    if not content["sizes"]:
        raise UserError("there are no clients to show: choose a split with clients")
    return content


def _title(content: Mapping[str, Any]) -> str:
    sizes = np.array(content["sizes"])
    examples = f"{sizes.min():,} to {sizes.max():,} examples"
    if sizes.min() == sizes.max():
        examples = f"{sizes.min():,} examples each"
    left_out = f", {content['left_out']:,} examples left out" if content["left_out"] else ""
    return (
        f"{len(sizes):,} clients with {examples}{left_out}\n"
        f"heterogeneity {content['heterogeneity']:.2f} "
        "(share of a client's labels that differ from the mix of all clients)"
    )


def sample_clients(content: Mapping[str, Any], max_clients: int) -> np.ndarray:
    """Returns up to `max_clients` clients, from the largest to the smallest.

    Clients of equal size are ordered by their most frequent label. The largest and the smallest
    client are always included.
    """
    most_frequent = np.array(content["histogram"]).argmax(axis=1)
    order = np.lexsort([most_frequent, -np.array(content["sizes"])])
    if len(order) <= max_clients:
        return order
    return order[np.arange(max_clients) * (len(order) - 1) // (max_clients - 1)]


def group_rare_labels(histogram: np.ndarray, labels: Sequence[str]) -> tuple[np.ndarray, list[str]]:
    """Returns the histogram with at most MAX_COLORS labels, and the names of its columns.

    If there are more labels, an additional column "other" counts the rarest.
    """
    classes = histogram.shape[1]
    names = list(labels) or [str(label) for label in range(classes)]
    if len(names) != classes:
        raise UserError(f"{len(names)} names were given for {classes} labels: name all or none")
    if classes <= MAX_COLORS:
        return histogram, names
    frequent = np.sort(np.argsort(-histogram.sum(axis=0), kind="stable")[:MAX_COLORS])
    chosen = histogram[:, frequent]
    rest = histogram.sum(axis=1) - chosen.sum(axis=1)
    return np.column_stack([chosen, rest]), [*(names[label] for label in frequent), "other"]


@styled
def client_results(
    results: Mapping[str, Sequence[float]],
    measure: str = "loss",
    path: Path | None = None,
    names: Sequence[str] = (),
) -> Picture:
    """Draws a row for each method, with a dot for each client and a line at their mean.

    `results` are the values of all clients by the name of the method, and `measure` says what they
    are. A client has the same color in every row, and `names` label the colors. The figure is
    written to `path` (.svg, .png, .pdf), if given.
    """
    legend_height = 0.1 + 0.2 * math.ceil(len(names) / 4) if names else 0.0
    picture, axes = panel(6.4, 0.9 + 0.3 * len(results) + legend_height)
    for row, values in enumerate(results.values()):
        mean = float(np.mean(values))
        axes.plot([min(values), max(values)], [row, row], color=GRID_COLOR, zorder=1)
        for client, value in enumerate(values):
            color = SERIES[client % len(SERIES)]
            inside = color if client < len(SERIES) else "white"
            label = names[client] if names and row == 0 else None
            axes.scatter(
                value,
                row,
                26,
                inside,
                edgecolors=color,
                zorder=2,
                label=label and figure_text(label),
            )
        axes.plot([mean, mean], [row - 0.32, row + 0.32], color=TEXT_COLOR, linewidth=2)
        axes.annotate(
            f"{mean:.3f}",
            (1.0, row),
            xycoords=("axes fraction", "data"),
            xytext=(6, 0),
            textcoords="offset points",
            verticalalignment="center",
        )
    axes.set_yticks(range(len(results)), [*map(figure_text, results)])
    axes.set_ylim(len(results) - 0.5, -0.5)
    axes.tick_params(length=0)
    axes.set_xlabel(figure_text(measure))
    axes.set_title("a dot for each client, and their mean", size=9, color=MUTED_COLOR)
    if names:
        picture.legend(loc="outside lower center", ncols=4, labelcolor=TEXT_COLOR)
    return picture.saved(path)
