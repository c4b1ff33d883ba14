"""CPU processes add the gradients of a user's model in one message, if its examples are apart."""

import re
from functools import partial

import jax
import pytest
from flax import nnx

from research import ComputeConfig
from tests.own_models.axes import (
    VOCABULARY,
    Built,
    assert_same,
    in_plain_flax,
    run_step_of,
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
    """Returns a step that takes its two devices for those of two processes."""
    with monkeypatch.context() as patch:
        patch.setattr(jax.sharding.Mesh, "is_multi_process", property(lambda _: True))
        return run_step_of(Built(partial(Network, between)), {"data": 2}, compute=compute)


@pytest.mark.slow_cases("gelu")
@pytest.mark.parametrize("between", [jax.nn.gelu, centered, constrained])
def test_the_gradient_is_that_of_plain_flax(monkeypatch, between):
    result = step_of(of_two_processes(monkeypatch, between), batch := token_batch())
    assert_same(result, *in_plain_flax(Network(between, nnx.Rngs(0)), result.parameters, batch))


def test_the_gradients_are_one_message(monkeypatch):
    single = of_two_processes(monkeypatch, jax.nn.gelu)
    with jax.set_mesh(single.mesh):
        lowered = single.jit(single.update).lower(single.abstract_state, token_batch())
    [results] = re.findall(r"= (.*) all-reduce\(", lowered.compile().as_text())
    assert results.count("f32[") == 1


def test_the_bucket_can_be_switched_off(monkeypatch):
    compute = ComputeConfig(bucket_gradients=False)
    assert not of_two_processes(monkeypatch, jax.nn.gelu, compute).passes.in_bucket
