"""DP-SGD (Abadi et al. 2016): MNIST at ε = 8, 2 and 0.5, and the same ε by three accountants.

    research reproduce dpsgd_2016

Trains an MLP within the paper's budgets, and a LeNet within those of TensorFlow Privacy's tutorial
and with the shortest of its settings. The ε of these settings, and of the paper's, is accounted by
RDP and by PLD.
"""

from typing import NamedTuple

from matplotlib.axes import Axes
from matplotlib.ticker import NullFormatter, PercentFormatter

from research.algorithms import DPSGD
from research.experiment import SGD, CNNConfig, Experiment, ImagesConfig, MLPConfig, RunConfig
from research.privacy import Event, pld_epsilon, rdp_epsilon
from research.runs.plots.curves import draw_curves
from research.tools.reproduction.reproduce import Measurement, Reproduction, Results

EXAMPLES, DELTA = 60_000, 1e-5


class Settings(NamedTuple):
    """Settings of one training."""

    model: MLPConfig | CNNConfig
    batch: int  # the paper: lot
    epochs: int
    learning_rate: float
    clip_norm: float


MLP, LENET = MLPConfig(widths=(128,), activation="tanh"), CNNConfig("lenet")
BATCH = 256
SHORTEST = Settings(LENET, BATCH, 15, 0.25, 1.5)
IN_TUTORIAL = Settings(LENET, 1024, 20, 2.0, 1.0)
BUDGETS = {
    8.0: Settings(MLP, 2048, 60, 40.0, 0.1),
    7.1: IN_TUTORIAL,
    3.01: IN_TUTORIAL,
    2.0: Settings(MLP, 2048, 40, 2.0, 1.0),
    0.5: Settings(MLP, 2048, 15, 1.0, 1.0),
}
"""Settings by ε. The README says how they were found."""
PAPER = {8.0: 97.0, 2.0: 95.0, 0.5: 90.0}
TUTORIAL = {7.1: 97.0, 3.01: 96.6, 1.19: 95.0}
"""Published accuracies (%) by ε, which was accounted with the methods of that time."""
TUTORIAL_EPOCHS = {1.3: 15, 1.1: 60, 0.7: 45}
"""Epochs of the tutorial, by noise σ."""
AS_IN_TUTORIAL = f"accuracy, σ = 1.3, 15 epochs of {BATCH}"


def variants(quick: bool) -> dict[str, Experiment]:
    """Returns an experiment for each budget, and one with settings of the tutorial.

    They train on all 60,000 digits, and validate on the test images.
    """

    def experiment(settings: Settings, epsilon: float, noise: float | None = None) -> Experiment:
        steps = 20 if quick else settings.epochs * EXAMPLES // settings.batch
        return Experiment(
            model=settings.model,
            data=ImagesConfig(name="mnist", batch=settings.batch, hold_out=False),
            algorithm=DPSGD(
                epsilon=epsilon,
                delta=DELTA,
                noise_multiplier=noise,
                clip_norm=settings.clip_norm,
                microbatch=4096 if settings.model is MLP else 32,
            ),
            optimizer=SGD(learning_rate=settings.learning_rate, schedule="constant", clip=None),
            run=RunConfig(
                steps=steps,
                log_every=steps // 10,
                evaluate_every=steps // 10,
                evaluate_batches=2 if quick else 0,
                checkpoint_every=0,
                tensorboard=False,
            ),
        )

    experiments = {
        variant(epsilon): experiment(settings, epsilon) for epsilon, settings in BUDGETS.items()
    }
    experiments[AS_IN_TUTORIAL] = experiment(SHORTEST, epsilon=1.19, noise=1.3)
    if quick:
        return {name: experiments[name] for name in (variant(2.0), AS_IN_TUTORIAL)}
    return experiments


def variant(epsilon: float) -> str:
    """Returns the name of the variant with this budget, and of its measurement."""
    return f"accuracy, ε = {epsilon:g}"


def measure(results: Results) -> list[Measurement]:
    """Returns the final test accuracies, and the ε of some settings by two accountants."""
    rows = []
    for name in variants(quick=False):
        rows.append(
            Measurement(
                name,
                100 * results.last(name, "validation_accuracy") if name in results.runs else (),
                "%",
            )
        )
    return rows + accounted(results)


def accounted(results: Results) -> list[Measurement]:
    """Returns the ε of some settings by two accountants."""
    rows = []
    mechanisms = {
        f"q = 0.01, σ = 4, {epochs} epochs": (0.01, 4.0, 100 * epochs) for epochs in (100, 400)
    }
    for noise, epochs in TUTORIAL_EPOCHS.items():
        name = f"σ = {noise:g}, {epochs} epochs of {BATCH}"
        mechanisms[name] = (BATCH / EXAMPLES, noise, epochs * EXAMPLES // BATCH)
    for name, (probability, noise, steps) in mechanisms.items():
        spent = [(Event(noise, probability), steps)]
        for accountant, epsilon in (("RDP", rdp_epsilon), ("PLD", pld_epsilon)):
            label = f"ε by {accountant}, {name}"
            rows.append(Measurement(label, epsilon(spent, DELTA), "", holds="at most"))
    return rows


def draw(axes: Axes, results: Results) -> None:
    """Draws the test error over the ε spent, with the published errors."""
    curves = results.curves("epsilon", "validation_accuracy")
    shown = {
        name.removeprefix("accuracy, "): [(x, [1 - right for right in y]) for x, y in seeds]
        for name, seeds in curves.items()
    }
    draw_curves(axes, shown)
    for accuracies, marker, source in (
        (PAPER, "ko", "the paper"),
        (TUTORIAL, "k^", "the tutorial"),
    ):
        errors = [1 - accuracy / 100 for accuracy in accuracies.values()]
        axes.plot(list(accuracies), errors, marker, markersize=4, label=source)
    axes.set_xscale("log")
    axes.set_xticks([0.2, 0.5, 1, 2, 4, 8], labels=["0.2", "0.5", "1", "2", "4", "8"])
    axes.xaxis.set_minor_formatter(NullFormatter())
    axes.set_yscale("log")
    axes.yaxis.set_major_formatter(PercentFormatter(1.0, decimals=0))
    axes.yaxis.set_minor_formatter(PercentFormatter(1.0, decimals=0))
    axes.set_xlabel(f"ε spent, at δ = {DELTA:g}")
    axes.set_ylabel("test error")
    axes.legend()


reproduction = Reproduction(
    variants, seeds=(0, 1), measure=measure, draw=draw, without_training=accounted
)
