"""Habits of the models among Flax's examples: flags in configs, keyword inputs, named axes."""

from dataclasses import dataclass

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import linen as nn
from flax import nnx

from research.errors import UserError
from research.models import Specification
from research.models.wrapping.any_module import forward
from research.models.wrapping.building import build_module
from research.models.wrapping.modes import with_modes
from research.recipe.findings import findings
from tests.recipe.conftest import Built

X = np.random.default_rng(0).normal(size=(8, 4)).astype(np.float32)


def outputs_in_both_modes(make):
    module = build_module(Built(make), Specification((4,), 2), nnx.Rngs(0))
    return [forward(module, X, train=train)[0] for train in (True, False, True)]


@dataclass(frozen=True)
class Config:
    deterministic: bool = False


class FlagInConfig(nn.Module):
    config: Config

    def __call__(self, x):
        return self.config.deterministic


class NNXFlagInConfig(nnx.Module):
    def __init__(self, config):
        self.config = config

    def __call__(self, x):
        return self.config.deterministic


class FieldOrArgument(nn.Module):
    deterministic: bool | None = None

    def __call__(self, x, deterministic=None):
        return nn.merge_param("deterministic", self.deterministic, deterministic)


class OnlyKeywords(nn.Module):
    def __call__(self, *, inputs, train, z_rng):
        return jax.random.normal(z_rng, inputs.shape).shape == X.shape and not train


class Phased(nn.Module):
    def __call__(self, x, phase):
        return phase == "test"


EVALUATES = {
    "config": lambda rngs: FlagInConfig(Config()),
    "config of NNX": lambda rngs: NNXFlagInConfig(Config()),
    "argument": lambda rngs: FieldOrArgument(),
    "field": lambda rngs: FieldOrArgument(False),
    "keywords": lambda rngs: OnlyKeywords(),
    "stated": lambda rngs: with_modes(Phased(), {"phase": "fit"}, {"phase": "test"}),
}


@pytest.mark.parametrize("habit", EVALUATES)
def test_a_module_learns_its_mode(habit):
    assert outputs_in_both_modes(EVALUATES[habit]) == [False, True, False]


def test_a_config_in_evaluation_mode_stays_in_it_and_is_named(fit):
    class Scaled(FlagInConfig):
        @nn.compact
        def __call__(self, x):
            return nn.Dense(2)(x)

    assert outputs_in_both_modes(lambda rngs: FlagInConfig(Config(True))) == [True] * 3
    run = fit(lambda rngs: Scaled(Config(True)), (X, np.arange(8) % 2), steps=0)
    assert findings(run.single)["eval mode"] == "config.deterministic"


@pytest.mark.parametrize(
    "make",
    [
        lambda rngs: nn.BatchNorm(axis_name="batch"),
        lambda rngs: nnx.BatchNorm(4, axis_name="batch", rngs=rngs),
    ],
    ids=["linen", "nnx"],
)
def test_batch_norm_for_pmap_has_the_statistics_of_the_whole_batch(make):
    expected = (X - X.mean(axis=0)) / np.sqrt(X.var(axis=0) + 1e-5)
    np.testing.assert_allclose(outputs_in_both_modes(make)[0], expected, atol=1e-5)


def test_a_loss_that_a_call_stores_is_not_lost_in_silence(fit):
    class Storing(nnx.Linear):
        def __call__(self, x):
            self.divergence = nnx.Variable(jnp.mean(x))
            return super().__call__(x)

    with pytest.raises(UserError, match="creates divergence in each call"):
        fit(lambda rngs: Storing(4, 2, rngs=rngs), (X, np.arange(8) % 2))


class Noise(nn.Module):
    """Returns random numbers of a stream."""

    stream: str

    def __call__(self, x):
        return jax.random.uniform(self.make_rng(self.stream), x.shape)


def for_each_example(stream, kind=Noise, **others):
    return nn.vmap(kind, split_rngs={stream: True, **others})(stream)


class InNNX(nnx.Module):
    def __init__(self, rngs):
        self.inner = nnx.bridge.ToNNX(for_each_example("noise", params=False), rngs).lazy_init(X)

    def __call__(self, x):
        return self.inner(x)


STREAMS = {
    "dropout": lambda rngs: for_each_example("dropout", params=False),
    "any name": lambda rngs: nn.Sequential([for_each_example("latent", params=False)]),
    "without params": lambda rngs: for_each_example("noise"),
    "compiled": lambda rngs: nn.Sequential([for_each_example("z", nn.jit(Noise), params=False)]),
    "within NNX": InNNX,
}


@pytest.mark.exhaustive
@pytest.mark.parametrize("habit", STREAMS)
def test_a_stream_that_linen_splits_gives_each_example_its_own_numbers(habit):
    for outputs in outputs_in_both_modes(STREAMS[habit]):
        assert len(np.unique(outputs)) == X.size


def test_streams_differ_and_an_optional_one_is_absent_in_evaluation():
    class Streams(nn.Module):
        def __call__(self, x):
            names = ["a", "b", "params", *["c"] * self.has_rng("c")]
            return jnp.stack([jax.random.uniform(self.make_rng(name)) for name in names])

    training, evaluation, _ = outputs_in_both_modes(lambda rngs: Streams())
    assert (len(np.unique(training)), len(np.unique(evaluation))) == (4, 3)
