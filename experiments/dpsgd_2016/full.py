"""DP-SGD on MNIST in three published settings, each with its own network.

    research reproduce dpsgd_2016 --full

Abadi et al. 2016 with 60 private components, the tutorial of TensorFlow Privacy, and the CNN of
Tramèr and Boneh 2021 (arXiv:2011.11660).
"""

import hashlib
import math
from dataclasses import dataclass, replace
from typing import Any, Literal

import jax.numpy as jnp
import numpy as np
from flax import nnx
from scipy.special import logsumexp
from scipy.stats import binom

from research.algorithms import DPSGD
from research.data import Dataset, LabeledArrays, own_dataset
from research.data.privacy_units import Coupling
from research.experiment import SGD, Experiment, ImagesConfig, RunConfig
from research.models import Specification
from research.tools.reproduction.definition import accuracies, paper_setting
from research.tools.reproduction.network import Convolution, Dense, MaxPool, Network
from research.tools.reproduction.reproduce import Measurement, Results

EXAMPLES, DELTA = 60_000, 1e-5
COMPONENTS, LOT, LAYERS = 60, 600, 2
TOLERANCES = {"Abadi": 1.0, "tutorial": 0.5, "Tramèr": 0.3}
"""Points. Abadi's accuracies are whole percents. The tutorial's runs spread by up to 0.3 points."""


@dataclass(frozen=True)
class Published:
    """The network of a source."""

    source: Literal["Abadi", "tutorial", "Tramèr"]

    def build(self, specification: Specification, rngs: nnx.Rngs) -> Network:
        """Returns the network, with the initialization of its authors' code."""
        if self.source == "Abadi":
            layers: list[Any] = [Dense(1000, bias=False), nnx.relu, Dense(10, bias=False)]
            return Network(layers, "tensorflow", specification, rngs)
        is_tutorial = self.source == "tutorial"
        activation: Any = nnx.relu if is_tutorial else jnp.tanh
        layers = [
            *(
                Convolution(16, 8, stride=2, padding=3 if is_tutorial else 2),
                activation,
                MaxPool(1),
            ),
            *(Convolution(32, 4, stride=2), activation, MaxPool(1)),
            *(Dense(32), activation, Dense(10)),
        ]
        return Network(layers, "keras" if is_tutorial else "pytorch", specification, rngs)


@dataclass(frozen=True)
class Pixels:
    """MNIST with pixels from 0 to 1."""

    batch: int

    def specification(self) -> Specification:
        """Returns the shapes, without reading the images."""
        return ImagesConfig("mnist").specification()

    def load(self) -> Dataset:
        """Returns all training images, and the test images for validation."""
        mnist: Any = ImagesConfig("mnist", hold_out=False).load()
        train, test = (
            LabeledArrays(s.inputs, s.targets, 0, 255) for s in (mnist.train, mnist.test)
        )
        return replace(mnist, train=train, validation=test, test=test, schema=None)


@dataclass(frozen=True)
class Components:
    """MNIST, projected on 60 principal components of a noisy covariance matrix."""

    noise: float
    """σ_p: deviation of the noise on the sum of x·xᵀ over images x of length 1."""
    batch: int = LOT

    def specification(self) -> Specification:
        """Returns the shapes, without reading the images."""
        return Specification((COMPONENTS,), 10)

    def load(self) -> Dataset:
        """Returns the projected images. The budget of a private run pays for the projection."""
        mnist: Any = ImagesConfig("mnist", hold_out=False).load()
        splits = mnist.train, mnist.test
        train, test = (split.inputs.reshape(-1, 784) / np.float32(255) for split in splits)
        directions = train / np.linalg.norm(train, axis=1, keepdims=True)
        noisy = directions.T @ directions + np.random.RandomState(0).normal(
            0, self.noise, (784, 784)
        )
        _, vectors = np.linalg.eigh((noisy + noisy.T) / 2)  # by ascending eigenvalue
        largest = vectors[:, -COMPONENTS:]
        projection = (largest * np.sign(largest.sum(axis=0))).astype(np.float32)
        data: Any = own_dataset(
            (train @ projection, mnist.train.targets),
            (test @ projection, mnist.test.targets),
            name="principal components of mnist",
            classes=10,
        )
        return replace(
            data,
            # The last bits of the projection depend on the machine.
            digest=hashlib.sha256(f"{mnist.digest} {self.noise}".encode()).hexdigest(),
            schema=replace(data.schema, releases=(self.noise,)),
            couplings=(Coupling("the noise of the projection has a fixed seed"),),
        )


def log_moments(noise: float, probability: float) -> np.ndarray:
    """Returns α(λ) for λ = 1 to 32 of one Gaussian release of a random sample (section 3.2)."""
    moments = []
    for order in range(2, 34):
        k = np.arange(order + 1)
        moments.append(logsumexp(binom.logpmf(k, order, probability) + k * (k - 1) / 2 / noise**2))
    return np.array(moments)


def steps_within(epsilon: float, noise: float, projection_noise: float) -> int:
    """Returns the steps that the moments accountant allows. As in the authors' code, each of the
    two layers is a release."""
    room = np.arange(1, 33) * epsilon + math.log(DELTA) - log_moments(projection_noise, 1.0)
    return int(np.max(room / (LAYERS * log_moments(noise, LOT / EXAMPLES))))


def run(steps: int) -> RunConfig:
    """Returns the settings of a run with ten evaluations."""
    every = -(-steps // 10)
    return RunConfig(
        steps=steps, log_every=every, evaluate_every=every, checkpoint_every=2000, tensorboard=False
    )


SIMULATED = ("simulated-privacy",)


def abadi(epsilon: float, noise: float, projection_noise: float) -> Experiment:
    """Returns a setting of the paper. Each layer is clipped at 4, and has noise of 4·σ."""
    return Experiment(
        model=Published("Abadi"),
        data=Components(projection_noise),
        algorithm=DPSGD(
            epsilon=epsilon,
            delta=DELTA,
            noise_multiplier=noise / math.sqrt(LAYERS),
            clip_norm=4 * math.sqrt(LAYERS),
            clip_by_layer=True,
            microbatch=128,
        ),
        optimizer=SGD(
            0.1, schedule="linear", decay_steps=1000, final_learning_rate=0.052, clip=None
        ),
        # The noise of the projection has a fixed seed, so that all runs get the same inputs.
        run=replace(run(steps_within(epsilon, noise, projection_noise)), accept=SIMULATED),
    )


def tutorial(epsilon: float, noise: float, rate: float, clip: float, epochs: int) -> Experiment:
    """Returns a row of the tutorial's table."""
    return Experiment(
        model=Published("tutorial"),
        data=Pixels(batch=256),
        algorithm=DPSGD(epsilon=epsilon, delta=DELTA, noise_multiplier=noise, clip_norm=clip),
        optimizer=SGD(rate, schedule="constant", clip=None),
        run=run(epochs * (EXAMPLES // 256)),
    )


VARIANTS = {
    "Abadi, ε = 0.5": abadi(0.5, noise=8, projection_noise=16),
    "Abadi, ε = 2": abadi(2, noise=4, projection_noise=7),
    "Abadi, ε = 8": abadi(8, noise=2, projection_noise=4),
    "tutorial, ε = 1.19": tutorial(1.19, noise=1.3, rate=0.25, clip=1.5, epochs=15),
    "tutorial, ε = 3.01": tutorial(3.01, noise=1.1, rate=0.15, clip=1.0, epochs=60),
    "tutorial, ε = 7.1": tutorial(7.1, noise=0.7, rate=0.25, clip=1.5, epochs=45),
    "Tramèr, ε = 3": Experiment(
        model=Published("Tramèr"),
        data=Pixels(batch=512),
        algorithm=DPSGD(epsilon=3, delta=DELTA, noise_multiplier=1.23, clip_norm=0.1),
        optimizer=SGD(0.5, schedule="constant", clip=None, momentum=0.9),
        run=run(40 * (EXAMPLES // 512)),
    ),
}


def measure(results: Results) -> list[Measurement]:
    """Returns the final test accuracies."""
    rows = zip(results.runs, accuracies(results), strict=True)
    return [row._replace(tolerance=TOLERANCES[name.partition(",")[0]]) for name, row in rows]


reproduction = paper_setting(VARIANTS, measure)
