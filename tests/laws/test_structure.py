"""Renaming or staging a user's layers changes neither the losses nor what replicas exchange.

The reference is a plain list of layers, in which no array is stacked.
"""

import re
from dataclasses import dataclass
from functools import cache

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import research
from research.algorithms import (
    SPARTA,
    Adasum,
    DeMo,
    DiLoCo,
    FedAvg,
    GradientAveraging,
    SparseLoCo,
    StreamingDiLoCo,
)
from research.communication import QSGD, Int8, PowerSGD, Sign, TopK
from research.errors import UserError
from research.optimizers import OwnOptimizer, groups_by_name, matrix_dimensions
from research.recipe.evaluation.one_model import evaluator_of
from tests.laws.run import RELATIVE

WIDTH, LAYERS = 16, 4


class Network(nnx.Module):
    """`blocks` sorts before `head`, and `layers` after it."""

    def __init__(self, name, form, rngs):
        self.name, self.form = name, form
        layers = [nnx.Linear(WIDTH, WIDTH, rngs=rngs) for _ in range(LAYERS)]
        if form == "scan":
            setattr(self, name, jax.tree.map(lambda *each: jnp.stack(each), *layers))
        else:
            setattr(self, name, (nnx.List if form == "list" else research.layers.Blocks)(layers))
        self.head = nnx.Linear(WIDTH, 8, rngs=rngs)

    def __call__(self, x):
        layers = getattr(self, self.name)
        if self.form == "scan":
            x, _ = jax.lax.scan(lambda x, layer: (layer(x), None), x, layers)
        elif self.form == "Blocks":
            x = layers(x)
        else:
            for layer in layers:
                x = layer(x)
        return self.head(x)


@dataclass(frozen=True)
class Model:
    name: str = "layers"
    form: str = "list"

    def build(self, specification, rngs):
        return Network(self.name, self.form, rngs)


X = np.random.default_rng(0).normal(size=(100, WIDTH)).astype(np.float32)
BASE = research.Experiment(
    model=Model(),
    data=research.ArraysConfig(train=(X, X[:, :8].argmax(axis=1)), batch=16),
    optimizer=research.SGD(learning_rate=0.2, schedule="constant", microbatches=2),
    mesh=research.MeshConfig(data=1),
    run=research.RunConfig(steps=5, log_every=1, tensorboard=False),
)
ALGORITHMS = {
    "powersgd": GradientAveraging(replicas=2, exchange=PowerSGD(2)),
    "top-k": GradientAveraging(replicas=2, exchange=TopK(0.1, whole_vectors=True)),
    "int8": GradientAveraging(replicas=2, exchange=Int8()),
    "sign": GradientAveraging(replicas=2, exchange=Sign()),
    "qsgd": GradientAveraging(replicas=2, exchange=QSGD()),
    "adasum": Adasum(replicas=2),
    "demo": DeMo(replicas=2, share=0.1, signs=False),
    "sparseloco": SparseLoCo(replicas=2, period=2, share=0.2),
    "sparta": SPARTA(replicas=2, period=2),
    "streaming": StreamingDiLoCo(replicas=2, period=2, exchange=PowerSGD(2)),
}
STAGED = {"mesh": {"stage": 2}, "pipeline": {"blocks": "layers"}}
INTERLEAVED = STAGED | {"pipeline": {"blocks": "layers", "schedule": "interleaved", "rounds": 2}}
FORMS = {
    "plain": {},
    "renamed": {"model": Model("blocks")},
    "staged": STAGED | {"mesh": {"stage": 2, "replica": 2}},
    "interleaved": INTERLEAVED,
    "a layer on each stage": STAGED | {"mesh": {"stage": 4}, "optimizer": {"microbatches": 4}},
    "scan": {"model": Model(form="scan")},
    "Blocks": {"model": Model(form="Blocks")},
}


@cache
def trained(algorithm, form):
    stepper = research.Stepper(BASE, algorithm=ALGORITHMS[algorithm], **FORMS[form])
    steps = [stepper.step() for _ in range(5)]
    return [step["loss"] for step in steps], [step["bytes_sent"] for step in steps]


@pytest.mark.ci_cases("powersgd-staged")
@pytest.mark.quick_cases
@pytest.mark.parametrize(
    ("algorithm", "form"),
    [
        *((name, form) for name in ALGORITHMS for form in ("renamed", "staged")),
        *((name, "interleaved") for name in ALGORITHMS),
        ("streaming", "a layer on each stage"),
        *((name, form) for name in ("adasum", "demo") for form in ("scan", "Blocks")),
    ],
)
def test_losses_and_bytes_are_those_of_a_plain_list(algorithm, form):
    (losses, sent), (expected, expected_bytes) = (
        trained(algorithm, form),
        trained(algorithm, "plain"),
    )
    assert sent == expected_bytes
    assert losses == pytest.approx(expected, rel=RELATIVE)


@pytest.mark.exhaustive
@pytest.mark.parametrize("form", ["renamed", "scan", "Blocks"])
def test_powersgd_sends_two_factors_of_every_matrix(form):
    factors, biases = 2 * (LAYERS * 2 * WIDTH + WIDTH + 8), LAYERS * WIDTH + 8
    assert trained("powersgd", form)[1][0] == 4 * (factors + biases)


@pytest.mark.exhaustive
def test_a_resume_into_stages_keeps_the_state_of_the_exchange(tmp_path):
    """Uses as many replicas as layers, so that shapes do not tell their dimensions apart."""
    algorithm = GradientAveraging(replicas=LAYERS, exchange=PowerSGD(2))
    run = research.train(BASE, algorithm=algorithm, keep_every=2, directory=str(tmp_path / "run"))
    staged = research.branch(run, step=2, directory=str(tmp_path / "staged"), **STAGED)
    assert list(staged.metrics["loss"]) == pytest.approx(list(run.metrics["loss"]), rel=RELATIVE)


@pytest.fixture(scope="module")
def parent(tmp_path_factory):
    adam = research.AdamW(learning_rate=0.01, schedule="constant", microbatches=2)
    return research.train(
        BASE, optimizer=adam, steps=2, directory=str(tmp_path_factory.mktemp("run"))
    )


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("change", "stages"),
    [
        ({"learning_rate": 0.005}, STAGED),
        ({"algorithm": DiLoCo(replicas=2, period=2)}, INTERLEAVED),
    ],
    ids=["rate", "algorithm"],
)
def test_a_branch_into_stages_keeps_the_state_of_adam(change, stages, parent, tmp_path):
    plain, staged = (
        research.branch(parent, steps=5, directory=str(tmp_path / name), **change, **more)
        for name, more in {"plain": {}, "staged": stages}.items()
    )
    assert list(staged.metrics["loss"]) == pytest.approx(list(plain.metrics["loss"]), rel=RELATIVE)


@pytest.mark.exhaustive
def test_a_branch_warns_if_it_drops_the_state_of_the_optimizer(parent, tmp_path, capsys):
    research.branch(parent, steps=3, optimizer=BASE.optimizer, directory=str(tmp_path / "run"))
    assert "note: this branch drops the state of the parent's optimizer" in capsys.readouterr().err


LAMB = research.optimizers.LAMB(learning_rate=0.05, schedule="constant", microbatches=2)
CLIENTS = FedAvg(partition=research.data.IID(num_clients=2), clients_per_round=2, local_steps=2)


def losses_of(**settings):
    stepper = research.Stepper(BASE, **settings)
    return [stepper.step()["loss"] for _ in range(4)]


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("algorithm", "form"),
    [("synchronous", "interleaved"), ("synchronous", "Blocks"), (CLIENTS, "scan")],
    ids=["interleaved", "Blocks", "clients"],
)
def test_lamb_has_the_norms_that_optax_has_for_a_plain_list(algorithm, form):
    of_optax = research.optimizers.Optax(
        name="lamb", learning_rate=0.05, schedule="constant", microbatches=2
    )
    losses = losses_of(algorithm=algorithm, optimizer=LAMB, **FORMS[form])
    assert losses == pytest.approx(losses_of(algorithm=algorithm, optimizer=of_optax), rel=RELATIVE)


def test_no_matrix_of_an_adapter_spans_layers():
    adapter = {"blocks": {"attention": {"query": {"lora_down": jnp.zeros((LAYERS, WIDTH, 2))}}}}
    assert [*research.Muon().for_model(adapter, None, 1).matrices.values()] == ["io"]


def norms_and_ranks():
    """Has a global norm, norms and factors of arrays, a mask by rank, and a branch around all."""
    decay = optax.add_decayed_weights(0.1, lambda tree: jax.tree.map(lambda w: w.ndim > 1, tree))
    adafactor = optax.adafactor(0.05, min_dim_size_to_factor=2)
    return optax.apply_if_finite(optax.chain(optax.clip_by_global_norm(0.1), decay, adafactor), 3)


def rates_by_depth():
    def scaled(path, update):
        return update * 0.5 ** sum(key.key for key in path if isinstance(key.key, int))

    by_depth = optax.stateless(lambda updates, _: jax.tree.map_with_path(scaled, updates))
    return optax.chain(optax.add_noise(0.1, 0.5, key=0), optax.novograd(0.1), by_depth)


def history():
    return optax.chain(optax.scale_by_lbfgs(3), optax.scale(-0.1))


def in_groups():
    muon = optax.contrib.muon(0.1, muon_weight_dimension_numbers=matrix_dimensions)
    groups = groups_by_name({"layers*/bias": "lars", "*": "muon"})
    return optax.partition({"lars": optax.lars(0.1), "muon": muon}, groups)


def updated(optimizer, **settings):
    """Returns the module's parameters after two updates, the compiled update, and its state."""
    if callable(optimizer):
        optimizer = OwnOptimizer(function=optimizer, microbatches=2)
    setup = research.prepare(BASE.replace(optimizer=optimizer, **settings))
    single = setup.training.engine.single

    def update(state):
        gradients = jax.tree.map(lambda w: jnp.exp(3 * w), state.parameters)
        return single.apply_update(state, gradients, None, jnp.float32(1))[0]

    with jax.set_mesh(setup.mesh):
        state = single.init()
        program = jax.jit(update, out_shardings=single.shardings).lower(state).compile()
        state = program(program(state))
        parameters = jax.tree.leaves(jax.jit(evaluator_of(setup.training.engine).parameters)(state))
    return np.concatenate([*map(np.ravel, parameters)]), program.as_text(), state.optimizer


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("function", "stages"),
    [
        pytest.param(norms_and_ranks, INTERLEAVED, id="norms"),
        *(
            pytest.param(each, STAGED, id=each.__name__, marks=pytest.mark.exhaustive)
            for each in (rates_by_depth, history, in_groups)
        ),
    ],
)
def test_optax_sees_single_layers_that_stay_on_their_stages(function, stages):
    parameters, program, state = updated(function, **stages)
    assert parameters == pytest.approx(updated(function)[0], abs=1e-5)  # float32, other sums
    assert all("stage" in x.sharding.spec for x in jax.tree.leaves(state) if x.size > 2 * WIDTH**2)
    if function in (norms_and_ranks, in_groups):
        assert not re.search(rf"{WIDTH},{WIDTH}\].* (all-|collective-)[a-z-]+\(", program)


def for_stacks(optimizer):
    labels = {"layers": {"kernel": "trained", "bias": "frozen"}, "head": "trained"}
    return optax.partition({"trained": optimizer(0.1), "frozen": optax.set_to_zero()}, labels)


def with_norms_of_stacks():
    return for_stacks(optax.lamb)


def test_an_optimizer_may_not_take_the_norm_of_a_stack():
    with pytest.raises(UserError, match="which would get one norm"):
        updated(with_norms_of_stacks, **STAGED)


def adam_for_stacks():
    return for_stacks(optax.adam)


def named_stacks():
    labels = groups_by_name({"layers/bias": "frozen", "*": "trained"})
    return optax.partition({"trained": optax.sgd(0.1), "frozen": optax.set_to_zero()}, labels)


@pytest.mark.exhaustive
@pytest.mark.parametrize("function", [adam_for_stacks, named_stacks])
def test_an_optimizer_may_name_the_stacks(function):
    assert np.sum(updated(function, **STAGED)[0] == 0) == LAYERS * WIDTH  # biases begin at 0


NOVOGRAD = research.Optax(name="novograd", learning_rate=0.1, schedule="constant", microbatches=2)


@pytest.mark.exhaustive
def test_a_resume_into_stages_keeps_the_norm_of_each_layer(tmp_path):
    run = research.train(BASE, optimizer=NOVOGRAD, keep_every=2, directory=str(tmp_path / "run"))
    staged = research.branch(run, step=2, directory=str(tmp_path / "staged"), **STAGED)
    assert list(staged.metrics["loss"]) == pytest.approx(list(run.metrics["loss"]), rel=RELATIVE)
