"""The first lines of an inspection: whether a step fits, its time, its limit, and a change."""

import math
import re
from collections.abc import Mapping
from typing import Literal

from humanize import naturalsize

from research.base.spelling import setting
from research.cost.advice import SMALLEST_GAIN, best_change, limit_of, parts_of_time
from research.cost.inspect_program import Inspection
from research.hosts.system.hardware import GPUS, Hardware, hardware_of
from research.parallel.compiling.step_time import KernelTime
from research.parallel.rewrites.attention.replacement import WITHOUT_KERNEL
from research.runs.plots.console import Answer, time_text
from research.runs.plots.shardings import mesh_text

FrontEnd = Literal["command", "python", "shard"]
"""Where the user writes settings: as options, for an `Experiment`, or for `research.shard`."""


def answer(inspection: Inspection, front_end: FrontEnd) -> Answer:
    """Returns the answers to the four questions, with settings as `front_end` spells them."""
    gpu = hardware_of(inspection.device)
    time = inspection.time
    if gpu is None or time is None:
        return _without_rates(inspection, front_end)
    step = f"about {time_text(time.total)} with {mesh_text(inspection.mesh)}, by an estimate"
    if inspection.utilization is not None:
        step += f" (MFU {inspection.utilization:.0%})"
    return Answer(
        {
            "fits": _fit(inspection, gpu),
            "step": step,
            "limited by": _limit(inspection),
            "try": _suggestion(inspection, gpu, front_end),
        }
    )


def _without_rates(inspection: Inspection, front_end: FrontEnd) -> Answer:
    devices = math.prod(inspection.mesh.values())
    if devices > (per_host := GPUS["h100"].devices_per_host):  # hosts are whole
        devices = -(-devices // per_host) * per_host
    topology = f"h100:{devices}"
    option = f"--topology {topology}" if front_end == "command" else f'topology="{topology}"'
    size = naturalsize(inspection.memory.total)
    needed = f"a device of {mesh_text(inspection.mesh)} needs {size}"
    # The compiler for TPUs refuses a program that is too large.
    verdict = "yes" if inspection.platform == "tpu" else "unknown"
    return Answer(
        {
            "fits": f"{verdict}: {needed} in a program for {inspection.device}",
            "step": f"no estimate for {inspection.device}",
            "try": f"{option}, which estimates the step on GPUs that need not exist",
        }
    )


def _fit(inspection: Inspection, gpu: Hardware) -> str:
    memory = inspection.memory
    needed = naturalsize(memory.total)
    usable = naturalsize(gpu.usable_memory)
    if memory.total > gpu.usable_memory:
        state = memory.parameters + memory.gradients + memory.optimizer
        return (
            f"no: each {gpu.name} needs {needed}, but {usable} are usable (activations: "
            f"{naturalsize(memory.activations)}; weights, gradients and optimizer: "
            f"{naturalsize(state)})"
        )
    return f"yes: each {gpu.name} needs {needed} of {usable}"


def _limit(inspection: Inspection) -> str:
    time = inspection.time
    assert time is not None
    limit = limit_of(parts_of_time(inspection))
    text = f"{limit.name}, {limit.seconds / time.total:.0%} of the step"
    if limit.name == "communication":
        axes = max(time.causes.waiting, key=lambda axes: time.causes.waiting[axes])
        for row in inspection.messages:
            if row["axes"] == axes:
                subject = row["parameter"] or line_text(row["line"], row["code"])
                return f"{text}; largest: {row['collective']} over {axes}{_after(subject)}"
    elif limit.name != "idle stages":
        kind = "matmuls" if limit.name == "matmuls" else "memory"
        for kernel in time.kernels:
            if kernel.limit == kind:
                return f"{text}; slowest: {kernel.operation}{_after(kernel_place(kernel))}"
    return text


def _after(subject: str) -> str:
    return subject and f", {subject}"


def _suggestion(inspection: Inspection, gpu: Hardware, front_end: FrontEnd) -> str:
    assert inspection.time is not None
    total = inspection.time.total
    needed = inspection.memory.total
    change = best_change(inspection, gpu)
    if change is None and needed > gpu.usable_memory:
        return "more devices or a smaller batch: no other setting is known to save memory here"
    notes = inspection.passes.get("rewritten", "")
    if change is None and (miss := re.search(f"{WITHOUT_KERNEL} (.*?:\\d+)", notes)):
        return f"a fused kernel for attention, which has none because {without_cell_files(miss[1])}"
    if inspection.choices is None:
        return "no change is suggested for a step whose settings are unknown"
    if change is None:
        text = f"no single change is estimated to save {SMALLEST_GAIN:.0%} of the time"
        planner = {"command": "research plan", "python": "research.plan"}.get(front_end)
        return f"{text}; `{planner}` compares other meshes" if planner else text
    if needed <= gpu.usable_memory:
        effect = f"{time_text(change.seconds)} ({change.seconds / total:.0%}) faster"
    else:
        effect = f"{naturalsize(change.bytes)} less"
        if needed - change.bytes > gpu.usable_memory:
            effect += ", which is not yet enough"
    reason = change.reason[0].upper() + change.reason[1:]
    return f"{spelled(change.settings, inspection, front_end)}: an estimated {effect}. {reason}."


def spelled(settings: Mapping[str, object], inspection: Inspection, front_end: FrontEnd) -> str:
    """Returns `settings`, given by their paths, as the user of `front_end` has to write them."""
    if front_end == "command":
        return " ".join(setting(path, str(value)) for path, value in settings.items())
    arguments = arguments_of(settings, inspection, front_end)
    return ", ".join(f"{name}={value!r}" for name, value in arguments.items()).replace("'", '"')


def arguments_of(
    settings: Mapping[str, object], inspection: Inspection, front_end: FrontEnd
) -> dict[str, object]:
    """Returns `settings` as keyword arguments of `research.shard`, or else for an experiment."""
    sections: dict[str, dict[str, object]] = {}
    for path, value in settings.items():
        section, _, name = path.partition(".")
        sections.setdefault(section, {})[name] = value
    if front_end != "shard":
        return {**sections}
    arguments: dict[str, object] = {}
    if axes := sections.pop("mesh", None):  # the argument is the whole mesh
        arguments["mesh"] = {a: size for a, size in (inspection.mesh | axes).items() if size != 1}
    for values in sections.values():
        arguments |= values
    return arguments


def kernel_place(kernel: KernelTime) -> str:
    """Returns the user's line, the parameter or the named scope of a `kernel`, if it has one."""
    return line_text(kernel.line, kernel.code) or kernel.parameter or kernel.scope


def line_text(line: str, code: str) -> str:
    """Returns `model.py:12: x = self.up(x)` for a `line` with its whole path, and its `code`."""
    place = without_cell_files(line).rpartition("/")[2]
    return f"{place}: {code:.90}" if code else place


def without_cell_files(text: str) -> str:
    """Returns `text` without the temporary files of a notebook's cells, which tell nothing."""
    return re.sub(r"\S*ipykernel\S*:", "a cell's line ", text)
