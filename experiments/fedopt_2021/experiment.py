"""FedOpt (Reddi et al. 2021): server optimizers on Shakespeare by role.

    research reproduce fedopt_2021

1,117 roles, of whom 10 take part in a round, learn one epoch each by SGD to tell the next
character; the server averages what they did (FedAvg), with momentum (FedAvgM), or takes it for the
gradient of Adagrad, Adam or Yogi. The rates, Adam and Yogi are those of the authors.
"""

from pathlib import Path
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.ticker import PercentFormatter

from research.algorithms import FedAvg
from research.base.user_code.modules import load_file
from research.data import Natural
from research.experiment import (
    SGD,
    Adagrad,
    Experiment,
    LSTMConfig,
    Optimizer,
    RunConfig,
    TextConfig,
)
from research.runs.plots.curves import draw_curves
from research.tools.reproduction.reproduce import Measurement, Reproduction, Results, Run

servers = load_file(Path(__file__).with_name("servers.py"))

ROUNDS = 150
EVERY = 10  # rounds the held-out speeches are looked at
LAST = 3  # looks, over which accuracies are averaged


CONSTANT: dict[str, Any] = {"schedule": "constant", "clip": None}
SERVERS: dict[str, Optimizer] = {
    "FedAvg": SGD(1.0, **CONSTANT),
    "FedAvgM": SGD(10**-0.5, momentum=0.9, **CONSTANT),
    "FedAdagrad": Adagrad(10**-0.5, epsilon=0.1, initial_accumulator=0.0, **CONSTANT),
    "FedAdam": servers.FedAdam(0.01, epsilon=1e-3, **CONSTANT),
    "FedYogi": servers.FedYogi(0.01, epsilon=1e-3, **CONSTANT),
}


def variants(quick: bool) -> dict[str, Experiment]:
    """One for each server."""

    def experiment(optimizer: Optimizer) -> Experiment:
        rounds = 2 if quick else ROUNDS
        return Experiment(
            model=LSTMConfig(layers=2, width=64, embedding=8),
            data=TextConfig(
                source="shakespeare_by_role",
                tokenizer="character",
                context=80,
                batch=4,
                validation_fraction=0.2,
            ),
            algorithm=FedAvg(partition=Natural(), server_optimizer=optimizer),
            optimizer=SGD(learning_rate=1.0, schedule="constant", clip=None),
            run=RunConfig(
                steps=rounds,
                log_every=rounds,
                evaluate_every=rounds if quick else EVERY,
                evaluate_batches=1 if quick else 4,  # of 22
                checkpoint_every=0,
                sample_tokens=0,
                tensorboard=False,
            ),
        )

    some = ("FedAvg", "FedYogi") if quick else SERVERS
    return {name: experiment(SERVERS[name]) for name in some}


def last_accuracies(run: Run) -> float:
    """Of the next character, in % of the held-out ones, in the mean of the last looks."""
    looked = [record for record in run.records() if "validation_accuracy" in record]
    return 100 * float(np.mean([record["validation_accuracy"] for record in looked[-LAST:]]))


def measure(results: Results) -> list[Measurement]:
    """Accuracy of each server, and how far above FedAvg's it is."""
    accuracies = {
        name: [last_accuracies(run) for run in some] for name, some in results.runs.items()
    }
    plain = accuracies["FedAvg"]
    above = {
        name: [ours - theirs for ours, theirs in zip(some, plain, strict=True)]
        for name, some in accuracies.items()
        if name != "FedAvg"
    }
    return [
        *(Measurement(f"{name}: accuracy", some, "%") for name, some in accuracies.items()),
        *(Measurement(f"{name}: above FedAvg", some, "points") for name, some in above.items()),
    ]


def draw(axes: Axes, results: Results) -> None:
    """Accuracy over rounds."""
    draw_curves(axes, results.curves("step", "validation_accuracy"))
    axes.yaxis.set_major_formatter(PercentFormatter(1.0, decimals=0))
    axes.set_xlabel("rounds")
    axes.set_ylabel("accuracy of the next character")


reproduction = Reproduction(variants, seeds=(0,), measure=measure, draw=draw, first_steps=3)
