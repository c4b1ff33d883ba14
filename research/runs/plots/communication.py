"""Plots a metric over steps, over the bytes that a run sent, and over its seconds on a network.

The seconds are an estimate for machines with one replica each, connected by a network with a given
bandwidth (bit/s) and latency (seconds per message):

    seconds = computing / turns + 8 · bytes / bandwidth + messages · latency

`computing` is the measured time of the training steps, without evaluations. `turns` is the number
of replicas that computed one after another on the measured machine. The cost of a message is that
of Thakur, Rabenseifner and Gropp 2005 (see `research.communication.message`).

The estimate assumes that computation and communication do not overlap. So it is too long for
algorithms that overlap them, such as streaming DiLoCo.
"""

import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Literal

import numpy as np
from matplotlib.axes import Axes

from research.base.configuration import from_json
from research.base.plain_text import figure_text
from research.errors import UserError
from research.parallel.spmd.mesh import MeshConfig
from research.runs.plots.picture import SERIES, TEXT_COLOR, Picture, styled
from research.runs.storage.table import BYTES, Place, StoredRun

Over = Literal["steps", "bytes"] | float
"""The horizontal axis: `steps`, `bytes`, or a bandwidth (bit/s), which means seconds."""
STEPS_BYTES_SECONDS: tuple[Over, ...] = ("steps", "bytes", 1e9, 1e10, 1e11)


def turns_of(run: StoredRun) -> int:
    """Returns the `turns` of the equation above.

    On accelerators, the replicas of one device compute one after another. On a CPU, all replicas
    and all shards over `data` do, because the virtual devices share its cores.
    """
    run.folder.check_experiment()
    sizes = from_json(MeshConfig, run.config["mesh"], "mesh").sizes(run.environment["devices"])
    replicas = run.config["algorithm"].get("replicas") or sizes["replica"]
    if run.environment["backend"] == "cpu":
        return int(replicas * sizes["data"])
    return int(replicas // sizes["replica"])


def virtual_seconds(run: Place, bandwidth: float, latency: float = 0.0) -> np.ndarray:
    """Returns the estimated seconds from the start of a run to each of its logged steps.

    They follow from the equation above. The network has a `bandwidth` (bit/s) and a `latency`
    (seconds per message).

    For asynchronous training, `computing` are the `virtual_seconds` in the records, and the bytes
    of all workers pass through the server's single link. If a run does not log messages, the
    latency must be 0. Raises UserError if the run lacks bytes or messages, or has had a network.
    """
    if bandwidth <= 0 or latency < 0:
        raise UserError(
            f"a bandwidth of {bandwidth:g} bit/s and a latency of {latency:g} s are impossible: "
            "use a bandwidth above 0, and a latency of 0 or more"
        )
    stored = StoredRun(run)
    if stored.settings.get("algorithm.bandwidth") or stored.settings.get("algorithm.latency"):
        raise UserError(
            f"the virtual seconds of {run} already include a network (--algorithm.bandwidth, "
            "--algorithm.latency): use a run without these options"
        )
    seconds = _computing_seconds(stored) + 8 * _logged(stored, BYTES) / bandwidth
    return seconds + latency * _logged(stored, "messages_sent_total") if latency else seconds


def _computing_seconds(run: StoredRun) -> np.ndarray:
    """Returns the seconds that a replica has computed up to each record."""
    if "virtual_seconds" in run.columns:
        return run.columns["virtual_seconds"]
    turns = turns_of(run)
    speeds = _logged(run, f"{run.unit}_per_second").copy()
    speeds[0] = speeds[:2][-1]  # the first record includes the start of the run
    return np.cumsum(np.diff(_logged(run, run.unit), prepend=0) / speeds) / turns


def _logged(run: StoredRun, name: str) -> np.ndarray:
    """Returns a metric of all records. Raises UserError if the run lacks it."""
    if name not in run.columns:
        fix = "use --algorithm gradient-averaging" if "_sent_" in name else "draw another metric"
        raise UserError(f"{run.name} has no {name}: {fix}")
    return run.columns[name]


# Figures ----------------------------------------------------------------------------------------


@styled
def exchange_curves(
    runs: Sequence[Place],
    metric: str = "loss",
    over: Sequence[Over] = STEPS_BYTES_SECONDS,
    latency: float = 0.0,
    path: Path | None = None,
) -> Picture:
    """Draws a metric of `runs` in one panel for each horizontal axis in `over`.

    By default, these are the steps, the bytes that a replica has sent, and the seconds at several
    bandwidths. With a parameter server, the bytes are those of the server and all workers. Bytes
    and seconds have logarithmic axes, without the points at 0.

    The figure is written to `path` (.svg, .png, .pdf), if given. Raises the errors of
    `virtual_seconds`. Raises UserError if there are no runs, or if a run lacks the metric.
    """
    curves = [StoredRun(run) for run in runs]
    if not curves:
        raise UserError("there is no run to draw: give at least one run folder")
    width = max(2.6 * len(over) + 0.4, 5.6)
    columns = min(int(width / 2), len(curves))
    picture = Picture(width, 3.2 + 0.2 * math.ceil(len(curves) / columns))
    panels: Any = picture.subplots(1, len(over), sharey=True, squeeze=False)[0]
    for axes, horizontal in zip(panels, over, strict=True):
        _draw_over(axes, curves, metric, horizontal, latency)
    panels[0].set_ylabel(figure_text(metric.replace("_", " ")))
    handles, names = panels[0].get_legend_handles_labels()
    picture.legend(handles, names, loc="outside lower center", ncols=columns, labelcolor=TEXT_COLOR)
    return picture.saved(path)


def _draw_over(
    axes: Axes, runs: Sequence[StoredRun], metric: str, over: Over, latency: float
) -> None:
    """Draws a panel of `exchange_curves`."""
    for number, run in enumerate(runs):
        x, y = _x_values(run, over, latency), _logged(run, metric)
        is_shown = np.isfinite(y) & (x > 0)
        axes.plot(
            x[is_shown],
            y[is_shown],
            color=SERIES[number % len(SERIES)],
            linestyle=("-", "--", ":")[number // len(SERIES) % 3],
            linewidth=1.2,
            marker="o" if is_shown.sum() < 20 else None,
            markersize=3,
            label=figure_text(run.name),
        )
    if over != "steps":
        axes.set_xscale("log")
    axes.set_xlabel(_x_label(over, latency))
    axes.grid(axis="y")
    axes.set_axisbelow(True)


def _x_values(run: StoredRun, over: Over, latency: float) -> np.ndarray:
    if isinstance(over, str):
        return _logged(run, "step" if over == "steps" else BYTES)
    return virtual_seconds(run.path, over, latency)


def _x_label(over: Over, latency: float) -> str:
    if over == "steps":
        return "step"
    if over == "bytes":
        return "bytes sent"
    suffix = f", {1e6 * latency:g} µs" if latency else ""
    return f"seconds at {over / 1e9:g} Gbit/s{suffix}"
