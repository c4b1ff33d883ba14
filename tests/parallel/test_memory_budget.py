"""A budget of memory gets the least remat whose compiled step fits."""

import re

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

import research
from research.errors import UserError
from research.parallel.compiling.memory_budget import level_within, planned_bytes
from tests.own_models.axes import Built, experiment_of
from tests.own_models.test_unequal_blocks import Network
from tests.small_devices import refuse_above

WEIGHTS = [(np.ones((4, 64), "f4"), np.ones((64, 4), "f4"))] * 16
X = np.ones((1024, 4), "f4")
HIDDEN_GB = 16 * 1024 * 64 * 4 / 1e9
"""The results of the widening matmuls of all layers."""


def loss(weights, x):
    for up, down in weights:
        x = jnp.tanh(x @ up) @ down
    return x.mean()


def within(memory_gb):
    sharded = research.shard(loss, WEIGHTS, X, mesh={"data": 1}, memory_gb=memory_gb)
    compiled = sharded.jit(sharded.value_and_grad).lower(WEIGHTS, X).compile()
    assert planned_bytes(compiled) <= 1e9 * memory_gb
    return repr(sharded)


@pytest.mark.parametrize(("copies", "remat"), [(4, None), (1.5, "dots"), (0.5, "deep_dots")])
def test_a_smaller_budget_recomputes_more(copies, remat):
    assert f"remat={remat!r}" in within(copies * HIDDEN_GB)


def test_a_budget_that_cannot_be_met_names_one_that_can():
    with pytest.raises(UserError, match="memory_gb is 1e-06") as error:
        within(1e-6)
    within(float(re.search(r"at least (\S+) GB", str(error.value))[1]))


def test_a_step_that_the_compiler_refuses_gets_more_remat(monkeypatch):
    refuse_above(monkeypatch, 1.5e9 * HIDDEN_GB)
    assert "remat='dots'" in within(memory_gb=1)


@pytest.mark.parametrize(("mesh", "tried"), [({"data": 1}, "any remat"), (None, "every plan")])
def test_a_step_that_the_compiler_always_refuses_gets_one_sentence(mesh, tried, monkeypatch):
    refuse_above(monkeypatch, 0)
    arguments = WEIGHTS[:1], X[:8]
    sharded = research.shard(loss, *arguments, mesh=mesh, memory_gb=1)
    with pytest.raises(UserError, match=rf"with {tried} \(XLA:TPU .* space hbm\.\): .*devices"):
        sharded.jit(sharded.value_and_grad)(*arguments)


def test_other_errors_of_the_compiler_end_the_search():
    def compiled(level):
        raise jax.errors.JaxRuntimeError("INTERNAL: a fault of XLA")

    with pytest.raises(jax.errors.JaxRuntimeError, match="INTERNAL"):
        level_within(1, compiled)


def deep_network(rngs):
    return Network((512,) * 12, nnx.List, rngs)


@pytest.mark.exhaustive
def test_a_run_stores_the_remat_of_its_budget():
    model = Built(deep_network)
    experiment = experiment_of(model, mesh=research.MeshConfig(data=1), optimizer=research.SGD())
    budget = 0.6 * research.inspect(experiment).memory.total / 1e9
    chosen = research.prepare(experiment.replace({"compute.memory_gb": budget})).experiment
    assert chosen.compute.remat is not None
    assert research.inspect(chosen).memory.total <= 1e9 * budget


@pytest.mark.exhaustive
def test_a_repeated_script_chooses_its_remat_again(tmp_path):
    model = Built(deep_network)
    experiment = experiment_of(model, mesh=research.MeshConfig(data=1), optimizer=research.SGD())
    whole = research.inspect(experiment).memory.total / 1e9
    for steps, share in (1, 2.0), (2, 0.6):
        budgeted = experiment.replace({"compute.memory_gb": share * whole})
        run = research.train(budgeted, steps=steps, directory=str(tmp_path), if_exists="resume")
        assert run.metrics["step"].max() == steps
        assert (run.experiment.compute.remat is None) == (share > 1)
