"""PowerSGD (Vogels et al. 2019): bytes an epoch of ResNet-18, and accuracy by rank.

    research reproduce powersgd_2019

The bytes are those that the rule states for the real ResNet-18 and the paper's 16 workers. The
accuracies are of a LeNet on 4,500 images of CIFAR-10, learned by 4 replicas.
"""

from dataclasses import replace

from flax import nnx
from matplotlib.axes import Axes

from research.algorithms import GradientAveraging
from research.communication import Exchange, Mean, PowerSGD, Replicas
from research.experiment import (
    SGD,
    CNNConfig,
    Experiment,
    ImagesConfig,
    MeshConfig,
    ResNetConfig,
    RunConfig,
)
from research.models import Specification
from research.runs.plots.curves import draw_curves
from research.tools.reproduction.reproduce import Measurement, Reproduction, Results

EXCHANGES: dict[str, Exchange] = {"SGD": Mean()} | {
    f"rank {rank}": PowerSGD(rank) for rank in (1, 2, 4)
}
WORKERS, STEPS_PER_EPOCH = 16, 50_000 // (16 * 128)  # the paper's; the last, short batch is dropped


def variants(quick: bool) -> dict[str, Experiment]:
    """Returns an experiment for each way to average gradients."""
    steps = 20 if quick else 420  # 12 epochs of 4,500 images
    common = Experiment(
        model=CNNConfig(kind="lenet"),
        data=ImagesConfig(name="cifar10_5k", batch=128),
        optimizer=SGD(learning_rate=0.02, warmup_steps=steps // 10, momentum=0.9, clip=None),
        mesh=MeshConfig(replica=-1, data=1),
        run=RunConfig(
            steps=steps,
            log_every=steps // 4,
            evaluate_every=steps // (2 if quick else 12),
            checkpoint_every=0,
            tensorboard=False,
        ),
    )
    return {
        name: replace(common, algorithm=GradientAveraging(replicas=4, exchange=exchange))
        for name, exchange in EXCHANGES.items()
    }


def mebibytes_per_epoch(exchange: Exchange) -> float:
    """Returns the size of one worker's messages, as the paper counts it: before the all-reduce."""
    model = nnx.eval_shape(
        lambda: ResNetConfig().build(Specification((32, 32, 3), 10), nnx.Rngs(0))
    )
    parameters = nnx.to_pure_dict(nnx.state(model, nnx.Param))
    replicas = Replicas(WORKERS)
    messages = exchange.collective(replicas).messages(parameters, replicas)
    return STEPS_PER_EPOCH * sum(message.payload for message in messages) / 2**20


def stated_bytes(results: Results) -> list[Measurement]:
    """Returns the bytes that the algorithms state."""
    return [
        Measurement(f"data an epoch, {name}", mebibytes_per_epoch(exchange), "MiB")
        for name, exchange in EXCHANGES.items()
    ]


def measure(results: Results) -> list[Measurement]:
    """Returns the bytes that the algorithms state, and the accuracies of the runs."""
    rows = stated_bytes(results)
    accuracy = {name: 100 * results.test(name, "accuracy") for name in EXCHANGES}
    rows += [Measurement(f"test accuracy, {name}", accuracy[name], "%") for name in EXCHANGES]
    rows += [
        Measurement(f"accuracy below SGD's, {name}", accuracy["SGD"] - accuracy[name], "points")
        for name in EXCHANGES
        if name != "SGD"
    ]
    return rows


def draw(axes: Axes, results: Results) -> None:
    """Draws the accuracy over the bytes sent."""
    draw_curves(axes, results.curves("bytes_sent_total", "validation_accuracy"))
    axes.set_xscale("log")
    axes.set_xlabel("bytes sent by a replica")
    axes.set_ylabel("validation accuracy")


reproduction = Reproduction(
    variants,
    seeds=(0, 1, 2, 3, 4),
    measure=measure,
    draw=draw,
    cpu_devices=4,
    without_training=stated_bytes,
)
