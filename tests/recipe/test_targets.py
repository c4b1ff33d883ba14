"""Which targets count, and how much: ignored labels, weights, and losses of users."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

from research import SGD, CrossEntropy, MeshConfig, MLPConfig
from research.algorithms import DPSGD, BackupWorkers, DeepEnsemble, FedAvg, Synchronous
from research.data import IID, Natural
from research.errors import UserError
from research.recipe.findings import findings
from tests.engines import programs_of

X = np.random.default_rng(0).normal(size=(200, 4)).astype(np.float32)
Y = np.arange(200) % 3


def linear(rngs):
    return nnx.Linear(4, 3, rngs=rngs)


def losses_of(parameters, inputs, labels):
    logits = inputs @ parameters["kernel"] + parameters["bias"]
    return np.asarray(optax.softmax_cross_entropy_with_integer_labels(logits, labels))


@pytest.mark.exhaustive
@pytest.mark.parametrize(("label", "loss"), [(-100, None), (-1, None), (-2, CrossEntropy(-2))])
def test_nearly_all_labels_may_be_ignored(label, loss, fit):
    run = fit(linear, (X, np.where(np.arange(200) < 3, Y, label)), steps=5, loss=loss)
    assert 0.0 in run.losses and np.isfinite(run.losses).all()  # a batch without targets
    expected = losses_of(run.parameters, X[:3], Y[:3]).mean()
    assert run.evaluate()["loss"] == pytest.approx(expected, rel=1e-5)
    assert findings(run.single)["loss"] == f"targets with the label {label} do not count"


def test_a_single_wrong_label_is_refused_before_training(fit):
    with pytest.raises(UserError, match=r"has the class -2, .* --loss.ignore -2"):
        fit(linear, (X, np.where(np.arange(200) == 2, -2, Y)), steps=0)


def test_labels_of_only_minus_one_and_one_are_not_half_ignored(fit):
    with pytest.raises(UserError, match="has the class -1"):
        fit(linear, (X, np.where(Y > 0, 1, -1)), steps=0)


def test_both_usual_marks_may_be_in_the_same_data(fit):
    run = fit(linear, (X, np.select([np.arange(200) < 9, Y == 0], [Y, -1], -100)))
    expected = losses_of(run.parameters, X[:9], Y[:9]).mean()
    assert run.evaluate()["loss"] == pytest.approx(expected, rel=1e-5)


def test_a_wrong_label_of_a_lazy_sequence_is_refused_when_it_is_read(fit):
    class Lazy:
        def __len__(self):
            return 200

        def __getitem__(self, index):
            return X[index], -7 if index == 2 else Y[index]

    with pytest.raises(UserError, match="has the class -7"):
        fit(linear, Lazy(), batch=200)


WEIGHTED = {
    "synchronous": Synchronous(),
    "fedavg": FedAvg(IID(num_clients=2), clients_per_round=2),
    "backup-workers": BackupWorkers(workers=2),
    "deep-ensemble": DeepEnsemble(members=2),
    "dp-sgd": DPSGD(noise_multiplier=2.0, seed=0),
}


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", WEIGHTED)
def test_an_example_without_weight_changes_nothing(name, fit):
    weights = np.float32([0, 1, 3, 0.5] * 50)
    first, second = (
        fit(linear, {"inputs": X, "targets": y, "weights": weights}, algorithm=WEIGHTED[name])
        for y in (Y, np.where(weights > 0, Y, (Y + 1) % 3))
    )
    jax.tree.map(np.testing.assert_array_equal, first.parameters, second.parameters)
    assert first.evaluate()["loss"] == second.evaluate()["loss"]
    if name != "deep-ensemble":
        expected = np.average(losses_of(first.parameters, X, Y), weights=weights)
        assert first.evaluate()["loss"] == pytest.approx(expected, rel=1e-5)


def clipped_gradient(run, weight):
    """Returns the clipped gradient of one example with this `weight`, as a flat dict."""
    engine, count = run.training.engine, run.training.batch_layout.count
    weights = np.float32(weight) * (np.arange(count) == 0)
    batch = {"inputs": X[:count], "targets": Y[:count], "weights": weights}
    with jax.set_mesh(run.setup.mesh):
        state = programs_of(engine).init()
        arguments = state.parameters, state.bounds, batch, jax.random.key(0)
        return engine.single.jit(engine.clipped_sum)(*arguments).gradients


@pytest.mark.slow_cases("ghost")
@pytest.mark.parametrize("method", ["ghost", "per_example"])
def test_a_weight_acts_before_clipping(method, fit):
    algorithm = DPSGD(noise_multiplier=2.0, clip_norm=50.0, norm_method=method)
    run = fit(MLPConfig(widths=(8,)), (X, Y), steps=0, algorithm=algorithm)
    one, two, huge = (float(optax.tree.norm(clipped_gradient(run, w))) for w in (1, 2, 1e4))
    assert (two, huge) == pytest.approx((2 * one, 50), rel=1e-4)


def frozen_by_optax(steps):
    def labels(parameters):
        return {name: "head" if name == "output" else "body" for name in parameters}

    return optax.partition({"head": optax.sgd(1.0), "body": optax.set_to_zero()}, labels)


@pytest.mark.slow_cases("optimizer0-ghost", "optimizer0-per_example", "frozen_by_optax-per_example")
@pytest.mark.parametrize("method", ["ghost", "per_example"])
@pytest.mark.parametrize("optimizer", [SGD(rate_factors={"output": 1, "*": 0}), frozen_by_optax])
def test_frozen_parameters_use_nothing_of_the_clipping_norm(optimizer, method, fit):
    algorithm = DPSGD(noise_multiplier=2.0, clip_norm=0.01, norm_method=method)
    run = fit(MLPConfig(widths=(8,)), (X, Y), steps=0, algorithm=algorithm, optimizer=optimizer)
    assert optax.tree.norm(clipped_gradient(run, 1)["output"]) == pytest.approx(0.01, rel=1e-4)


def spread(outputs, batch):
    """Compares the examples of a batch."""
    return jnp.sum((outputs - outputs.mean(0)) ** 2), len(outputs), {}


def test_a_short_last_batch_is_evaluated_as_it_is(fit):
    run = fit(linear, (X, Y), (X[:11], Y[:11]), mesh=MeshConfig(data=4), loss=spread)
    outputs = X @ run.parameters["kernel"] + run.parameters["bias"]
    expected = (spread(outputs[:8], {})[0] + spread(outputs[8:11], {})[0]) / 11
    assert run.evaluate()["loss"] == pytest.approx(float(expected), rel=1e-5)


@pytest.mark.exhaustive
def test_a_client_with_less_than_a_batch_trains(fit):
    algorithm = FedAvg(Natural(), clients_per_round=1)
    run = fit(linear, {"small": (X[:4], Y[:4])}, loss=spread, algorithm=algorithm)
    gradient = jax.grad(lambda kernel: spread(X[:4] @ kernel, {})[0] / 4)
    kernel = run.initial.parameters["kernel"]
    assert run.parameters["kernel"] == pytest.approx(
        kernel - np.asarray(gradient(kernel)), abs=1e-5
    )


@pytest.mark.slow_cases("fedavg")
@pytest.mark.parametrize("name", ["synchronous", "fedavg"])
def test_a_loss_gets_parameters_and_a_key(name, fit):
    def penalized(outputs, batch, key, parameters):
        count, noise = len(outputs), jax.random.uniform(key, (len(outputs),))
        return count * jnp.sum(parameters["kernel"] ** 2) / 4, count, {"noise": noise.sum()}

    run = fit(linear, (X[:16], Y[:16]), (X, Y), loss=penalized, algorithm=WEIGHTED[name])
    assert run.parameters["kernel"] == pytest.approx(run.initial.parameters["kernel"] / 2, rel=1e-5)
    assert run.evaluate()["noise"] == pytest.approx(0.5, abs=0.08)  # 4 standard deviations
