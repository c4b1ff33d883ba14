"""`from_loss` and a `Stepper` take empty clients and empty samples.

The loss is ‖w - x‖²/2, so one step at the rate 1 moves the weights to the mean of its batch.
"""

from functools import partial

import jax.numpy as jnp
import numpy as np
import pytest

from research import SGD, Experiment, Stepper
from research.algorithms import DPSGD, ClientPrivacy, FedAvg
from research.errors import UserError

X = np.random.default_rng(0).normal(size=(8, 4)).astype("f4")
EMPTY = X[:0]
SETTINGS = {
    "optimizer": SGD(learning_rate=1.0, schedule="constant", clip=None),
    "mesh": {"data": 1},
    "batch": 4,
}
close = partial(np.testing.assert_allclose, atol=1e-5)  # float32, and numbers near 1


def distance(weights, x):
    return jnp.mean(jnp.sum((weights - x) ** 2, axis=1)) / 2


def experiment_of(examples=None, **settings):
    return Experiment.from_loss(distance, lambda _: jnp.zeros(4), examples, **SETTINGS, **settings)


def test_an_empty_client_takes_no_part_and_the_others_keep_their_numbers():
    clients = [EMPTY, X[:1], X[1:5]]
    validation = [EMPTY, EMPTY, X[5:]]
    stepper = Stepper(experiment_of(clients=clients, validation=validation, algorithm=FedAvg()))
    stepper.step()
    close(stepper.trees().parameters, X[:5].mean(0))
    close(stepper.evaluate()["loss"], distance(X[:5].mean(0), X[5:]))

    stepper.step([EMPTY, X[5:7], X[7:]])
    close(stepper.trees().parameters, X[5:].mean(0))
    stepper.step({2: X[:3], 1: X[3:4]})
    close(stepper.trees().parameters, X[:4].mean(0))
    with pytest.raises(UserError, match="needs clients with the numbers 1"):
        stepper.step({0: X[:1], 1: X[:1]})
    with pytest.raises(UserError, match="has 1 clients with examples, but is compiled for 2"):
        stepper.step({1: EMPTY, 2: X[:1]})


def test_a_private_round_takes_an_empty_client_and_an_empty_sample():
    privacy = ClientPrivacy(clip=9.0, noise_multiplier=0.5, epsilon=1e3, seed=0)
    algorithm = FedAvg(sampling="poisson", weighting="uniform", privacy=privacy)
    settings = {"algorithm": algorithm, "accept": "simulated-privacy"}
    experiment = experiment_of(clients=[X[:4], X[4:]], **settings)
    empty, single = Stepper(experiment), Stepper(experiment)  # both have the same noise
    empty.step({})
    single.step({0: EMPTY, 1: X[:1]})
    close(single.trees().parameters - empty.trees().parameters, X[0] / 2)


def test_some_client_must_have_examples():
    with pytest.raises(UserError, match="there are no examples in the data"):
        experiment_of(clients=[EMPTY, EMPTY])


def test_an_empty_sample_adds_only_the_noise():
    algorithm = DPSGD(noise_multiplier=4.0, microbatch=4, seed=0)
    experiment = experiment_of(X, algorithm=algorithm, accept="simulated-privacy")
    empty, without_gradient = Stepper(experiment), Stepper(experiment)
    assert np.isnan(empty.step(EMPTY)["loss"])
    without_gradient.step(0 * X[:1])
    assert empty.trees().parameters.all()
    close(empty.trees().parameters, without_gradient.trees().parameters)
