"""ε vouches for no weights that a user's code brings along, until the user declares them public."""

import json
from dataclasses import dataclass
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen, nnx

import research
from research import Experiment, Stepper
from research.algorithms import DPSGD, FedAvg
from research.models.classifiers import ViTConfig
from research.privacy.accounting import OF_OWN_CODE, PRIVATE_PARENT
from research.run_folder.storage.folder import RunFolder
from research.runs.origins.arrays import origins_of_code
from research.runs.storage.guarantee import judge, privacy_warning

X = np.random.default_rng(0).normal(size=(32, 4)).astype("f4")
TRAINED = np.array([1, 0, 0, 1], "f4")  # as if it said who is in the data
SETTINGS = {"mesh": {"data": 1}, "batch": 8, "steps": 1, "tensorboard": False}
PRIVATE = DPSGD(noise_multiplier=5.0)


def squares(w, x, frozen=0, state=None):
    loss = jnp.mean((x @ (w + frozen)) ** 2)
    return loss if state is None else (loss, state)


def random_start(key):
    return jax.random.normal(key, (4,))


def trained_start(key):
    return TRAINED + 0.01 * random_start(key)


def of_loss(parameters=random_start, loss=squares, examples=X, **settings):
    return Experiment.from_loss(loss, parameters, examples, **SETTINGS | settings)


@dataclass(frozen=True)
class Built:
    module: object

    def build(self, specification, rngs):
        return self.module(rngs)


def of_module(module, **settings):
    data = research.ArraysConfig(train=(X, np.arange(32) % 4), classes=4)
    return Experiment(model=module, data=data).replace(**SETTINGS | settings)


def dense(bias):
    return Built(lambda rngs: nnx.Linear(4, 4, bias_init=lambda key, *_: bias(key), rngs=rngs))


class WithTable(linen.Module):
    """Has an array that is no variable."""

    table: np.ndarray

    @linen.compact
    def __call__(self, x):
        return linen.Dense(4, kernel_init=linen.initializers.orthogonal())(x @ self.table)


def with_table(table):
    return of_module(Built(lambda rngs: WithTable(table)))


def pulled_back(module, context):
    module.bias[...] = (module.bias[...] + TRAINED) / 2


def scaled_errors(outputs, batch):
    return jnp.sum((outputs * TRAINED) ** 2), len(outputs), {}


def squared_logits(outputs, batch):
    return jnp.sum(outputs**2), len(outputs), {}


def weighted(outputs, batch, weights):
    return jnp.sum((outputs * weights) ** 2), len(outputs), {}


def pulling(learning_rate):
    """Has no array in any variable, so that only its program shows one."""
    pull = optax.stateless(lambda tree, _: jax.tree.map(lambda g: g + np.array([3, 1, 4, 1]), tree))
    return optax.chain(pull, optax.sgd(learning_rate))


def muon(learning_rate):
    return optax.contrib.muon(learning_rate)


def with_dropout(rngs):
    return nnx.Sequential(nnx.Linear(4, 4, rngs=rngs), nnx.Dropout(0.1, rngs=rngs))


def with_key(key):
    return of_loss(lambda _: random_start(key))


BRINGING = {
    "parameters": lambda: of_loss(TRAINED),
    "frozen": lambda: of_loss(frozen=TRAINED),
    "state": lambda: of_loss(state=TRAINED),
    "function": lambda: of_loss(trained_start),
    "frozen function": lambda: of_loss(frozen=lambda key: TRAINED),
    "jitted function": lambda: of_loss(jax.jit(trained_start)),
    "integers": lambda: of_loss(lambda key: jnp.asarray(TRAINED.astype("i1")) / 2),
    "callback": lambda: of_loss(lambda key: jax.pure_callback(TRAINED.copy, TRAINED)),
    "closure of the loss": lambda: of_loss(loss=lambda w, x: squares(w, x, TRAINED)),
    "module": lambda: of_module(dense(trained_start)),
    "NumPy in a module": lambda: of_module(dense(lambda key: np.add(TRAINED, random_start(key)))),
    "field of a module": lambda: with_table(X[:4]),
    "loss of our model": lambda: of_module(research.LinearConfig(), loss=scaled_errors),
    "indices": lambda: of_loss(loss=lambda w, x: squares(w, x[:, np.array([3, 1, 0, 0])])),
    "partial": lambda: of_module(research.LinearConfig(), loss=partial(weighted, weights=TRAINED)),
    "scalar of JAX": lambda: of_loss(loss=partial(squares, frozen=jnp.asarray(X).std())),
    "one integer": lambda: of_loss(loss=partial(squares, frozen=np.array([(X > 0).sum()]))),
    "finished optimizer": lambda: of_loss(optimizer=pulling(0.1)),
    "server's optimizer": lambda: of_module(
        research.LinearConfig(),
        algorithm=FedAvg(
            partition=research.data.IID(num_clients=2),
            clients_per_round=2,
            server_optimizer=research.optimizers.OwnScheduledOptimizer(function=pulling),
        ),
    ),
    "after_step": lambda: of_module(dense(random_start), after_step=pulled_back),
}
RANDOM = {
    "function": of_loss,
    "zeros of NumPy": lambda: of_loss(lambda key: np.zeros(4, "f4")),
    "range": lambda: of_loss(loss=lambda w, x: squares(w, x * np.arange(0, 8, 2))),
    "key": lambda: with_key(jax.random.key(7)),
    "raw key": lambda: with_key(jax.random.split(jax.random.PRNGKey(7))[0]),
    "dropout": lambda: of_module(Built(with_dropout)),
    "our schedule": lambda: of_module(research.LinearConfig(), optimizer=muon).replace(
        {"optimizer.schedule": "steps"}, steps=1000
    ),
    "Muon of Optax": lambda: of_module(research.LinearConfig(), optimizer=muon),
    "module": lambda: of_module(dense(random_start)),
    "causal mask": lambda: with_table(np.tri(4, dtype="f4")),
    "our classifier": lambda: Experiment(
        model=ViTConfig(layers=1, width=8, heads=1, hidden=8, size=8, patch=4),
        data=research.ArraysConfig(train=(np.ones((16, 8, 8, 3), "u1"), np.arange(16) % 2)),
        loss=squared_logits,
    ).replace(**SETTINGS),
    "our transformer": lambda: Experiment(
        model=research.TransformerConfig(layers=1, width=16, heads=2),
        data=research.ArraysConfig(train=(np.arange(64).reshape(16, 4),) * 2),
        loss=squared_logits,
    ).replace(**SETTINGS),
}


@pytest.mark.parametrize("case", BRINGING)
def test_arrays_that_code_brings_along_are_found(case):
    names = [origin.name for origin in origins_of_code(research.prepare(BRINGING[case]()))]
    assert names and not any("trace fails" in name for name in names)


@pytest.mark.parametrize("case", RANDOM)
def test_a_random_start_brings_nothing(case):
    assert not origins_of_code(research.prepare(RANDOM[case]()))


def test_a_program_that_cannot_be_traced_proves_nothing():
    def update(gradients, state, parameters):
        raise NotImplementedError

    broken = optax.GradientTransformation(lambda parameters: (), update)
    [origin] = origins_of_code(research.prepare(of_loss(optimizer=broken)))
    assert origin.name == "the optimizer, whose trace fails with NotImplementedError"


def stored(run):
    return RunFolder(run).read("guarantee")["violations"]


def as_of_0_11(run, violations=(), **brought):
    """Gives a run the records of version 0.11.0. Version 0.10.0 had no `brought_weights.json`."""
    folder = RunFolder(run)
    (folder.path / "origins.json").unlink()
    if brought:
        folder.write("brought_weights", brought)
    verdict = {"holds": not violations, "violations": list(violations)}
    folder.write("guarantee", folder.read("guarantee") | verdict)
    return folder


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_given_arrays_need_a_declaration_which_can_come_later(capsys):
    run = Stepper(of_loss(TRAINED), algorithm=PRIVATE, accept="simulated-privacy").save()
    [reason] = stored(run)
    assert "`from_loss` got as `parameters`" in reason and "--run.public-weights True" in reason
    assert f"ε may not hold, because {reason}\n" in capsys.readouterr().err
    assert judge(as_of_0_11(run, OF_OWN_CODE[:1], has_any=True)) == (reason,)
    assert privacy_warning(run.path).startswith("ε may not hold")
    assert stored(research.resume(run)) == [reason]
    assert stored(research.resume(run, public_weights=True)) == []
    assert stored(research.resume(run)) == []
    assert not privacy_warning(run.path)
    assert judge(as_of_0_11(run, has_any=True, are_public=True)) == ()


@pytest.mark.exhaustive
def test_descendants_inherit_the_doubt_and_the_declaration():
    def child_of(parent, **settings):
        return Stepper(of_loss(), algorithm=PRIVATE, initialize_from=parent, **settings).save()

    private = of_loss(trained_start, examples=-X, algorithm=PRIVATE)
    fault, doubt = stored(child_of(parent := Stepper(private).save()))
    assert fault == PRIVATE_PARENT and "the array `TRAINED` in the initialization" in doubt
    as_of_0_11(parent)
    assert stored(child_of(parent)) == [fault, doubt]
    assert stored(child_of(Stepper(private, public_weights=True).save())) == [PRIVATE_PARENT]

    # A declaration is about the first weights of a run, and not about its own data.
    parent = Stepper(of_loss(trained_start, examples=-X, public_weights=True)).save("plain")
    [doubt] = stored(child_of(parent))
    assert "the training of `plain`" in doubt
    assert stored(child_of(parent, public_weights=True)) == []


@dataclass(frozen=True)
class RandomDense:
    def build(self, specification, rngs):
        return nnx.Linear(4, 4, rngs=rngs)


@pytest.mark.exhaustive
def test_a_stored_run_with_a_random_start_gets_its_verdict_back():
    run = Stepper(of_module(RandomDense()), algorithm=PRIVATE).save()
    assert stored(run) == []
    [doubt] = judge(folder := as_of_0_11(run, has_any=False))
    assert "`research evaluate` examines" in doubt
    assert json.loads((research.export(run, "model") / "guarantee.json").read_text())["holds"]
    assert research.evaluate(run)["guarantee"]["holds"]
    assert judge(folder) == ()


def test_a_stored_run_loses_its_verdict_for_an_array_that_its_version_missed():
    experiment = of_module(research.LinearConfig(), optimizer=pulling)
    run = Stepper(experiment, algorithm=PRIVATE).save()
    as_of_0_11(run)
    [doubt] = research.evaluate(run)["guarantee"]["violations"]
    assert "in the optimizer" in doubt and stored(run) == [doubt]
