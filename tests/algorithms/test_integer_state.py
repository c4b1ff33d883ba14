"""Integers in a state stay exact, and seeds among them give each replica its own random numbers."""

from contextlib import nullcontext

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from research import SGD, Experiment, Stepper
from research.algorithms import FedAvg, LocalSGD
from research.data import IID
from research.errors import UserError
from research.methods.integer_means import as_summand, from_mean, mean_of_rows

X = np.ones((2, 64), "float32")
W = np.zeros(64, "float32")
SEED = np.array([826551505, 0], "uint32")  # float32 would make it 826551488
PLAIN = SGD(learning_rate=1.0, schedule="constant", clip=None)
ONE = {"data": 1}
TWO_MODELS = {
    "replicas": LocalSGD(replicas=2, period=1),
    "clients": FedAvg(partition=IID(2), clients_per_round=2),
}


def next_number(number):
    return number * np.uint32(1664525) + np.uint32(1013904223)


def like_keras(w, x, state):
    mask = jax.random.bernoulli(state["dropout"], 0.5, w.shape)
    seed = state["dropout"] + np.array([0, 1], "uint32")
    return -(x * w * mask).sum(1).mean(), {"dropout": seed, "pair": next_number(state["pair"])}


@pytest.mark.slow_cases("clients")
@pytest.mark.parametrize("family", TWO_MODELS)
def test_each_model_draws_its_own_mask_and_the_state_is_that_of_plain_jax(family):
    experiment = Experiment.from_loss(
        like_keras, W, X, state={"dropout": SEED, "pair": SEED}, mesh=ONE
    )
    experiment = experiment.replace(accept="uneven-examples")  # a client has half of a batch
    stepper = Stepper(experiment, algorithm=TWO_MODELS[family], optimizer=PLAIN)
    stepper.step()
    weights, state = stepper.trees()
    assert {*np.asarray(weights).tolist()} == {0, 0.5, 1}  # the mean of two different masks
    assert state["dropout"].tolist() == [826551505, 1]
    assert state["pair"].tolist() == next_number(SEED).tolist()


@pytest.mark.parametrize("has_key", [False, True])
def test_a_counter_that_is_the_only_seed_is_refused_for_replicas(has_key):
    def loss(w, x, state, key):
        own = jax.random.fold_in(key if has_key else jax.random.key(0), state["step"])
        return (x * w * jax.random.normal(own, x.shape)).mean(), {"step": state["step"] + 1}

    experiment = Experiment.from_loss(loss, W, X, state={"step": np.int32(0)}, mesh=ONE)
    Stepper(experiment)
    with nullcontext() if has_key else pytest.raises(UserError, match="`state.step` as a seed"):
        Stepper(experiment, algorithm=TWO_MODELS["replicas"])


@pytest.mark.parametrize("dtype", ["int8", "uint8", "int32", "uint32"])
def test_means_of_integers_are_those_of_python(dtype):
    limits, random = np.iinfo(dtype), np.random.default_rng(0)
    rows = random.integers(limits.min, limits.max, (7, 50), dtype, endpoint=True)
    exact = [sum(column) // 7 for column in rows.T.tolist()]
    assert jax.jit(mean_of_rows)(rows).tolist() == exact

    @jax.jit
    def weighted_mean(old, news, weights):
        summands = jax.vmap(as_summand, (None, 0))(old, news)
        return from_mean(old, jnp.tensordot(weights, summands, 1) / weights.sum())

    weights = random.uniform(1, 1000, 100).astype("float32")
    agreed = np.tile(rows[1], (100, 1))
    assert weighted_mean(rows[0], agreed, weights).tolist() == rows[1].tolist()
    counts = np.array([[1], [limits.max // 1024 * 4 + 5]], dtype)
    mean = weighted_mean(np.zeros(1, dtype), counts, np.array([3, 1], "float32"))
    assert mean.tolist() == [(3 + int(counts[1, 0])) // 4]


@pytest.mark.exhaustive
def test_replicas_of_a_keras_model_draw_their_own_dropout(monkeypatch):
    monkeypatch.setenv("KERAS_BACKEND", "jax")
    keras = pytest.importorskip("keras")
    dropout = keras.layers.Dropout(0.5, seed=826551505)
    dropout.build(X.shape)

    def loss(w, x, state):
        kept, state = dropout.stateless_call([], state, x, training=True)
        return -(kept * w).sum(1).mean() / 2, state

    state = [variable.value for variable in dropout.non_trainable_variables]
    experiment = Experiment.from_loss(loss, W, X, state=state, mesh=ONE)
    stepper = Stepper(experiment, algorithm=TWO_MODELS["replicas"], optimizer=optax.sgd(1.0))
    stepper.step()
    weights, [seed] = stepper.trees()
    assert {*np.asarray(weights).tolist()} == {0, 0.5, 1}
    assert seed.tolist() == loss(W, X, state)[1][0].tolist()
