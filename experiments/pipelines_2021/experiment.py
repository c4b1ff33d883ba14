"""Pipelines (Huang et al. 2019, Narayanan et al. 2021): bubble and memory of three schedules.

    research reproduce pipelines_2021

Compiles GPT-3 for 96 GPUs, as in figure 12 of Narayanan et al., with two numbers of microbatches.
"""

import numpy as np
from matplotlib.axes import Axes

from research import MeshConfig
from research.parallel.compiling.flops import flops_by_pass
from research.parallel.pipelines.schedules import PipelineConfig
from research.parallel.pipelines.ticks import Ticks
from research.runs.plots.picture import MUTED_COLOR, SERIES
from research.tools.reproduction.compiled import (
    GB,
    MB,
    CompiledProgram,
    compile_step,
    gpt,
    two_panels,
)
from research.tools.reproduction.reproduce import Measurement, Results, computed

LAYERS, WIDTH, HEADS, SEQUENCE = 96, 12_288, 96, 2048
STAGES, TENSOR, ROUNDS = 12, 8, 4
FEW, MANY = 24, 60  # microbatches of one sequence


def schedules(results: Results) -> list[str]:
    """Returns the schedules to compile."""
    return ["gpipe"] if results.quick else ["gpipe", "1f1b", "interleaved"]


def step(schedule: str, microbatches: int) -> CompiledProgram:
    """Returns the step of a schedule."""
    return compile_step(
        gpt(LAYERS, WIDTH, HEADS),
        MeshConfig(data=1, stage=STAGES, tensor=TENSOR),
        SEQUENCE,
        batch=microbatches,
        microbatches=microbatches,
        pipeline=PipelineConfig(schedule, ROUNDS, skip_idle=True),
    )


def bubble(schedule: str, microbatches: int) -> float:
    """Returns the idle time, in % of the ideal time, if a pass takes as long as its FLOPs."""
    config = PipelineConfig(schedule, ROUNDS, skip_idle=True)
    ticks = Ticks(config.build(STAGES, microbatches, remat=True))
    idle = ticks.bubble(flops_by_pass(step(schedule, microbatches).program))
    return 100 * idle / (1 - idle)


def saved(schedule: str, microbatches: int) -> float:
    """Returns the number of microbatches whose checkpoints fit the largest buffer of a loop."""
    largest = max(
        array.size
        for visit in step(schedule, microbatches).program.visits()
        if visit.instruction.opcode == "while"
        for array in visit.instruction.arrays
        if array.shape[-2:] == (SEQUENCE, WIDTH)
    )
    return largest / (LAYERS // STAGES * SEQUENCE * WIDTH)


def message(schedule: str) -> int:
    """Returns the bytes of the largest message from a stage to the next."""
    permutes = step(schedule, MANY).over("stage", "collective-permute")
    return max(each.payload for each in permutes if "pass_loss" not in each.source)


def measure(results: Results) -> list[Measurement]:
    """Returns the bubble, the saved activations and the memory of each schedule."""
    names = schedules(results)
    cases = {f"{name}, m = {count}": (name, count) for name in names for count in (FEW, MANY)}
    return [
        *(Measurement(f"bubble, {name}, m = {FEW}", bubble(name, FEW), "%") for name in names),
        *(
            Measurement(f"saved, {key}", saved(*case), "microbatches")
            for key, case in cases.items()
        ),
        Measurement("message to the next stage", max(map(message, names)) / MB, "MB"),
        *(
            Measurement(f"memory, {key}", step(*case).memory / GB, "GB")
            for key, case in cases.items()
        ),
    ]


def draw(axes: Axes, results: Results) -> None:
    """Draws the bubble and the saved microbatches, with the papers' formulas as lines."""
    left, right = two_panels(axes)
    counts, compiled = np.arange(FEW - 4, MANY + 5), (FEW, MANY)
    left.plot(counts, 100 * (STAGES - 1) / counts, color=MUTED_COLOR, label="the papers")
    left.plot(counts, 100 * (STAGES - 1) / counts / ROUNDS, color=SERIES[2])
    right.plot(counts, counts, color=SERIES[0])
    right.plot(counts, np.full_like(counts, STAGES), color=SERIES[1])
    for name, color, marker in zip(schedules(results), SERIES, "ox^", strict=False):
        style = {"color": color, "fillstyle": "none", "markersize": 7, "label": f"our {name}"}
        left.plot(compiled, [bubble(name, count) for count in compiled], marker, **style)
        right.plot(compiled, [saved(name, count) for count in compiled], marker, **style)
    for panel, label in ((left, "bubble, % of the ideal time"), (right, "saved microbatches")):
        panel.set(xlabel="microbatches m", ylabel=label, ylim=(0, None), xticks=counts[4::12])
    left.legend()


reproduction = computed(measure, draw, needs_gpu_compiler=True)
