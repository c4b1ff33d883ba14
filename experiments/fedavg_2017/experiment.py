"""FedAvg (McMahan et al. 2017): rounds to a target on MNIST, dealt out at random or by shards.

    research reproduce fedavg_2017

100 clients of 600 digits, of whom a tenth takes part in a round: one gradient of each (FedSGD), or
1 or 5 epochs in batches of 10, by the paper's 2NN or its CNN. What takes hours on a CPU is left out
there, and run where there is an accelerator.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from flax import nnx
from matplotlib.axes import Axes
from matplotlib.ticker import PercentFormatter

from research.algorithms import FedAvg, FedSGD
from research.data import IID, Dataset, LabeledArrays, Partition, Shards
from research.experiment import (
    SGD,
    CNNConfig,
    Experiment,
    ImagesConfig,
    MLPConfig,
    RunConfig,
)
from research.models import Specification
from research.runs.plots.curves import draw_curves
from research.tools.reproduction.reproduce import Measurement, Reproduction, Results, Run


@dataclass(frozen=True)
class LargeWeights:
    """The 2NN with other initial weights, which the paper leaves open."""

    deviation: float = 0.2
    """Deviation of a normal distribution that is then cut off at two deviations."""

    def build(self, specification: Specification, rngs: nnx.Rngs) -> nnx.Module:
        """Returns the network."""
        model = MLPConfig(widths=(200, 200)).build(specification, rngs)
        initializer = nnx.initializers.truncated_normal(self.deviation)
        for layer in (*model.hidden.values(), model.output):
            layer.kernel[...] = initializer(rngs.params(), layer.kernel.shape)
        return model


@dataclass(frozen=True)
class UnitPixels:
    """MNIST with pixels from 0 to 1, whose scale the paper leaves open too."""

    batch: int = 10

    def load(self) -> Dataset:
        """Returns all training images, and the test images for validation."""
        mnist: Any = STANDARDIZED.load()
        train, test = (
            LabeledArrays(s.inputs, s.targets, 0, 255) for s in (mnist.train, mnist.test)
        )
        return replace(mnist, train=train, validation=test, test=test, schema=None)


STANDARDIZED = ImagesConfig(name="mnist", batch=10, hold_out=False)
MODELS: dict[str, Any] = {
    "2NN": MLPConfig(widths=(200, 200)),
    "large weights": LargeWeights(),
    "CNN": CNNConfig("mcmahan"),
}
TARGETS = {"2NN": 0.97, "large weights": 0.97, "CNN": 0.99}  # test accuracy


class Way(NamedTuple):
    """A row of the paper's tables 1 and 2."""

    model: str
    partition: Partition
    epochs: int  # E; 0: FedSGD
    rate: float  # see the README
    rounds: int  # after which no one waits any longer
    hours: bool = False  # so long it takes on a CPU
    data: Any = STANDARDIZED


EQUAL, SHARDS = IID(num_clients=100), Shards(num_clients=100)
WAYS = {
    "2NN, E = 1, B = 10, IID": Way("2NN", EQUAL, 1, 0.1, 60),
    "2NN, E = 1, B = 10, shards": Way("2NN", SHARDS, 1, 0.1, 300),
    "2NN, FedSGD, IID": Way("2NN", EQUAL, 0, 0.464, 900),
    "2NN, FedSGD, shards": Way("2NN", SHARDS, 0, 0.2, 900),
    "CNN, E = 5, B = 10, IID": Way("CNN", EQUAL, 5, 0.03, 40),
    "CNN, E = 5, B = 10, shards": Way("CNN", SHARDS, 5, 0.1, 400, hours=True),
    "CNN, E = 1, B = 10, IID": Way("CNN", EQUAL, 1, 0.06, 80, hours=True),
    "CNN, E = 1, B = 10, shards": Way("CNN", SHARDS, 1, 0.1, 600, hours=True),
    "CNN, FedSGD, IID": Way("CNN", EQUAL, 0, 0.2, 1500, hours=True),
    "CNN, FedSGD, shards": Way("CNN", SHARDS, 0, 0.2, 1500, hours=True),
    "large weights, IID": Way("large weights", EQUAL, 1, 0.1, 120),
    "large weights, pixels 0 to 1, IID": Way(
        "large weights", EQUAL, 1, 0.1, 120, data=UnitPixels()
    ),
}
# Other choices of what the paper leaves open. Each gets a quarter more rounds than the paper's row.
WAYS |= {
    name: way._replace(hours=True, data=UnitPixels())
    for name, way in {
        "large weights, pixels 0 to 1, shards": Way("large weights", SHARDS, 1, 0.1, 830),
        "large weights, pixels 0 to 1, FedSGD, IID": Way("large weights", EQUAL, 0, 0.464, 1845),
        "large weights, pixels 0 to 1, FedSGD, shards": Way("large weights", SHARDS, 0, 0.2, 2245),
        "CNN, pixels 0 to 1, rate 0.1": Way("CNN", EQUAL, 5, 0.1, 25),
    }.items()
}
QUICK = {"2NN, E = 1, B = 10, IID": 20, "2NN, E = 1, B = 10, shards": 5}
"""Rounds of the quick form."""


def variants(quick: bool) -> dict[str, Experiment]:
    """The rows; the test images are looked at after every round, with FedSGD after every fifth."""

    def experiment(way: Way, rounds: int) -> Experiment:
        return Experiment(
            model=MODELS[way.model],
            data=way.data,
            algorithm=FedAvg(way.partition, local_epochs=way.epochs)
            if way.epochs
            else FedSGD(way.partition),
            optimizer=SGD(learning_rate=way.rate, schedule="constant", clip=None),
            run=RunConfig(
                steps=rounds,
                log_every=rounds,
                evaluate_every=1 if way.epochs else 5,
                checkpoint_every=5 if way.model == "CNN" else 100,
                tensorboard=False,
            ),
        )

    return {
        name: experiment(way, QUICK.get(name, 0) if quick else way.rounds)
        for name, way in WAYS.items()
        if not quick or name in QUICK
    }


def best_so_far(run: Run) -> tuple[list[float], list[float]]:
    """Rounds, and the best test accuracy up to each, as in the paper's §3."""
    looked = [record for record in run.records() if "validation_accuracy" in record]
    best: list[float] = []
    for record in looked:
        best.append(max([record["validation_accuracy"], *best[-1:]]))
    return [record["step"] for record in looked], best


def rounds_to(target: float, rounds: Sequence[float], best: Sequence[float]) -> float:
    """Where the curve crosses the target, linearly between its points; inf if it does not."""
    for here, (after, accuracy) in enumerate(zip(rounds, best, strict=True)):
        if accuracy >= target:
            if here == 0:
                return after
            before, lower = rounds[here - 1], best[here - 1]
            return before + (target - lower) / (accuracy - lower) * (after - before)
    return math.inf


def measure(results: Results) -> list[Measurement]:
    """Rounds to the target, or in how many it was not reached."""

    def measured(name: str, target: float) -> Measurement:
        what = f"{name}: rounds to {target:.0%}"
        curves = [best_so_far(run) for run in results.runs.get(name, ())]
        return Measurement(
            what,
            [rounds_to(target, *curve) for curve in curves],
            "rounds",
            limit=max((rounds[-1] for rounds, _ in curves), default=None),
        )

    return [measured(name, TARGETS[way.model]) for name, way in WAYS.items()]


def draw(axes: Axes, results: Results) -> None:
    """Error over rounds, the best so far."""
    curves = {
        name: [(x, [1 - right for right in y]) for x, y in map(best_so_far, some)]
        for name, some in results.runs.items()
        if some
    }
    draw_curves(axes, curves)
    for target in sorted(set(TARGETS.values())):
        axes.axhline(1 - target, color="gray", linewidth=0.8, linestyle="dashed")
    axes.set_xscale("log")
    axes.set_yscale("log")
    axes.yaxis.set_major_formatter(PercentFormatter(1.0, decimals=0))
    axes.set_xlabel("rounds")
    axes.set_ylabel("test error, the least so far")


reproduction = Reproduction(
    variants,
    seeds=(0, 1, 2),
    measure=measure,
    draw=draw,
    for_accelerators=[name for name, way in WAYS.items() if way.hours],
    may_diverge=True,  # at the best rate, FedSGD can diverge after it has reached the target
    client_examples={"*": 600},
    first_steps=2,
    # A round of FedAvg has up to 300 local steps. With another version of XLA, two rounds differ by
    # up to 1 %. FedSGD keeps the usual tolerance.
    curve_tolerances={name: 0.03 for name, way in WAYS.items() if way.epochs},
)
