"""Gossip (Assran et al. 2019, Lian et al. 2017): accuracy of SGP and D-PSGD beside all-reduce.

    research reproduce gossip_2019

Eight replicas learn MNIST by a LeNet: gradients averaged in every step, parameters mixed with two
neighbors on a ring (D-PSGD), or half of everything pushed to one peer (SGP).
"""

from dataclasses import replace

from matplotlib.axes import Axes
from matplotlib.ticker import PercentFormatter

from research.algorithms import DecentralizedSGD, GradientAveraging, GradientPush
from research.experiment import SGD, CNNConfig, Experiment, ImagesConfig, MeshConfig, RunConfig
from research.runs.plots.curves import draw_curves
from research.tools.reproduction.reproduce import Measurement, Reproduction, Results

ALGORITHMS = {
    "all-reduce": GradientAveraging(replicas=8),
    "D-PSGD": DecentralizedSGD(replicas=8, graph="ring"),
    "SGP": GradientPush(replicas=8),
}
GOSSIP = ("D-PSGD", "SGP")


def variants(quick: bool) -> dict[str, Experiment]:
    """Returns an experiment for each algorithm, with Nesterov momentum at every replica."""
    steps = 40 if quick else 860  # two epochs of 55,000 images
    common = Experiment(
        model=CNNConfig(kind="lenet"),
        data=ImagesConfig(name="mnist", batch=128),
        optimizer=SGD(
            learning_rate=0.05,
            warmup_steps=steps // 20,
            momentum=0.9,
            nesterov=True,
            clip=None,
        ),
        mesh=MeshConfig(replica=-1, data=1),
        run=RunConfig(
            steps=steps,
            log_every=steps // 4,
            evaluate_every=steps // (2 if quick else 20),
            evaluate_batches=2 if quick else 0,
            checkpoint_every=0,
            tensorboard=False,
        ),
    )
    return {name: replace(common, algorithm=each) for name, each in ALGORITHMS.items()}


def measure(results: Results) -> list[Measurement]:
    """Returns accuracies of the replicas' mean, the bytes sent, and the consensus distance."""
    accuracy = {name: 100 * results.test(name, "accuracy") for name in ALGORITHMS}
    apart = results.curves("step", "consensus_distance")
    sent = {name: results.last(name, "bytes_sent_total")[0] for name in ALGORITHMS}
    return [
        *(
            Measurement(
                f"accuracy below all-reduce's, {name}",
                accuracy["all-reduce"] - accuracy[name],
                "points",
            )
            for name in GOSSIP
        ),
        *(Measurement(f"test accuracy, {name}", accuracy[name], "%") for name in ALGORITHMS),
        *(
            Measurement(f"bytes beside all-reduce's, {name}", sent[name] / sent["all-reduce"], "×")
            for name in GOSSIP
        ),
        *(
            Measurement(
                f"largest consensus distance, {name}", [max(y) for _, y in apart[name]], "norm"
            )
            for name in GOSSIP
        ),
    ]


def draw(axes: Axes, results: Results) -> None:
    """Draws the error over the bytes sent."""
    curves = results.curves("bytes_sent_total", "validation_accuracy")
    draw_curves(
        axes,
        {
            name: [([x / 1e6 for x in sent], [1 - y for y in right]) for sent, right in seeds]
            for name, seeds in curves.items()
        },
    )
    axes.set_yscale("log")
    axes.yaxis.set_major_formatter(PercentFormatter(1.0))
    axes.set_xlabel("sent by a replica (MB)")
    axes.set_ylabel("validation error")


reproduction = Reproduction(variants, seeds=(0, 1, 2), measure=measure, draw=draw, cpu_devices=8)
