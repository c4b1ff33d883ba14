"""CPU processes add the gradients of a user's model in one message, if its examples are apart."""

import re
from functools import partial

import jax
import pytest
from flax import nnx

from research import ComputeConfig
from research.learner.learner import Learner
from tests.own_models.axes import (
    VOCABULARY,
    Built,
    assert_same,
    in_plain_flax,
    learner_of,
    step_of,
    token_batch,
)


class Network(nnx.Module):
    def __init__(self, between, rngs):
        self.embed, self.between = nnx.Embed(VOCABULARY, 8, rngs=rngs), between
        self.head = nnx.Linear(8, VOCABULARY, rngs=rngs)

    def __call__(self, tokens):
        return self.head(self.between(self.embed(tokens)))


def centered(x):
    return x - x.mean(axis=0)


def constrained(x):
    has_mesh = not jax.sharding.get_abstract_mesh().empty
    return jax.lax.with_sharding_constraint(x, jax.P("data")) if has_mesh else x


def of_two_processes(monkeypatch, between, compute=None):
    """Returns a learner that takes its two devices for those of two processes."""
    learner = learner_of(Built(partial(Network, between)), {"data": 2}, compute=compute)
    with monkeypatch.context() as patch:
        patch.setattr(type(learner.mesh), "is_multi_process", property(lambda _: True))
        sends_bucket = learner._sends_bucket
    monkeypatch.setattr(Learner, "_sends_bucket", sends_bucket)
    return learner


@pytest.mark.slow_cases("gelu")
@pytest.mark.parametrize("between", [jax.nn.gelu, centered, constrained])
def test_the_gradient_is_that_of_plain_flax(monkeypatch, between):
    result = step_of(of_two_processes(monkeypatch, between), batch := token_batch())
    assert_same(result, *in_plain_flax(Network(between, nnx.Rngs(0)), result.parameters, batch))


def test_the_gradients_are_one_message(monkeypatch):
    learner = of_two_processes(monkeypatch, jax.nn.gelu)
    with jax.set_mesh(learner.mesh):
        lowered = learner.jit(learner.update).lower(learner.abstract_state, token_batch())
    [results] = re.findall(r"= (.*) all-reduce\(", lowered.compile().as_text())
    assert results.count("f32[") == 1


def test_the_bucket_can_be_switched_off(monkeypatch):
    compute = ComputeConfig(bucket_gradients=False)
    assert not of_two_processes(monkeypatch, jax.nn.gelu, compute)._sends_bucket
