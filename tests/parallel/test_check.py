"""`check` finds a wrong gradient behind layers of zeros, and raises for no right step."""

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import research
from research.errors import RunError
from research.parallel.compiling.memory_budget import planned_bytes

RANDOM = np.random.default_rng(0)


def new(*shape):
    return (RANDOM.normal(size=shape) / shape[0] ** 0.5).astype("float32")


X = 4 * new(16, 8)
DRAWN = {"first": new(8, 8), "gate": new(8), "head": new(8, 4), "unused": new(2, 2)}
AS_IN_DIT = DRAWN | {"gate": 0 * DRAWN["gate"], "head": 0 * DRAWN["head"]}
OPTIMIZERS = {"adamw": optax.adamw(1e-3), "sgd": optax.sgd(0.1)}
FAULTS = {
    "negated": jnp.negative,
    "doubled": lambda gradient: 2 * gradient,
    "5% too large": lambda gradient: 1.05 * gradient,
    "lost": jnp.zeros_like,
    "of other rows": lambda gradient: jnp.roll(gradient, 4, axis=0),
}


def loss(weights, x, fault=lambda gradient: gradient, strength=1.0):
    """The `fault` stands for any in the backward pass on a mesh."""

    def backward(_, gradient):
        return (fault(gradient) if jax.sharding.get_abstract_mesh().size > 1 else gradient,)

    faulty = jax.custom_vjp(lambda h: h)
    faulty.defvjp(lambda h: (h, None), backward)
    h = x + strength * weights["gate"] * jnp.tanh(faulty(x @ weights["first"]))
    return ((h @ weights["head"] - x[:, :4]) ** 2).mean()


def step_of(optimizer, function=loss, **options):
    @research.jit(**{"mesh": {"data": 2}} | options)
    def step(state, x):
        value, gradients = research.value_and_grad(function)(state["trained"], x)
        updates, moments = optimizer.update(gradients, state["moments"], state["trained"])
        return {
            "trained": optax.apply_updates(state["trained"], updates),
            "moments": moments,
        }, value

    return step


def state_of(optimizer, weights):
    return {"trained": weights, "moments": optimizer.init(weights)}


PLANTED = [
    pytest.param(
        fault,
        optimizer,
        start,
        marks=() if fault == "5% too large" and start == "zeros" else pytest.mark.exhaustive,
    )
    for fault in FAULTS
    for optimizer in OPTIMIZERS
    for start in ("zeros", "drawn")
]


@pytest.mark.slow_cases("5% too large-adamw-zeros")
@pytest.mark.parametrize(("fault", "optimizer", "start"), PLANTED)
def test_a_planted_fault_is_found(fault, optimizer, start):
    optimizer = OPTIMIZERS[optimizer]
    step = step_of(optimizer, partial(loss, fault=FAULTS[fault]))
    with pytest.raises(RunError, match="first differs"):
        step.check(state_of(optimizer, AS_IN_DIT if start == "zeros" else DRAWN), X)


def test_the_gradients_of_a_loss_are_compared_behind_zeros():
    sharded = research.shard(partial(loss, fault=jnp.negative), AS_IN_DIT, X, mesh={"fsdp": 2})
    with pytest.raises(RunError, match="first differs"):
        sharded.check(sharded.place(AS_IN_DIT), X)


def test_a_right_step_passes_from_zeros_and_with_an_unused_weight(capsys):
    optimizer = OPTIMIZERS["adamw"]
    assert step_of(optimizer).check(state_of(optimizer, AS_IN_DIT), X)
    assert not capsys.readouterr().err
    assert not AS_IN_DIT["head"].any()


def test_a_gradient_that_stays_zero_is_named(capsys):
    optimizer = OPTIMIZERS["adamw"]
    step = step_of(optimizer, partial(loss, strength=0.0))
    assert not step.check(state_of(optimizer, DRAWN), X)
    assert "the gradient of first, gate is zero in both programs" in capsys.readouterr().err


def test_a_frozen_weight_is_named(capsys):
    optimizer = optax.selective_transform(
        optax.sgd(0.1), freeze_mask={name: name == "first" for name in DRAWN}
    )
    assert step_of(optimizer).check(state_of(optimizer, DRAWN), X)
    assert "has not seen the gradient of first," in capsys.readouterr().err


def test_a_step_may_fit_its_budget_only_because_it_donates():
    optimizer = OPTIMIZERS["adamw"]
    weights = DRAWN | {"unused": new(128, 128)}
    state = jax.tree.map(jnp.asarray, state_of(optimizer, weights))
    needed = planned_bytes(step_of(optimizer, donate_argnums=0).lower(state, X).compile())
    step = step_of(optimizer, donate_argnums=0, memory_gb=1.1 * needed / 1e9)
    assert step.check(state, X)
    assert not state["trained"]["unused"].is_deleted()


def test_a_ref_with_16_bits_runs_at_full_precision_too():
    def with_ref(w, x):
        buffer = jax.new_ref(jnp.zeros(x.shape, jnp.bfloat16))
        buffer[...] += jnp.tanh(x @ w).astype(jnp.bfloat16)
        return (buffer[...].astype(jnp.float32) ** 2).mean()

    assert research.shard(with_ref, DRAWN["first"], X, mesh={"data": 2}).check(DRAWN["first"], X)
