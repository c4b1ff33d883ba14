"""Parameters with a rate factor of 0 are in no message, and results are as if they were."""

import jax
import numpy as np
import pytest

import research
from research.aggregation import Median
from research.algorithms import AsyncSGD, DiLoCo, FedAvg, Scaffold, StreamingDiLoCo
from research.data import IID

HEAD = 4 * (7 * 10 + 10)
"""Bytes of the layer that trains."""
BASE = research.Experiment(
    model=research.MLPConfig(widths=(7,)),
    data=research.ImagesConfig(name="digits", batch=8),
    optimizer=research.SGD(0.1, "constant", clip=None, rate_factors={"hidden": 0}),
    mesh=research.MeshConfig(replica=2, data=1),
)
CLIENTS = {"partition": IID(num_clients=4), "clients_per_round": 4, "local_steps": 1}


def training_of(algorithm, **settings):
    return research.prepare(BASE.replace(algorithm=algorithm, **settings)).training


def stated_bytes(training):
    with jax.set_mesh(training.setup.mesh):
        return training.engine.extra_metrics(1, training.programs.init())["bytes_sent"]


@pytest.mark.ci_cases("mean")
@pytest.mark.parametrize(
    ("algorithm", "heads"),
    [
        (DiLoCo(period=1), 1),  # 2·(n-1)/n
        (FedAvg(**CLIENTS), 4 * 2),  # down and up
        (FedAvg(**CLIENTS, weighting="uniform", aggregate=(Median(),)), 4 * 2),
    ],
    ids=["diloco", "mean", "median"],
)
def test_no_collective_has_a_frozen_matrix(algorithm, heads):
    training = training_of(algorithm)
    assert stated_bytes(training) == heads * HEAD
    with jax.set_mesh(training.setup.mesh):
        training.compile()
        lines = training.program_text().splitlines()
    collectives = "".join(x for x in lines if " all-reduce(" in x or " all-gather(" in x)
    assert "7,10]" in collectives
    assert "64,7]" not in collectives


def test_workers_and_control_variates_count_what_trains():
    assert stated_bytes(training_of(AsyncSGD(workers=2))) == 2 * HEAD
    assert stated_bytes(training_of(Scaffold(**CLIENTS))) == 4 * 4 * HEAD


@pytest.mark.exhaustive
def test_results_are_as_if_frozen_parameters_were_sent(monkeypatch):
    """One of the two fragments is frozen whole."""
    experiment = BASE.replace(algorithm=StreamingDiLoCo(period=2))
    with monkeypatch.context() as patch:
        patch.setattr(StreamingDiLoCo, "_sends_everything", lambda self: True)
        sending_all = research.Stepper(experiment)
    steppers = sending_all, research.Stepper(experiment)
    for stepper in 4 * steppers:
        stepper.step()
    assert [len(jax.tree.leaves(s.state.replicas.exchange.start)) for s in steppers] == [4, 2]
    for name, expected in steppers[0].parameters().items():
        np.testing.assert_allclose(steppers[1].parameters()[name], expected, atol=1e-7)  # rounding


def shrink(module, context):
    module.output.kernel[...] *= 0.5


def test_what_after_step_changes_is_sent():
    training = training_of(DiLoCo(), after_step=shrink, rate_factors={"output": 0})
    frozen = training.engine.single.sent.frozen
    assert [*map(jax.tree_util.keystr, frozen)] == ["['output']['bias']"]
