"""An evaluation gives the same sums in any number of parts, and fits where training fits."""

from dataclasses import replace

import jax
import numpy as np
import pytest
from flax import nnx

from research import SGD, MeshConfig, TransformerConfig
from research.algorithms import DPSGD, AsyncSGD, DeepEnsemble, DiLoCo, FedAvg, Synchronous
from research.data import IID

TEXT = np.random.default_rng(0).integers(0, 2000, (40, 33))
TOKENS = TEXT[:, :-1], TEXT[:, 1:]
MODEL = TransformerConfig(layers=1, width=8, heads=2, max_logits=40_000)
FAMILIES = {
    "synchronous": Synchronous(),
    "replicated": DiLoCo(replicas=4),
    "asynchronous": AsyncSGD(),
    "federated": FedAvg(IID(num_clients=2), clients_per_round=2),
    "private": DPSGD(noise_multiplier=2.0, microbatch=2),
    "ensemble": DeepEnsemble(members=2),
}


@pytest.mark.exhaustive
@pytest.mark.parametrize("family", FAMILIES)
def test_an_evaluation_needs_no_more_memory_than_a_step(family, fit):
    optimizer = SGD(microbatches=1 if family == "private" else 2)
    run = fit(MODEL, TOKENS, batch=16, steps=0, algorithm=FAMILIES[family], optimizer=optimizer)
    training, engine = run.training, run.training.engine

    def memory(lowered):
        return lowered.compile().memory_analysis().temp_size_in_bytes

    with jax.set_mesh(run.setup.mesh):
        batch = next(training.evaluation_batches(run.setup.data.validation))
        evaluate = training.programs.of("totals" if engine.is_ensemble else "totals_of_each")
        assert memory(evaluate.lower(engine.abstract_state, batch)) <= memory(training.lower())


@pytest.mark.exhaustive
@pytest.mark.parametrize("mesh", [MeshConfig(), MeshConfig(data=2, context=2, tensor=2)], ids=str)
def test_chunks_give_the_sums_of_each_example(mesh, fit):
    def sums(model):
        run = fit(model, TOKENS, steps=0, mesh=mesh)
        with jax.set_mesh(run.setup.mesh):
            state = run.training.programs.init()
            return run.training.sums_of_examples(state, run.setup.data.validation)[0]

    chunked, whole = sums(MODEL), sums(replace(MODEL, max_logits=10**9))
    for name, expected in whole.items():
        assert chunked[name] == pytest.approx(expected, rel=1e-5)


def test_a_limit_counts_whole_batches(fit):
    run = fit(MODEL, TOKENS, batch=8, steps=0, optimizer=SGD(microbatches=4))
    batches = list(run.training.evaluation_batches(run.setup.data.validation, limit=2))
    assert [len(batch["inputs"]) for batch in batches] == [2] * 8


@pytest.mark.ci_cases("replicated")
@pytest.mark.parametrize("family", ["replicated", "federated", "ensemble"])
def test_a_family_predicts_with_the_moving_average_of_its_weights(family, fit):
    inputs = np.random.default_rng(0).normal(size=(16, 2)).astype(np.float32)
    optimizer = SGD(learning_rate=0.1, schedule="constant", average_decay=0.5)
    first, second = (
        fit(
            lambda rngs: nnx.Linear(2, 2, use_bias=False, rngs=rngs),
            (inputs, inputs),
            steps=steps,
            algorithm=FAMILIES[family],
            optimizer=optimizer,
        )
        for steps in (1, 2)
    )
    average = (0.5 * first.parameters["kernel"] + second.parameters["kernel"]) / 1.5
    errors = inputs @ average.reshape(-1, 2, 2).mean(axis=0) - inputs
    assert second.evaluate()["loss"] == pytest.approx(np.mean(errors**2), rel=1e-5)
