"""A worker that computes federated rounds with our code.

    python -m harness.federated_ours WIDTH

Its functions:

    experiment    returns the experiment as JSON
    parity        computes the first round, and writes the problem for the other sides
    run           measures whole rounds, with their data
    same_batch    measures the compiled round on data that stays on the device
    host          measures how long the host needs to select clients and read their data
"""

import sys
from copy import copy
from dataclasses import dataclass, replace
from typing import Any

import jax
import numpy as np

from harness.federated import BATCH, CLIENTS, EXAMPLES, RATE, WIDTHS, Problem
from harness.workers import serve, timed
from research.algorithms import FedAvg
from research.data import IID
from research.data.dataset import Dataset
from research.experiment import SGD, Experiment, ImagesConfig, MLPConfig, RunConfig
from research.runs.preparation.prepare import prepare


@dataclass(frozen=True)
class RedrawnDigits(ImagesConfig):
    """Training images for all clients, drawn with replacement from the 1,437 digits."""

    def load(self) -> Dataset:
        """Returns the digits with the drawn training images."""
        digits = super().load()
        drawn = np.random.RandomState(0).randint(len(digits.train), size=CLIENTS * EXAMPLES)
        train: Any = copy(digits.train)
        train.inputs, train.targets = train.inputs[drawn], train.targets[drawn]
        return replace(digits, train=train)


def experiment(width: int) -> Experiment:
    """Returns an experiment with all clients in every round, which computes `width` at once."""
    schedule: Any = {1: "scan", CLIENTS: "vmap"}.get(width, "chunk")
    return Experiment(
        model=MLPConfig(widths=WIDTHS),
        data=RedrawnDigits(name="digits", batch=BATCH),
        algorithm=FedAvg(
            partition=IID(num_clients=CLIENTS),
            clients_per_round=CLIENTS,
            schedule=schedule,
            width=width if schedule == "chunk" else None,
        ),
        optimizer=SGD(learning_rate=RATE, schedule="constant", clip=None),
        run=RunConfig(steps=1_000_000),
    )


class Ours:
    """A prepared run with its state and its batches."""

    def __init__(self, width: int):
        self.run_setup = prepare(experiment(width))
        self.training = self.run_setup.training
        with jax.set_mesh(self.run_setup.mesh):
            self.state = self.training.programs.init()
            self.step = self.training.compile()
        self.feed = self.training.feed(0)
        self.batch = next(self.feed)
        self.rounds = 0

    def parity(self, path: str) -> dict[str, float]:
        """Computes the first round, writes the problem to `path`, and returns the metrics."""
        start = self._arrays()
        metrics = self._step(self.batch)
        order = np.asarray(self.batch["order"])  # [clients, steps, batch]
        Problem(
            np.asarray(self.batch["inputs"]).reshape(-1, 64)[order],
            np.asarray(self.batch["targets"]).reshape(-1)[order],
            start,
            self._arrays(),
        ).save(path)
        return metrics

    def run(self, rounds: int) -> tuple[list[float], list[float]]:
        """Returns the seconds of whole rounds, from the selection of clients to the metrics."""
        return timed(lambda: self._step(next(self.feed)), rounds)

    def same_batch(self, rounds: int) -> tuple[list[float], list[float]]:
        """Returns the seconds of the compiled round, to compare with the handwritten sides."""
        return timed(lambda: self._step(self.batch), rounds)

    def host(self, rounds: int) -> tuple[list[float], list[float]]:
        """Returns the seconds in which the host selects clients, shuffles and reads their data."""

        def read() -> None:
            self.rounds += 1
            self.training.batches.rows(self.rounds, self.training.batch_layout.local_rows)

        return timed(read, rounds)

    def _step(self, batch: Any) -> dict[str, float]:
        self.state, metrics = self.step(self.state, batch)
        return {name: float(value) for name, value in jax.device_get(metrics).items()}

    def _arrays(self) -> list[np.ndarray]:
        parameters = self.state.parameters
        layers = [parameters["hidden"][f"layer_{i}"] for i in range(len(WIDTHS))]
        layers.append(parameters["output"])
        return [np.array(layer[name]) for layer in layers for name in ("kernel", "bias")]


if __name__ == "__main__":
    ours = Ours(int(sys.argv[1]))
    serve(
        {
            "experiment": lambda: ours.run_setup.experiment.to_json(),
            "parity": ours.parity,
            "run": ours.run,
            "same_batch": ours.same_batch,
            "host": ours.host,
        }
    )
