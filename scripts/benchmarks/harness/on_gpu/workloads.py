"""The weights and the batch of each workload, as NumPy arrays that all sides share."""

from collections.abc import Callable
from typing import Literal, NamedTuple

import numpy as np

HEAD_DIM = 64
EXPERTS_PER_TOKEN = 4
ADAMW_RATE, WEIGHT_DECAY, CLIP_NORM = 3e-4, 0.1, 1.0
ADAGRAD_RATE, FIRST_SQUARE = 0.1, 0.1


class Workload(NamedTuple):
    """A model and its only batch."""

    weights: dict[str, np.ndarray]
    batch: np.ndarray
    optimizer: Literal["adamw", "adagrad"]
    """AdamW also clips the gradient's norm."""


def _normal(seed: int, shapes: dict[str, tuple[int, ...]]) -> dict[str, np.ndarray]:
    random = np.random.default_rng(seed)
    return {
        name: 0.02 * random.standard_normal(shape, np.float32) for name, shape in shapes.items()
    }


def gpt(is_tiny: bool) -> Workload:
    """Returns GPT-2 124M without biases, as in nanoGPT, and 16 sequences of 1,024 tokens."""
    layers, width, words, batch, tokens = (
        (1, 64, 256, 2, 16) if is_tiny else (12, 768, 50_304, 16, 1024)
    )
    shapes = {"table": (words, width), "positions": (tokens, width), "norm": (width,)}
    for layer in range(layers):
        shapes |= {
            f"{layer}.attention_norm": (width,),
            f"{layer}.qkv": (width, 3 * width),
            f"{layer}.out": (width, width),
            f"{layer}.mlp_norm": (width,),
            f"{layer}.up": (width, 4 * width),
            f"{layer}.down": (4 * width, width),
        }
    weights = _normal(0, shapes)
    weights |= {name: np.ones_like(weights[name]) for name in weights if name.endswith("norm")}
    return Workload(
        weights, np.random.default_rng(1).integers(words, size=(batch, tokens + 1)), "adamw"
    )


def experts(is_tiny: bool) -> Workload:
    """Returns a layer of 64 experts, and 16,384 tokens of width 1,024."""
    count, width, hidden, tokens = (8, 32, 16, 8) if is_tiny else (64, 1024, 512, 2048)
    shapes = {
        "input": (width, width),  # so the experts also compute the gradient of their input
        "router": (width, count),
        "up": (count, width, hidden),
        "down": (count, hidden, width),
    }
    batch = np.random.default_rng(1).standard_normal((8, tokens, width), np.float32)
    return Workload(_normal(0, shapes), batch, "adamw")


def table(is_tiny: bool) -> Workload:
    """Returns a recommender with 10 million rows, and 4,096 examples that read 26 rows each."""
    rows, examples = (20_000, 16) if is_tiny else (10_000_000, 4096)
    weights = _normal(0, {"table": (rows, 64), "layer": (26 * 64, 256)})
    return Workload(
        weights, np.random.default_rng(1).integers(rows, size=(examples, 26)), "adagrad"
    )


WORKLOADS: dict[str, Callable[[bool], Workload]] = {"gpt": gpt, "experts": experts, "table": table}


def num_layers(weights: dict[str, object]) -> int:
    """Returns the number of layers in the weights of `gpt`."""
    return sum(name.endswith("qkv") for name in weights)
