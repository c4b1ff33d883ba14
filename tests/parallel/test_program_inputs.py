"""Runs with other seeds and numbers share their programs, and keep the bits of constants."""

from dataclasses import dataclass

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import research
from research.algorithms import DiLoCo, FedAvg, LocalSGD, at, every
from research.algorithms.programs import EVALUATE, INIT
from research.data import IID
from research.parallel.compiling.collectives import collectives
from research.parallel.compiling.constants import run_with
from research.parallel.jaxprs.tracing import make_jaxpr

BASE = research.Experiment(
    model=research.LinearConfig(),
    data=research.ImagesConfig("digits", batch=8),
    # The rate equals 1 - β2, and the decay 1 - β1.
    optimizer=research.AdamW(learning_rate=0.001, weight_decay=0.1, warmup_steps=2),
    run=research.RunConfig(steps=6, seed=2**32 - 1),
    mesh=research.MeshConfig(data=2),
)
OTHER = {"seed": 1, "learning_rate": 0.02, "beta1": 0.8, "beta2": 0.9, "weight_decay": 0.3}
OUTER = {"outer_learning_rate": 0.5, "outer_momentum": 0.5}
DILOCO = BASE.replace(algorithm=DiLoCo(replicas=4, period=2), mesh={"replica": 2})
WITH_OUTER = DILOCO.replace(outer_optimizer=optax.adam)
OF_OUTER = {"algorithm.outer_optimizer.learning_rate": 0.1}


@pytest.mark.slow_cases("experiment1-change1", "experiment2-change2")
@pytest.mark.parametrize(
    ("experiment", "change"), [(BASE, OTHER), (DILOCO, OTHER | OUTER), (WITH_OUTER, OF_OUTER)]
)
def test_other_numbers_have_the_same_programs(experiment, change):
    texts = set()
    for each in (experiment.replace(change), experiment):
        training = research.prepare(each).training
        mesh = training.setup.mesh
        with jax.set_mesh(mesh):
            init = training.programs.shared(INIT, None)
            texts.add((init.as_text(), training.lowered_at(0).as_text()))
    assert len(texts) == 1
    with jax.set_mesh(mesh):
        steps = training.compile(), training.lower().compile()
        results = [(init.compile()(None),), (training.programs.init(),)]
        for _, batch in zip(range(6), training.feed(0), strict=False):
            results = [step(last[0], batch) for step, last in zip(steps, results, strict=True)]
            jax.tree.map(np.testing.assert_array_equal, *results)
    assert len({sum(c.total for c in collectives(s.as_text(), mesh.shape)) for s in steps}) == 1


def every_kind_of_body(rate):
    def function(x):
        x, rows = jax.lax.scan(lambda x, row: (rate * x + row, x * (1 - rate)), x, jnp.eye(2))
        x = jax.lax.while_loop(lambda x: x[0] < 20 * rate, lambda x: x + rate, x + rows[1])
        x = jax.lax.cond(x[0] > 0, lambda x: x * rate, lambda x: x, x)
        x = jax.grad(lambda x: jax.checkpoint(lambda x: jnp.sin(rate * x))(x).sum())(x)
        return jax.jit(lambda x: (x.astype("bfloat16") * rate).astype("float32"))(x) + 0.5

    return make_jaxpr(function)(jnp.ones(2))


def test_replacements_reach_loops_conditions_and_calls():
    """The program of one rate, with the constants of its twin, computes what the twin does."""
    program, twin = every_kind_of_body(0.5), every_kind_of_body(0.375)
    x = jnp.float32([1, 2])
    expected = jax.jit(jax.extend.core.jaxpr_as_fun(twin))(x)
    replaced = jax.jit(lambda x: run_with(lambda constant: constant.varied, program, twin, x))
    np.testing.assert_array_equal(replaced(x), expected)
    assert "differentiated=True" in str(replaced.trace(x).jaxpr)


@dataclass(frozen=True)
class Shrinking(LocalSGD):
    share: float = 0.25

    def rule(self, setup, replicas):
        kept = 1 - self.share  # a number of Python, computed before any trace

        def shrink(parameters, state, context):
            return jax.tree.map(lambda w: kept * w, parameters), state

        rule = super().rule(setup, replicas)
        return rule._replace(on_updates=at(every(2), shrink)) if self.share > 0 else rule


@dataclass(frozen=True)
class ShrinkingClients(FedAvg):
    share: float = 0.25

    def server_update(self, server, mean):
        return server.step(jax.tree.map(lambda d: (1 - self.share) * d, mean.delta))


@dataclass(frozen=True)
class Penalized:
    share: float = 0.25

    def __call__(self, weights, x, frozen):
        return jnp.mean((x @ weights["w"] - frozen["y"]) ** 2) + self.share * weights["w"].sum()


def with_loss(share):
    weights, frozen = {"w": np.ones(2, "f4")}, {"y": np.ones((), "f4")}
    x = np.random.default_rng(0).normal(size=(32, 2)).astype("f4")
    return research.Experiment.from_loss(
        Penalized(share), weights, x, frozen=frozen, mesh={"data": 2}, microbatches=2
    )


WITH_OWN_NUMBER = {
    "rule": lambda share: DILOCO.replace(algorithm=Shrinking(4, period=2, share=share)),
    "clients": lambda share: BASE.replace(
        algorithm=ShrinkingClients(IID(4), clients_per_round=2, local_steps=1, share=share)
    ),
    "loss": with_loss,
}


@pytest.mark.ci_cases("loss")
@pytest.mark.parametrize("name", WITH_OWN_NUMBER)
def test_other_numbers_of_a_user_have_the_same_programs(name):
    texts = set()
    for share in (0.5, 0.25):
        training = research.prepare(WITH_OWN_NUMBER[name](share)).training
        engine = training.engine
        with jax.set_mesh(training.setup.mesh):
            batch = next(training.evaluation_batches(training.data.validation))
            evaluation = training.programs.shared(EVALUATE, engine.abstract_state, batch)
            texts.add((training.lowered_at(0).as_text(), evaluation.as_text()))
    assert len(texts) == 1
    with jax.set_mesh(training.setup.mesh):
        results = []
        for step in (training.compile(), training.lower().compile()):
            state = training.programs.init()
            for _, rows in zip(range(2), training.feed(0), strict=False):
                state, _ = step(state, rows)
            results.append(state.parameters)
        # XLA may join a constant with its neighbors, which changes the rounding of float32.
        jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, 1e-5, 1e-7), *results)
        totals = training.call(EVALUATE)(state, batch)
        np.testing.assert_allclose(totals.loss, training.programs.evaluate(state, batch).loss, 1e-5)


def test_rounds_with_other_rates_have_the_same_program():
    server = research.Adam(learning_rate=0.01, schedule="constant")
    algorithm = FedAvg(IID(4), clients_per_round=2, local_steps=2, server_optimizer=server)
    experiment = BASE.replace(algorithm=algorithm, mesh={"data": 1})
    other = {"algorithm.server_optimizer.learning_rate": 0.1, "optimizer.learning_rate": 0.02}
    texts = set()
    for each in (experiment.replace(other), experiment):
        training = research.prepare(each).training
        with jax.set_mesh(training.setup.mesh):
            texts.add(training.lowered_at(0).as_text())
    assert len(texts) == 1
    with jax.set_mesh(training.setup.mesh):
        steps = training.compile(), training.lower().compile()
        results = [step(training.programs.init(), next(training.feed(0))) for step in steps]
    jax.tree.map(np.testing.assert_array_equal, *results)
