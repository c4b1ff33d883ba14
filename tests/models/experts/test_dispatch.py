"""Dispatch: GShard's rule for slots, and the gradients of gathered rows."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from research.models.experts.routing import assign_slots, capacity_of
from research.parallel.kernels.expert_exchange import gather_rows, sort_by_expert


def choices(batch: int, tokens: int, k: int, experts: int, seed: int = 0) -> np.ndarray:
    """Returns random choices [batch, tokens, k]. Expert 0 is the most popular."""
    generator = np.random.default_rng(seed)
    scores = generator.normal(size=(batch, tokens, experts))
    scores[..., 0] += 1
    return np.argsort(-scores, axis=-1)[..., :k].astype(np.int32)


def gshard(experts: np.ndarray, count: int, capacity: int) -> dict[tuple[int, int], int]:
    """Runs algorithm 1 of arXiv:2006.16668 on one sequence [tokens, k], one assignment at a time.

    Returns the slot of every (token, choice) that gets one.
    """
    num_used, slots = [0] * count, {}
    for choice in range(experts.shape[1]):
        for token in range(experts.shape[0]):
            expert = int(experts[token, choice])
            if num_used[expert] < capacity:
                slots[token, choice] = expert * capacity + num_used[expert]
                num_used[expert] += 1
    return slots


@pytest.mark.slow_cases("1-1")
@pytest.mark.parametrize("capacity", [1, 3, 5, 12])
@pytest.mark.parametrize("k", [1, 2, 3])
def test_first_choices_and_earlier_tokens_get_slots_first(k: int, capacity: int) -> None:
    batch, tokens, count = 3, 12, 4
    experts = choices(batch, tokens, k, count)
    slots = assign_slots(jnp.asarray(experts), count, capacity)
    dropped = 0
    for row in range(batch):
        expected = gshard(experts[row], count, capacity)
        dropped += tokens * k - len(expected)
        slot_of_choice = np.full((tokens, k), count * capacity)
        token_in_slot = np.full(count * capacity, tokens)
        assignment_in_slot = np.full(count * capacity, tokens * k)
        for (token, choice), slot in expected.items():
            slot_of_choice[token, choice] = slot
            token_in_slot[slot], assignment_in_slot[slot] = token, token * k + choice
        np.testing.assert_array_equal(slots.slot[row], slot_of_choice)
        np.testing.assert_array_equal(slots.token[row].ravel(), token_in_slot)
        np.testing.assert_array_equal(slots.assignment[row].ravel(), assignment_in_slot)
    assert (dropped > 0) == (capacity < 12)


def test_first_choices_of_later_tokens_precede_a_second_choice() -> None:
    """Three tokens, two experts with two slots: the last token's first choice takes the slot."""
    experts = jnp.array([[[1, 0], [0, 1], [0, 1]]])
    slots = assign_slots(experts, 2, 2)
    np.testing.assert_array_equal(slots.slot[0], [[2, 4], [0, 3], [1, 4]])


@pytest.mark.parametrize(
    ("factor", "capacity"), [(1.0, 4), (1.25, 5), (1.01, 5), (0.01, 1), (3.9, 16), (100.0, 16)]
)
def test_capacity_is_rounded_up_and_at_most_the_tokens(factor: float, capacity: int) -> None:
    """With 16 tokens, 2 choices and 8 experts, an equal share is 4."""
    assert capacity_of(factor, tokens=16, k=2, experts=8) == capacity


def test_assignments_are_sorted_stably_by_expert() -> None:
    experts = np.random.default_rng(0).integers(0, 4, 40).astype(np.int32)  # 3: no expert
    by_expert = sort_by_expert(jnp.asarray(experts), 3)
    expected = np.argsort(experts, kind="stable")
    np.testing.assert_array_equal(by_expert.assignments, expected)
    np.testing.assert_array_equal(by_expert.positions[expected], np.arange(40))
    np.testing.assert_array_equal(by_expert.counts, np.bincount(experts, minlength=4)[:3])
    np.testing.assert_array_equal(by_expert.starts, np.searchsorted(experts[expected], range(3)))


@pytest.mark.slow_cases("1")
@pytest.mark.parametrize("k", [1, 2])
def test_the_gradient_of_gathered_rows_is_their_sum(k: int) -> None:
    batch, tokens, count, capacity, width = 2, 12, 4, 4, 5
    slots = assign_slots(jnp.asarray(choices(batch, tokens, k, count)), count, capacity)
    index = np.asarray(slots.token).reshape(batch, -1)
    rows = np.random.default_rng(1).normal(size=(batch, tokens, width)).astype(np.float32)
    padded = np.concatenate([rows, np.zeros((batch, 1, width), np.float32)], axis=1)
    gathered, backward = jax.vjp(
        lambda rows: gather_rows(rows, jnp.asarray(index), slots.slot), rows
    )
    np.testing.assert_array_equal(gathered, padded[np.arange(batch)[:, None], index])
    gradient = np.random.default_rng(2).normal(size=gathered.shape).astype(np.float32)
    expected = np.zeros_like(padded)
    np.add.at(expected, (np.arange(batch)[:, None], index), gradient)
    # Sums of at most k numbers.
    np.testing.assert_allclose(backward(jnp.asarray(gradient))[0], expected[:, :-1], rtol=1e-6)
