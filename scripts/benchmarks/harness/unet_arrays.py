"""The layers, weights and batch of the U-Net that both sides of `axes.py` train."""

import os
from typing import NamedTuple

import numpy as np

from harness.axes_arrays import matrix

WIDTH = 32
SIDE = 8 if os.environ.get("BENCHMARK_QUICK") else 32


class Layer(NamedTuple):
    """A convolution of 3 × 3 pixels, with a ReLU."""

    kind: str
    """`down` saves its input for a skip connection, and pools it. `up` doubles the resolution of
    its result, and adds the last saved array. `residual` adds its input. `head` has no ReLU."""
    inputs: int
    outputs: int


def _level(kind: str, inputs: int, width: int) -> list[Layer]:
    return [Layer(kind, inputs, width), *[Layer("residual", width, width)] * 2]


LAYERS = [
    *_level("stem", 3, WIDTH),
    *_level("down", WIDTH, 2 * WIDTH),
    *_level("down", 2 * WIDTH, 4 * WIDTH),
    *_level("up", 4 * WIDTH, 2 * WIDTH),
    *_level("up", 2 * WIDTH, WIDTH),
    Layer("head", WIDTH, 1),
]
CUTS = {2: [0, 8, 16], 4: [0, 4, 8, 12, 16]}
"""The cuts by hand. Two chunks have 50 % of the FLOPs each, and four have 21, 29, 29 and 21 %."""


def kernel(number: int) -> np.ndarray:
    """Returns the initial weights of a layer, [3, 3, inputs, outputs]."""
    _, inputs, outputs = LAYERS[number]
    return 2 * matrix(9 * inputs, outputs, number).reshape(3, 3, inputs, outputs)


def batch() -> tuple[np.ndarray, np.ndarray]:
    """Returns the 16 images of every step, and a yes or no for each pixel."""
    images = np.random.default_rng(0).standard_normal((16, SIDE, SIDE, 3), "float32")
    return images, images[..., :1] > 0
