"""ε vouches for no weights that a user's code brings along, until the user declares them public."""

import json
from dataclasses import dataclass

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import linen, nnx

import research
from research import Experiment, Stepper
from research.algorithms import DPSGD
from research.privacy.accounting import BROUGHT_WEIGHTS, UNEXAMINED_CODE, UNKNOWN_WEIGHTS
from research.run_folder.storage.folder import RunFolder
from research.runs.preparation.brought_weights import brings_weights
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
    "after_step": lambda: of_module(dense(random_start), after_step=pulled_back),
}
RANDOM = {
    "function": of_loss,
    "zeros of NumPy": lambda: of_loss(lambda key: np.zeros(4, "f4")),
    "indices": lambda: of_loss(loss=lambda w, x: squares(w, x[:, np.array([3, 1, 0, 0])])),
    "module": lambda: of_module(dense(random_start)),
    "causal mask": lambda: with_table(np.tri(4, dtype="f4")),
    "our transformer": lambda: Experiment(
        model=research.TransformerConfig(layers=1, width=16, heads=2),
        data=research.ArraysConfig(train=(np.arange(64).reshape(16, 4) % 5,) * 2),
        loss=squared_logits,
    ).replace(**SETTINGS),
}


@pytest.mark.parametrize("case", BRINGING)
def test_arrays_that_code_brings_along_are_found(case):
    assert brings_weights(research.prepare(BRINGING[case]()))


@pytest.mark.parametrize("case", RANDOM)
def test_a_random_start_brings_nothing(case):
    assert not brings_weights(research.prepare(RANDOM[case]()))


def stored(run):
    return RunFolder(run).read("guarantee")["violations"]


def as_of_0_10(run):
    """Gives a run the records of version 0.10.0, by which ε holds."""
    folder = RunFolder(run)
    (folder.path / "brought_weights.json").unlink()
    if parent := folder.read("parent", missing_ok=True):
        folder.write("parent", parent | {"ancestors": parent["ancestors"][-1:]})
    if guarantee := folder.read("guarantee", missing_ok=True):
        folder.write("guarantee", guarantee | {"holds": True, "violations": []})
    return folder


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_given_arrays_need_a_declaration_which_can_come_later(capsys):
    run = Stepper(of_loss(TRAINED), algorithm=PRIVATE).save()
    assert stored(run) == [BROUGHT_WEIGHTS]
    assert "--run.public-weights True" in capsys.readouterr().err
    assert judge(as_of_0_10(run)) == (BROUGHT_WEIGHTS,)
    assert privacy_warning(run.path).startswith("ε may not hold")
    assert stored(research.resume(run)) == [BROUGHT_WEIGHTS]
    assert stored(research.resume(run, public_weights=True)) == []
    assert not privacy_warning(run.path)


def test_descendants_inherit_the_doubt_and_the_declaration():
    def child_of(parent, **settings):
        return Stepper(of_loss(), algorithm=PRIVATE, initialize_from=parent, **settings).save()

    stepper = Stepper(of_loss(trained_start, examples=-X))
    child = child_of(parent := stepper.save())
    assert stored(child) == [BROUGHT_WEIGHTS]
    as_of_0_10(parent)
    assert stored(child_of(parent)) == [BROUGHT_WEIGHTS]
    assert judge(as_of_0_10(child)) == (UNEXAMINED_CODE,)
    assert research.evaluate(child)["guarantee"]["violations"] == [BROUGHT_WEIGHTS]

    stepper = Stepper(of_loss(trained_start, examples=-X, public_weights=True))
    assert stored(child_of(stepper.save())) == []
    stepper.step(X[:8])  # the declaration is about the first weights, and not about later data
    assert stored(child_of(stepper.save(), public_weights=True)) == [UNKNOWN_WEIGHTS]


@dataclass(frozen=True)
class RandomDense:
    def build(self, specification, rngs):
        return nnx.Linear(4, 4, rngs=rngs)


def test_a_stored_run_with_a_random_start_gets_its_verdict_back():
    run = Stepper(of_module(RandomDense()), algorithm=PRIVATE).save()
    assert stored(run) == []
    assert judge(folder := as_of_0_10(run)) == (UNEXAMINED_CODE,)
    assert json.loads((research.export(run, "model") / "guarantee.json").read_text())["holds"]
    assert research.evaluate(run)["guarantee"]["holds"]
    assert judge(folder) == ()
