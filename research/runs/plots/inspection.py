"""Shows inspections: memory, communication, shardings and the pipeline."""

import math
import re
from dataclasses import asdict
from typing import TYPE_CHECKING, Any, cast

from rich import box
from rich.console import Console, Group, RenderableType
from rich.table import Table
from rich.text import Text

from research.base.plain_text import printable
from research.cost.hardware import hardware_of
from research.cost.inspect_program import Inspection
from research.errors import UserError
from research.runs.plots.console import WIDTH, as_html, report_console
from research.runs.plots.placement import alike, mesh_text, model_placement, sharding_text
from research.runs.plots.timeline import timeline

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
    """An inspection that a notebook displays."""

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
        return model_placement([(self.mesh, self.placed)])

    def __repr__(self) -> str:
        memory, sent = size_text(self.memory.total), size_text(_sent(self))
        return f"<Inspection of {mesh_text(self.mesh)}: a device holds {memory} and sends {sent}>"

    def _repr_html_(self) -> str:
        return as_html(report(self, has_pictures=True))


class MeshComparison:
    """Inspections of several meshes. `comparison[0]` is that of the first one."""

    def __init__(self, results: list[tuple[str, Inspection | UserError]]):
        self._results = results

    def __getitem__(self, number: int) -> Inspection:
        if isinstance(result := self._results[number][1], UserError):
            raise result
        return result

    @property
    def table(self) -> Any:
        """A frame of pandas with a row for each mesh: bytes on one device, and seconds."""
        import pandas

        rows = [{"mesh": name} | _figures(result) for name, result in self._results]
        sizes = "parameters", "optimizer", "activations", "memory", "sent"
        return pandas.DataFrame(rows, columns=["mesh", *sizes, "seconds", "reason"])

    @property
    def picture(self) -> "Picture | None":
        """The placements side by side, if any mesh fits. `picture.save(path)` writes them."""
        models = [(x.mesh, x.placed) for _, x in self._results if isinstance(x, Inspection)]
        return model_placement(models) if models else None

    def _report(self) -> Table:
        frame = self.table.dropna(axis=1, how="all").rename(columns={"seconds": "step"})
        table = _table("per device and step", *frame, numbers=len(frame.columns) - 2)
        for row in frame.astype(object).fillna("-").to_dict("records"):
            texts = {name: time_text if name == "step" else size_text for name in row}
            table.add_row(*(x if isinstance(x, str) else texts[n](x) for n, x in row.items()))
        return table

    def __repr__(self) -> str:
        return printable(self.table.to_string(index=False))

    def _repr_html_(self) -> str:
        pictures: Any = filter(None, [self.picture])
        return as_html(Group(self._report(), *pictures))


def _figures(result: Inspection | UserError) -> dict[str, Any]:
    if isinstance(result, UserError):
        return {"reason": str(result)}
    memory, gpu, reason = result.memory, hardware_of(result.device), ""
    if gpu and memory.total > gpu.usable_memory:
        reason = f"does not fit: {size_text(gpu.usable_memory)} of a device are usable"
    figures = {"memory": memory.total, "sent": _sent(result), "reason": reason}
    return vars(memory) | figures | {"seconds": result.time and result.time.total}


def _sent(inspection: Inspection) -> float:
    return sum(row.wire for row in inspection.traffic)


def print_inspection(inspection: Inspection, console: Console | None = None) -> None:
    """Prints the report to `console` (default: standard output)."""
    console = console or report_console()
    console.print(report(inspection, console.width), highlight=False)


def report(inspection: Inspection, width: int = WIDTH, has_pictures: bool = False) -> Group:
    """Returns the report for rich with `width` characters, or with pictures for `as_html`."""
    has_theory = any(row.expected for row in inspection.traffic)
    parts = [
        _heading(inspection),
        has_pictures and model_placement([(inspection.mesh, inspection.placed)]),
        inspection.time and _time(inspection),
        _memory(inspection),
        inspection.saved and _saved(inspection),
        inspection.messages and _lines(inspection),
        has_theory and _messages(inspection, with_theory=width >= MIN_WIDTH_WITH_THEORY),
        inspection.pipeline and _pipeline(inspection, with_timeline=not has_pictures),
        has_pictures and inspection.schedule and timeline(inspection.schedule),
        not has_pictures and _shardings(inspection),
        *(Text(printable(f"warning: {each}"), style="yellow") for each in inspection.warnings),
    ]
    return Group(*cast(Any, filter(None, parts)))


def size_text(size: float) -> str:
    """Returns a number of bytes with a unit: 512 B, 1.5 KB, 3.2 GB (powers of 1000)."""
    for unit in ("B", "KB", "MB", "GB"):
        if abs(size) < 1000:
            return f"{size:.0f} {unit}" if unit == "B" else f"{size:.1f} {unit}"
        size /= 1000
    return f"{size:.1f} TB"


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
    return Text(printable(_without_cell_files("\n".join(lines))))


def _without_cell_files(text: str) -> str:
    """A notebook's cells have temporary files, whose names tell the reader nothing."""
    return re.sub(r"\S*ipykernel\S*:", "a cell's line ", text)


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
        title=title, title_justify="left", box=box.SIMPLE_HEAD, pad_edge=False, show_edge=False
    )
    for position, column in enumerate(columns):
        is_number = 0 < position <= numbers
        table.add_column(column, justify="right" if is_number else "left", no_wrap=is_number)
    return table


def _time(inspection: Inspection) -> Table:
    """Returns the estimated time of a step, and the kernels that take longest."""
    time = inspection.time
    assert time is not None
    table = _table("estimated time of a step", "what", "time", "memory", "limited by", numbers=2)
    for name, seconds in (
        ("matmuls", time.matmuls),
        ("memory traffic", time.memory),
        ("waiting for messages", time.communication),
    ):
        table.add_row(name, time_text(seconds), "", "")
    table.add_row("total", time_text(time.total), size_text(time.bytes), "")
    table.add_row("at best", time_text(time.lower_bound), "", "", end_section=True)
    for kernel in time.kernels:
        table.add_row(
            f"{kernel.calls:,} × {kernel.source}",
            time_text(kernel.seconds),
            size_text(kernel.bytes),
            kernel.limit.replace("products", "matmuls"),
        )
    if inspection.utilization is not None:
        table.caption = f"model FLOPs utilization: {100 * inspection.utilization:.0f} %"
        table.caption_justify = "left"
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
    note = f"{device} has no estimate: --topology h100:8 gives one for GPUs"
    console = report_console()
    console.print(table, highlight=False)
    console.print(Text(printable(f"the estimate is for {device}" if estimated else note)))


def time_text(seconds: float) -> str:
    """Returns a duration with its unit: 0.3 ms, 685 ms, 1.55 s."""
    if seconds < 1:
        return f"{1e3 * seconds:.{0 if seconds >= 0.01 else 1}f} ms"
    return f"{seconds:.2f} s"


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
        table.add_row(kind, size_text(size), text)
    if inspection.platform == "cpu":
        table.caption = (
            "in a program for CPUs, whose attention needs more memory than that of GPUs: "
            f"--topology h200:{math.prod(inspection.mesh.values())} shows a program for GPUs"
        )
        table.caption_justify = "left"
    return table


def _saved(inspection: Inspection) -> Table:
    total = sum(each.bytes for each in inspection.saved)
    title = "results of the layers, saved for the backward pass"
    table = _table(title, "arrays", "size", "from", numbers=1)
    for each in inspection.saved[:MAX_SAVED]:
        shape = ", ".join(map(str, each.shape))
        table.add_row(
            f"{each.count} × {each.dtype}[{shape}]",
            size_text(each.bytes),
            ", ".join(each.operations),
        )
    table.caption = f"{size_text(total)} in all; {inspection.remat_option} full saves least"
    table.caption_justify = "left"
    return table


def _lines(inspection: Inspection) -> Table:
    columns = "collective", "calls", "sent", "operation", "your line"
    table = _table("largest messages", *columns, numbers=2)
    for row in inspection.messages[:MAX_ROWS]:
        place = _without_cell_files(row["line"]).rpartition("/")[2]
        code = place and f"{place}: {row['code']:.90}"
        kind, size = f"{row['collective']} over {row['axes']}", size_text(row["sent"])
        table.add_row(kind, f"{row['calls']:,}", size, row["operation"], code)
    if rest := [row["sent"] for row in inspection.messages[MAX_ROWS:]]:
        table.add_row(f"{len(rest)} more", "", size_text(sum(rest)))
    return table


def _messages(inspection: Inspection, with_theory: bool) -> Table:
    columns = ["collective", "calls", "payload", "sent", "expected", "ratio"]
    if with_theory:
        columns.append("theory")
    table = _table("messages per step", *columns, numbers=5)
    for row in inspection.traffic:
        theory = "; ".join([*row.purposes, *([f"({row.note})"] if row.note else [])])
        table.add_row(
            f"{row.kind} over {' × '.join(row.axes)}",
            f"{row.calls:,}",
            size_text(row.payload),
            size_text(row.wire),
            "-" if row.expected is None else size_text(row.expected),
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
    table.caption_justify = "left"
    return table


def _ratio(ratio: float | None) -> Text:
    if ratio is None:
        return Text("-")
    return Text(f"{ratio:.3f}", style="yellow" if ratio > HIGH_RATIO else "")


def _pipeline(inspection: Inspection, with_timeline: bool) -> RenderableType:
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
        line += (
            f"\n--pipeline.recompute and {inspection.remat_option} full both compute activations "
            "again, so each layer runs forward 3 times: leave out one if the memory allows it"
        )
    if not with_timeline or len(pipeline.timeline.splitlines()[0].split()) > MAX_TICKS:
        return Text(line + "\n")
    return Text(f"{line}\n{pipeline.timeline}\n", no_wrap=True)


def _shardings(inspection: Inspection) -> Table:
    table = _table("parameters", "name", "per device", "shape / mesh axes", numbers=1)
    for name, (each, *_) in alike(inspection.placed).items():
        table.add_row(name, size_text(each.bytes), sharding_text(each.shape, each.split))
    return table
