"""DiLoCo: an exchange every 50 steps beside one every step, equal tokens, on the source of Python.

    research reproduce diloco_2023

Douillard et al. 2023, arXiv:2311.08105. DiLoCo is `configs/python_diloco.py`; synchronous learning
is the same run with gradients averaged in every step and a peak rate of its own. Both were tuned
with seed 0, which is none of the seeds here.
"""

import math
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from research.algorithms import GradientAveraging
from research.experiment import Experiment
from research.runs.plots.curves import draw_curves
from research.runs.plots.picture import MUTED_COLOR
from research.tools.reproduction.reproduce import Measurement, Reproduction, Results

if TYPE_CHECKING:
    from matplotlib.axes import Axes

CONFIG = Path(__file__).parents[2] / "configs" / "python_diloco.py"
SYNCHRONOUS_RATE = 1.2e-2  # of 8, 12 and 18e-3 the best


def variants(quick: bool) -> Mapping[str, Experiment]:
    """Two ways to learn from the same batches by four replicas."""
    # The stored curves validate on all passages, also on those that repeat the training text.
    diloco = Experiment.load(CONFIG).replace({"data.source": "python_stdlib"})
    run = replace(diloco.run, sample_tokens=0, tensorboard=False, accept=("leaked-validation",))
    if quick:
        run = replace(run, steps=500, evaluate_every=100, evaluate_batches=50)
    diloco = replace(diloco, run=run)
    rate = replace(
        diloco.optimizer,
        learning_rate=SYNCHRONOUS_RATE,
        final_learning_rate=SYNCHRONOUS_RATE / 100,
    )
    every_step = GradientAveraging(replicas=4)
    return {
        "synchronous": replace(diloco, optimizer=rate, algorithm=every_step),
        "DiLoCo": diloco,
    }


def measure(results: Results) -> list[Measurement]:
    """Losses of the mean model on the whole validation split, and the bytes they cost."""
    synchronous = results.last("synchronous", "validation_loss")
    diloco = results.last("DiLoCo", "validation_loss")
    sent = [results.last(variant, "bytes_sent_total")[0] for variant in results.runs]
    return [
        Measurement("validation loss, synchronous", synchronous, "nats a byte"),
        Measurement("validation loss, DiLoCo", diloco, "nats a byte"),
        Measurement(
            "validation loss, DiLoCo above synchronous",
            100 * (diloco / synchronous - 1),
            "%",
        ),
        Measurement("bytes a replica sends, synchronous", sent[0] / 1e6, "MB"),
        Measurement("bytes a replica sends, DiLoCo", sent[1] / 1e6, "MB"),
        Measurement("bytes, synchronous over DiLoCo", sent[0] / sent[1], "times"),
    ]


def draw(axes: "Axes", results: Results) -> None:
    """Draws the validation loss of the mean model over the bytes sent."""
    draw_curves(axes, results.curves("bytes_sent_total", "validation_loss"))
    every_step, diloco = (
        (results.last(variant, "bytes_sent_total")[0], results.last(variant, "validation_loss"))
        for variant in ("synchronous", "DiLoCo")
    )
    axes.annotate(
        "",
        xy=(diloco[0], diloco[1].mean()),
        xytext=(every_step[0], every_step[1].mean()),
        arrowprops={"arrowstyle": "->", "color": MUTED_COLOR, "shrinkA": 6, "shrinkB": 6},
    )
    axes.text(
        math.sqrt(every_step[0] * diloco[0]),
        diloco[1].mean(),
        f"{every_step[0] / diloco[0]:.0f} times fewer bytes",
        ha="center",
        va="bottom",
    )
    axes.set_xscale("log")
    axes.set_xlabel("bytes sent by a replica")
    axes.set_ylabel("validation loss (nats per byte of text)")
    axes.legend(title="thin lines: single seeds", alignment="left")


reproduction = Reproduction(
    variants,
    seeds=(1, 2, 3),
    measure=measure,
    draw=draw,
    first_steps=110,  # with two outer steps
)
