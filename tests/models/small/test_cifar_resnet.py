"""The ResNets for CIFAR, and the augmentation of training images."""

import jax
import numpy as np
import pytest
from flax import nnx

from research.errors import UserError
from research.models import CifarResNetConfig, ResNetConfig, Specification
from research.models.small.inputs import crop_and_flip
from research.models.wrapping.building import abstract_module

CIFAR = Specification((32, 32, 3), 10)


@pytest.mark.parametrize(("depth", "millions"), [(20, 0.27), (32, 0.46)])
def test_sizes_are_those_of_table_6_of_he_et_al(depth, millions):
    parameters = nnx.state(abstract_module(CifarResNetConfig(depth), CIFAR), nnx.Param)
    assert round(sum(leaf.size for leaf in jax.tree.leaves(parameters)) / 1e6, 2) == millions


def test_another_depth_is_an_error():
    with pytest.raises(UserError, match="must be 6·n \\+ 2, but is 18: use"):
        abstract_module(CifarResNetConfig(18), CIFAR)


def test_an_image_becomes_one_of_its_162_crops_whatever_its_batch_is():
    image = np.random.default_rng(0).normal(size=(8, 8, 2)).astype(np.float32)
    padded = np.pad(image, ((4, 4), (4, 4), (0, 0)))
    crops = [padded[top : top + 8, left : left + 8] for top in range(9) for left in range(9)]
    expected = {each.tobytes() for crop in crops for each in (crop, crop[:, ::-1])}
    images, keys = np.stack([image] * 2000), jax.random.split(jax.random.key(0), 2000)
    changed = np.asarray(jax.jit(crop_and_flip)(images, keys))
    assert {each.tobytes() for each in changed} == expected and len(expected) == 162
    np.testing.assert_array_equal(jax.jit(crop_and_flip)(images[:2], keys[5:7]), changed[5:7])


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "config",
    [
        CifarResNetConfig(8, 2, "group", augmentation="crop_and_flip"),
        pytest.param(
            ResNetConfig(groups=1, width=2, augmentation="crop_and_flip"),
            marks=pytest.mark.exhaustive,
        ),
    ],
)
def test_a_model_augments_only_in_training(config):
    images = np.random.default_rng(0).normal(size=(2, 16, 16, 3)).astype(np.float32)

    @jax.jit
    def logits(images):
        model, keys = config.build(CIFAR, nnx.Rngs(0)), jax.random.split(jax.random.key(1))
        training = model(images, train=True, keys=keys)
        return training, model(crop_and_flip(images, keys)), model(images, keys=keys)

    training, of_changed, evaluation = logits(images)
    np.testing.assert_allclose(training, of_changed, atol=1e-5)  # rounding of float32
    assert not np.allclose(training, evaluation, atol=1e-3)
