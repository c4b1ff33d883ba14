"""The table of the reference law: models of `tests/flax_models/`, with data and a loss."""

from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np

from research import SGD, ArraysConfig, Experiment, RunConfig
from tests.flax_models import generative, language, vision

RATE = 0.5


def tokens():
    text = np.random.default_rng(0).integers(0, 11, (48, 7))
    return text[:, :-1], text[:, 1:]


def tags():
    words = np.random.default_rng(0).integers(0, 20, (48, 6))
    return words, np.where(words < 14, -100, words % 3)


def images():
    pixels = np.random.default_rng(0).normal(size=(48, 4, 4, 1))
    return pixels, np.arange(48) % 3


def points():
    rows = np.random.default_rng(0).normal(size=(48, 3))
    return rows, rows


class Row(NamedTuple):
    module: Any
    data: Any
    loss: Any = None
    flag: str | None = None
    """Parameter of `__call__` that is true in training."""
    frozen: str | None = None
    has_statistics: bool = False


TABLE = {
    "list-gpt": Row(language.ListGPT, tokens),
    "scan-gpt": Row(language.ScanGPT, tokens),
    "tagger": Row(language.Tagger, tags),
    "vit": Row(vision.ViT, images, flag="training"),
    "resnet": Row(vision.ResNet, images, has_statistics=True),
    "fine-tuned": Row(vision.FineTuned, images, frozen="backbone"),
    "bfloat16": Row(vision.HalfPrecision, images),
    "linen": Row(vision.LinenCNN, images, has_statistics=True),
    "vae": Row(generative.VAE, points, generative.elbo),
    "diffusion": Row(generative.Diffusion, points, generative.denoising),
}


@dataclass(frozen=True)
class FlaxModel:
    name: str

    def build(self, specification, rngs):
        if self.name == "linen":
            return vision.LinenCNN(specification.outputs)
        return TABLE[self.name].module(specification.shape, specification.outputs, rngs)


def experiment(name, **parts):
    row = TABLE[name]
    inputs, targets = row.data()
    factors = {row.frozen: 0.0} if row.frozen else {}
    usual = {
        "data": ArraysConfig((inputs[:37], targets[:37]), (inputs[37:], targets[37:]), batch=8),
        "optimizer": SGD(learning_rate=RATE, schedule="constant", clip=None, rate_factors=factors),
        "run": RunConfig(steps=2, log_every=1, tensorboard=False),
    }
    return Experiment(model=FlaxModel(name), loss=row.loss, **usual | parts)
