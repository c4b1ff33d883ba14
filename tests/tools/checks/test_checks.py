"""`research check` finds planted mistakes, and none in sound experiments."""

import itertools
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import linen, nnx

from research.algorithms import DPSGD, DiLoCo, FedAvg
from research.checks import CHECKS, Trial, check_experiment
from research.data import own_dataset
from research.data.federated.partition import IID
from research.errors import UserError
from research.experiment import (
    ArraysConfig,
    CNNConfig,
    Experiment,
    ImagesConfig,
    LinearConfig,
    MLPConfig,
    RunConfig,
    TableConfig,
)
from tests.laws.models import SMALL
from tests.own_models.prices import Layers as Normalized

RANDOM = np.random.default_rng(0)
X, Y = RANDOM.normal(size=(100, 6)).astype(np.float32), RANDOM.integers(3, size=100)


class Layers(nnx.Module):
    """A sound model, to which each test adds a mistake."""

    def __init__(self, specification: Any, rngs: nnx.Rngs):
        self.hidden = nnx.Linear(6, 16, rngs=rngs)
        self.dropout = nnx.Dropout(0.2, rngs=rngs)
        self.output = nnx.Linear(16, specification.outputs, rngs=rngs)

    def change(self, x: Any, deterministic: bool) -> Any:
        return x

    def __call__(self, x: Any, deterministic: bool) -> Any:
        x = self.dropout(nnx.tanh(self.hidden(x)))
        return self.output(self.change(x, deterministic))


@dataclass(frozen=True)
class LayersConfig:
    kind: type[Layers] = Layers

    def build(self, specification: Any, rngs: nnx.Rngs) -> Any:
        return self.kind(specification, rngs)


class OwnWeights(Layers):
    def __init__(self, specification: Any, rngs: nnx.Rngs):
        super().__init__(specification, rngs)
        self.hidden.kernel[...] = jnp.asarray(np.random.normal(size=(6, 16)), jnp.float32)  # noqa: NPY002


class OwnDropout(Layers):
    def change(self, x: Any, deterministic: bool) -> Any:
        return x if deterministic else x * (np.random.random(16) > 0.5)  # noqa: NPY002


class Noise(Layers):
    def change(self, x: Any, deterministic: bool) -> Any:
        return x + np.random.normal(size=16) * deterministic  # noqa: NPY002


class Centered(Layers):
    def change(self, x: Any, deterministic: bool) -> Any:
        return x - x.mean(axis=0)


class KnowsTheMesh(Layers):
    def change(self, x: Any, deterministic: bool) -> Any:
        return x * (1 + jax.sharding.get_abstract_mesh().size)


class Compares(Layers):
    def __init__(self, specification: Any, rngs: nnx.Rngs):
        super().__init__(specification, rngs)
        self.wide = nnx.Linear(16, 512, rngs=rngs)

    def change(self, x: Any, deterministic: bool) -> Any:
        wide = self.wide(x)
        return x + jnp.tanh(wide @ wide.T) @ x


def mean_loss(outputs: Any, batch: Any) -> Any:
    return (outputs**2).mean(), 1, {}


def loss_without_count(outputs: Any, batch: Any) -> Any:
    return (outputs**2).sum(), 1, {}


def compares(outputs: Any, batch: Any) -> Any:
    return ((outputs - outputs.mean(0)) ** 2).sum(), len(outputs), {}


def pairs(outputs: Any, batch: Any) -> Any:
    return ((outputs - batch["targets"]) ** 2).sum(), len(outputs), {}


def spread(model: Any, batch: Any, context: Any) -> Any:
    return compares(model(batch["inputs"], not context.training), batch)


def noisy(model: Any, batch: Any, context: Any) -> Any:
    inputs = batch["inputs"] + jax.random.normal(context.rngs.noise(), batch["inputs"].shape)
    return (model(inputs, not context.training) ** 2).sum(), len(inputs), {}


def scaled(outputs: Any, batch: Any, beta: Any) -> Any:
    return (beta * outputs[:, 0] ** 2).sum(), len(outputs), {}


@dataclass(frozen=True)
class MappedDropout:
    splits: bool

    def build(self, specification: Any, rngs: nnx.Rngs) -> Any:
        dropout = linen.vmap(linen.Dropout, split_rngs={"dropout": self.splits})
        return linen.Sequential([dropout(0.5, deterministic=False), linen.Dense(3)])


CALLS = itertools.count()


class ChangingExamples:
    def __len__(self) -> int:
        return 100

    def __getitem__(self, index: int) -> Any:
        return {"inputs": X[index] + next(CALLS), "targets": Y[index]}


@dataclass(frozen=True)
class Data:
    kind: str
    batch: int = 16

    def load(self) -> Any:
        if self.kind == "reads":
            return own_dataset(ChangingExamples(), classes=3)
        order = np.arange(100)
        if self.kind == "order":
            np.random.default_rng().shuffle(order)
        if self.kind == "process":
            order = order[jax.process_index() :: jax.process_count()]
        x, y = X[order], Y[order]
        if self.kind == "overlap":
            return own_dataset((x, y), validation=(x[:20], y[:20]))
        data = own_dataset((x, y))
        if self.kind == "nan":
            data.train.inputs[7, 2] = np.nan  # type: ignore[attr-defined]
        return data


PLANTED: dict[str, tuple[str, dict[str, Any], str]] = {
    "own-weights": (
        "the seed decides all random numbers",
        {"model": LayersConfig(OwnWeights)},
        "the initial parameters of LayersConfig differ from start to start",
    ),
    "own-dropout": (
        "the seed decides all random numbers",
        {"model": LayersConfig(OwnDropout)},
        "two runs with the same seed differ after the first steps",
    ),
    "noise": (
        "evaluation has no random numbers",
        {"model": LayersConfig(Noise)},
        "the outputs of LayersConfig are random",
    ),
    "centered": (
        "examples are independent in evaluation",
        {"model": LayersConfig(Centered)},
        "depends on the other examples of its batch",
    ),
    "mesh": (
        "losses are equal on all meshes",
        {"model": LayersConfig(KnowsTheMesh)},
        "on data 8 devices, the loss of step 1 is",
    ),
    "messages": (
        "a step sends no more than it needs",
        {"model": LayersConfig(Compares)},
        "LayersConfig mixes the examples of all devices",
    ),
    "guess": ("the arguments of the loss are known", {"loss": scaled}, "`beta` of the loss scaled"),
    "one-mask": (
        "examples have their own dropout",
        {"model": MappedDropout(splits=False)},
        "get the same random numbers from `dropout`",
    ),
    "statement": (
        "examples are as independent as stated",
        {"objective": spread, "independent_examples": True},
        "the gradient of spread changes by",
    ),
    "mean": ("the loss is a sum", {"loss": mean_loss}, "returns a mean over the batch"),
    "count": ("the loss is a sum", {"loss": loss_without_count}, "is the same for 8 and 16"),
    "compares": ("the loss is a sum", {"loss": compares}, "add a third parameter"),
    "pairs": (
        "the loss is a sum",
        {"loss": pairs, "data": ArraysConfig(train=(X, X[:, 0]), batch=16)},
        "outputs (8, 1) and targets (8,), and their difference",
    ),
    "reads": (
        "data are equal at each start",
        {"data": Data("reads")},
        "an example of Data changes when it is read again",
    ),
    "order": ("data are equal at each start", {"data": Data("order")}, "use a fixed seed"),
    "process": ("data are equal at each start", {"data": Data("process")}, "two processes"),
    "overlap": ("data are sound", {"data": Data("overlap")}, "20 of 20 validation examples are"),
    "nan": ("data are sound", {"data": Data("nan")}, "inputs of train example 7 is not finite"),
}


@pytest.fixture
def experiment() -> Experiment:
    run = RunConfig(steps=20, compilation_cache=False)
    return Experiment(model=LayersConfig(), data=ArraysConfig(train=(X, Y), batch=16), run=run)


@pytest.mark.ci_cases("noise")
@pytest.mark.parametrize("name", PLANTED)
def test_a_planted_mistake_is_found(name: str, experiment: Experiment) -> None:
    check, changes, sentence = PLANTED[name]
    (problem,) = CHECKS[check](Trial(replace(experiment, **changes)))
    assert sentence in problem


@pytest.mark.exhaustive
def test_an_objective_of_independent_examples_passes_the_checks_of_a_model(experiment) -> None:
    trial = Trial(replace(experiment, objective=noisy, independent_examples=True))
    checks = [check for check in CHECKS.values() if check.__module__.endswith(".model")]
    assert len(checks) > 5 and not [problem for check in checks for problem in check(trial)]


@pytest.mark.exhaustive
def test_dropout_that_linen_splits_is_sound(experiment: Experiment) -> None:
    trial = Trial(replace(experiment, model=MappedDropout(splits=True)))
    assert not list(CHECKS["examples have their own dropout"](trial))


def test_batch_norm_in_private_training_is_refused(experiment: Experiment) -> None:
    private = replace(experiment, model=Normalized(), algorithm=DPSGD(noise_multiplier=1.0))
    with pytest.raises(UserError, match="BatchNorm"):
        check_experiment(private)


@pytest.mark.exhaustive
def test_a_sound_experiment_has_no_problems(experiment: Experiment, capfd: Any) -> None:
    assert check_experiment(experiment) == []
    assert capfd.readouterr().out.endswith("no problems\n")


@pytest.mark.exhaustive
def test_a_comparison_of_no_mesh_is_a_problem(experiment, monkeypatch, capfd):
    check, devices = CHECKS["losses are equal on all meshes"], jax.devices()
    monkeypatch.setattr(jax, "devices", lambda *_: devices[:count])
    monkeypatch.setattr(jax, "device_count", lambda *_: count)
    count = 1
    [problem] = check(Trial(experiment))
    assert problem.startswith("no mesh was compared, because there is only one device")
    count = 4
    assert not list(check(Trial(experiment)))
    assert "compared with one device: data 4\n" in capfd.readouterr().out


def test_the_local_steps_of_clients_are_not_taken_for_needless_messages(experiment):
    trial = Trial(replace(experiment, **SOUND["fedavg"]))
    assert not list(CHECKS["a step sends no more than it needs"](trial))


OWN = Path(__file__).parents[2] / "own_models"
SOUND: dict[str, Any] = {
    "diloco": {"algorithm": DiLoCo(period=2, replicas=4)},
    "fedavg": {"algorithm": FedAvg(partition=IID(num_clients=4), clients_per_round=2)},
    "dp-sgd": {"algorithm": DPSGD(noise_multiplier=1.0)},
    "mlp": {"model": MLPConfig(widths=(16,), activation="tanh"), "data": TableConfig()},
    "linear": {"model": LinearConfig(), "data": ImagesConfig("digits")},
    "cnn": {"model": CNNConfig("lenet"), "data": ImagesConfig("digits")},
    "transformer": {"model": SMALL["text"].model, "data": SMALL["text"].data},
}


@pytest.mark.exhaustive
@pytest.mark.long
@pytest.mark.parametrize("name", [*SOUND, "two_tower", "prices", "unet"])
@pytest.mark.usefixtures("fixed_secrets")
def test_sound_experiments_have_no_problems(name: str, experiment: Experiment) -> None:
    if name in SOUND:
        experiment = replace(experiment, **SOUND[name])
    else:
        experiment = Experiment.load(OWN / f"{name}.py")
    assert check_experiment(experiment) == []
