"""Zero bubble (Qi et al. 2023): idle time and activation memory of ZB-H1 and ZB-V.

    research reproduce zero_bubble_2023

Compiles a GPT with 32 layers of width 4,096, for 8 stages and 24 microbatches.
"""

import numpy as np
from matplotlib.axes import Axes

from research import MeshConfig, PipelineConfig
from research.parallel.compiling.flops import flops_by_pass
from research.parallel.pipelines.schedules import IDLE
from research.parallel.pipelines.ticks import Ticks
from research.tools.reproduction.compiled import CompiledProgram, compile_step, draw_bars, gpt
from research.tools.reproduction.reproduce import Measurement, Results, computed

LAYERS, WIDTH, HEADS, SEQUENCE = 32, 4096, 32, 1024
STAGES, MICROBATCHES, ROWS = 8, 24, 3
OF_PAPER = {"zb-h1": 100 * (STAGES - 1) / (3 * MICROBATCHES), "zb-v": 0.0}


def schedules(results: Results) -> list[str]:
    """Returns the schedules to compile."""
    return [*OF_PAPER][: 1 if results.quick else None]


def step(schedule: str, microbatches: int = MICROBATCHES) -> CompiledProgram:
    """Returns the step of a schedule."""
    return compile_step(
        gpt(LAYERS, WIDTH, HEADS, remat="none"),
        MeshConfig(data=1, stage=STAGES),
        SEQUENCE,
        batch=ROWS * microbatches,
        microbatches=microbatches,
        pipeline=PipelineConfig(schedule, skip_idle=True),
    )


def bubble_of_longest_stage(name: str) -> float:
    """Returns the idle time in % of the ideal time, for equal passes. As in section 5.3, a stage's
    time lasts from its own first pass to its last one."""
    schedule = PipelineConfig(name).build(STAGES, MICROBATCHES)
    is_busy = (np.stack([schedule.forward, schedule.backward, schedule.weights]) != IDLE).any(0)
    longest = max(np.ptp(np.flatnonzero(ticks)) + 1 for ticks in is_busy.T)
    return float(100 * (longest / (3 * schedule.units) - 1))


def bubbles(name: str) -> list[float]:
    """Returns a whole step's idle time in % of the ideal time, for equal and compiled passes."""
    schedule = PipelineConfig(name).build(STAGES, MICROBATCHES)
    shares = schedule.bubble, Ticks(schedule).bubble(flops_by_pass(step(name).program))
    return [100 * idle / (1 - idle) for idle in shares]


def buffers(program: CompiledProgram) -> int:
    """Returns the bytes of the slots [slots, layers, ...] with tokens in the loop over ticks."""
    loops = (visit.instruction for visit in program.program.visits())
    return max(
        sum(x.bytes for x in loop.arrays if len(x.shape) > 4 and SEQUENCE in x.shape)
        for loop in loops
        if loop.opcode == "while"
    )


def measure(results: Results) -> list[Measurement]:
    """Returns the bubbles, and the saved activations in units of one microbatch of GPipe."""
    one, values = buffers(step("gpipe", STAGES)) / STAGES, ROWS * SEQUENCE * WIDTH * LAYERS
    measurements = [Measurement("slot of a layer, gpipe", STAGES * one / values, "s·b·h bytes")]
    for name in schedules(results):
        equal, compiled = bubbles(name)
        measurements += [
            Measurement(f"bubble of equal passes, {name}", bubble_of_longest_stage(name), "%"),
            Measurement(f"bubble of equal passes in a whole step, {name}", equal, "%"),
            Measurement(f"bubble by FLOPs, {name}", compiled, "%"),
            Measurement(f"activations, {name}", buffers(step(name)) / one, "microbatches"),
            Measurement(f"slot of a layer, {name}", buffers(step(name)) / values, "s·b·h bytes"),
            Measurement(f"memory, {name}", step(name).memory / 1e9, "GB"),
        ]
    return measurements


def draw(axes: Axes, results: Results) -> None:
    """Draws our two bubbles beside the paper's."""
    groups = {name: [OF_PAPER[name], *bubbles(name)] for name in schedules(results)}
    draw_bars(axes, groups, ["the paper", "ours, equal passes", "ours, by FLOPs"])
    axes.set(ylabel="bubble of a step, % of the ideal time")
    axes.margins(y=0.35)


reproduction = computed(measure, draw, needs_gpu_compiler=True)
