"""On CPUs, the gradient of a linear layer over tokens is computed with one factor transposed."""

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import research
from research.data import shapes_only
from research.parallel.jaxprs.rewriting import equations_of
from research.parallel.rewrites.operations import cpu_matmuls
from research.runs.preparation.setup import RunSetup
from tests.parallel.with_passes import with_fast_matmuls


def barriers(program):
    names = [equation.primitive.name for equation in equations_of(program.jaxpr)]
    return names.count("optimization_barrier")


def normal(*shape):
    return np.random.default_rng(len(shape)).normal(size=shape).astype(np.float32)


@pytest.mark.parametrize(
    ("formula", "inputs", "weights", "count"),
    [
        ("btf,fo->bto", (4, 64, 6), (6, 5), 1),
        ("btf,fo->bto", (4, 64, 32), (32, 2), 1),  # the narrow factor is transposed
        ("btf,fhd->bthd", (4, 64, 6), (6, 3, 5), 1),
        ("bthd,hdf->btf", (4, 64, 3, 5), (3, 5, 6), 1),
        ("cbtf,cfo->cbto", (3, 4, 64, 6), (3, 6, 5), 1),  # models side by side
        ("btf,fo->bto", (4, 8, 6), (6, 5), 0),
        ("bf,fo->bo", (256, 6), (6, 5), 0),
    ],
)
def test_the_gradients_stay_the_same(formula, inputs, weights, count):
    x, w = normal(*inputs), normal(*weights)
    plain = jax.grad(lambda w, x: jnp.sin(jnp.einsum(formula, x, w)).mean(), (0, 1))
    rewritten = with_fast_matmuls(plain)
    assert barriers(jax.make_jaxpr(rewritten)(w, x)) == count
    for found, expected in zip(jax.jit(rewritten)(w, x), jax.jit(plain)(w, x), strict=True):
        np.testing.assert_allclose(found, expected, atol=1e-6)  # only the order of sums differs


@pytest.mark.exhaustive
def test_a_matmul_of_any_axes_keeps_its_result():
    random = np.random.default_rng(0)
    sizes = dict(zip("cbtfgo", (2, 8, 32, 3, 2, 100), strict=True))

    def axes(free):
        """Shuffles models, summed axes and free axes among themselves, and at times all of them."""
        groups = ["c" * has_models, "bt", free]
        ordered = [letter for group in groups for letter in random.permutation([*group])]
        return [*random.permutation(ordered)] if random.random() < 0.2 else ordered

    count = 0
    for _ in range(24):
        has_models = random.random() < 0.5
        left, right = map(axes, random.permutation([random.choice(["f", "fg"]), "o"]))
        summed = [[side.index(letter) for letter in "bt"] for side in (left, right)]
        batch = [[side.index("c")] if has_models else [] for side in (left, right)]
        x, y = (normal(*(sizes[letter] for letter in side)) for side in (left, right))
        plain = partial(jax.lax.dot_general, dimension_numbers=(summed, batch))
        rewritten = jax.jit(with_fast_matmuls(plain))
        count += barriers(rewritten.trace(x, y).jaxpr)
        np.testing.assert_allclose(rewritten(x, y), plain(x, y), atol=2e-4)  # sums of 256 products
    assert 12 <= count < 24


def test_any_loss_gets_it():
    def loss(w, x):
        return jnp.sin(x @ w).mean()

    x, w = normal(8, 256, 6), normal(6, 5)
    sharded = research.shard(loss, w, x, mesh={"data": -1})
    assert barriers(sharded.jit(sharded.value_and_grad).trace(w, x).jaxpr) == 1


def test_our_transformer_gets_it_in_a_run(monkeypatch):
    model = research.TransformerConfig(layers=1, width=64)
    experiment = research.Experiment(model, research.TextConfig(context=256, batch=8))
    data = shapes_only(experiment.data.specification(), "tokens", 4096)

    def barriers_of_run():
        setup = RunSetup(experiment, experiment.mesh.build(jax.devices()), data)
        with jax.set_mesh(setup.mesh):
            return setup.training.lower().as_text().count("optimization_barrier")

    with_rewrite = barriers_of_run()
    monkeypatch.setattr(cpu_matmuls, "FEWEST_ROWS", 10**9)
    assert with_rewrite - barriers_of_run() == 7  # six layers and the head
