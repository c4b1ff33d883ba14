"""pFedMe (Dinh et al. 2020): personal models on MNIST with two digits a client, beside FedAvg.

    research reproduce pfedme_2020

The authors' own clients, softmax regression and settings, with their logged accuracies.
"""

import random
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from flax import nnx

from research.algorithms import Algorithm, FedAvg, PFedMe
from research.data import Dataset, LabeledArrays, Natural
from research.data.dataset import NaturalClients
from research.experiment import SGD, Experiment, ImagesConfig, RunConfig
from research.models import Specification
from research.runs.results.evaluate import evaluate
from research.tools.reproduction.definition import accuracies, paper_setting
from research.tools.reproduction.network import Dense, Network
from research.tools.reproduction.reproduce import Measurement, Results, Run

CLIENTS, DATA_SEED = 20, 1
RATE, PROXIMAL_WEIGHT = 0.005, 15.0  # η, λ


@dataclass(frozen=True)
class SoftmaxRegression:
    """One linear layer, with PyTorch's initialization."""

    def build(self, specification: Specification, rngs: nnx.Rngs) -> Network:
        """Returns the model."""
        return Network([Dense(10)], "pytorch", specification, rngs)


@dataclass(frozen=True)
class TwoDigits:
    """MNIST at 20 clients with two digits each. Every pixel is standardized by itself."""

    batch: int = 20

    def specification(self) -> Specification:
        """Returns the shapes, without reading the images."""
        return ImagesConfig("mnist").specification()

    def load(self) -> Dataset:
        """Returns three quarters of each client's images for training, and the rest as test."""
        mnist: Any = ImagesConfig("mnist", hold_out=False).load()
        images = np.concatenate([mnist.train.inputs, mnist.test.inputs])
        labels = np.concatenate([mnist.train.targets, mnist.test.targets])
        scale = images.mean(axis=0, dtype=np.float64), images.std(axis=0, dtype=np.float32) + 0.001
        owned = [np.split(own, [int(0.75 * len(own))]) for own in images_of_clients(labels)]
        sources, owners = [], []
        for split in zip(*owned, strict=True):
            chosen = np.concatenate(split)
            sources.append(LabeledArrays(images[chosen], labels[chosen], *scale))
            owners.append(np.repeat(np.arange(CLIENTS), list(map(len, split))))
        return replace(
            mnist,
            name="mnist, as in pFedMe",
            train=sources[0],
            validation=sources[1],
            test=sources[1],
            clients=NaturalClients(tuple(map(str, range(CLIENTS))), *owners, owners[1]),
            schema=None,
        )


def images_of_clients(labels: np.ndarray) -> list[np.ndarray]:
    """Returns the shuffled indexes of each client's images, as the authors' script chose them.

    All clients take the first images of their digits, so they share images. The script skips one
    image of the digit 4, and of every digit that an earlier client has.
    """
    draws, shuffles = np.random.RandomState(DATA_SEED), random.Random(DATA_SEED)
    sizes = np.zeros((4, 10), int)  # each digit's images, in four random parts
    for digit, remaining in enumerate(np.bincount(labels)):
        for part in range(3):
            sizes[part, digit] = draws.randint(remaining // 5, remaining // 2)
            remaining -= sizes[part, digit]
        sizes[3, digit] = remaining
    clients, used = [], {4}
    for client, ends in enumerate(sizes.reshape(CLIENTS, 2)):
        own = []
        for digit, end in zip((client % 10, (client + 1) % 10), ends, strict=True):
            own += np.flatnonzero(labels == digit)[int(digit in used) : end].tolist()
            used.add(digit)
        shuffles.shuffle(own)
        clients.append(np.array(own))
    return clients


def experiment(algorithm: Algorithm, learning_rate: float, weight_decay: float = 0.0) -> Experiment:
    """Returns 800 rounds of an algorithm."""
    return Experiment(
        model=SoftmaxRegression(),
        data=TwoDigits(),
        algorithm=algorithm,
        optimizer=SGD(learning_rate, schedule="constant", clip=None, weight_decay=weight_decay),
        run=RunConfig(
            steps=800,
            log_every=100,
            evaluate_every=100,
            checkpoint_every=400,
            tensorboard=False,
            accept=("leaked-validation",),  # the authors' clients share images
        ),
    )


ROUND: dict[str, Any] = {"partition": Natural(), "clients_per_round": 5, "local_steps": 20}
PERSONAL = PFedMe(
    proximal_weight=PROXIMAL_WEIGHT,
    search_steps=5,
    step_share=RATE * PROXIMAL_WEIGHT,
    search_from="last",
    **ROUND,
)
VARIANTS = {"FedAvg": experiment(FedAvg(**ROUND), RATE), "pFedMe": experiment(PERSONAL, 0.1, 0.001)}


def personal_accuracy(run: Run) -> float:
    """Returns the accuracy (%) of the personal models, over the test images of all clients."""
    if run.diverged:
        return np.nan
    clients = evaluate(run.folder)["clients"]
    return 100 * float(np.average(clients["personal_accuracy"], weights=clients["targets"]))


def measure(results: Results) -> list[Measurement]:
    """Returns the final accuracies of the server's models, and of the personal ones."""
    personal = Measurement(
        "accuracy, pFedMe's personal models",
        [personal_accuracy(run) for run in results.runs["pFedMe"]],
        "%",
        diverged=results.diverged("pFedMe"),
    )
    return [*accuracies(results), personal]


reproduction = paper_setting(VARIANTS, measure, client_examples={"*": 2_624})
