"""Runs federated rounds with a part of the clients, and prints the memory of the process.

    python -m harness.population ALGORITHM STORAGE CLIENTS CLIENTS_PER_ROUND ROUNDS

The output is JSON: the `peak` of resident memory (bytes), the memory `before` the state is created,
the `table_bytes` of the clients' state, and the median `seconds` of a round without the first one.
"""

import json
import resource
import statistics
import sys
import time
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import jax
import numpy as np

from harness.federated import BATCH, WIDTHS
from research.algorithms import ALGORITHMS
from research.data import IID
from research.data.dataset import Dataset
from research.experiment import SGD, Experiment, ImagesConfig, MLPConfig
from research.runs.preparation.prepare import prepare

EXAMPLES = 6
"""Number of examples of a client."""


@dataclass(frozen=True)
class ManyDigits(ImagesConfig):
    """The digits, with `total` training images that are drawn with replacement."""

    total: int = 0

    def load(self) -> Dataset:
        """Returns the digits with the drawn training images."""
        digits = super().load()
        drawn = np.random.RandomState(0).randint(len(digits.train), size=self.total)
        train: Any = digits.train
        train.inputs, train.targets = train.inputs[drawn], train.targets[drawn]
        return replace(digits, train=train)


def main() -> None:
    """Runs the rounds of the command line."""
    name, storage = sys.argv[1:3]
    clients, clients_per_round, rounds = map(int, sys.argv[3:])
    algorithm: Any = ALGORITHMS[name]
    experiment = Experiment(
        model=MLPConfig(widths=WIDTHS),
        data=ManyDigits(batch=BATCH, total=clients * EXAMPLES),
        algorithm=algorithm(
            partition=IID(num_clients=clients),
            clients_per_round=clients_per_round,
            client_storage=storage,
        ),
        optimizer=SGD(learning_rate=0.05, schedule="constant", clip=None),
    )
    run = prepare(experiment)
    training = run.training
    with jax.set_mesh(run.mesh):
        step = training.compile()
        before = resident()
        state: Any = training.programs.init()
        feed = training.feed(0)
        seconds = []
        for _ in range(rounds):
            began = time.perf_counter()
            state, metrics = step(state, next(feed))
            float(metrics["loss"])
            seconds.append(time.perf_counter() - began)
        measured = {
            "peak": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024,
            "before": before,
            "table_bytes": sum(leaf.nbytes for leaf in jax.tree.leaves(state.clients)),
            "seconds": statistics.median(seconds[1:]),
        }
    print(json.dumps(measured))


def resident() -> int:
    """Returns the memory that this process has now (bytes)."""
    pages = int(Path("/proc/self/statm").read_text().split()[1])
    return pages * resource.getpagesize()


if __name__ == "__main__":
    main()
