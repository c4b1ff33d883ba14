"""Shows an inspection: first its answer, and then time, memory, collectives and shardings."""

import math
from dataclasses import asdict
from typing import TYPE_CHECKING, Any, ClassVar

from humanize import naturalsize
from rich import box
from rich.console import Console, Group, RenderableType
from rich.table import Table
from rich.text import Text

from research.base.plain_text import printable
from research.cost.advice import best_change
from research.cost.inspect_program import Inspection
from research.hosts.system.hardware import hardware_of
from research.runs.plots.answer import (
    FrontEnd,
    answer,
    arguments_of,
    kernel_place,
    line_text,
    spelled,
    without_cell_files,
)
from research.runs.plots.console import WIDTH, Fold, as_html, report_console, time_text
from research.runs.plots.shardings import alike, mesh_text, sharding_text

if TYPE_CHECKING:
    from research.runs.plots.picture import Picture

MAX_TICKS = 100
"""Maximum length of a printed timeline. Longer ones are only in the JSON output."""

MIN_WIDTH_WITH_THEORY = 110
"""Minimum width at which the table of messages also explains where they come from."""

MAX_SAVED = 5
"""Number of rows with results for the backward pass."""

MAX_ROWS = 12
"""Number of rows with the measured time of named scopes, or with messages by line."""

HIGH_RATIO = 1.05
"""Ratio of sent to expected bytes above which a number is colored."""
ATTENTION = {
    "cudnn": "cuDNN's flash attention, which keeps no scores in memory",
    "splash": "splash attention, which keeps no scores in memory",
    "xla": "XLA's matmuls and softmax, with scores in memory",
}


class InspectionView(Inspection):
    """An inspection that a notebook displays. `print` shows its answer."""

    front_end: ClassVar[FrontEnd] = "python"

    @property
    def suggestion(self) -> dict[str, Any]:
        """The change that should help most, as keyword arguments. It is empty if there is none."""
        gpu = hardware_of(self.device)
        change = gpu and best_change(self, gpu)
        return arguments_of(change.settings, self, self.front_end) if change else {}

    @property
    def tables(self) -> dict[str, Any]:
        """The tables as frames of pandas. Sizes are bytes on one device."""
        import pandas

        content, kernels = asdict(self), asdict(self.time)["kernels"] if self.time else ()
        rows = {name: content[name] for name in ("messages", "traffic", "placed", "saved")}
        rows |= {"memory": [content["memory"]], "kernels": kernels}
        return {name: pandas.DataFrame([*each]) for name, each in rows.items()}

    @property
    def picture(self) -> "Picture":
        """The placement of the parameters. `picture.save(path)` writes it."""
        from research.runs.plots.placement import model_placement

        return model_placement([(self.mesh, self.placed)])

    def __repr__(self) -> str:
        memory = naturalsize(self.memory.total)
        sent = naturalsize(_sent(self))
        return f"<Inspection of {mesh_text(self.mesh)}: a device holds {memory} and sends {sent}>"

    def __str__(self) -> str:
        return str(answer(self, self.front_end))

    def _repr_html_(self) -> str:
        from research.runs.plots.timeline import timeline

        schedule = timeline(self.schedule) if self.schedule else None
        return as_html(report(self, self.front_end, WIDTH, self.picture, schedule))

    def to_json(self) -> dict[str, Any]:
        """Returns the content for the json module, which begins with the answer."""
        return {"answer": answer(self, "command").sentences} | super().to_json()


class ShardInspection(InspectionView):
    """The inspection of a step of `research.shard`."""

    front_end = "shard"


def _sent(inspection: Inspection) -> float:
    return sum(row.wire for row in inspection.traffic)


def print_inspection(inspection: Inspection, console: Console | None = None) -> None:
    """Prints the report to `console` (default: standard output)."""
    console = console or report_console()
    front_end: FrontEnd = "shard" if isinstance(inspection, ShardInspection) else "command"
    console.print(report(inspection, front_end, console.width), highlight=False)


def report(
    inspection: Inspection,
    front_end: FrontEnd,
    width: int = WIDTH,
    placement: "Picture | None" = None,
    schedule: "Picture | None" = None,
) -> Group:
    """Returns the report for rich with `width` characters, or with pictures for `as_html`."""
    memory = naturalsize(inspection.memory.total)
    sent = naturalsize(_sent(inspection))
    folds: dict[str, list[object]] = {
        "Model and settings": [_heading(inspection)],
        "Time, by your lines": [inspection.time and _time(inspection)],
        f"Memory: {memory} on a device": [
            _memory(inspection),
            inspection.saved and _saved(inspection, front_end),
        ],
        f"Collectives: a device sends {sent}": [
            inspection.messages and _lines(inspection),
            inspection.traffic and _messages(inspection, width >= MIN_WIDTH_WITH_THEORY),
        ],
        "Pipeline schedule": [
            inspection.pipeline and _pipeline(inspection, front_end, placement is None),
            schedule,
        ],
        "Sharding of the parameters": [
            placement,
            _shardings(inspection),
        ],
    }
    parts: list[Any] = [answer(inspection, front_end)]
    parts += [Text(printable(f"warning: {each}"), style="yellow") for each in inspection.warnings]
    for title, contents in folds.items():
        present: list[Any] = [part for part in contents if part]
        if present:
            parts.append(Fold(title, Group(*present)))
    return Group(*parts)


def _heading(inspection: Inspection) -> Text:
    devices = math.prod(inspection.mesh.values())
    lines = [
        f"mesh {mesh_text(inspection.mesh)}: {devices} {inspection.device} device"
        f"{'s' if devices > 1 else ''}",
        f"{inspection.parameters:,} parameters; {_flops(inspection)}",
        f"step lowered in {inspection.lowering_seconds:.1f} s, compiled in "
        f"{inspection.compiling_seconds:.1f} s",
    ]
    if inspection.attention is not None:
        lines.insert(2, f"attention: {ATTENTION[inspection.attention]}")
    lines += [f"{name}: {line}" for name, line in inspection.passes.items()]
    return Text(printable(without_cell_files("\n".join(["", *lines]))))


def _flops(inspection: Inspection) -> str:
    unit = inspection.unit.removesuffix("s")
    text = f"{inspection.flops / 1e9:.4g} GFLOPs per {unit} in matmuls"
    if inspection.model_flops:
        text += (
            f" ({inspection.flops / inspection.model_flops:.2f} of 6 N + 12 layers width context)"
        )
    return text


def _table(title: str, *columns: str, numbers: int = 0) -> Table:
    """Returns an empty table with a title and columns.

    The `numbers` columns after the first one contain numbers, which are aligned to the right.
    """
    title = f"\n{title}"  # a blank line after the table before
    table = Table(
        title=title,
        title_justify="left",
        caption_justify="left",
        box=box.SIMPLE_HEAD,
        pad_edge=False,
        show_edge=False,
    )
    for position, column in enumerate(columns):
        is_number = 0 < position <= numbers
        table.add_column(column, justify="right" if is_number else "left", no_wrap=is_number)
    return table


def _time(inspection: Inspection) -> Table:
    """Returns the estimated time of a step, and the kernels that take longest."""
    time = inspection.time
    assert time is not None
    columns = "what", "time", "traffic", "limited by", "your line or parameter"
    table = _table("estimated time of a step", *columns, numbers=2)
    for name, seconds in (
        ("matmuls", time.matmuls),
        ("memory traffic", time.memory),
        ("waiting for collectives", time.communication),
    ):
        table.add_row(name, time_text(seconds), "", "")
    table.add_row("total", time_text(time.total), naturalsize(time.bytes), "")
    table.add_row("at best", time_text(time.lower_bound), "", "", end_section=True)
    for kernel in time.kernels:
        table.add_row(
            f"{kernel.calls:,} × {kernel.operation}",
            time_text(kernel.seconds),
            naturalsize(kernel.bytes),
            kernel.limit,
            kernel_place(kernel) or "-",
        )
    if inspection.utilization is not None:
        table.caption = f"model FLOPs utilization: {100 * inspection.utilization:.0f} %"
    return table


def print_profile(profile: dict[str, Any], inspection: Inspection | None = None) -> None:
    """Prints a run's `profile.json` beside its estimate, or else beside that of `inspection`."""
    measured, estimated, device = profile["measured"], profile["estimated"], profile["device"]
    title = "time of a step, measured in steps {} to {} on {}".format(*profile["steps"], device)
    if estimated is None and inspection is not None and inspection.time is not None:
        estimated, device = inspection.time.parts(), inspection.device
    table = _table(printable(title), "what", "measured", "share", "estimated", numbers=3)

    def add(name: str, seconds: float, estimate: float | None = None) -> None:
        share = f"{100 * seconds / measured['total']:.0f} %"
        text = "" if estimate is None else time_text(estimate)
        table.add_row(Text(printable(name)), time_text(seconds), share, text)

    for name in ("compute", "communication", "waiting", "total"):
        add(name, measured[name], estimated.get(name, 0.0) if estimated else None)
    table.add_section()
    for scope, seconds in [*measured["scopes"].items()][:MAX_ROWS]:
        add(f"compute: {scope}", seconds)
    note = f"{device} has no estimate" + (": --topology h100:8 gives one" if inspection else "")
    console = report_console()
    console.print(table, highlight=False)
    console.print(Text(printable(f"the estimate is for {device}" if estimated else note)))


def _memory(inspection: Inspection) -> Table:
    memory = inspection.memory
    with_frozen = ", and the frozen weights" if memory.parameters > memory.gradients else ""
    table = _table("memory per device", "kind", "size", "contents", numbers=1)
    for kind, size, text in (
        ("parameters", memory.parameters, "the trained weights" + with_frozen),
        ("optimizer", memory.optimizer, ""),
        ("batch", memory.batch, ""),
        ("gradients", memory.gradients, "float32, part of the temporaries"),
        ("activations", memory.activations, "the other temporaries"),
        ("total", memory.total, "arguments, temporaries, and results that do not reuse memory"),
    ):
        table.add_row(kind, naturalsize(size), text)
    if memory.on_host:
        table.add_row("on the host", naturalsize(memory.on_host), "offloaded, beside the total")
    if inspection.platform == "cpu":
        table.caption = "in a program for CPUs, whose attention needs more memory than on GPUs"
    return table


def _full_remat(inspection: Inspection, front_end: FrontEnd) -> str:
    section = inspection.remat_option.removeprefix("--").partition(".")[0]
    return spelled({f"{section}.remat": "full"}, inspection, front_end)


def _saved(inspection: Inspection, front_end: FrontEnd) -> Table:
    total = sum(each.bytes for each in inspection.saved)
    title = "results of the layers, saved for the backward pass"
    table = _table(title, "arrays", "size", "from", numbers=1)
    for each in inspection.saved[:MAX_SAVED]:
        shape = ", ".join(map(str, each.shape))
        table.add_row(
            f"{each.count} × {each.dtype}[{shape}]",
            naturalsize(each.bytes),
            ", ".join(each.operations),
        )
    table.caption = f"{naturalsize(total)} in all; {_full_remat(inspection, front_end)} saves least"
    return table


def _lines(inspection: Inspection) -> Table:
    columns = "collective", "calls", "sent", "array", "your line"
    table = _table("largest collectives", *columns, numbers=2)
    for row in inspection.messages[:MAX_ROWS]:
        table.add_row(
            f"{row['collective']} over {row['axes']}",
            f"{row['calls']:,}",
            naturalsize(row["sent"]),
            _array_text(row),
            line_text(row["line"], row["code"]) or "-",
        )
    if rest := [row["sent"] for row in inspection.messages[MAX_ROWS:]]:
        table.add_row(f"{len(rest)} more", "", naturalsize(sum(rest)))
    return table


def _array_text(message: dict[str, Any]) -> str:
    """Returns what a row of `Inspection.messages` sends."""
    is_backward = message["operation"].startswith("backward ")
    operation = message["operation"].removeprefix("backward ")
    if message["parameter"]:
        name = message["parameter"]
    elif (message["collective"], message["axes"]) == ("collective-permute", "stage"):
        name = "activations between stages"
    elif operation in ("dot_general", "transpose"):  # JAX transposes the gradient of a weight
        name = "result of a matmul"
    elif operation in ("", "optimization_barrier", "sharding_constraint", "psum"):
        name = "intermediate result"
    else:
        name = operation if " " in operation else f"result of {operation}"
    return f"{name}, backward" if is_backward and not name.startswith("gradient") else name


def _messages(inspection: Inspection, with_theory: bool) -> Table:
    columns = ["collective", "calls", "payload", "sent", "expected", "ratio"]
    if with_theory:
        columns.append("theory")
    table = _table("collectives per step", *columns, numbers=5)
    for row in inspection.traffic:
        theory = "; ".join([*row.purposes, *([f"({row.note})"] if row.note else [])])
        table.add_row(
            f"{row.kind} over {' × '.join(row.axes)}",
            f"{row.calls:,}",
            naturalsize(row.payload),
            naturalsize(row.wire),
            "-" if row.expected is None else naturalsize(row.expected),
            _ratio(row.ratio),
            *([theory] if with_theory else []),
        )
    table.caption = "payload: size of the arrays, over all calls; sent: mean bytes sent per device"
    if not with_theory:
        table.caption += (
            f"\na terminal of {MIN_WIDTH_WITH_THEORY} columns also shows what each one is for"
        )
    else:
        table.caption += "\nhelp('research.cost.expected_communication') explains the symbols"
    return table


def _ratio(ratio: float | None) -> Text:
    if ratio is None:
        return Text("-")
    return Text(f"{ratio:.3f}", style="yellow" if ratio > HIGH_RATIO else "")


def _pipeline(inspection: Inspection, front_end: FrontEnd, with_timeline: bool) -> RenderableType:
    pipeline = inspection.pipeline
    assert pipeline is not None
    rounds = f" in {pipeline.rounds} rounds" if pipeline.rounds > 1 else ""
    line = (
        f"{pipeline.schedule}: {pipeline.microbatches} microbatches through {pipeline.stages} "
        f"stages{rounds}, {pipeline.ticks} ticks ({pipeline.compiled_ticks} in the program), "
        f"bubble {100 * pipeline.bubble:.1f} %\nBy the FLOPs of its passes, with embedding and "
        f"head, the bubble is {100 * pipeline.bubble_by_flops:.1f} %. Idle stages compute "
        f"{'nothing' if pipeline.skips_idle else 'too, in lockstep'}."
    )
    if pipeline.forward_passes == 3:
        recompute = spelled({"pipeline.recompute": True}, inspection, front_end)
        line += (
            f"\n{recompute} and {_full_remat(inspection, front_end)} both compute activations "
            "again, so each layer runs forward 3 times: leave out one if the memory allows it"
        )
    if not with_timeline or len(pipeline.timeline.splitlines()[0].split()) > MAX_TICKS:
        return Text(line + "\n")
    return Text(f"{line}\n{pipeline.timeline}\n", no_wrap=True)


def _shardings(inspection: Inspection) -> Table:
    table = _table("parameters", "name", "per device", "shape / mesh axes", numbers=1)
    for name, (each, *_) in alike(inspection.placed).items():
        table.add_row(name, naturalsize(each.bytes), sharding_text(each.shape, each.split))
    return table
