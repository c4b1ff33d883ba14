"""Clients keep their statistics of BatchNorm. The reference is a plain Flax loop."""

from dataclasses import dataclass, replace

import jax
import numpy as np
import optax
import pytest
from flax import nnx

pytest.importorskip("grpc", reason="gRPC is not installed: make setup EXTRA=federate")

import research
from research.algorithms import FedSGD
from research.data import Natural, read_rows
from research.errors import UserError
from research.runs.preparation.prepare import prepare
from tests.deployment.federation.running import NAMES
from tests.deployment.federation.test_equality import ROUNDS, deploy, run
from tests.engines import programs_of


class Normalized(nnx.Module):
    def __init__(self, rngs, inputs=3):
        self.hidden = nnx.Linear(inputs, 4, rngs=rngs)
        self.norm = nnx.BatchNorm(4, momentum=0.5, rngs=rngs)
        self.output = nnx.Linear(4, 2, rngs=rngs)

    def __call__(self, x):
        return self.output(self.norm(self.hidden(x) ** 2))


@dataclass(frozen=True)
class Model:
    inputs: int = 3

    def build(self, specification, rngs):
        return Normalized(rngs, self.inputs)


@nnx.jit
@nnx.grad
def gradient(module, inputs, labels):
    return optax.softmax_cross_entropy_with_integer_labels(module(inputs), labels).sum()


def experiment_of(tables, **changes):
    experiment = research.Experiment.load(tables.config)
    algorithm = research.algorithms.FedAvg(
        partition=Natural(), clients_per_round=4, local_statistics=True
    )
    data = replace(experiment.data, batch=64)  # one step with all examples of a client
    return replace(experiment, **{"model": Model(), "algorithm": algorithm, "data": data} | changes)


@pytest.mark.exhaustive
@pytest.mark.long
def test_each_client_has_the_statistics_of_a_plain_loop_and_sends_none(tables, tmp_path):
    simulated = prepare(
        experiment := experiment_of(tables), experiment.mesh.build(jax.devices()[:1])
    )
    engine, data = simulated.training.engine, simulated.data
    with jax.set_mesh(simulated.mesh):
        start = jax.device_get(programs_of(engine).init())
    state, _, _ = run(simulated.training, simulated.mesh)

    batches = [
        read_rows(data.train, np.flatnonzero(data.train_clients.owners == k)) for k in range(4)
    ]
    modules, parameters = [Normalized(nnx.Rngs(0)) for _ in batches], start.parameters
    for _ in range(ROUNDS):
        gradients = []
        for module, batch in zip(modules, batches, strict=True):
            nnx.update(module, parameters)
            gradients.append(nnx.to_pure_dict(gradient(module, batch["inputs"], batch["targets"])))
        step = 0.1 / len(data.train)
        parameters = jax.tree.map(lambda w, *g, s=step: w - s * sum(g), parameters, *gradients)
    means = np.stack([module.norm.mean[...] for module in modules])
    np.testing.assert_allclose(
        state.clients.statistics["norm"]["mean"], means, rtol=1e-4
    )  # float32
    assert not state.buffers["norm"]["mean"].any()

    training, sites, mesh = deploy(experiment, tables, NAMES, tmp_path)
    training.evaluate(run(training, mesh)[0], "test")
    assert not [name for message in sites.received for name in message.arrays if "buffers" in name]
    own = research.load(tmp_path / "federation/sites/west").module
    np.testing.assert_allclose(own.norm.mean[...], means[3], rtol=1e-4)


def test_a_model_without_statistics_is_refused(tables):
    algorithm = FedSGD(partition=Natural(), clients_per_round=4, local_statistics=True)
    experiment = experiment_of(tables, model=research.LinearConfig(), algorithm=algorithm)
    with pytest.raises(UserError, match="needs a model with BatchNorm"):
        prepare(experiment, experiment.mesh.build(jax.devices()[:1])).training.compile()
