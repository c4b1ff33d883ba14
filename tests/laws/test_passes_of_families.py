"""Every family of algorithms gets the passes of synchronous training, in a step and in a run,
unless a row of the table excludes it. The programs are only lowered, so their sizes are real.

The passes that follow from the mesh have the law of front ends, and padding has its own law.
"""

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import research
from research import algorithms
from research.errors import UserError
from research.parallel.rewrites import order
from tests.own_models.axes import Built

LENGTH, WIDTH, TABLE, CLASSES = 2048, 64, 2**16, 32
TOKENS = np.random.default_rng(0).integers(CLASSES, size=(16, LENGTH), dtype=np.int32)
ADAGRAD = partial(optax.adagrad, eps=1e-7)
"""Adagrad has a state to offload, and leaves unread rows alone."""
FAMILIES = {
    "synchronous": algorithms.Synchronous(),
    "replicas": algorithms.DiLoCo(replicas=1),
    "ensemble": algorithms.DeepEnsemble(members=1),
    "server": algorithms.AsyncSGD(workers=2),
    "clients": algorithms.FedAvg(clients_per_round=2, partition=research.data.IID(num_clients=2)),
    "private": algorithms.DPSGD(noise_multiplier=10.0, delta=0.01),
}
KERNELS = {"matmuls in bfloat16", "attention", "the LM head in chunks", "convolutions"}
MOVES_ALL_ROWS = {"step-private", "run-private", "run-ensemble"}
"""Noise moves every row of a table, and a run may have to take back the update of a member."""


class Table(nnx.Module):
    def __init__(self, rngs):
        self.embed = nnx.Embed(TABLE, CLASSES, rngs=rngs)

    def __call__(self, tokens):
        return self.embed(tokens)


class Network(nnx.Module):
    def __init__(self, rngs):
        self.embed = nnx.Embed(CLASSES, WIDTH, rngs=rngs)
        self.convolution = nnx.Conv(WIDTH, WIDTH, (3, 3), rngs=rngs)
        self.head = nnx.Linear(WIDTH, CLASSES, use_bias=False, rngs=rngs)

    def __call__(self, tokens):
        x = self.embed(tokens)
        x = self.convolution(x.reshape(len(x), 32, -1, WIDTH)).reshape(x.shape)
        scores = jnp.einsum("bqd,bkd->bqk", x, x)
        return self.head(jnp.einsum("bqk,bkd->bqd", jax.nn.softmax(scores.astype("float32")), x))


def lower_step(network, algorithm, offload):
    def create(key=None):
        model = network(nnx.Rngs(0))
        return model, nnx.Optimizer(model, ADAGRAD(0.1), wrt=nnx.Param)

    def train(model, optimizer, tokens):
        def loss(model):
            return optax.softmax_cross_entropy_with_integer_labels(model(tokens), tokens).mean()

        optimizer.update(model, research.grad(loss)(model))

    options = {"mesh": {"data": 1}, "dtype": "bfloat16", "max_logits": 2**14, "offload": offload}
    if algorithm is not FAMILIES["synchronous"]:
        options["algorithm"] = algorithm
    step = research.jit(train, **options)
    batch = TOKENS[:2]
    state = step.init(create, batch)
    if algorithm is FAMILIES["clients"]:
        batch = {0: batch, 1: batch}
    if algorithm is FAMILIES["private"]:
        batch = next(step.batches(state, TOKENS, steps=1))
    step.lower(*state, batch)


def lower_run(network, algorithm, offload):
    experiment = research.Experiment(
        model=Built(network),
        data=research.ArraysConfig(train=(TOKENS, TOKENS), validation=(TOKENS, TOKENS), batch=2),
        optimizer=ADAGRAD,
        algorithm=algorithm,
        mesh=research.MeshConfig(data=1),
        run=research.RunConfig(steps=1),
    )
    settings = {"compute.dtype": "bfloat16", "compute.max_logits": 2**14}
    setup = research.prepare(experiment.replace(settings | {"sharding.offload": offload}))
    with jax.set_mesh(setup.mesh):
        setup.training.lower()


@pytest.fixture
def fired(monkeypatch):
    """The names of the passes that have changed a program."""
    names = set()

    def watched(row):
        def rewrite(settings, notes):
            original = row.rewrite(settings, notes)

            def of_equation(equation, nesting):
                replacement = original(equation, nesting)
                names.update([] if replacement is None else [row.name])
                return replacement

            return of_equation

        def finish(settings, program):
            finished = row.finish(settings, program)
            names.update([] if finished is program else [row.name])
            return finished

        return row._replace(rewrite=row.rewrite and rewrite, finish=row.finish and finish)

    monkeypatch.setattr(order, "PASSES", tuple(map(watched, order.PASSES)))
    return names


each_family = pytest.mark.parametrize("family", FAMILIES)
each_entry = pytest.mark.parametrize("lower", [lower_step, lower_run], ids=["step", "run"])


@pytest.mark.slow_cases("run-*")
@each_family
@each_entry
def test_a_family_gets_the_kernels_and_offloads_unless_its_row_refuses(lower, family, fired):
    algorithm = FAMILIES[family]
    if algorithm.offloads:
        lower(Network, algorithm, "optimizer")
        assert "offloading" in fired
    else:
        with pytest.raises(UserError, match=order.LASTING_STATE.text):
            lower(Network, algorithm, "optimizer")
        lower(Network, algorithm, None)
    assert KERNELS - fired == set()


@each_family
@each_entry
def test_a_family_updates_only_the_read_rows_in_mixed_precision(lower, family, fired, request):
    lower(Table, FAMILIES[family], None)
    assert ("sparse rows" in fired) == (request.node.callspec.id not in MOVES_ALL_ROWS)
