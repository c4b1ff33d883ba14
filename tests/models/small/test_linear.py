"""Softmax regression."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

from research.errors import UserError
from research.models.small.linear_and_mlp import LinearConfig
from research.models.specification import Specification

MNIST = Specification(shape=(28, 28, 1), outputs=10)


def test_parameters_are_those_of_the_paper(count):
    # Li et al. 2020 (arXiv:1812.06127), table 1: logistic regression on MNIST, 784 x 10 + 10.
    assert count(LinearConfig(), MNIST) == 7_850


def test_starts_at_the_uniform_distribution(step):
    inputs = np.random.default_rng(0).normal(size=(8, 28, 28, 1)).astype(np.float32)
    loss, gradients, buffers, _ = step(LinearConfig(), MNIST, inputs)
    assert loss == pytest.approx(np.log(10), abs=1e-6)
    assert buffers == {}
    # d loss / d b = mean(softmax - one hot), computed by hand for 8 examples with labels 0..7.
    expected = np.full(10, 0.1) - np.array([1 / 8] * 8 + [0, 0])
    np.testing.assert_allclose(gradients["output"]["bias"], expected, atol=1e-6)


def test_logits_are_an_affine_map():
    specification = Specification(shape=(5,), outputs=3)
    model = LinearConfig().build(specification, nnx.Rngs(0))
    random = np.random.default_rng(0)
    weight, bias, inputs = (random.normal(size=s).astype("f") for s in ((5, 3), (3,), (4, 5)))
    model.output.kernel[...], model.output.bias[...] = jnp.array(weight), jnp.array(bias)
    np.testing.assert_allclose(model(jnp.array(inputs)), inputs @ weight + bias, atol=1e-5)


def test_bfloat16_returns_float32_logits_and_keeps_float32_parameters():
    model = LinearConfig(dtype="bfloat16").build(MNIST, nnx.Rngs(0))
    assert model(jnp.ones((2, 28, 28, 1))).dtype == jnp.float32
    assert model.output.kernel.dtype == jnp.float32


def test_tokens_are_rejected():
    model = LinearConfig().build(Specification(shape=(64,), outputs=65), nnx.Rngs(0))
    with pytest.raises(UserError, match="real numbers.*int32.*transformer"):
        model(jnp.zeros((2, 64), jnp.int32))


class RandomLinear(LinearConfig):
    """Starts at random weights. At zero, the logits would be right whatever the inputs are."""

    def build(self, specification, rngs):
        model = super().build(specification, rngs)
        random = np.random.default_rng(1)
        for parameter in (model.output.kernel, model.output.bias):
            parameter[...] = jnp.asarray(random.normal(0, 0.1, parameter.shape), jnp.float32)
        return model


def test_every_mesh_gives_one_devices_loss_and_gradients(step, mesh):
    # 31 features do not divide over fsdp, and are not split.
    inputs = np.random.default_rng(0).normal(size=(16, 31)).astype(np.float32)
    specification = Specification(shape=(31,), outputs=10)
    single = step(RandomLinear(), specification, inputs)
    split = step(RandomLinear(), specification, inputs, mesh=mesh)
    assert np.ptp(single[3], axis=0).min() > 0.1  # the logits depend on the example
    np.testing.assert_allclose(split[3], single[3], atol=1e-6)  # sums of 31 products
    # Sums of 16 float32 numbers in another order.
    assert split[0] == pytest.approx(single[0], abs=1e-6)
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, atol=1e-6), split[1], single[1])
