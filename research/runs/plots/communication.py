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

import itertools
import math
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from research.base.configuration import from_json
from research.base.plain_text import figure_text
from research.errors import UserError
from research.run_folder.storage.folder import RunFolder
from research.runs.plots.curves import Curve, loss_name, read_curve

if TYPE_CHECKING:  # matplotlib and JAX are imported only by the functions that need them
    from matplotlib.axes import Axes

    from research.cost.step import Step
    from research.runs.plots.picture import Picture

Over = Literal["steps", "bytes"] | float
"""The horizontal axis: `steps`, `bytes`, or a bandwidth (bit/s), which means seconds."""
STEPS_BYTES_SECONDS: tuple[Over, ...] = ("steps", "bytes", 1e9, 1e10, 1e11)


def read_run(run: Path) -> Curve:
    """Returns the records of a run folder, and its `turns` for the equation above.

    On accelerators, the replicas of one device compute one after another. On a CPU, all replicas
    and all shards over `data` do, because the virtual devices share its cores.

    Raises the errors of `read_curve`. Raises UserError if the run's virtual seconds already include
    a network.
    """
    from research.parallel.spmd.mesh import MeshConfig

    folder = RunFolder.existing(run)
    config, environment = folder.read("config"), folder.read("environment")
    algorithm = config["algorithm"]
    if algorithm.get("bandwidth") is not None or algorithm.get("latency"):
        raise UserError(
            f"the virtual seconds of {run} already include a network (--algorithm.bandwidth, "
            "--algorithm.latency): use a run without these options"
        )
    sizes = from_json(MeshConfig, config["mesh"], "mesh").sizes(environment["devices"])
    replicas = algorithm.get("replicas") or sizes["replica"]
    turns = replicas // sizes["replica"]
    if environment["backend"] == "cpu":
        turns = replicas * sizes["data"]
    return read_curve(run)._replace(turns=turns)


def with_gradient_traffic(curve: Curve, step: "Step") -> Curve:
    """Returns the curve of a synchronous run, with the expected traffic of its gradients added.

    Synchronous runs do not log their traffic, because XLA decides what they send. In theory, a
    device sends 2 P (n-1)/n bytes in 2 (n-1) messages per all-reduce over `data`. The equivalent
    algorithm `gradient-averaging` logs the same numbers.
    """
    from research.communication.message import wire_messages
    from research.cost.expected_communication import expected

    bytes_per_step = sum(row.wire for row in expected(step) if "data" in row.axes)
    messages = wire_messages("all-reduce", step.mesh["data"])
    records = [
        record
        | {
            "bytes_sent_total": record["step"] * round(bytes_per_step),
            "messages_sent_total": record["step"] * messages,
        }
        for record in curve.records
    ]
    return curve._replace(records=records)


def virtual_seconds(curve: Curve, bandwidth: float, latency: float = 0.0) -> list[float]:
    """Returns the estimated seconds from the start of the run to each record.

    They follow from the equation above. The network has a `bandwidth` (bit/s) and a `latency`
    (seconds per message).

    For asynchronous training, `computing` are the `virtual_seconds` in the records, and the bytes
    of all workers pass through the server's single link. If a run does not log messages, the
    latency must be 0. Raises UserError if the records lack speed, bytes or messages.
    """
    if bandwidth <= 0 or latency < 0:
        raise UserError(
            f"a bandwidth of {bandwidth:g} bit/s and a latency of {latency:g} s are impossible: "
            "use a bandwidth above 0, and a latency of 0 or more"
        )
    computing = _computing_seconds(curve)
    transfer = [8 * bytes_sent / bandwidth for bytes_sent in _logged(curve, "bytes_sent_total")]
    waiting = [0.0] * len(computing)
    if latency > 0:
        waiting = [latency * messages for messages in _logged(curve, "messages_sent_total")]
    return [sum(parts) for parts in zip(computing, transfer, waiting, strict=True)]


def _computing_seconds(curve: Curve) -> list[float]:
    """Returns the seconds that a replica has computed up to each record.

    The speed in the first record includes the start of the run, so that of the second one is used
    instead.
    """
    if all("virtual_seconds" in record for record in curve.records):
        return _logged(curve, "virtual_seconds")
    if curve.per_step is None and curve.unit not in curve.records[0]:
        raise UserError(
            f"the duration of a step of {curve.name} is unknown, because its number of "
            f"{curve.unit} per step is: give the curve a `per_step`"
        )
    speeds = _logged(curve, f"{curve.unit}_per_second")
    speeds[0] = speeds[min(1, len(speeds) - 1)]
    totals = [
        r["step"] * curve.per_step if curve.per_step else r[curve.unit] for r in curve.records
    ]
    return list(
        itertools.accumulate(
            (end - start) / speed / curve.turns
            for (start, end), speed in zip(itertools.pairwise([0, *totals]), speeds, strict=True)
        )
    )


def _logged(curve: Curve, name: str) -> list[float]:
    """Returns a metric of all records. Raises UserError if a record lacks it."""
    missing = [record["step"] for record in curve.records if name not in record]
    if missing:
        hint = ""
        if "_sent_" in name and "virtual_seconds" not in curve.records[0]:
            hint = (
                ": use --algorithm gradient-averaging, or add the expected bytes with "
                "`with_gradient_traffic`"
            )
        raise UserError(f"{curve.name} has no {name} at step {missing[0]}{hint}")
    return [record[name] for record in curve.records]


# Figures ----------------------------------------------------------------------------------------


def exchange_curves(
    runs: Sequence[Path | Curve],
    metric: str = "loss",
    over: Sequence[Over] = STEPS_BYTES_SECONDS,
    latency: float = 0.0,
    path: Path | None = None,
) -> "Picture":
    """Draws a metric of `runs` in one panel for each horizontal axis in `over`.

    By default, these are the steps, the bytes that a replica has sent, and the seconds at several
    bandwidths. With a parameter server, the bytes are those of the server and all workers. Bytes
    and seconds have logarithmic axes, without the points at 0.

    The figure is written to `path` (.svg, .png, .pdf), if given. Raises the errors of
    `virtual_seconds`. Raises UserError if there are no runs, or if a run lacks the metric.
    """
    import matplotlib

    from research.runs.plots.picture import STYLE, TEXT_COLOR, Picture

    curves = [run if isinstance(run, Curve) else read_run(run) for run in runs]
    if not curves:
        raise UserError("there is no run to draw: give at least one run folder")
    width = max(2.6 * len(over) + 0.4, 5.6)
    columns = min(int(width / 2), len(curves))
    with matplotlib.rc_context(STYLE):
        picture = Picture(width, 3.2 + 0.2 * math.ceil(len(curves) / columns))
        panels: Any = picture.subplots(1, len(over), sharey=True, squeeze=False)[0]
        for axes, horizontal in zip(panels, over, strict=True):
            _draw_over(axes, curves, metric, horizontal, latency)
        panels[0].set_ylabel(figure_text(_metric_label(metric, curves)))
        handles, names = panels[0].get_legend_handles_labels()
        picture.legend(
            handles, names, loc="outside lower center", ncols=columns, labelcolor=TEXT_COLOR
        )
    if path is not None:
        picture.save(path)
    return picture


def _draw_over(
    axes: "Axes", curves: Sequence[Curve], metric: str, over: Over, latency: float
) -> None:
    """Draws a panel of `exchange_curves`."""
    from research.runs.plots.picture import SERIES

    for number, curve in enumerate(curves):
        has_metric = [metric in record for record in curve.records]
        if not any(has_metric):
            raise UserError(f"{curve.name} has no {metric}: draw a metric that it has logged")
        points = [
            (x, record[metric])
            for x, record in zip(_x_values(curve, over, latency), curve.records, strict=True)
            if metric in record and (x > 0 or over == "steps")
        ]
        axes.plot(
            *zip(*points, strict=True) if points else ([], []),
            color=SERIES[number % len(SERIES)],
            linestyle=("-", "--", ":")[number // len(SERIES) % 3],
            linewidth=1.2,
            marker="o" if sum(has_metric) < 20 else None,
            markersize=3,
            label=figure_text(curve.name),
        )
    if over != "steps":
        axes.set_xscale("log")
    axes.set_xlabel(_x_label(over, latency))
    axes.grid(axis="y")
    axes.set_axisbelow(True)


def _x_values(curve: Curve, over: Over, latency: float) -> Sequence[float]:
    if over == "steps":
        return [record["step"] for record in curve.records]
    if over == "bytes":
        return _logged(curve, "bytes_sent_total")
    return virtual_seconds(curve, over, latency)


def _x_label(over: Over, latency: float) -> str:
    if over == "steps":
        return "step"
    if over == "bytes":
        return "bytes sent"
    suffix = f", {1e6 * latency:g} µs" if latency else ""
    return f"seconds at {over / 1e9:g} Gbit/s{suffix}"


def _metric_label(metric: str, curves: Sequence[Curve]) -> str:
    if not metric.endswith("loss"):
        return metric.replace("_", " ")
    return metric.removesuffix("loss").replace("_", " ") + loss_name(curves)
