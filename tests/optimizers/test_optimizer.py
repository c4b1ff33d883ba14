"""Learning-rate schedules, weight decay and names of optimizers."""

import math
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from research.errors import UserError
from research.optimizers import (
    OPTIMIZERS,
    SGD,
    AdamW,
    Optax,
    Optimizer,
    matrices,
)
from research.optimizers.any_optax import optimizers_of_optax


def test_warmup_and_cosine_equal_those_of_nanogpt() -> None:
    """The expected values are those of `get_lr` in nanoGPT's train.py."""
    config = AdamW(learning_rate=6e-4, warmup_steps=20, decay_steps=300, final_learning_rate=6e-5)
    rate = config.learning_rate_schedule(1000)

    def nanogpt(step: int) -> float:
        if step < 20:
            return 6e-4 * (step + 1) / (20 + 1)
        if step > 300:
            return 6e-5
        ratio = (step - 20) / (300 - 20)
        return 6e-5 + 0.5 * (1.0 + math.cos(math.pi * ratio)) * (6e-4 - 6e-5)

    for step in (0, 1, 19, 20, 21, 160, 299, 300, 301, 999):
        assert float(rate(step)) == pytest.approx(nanogpt(step), rel=1e-5)


@pytest.mark.parametrize("schedule", ["cosine", "linear"])
def test_the_final_learning_rate_is_reached_at_the_last_step(schedule: str) -> None:
    config = AdamW(schedule=schedule, learning_rate=1.0, final_learning_rate=0.25, warmup_steps=5)
    rate = config.learning_rate_schedule(50)
    assert float(rate(50)) == pytest.approx(0.25)
    assert float(rate(5)) == pytest.approx(1.0)
    assert all(float(rate(s)) > float(rate(s + 1)) for s in range(5, 49))


def test_warmup_stable_decay_keeps_the_peak_until_the_last_part() -> None:
    config = AdamW(learning_rate=1.0, schedule="wsd", warmup_steps=10, decay_share=0.25)
    rate = config.learning_rate_schedule(100)
    assert [float(rate(step)) for step in (10, 50, 75)] == [1.0, 1.0, 1.0]
    assert [float(rate(step)) for step in (80, 99, 100)] == pytest.approx([0.8, 0.04, 0.0])


def test_step_decay_falls_at_its_shares_of_the_whole_run() -> None:
    """The expected values are those of PyTorch's MultiStepLR with milestones 150 and 250."""
    config = SGD(learning_rate=1.6, schedule="steps", warmup_steps=5, decay_at=(1 / 2, 5 / 6))
    rates = jax.vmap(config.learning_rate_schedule(300))(jnp.array([5, 149, 150, 249, 250, 299]))
    assert rates.tolist() == pytest.approx([1.6, 1.6, 0.16, 0.16, 0.016, 0.016])


def test_a_learning_rate_of_zero_is_possible() -> None:
    rate = AdamW(learning_rate=0.0).learning_rate_schedule(10)
    assert float(rate(3)) == 0.0


def test_weight_decay_applies_to_matrices_only() -> None:
    parameters = {
        "embedding": jnp.ones((3, 2)),
        "blocks": {
            "norm": {"scale": jnp.ones((4, 2)), "bias": jnp.ones((4, 2))},
            "query": {"kernel": jnp.ones((4, 2, 2, 2)), "bias": jnp.ones((4, 2, 2))},
        },
        "final_norm": {"scale": jnp.ones(2)},
    }
    mask = jax.tree_util.tree_leaves_with_path(matrices(parameters))
    names = ["".join(key.key + "." for key in path) for path, decays in mask if decays]
    assert names == ["blocks.query.kernel.", "embedding."]

    optimizer = AdamW(learning_rate=0.1, schedule="constant", weight_decay=0.5, clip=None).build(10)
    zeros = jax.tree.map(jnp.zeros_like, parameters)
    updates, _ = optimizer.update(zeros, optimizer.init(parameters), parameters)
    for (_, update), (_, decays) in zip(
        jax.tree_util.tree_leaves_with_path(updates), mask, strict=True
    ):
        np.testing.assert_allclose(update, -0.1 * 0.5 if decays else 0.0)


def test_clipping_comes_before_the_optimizer() -> None:
    config = SGD(learning_rate=1.0, schedule="constant", clip=1.0)
    optimizer = config.build(10)
    parameters = {"w": jnp.zeros(2)}
    updates, _ = optimizer.update({"w": jnp.array([30.0, 40.0])}, optimizer.init(parameters))
    np.testing.assert_allclose(updates["w"], [-0.6, -0.8], rtol=1e-6)


def test_sgd_has_momentum() -> None:
    config = SGD(learning_rate=1.0, schedule="constant", momentum=0.5, clip=None)
    optimizer = config.build(10)
    state = optimizer.init({"w": jnp.zeros(1)})
    for expected in (-1.0, -1.5, -1.75):
        updates, state = optimizer.update({"w": jnp.ones(1)}, state)
        assert float(updates["w"][0]) == pytest.approx(expected)


def test_sgd_decays_matrices_as_an_l2_penalty() -> None:
    """The decay is added to the gradient, so the momentum includes it."""
    config = SGD(learning_rate=0.1, schedule="constant", clip=None, momentum=0.5, weight_decay=0.2)
    optimizer = config.build(10)
    parameters = {"w": jnp.ones((2, 2)), "bias": jnp.ones(2)}
    state = optimizer.init(parameters)
    for penalty in (0.2, 0.3):  # 0.2 · w, then plus half of the previous one
        updates, state = optimizer.update(
            jax.tree.map(jnp.zeros_like, parameters), state, parameters
        )
        np.testing.assert_allclose(updates["w"], -0.1 * penalty, rtol=1e-6)
        np.testing.assert_array_equal(updates["bias"], 0)


def step(config: Optimizer) -> Any:
    """Returns the updates of the second step, with gradients of 1. SOAP skips the first one."""
    parameters = {"w": jnp.ones((4, 3))}
    optimizer = optax.with_extra_args_support(config.build(10))
    state = optimizer.init(parameters)
    for _ in range(2):
        updates, state = optimizer.update(parameters, state, parameters, value=jnp.float32(0.5))
    return updates["w"]


@pytest.mark.slow_cases("soap")
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_every_optimizer_takes_a_step(name: str) -> None:
    kind: Any = OPTIMIZERS[name]
    update = step(kind(learning_rate=0.1, schedule="constant"))
    assert np.isfinite(update).all()
    assert np.abs(update).max() > 0


def test_every_listed_optimizer_of_optax_can_be_traced() -> None:
    names = set(optimizers_of_optax())
    assert {"adamw", "adafactor", "muon", "prodigy", "schedule_free_adamw", "ademamix"} <= names
    for name in names:
        config = Optax(name=name, schedule="constant")
        assert jax.eval_shape(lambda config=config: step(config)).shape == (4, 3)  # type: ignore[misc]


def test_errors_name_what_optax_does_not_have() -> None:
    with pytest.raises(UserError, match=r"no optimizer `adamx`: did you mean .*adam"):
        Optax(name="adamx").build(10)
    with pytest.raises(UserError, match=r"optax.sgd takes no argument `b3`: it takes .*momentum"):
        Optax(name="sgd", arguments={"b3": 1.0}).build(10)
