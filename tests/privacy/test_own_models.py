"""A user's model cannot carry one unit of privacy into the clipped vector of another."""

import shutil
from contextlib import suppress
from dataclasses import dataclass

import jax
import numpy as np
import optax
import pytest
from flax import nnx

import research
from research.algorithms import DPSGD, DeepEnsemble, FedAvg, FedAvgDPSGD
from research.algorithms.federated.engine.base import ClientPrivacy
from research.data import IID
from research.errors import UserError
from research.parallel.spmd.side_by_side import side_by_side
from research.privacy.accounting import CROSSED_DEVICES, UNBOUNDED_INFLUENCE, UNPROVEN_GHOST
from research.run_folder.storage.folder import RunFolder
from research.runs.preparation.prepare import prepare
from research.runs.preparation.privacy_releases import EXAMINED
from research.runs.storage.guarantee import judge
from research.tools.checks import Trial
from research.tools.checks.training import examples_have_bounded_influence
from tests.own_models.axes import Built

X = np.random.default_rng(0).normal(size=(24, 4, 3)).astype(np.float32)  # [examples, time, width]
Y = np.arange(24) % 2
PRIVATE = DPSGD(noise_multiplier=3.0, microbatch=4)
CLIENTS = {"partition": IID(num_clients=2), "clients_per_round": 2}
PRIVATE_CLIENTS = FedAvg(
    privacy=ClientPrivacy(noise_multiplier=3.0), sampling="poisson", weighting="uniform", **CLIENTS
)
REACHED = []
"""The numbers of devices that collectives have reached while they were traced."""


def tried_mean(x):
    """The idiom of code that runs both inside and outside of `pmap`."""
    for axis in ("data", "fsdp", "replica"):
        with suppress(NameError):
            x = x + jax.lax.pmean(x, axis)
            REACHED.append(jax.lax.axis_size(axis))
    return x


@jax.custom_vjp
def tried_backward(x):
    return x


tried_backward.defvjp(lambda x: (x, None), lambda _, gradient: (tried_mean(gradient),))


def mean_beside_a_kernel(x):
    kernel = jax.shard_map(abs, in_specs=jax.P(), out_specs=jax.P(), axis_names={"tensor"})
    REACHED.append(jax.lax.axis_size("data"))
    return kernel(jax.lax.pmean(x, "data"))


def with_neighbor(x):
    """Looks like the identity, but the callback gets all examples of a `vmap` at once."""

    def neighbor(rows):
        return np.roll(rows, 1, axis=0) - rows

    return x + jax.pure_callback(neighbor, x, jax.lax.stop_gradient(x), vmap_method="expand_dims")


def with_noise_of_host(x):
    def noise(rows):
        return np.random.default_rng().normal(size=rows.shape).astype(rows.dtype)

    return x + jax.pure_callback(noise, x, jax.lax.stop_gradient(x), vmap_method="expand_dims")


IDIOMS = {
    "plain": lambda x: x,
    "tried": lambda x: tried_backward(tried_mean(x)),
    "kernel": mean_beside_a_kernel,
    "neighbor": with_neighbor,
    "noise": with_noise_of_host,
}


class Module(nnx.Module):
    def __init__(self, idiom, rngs):
        self.head = nnx.Linear(3, 2, rngs=rngs)
        self.idiom = IDIOMS[idiom]

    def __call__(self, x):
        return self.idiom(self.head(x)).mean(axis=1)


class WithKernel(Module):
    """A class of its own, because a process remembers the axes that a class has missed."""


class Subclass(research.models.Model):
    __init__ = Module.__init__

    def __call__(self, inputs, *, train=False, keys=None):
        return Module.__call__(self, inputs)


@dataclass(frozen=True)
class Model:
    idiom: str
    kind: str = "module"

    def build(self, specification, rngs):
        classes = {"module": Module, "subclass": Subclass, "kernel": WithKernel}
        return classes[self.kind](self.idiom, rngs)


def in_a_loop(head, x):
    return jax.lax.map(head, x.swapaxes(0, 1)).mean(axis=0)


LAYOUTS = {  # ways to apply a layer to inputs [batch, time, width]
    "flat": lambda head, x: head(x.reshape(-1, 3)).reshape(len(x), -1, 2).mean(axis=1),
    "time-major": lambda head, x: head(x.swapaxes(0, 1)).mean(axis=0),
    "flat time-major": lambda head, x: (
        head(x.swapaxes(0, 1).reshape(-1, 3)).reshape(-1, len(x), 2).mean(axis=0)
    ),
    "reversed": lambda head, x: head(x[::-1])[::-1].mean(axis=1),
    "constant": lambda head, x: head(np.ones((4, 3), np.float32)).sum(axis=0) * x[:, 0, :2],
    "loop": in_a_loop,
}


class Arranged(research.models.Model):
    def __init__(self, layout, rngs):
        self.head = nnx.Linear(3, 2, rngs=rngs)
        self.layout = layout

    def __call__(self, inputs, *, train=False, keys=None):
        return LAYOUTS[self.layout](self.head, inputs)


@dataclass(frozen=True)
class Layout:
    name: str

    def build(self, specification, rngs):
        return Arranged(self.name, rngs)


def tried_loss(logits, batch):
    losses = optax.softmax_cross_entropy_with_integer_labels(tried_mean(logits), batch["targets"])
    return losses.sum(), len(losses), {}


def experiment(model, algorithm=PRIVATE, **settings):
    return research.Experiment(
        model=model,
        data=research.ArraysConfig((X[:16], Y[:16]), (X[16:], Y[16:]), batch=8, classes=2),
        algorithm=algorithm,
        optimizer=research.SGD(learning_rate=0.1, schedule="constant"),
        mesh=research.MeshConfig(data=1),
        run=research.RunConfig(steps=1, tensorboard=False),
    ).replace(settings)


DATA, REPLICA = {"mesh.data": 2}, {"mesh.replica": 2}


@pytest.mark.parametrize(
    ("model", "algorithm", "settings"),
    [
        (Model("tried"), PRIVATE, DATA | {"loss": tried_loss}),
        (Model("tried", "subclass"), PRIVATE, {"mesh.fsdp": 2, "sharding.zero": 1}),
        (Model("kernel", "kernel"), PRIVATE, DATA),
        (Model("tried"), FedAvgDPSGD(noise_multiplier=3.0, **CLIENTS), REPLICA),
        (Model("tried"), PRIVATE_CLIENTS, REPLICA),
        (Model("tried"), DeepEnsemble(members=2, member_data="disjoint"), REPLICA),
    ],
    ids=["module", "subclass", "kernel", "examples-of-clients", "clients", "teachers"],
)
def test_no_collective_reaches_the_units_of_another_device(model, algorithm, settings):
    setup = prepare(experiment(model, algorithm, **settings))
    REACHED.clear()
    with jax.set_mesh(setup.mesh):
        setup.training.lower()
    assert max(REACHED, default=1) == 1


@pytest.mark.parametrize(
    ("algorithm", "settings"),
    [(PRIVATE, DATA), (FedAvgDPSGD(noise_multiplier=3.0, **CLIENTS), REPLICA)],
    ids=["dp-sgd", "clients"],
)
def test_a_new_run_is_refused_if_an_example_changes_other_gradients(algorithm, settings):
    with pytest.raises(UserError, match="changes the gradients of the others, so ε would not hold"):
        research.Stepper(experiment(Model("neighbor"), algorithm, **settings))


def test_check_measures_the_influence_on_a_grid():
    exact = {"algorithm.exact_noise": True}
    [problem] = examples_have_bounded_influence(Trial(experiment(Model("neighbor"), **exact), 1))
    assert "changes the gradients of the others" in problem  # and its own by no more than C


def test_random_numbers_of_the_host_are_not_taken_for_mixing():
    with pytest.raises(UserError, match="draws random numbers outside of JAX"):
        research.Stepper(experiment(Model("noise")))


MIXING = {
    "centered": lambda x: x - x.mean(0),
    "faint": lambda x: x - 1e-4 * x.mean(0),  # too little for a comparison of gradients
    "rolled": lambda x: x * jax.numpy.roll(x, 1, 0),  # no statistic of the batch shows it
    "counted": lambda x: x / len(x),
    "numbered": lambda x: x * np.arange(len(x))[:, None, None],
}


@pytest.mark.parametrize("name", MIXING)
def test_a_model_that_mixes_examples_is_not_trained_on_single_ones(monkeypatch, name):
    monkeypatch.setitem(IDIOMS, name, MIXING[name])
    with pytest.raises(UserError, match="mixes the examples of a batch at .*test_own_models.py"):
        research.Stepper(experiment(Model(name)))


class WithExperts(nnx.Module):
    def __init__(self, rngs):
        self.mixture = research.layers.MixtureOfExperts(3, 4, 2, rngs=rngs)
        self.head = nnx.Linear(3, 2, rngs=rngs)

    def __call__(self, x):
        return self.head(self.mixture(x).mean(1))


def test_a_model_with_our_experts_is_trained():
    assert "with DPSGD at step 0" in repr(research.Stepper(experiment(Built(WithExperts))))


def test_a_model_whose_examples_no_proof_follows_is_trained(monkeypatch):
    monkeypatch.setitem(IDIOMS, "listed", lambda x: jax.numpy.stack([row * 2 for row in x]))
    single = research.Stepper(experiment(Model("listed")))._training.engine.single
    assert single.built.may_mix(train=True)


@pytest.mark.parametrize(
    "layout", ["time-major", "flat time-major", "constant", "reversed", "loop"]
)
def test_examples_are_clipped_wherever_a_layer_has_them(layout):
    """The microbatch has as many examples as time steps, so no shape tells them apart."""
    setup = prepare(experiment(Layout(layout), **{"algorithm.norm_method": "ghost"}))
    module = Arranged(layout, nnx.Rngs(0))
    parameters = nnx.to_pure_dict(nnx.state(module))
    rows = {"inputs": X[:4], "targets": Y[:4].astype(np.int32), "weights": np.ones(4, np.float32)}
    rows["keys"] = jax.random.split(jax.random.key(0), 4)

    def clipped(x, target):
        def loss(head):
            logits = LAYOUTS[layout](lambda x: x @ head["kernel"] + head["bias"], x[None])
            return optax.softmax_cross_entropy_with_integer_labels(logits[0], target)

        gradient = jax.grad(loss)(parameters["head"])
        return gradient["kernel"] * jax.numpy.minimum(1, 0.01 / optax.tree.norm(gradient))

    expected = jax.jit(jax.vmap(clipped))(X[:4], Y[:4]).sum(axis=0)
    with jax.set_mesh(setup.mesh):
        summed = jax.jit(setup.training.engine.clipping(4).summed)
        found = summed((parameters, {}), rows, np.float32([0.01]))
    np.testing.assert_allclose(found["head"]["kernel"], expected, atol=1e-7)  # 1e-5 of the norm


def as_of_an_earlier_version(run, copy):
    folder = RunFolder(shutil.copytree(run, copy))
    releases = folder.read("releases")
    del releases[EXAMINED]
    folder.write("releases", releases)
    return folder


@pytest.mark.exhaustive
def test_steps_of_an_earlier_version_lose_their_verdict_if_a_collective_crossed_devices(tmp_path):
    run = tmp_path / "run"
    research.train(experiment(Model("tried"), **DATA, directory=str(run)))
    crossed = as_of_an_earlier_version(run, tmp_path / "crossed")
    research.resume(crossed.path, {"mesh.data": 1})
    assert judge(crossed) == (CROSSED_DEVICES,)
    assert not crossed.read("guarantee")["holds"]

    alone = as_of_an_earlier_version(run, tmp_path / "alone")
    config = alone.read("config")
    alone.write("config", config | {"mesh": config["mesh"] | {"data": 1}})
    research.resume(alone.path)
    research.resume(run)
    assert judge(alone) == judge(RunFolder(run)) == ()


@pytest.mark.exhaustive
def test_steps_of_an_earlier_version_lose_their_verdict_if_ghost_clipping_guessed(tmp_path):
    research.train(experiment(Layout("flat time-major"), directory=str(tmp_path / "run")))
    guessed = as_of_an_earlier_version(tmp_path / "run", tmp_path / "guessed")
    research.resume(
        guessed.path, {"algorithm.norm_method": "per_example"}, steps=2, accept="simulated-privacy"
    )
    assert judge(guessed) == (UNPROVEN_GHOST,)


@pytest.mark.exhaustive
def test_a_stored_run_that_fails_the_test_continues_without_its_verdict(tmp_path, monkeypatch):
    research.train(experiment(Model("plain"), directory=str(tmp_path / "run")))
    monkeypatch.setitem(IDIOMS, "plain", with_neighbor)  # as after a change of a library
    research.resume(tmp_path / "run")
    fault, doubt = judge(RunFolder(tmp_path / "run"))
    assert fault == UNBOUNDED_INFLUENCE and "a callback in the model" in doubt


def test_gradients_of_ragged_dot_are_those_of_dense_experts():
    """JAX has no `vmap` for `ragged_dot` with shared weights."""
    weights, sizes = X[:2].swapaxes(1, 2), np.array([[1, 3], [4, 0], [2, 2]])

    def gradient(rows, sizes):
        return jax.grad(lambda weights: jax.lax.ragged_dot(rows, weights, sizes).sum())(weights)

    found = jax.jit(side_by_side(gradient))(X[:3], sizes)
    for gradients, rows, (first, _) in zip(found, X[:3], sizes, strict=True):
        expected = np.stack([rows[:first].sum(axis=0), rows[first:].sum(axis=0)])[..., None]
        np.testing.assert_allclose(gradients, expected.repeat(4, -1), atol=1e-6)  # order of sums
