"""Training by hand, and the look inside: each result equals that of `train` or of plain Flax."""

from dataclasses import dataclass, replace

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen, nnx

import research
from research import SGD, ArraysConfig, Experiment, MeshConfig, RunConfig, Stepper
from research.algorithms import DPSGD, DiLoCo, FedAvg, Scaffold
from research.data import Quantity
from research.errors import BudgetReached, Diverged, UserError
from research.layers import Blocks
from research.runs.storage.metric_names import metric
from tests.laws.algorithms import ROWS
from tests.laws.models import SMALL

X = np.random.default_rng(0).normal(size=(64, 4)).astype(np.float32)
Y = (X[:, 0] > 0).astype(np.int32)
RATE = 0.1
CLOSE = {"rtol": 1e-4, "atol": 1e-6}  # sums of float32 in another order


class Block(nnx.Module):
    def __init__(self, rngs):
        self.linear = nnx.Linear(4, 4, rngs=rngs)

    def __call__(self, x):
        return x + jnp.tanh(self.linear(x))


class Net(nnx.Module):
    def __init__(self, rngs):
        self.blocks = Blocks([Block(rngs) for _ in range(2)], remat="full")
        self.head = nnx.Linear(4, 2, rngs=rngs)

    def __call__(self, x):
        return self.head(self.blocks(x))


class LinenBlock(linen.Module):
    @linen.compact
    def __call__(self, x, _):
        return x + jnp.tanh(linen.Dense(4, name="linear")(x)), None


class LinenNet(linen.Module):
    @linen.compact
    def __call__(self, x):
        scan = linen.scan(
            LinenBlock, variable_axes={"params": 0}, split_rngs={"params": True}, length=2
        )
        return linen.Dense(2, name="head")(scan(name="blocks")(x, None)[0])


class Roots(nnx.Module):
    def __init__(self, rngs):
        self.first, self.second = nnx.Linear(4, 4, rngs=rngs), nnx.Linear(4, 2, rngs=rngs)

    def __call__(self, x):
        return self.second(jnp.sqrt(jnp.abs(self.first(x)) * x[:, :1] ** 2 + x[:, 1:2] + 9))


@dataclass(frozen=True)
class Model:
    kind: str = "nnx"

    def build(self, specification, rngs):
        return LinenNet() if self.kind == "linen" else {"nnx": Net, "roots": Roots}[self.kind](rngs)


EXPERIMENT = Experiment(
    model=Model(),
    data=ArraysConfig(train=(X, Y), validation=(X + 1, Y), test=(X + 1, Y), batch=8),
    optimizer=SGD(learning_rate=RATE, momentum=0.0, schedule="constant", clip=None),
    mesh=MeshConfig(data=-1),
    run=RunConfig(steps=4, log_every=1, tensorboard=False),
)


@pytest.fixture(autouse=True)
def two_devices(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    devices = jax.devices()[:2]
    monkeypatch.setattr(jax, "devices", lambda *backend: devices)


def plain(parameters, x):
    """Returns the outputs of all layers of both networks, without Flax."""
    outputs = {}
    for n in range(2):
        linear = x @ parameters["blocks/linear/kernel"][n] + parameters["blocks/linear/bias"][n]
        x = x + jnp.tanh(linear)
        outputs |= {f"blocks/{n}/linear": linear, f"blocks/{n}": x}
    return outputs | {"blocks": x, "head": x @ parameters["head/kernel"] + parameters["head/bias"]}


@jax.jit
@jax.grad
def plain_gradient(parameters, x, y):
    return optax.softmax_cross_entropy_with_integer_labels(plain(parameters, x)["head"], y).mean()


def norms_of(arrays):
    """Returns the norms of the two blocks and of the head."""
    blocks = [[arrays[f"blocks/linear/{name}"][n] for name in ("kernel", "bias")] for n in range(2)]
    layers = [*blocks, [arrays["head/kernel"], arrays["head/bias"]]]
    return [np.sqrt(sum(np.sum(np.square(array)) for array in layer)) for layer in layers]


CLIENTS = {"partition": Quantity(num_clients=4), "clients_per_round": 2}


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "algorithm",
    [
        DiLoCo(replicas=2, period=3),
        pytest.param(Scaffold(**CLIENTS, client_storage="host"), marks=pytest.mark.exhaustive),
        DPSGD(noise_multiplier=1.0, seed=3),
    ],
    ids=["diloco", "host storage", "private"],
)
def test_the_losses_are_those_of_train_also_after_a_save(algorithm):
    accept = "simulated-privacy" if isinstance(algorithm, DPSGD) else ()
    experiment = EXPERIMENT.replace(model=Model("roots"), algorithm=algorithm, accept=accept)
    trained, stepper = research.train(experiment), Stepper(experiment)
    losses = [stepper.step()["loss"] for _ in range(2)]
    stepper.norms()  # takes no step
    saved = stepper.save()
    losses += [stepper.step()["loss"] for _ in range(2)]
    assert losses == trained.metrics["loss"].tolist()
    assert stepper.evaluate()["loss"] == trained.metrics["validation_loss"][-1]
    resumed = research.resume(saved).metrics
    if isinstance(algorithm, DPSGD):
        assert resumed["epsilon"].tolist() == trained.metrics["epsilon"].tolist()
        assert "privacy_key" not in stepper.next_batch()
        with pytest.raises(UserError, match="would break the ε"):
            stepper.step(stepper.next_batch())
        with pytest.raises(BudgetReached):
            stepper.step()
    else:
        assert resumed["loss"].tolist() == losses


def test_gradients_norms_and_activations_are_those_of_plain_jax():
    stepper = Stepper(EXPERIMENT, mesh=MeshConfig(fsdp=2))
    first, before, batch = stepper.state, jax.device_get(stepper.parameters()), stepper.next_batch()
    x, y = jax.device_get((batch["inputs"], batch["targets"]))
    expected = plain_gradient(dict(before), x, y)
    for name, gradient in stepper.gradients().items():
        np.testing.assert_allclose(gradient, expected[name], **CLOSE)
    norms, activations = stepper.norms(), stepper.activations()
    assert list(activations) == list(plain(before, x))
    for name, output in plain(before, x).items():
        np.testing.assert_allclose(activations[name], output, **CLOSE)
    assert len(repr(activations).splitlines()) == 6

    loss = stepper.step()["loss"]
    assert list(norms.index) == ["blocks/0/linear", "blocks/1/linear", "head"]
    np.testing.assert_allclose(norms["gradient"], norms_of(expected), **CLOSE)
    np.testing.assert_allclose(norms["update"], RATE * norms["gradient"], **CLOSE)
    np.testing.assert_allclose(norms["parameter"], norms_of(stepper.parameters()), **CLOSE)
    assert stepper.shardings().loc["head/kernel", "shard"] == (
        stepper.state.parameters["head"]["kernel"].addressable_shards[0].data.shape
    )

    stepper.state = first  # an earlier state stays usable
    assert stepper.step(batch | {"targets": 1 - y})["loss"] != loss
    stepper.state = first
    assert (stepper.step()["loss"], stepper.steps) == (loss, 1)
    with pytest.raises(UserError, match=r"`inputs` of this batch is \[4, 4\], but must be \[8, 4"):
        stepper.step(batch | {"inputs": x[:4]})
    with pytest.raises(UserError, match="trains one model"):
        stepper.drift()


@pytest.mark.exhaustive
def test_a_loaded_linen_run_shows_its_layers_and_continues():
    stepper = Stepper(EXPERIMENT, model=Model("linen"))
    stepper.step()
    run = research.load(stepper.save("run"))
    expected = plain(jax.device_get(stepper.parameters()), X[:3])
    found = run.activations(X[:3].tolist(), ["blocks.linear", "head"])
    np.testing.assert_allclose(found["head"], expected["head"], **CLOSE)
    calls = [expected[f"blocks/{n}/linear"] for n in range(2)]
    np.testing.assert_allclose(found["blocks/linear"], calls, **CLOSE)
    assert run.shardings().loc["blocks/linear/kernel", "shape"] == (2, 4, 4)
    with pytest.raises(UserError, match=r"'hed' matches no layer.*head"):
        run.activations(X[:3], "hed")
    with pytest.raises(UserError, match="log_layers=True"):
        run.norms()
    continued = Stepper(run)
    assert continued.step()["loss"] == stepper.step()["loss"]
    assert continued.save().metrics["step"].tolist() == [1, 2]


@pytest.mark.exhaustive
def test_replicas_drift_by_their_gradients_until_they_are_averaged():
    stepper = Stepper(EXPERIMENT, algorithm=DiLoCo(replicas=2, period=2))
    batch, parameters = jax.device_get((stepper.next_batch(), dict(stepper.parameters())))
    halves = [
        plain_gradient(parameters, batch["inputs"][rows], batch["targets"][rows])
        for rows in (slice(4), slice(4, 8))
    ]
    for name, gradient in stepper.gradients().items():
        np.testing.assert_allclose(gradient, (halves[0][name] + halves[1][name]) / 2, **CLOSE)
    stepper.step()
    expected = norms_of(jax.tree.map(lambda a, b: RATE * (a - b) / 2, *halves))
    np.testing.assert_allclose(stepper.drift(), np.transpose([expected, expected]), **CLOSE)
    stepper.step()
    assert not stepper.drift().any(axis=None)


@pytest.mark.exhaustive
def test_a_branch_starts_from_the_mean_of_the_replicas():
    """After one step of SGD, that mean has taken the step of the whole batch."""
    stepper = Stepper(EXPERIMENT, algorithm=DiLoCo(replicas=2, period=3))
    batch, parameters = jax.device_get((stepper.next_batch(), dict(stepper.parameters())))
    gradient = plain_gradient(parameters, batch["inputs"], batch["targets"])
    mean = jax.tree.map(lambda x, g: x - RATE * g, parameters, gradient)
    stepper.step()
    run = research.branch(stepper.save(), algorithm="synchronous", steps=2, learning_rate=1e-30)
    np.testing.assert_allclose(run.module(X), plain(mean, X)["head"], **CLOSE)


def test_a_stepper_with_another_batch_size_continues_at_the_next_example():
    stepper = Stepper(EXPERIMENT, model=research.LinearConfig())
    stepper.step()
    expected = np.asarray(stepper.next_batch()["inputs"])[:4]
    halved = Stepper(stepper.save(), batch=4)
    for each in (halved, Stepper(halved.save())):
        np.testing.assert_array_equal(each.next_batch()["inputs"], expected)


@pytest.mark.exhaustive
def test_clients_drift_by_their_local_steps():
    algorithm = FedAvg(partition=Quantity(num_clients=2), clients_per_round=2, local_steps=1)
    stepper = Stepper(EXPERIMENT, algorithm=algorithm)
    batch, parameters = jax.device_get((stepper.next_batch(), dict(stepper.parameters())))
    x, y = batch["inputs"].reshape(-1, 4), batch["targets"].reshape(-1)
    rows = [order[order > 0] for order in batch["order"][:, 0]]
    own = [plain_gradient(parameters, x[each], y[each]) for each in rows]
    expected = norms_of(jax.tree.map(lambda a, b: RATE * (a - b) / 2, *own))
    np.testing.assert_allclose(stepper.drift(), np.transpose([expected, expected]), **CLOSE)
    for name, gradient in stepper.gradients().items():
        mean = np.average([each[name] for each in own], 0, [len(each) for each in rows])
        np.testing.assert_allclose(gradient, mean, **CLOSE)


def test_a_step_that_is_not_finite_names_its_layer_and_is_not_taken():
    stepper = Stepper(EXPERIMENT, model=Model("roots"))
    batch = jax.device_get(stepper.next_batch())
    for row, sentence in [
        ([np.nan, 0, 0, 0], "the input of layer first is not finite, and no layer is before it"),
        (
            [0, -10, 0, 0],
            "the input of layer second is not finite, and it is computed after .* first",
        ),
        ([0, -9, 0, 0], "first gradient of the backward pass that is not is that of layer first"),
    ]:
        with pytest.raises(Diverged, match=sentence):
            stepper.step(batch | {"inputs": np.vstack([batch["inputs"][:7], row])})
    assert stepper.step()["step"] == 1


@pytest.mark.exhaustive
def test_a_run_repeats_its_steps_to_name_the_layer_that_is_not_finite():
    x = X.copy()
    x[research.prepare(EXPERIMENT).training.batches.indexes(3)[5], :2] = 0, -10  # in step 4
    data = replace(EXPERIMENT.data, train=(x, Y))
    with pytest.raises(Diverged, match=r"at step 4, .* the input of layer second is not finite"):
        research.train(EXPERIMENT, model=Model("roots"), data=data, steps=8, checkpoint_every=2)


@pytest.mark.exhaustive
def test_logged_norms_are_those_of_the_steps_and_change_no_loss():
    experiment = EXPERIMENT.replace(log_every=2, checkpoint_every=2)
    run, stepper = research.train(experiment, log_layers=True), Stepper(experiment)
    for _ in range(3):
        stepper.step()
    np.testing.assert_allclose(run.norms(), stepper.norms(), **CLOSE)
    assert stepper.step()["loss"] == run.metrics["loss"][-1]
    for kind in ("gradient", "parameter"):  # the step computes these norms itself
        total = np.linalg.norm(run.norms(step=2)[kind])
        np.testing.assert_allclose(total, run.metrics[f"{kind}_norm"][1], **CLOSE)
    assert all(map(metric, run.metrics)) and np.isfinite(run.metrics["gradient_variance"][1:]).all()

    def program(**settings):
        setup = research.prepare(experiment.replace(**settings))
        with jax.set_mesh(setup.mesh):
            return setup.training.lower().as_text()

    assert program() == program(log_layers=True, profile=(1, 2))
    with pytest.raises(UserError, match="log-layers True logs gradients without noise"):
        research.train(experiment, algorithm=DPSGD(noise_multiplier=1.0), log_layers=True)


@dataclass(frozen=True)
class Regression:
    def build(self, specification, rngs):
        return nnx.Linear(30, 1, use_bias=False, rngs=rngs)


@pytest.mark.exhaustive
def test_the_noise_scale_of_a_linear_regression_is_its_dimension_plus_one():
    """For x ~ N(0, I_d) and an error δ of the weights, g = 2·x·xᵀ·δ. So |G|² = 4·|δ|², and
    E|g|² = 4·(d + 2)·|δ|², which gives tr Σ / |G|² = d + 1."""
    x = np.random.default_rng(0).normal(size=(20_000, 30)).astype(np.float32)
    data = ArraysConfig(train=(x, x[:, :1]), batch=128)
    parts = {"model": Regression(), "data": data, "loss": research.SquaredError()}
    stepper = Stepper(EXPERIMENT, **parts, learning_rate=1e-3, steps=100, log_layers=True)
    scales = [stepper.step().get("gradient_noise_scale") for _ in range(100)]
    # An estimate scatters by about 35 %, so the mean of 80 by 4 %.
    assert np.mean(scales[20:]) == pytest.approx(31, rel=0.12)


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", ROWS)
def test_every_algorithm_can_be_stepped_and_looked_into(name):
    row = ROWS[name]
    case = SMALL[row.case]
    optimizer = replace(EXPERIMENT.optimizer, learning_rate=0.05)
    parts = {"model": case.model, "data": case.data, "optimizer": optimizer, "steps": 8}
    algorithm = row.with_models(4)
    if hasattr(algorithm, "epsilon"):  # the rows have too little noise for their budget
        algorithm = replace(algorithm, epsilon=1e4)
    if algorithm.privacy_needs() != "none":  # the rows have public seeds
        parts["accept"] = "simulated-privacy"
    stepper = Stepper(EXPERIMENT, algorithm=algorithm, **parts)
    stepper.step()
    assert int(stepper.state.step) == 1
    assert (stepper.norms()["gradient"] > 0).all()
    assert len(stepper.activations()["output"])
    if hasattr(row.algorithm, "partition") or row.gradients != "one":
        assert np.isfinite(stepper.drift()).all(axis=None)


def test_a_stepper_stops_when_its_schedule_has_ended_at_a_rate_of_0():
    experiment = Experiment(research.LinearConfig(), ArraysConfig(train=(X, Y), batch=8))
    stepper = Stepper(experiment, steps=2, optimizer=research.AdamW(warmup_steps=0))
    assert [stepper.step()["learning_rate"] > 0 for _ in range(3)] == [True, True, False]
    with pytest.raises(UserError, match="learning rate is 0 after step 2.*more `steps`"):
        stepper.step()
