"""Shows the result of `research plan`: ranked plans, DiLoCo's period, goodput and length."""

from typing import Any

from rich import box
from rich.console import Console, Group, RenderableType
from rich.table import Table
from rich.text import Text

from research.cost.planner.search import Plan, Planning
from research.runs.plots.console import report_console
from research.runs.plots.inspection import size_text, time_text
from research.runs.plots.placement import mesh_text

RECOMPUTED = {"none": "nothing", "full": "all"}
RECOMPUTED |= {"attention_output": "all but attention", "narrow_dots": "wide matmuls"}


def print_planning(planning: Planning, top: int, console: Console | None = None) -> None:
    """Prints the `top` fastest plans to `console` (default: standard output)."""
    console = console or report_console()
    console.print(report(planning, top), highlight=False, crop=False)


def report(planning: Planning, top: int) -> RenderableType:
    """Returns the report in a form that rich can print."""
    count = len(planning.plans)
    one, many = ("compiled plan", "compiled plans") if planning.is_compiled else ("mesh", "meshes")
    meshes = f"{count:,} {many} fit" if count > 1 else f"1 {one} fits"
    parts: list[RenderableType] = [
        Text(
            f"{_count(planning.parameters)} parameters on {planning.devices:,} "
            f"{planning.hardware}: {meshes}, found in {planning.seconds:.1f} s\n"
        ),
        _plans(planning, top),
        Text(f"\nfastest: {planning.plans[0].options}", no_wrap=True, overflow="ignore"),
    ]
    parts += [Text(f"assumed: {sentence}") for sentence in planning.assumptions]
    parts += [Text(f"warning: {sentence}", style="yellow") for sentence in planning.warnings]
    if planning.left_out is not None:
        if planning.left_out:
            parts.append(Text(f"\ncandidates left out: {len(planning.left_out)}"))
        parts += [Text(f"{options}\n    {why}") for options, why in planning.left_out.items()]
    elif planning.configured is None:
        parts.append(Text("the config's own mesh has no row, because it is for other sizes"))
    elif planning.is_compiled:
        parts.append(Text("these figures are from compiled programs, except those of the config"))
    if planning.schedules:
        table = _table("--pipeline.schedule", "memory", "step", "idle")
        for options, plan in planning.schedules.items():
            idle = f"{100 * plan.time.idle / plan.time.total:.0f} %"
            table.add_row(options, *_cells(plan)[2:4], idle)
        parts += [Text(f"\nschedules that fit on {_mesh(plan)}\n"), table]
    if planning.replicated:
        parts.append(_replicated(planning, top))
    parts.append(_length(planning))
    return Group(*parts)


def time_over_memory(planning: Planning, top: int) -> Any:
    """Draws all plans that fit. The fastest one is orange, and the other `top` ones are blue."""
    from research.runs.plots.picture import SERIES, draw_picture

    def draw(axes: Any) -> None:
        points = [(plan.memory.total, plan.time.total) for plan in planning.plans]
        for count, color in (None, "#c3cad2"), (top, SERIES[0]), (1, SERIES[1]):
            axes.scatter(*zip(*points[:count], strict=True), s=18, c=color)
        axes.xaxis.set_major_formatter(lambda size, _: size_text(size))
        axes.yaxis.set_major_formatter(lambda seconds, _: f"{1e3 * seconds:,g} ms")
        axes.set(xlabel="memory of a device", ylabel="estimated step")
        axes.set_title(f"orange: {_mesh(planning.plans[0])}; blue: the other rows of the table")

    return draw_picture(6.4, 3.2, draw)


def _count(number: float) -> str:
    size, unit = (1e9, " B") if number >= 1e8 else (1e6, " M") if number >= 1e6 else (1, "")
    return f"{number / size:,{'.3g' if number < 100 * size else '.0f'}}{unit}"


def _table(*columns: str) -> Table:
    table = Table(box=box.SIMPLE_HEAD, pad_edge=False, show_edge=False)
    for position, column in enumerate(columns):
        is_text = position == 0 or column in ("recomputes", "limited by")
        table.add_column(column, justify="left" if is_text else "right", no_wrap=not is_text)
    return table


def _plans(planning: Planning, top: int) -> Table:
    columns = "mesh", "microbatches", "recomputes", "memory", "step", "at best"
    table = _table(*columns, f"{planning.unit}/s", "MFU", "limited by")
    for plan in planning.plans[:top]:
        table.add_row(_mesh(plan), *_cells(plan))
    if planning.configured is not None:
        table.add_section()
        table.add_row(
            f"as in the config: {_mesh(planning.configured)}", *_cells(planning.configured)
        )
    return table


def _mesh(plan: Plan) -> str:
    text = mesh_text(plan.division.mesh) + f", ZeRO-{plan.zero}" * (plan.zero < 3)
    return f"{text}, scan" if "--compute.remat none" in plan.options else text


def _cells(plan: Plan) -> tuple[str, ...]:
    return (
        f"{plan.division.microbatches:,}",
        RECOMPUTED.get(plan.remat, "all but matmuls"),
        size_text(plan.memory.total),
        time_text(plan.time.total),
        time_text(plan.lower_bound),
        f"{plan.tokens_per_second:,.0f}",
        "-" if plan.utilization is None else f"{100 * plan.utilization:.0f} %",
        plan.time.limit.replace("products", "matmuls").replace("memory", "memory traffic"),
    )


def _replicated(planning: Planning, top: int) -> RenderableType:
    """Returns the shortest period that pays, for several numbers of replicas."""
    table = _table("mesh of a replica", "replicas", "period", "exchange", "step", "tokens/s")
    for each in planning.replicated[:top]:
        table.add_row(
            _mesh(each.plan),
            f"{each.replicas:,}",
            f"{each.period:,} steps",
            time_text(each.exchange),
            time_text(each.plan.time.total),
            f"{each.tokens_per_second:,.0f}",
        )
    return Group(Text("\nDiLoCo: shortest period at which exchanges take 5 % of the time\n"), table)


def _length(planning: Planning) -> Text:
    length = planning.length
    shares = ", ".join(f"{name} {100 * share:.1f} %" for name, share in planning.goodput.items())
    tokens = f"{_count(length.tokens)} {planning.unit}"
    hours = 24 * length.days
    duration = f"{length.days:,.1f} days" if length.days >= 1 else f"{hours:.2g} hours"
    duration = duration if hours >= 0.1 else time_text(3600 * hours)
    cost = f", {length.device_hours:,.0f} hours of device time" if length.device_hours >= 1 else ""
    return Text(
        f"\ngoodput with failures: {shares}\n"
        f"length of the run: {tokens} in {length.steps:,} steps take {duration}{cost}"
    )
