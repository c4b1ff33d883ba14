"""A part of a batch draws its part of the random numbers that the whole batch would draw."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

from research import SGD, MeshConfig

pytestmark = pytest.mark.exhaustive

X = np.random.default_rng(0).normal(size=(12, 5)).astype(np.float32)


class Noisy(nnx.Module):
    def __init__(self, rngs, noise):
        self.linear, self.rngs, self.noise = nnx.Linear(5, 5, rngs=rngs), rngs, noise
        self.dropout = nnx.Dropout(0.5)

    def __call__(self, x):
        x = self.dropout(x, rngs=self.rngs) + self.noise(self.rngs.noise(), x)
        return self.linear(x) * jax.random.uniform(self.rngs(), (5,))


def noisy_loss(outputs, batch, key):
    errors = outputs - batch["targets"] + jax.random.normal(key, outputs.shape)
    return jnp.sum(errors**2), len(errors), {}


def train(fit, noise, microbatches, **options):
    optimizer = SGD(learning_rate=0.1, schedule="constant", microbatches=microbatches)
    return fit(
        lambda rngs: Noisy(rngs, noise),
        (X, X),
        batch=12,
        loss=noisy_loss,
        optimizer=optimizer,
        **options,
    )


def test_microbatches_change_no_noise_of_a_model_or_its_loss(fit):
    def noise(key, x):
        return jax.random.normal(key, x.shape)

    whole, parts = train(fit, noise, 1), train(fit, noise, 3, mesh=MeshConfig(data=2))
    assert parts.losses == pytest.approx(whole.losses, rel=1e-5)  # float32 sums in another order
    jax.tree.map(
        lambda a, b: np.testing.assert_allclose(a, b, atol=1e-5), parts.parameters, whole.parameters
    )


BY_POSITION = {
    "numbered": lambda key, x: jax.vmap(
        lambda i: jax.random.normal(jax.random.fold_in(key, i), (5,))
    )(jnp.arange(len(x))),
    "loop": lambda key, x: jnp.stack(
        [jax.random.normal(jax.random.fold_in(key, i), (5,)) for i in range(len(x))]
    ),
    "beta": lambda key, x: jax.random.beta(key, 1.5, 1.0, (len(x), 1)),
    "pairs": lambda key, x: jax.random.normal(key, (len(x), len(x))) @ x,
    "poisson": lambda key, x: jax.random.poisson(key, 1.0, x.shape),
}


@pytest.mark.parametrize("kind", BY_POSITION)
def test_noise_that_numbers_the_examples_comes_from_the_whole_batch(kind, fit):
    whole, parts = (train(fit, BY_POSITION[kind], count, steps=1) for count in (1, 3))
    assert parts.losses == pytest.approx(whole.losses, rel=1e-5)  # float32 sums in another order


def stratified(model, batch, context):
    times = jnp.arange(len(batch["inputs"]))[:, None] / len(batch["inputs"])
    errors = (model(times * batch["inputs"]) - times) ** 2
    return errors.sum(), errors.size, {"time": times.sum()}


class TwoBlocks(nnx.Module):
    def __init__(self, rngs):
        self.blocks = nnx.List([nnx.Linear(5, 5, rngs=rngs) for _ in range(2)])

    def __call__(self, x):
        return self.blocks[1](jnp.tanh(self.blocks[0](x)))


@pytest.mark.parametrize(
    "mesh", [MeshConfig(data=2), MeshConfig(data=1, stage=2)], ids=["data", "stage"]
)
def test_an_objective_gets_the_row_numbers_of_the_whole_batch(mesh, fit):
    def run(microbatches, **options):
        optimizer = SGD(learning_rate=0.1, schedule="constant", microbatches=microbatches)
        options |= {"objective": stratified, "independent_examples": True, "optimizer": optimizer}
        return fit(TwoBlocks, (X, X), batch=12, steps=2, **options)

    assert run(3, mesh=mesh).losses == pytest.approx(run(1).losses, rel=1e-5)
