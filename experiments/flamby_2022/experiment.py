"""FLamby (Ogier du Terrail et al. 2022): heart disease in four hospitals, pooled or federated.

    research reproduce flamby_2022

The benchmark's own patients, split, model and settings, with its logged accuracies.
"""

from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import jax.numpy as jnp
import numpy as np
from flax import nnx
from matplotlib.axes import Axes

from research.algorithms import FedAvg, FedProx, Scaffold
from research.data import Dataset, Natural, own_dataset
from research.data.tables.published import HOSPITALS, hospital_files
from research.experiment import SGD, Adam, Experiment, RunConfig
from research.models import Specification
from research.tools.reproduction.definition import Results, accuracies, paper_setting
from research.tools.reproduction.network import Dense, Network
from research.tools.reproduction.paper import read_paper

CHEST_PAIN, ELECTROCARDIOGRAM = 2, 6  # columns
TRAINING_SHARE, SPLIT_SEED = 0.66, 43


@dataclass(frozen=True)
class LogisticRegression:
    """One logit, with PyTorch's initialization."""

    pytorch_seed: int | None = None
    """Seed of PyTorch whose weights the model starts with (None: the run's seed draws them)."""

    def build(self, specification: Specification, rngs: nnx.Rngs) -> Network:
        """Returns the model."""
        model = Network([Dense(1)], "pytorch", specification, rngs)
        if self.pytorch_seed is not None:
            # PyTorch takes 24 bits of each number of the Mersenne Twister, which NumPy also has.
            bits = np.random.RandomState(self.pytorch_seed).randint(2**32, size=14, dtype=np.uint32)
            weights = jnp.asarray((bits % 2**24 / 2**23 - 1) / 13**0.5, jnp.float32)
            layer = model.weights["layer_0"]
            layer.kernel[...], layer.bias[...] = weights[:13, None], weights[13:]
        return model


@dataclass(frozen=True)
class Patients:
    """The 740 patients who have the first ten measurements: 486 for training, 254 for the test."""

    pooled: bool = False
    """Whether features are standardized over all hospitals, instead of by each hospital."""
    batch: int = 4

    def load(self) -> Dataset:
        """Returns the patients, with their hospitals as clients."""
        splits = dict(zip(HOSPITALS, map(split_hospital, hospital_files()), strict=True))
        everyone = np.concatenate([train[0] for train, _ in splits.values()])
        parts: list[dict[str, Any]] = [{}, {}]
        for name, (train, test) in splits.items():
            reference = everyone if self.pooled else train[0]
            mean, deviation = reference.mean(axis=0), reference.std(axis=0, ddof=1) + 1e-9
            for part, (features, is_ill) in zip(parts, (train, test), strict=True):
                part[name] = ((features - mean) / deviation).astype(np.float32), is_ill
        return own_dataset(*parts, name="heart disease, as in FLamby")


def split_hospital(content: bytes) -> list[tuple[np.ndarray, np.ndarray]]:
    """Returns the features [patients, 13] and labels [patients, 1] for training and test."""
    from sklearn.model_selection import train_test_split

    table = np.genfromtxt(content.decode().splitlines(), delimiter=",")
    table = table[~np.isnan(table[:, :10]).any(axis=1)]
    numbers = np.delete(table[:, :10], [CHEST_PAIN, ELECTROCARDIOGRAM], axis=1)
    kinds = table[:, [CHEST_PAIN]] == (2, 3, 4), table[:, [ELECTROCARDIOGRAM]] == (1, 2)
    features, is_ill = np.hstack([numbers, *kinds]), table[:, -1:] > 0
    can_stratify = min(is_ill.sum(), (~is_ill).sum()) > 2
    parts = train_test_split(
        np.arange(len(table)),
        train_size=TRAINING_SHARE,
        test_size=1 - TRAINING_SHARE,
        random_state=SPLIT_SEED,
        stratify=is_ill[:, 0] if can_stratify else None,
    )
    return [(features[np.sort(part)], is_ill[np.sort(part)]) for part in parts]


CONSTANT: dict[str, Any] = {"learning_rate": 0.001, "schedule": "constant", "clip": None}
# The smallest hospital has 8 batches, so 100 local steps reach into its 13th epoch.
ROUND: dict[str, Any] = {"clients_per_round": 4, "local_epochs": 13, "local_steps": 100}
FEDERATED = {
    "FedAvg": FedAvg(Natural(), **ROUND),
    "FedProx": FedProx(Natural(), mu=0.01, **ROUND),
    "SCAFFOLD": Scaffold(Natural(), **ROUND),
}
VARIANTS = {
    "pooled": Experiment(
        model=LogisticRegression(),
        data=Patients(pooled=True),
        optimizer=Adam(**CONSTANT),
        run=RunConfig(
            steps=50 * 122,  # epochs × batches
            log_every=610,
            evaluate_every=610,
            checkpoint_every=0,
            tensorboard=False,
        ),
    )
} | {
    name: Experiment(
        model=LogisticRegression(),
        data=Patients(),
        algorithm=algorithm,
        optimizer=SGD(**CONSTANT),
        run=RunConfig(steps=15, evaluate_every=1, checkpoint_every=0, tensorboard=False),
    )
    for name, algorithm in FEDERATED.items()
}
VARIANTS |= {
    f"{name}, same start": replace(VARIANTS[name], model=LogisticRegression(pytorch_seed=42))
    for name in ("FedAvg", "SCAFFOLD")
}


def draw(axes: Axes, results: Results) -> None:
    """Draws the final accuracy of each seed, beside FLamby's."""
    seeds = [(value, row.name) for row in accuracies(results) for value in np.ravel(row.values)]
    logged = [(n.value, n.name) for n in read_paper(Path(__file__).with_name("paper.json"))]
    for points, style, size, label in ((seeds, "o", 5, "our seeds"), (logged, "k|", 14, "FLamby")):
        names = [name.removeprefix("accuracy, ") for _, name in points]
        axes.plot([value for value, _ in points], names, style, markersize=size, label=label)
    axes.invert_yaxis()
    axes.set_xlabel("test accuracy (%)")
    axes.legend(loc="lower right")


reproduction = replace(paper_setting(VARIANTS, accuracies), draw=draw)
