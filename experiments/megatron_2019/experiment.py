"""Megatron-LM (Shoeybi et al. 2019): the all-reduces of tensor parallelism, and their bytes.

    research reproduce megatron_2019

Compiles the models of the paper's table 1 for their numbers of GPUs, and counts the messages.
"""

from matplotlib.axes import Axes

from research import MeshConfig
from research.parallel.compiling.collectives import Collective
from research.tools.reproduction.compiled import (
    GB,
    MB,
    CompiledProgram,
    compile_step,
    draw_bars,
    gpt,
)
from research.tools.reproduction.reproduce import Measurement, Results, computed

SEQUENCE, BATCH = 1024, 8
MODELS = {  # layers, width, heads, GPUs
    "2.5 B": (54, 1920, 20, 2),
    "4.2 B": (64, 2304, 24, 4),
    "8.3 B": (72, 3072, 32, 8),
}
LARGEST = "8.3 B"


def names(results: Results) -> list[str]:
    """Returns the models to compile."""
    return [LARGEST] if results.quick else [*MODELS]


def step(name: str, remat: str = "none") -> CompiledProgram:
    """Returns the step of a model. The paper's figure 4 counts no recomputation."""
    *sizes, gpus = MODELS[name]
    model = gpt(*sizes, remat=remat, dropout=0.1)
    return compile_step(model, MeshConfig(data=1, tensor=gpus), SEQUENCE, BATCH)


def of_layers(name: str, remat: str = "none") -> list[Collective]:
    """Returns the messages of any kind and size in the loops over layers."""
    return [message for message in step(name, remat).messages if message.calls > 1]


def all_reduces(messages: list[Collective]) -> float:
    """Returns the number of all-reduces per layer of the largest model."""
    return sum(each.calls for each in messages if each.kind == "all-reduce") / MODELS[LARGEST][0]


def sent_by_layers(name: str) -> float:
    """Returns the bytes that a GPU sends in all layers."""
    return sum(message.total for message in of_layers(name))


def measure(results: Results) -> list[Measurement]:
    """Counts the all-reduces of the largest model, and the bytes of all models."""
    forward = [each for each in of_layers(LARGEST) if "transpose(" not in each.source]
    backward = [each for each in of_layers(LARGEST) if "transpose(" in each.source]
    recomputed = all_reduces(of_layers(LARGEST, "full"))
    outside = step(LARGEST).sent - sent_by_layers(LARGEST)
    return [
        Measurement(f"parameters, {LARGEST}", step(LARGEST).parameters / 1e9, "billion"),
        Measurement("all-reduces per layer, forward", all_reduces(forward), ""),
        Measurement("all-reduces per layer, backward", all_reduces(backward), ""),
        Measurement("all-reduces per layer, with checkpoints", recomputed, ""),
        *(
            Measurement(f"sent by the layers, {name}", sent_by_layers(name) / GB, "GB")
            for name in names(results)
        ),
        Measurement(f"sent by embedding and loss, {LARGEST}", outside / MB, "MB"),
    ]


def draw(axes: Axes, results: Results) -> None:
    """Draws the bytes of each step beside those of four all-reduces per layer."""
    groups = {}
    for name in names(results):
        layers, width, _, gpus = MODELS[name]
        formula = layers * 8 * BATCH * SEQUENCE * width * (gpus - 1) / gpus * 2
        sizes = [formula / GB, sent_by_layers(name) / GB, step(name).sent / GB]
        groups[f"{name} on {gpus} GPUs"] = sizes
    draw_bars(axes, groups, ["the paper's 4 all-reduces per layer", "our layers", "our whole step"])
    axes.set_ylabel("GB that a GPU sends in a step")


reproduction = computed(measure, draw, needs_gpu_compiler=True)
