"""Writes the page of a comparison: `README.md` with its tables, and its figures.

The figures show the results of the methods, their curves, and the fits. Tables and figures are made
from the finished runs only, which `results.json` lists.
"""

import math
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from humanize import naturalsize
from matplotlib.ticker import EngFormatter, NullFormatter

from research.base.destinations import check_destination
from research.base.file_status import exists
from research.base.plain_text import figure_text, markdown_table
from research.run_folder.storage.folder import write_atomically
from research.run_folder.storage.json_files import read_json
from research.runs.plots.curves import half_interval
from research.runs.plots.picture import SERIES, Picture, styled
from research.tools.comparison.records import Comparison, Network
from research.tools.comparison.runs import (
    Finished,
    RunResult,
    best_value,
    needed_runs,
    parsed_result,
)
from research.tools.comparison.summary import (
    Effect,
    Interval,
    PowerLaw,
    Row,
    effects,
    goodput_of,
    last,
    power_laws,
    rows_of,
)
from research.tools.reproduction.verdicts import rounded

RESULTS, PAGE = "results.json", "README.md"
Table = list[Sequence[str]]
VERDICTS = {"shown": "shown", "denied": "not seen at this size", "open": "open"}
"""The words for each `Effect.verdict`. A small model cannot refute a paper."""


def read_results(folder: Path) -> dict[str, RunResult]:
    """Returns the runs in the `results.json` of a folder by name, if there is one."""
    path = folder / RESULTS
    contents = read_json(path, list, "remove it, or restore a copy")
    runs = [parsed_result(content, path) for content in contents]
    return {run.name: run for run in runs}


def check_page(folder: Path) -> None:
    """Raises UserError if the page would replace files that are no page of a comparison."""
    if not exists(folder / RESULTS):
        names = PAGE, "bytes.svg", "figure.svg", "curves.svg", "scaling.svg"
        check_destination(folder, "`research compare`", names)


def write_page(comparison: Comparison, finished: Finished, folder: Path) -> None:
    """Writes the results, the figure and the page of all sizes with finished methods."""
    folder.mkdir(parents=True, exist_ok=True)
    by_size = [rows for size in comparison.sizes if (rows := rows_of(comparison, size, finished))]
    names = {run.name for run in needed_runs(comparison, comparison.sizes, finished)}
    names |= {run.name for rows in by_size for row in rows for run in row.runs}
    runs = [finished[name] for name in sorted(names & finished.keys())]
    lines = [run.to_text() for run in runs]
    write_atomically(folder / RESULTS, "[\n" + ",\n".join(lines) + "\n]\n")
    laws = power_laws(comparison, [row for rows in by_size for row in rows])
    if by_size:
        draw_tradeoff(most_complete(by_size)).overwrite(folder / "bytes.svg")
        draw_results(most_complete(by_size), comparison.networks).overwrite(folder / "figure.svg")
        draw_curves(most_complete(by_size), comparison.networks).overwrite(folder / "curves.svg")
    if laws:
        draw_scaling(laws).overwrite(folder / "scaling.svg")
    write_atomically(folder / PAGE, page(comparison, by_size, laws, runs))


def prominence(rows: Sequence[Row]) -> tuple[int, int]:
    """Orders sizes by their number of finished methods, and then by their parameters."""
    return len(rows), rows[0].runs[0].parameters


def most_complete(by_size: Sequence[Sequence[Row]]) -> Sequence[Row]:
    """Returns the rows of the size with the most methods, or of the largest such size."""
    return max(by_size, key=prominence)


def page(
    comparison: Comparison,
    by_size: Sequence[Sequence[Row]],
    laws: Sequence[PowerLaw],
    runs: Sequence[RunResult],
) -> str:
    """Returns the page in Markdown. `by_size` has the rows of each size."""
    num_values, seeds = len(comparison.values), len(comparison.seeds)
    parts = [
        f"# {comparison.title}",
        "![Validation loss against the bytes that a replica sends](bytes.svg)" if by_size else "",
        comparison.introduction.strip(),
        f"All methods train the same model on as many tokens. Each one tries {num_values} values "
        f"of one setting with seed {comparison.tuning_seed}, and keeps the value with the lowest "
        f"validation loss.{WIDENING.format(comparison.widenings) if comparison.widenings else ''} "
        f"The table has the mean ± its 95 % confidence interval over {seeds} other seeds.",
    ]
    finished = {run.name: run for run in runs}
    for rows in sorted(by_size, key=prominence, reverse=True):
        size, run = rows[0].size, rows[0].runs[0]
        tokens = size.steps * run.tokens_per_step
        parts.append(f"## {run.parameters:,} parameters, {tokens:,} tokens")
        if rows is most_complete(by_size):
            parts.append("![The results of each method](figure.svg)")
            parts.append("![The loss during training](curves.svg)")
        parts += [markdown(table(comparison, rows)), unfinished_tuning(comparison, rows, finished)]
        measured = {row.method.name for row in rows}
        missing = [method.name for method in comparison.methods if method.name not in measured]
        if missing and rows is most_complete(by_size):
            parts.append(f"Not measured: {'; '.join(missing)}.")
        if found := effects(comparison, rows):
            parts.append("What the papers report, and whether it showed here:")
            parts.append(markdown(claims_table(found)))
    if laws:
        parts += ["## Scaling", "![Loss over parameters](scaling.svg)"]
        parts += [markdown(scaling_table(laws)), SCALING]
    parts += ["## How to read the tables", notes(comparison)]
    parts += ["## How the runs were made", provenance(runs)]
    return "\n\n".join(filter(None, parts)) + "\n"


def unfinished_tuning(comparison: Comparison, rows: Sequence[Row], finished: Finished) -> str:
    """Returns a sentence about the rows that still lack runs of a wider grid, if there are any."""
    waiting = sum(
        best_value(comparison, row.method, row.size, finished) != row.value for row in rows
    )
    text = f"The wider grids of {waiting} of these {len(rows)} rows have not been run."
    return f"{text} Their losses may fall." if waiting else ""


WIDENING = " While that value is its lowest or highest one, it tries up to {} more beyond it."
SCALING = """\
The fit is loss = A · N^α · M^β, for N parameters and M replicas, with intervals of 95 %. Twice the
replicas multiply the loss by 2^β. The last column tests the fit: it is repeated without the largest
size, and then predicts that size. Expect larger errors for larger models. The intervals assume that
the power law holds, which is known only between the measured sizes."""


def provenance(runs: Sequence[RunResult]) -> str:
    """Returns the time, the machines, the code and the shortest command of the runs."""
    hours = sum(run.seconds for run in runs) / 3600
    hardware = "; ".join(sorted({run.hardware for run in runs}))
    code = f"Commit: {', '.join({run.commit[:10] + run.commit[40:] for run in runs})}."
    if len({(run.commit, run.command) for run in runs}) > 1:
        code = "`results.json` has the commit and the command of each run."
        code += " Some had uncommitted changes." * any(run.commit[40:] for run in runs)
    versions = {f"Python {run.versions['python']} with JAX {run.versions['jax']}" for run in runs}
    command = min(sorted(run.command for run in runs), key=len, default="")
    return (
        f"The {len(runs)} runs took {hours:.2g} hours together. Machine: {hardware}. "
        f"Software: {'; '.join(sorted(versions))}. {code}\n\n```bash\n{command}\n```"
    )


def notes(comparison: Comparison) -> str:
    """Returns the definitions of the columns."""
    lines = [
        "- **sent**: the exact number of bytes that a replica sends in a run. If there is a "
        "server, this includes its answers to the replica.",
        "- **tuned value**: the value that tuning has chosen. A star marks the lowest or highest "
        "value that was tried: others may be better.",
        "- **difference**: how far the loss lies above the one that the claim compares it with, "
        "and the interval with 95 % confidence over seeds. An effect is *shown* if the whole "
        "interval agrees with the claim, *not seen at this size* if none of it does, and otherwise "
        "*open*. This is a result for these sizes and settings, and no verdict on the paper.",
    ]
    if comparison.networks:
        lines.append(
            "- **seconds**: estimated time of a run, with an equal machine for each replica. "
            "All methods get the measured time per step of the first one, "
            f"{comparison.methods[0].name}. So the time for compression and for other optimizers "
            "is left out. Messages are sent one after another, while no replica computes."
        )
    lines += [f"  - {network_text(network, comparison)}" for network in comparison.networks]
    return "\n".join(lines)


def network_text(network: Network, comparison: Comparison) -> str:
    """Returns the assumptions about a network."""
    speed = f"{network.bandwidth / 1e9:g} Gbit/s, {1e3 * network.latency:g} ms per message"
    if (failures := network.failures) is None:
        return f"*{network.name}*: {speed}."
    assumptions = failures.assumptions
    text = (
        f"*{network.name}*: {speed}. Seconds are divided by the simulated goodput of a long run on "
        f"{failures.devices:,} devices. A host fails every "
        f"{assumptions.between_failures / failures.devices:,.0f} s, and returns after "
        f"{assumptions.repair_seconds:,.0f} s. Each change stops training for "
        f"{assumptions.recovery_seconds:g} s. The goodput is {goodput_of(failures, 1):.2f} if "
        "replicas wait for each other"
    )
    for workers in sorted({m.algorithm.workers_in_turn() for m in comparison.methods} - {1}):
        text += f", and {goodput_of(failures, workers):.2f} for {workers} asynchronous workers"
    return text + ". The losses are those of runs without failures."


def table(comparison: Comparison, rows: Sequence[Row], links: bool = True) -> Table:
    """Returns the headings and the cells of the methods, the lowest loss first. With `links`, names
    lead to the papers."""
    seconds = [f"seconds, {network.name}" for network in comparison.networks]
    cells: Table = [("method", "validation loss", "sent", "tuned value", *seconds)]
    ordered = sorted(rows, key=lambda row: row.loss)
    for row in ordered:
        name, paper = row.method.name, row.method.paper
        cells.append(
            (
                f"[{name}]({paper})" if paper and links else name,
                loss_text(row),
                bytes_text(row.bytes_sent),
                f"{row.value:g}" + ("*" if row.is_at_edge else ""),
                *(number(last(row.seconds(network))) for network in comparison.networks),
            )
        )
    return cells


def claims_table(found: Iterable[Effect], links: bool = True) -> Table:
    """Returns the headings and the cells of the papers' claims. `links` adds their sources."""
    cells: Table = [("claim", "source", "difference", "verdict")]
    for claim, difference, verdict in found:
        text = interval_text(difference, 2, " %")
        limit = f" (at most {claim.margin:g} %)" if claim.margin else ""
        cells.append((claim.text + limit, claim.source, text, VERDICTS[verdict]))
    return cells if links else [(claim, *results) for claim, _, *results in cells]


def scaling_table(laws: Iterable[PowerLaw]) -> Table:
    """Returns the headings and the cells of the power laws."""
    cells: Table = [("method", "A", "α", "β", "error at the largest size")]
    for law in laws:
        beta = "–" if law.beta is None else interval_text(law.beta, 3)
        alpha, error = interval_text(law.alpha, 3), f"{law.extrapolation_error:+.1f} %"
        cells.append((law.name, number(law.factor), alpha, beta, error))
    return cells


def interval_text(interval: Interval, digits: int, unit: str = "") -> str:
    """Returns an estimate, and its interval if that is known."""
    mean, low, high = (f"{value:+.{digits}f}" for value in interval)
    return mean + unit + (f" ({low} to {high})" if math.isfinite(interval.low) else "")


def loss_text(row: Row) -> str:
    """Returns the mean loss with its spread, and the number of runs that diverged."""
    losses, diverged = row.losses, len(row.runs) - len(row.losses)
    parts = []
    if losses:
        spread = float(half_interval(losses)) if len(losses) > 1 else None
        text = rounded(row.loss, spread)
        parts.append(text + (f" ± {rounded(spread, spread)}" if spread else ""))
    if diverged:
        parts.append(f"{diverged} of {len(row.runs)} diverged")
    return ", ".join(parts)


def bytes_text(size: float) -> str:
    """Returns a number of bytes with its unit."""
    return "–" if math.isnan(size) else naturalsize(size, format="%.3g")


def number(value: float) -> str:
    """Returns a number with three digits, or a dash if it is not known."""
    return "–" if math.isnan(value) else f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def markdown(cells: Table) -> str:
    """Returns a table in Markdown. The first row has the headings."""
    return markdown_table(cells[0], cells[1:])


MARKERS = "os^Dx+v"


@styled
def draw_tradeoff(rows: Sequence[Row]) -> Picture:
    """Draws the final loss of each method against its bytes.

    Points have the ranks of their losses, which a list beside them explains. A line joins the
    methods that no other method beats in both loss and bytes.
    """
    ranked = enumerate(sorted(rows, key=lambda row: row.loss), 1)
    drawn = [(rank, row) for rank, row in ranked if row.losses and row.bytes_sent > 0]
    picture = Picture(9.0, max(3.5, 0.8 + 0.19 * len(drawn)))
    axes: Any = picture.subplots()
    frontier: list[Row] = []
    for rank, row in drawn:
        is_best = not frontier or row.bytes_sent < frontier[-1].bytes_sent
        frontier += [row] if is_best else []
        point, label = (row.bytes_sent, row.loss), f"{rank}  {figure_text(row.method.name)}"
        axes.plot(*point, "o", color=SERIES[0] if is_best else "gray", markersize=4, label=label)
    points = [row.bytes_sent for row in frontier], [row.loss for row in frontier]
    axes.plot(*points, color=SERIES[0], linewidth=0.8, drawstyle="steps-pre")
    axes.set(xlabel="sent by a replica", ylabel="validation loss", xscale="log")
    axes.set_title(f"{rows[0].runs[0].parameters:,} parameters")
    axes.xaxis.set_major_formatter(EngFormatter(unit="B"))
    axes.grid()
    if drawn:
        picture.legend(loc="outside right center", handlelength=0.5)
        picture.draw_without_rendering()  # fixes the positions of the points
        _label_points(axes, {str(rank): (row.bytes_sent, row.loss) for rank, row in drawn})
    return picture


def _label_points(axes: Any, points: dict[str, tuple[float, float]]) -> None:
    """Writes each short label on the side of its point that is farthest from everything else."""
    sides = np.array([(9, 0), (-9, 0), (0, 8), (0, -8)])  # in 1/72 inch
    places = axes.transData.transform(list(points.values())) * 72 / axes.figure.dpi
    labels = np.zeros((0, 2))
    for number, (text, point) in enumerate(points.items()):
        taken = np.concatenate([np.delete(places, number, axis=0), labels])
        distances = np.linalg.norm((places[number] + sides)[:, None] - taken, axis=2)
        side = sides[distances.min(axis=1, initial=20).argmax()]
        labels = np.concatenate([labels, [places[number] + side]])
        style = {"ha": "center", "va": "center", "fontsize": 7}
        axes.annotate(text, point, tuple(side), textcoords="offset points", **style)


@styled
def draw_results(rows: Sequence[Row], networks: Sequence[Network]) -> Picture:
    """Draws a line for each method, the best first: its losses, its bytes and its seconds."""
    rows = sorted(rows, key=lambda row: row.loss)
    lines = range(len(rows))
    picture = Picture(9.5, 1.4 + 0.22 * len(rows))
    panels: Any = picture.subplots(1, 3 if networks else 2, sharey=True)
    for line, row in enumerate(rows):
        panels[0].plot(row.losses, [line] * len(row.losses), "o", color=SERIES[0], markersize=3.5)
    panels[0].set_yticks(lines, [figure_text(row.method.name) for row in rows])
    panels[0].set(xlabel="validation loss, a dot per seed", ylim=(len(rows) - 0.5, -0.5))
    panels[1].plot([row.bytes_sent for row in rows], lines, "o", markersize=4)
    panels[1].set(xlabel="sent by a replica", xscale="log")
    panels[1].xaxis.set_major_formatter(EngFormatter(unit="B"))
    for number, network in enumerate(networks):
        seconds = [last(row.seconds(network)) for row in rows]
        marker = MARKERS[number % len(MARKERS)]
        panels[2].plot(seconds, lines, marker, markersize=4, fillstyle="none", label=network.name)
    if networks:
        panels[2].set(xlabel="estimated seconds", xscale="log")
        panels[2].xaxis.set_major_formatter("{x:g}")
        picture.legend(loc="outside lower right", ncols=len(networks))
    for axes in panels:
        axes.grid()
    return picture


@styled
def draw_curves(rows: Sequence[Row], networks: Sequence[Network]) -> Picture:
    """Draws the mean validation loss over tokens, over bytes, and over seconds on each network."""
    horizontal: dict[str, Callable[[Row], np.ndarray]] = {
        "tokens": Row.tokens,
        "bytes sent by a replica": partial(Row.curve, metric="bytes_sent_total"),
        **{f"seconds, {each.name}": partial(Row.seconds, network=each) for each in networks},
    }
    columns = min(len(horizontal), 4)
    lines = math.ceil(len(horizontal) / columns)
    picture = Picture(2.8 * columns, 2.9 * lines + 1.2)
    panels: Any = picture.subplots(lines, columns, sharey=True, squeeze=False)
    for axes, (label, values) in zip(panels.flat, horizontal.items(), strict=False):
        for number, row in enumerate(sorted(rows, key=lambda row: row.loss)):
            axes.plot(
                values(row),
                row.curve("validation_loss"),
                marker=MARKERS[number // len(SERIES) % len(MARKERS)],  # colors repeat
                markersize=3,
                linewidth=0.8,
                label=figure_text(row.method.name),
            )
        axes.set(xlabel=label, xscale="linear" if label == "tokens" else "log")
        axes.xaxis.set_major_formatter("{x:g}" if label.startswith("seconds") else EngFormatter())
        axes.xaxis.set_minor_formatter(NullFormatter())
        axes.grid(axis="y")
    for axes in list(panels.flat)[len(horizontal) :]:
        axes.remove()
    for axes in panels[:, 0]:
        axes.set_ylabel("validation loss")
    legend = panels[0, 0].get_legend_handles_labels()
    picture.legend(*legend, loc="outside lower center", ncols=columns + 2)
    return picture


@styled
def draw_scaling(laws: Sequence[PowerLaw]) -> Picture:
    """Draws a panel for each fit: measured losses as dots, and the power law as lines."""
    picture = Picture(0.6 + 2.3 * len(laws), 3.0)
    panels: Any = picture.subplots(1, len(laws), sharey=True, squeeze=False)[0]
    counts = sorted({point.replicas for law in laws for point in law.points})
    for axes, law in zip(panels, laws, strict=True):
        for replicas in sorted({point.replicas for point in law.points}):
            points = sorted(point for point in law.points if point.replicas == replicas)
            sizes, _, losses = zip(*points, strict=True)
            color = SERIES[counts.index(replicas) % len(SERIES)]
            axes.loglog(sizes, losses, "o", color=color, markersize=4, label=f"{replicas} replicas")
            axes.plot(sizes, [law.loss(n, replicas) for n in sizes], color=color, linewidth=0.8)
        axes.set(title=law.name, xlabel="parameters")
        axes.set_xticks(sizes)
        axes.xaxis.set(major_formatter=EngFormatter(places=0), minor_formatter=NullFormatter())
        axes.yaxis.set(major_formatter="{x:g}", minor_formatter="{x:g}")
        axes.legend()
    panels[0].set_ylabel("validation loss")
    return picture
