"""Figures of elastic runs with failures, and of the goodput of large runs."""

from pathlib import Path
from typing import Any

from research.base.file_status import is_file
from research.cost.goodput import METHODS, Assumptions, goodput
from research.errors import UserError
from research.run_folder.storage.json_files import read_lines
from research.runs.plots.picture import MUTED_COLOR, SERIES, TEXT_COLOR, Picture, panel, styled

DEVICE_COUNTS = (8, 64, 512, 4096, 16_384, 100_000)

METHOD_NAMES = {
    "synchronous": "synchronous, restarts from checkpoints",
    "elastic": "elastic, restores from host memory",
    "diloco": "DiLoCo islands with a quorum",
}


def read_generations(run: Path) -> list[dict[str, Any]]:
    """Returns the records in an elastic run's `generations.jsonl`.

    A new generation starts whenever the set of processes changes. Raises UserError if there is no
    such file.
    """
    path = run / "generations.jsonl"
    if not is_file(path):
        raise UserError(f"{run} has no generations.jsonl: give the folder of an elastic run")
    return read_lines(path)


@styled
def generations(run: Path, path: Path | None = None) -> Picture:
    """Draws the completed steps of an elastic run over time.

    Each generation is a line, labeled with its number of processes, its mesh, and the reason for
    its end. The figure is written to `path` (.svg, .png, .pdf), if given. Raises the errors of
    `read_generations`.
    """
    records = read_generations(run)
    picture, axes = panel(6.4, 3.4)
    max_processes = max(generation["processes"] for generation in records)
    for generation in records:
        start, end = generation["first_step"], generation["ended"]  # seconds
        if start is None:
            continue  # this generation ended before its first step
        first_step, last_step = generation["restored"] or 0, generation["step"]
        is_complete = generation["processes"] == max_processes
        color = SERIES[0] if is_complete else SERIES[1]
        axes.plot([start, end], [first_step, last_step], color=color, linewidth=2)
        axes.annotate(
            f"{generation['processes']} process{'es' if generation['processes'] > 1 else ''}, "
            f"{generation['mesh']}",
            ((start + end) / 2, (first_step + last_step) / 2),
            (6, -9),
            textcoords="offset points",
            color=color,
            fontsize=8,
        )
        axes.plot(end, last_step, "o", color=TEXT_COLOR, markersize=3.5)
        axes.annotate(
            _short_cause(generation["cause"]),
            (end, last_step),
            (-6, 5),
            textcoords="offset points",
            ha="right",
            color=MUTED_COLOR,
            fontsize=8,
        )
    axes.set_xlim(left=0)
    axes.set_ylim(bottom=0)
    axes.margins(y=0.12)
    axes.set_xlabel("seconds since the launch")
    axes.set_ylabel("completed steps")
    axes.grid(axis="y")
    return picture.saved(path)


@styled
def goodputs(
    assumptions: Assumptions | None = None,
    days: float = 30,
    seeds: int = 3,
    path: Path | None = None,
) -> Picture:
    """Draws the simulated goodput of three training methods over the number of devices.

    Goodput is defined in `research.cost.goodput`. Each value is a mean over `seeds` simulations of
    `days` days. The figure is written to `path` (.svg, .png, .pdf), if given.
    """
    assumptions = assumptions or Assumptions()

    picture, axes = panel(5.6, 3.2)
    for method, color in zip(METHODS, SERIES, strict=False):
        values = [
            sum(goodput(method, n, assumptions, days, seed) for seed in range(seeds)) / seeds
            for n in DEVICE_COUNTS
        ]
        label = METHOD_NAMES[method]
        axes.plot(DEVICE_COUNTS, values, "o-", color=color, markersize=3.5, label=label)
    axes.set_xscale("log")
    axes.set_xticks(DEVICE_COUNTS, [f"{n:,}" for n in DEVICE_COUNTS], fontsize=8)
    axes.minorticks_off()
    axes.set_ylim(0, 1.03)
    hours = assumptions.between_failures / 3.6e6
    axes.set_xlabel(f"devices (each fails every {hours:.0f} thousand hours on average)")
    axes.set_ylabel("goodput")
    axes.grid(axis="y")
    axes.legend(loc="lower left")
    return picture.saved(path)


def _short_cause(cause: str) -> str:
    """Returns the reason for the end of a generation, short enough for the figure."""
    for pattern, label in (
        ("SIGKILL", "killed"),
        ("stopped by a signal", "hung"),
        ("more processes", "host returned"),
        ("fell silent", "host lost"),
        ("SIGTERM", "preempted"),
        ("finished", "finished"),
    ):
        if pattern in cause:
            return label
    return cause[:24]
