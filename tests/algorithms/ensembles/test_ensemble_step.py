"""`research.jit(algorithm=DeepEnsemble(...))` equals a plain loop for each member."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import research
from research.algorithms import DeepEnsemble
from research.errors import UserError
from tests.algorithms.own_steps import BATCHES, assert_close


def create(key):
    model = nnx.Linear(8, 8, rngs=nnx.Rngs(key))
    return model, nnx.Optimizer(model, optax.adam(0.1), wrt=nnx.Param)


def function(model, optimizer, x):
    value, gradients = research.value_and_grad(lambda model: jnp.mean((model(x) - x**2) ** 2))(
        model
    )
    optimizer.update(model, gradients)
    return value


def test_each_member_has_its_own_weights_and_rows():
    step = research.jit(function, algorithm=DeepEnsemble(members=4), mesh={"replica": 2, "fsdp": 2})
    state = step.init(create, BATCHES[0])
    members = [create(jax.random.key(number)) for number in range(4)]
    plain = nnx.jit(function)
    for batch in BATCHES:
        losses = [plain(*member, x) for member, x in zip(members, np.split(batch, 4), strict=True)]
        assert_close(step(*state, batch), np.mean(losses))
    for found, (model, _) in zip(step.members(state[0]), members, strict=True):
        assert_close(nnx.state(found), nnx.state(model))
    assert step.metrics(state)["bytes_sent_total"] == 0
    with pytest.raises(UserError, match="call `step.members"):
        step.unreplicate(state)


def test_members_that_would_start_alike_are_refused():
    step = research.jit(function, algorithm=DeepEnsemble(members=2))
    with pytest.raises(UserError, match="let `create` take a random key"):
        step.init(lambda: create(jax.random.key(0)), BATCHES[0])


def test_a_setting_that_needs_a_run_is_refused():
    with pytest.raises(UserError, match="cannot apply `member_data`"):
        research.jit(function, algorithm=DeepEnsemble(member_data="bagging"))
