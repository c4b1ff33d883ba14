"""Every family trains a user's loss and pytree, on the user's own batches.

The model is linear least squares, whose gradients NumPy computes by the formula.
"""

from dataclasses import dataclass, replace
from functools import cache, partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import research
from research import SGD, Experiment, Stepper
from research.algorithms import (
    DPSGD,
    DeepEnsemble,
    DiLoCo,
    Ditto,
    FedAvg,
    LocalSGD,
    Scaffold,
    Synchronous,
)
from research.data import Natural, arrays, trees
from research.errors import UserError
from research.hosts.group.log import forget_printed
from research.runs.preparation.setup import check_trainable

RANDOM = np.random.default_rng(0)
X, Y, W = (RANDOM.normal(size=shape).astype("f4") for shape in ((8, 4), (8,), (4,)))
RATE = 0.1
PLAIN = SGD(learning_rate=RATE, schedule="constant", clip=None)
ONE = {"data": 1}
close = partial(np.testing.assert_allclose, atol=1e-5)  # float32, and numbers near 1


class Line(NamedTuple):
    """Has a function and a setting among its leaves, as a module of Equinox does."""

    weights: list
    link: object = jnp.positive
    power: int = 2


def squares(line, batch):
    x, y = batch
    return jnp.mean((line.link(x @ line.weights[0]) - y) ** line.power) / 2


def gradient(w, x, y):
    return x.T @ (x @ w - y) / len(y)


def new_line(key):
    return Line([jax.random.normal(key, (4,))])


def experiment_of(parameters=None, **settings):
    settings = {"examples": (X, Y), "optimizer": PLAIN, "mesh": ONE} | settings
    return Experiment.from_loss(squares, parameters or Line([W]), **settings)


def weights_of(model, *member):
    line, _ = model.trees(*member)
    assert line[1:] == (jnp.positive, 2)
    return np.asarray(line.weights[0])


@pytest.fixture(autouse=True)
def new_warnings():
    forget_printed()


def test_diloco_follows_its_paper_on_a_mesh():
    mesh = {"replica": 2, "fsdp": 2, "data": 1}
    stepper = Stepper(experiment_of(algorithm=DiLoCo(period=2), mesh=mesh))
    replicas = [W, W]
    for y in (-Y, 2 * Y):
        stepper.step((X, y))
        parts = zip(replicas, np.split(X, 2), np.split(y, 2), strict=True)
        replicas = [w - RATE * gradient(w, x, y) for w, x, y in parts]
    close(weights_of(stepper), W - 0.7 * 1.9 * (W - np.mean(replicas, axis=0)))


@cache
def scaffold():
    clients = [(X[:4], Y[:4])] * 3
    algorithm = Scaffold(clients_per_round=2, weighting="uniform")
    return Stepper(experiment_of(examples=None, clients=clients, batch=2, algorithm=algorithm))


def test_scaffold_keeps_the_state_of_each_given_client():
    w, c, controls = W, 0 * W, [0 * W] * 3
    for rows in ({2: [0, 1, 2, 3], 0: [4, 5]}, {1: [6, 7], 2: [3, 4, 5]}):
        scaffold().step({client: (X[own], Y[own]) for client, own in rows.items()})
        models = []
        for client, own in rows.items():
            local = w
            batches = [own[start : start + 2] for start in range(0, len(own), 2)]
            for batch in batches:
                local = local - RATE * (gradient(local, X[batch], Y[batch]) - controls[client] + c)
            controls[client] = controls[client] - c + (w - local) / (len(batches) * RATE)
            models.append(local)
        w, c = np.mean(models, axis=0), np.mean(controls, axis=0)
    close(weights_of(scaffold()), w)


@pytest.mark.exhaustive
def test_a_short_last_batch_weighs_its_examples_equally():
    def mean(w, x):
        return jnp.mean((w - x) ** 2) / 2

    def mixing(w, x):
        return mean(w, x - x.mean(0))

    def experiment(loss, batch=5):
        plain = Experiment.from_loss(loss, lambda _: jnp.zeros(4), clients=[X], batch=batch)
        return replace(plain, algorithm=FedAvg(clients_per_round=1), optimizer=PLAIN)

    stepper = Stepper(experiment(mean), mesh=research.MeshConfig(data=1))
    stepper.step({0: X})
    first = RATE * X[:5].mean(0) / 4
    close(stepper.trees()[0], first - RATE * (first - X[5:].mean(0)) / 4)
    refusal = "by repeating examples.*accept uneven-examples"
    with pytest.raises(UserError, match=refusal):
        Stepper(experiment(mixing), mesh=research.MeshConfig(data=1))
    even = partial(Stepper, experiment(mixing, len(X)), mesh=research.MeshConfig(data=1))
    with pytest.raises(UserError, match=refusal):
        even().step({0: X[:3]})
    assert np.isfinite(even(accept="uneven-examples").step({0: X[:3]})["loss"])


def test_dp_sgd_states_an_epsilon_only_for_its_own_batches(capsys):
    algorithm = DPSGD(noise_multiplier=4.0, clip_norm=0.5, microbatch=4, seed=0)
    experiment = experiment_of(algorithm=algorithm, steps=2, accept="simulated-privacy")
    drawn, given = Stepper(experiment), Stepper(experiment)
    first = given.state
    assert drawn.step()["epsilon"] > 0
    assert "epsilon" not in given.step((X[:5], Y[:5]))
    assert "have no ε" in "".join(capsys.readouterr())
    # Both have the same noise, and the first one has drawn all 8 examples.
    each = X * (X @ W - Y)[:, None]
    clipped = each / np.maximum(np.linalg.norm(each, axis=1, keepdims=True) / 0.5, 1)
    close(weights_of(given) - weights_of(drawn), RATE * clipped[5:].sum(axis=0) / 8)
    assert "epsilon" not in given.step()
    with pytest.raises(UserError, match="a private run states an ε"):
        given.save()
    with pytest.raises(UserError, match="the same noise twice"):
        given.state = first


def contrastive(w, batch):
    scores = (batch[0] * w) @ batch[0].T
    return -jax.nn.log_softmax(scores).diagonal().mean()


def cox(w, batch):
    """The rows are in the order of falling times. One alone has only rounding errors."""
    risks = batch[0] @ w
    return jnp.mean(jnp.log(jnp.cumsum(jnp.exp(risks))) - risks) + 10 * jnp.sum(w**2)


def correlation(w, batch):
    """Is NaN for a single example."""
    return -jnp.corrcoef(batch[0] @ w, batch[1])[0, 1]


def partly_contrastive(w, batch):
    return squares(Line([w]), batch) + contrastive(w, batch)


def private(loss, **settings):
    algorithm = DPSGD(noise_multiplier=4.0, microbatch=4)
    experiment = Experiment.from_loss(loss, W, (X, Y), algorithm=algorithm, mesh=ONE, **settings)
    return research.prepare(experiment).training


@pytest.mark.parametrize("loss", [contrastive, cox, correlation])
def test_dp_sgd_refuses_a_loss_that_learns_nothing_from_one_example(loss):
    with pytest.raises(UserError, match="ε would be spent on noise"):
        check_trainable(private(loss))


@pytest.mark.exhaustive
def test_dp_sgd_refuses_a_contrastive_term():
    with pytest.raises(UserError, match="a term that compares examples"):
        check_trainable(private(partly_contrastive))
    with pytest.raises(UserError, match="needs a loss of single examples"):
        check_trainable(private(partly_contrastive, independent_examples=True))


def test_members_have_their_own_initialization_and_batches():
    stepper = Stepper(experiment_of(new_line, algorithm=DeepEnsemble(members=2)))
    before = [weights_of(stepper, member) for member in range(2)]
    assert not np.allclose(*before)
    stepper.step([(X, Y), (X, -Y)])
    for member, (w, y) in enumerate(zip(before, (Y, -Y), strict=True)):
        close(weights_of(stepper, member), w - RATE * gradient(w, X, y))
    with pytest.raises(UserError, match="an ensemble: choose 0 to 1"):
        stepper.trees()


class Terms(NamedTuple):
    policy: jax.Array
    value: jax.Array


def test_a_nested_field_with_the_name_value_is_a_metric_of_its_own():
    def loss(weights, batch):
        error = ((batch["x"] @ weights - batch["y"]) ** 2).mean()
        return error, {"terms": Terms(error, 2 * error), "boxed": nnx.Variable(error)}

    batch = {"x": X, "y": Y}
    metrics = Stepper(Experiment.from_loss(loss, W, batch, has_aux=True), mesh=ONE).step(batch)
    close(metrics["terms.value"], 2 * ((X @ W - Y) ** 2).mean())
    assert {"terms.policy", "boxed"} <= metrics.keys()


def test_state_frozen_weights_metrics_and_the_masks_of_optax():
    def loss(line, x, frozen, state, training):
        value = jnp.mean(x @ frozen["weights"] @ sum(line.weights))
        return value, ({"sum": state["sum"] + x.mean()}, {"mode": training})

    labels = Line(["trained", "fixed"], None, None)
    groups = {"trained": optax.sgd(RATE, momentum=0.5), "fixed": optax.set_to_zero()}
    base = np.tile(2 * np.eye(4, dtype="f4"), (64, 64))
    x, w = np.tile(X, 64) / 64, np.tile(W, 64)
    experiment = Experiment.from_loss(
        loss, Line([w, w]), x, state={"sum": 1.0}, frozen={"weights": base}, has_aux=True
    )
    mesh = {"fsdp": 2, "data": 1}
    stepper = Stepper(experiment, optimizer=optax.partition(groups, labels), mesh=mesh)
    assert [stepper.step(x)["mode"], stepper.step()["mode"], stepper.evaluate()["mode"]] == [
        1,
        1,
        0,
    ]
    line, state = stepper.trees()
    close(line.weights, [w - 2.5 * RATE * x.mean(axis=0) @ base, w])
    close(state["sum"], 1 + 2 * x.mean())
    assert max(array.ndim for array in jax.tree.leaves(stepper.state)) == 1
    [placed] = jax.tree.leaves(stepper._training.engine.single.built.frozen.values)
    assert placed.addressable_shards[0].data.size == base.size // 2


@pytest.mark.exhaustive
def test_replicas_and_steps_draw_their_own_dropout_from_a_state_of_nnx():
    graph, generators = nnx.split(nnx.Dropout(0.5, rngs=nnx.Rngs(0)))

    def loss(w, x, rest):
        dropout = nnx.merge(graph, rest, copy=True)
        return -dropout(w).sum() / 2, nnx.state(dropout)

    experiment = Experiment.from_loss(loss, np.zeros(64), X, state=generators, mesh=ONE)
    stepper = Stepper(experiment, algorithm=LocalSGD(replicas=2), optimizer=optax.sgd(1.0))
    stepper.step(X)
    stepper.step(X)
    [kept] = jax.device_get(jax.tree.leaves(stepper.state.parameters))  # in how many steps
    assert {*kept.flat} == {0, 1, 2} and (kept[0] != kept[1]).any()


def test_a_run_resumes_from_its_folder(tmp_path, monkeypatch):
    run = research.train(experiment_of(), steps=1, directory=tmp_path / "run", tensorboard=False)
    monkeypatch.setattr(arrays, "_in_this_process", {})  # as in a new process
    monkeypatch.setattr(trees, "_STRUCTURES", {})
    with pytest.raises(UserError, match=r"class Line, .* repeat its call"):
        Stepper(run)
    experiment_of(Line([0 * W]))  # the arrays come from the folder
    first = W - RATE * gradient(W, X, Y)
    close(weights_of(research.resume(run, steps=2).model), first - RATE * gradient(first, X, Y))


@cache
def synchronous():
    return Stepper(experiment_of())


def assign(state):
    synchronous().state = state


def with_state(loss):
    return Stepper(Experiment.from_loss(loss, W, X, state={"n": 0}, mesh=ONE))


MISTAKES = {
    r"is \*, but must be \(\*, \*\)": lambda: synchronous().step(X),
    "has 3 examples, but the step is compiled for 8": lambda: synchronous().step((X[:3], Y[:3])),
    "the same number of rows": lambda: synchronous().step((X, Y[:3])),
    r"is float32\[2\], but must be float32\[4\]": lambda: synchronous().step((X[:, :2], Y)),
    "is bool": lambda: synchronous().step((X, Y > 0)),
    "`batch.1` of this batch is <U": lambda: synchronous().step((X, Y.astype(str))),
    "is key": lambda: synchronous().step((X, jax.random.key(0))),
    "is absent": lambda: assign(synchronous().trees()),
    "`step` of this state": lambda: assign(None),
    "has texts": lambda: assign(synchronous().state._replace(step="1")),
    "a round got a tuple": lambda: scaffold().step((X, Y)),
    "the keys 0, 3": lambda: scaffold().step({0: (X, Y), 3: (X, Y)}),
    "has 1 clients": lambda: scaffold().step({0: (X, Y)}),
    "for 4 of one client": lambda: scaffold().step({0: (X[:5], Y[:5]), 1: (X[:1], Y[:1])}),
    "either `examples` or `clients`": lambda: experiment_of(examples=None),
    "no argument for `frozen`": lambda: experiment_of(frozen=W),
    "also needs state": lambda: Experiment.from_loss(lambda w, x, state: 0, W, X, frozen=W),
    "no array of floats": lambda: Stepper(experiment_of({"n": np.arange(3)})),
    "must return `loss, state`": lambda: with_state(lambda w, x, state: w.sum()),
    "but absent after it": lambda: with_state(lambda w, x, state: (w.sum(), {})),
    "has floats after it": lambda: with_state(lambda w, x, state: (w.sum(), {"n": 0.5})),
    "must be a scalar": lambda: with_state(lambda w, x, state: (w, state)),
}


@pytest.mark.parametrize("words", MISTAKES)
def test_a_mistake_gets_one_sentence(words):
    with pytest.raises(UserError, match=words) as error:
        MISTAKES[words]()
    assert "\n" not in str(error.value)


@dataclass(frozen=True)
class Watched(DiLoCo):
    def rule(self, setup, replicas):
        def metrics(parameters, state):
            return {"drift": optax.tree.norm(jax.tree.map(jnp.subtract, parameters, state.start))}

        return super().rule(setup, replicas)._replace(metrics=metrics)


@pytest.mark.exhaustive
def test_replicas_with_own_data_follow_a_scheduled_outer_optimizer_and_log_their_metric():
    """Each batch of a replica has all its examples: the 4 of one, and twice the 2 of the other."""
    clients = [(X[:4], Y[:4]), (X[4:6], Y[4:6])]
    outer = research.Adam(learning_rate=0.3, schedule="linear", clip=None)
    algorithm = Watched(2, period=2, outer_optimizer=outer, partition=Natural())
    settings = {"clients": clients, "algorithm": algorithm, "batch": 8, "steps": 4}
    stepper = Stepper(experiment_of(examples=None, **settings))
    reference = optax.adam(optax.linear_schedule(0.3, 0, 2), outer.beta1, outer.beta2)
    start, state = W, reference.init(W)
    for _ in range(2):
        local = [start - RATE * gradient(start, *client) for client in clients]
        close(stepper.step()["drift"], np.mean([np.linalg.norm(w - start) for w in local]))
        local = [w - RATE * gradient(w, *client) for w, client in zip(local, clients, strict=True)]
        update, state = reference.update(start - np.mean(local, axis=0), state)
        start = start + update
        stepper.step()
        close(weights_of(stepper), start)
    with pytest.raises(UserError, match="outer.learning.rate has no effect"):
        stepper.experiment.replace(outer_learning_rate=0.5).check()


@dataclass(frozen=True)
class WithOwnFields(DiLoCo):
    outer_optimizer: str = "mine"
    partition: int = 3


def test_a_subclass_keeps_fields_with_the_names_of_our_later_settings():
    algorithm = WithOwnFields(2, period=1, outer_learning_rate=1.0, outer_momentum=0.0)
    stepper = Stepper(experiment_of(algorithm=algorithm))
    stepper.step((X, Y))
    close(weights_of(stepper), W - RATE * gradient(W, X, Y))
    assert stepper.experiment.algorithm.outer_optimizer == "mine"


def test_clients_can_have_one_central_test_set():
    """Ditto also scores the clients' own models, for which there are no examples here."""
    clients, test = [(X[:2], Y[:2]), (X[2:4], Y[2:4])], (X[4:], Y[4:])
    settings = {"clients": clients, "validation": test, "independent_examples": True}
    experiment = experiment_of(examples=None, algorithm=Ditto(clients_per_round=2), **settings)
    close(Stepper(experiment).evaluate()["loss"], squares(Line([W]), test))
    with pytest.raises(UserError, match="for each of the 2 clients"):
        experiment_of(examples=None, clients=clients, validation=[test])


def test_private_training_clips_the_mean_gradient_of_each_person():
    persons = ["Anna", "anna ", "Ben", "Ben", "Ben", 7, 7.0, "Cy"]
    private = DPSGD(noise_multiplier=4.0, clip_norm=0.1, examples_per_unit=3, microbatch=4, seed=0)
    settings = {"persons": persons, "algorithm": private, "batch": 4, "steps": 1}
    settings["independent_examples"] = True  # or a person's examples would repeat to fill 3 rows
    settings["accept"] = "simulated-privacy"
    # Both have the same noise, and the second one has no gradient.
    stepper, only_noise = (Stepper(experiment_of(examples=(x, Y), **settings)) for x in (X, 0 * X))
    stepper.step()
    only_noise.step()
    means = [gradient(W, X[a:b], Y[a:b]) for a, b in ((0, 2), (2, 5), (5, 7), (7, 8))]
    clipped = [g * min(1, 0.1 / np.linalg.norm(g)) for g in means]
    close(weights_of(stepper), weights_of(only_noise) - RATE * np.mean(clipped, axis=0))
    with pytest.raises(UserError, match=r"`persons` has the shape \[2\], but there are 8"):
        experiment_of(persons=[1, 2])


def test_training_examples_give_no_validation_score(tmp_path):
    run = research.train(experiment_of(new_line), steps=2, directory=tmp_path / "run")
    assert "training_loss" in run.metrics and "validation_loss" not in run.metrics
    assert research.evaluate(run)["split"] == "train"
    with pytest.raises(UserError, match="no checkpoint .* has a validation_loss"):
        research.evaluate(run, step="best")


@pytest.mark.parametrize("algorithm", [Synchronous(), LocalSGD(replicas=2, period=1)])
def test_an_nnx_variable_that_is_no_parameter_stays(algorithm):
    def loss(tree, x):
        return ((x + tree["positions"][...]) @ tree["kernel"][...]).mean()

    tree = {"positions": nnx.Variable(W), "kernel": nnx.Param(W)}
    experiment = Experiment.from_loss(loss, tree, X, mesh=ONE, algorithm=algorithm)
    stepper = Stepper(experiment, optimizer=optax.adamw(0.1, weight_decay=0.5))
    stepper.step(X)
    trained = stepper.trees().parameters
    np.testing.assert_array_equal(trained["positions"][...], W)
    assert (trained["kernel"][...] != W).all()
