"""A worker that trains with our code: the compiled step of an experiment, with its data.

    python -m harness.reigen_worker '{"experiment": <Experiment.to_json()>}'

Its functions:

    parity    returns the losses of a few steps, and writes weights and data for the other side
    run       measures steps
"""

import json
import sys
from typing import Any

import jax
import numpy as np

from harness.workers import serve, timed
from research.experiment import Experiment
from research.runs.preparation.prepare import prepare


class ReigenTraining:
    """The training of an experiment, with its state and batches."""

    def __init__(self, settings: dict[str, Any]):
        self.experiment = Experiment.from_json(settings["experiment"])

    def parity(self, path: str, steps: int) -> list[float]:
        """Returns the losses of the first `steps` steps, each before its update.

        Writes the initial weights, the batches and learning rates of these steps, and the training
        tokens to `path` (npz).
        """
        setup = prepare(self.experiment)
        training = setup.training
        with jax.set_mesh(setup.mesh):
            self.state = training.programs.init()
            self.step = training.compile()
        parameters = jax.device_get(self.state.parameters)
        local_rows = training.batch_layout.local_rows
        rows = [training.batches.rows(step, local_rows) for step in range(steps)]
        schedule = self.experiment.optimizer.learning_rate_schedule(self.experiment.run.steps)
        np.savez(
            path,
            inputs=np.stack([batch["inputs"] for batch in rows]),
            targets=np.stack([batch["targets"] for batch in rows]),
            tokens=np.asarray(setup.data.train.tokens, np.uint16),
            learning_rates=np.array([float(schedule(step)) for step in range(steps)]),
            **{f"parameters.{name}": array for name, array in _dotted(parameters)},
        )
        self.feed = training.feed(0)
        return [self._one_step()["loss"] for _ in range(steps)]

    def run(self, steps: int) -> tuple[list[float], list[float]]:
        """Returns wall and CPU seconds of each step, with its batch and reading its metrics."""
        return timed(self._one_step, steps)

    def _one_step(self) -> dict[str, float]:
        self.state, metrics = self.step(self.state, next(self.feed))
        return {name: float(value) for name, value in jax.device_get(metrics).items()}


def _dotted(tree: Any) -> list[tuple[str, np.ndarray]]:
    return [
        (".".join(key.key for key in path), np.asarray(leaf))
        for path, leaf in jax.tree_util.tree_leaves_with_path(tree)
    ]


if __name__ == "__main__":
    training = ReigenTraining(json.loads(sys.argv[1]))
    serve({"parity": training.parity, "run": training.run})
