"""Compiled steps for the papers on parallelism, whose models are too large to run on one machine.

XLA compiles a training step for A100 GPUs that need not exist. All sizes here are read from that
program. None comes from the formulas of `research.cost`, so a paper's formulas can judge them.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any, Self

import jax
from matplotlib.axes import Axes

from research.cost.topology import compiling_for
from research.data import TextConfig
from research.experiment import Experiment, MeshConfig
from research.hosts.group.log import is_terminal, log, spinner
from research.models import TransformerConfig
from research.parallel.compiling.collectives import Collective, collectives
from research.parallel.compiling.hlo import HloProgram, parse
from research.parallel.spmd.compilation import compile_program
from research.runs.planning.inspect import data_for_shapes
from research.runs.plots.picture import GRID_COLOR, SERIES
from research.runs.preparation.setup import RunSetup

GPU = "a100"
MB, GB = 1e6, 1e9


@dataclass(frozen=True)
class CompiledProgram:
    """The program of one GPU, with its messages and its memory."""

    program: HloProgram
    messages: list[Collective]
    arguments: int  # bytes; in a step: parameters, optimizer state and batch
    memory: int  # bytes of the arguments, the results and all temporaries, as XLA plans them
    parameters: int  # of the whole model

    @classmethod
    def of(cls, lowered: jax.stages.Lowered, parameters: int = 0) -> Self:
        """Compiles a function for the current mesh."""
        compiled = compile_program(lowered)
        program, planned = parse(compiled.as_text()), compiled.memory_analysis()
        arguments = planned.argument_size_in_bytes
        results = planned.output_size_in_bytes - planned.alias_size_in_bytes
        memory = arguments + results + planned.temp_size_in_bytes
        messages = collectives(program, jax.sharding.get_abstract_mesh().shape)
        return cls(program, messages, arguments, memory, parameters)

    @property
    def sent(self) -> float:
        """Bytes that a GPU sends."""
        return sum(message.total for message in self.messages)

    def over(self, axis: str, kind: str) -> list[Collective]:
        """Returns the messages of a `kind`, such as all-reduce, along one mesh axis."""
        return [each for each in self.messages if (each.axes, each.kind) == ((axis,), kind)]


@cache
def compile_step(
    model: TransformerConfig, mesh: MeshConfig, sequence: int, batch: int, **settings: Any
) -> CompiledProgram:
    """Returns the training step for a global `batch` of sequences with `sequence` tokens.

    `settings` are those of `Experiment.replace`. The result is cached, so that a figure needs no
    second compilation. Raises UserError if the sizes do not fit the mesh.
    """
    data = TextConfig(tokenizer="byte", context=sequence, batch=batch)
    experiment = Experiment(model=model, data=data, mesh=mesh).replace(**settings)
    experiment.check()
    topology = f"{GPU}:{mesh.named_devices}"
    if not is_terminal():
        log(f"compiling {model.layers} layers of width {model.width} for {topology}, batch {batch}")
    with compiling_for(topology) as devices, spinner(f"compiling for {topology}"):
        run = RunSetup(experiment, mesh.build(devices), data_for_shapes(experiment))
        parameters = jax.tree.leaves(run.training.engine.abstract_state.parameters)
        with jax.set_mesh(run.mesh):
            return CompiledProgram.of(run.training.lower(), sum(leaf.size for leaf in parameters))


def gpt(layers: int, width: int, heads: int, **changes: Any) -> TransformerConfig:
    """Returns Megatron-LM's GPT, with mixed precision and a checkpoint after every layer."""
    settings: dict[str, Any] = {"bias": True, "dtype": "bfloat16", "remat": "full"} | changes
    return TransformerConfig(layers, width, heads, vocabulary_size=51_200, **settings)


def draw_bars(axes: Axes, groups: Mapping[str, Sequence[float]], legend: Sequence[str]) -> None:
    """Draws named groups of three bars: the paper's value in gray, and two of ours."""
    for place, values in enumerate(groups.values()):
        places = [place - 0.27, place, place + 0.27]
        bars = axes.bar(places, values, 0.25, color=[GRID_COLOR, *SERIES[:2]])
        axes.bar_label(bars, fmt="%.2f", fontsize=8)
    axes.set_xticks(range(len(groups)), [*groups])
    axes.legend(bars, legend)


def two_panels(axes: Axes) -> tuple[Axes, Axes]:
    """Replaces the only panel of a figure by a left and a right one."""
    figure = axes.figure
    axes.remove()
    return figure.add_subplot(1, 2, 1), figure.add_subplot(1, 2, 2)
