"""Runs a user's module on arrays, without a run folder."""

from dataclasses import dataclass
from typing import Any

import jax
import pytest

from research import SGD, ArraysConfig, Experiment, MeshConfig, RunConfig
from research.runs.preparation.prepare import prepare


@dataclass(frozen=True)
class Built:
    function: Any

    def build(self, specification, rngs):
        return self.function(rngs)


class Fit:
    """Takes `steps` steps of plain SGD. `build(rngs)` returns the module."""

    def __init__(self, build, train, validation=None, batch=8, steps=1, mesh=None, **parts):
        parts.setdefault("optimizer", SGD(learning_rate=1.0, schedule="constant", clip=None))
        mesh = mesh or MeshConfig()
        data = ArraysConfig(train, validation or train, batch=batch)
        model = Built(build) if callable(build) else build
        experiment = Experiment(model, data, run=RunConfig(steps=10), mesh=mesh, **parts)
        self.setup = prepare(experiment, mesh.build(jax.devices()[: mesh.named_devices]))
        self.training = self.setup.training
        self.single, self.losses, self.metrics = self.training.engine.single, [], []
        if not steps:
            return
        with jax.set_mesh(self.setup.mesh):
            self.state, feed = self.training.programs.init(), self.training.feed(0)
            self.initial = jax.device_get(self.state)
            for _ in range(steps):
                self.state, metrics = self.training.compile()(self.state, next(feed))
                self.losses.append(float(metrics["loss"]))
                self.metrics.append(jax.device_get(metrics))
            feed.close()

    @property
    def parameters(self):
        return jax.device_get(self.state.parameters)

    def evaluate(self):
        with jax.set_mesh(self.setup.mesh):
            return self.training.evaluate(self.state, "validation")


@pytest.fixture
def fit():
    return Fit
