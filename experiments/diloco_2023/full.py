"""DiLoCo with its paper's model and data: 150 M parameters on C4, 8 replicas, H = 500.

research tokenize hf:allenai/c4:en --tokenizer google-t5/t5-base --to data/c4
research reproduce diloco_2023 --full

The model is that of the paper's table 1, and the optimizers are those of its table 5. Both variants
first pretrain for 24,000 steps with the batch of one replica, and then warm up again.
"""

from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import optax

from research.algorithms import DiLoCo, GradientAveraging, Setup, Training
from research.data import Batches, Dataset
from research.errors import UserError
from research.experiment import (
    AdamW,
    Experiment,
    MeshConfig,
    RunConfig,
    TokensConfig,
    TransformerConfig,
)
from research.models import Specification
from research.tools.reproduction.definition import paper_setting
from research.tools.reproduction.reproduce import Measurement, Results

REPLICAS, VOCABULARY = 8, 32_128  # T5's tokenizer has 32,100 tokens
PRETRAINING = 24_000  # steps
TOLERANCE = 0.5
"""Percent of the loss. It is below the paper's difference, so only its sign agrees."""


@dataclass(frozen=True)
class C4(TokensConfig):
    """The tokens of C4, whose shapes are known before it is downloaded."""

    def specification(self) -> Specification:
        """Returns the shapes, without reading the tokens."""
        return Specification((self.context,), VOCABULARY)

    def load(self) -> Dataset:
        """Returns the tokens. Raises UserError if they have not been written."""
        if not Path(self.sources[0]).is_dir():
            raise UserError(
                f"the tokens of C4 (https://huggingface.co/datasets/allenai/c4) are not in "
                f"{self.sources[0]}: run `research tokenize hf:allenai/c4:en --tokenizer "
                f"google-t5/t5-base --to {self.sources[0]}`, which needs about 1.5 TB of disk"
            )
        return super().load()


class PretrainingBatches(Batches):
    """Batches that repeat the sequences of one replica, until the pretraining ends.

    So their mean gradient is that of one replica's batch.
    """

    def rows(self, step: int, rows: Any) -> Any:
        different = self.batch // REPLICAS if step < PRETRAINING else self.batch
        return super().rows(step, np.asarray(rows) % different)


def with_pretraining(training: Training) -> Training:
    """Returns `training`, which now has `PretrainingBatches`."""
    setup = training.setup
    training.batches = PretrainingBatches(setup.data.train, setup.batch_size, setup.seed)
    return training


@dataclass(frozen=True)
class PretrainedAveraging(GradientAveraging):
    """The paper's baseline with 8 times the batch after the pretraining."""

    def build(self, setup: Setup) -> Training:
        return with_pretraining(super().build(setup))


@dataclass(frozen=True)
class PretrainedDiLoCo(DiLoCo):
    """DiLoCo after the same pretraining."""

    def build(self, setup: Setup) -> Training:
        return with_pretraining(super().build(setup))


@dataclass(frozen=True)
class RestartedAdamW(AdamW):
    """AdamW whose schedule begins again after the pretraining, for the remaining steps."""

    def learning_rate_schedule(self, steps: int) -> optax.Schedule:
        remaining = replace(self, decay_steps=max(steps - PRETRAINING, 1))
        schedules = [AdamW.learning_rate_schedule(each, steps) for each in (self, remaining)]
        return optax.join_schedules(schedules, [PRETRAINING])


ALGORITHMS = {
    "synchronous": PretrainedAveraging(REPLICAS),
    "DiLoCo": PretrainedDiLoCo(REPLICAS, period=500, first_local_step=PRETRAINING),
}
VARIANTS = {
    name: Experiment(
        model=TransformerConfig(
            layers=12,
            width=896,
            heads=16,
            head_dim=64,
            vocabulary_size=VOCABULARY,
            dtype="bfloat16",
        ),
        data=C4(("data/c4",), context=1024, batch=REPLICAS * 512, validation_fraction=0.001),
        algorithm=algorithm,
        optimizer=RestartedAdamW(4e-4, warmup_steps=1000, weight_decay=0.1, microbatches=32),
        mesh=MeshConfig(replica=-1, data=1),
        run=RunConfig(steps=88_000, log_every=100, evaluate_every=2000, evaluate_batches=4),
    )
    for name, algorithm in ALGORITHMS.items()
}


def measure(results: Results) -> list[Measurement]:
    """Returns the final losses, and how far DiLoCo's lies above the synchronous one."""
    losses = {
        name: [run.mean_of_last("validation_loss", 1) for run in runs]
        for name, runs in results.runs.items()
    }
    lost = {name: results.diverged(name) for name in losses}
    above = [100 * (ours / base - 1) for base, ours in zip(*losses.values(), strict=False)]
    either = np.union1d(*lost.values()).astype(int).tolist() if above else []
    return [
        *(
            Measurement(f"validation loss, {n}", losses[n], "nats", diverged=lost[n])
            for n in losses
        ),
        Measurement(
            "validation loss, DiLoCo above synchronous", above, "%", TOLERANCE, diverged=either
        ),
    ]


reproduction = paper_setting(VARIANTS, measure, "validation_loss")
