"""Fine-tunes a PyTorch model from Hugging Face, DINOv2 with 22 M parameters, on the 8 × 8 digits.

    research train configs/from_torch.py --run.directory runs/dinov2
    research train configs/from_torch.py --cpu-devices 4 --mesh.fsdp 2 --mesh.stage 2 \\
        --optimizer.microbatches 2

Expect a validation accuracy of about 97 % after 2 minutes on one CPU core. It needs the extra
`torch`, and downloads 88 MB. docs/from_torch.md also trains it with DP-SGD and with FedAvg, and
saves the result for `transformers`.
"""

from dataclasses import dataclass
from functools import cache

import jax
import numpy as np
from flax import nnx

import research
from research import AdamW, Experiment, ImagesConfig, RunConfig
from research.models import Specification

SIZE = 28
"""Height and width to which an image is enlarged: 2 × 2 of the model's patches."""


def pretrained(name: str, classes: int) -> research.Tree:
    """Returns the PyTorch model with a new head, which is the same in every process."""
    import torch
    from transformers import AutoModelForImageClassification

    torch.manual_seed(0)
    return AutoModelForImageClassification.from_pretrained(
        name, num_labels=classes, use_safetensors=True
    )


@cache  # a run calls `build` several times
def converted(name: str, classes: int) -> nnx.Module:
    """Returns the model in NNX. `from_pretrained` has left it in evaluation mode."""
    example = np.random.default_rng(0).standard_normal((2, 3, SIZE, SIZE), np.float32)
    return research.from_torch(pretrained(name, classes).train(), pixel_values=example)


class Classifier(nnx.Module):
    """The converted model, for gray images [batch, height, width, 1]."""

    def __init__(self, network: nnx.Module) -> None:
        self.network = network

    def __call__(self, images: jax.Array) -> jax.Array:
        pixels = jax.image.resize(images[..., 0], (len(images), SIZE, SIZE), "linear")
        return self.network(pixel_values=pixels[:, None].repeat(3, axis=1)).logits


@dataclass(frozen=True)
class Model:
    """Settings of the classifier."""

    name: str = "facebook/dinov2-small"
    """A folder, or a model of the Hugging Face Hub."""

    def build(self, specification: Specification, rngs: nnx.Rngs) -> Classifier:
        return Classifier(nnx.clone(converted(self.name, specification.outputs)))


experiment = Experiment(
    model=Model(),
    data=ImagesConfig(name="digits", batch=32),
    optimizer=AdamW(learning_rate=3e-5, warmup_steps=10),
    run=RunConfig(steps=100, log_every=20, checkpoint_every=50),
)
