"""Private fine-tuning of a model of your own, which is pretrained on public images first.

    research train configs/private_fine_tuning.py --data.public True --data.batch 30 \\
        --algorithm synchronous --run.directory runs/public
    research train configs/private_fine_tuning.py --run.initialize-from runs/public \\
        --run.public-weights True

Each command takes some seconds. In one run each, the validation accuracy was 81 % after the
pretraining, and 92 % after fine-tuning with ε = 1 at δ = 1e-4. Without the pretraining, it was
88 %. The noise is secret, so every run differs.
"""

from dataclasses import dataclass
from typing import Any

import numpy as np
from flax import nnx

from research import Adam, Experiment, ImagesConfig, RunConfig
from research.algorithms import DPSGD
from research.data import Dataset, own_dataset
from research.models import Specification


@dataclass(frozen=True)
class Network:
    """One hidden layer and a head."""

    def build(self, specification: Specification, rngs: Any) -> nnx.Module:
        head = nnx.Linear(64, specification.outputs, rngs=rngs)
        return nnx.Sequential(nnx.Linear(64, 64, rngs=rngs), nnx.tanh, head)


@dataclass(frozen=True)
class Digits:
    """The 8 × 8 digits. The first 30 training images are public, and the others are private."""

    public: bool = False
    """Whether these are the public images."""

    batch: int = 256
    """Number of images in a step."""

    def load(self) -> Dataset:
        digits = ImagesConfig(name="digits").load()

        def arrays(source: Any, indexes: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
            rows = source.rows(indexes)
            return rows["inputs"].reshape(-1, 64), rows["targets"]

        train = np.arange(30) if self.public else np.arange(30, len(digits.train))
        validation = arrays(digits.validation, np.arange(len(digits.validation)))
        return own_dataset(arrays(digits.train, train), validation, classes=10)


experiment = Experiment(
    model=Network(),
    data=Digits(),
    algorithm=DPSGD(epsilon=1.0, delta=1e-4),
    optimizer=Adam(learning_rate=0.01, clip=None),
    run=RunConfig(steps=100, log_every=50),
)
