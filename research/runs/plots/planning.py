"""Shows the result of `research plan`: ranked plans, DiLoCo's period, goodput and length."""

import math
from collections.abc import Sequence
from string import ascii_lowercase
from typing import Any

from humanize import naturalsize
from rich import box
from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from research.cost.advice import limit_of
from research.cost.plans import Length, Plan, Planning
from research.parallel.layer_stacks.remat import ByLayer
from research.runs.plots.console import Answer, Fold, report_console, time_text
from research.runs.plots.picture import MUTED_COLOR, SERIES, Picture, panel, styled
from research.runs.plots.shardings import mesh_text

RECOMPUTED = {"none": "nothing", "full": "all"}
RECOMPUTED |= {"attention_output": "all but attention", "narrow_dots": "wide matmuls"}
AT_BEST = "at best: a lower bound for the step, with the best rates that kernels and links reach"
SIMPLER = "* is chosen: the rows above it are more complex, and gain less than estimates can tell"
NEAR = 0.05
"""Distance of points that share a label, as a share of the picture."""


def print_planning(planning: Planning, top: int) -> None:
    """Prints the `top` fastest plans."""
    report_console().print(report(planning, top), highlight=False, crop=False)


def report(planning: Planning, top: int, in_notebook: bool = False) -> Group:
    """Returns the report for rich, or with a picture for `as_html`."""
    parts: list[Any] = [_answer(planning, in_notebook)]
    if not in_notebook:  # on one line, which a user can copy
        options = f"\nfastest: {planning.plans[0].options}"
        parts.append(Text(options, no_wrap=True, overflow="ignore"))
    parts += [Text(f"warning: {sentence}", style="yellow") for sentence in planning.warnings]
    parts.append(time_over_memory(planning, top) if in_notebook else Text(""))
    ranking: list[RenderableType] = [_plans(planning, top, in_notebook)]
    if any(plan.time.total < planning.plans[0].time.total for plan in planning.plans[:top]):
        ranking.append(Text(SIMPLER))
    ranking.append(Text(AT_BEST))
    ranking += [Text(f"assumed: {sentence}") for sentence in planning.assumptions]
    if planning.length is not None and planning.configured is None:  # a loss has no config
        ranking.append(Text("the config's own mesh has no row, because it is for other sizes"))
    elif planning.configured is not None and planning.is_compiled:
        ranking.append(Text("these figures are from compiled programs, except those of the config"))
    parts.append(Fold("Table of the plans", Group(*ranking)))
    if planning.left_out:
        reasons = [Text(f"{options}\n    {why}") for options, why in planning.left_out.items()]
        count = Text(f"\ncandidates left out: {len(reasons)}")
        parts.append(Fold("Candidates that are left out", Group(count, *reasons)))
    if planning.schedules:
        table = _table("--pipeline.schedule", "memory", "step", "idle")
        for options, plan in planning.schedules.items():
            idle = f"{100 * plan.time.idle / plan.time.total:.0f} %"
            table.add_row(options, *_cells(plan)[2:4], idle)
        title = Text(f"\nschedules that fit on {_mesh(plan)}\n")
        parts.append(Fold("Pipeline schedules", Group(title, table)))
    if planning.replicated:
        parts.append(Fold("DiLoCo", Group(_replicated(planning, top))))
    if planning.length is not None:
        parts.append(Fold("Length of the run", Group(_length(planning, planning.length))))
    return Group(*parts)


def _answer(planning: Planning, in_notebook: bool) -> Answer:
    best, count = planning.plans[0], len(planning.plans)
    one, many = ("compiled plan", "compiled plans") if planning.is_compiled else ("mesh", "meshes")
    meshes = f"{count:,} {many} fit" if count > 1 else f"1 {one} fits"
    limit = limit_of(best.time)
    sentences = {
        "search": f"{_count(planning.parameters)} parameters on {planning.devices:,} "
        f"{planning.hardware}: {meshes}, found in {planning.seconds:.1f} s",
        "best": f"{_label(best)}, with {naturalsize(best.memory.total)} on a device",
        "step": f"about {time_text(best.time.total)}, by an estimate",
        "limited by": f"{limit.name}, {limit.seconds / best.time.total:.0%} of the step",
    }
    if in_notebook:
        experiment = "its `experiment` and " if planning.length else ""
        sentences["use it"] = f"item [0] has {experiment}its `shard_arguments`"
    return Answer(sentences)


@styled
def time_over_memory(planning: Planning, top: int) -> Picture:
    """Draws the `top` plans with their numbers, and other plans near them. Meshes that do not fit
    are crosses beside the axes, since their sizes would squeeze all other points together."""
    shown = {f"{number}": plan for number, plan in enumerate(planning.plans[:top])}
    too_large = dict(zip(ascii_lowercase, planning.too_large, strict=False))

    picture, axes = panel(5.6, 3.0 + 0.18 * (len(shown) + len(too_large)))
    for plan in planning.plans[top:]:
        axes.scatter(plan.memory.total, plan.time.total, s=14, c="#c3cad2")
    for mark, plan in shown.items():
        style: dict[str, Any] = (
            {"c": SERIES[1], "zorder": 3} if mark == "0" else {"c": SERIES[0], "zorder": 2}
        )
        label = f"{mark}: {_label(plan)}"
        axes.scatter(plan.memory.total, plan.time.total, s=24, label=label, **style)
    beside: dict[str, Any] = {"transform": axes.transAxes, "clip_on": False, "color": MUTED_COLOR}
    for number, (mark, plan) in enumerate(too_large.items()):
        label = f"{mark}: {_label(plan)} (does not fit: {naturalsize(plan.memory.total)})"
        height = 0.75 - 0.1 * number
        axes.scatter(1.06, height, s=24, marker="x", label=label, **beside)
        axes.text(1.09, height, mark, size=8, va="center", **beside)
    sizes = [plan.memory.total for plan in shown.values()]
    if too_large:
        axes.text(1.04, 0.84, "does\nnot fit", size=8, **beside)
    if max(sizes) > planning.usable_memory / 2:
        sizes.append(planning.usable_memory)
        line: dict[str, Any] = {"color": MUTED_COLOR, "linestyle": ":", "label": "usable memory"}
        axes.axvline(planning.usable_memory, **line)
    axes.set(xlim=_around(sizes), ylim=_around([plan.time.total for plan in shown.values()]))
    _number_points(axes, shown)
    axes.xaxis.set_major_formatter(lambda size, _: naturalsize(size))
    axes.yaxis.set_major_formatter(lambda seconds, _: f"{1e3 * seconds:,g} ms")
    axes.locator_params(nbins=5)
    axes.set(xlabel="memory of a device", ylabel="estimated step")
    axes.set_title(f"plans on {planning.devices:,} {planning.hardware}")
    picture.legend(loc="outside lower left", fontsize=8)
    return picture


def _around(values: Sequence[float]) -> tuple[float, float]:
    """Returns the limits of an axis that leaves room for the labels of these `values`."""
    margin = 0.15 * (max(values) - min(values)) + 0.02 * min(values)
    return max(min(values) - margin, 0), max(values) + margin


def _number_points(axes: Any, plans: dict[str, Plan]) -> None:
    """Writes the mark of each plan beside its point. Points that touch share one text."""
    groups: dict[tuple[float, float], list[str]] = {}
    for mark, plan in plans.items():
        (left, right), (bottom, top) = axes.get_xlim(), axes.get_ylim()
        x = (plan.memory.total - left) / (right - left)
        y = (plan.time.total - bottom) / (top - bottom)
        near = next((point for point in groups if math.dist(point, (x, y)) < NEAR), (x, y))
        groups.setdefault(near, []).append(mark)
    for point, marks in groups.items():
        axes.annotate(", ".join(marks), point, (4, 4), "axes fraction", "offset points", size=8)


def _label(plan: Plan) -> str:
    """Returns the mesh of a `plan`, and all else in which plans differ."""
    parts = [_mesh(plan)]
    if plan.plan.microbatches > 1:
        parts.append(f"{plan.plan.microbatches} microbatches")
    if plan.remat != "none":
        parts.append(f"remat {plan.remat}")
    if "bfloat16" in plan.options:
        parts.append("bfloat16")
    return ", ".join(parts)


def _count(number: float) -> str:
    size, unit = (1e9, " B") if number >= 1e8 else (1e6, " M") if number >= 1e6 else (1, "")
    return f"{number / size:,{'.3g' if number < 100 * size else '.0f'}}{unit}"


def _table(*columns: str) -> Table:
    table = Table(box=box.SIMPLE_HEAD, pad_edge=False, show_edge=False)
    for position, column in enumerate(columns):
        is_text = position == 0 or column in ("recomputes", "limited by")
        table.add_column(column, justify="left" if is_text else "right", no_wrap=not is_text)
    return table


def _plans(planning: Planning, top: int, has_marks: bool) -> Table:
    """Returns the plans by their time. With `has_marks`, a row begins as its point in the picture
    does."""

    def name(mark: object, plan: Plan) -> str:
        text = f"{_mesh(plan)}, bfloat16" if "bfloat16" in plan.options else _mesh(plan)
        return f"{mark}: {text}" if has_marks else text

    columns = "mesh", "microbatches", "recomputes", "memory", "step", "at best"
    table = _table(*columns, f"{planning.unit}/s", "MFU", "limited by")
    rows = sorted(enumerate(planning.plans[:top]), key=lambda row: row[1].time.total)
    for position, (number, plan) in enumerate(rows):
        star = " *" if number == 0 and position > 0 else ""
        table.add_row(name(number, plan) + star, *_cells(plan))
    for letter, plan in zip(ascii_lowercase, planning.too_large, strict=False):
        table.add_row(name(letter, plan), *_cells(plan)[:3], *"----", "does not fit")
    if planning.configured is not None:
        table.add_section()
        *figures, limit = _cells(planning.configured)
        if planning.configured.memory.total > planning.usable_memory:
            limit = "does not fit"
        table.add_row(f"as in the config: {_mesh(planning.configured)}", *figures, limit)
    return table


def _mesh(plan: Plan) -> str:
    text = mesh_text(plan.plan.mesh) + f", ZeRO-{plan.zero}" * (plan.zero < 3)
    return f"{text}, scan" if "--compute.remat none" in plan.options else text


def _recomputed(remat: str) -> str:
    if by_layer := ByLayer.of(remat):
        first = _recomputed(by_layer.first)
        return f"{first} in {by_layer.layers} layers, then {_recomputed(by_layer.rest)}"
    return RECOMPUTED.get(remat, "all but matmuls")


def _cells(plan: Plan) -> tuple[str, ...]:
    return (
        f"{plan.plan.microbatches:,}",
        _recomputed(plan.remat),
        naturalsize(plan.memory.total),
        time_text(plan.time.total),
        time_text(plan.lower_bound),
        f"{plan.tokens_per_second:,.0f}",
        f"{100 * plan.utilization:.0f} %",
        plan.time.limit.replace("memory", "memory traffic"),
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


def _length(planning: Planning, length: Length) -> Text:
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
