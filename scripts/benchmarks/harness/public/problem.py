"""The training problem of a public model: a loss, its parameters and a batch."""

from collections.abc import Callable
from dataclasses import dataclass
from importlib import import_module
from typing import NamedTuple

import jax
import numpy as np

from harness.public.installation import activate
from research import Tree

PATCH = 16
"""Pixels along the side of an image's patch."""
CLASSES = 1000
EXPERTS = 8
CHOSEN_EXPERTS = 2


@dataclass(frozen=True)
class Sizes:
    """The sizes that replace those of a model's own configuration."""

    rows: int
    layers: int
    width: int
    heads: int
    vocabulary: int
    decoder_tokens: int
    """Length of a sequence for a model that is only a decoder."""
    encoder_tokens: int
    """Length of a sequence for an encoder, and for the decoder behind it."""
    patches: int
    """Number of patches along the side of an image."""

    @property
    def head_width(self) -> int:
        return self.width // self.heads

    @property
    def key_heads(self) -> int:
        """Number of heads of the keys, in models with grouped-query attention."""
        return self.heads // 2

    @property
    def window(self) -> int:
        """Number of keys that a query sees, in layers with a sliding window."""
        return self.decoder_tokens // 4

    @property
    def pixels(self) -> int:
        return PATCH * self.patches


REALISTIC = Sizes(
    rows=8,
    layers=2,
    width=1024,
    heads=16,
    vocabulary=50_304,  # no other axis has this size, so it identifies the logits
    decoder_tokens=4096,
    encoder_tokens=2048,
    patches=24,  # with the class token, the 577 tokens of ViT-L/16 at 384 pixels
)
TINY = Sizes(
    rows=8,
    layers=4,  # each of two stages gets both kinds of layers, where two kinds alternate
    width=32,
    heads=4,
    vocabulary=64,
    decoder_tokens=16,
    encoder_tokens=16,
    patches=2,
)
WITH_KERNELS = Sizes(
    rows=2,
    layers=2,
    width=32,
    heads=4,
    vocabulary=16_384,  # a CPU computes a row's logits in chunks
    decoder_tokens=1280,  # and attention blockwise
    encoder_tokens=1280,
    patches=33,
)
LONG = Sizes(
    rows=1,
    layers=2,
    width=256,
    heads=4,
    vocabulary=8192,
    decoder_tokens=4096,
    encoder_tokens=4096,
    patches=64,
)


class Problem(NamedTuple):
    """A model with the loss that the users of its collection write."""

    loss: Callable[[Tree, Tree], jax.Array]
    init: Callable[[], Tree]
    """Returns initial parameters. It is only traced, for their shapes."""
    batch: dict[str, np.ndarray]
    tokens: int
    """Length of the sequences in attention, without a class token."""
    attentions: int
    """Number of softmax attentions in a forward pass."""
    predictions: int = 0
    """Number of tokens in a row that get logits over the vocabulary."""


def problem_of(model: str, sizes: Sizes = REALISTIC) -> Problem:
    """Returns the problem of a `model` such as `tunix/llama3`, and installs its collection."""
    collection, name = model.split("/")
    activate(collection)
    return import_module(f"harness.public.of_{collection}").problem(name, sizes)


def shapes_of(problem: Problem) -> tuple[Tree, Tree]:
    """Returns the shapes of the parameters and of the batch."""
    return jax.eval_shape(problem.init), jax.eval_shape(lambda batch: batch, problem.batch)


def padded_tokens(sizes: Sizes, length: int, seed: int = 0) -> tuple[np.ndarray, np.ndarray]:
    """Returns random tokens [rows, length] that end in zeros, and a mask of those before them."""
    random = np.random.default_rng(seed)
    lengths = random.integers(length // 2, length + 1, (sizes.rows, 1))
    is_real = np.arange(length) < lengths
    tokens = random.integers(1, sizes.vocabulary, (sizes.rows, length), np.int32)
    return tokens * is_real, is_real


def noise(*shape: int) -> np.ndarray:
    """Returns a stand-in for images or sound."""
    return np.random.default_rng(0).standard_normal(shape, np.float32)


def classes(sizes: Sizes) -> np.ndarray:
    """Returns a random class for each row."""
    return np.random.default_rng(0).integers(0, CLASSES, sizes.rows, np.int32)
