"""Groups of updates: their means, and secure sums with the same bits as in the protocol."""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from research.aggregation.groups import (
    Bucketing,
    assign_groups,
    average_secure_groups,
    check_groups,
    ring_sums,
)
from research.aggregation.robust import Krum
from research.aggregation.stages import AggregationContext, StackedUpdates, check_chain, mean
from research.errors import UserError
from research.secure_aggregation import FixedPoint, Identity, RoundContext, simulate

COUNT, GROUPS = 13, 4
draw = np.random.default_rng(0)
UPDATES = {
    "w": draw.uniform(-1, 1, size=(COUNT, 3, 4)).astype(np.float32),
    "b": draw.uniform(-1, 1, size=(COUNT, 2)).astype(np.float32),
}
CLIENTS = draw.permutation(100)[:COUNT].astype(np.int32)
ALIVE = ~np.isin(np.arange(COUNT), [2, 7])
CODEC = FixedPoint(limit=1.0, bits=20)


def aggregation_context(clients: np.ndarray = CLIENTS) -> AggregationContext:
    return AggregationContext(jnp.int32(0), jax.random.key(3), clients=jnp.asarray(clients))


def flat(tree: Any) -> np.ndarray:
    """Returns arrays [n, ...] as one array [n, size]."""
    return np.concatenate(
        [np.asarray(leaf).reshape(len(leaf), -1) for leaf in jax.tree.leaves(tree)], 1
    )


def stacked_updates(alive: np.ndarray = ALIVE) -> StackedUpdates:
    zeroed = jax.tree.map(
        lambda leaf: np.where(alive.reshape(-1, *(1,) * (leaf.ndim - 1)), leaf, 0), UPDATES
    )
    return StackedUpdates(zeroed, jnp.asarray(alive, jnp.float32))


def test_groups_have_nearly_equal_sizes_in_any_order_of_clients() -> None:
    group = np.asarray(assign_groups(aggregation_context(), GROUPS))
    assert sorted(np.bincount(group, minlength=GROUPS)) == [3, 3, 3, 4]
    order = draw.permutation(COUNT)
    np.testing.assert_array_equal(
        assign_groups(aggregation_context(CLIENTS[order]), GROUPS), group[order]
    )
    other = aggregation_context()._replace(key=jax.random.key(4))
    assert (np.asarray(assign_groups(other, GROUPS)) != group).any()


def test_bucketing_averages_the_clients_that_answered() -> None:
    stage = Bucketing(GROUPS).functions([])
    result, _ = jax.jit(stage.apply)(stacked_updates(), (), aggregation_context())
    group = np.asarray(assign_groups(aggregation_context(), GROUPS))
    for number in range(GROUPS):
        members = (group == number) & ALIVE
        np.testing.assert_allclose(
            flat(result.updates)[number], flat(UPDATES)[members].mean(0), 1e-5
        )
        assert result.weight[number] == members.sum()


def test_secure_sums_of_groups_have_the_bits_of_the_protocol() -> None:
    """The protocol encodes the floats of each group on the host, and adds them up with masks.

    Clients that are not alive drop out of it.
    """
    group = np.asarray(assign_groups(aggregation_context(), GROUPS))
    x = stacked_updates()
    run = jax.jit(ring_sums, static_argnums=(2, 3))
    sums = flat(run(x.updates, group, GROUPS, CODEC))
    assert sums.dtype == np.uint32
    server, identities = Identity(), [Identity() for _ in range(COUNT)]
    for number in range(GROUPS):
        members = np.flatnonzero(group == number)
        identities_of_group = [identities[member] for member in members]
        round = RoundContext(
            tuple(each.public for each in identities_of_group),
            size=14,
            threshold=len(identities_of_group) // 2 + 1,
            server=server.public,
            minimum=3 if len(identities_of_group) > 3 else None,
            smallest=2,
        )
        values = np.stack([CODEC.encode(flat(UPDATES)[member]) for member in members])
        drops = {place: 0 for place, member in enumerate(members) if not ALIVE[member]}
        outcome = simulate(round, server, identities_of_group, values, drops)
        np.testing.assert_array_equal(sums[number], outcome.total)


def test_secure_groups_with_two_remaining_clients_have_no_result() -> None:
    result, _ = jax.jit(average_secure_groups(GROUPS, CODEC).apply)(
        stacked_updates(), (), aggregation_context()
    )
    group = np.asarray(assign_groups(aggregation_context(), GROUPS))
    for number in range(GROUPS):
        members = (group == number) & ALIVE
        enough = members.sum() >= 3
        assert result.weight[number] == (members.sum() if enough else 0)
        expected = flat(UPDATES)[members].mean(0) if enough else 0
        # Every value is rounded by up to half a step, and the sum to float32.
        np.testing.assert_allclose(flat(result.updates)[number], expected, atol=0.51 / CODEC.scale)
    assert 0 < sum(result.weight > 0) < GROUPS


def test_values_beyond_the_limit_are_clipped() -> None:
    group = jnp.zeros(3, jnp.int32)
    x = jnp.asarray([[5.0], [-0.25], [0.125]])
    total = ring_sums(x, group, 1, CODEC)
    np.testing.assert_array_equal(CODEC.decode(np.asarray(total)), [[1.0 - 0.25 + 0.125]])


def test_a_robust_rule_after_a_secure_sum_needs_groups() -> None:
    krum = Krum(byzantine=1).functions([])
    with pytest.raises(UserError) as caught:
        check_chain([average_secure_groups(1, CODEC), krum])
    assert (
        "krum needs single updates, but secure sum reveals only the sum of all: use 5 or more "
        "secure groups, so that krum can compare their means, as in --algorithm.aggregate "
        "'clip(1.0)' 'secure-sum(groups=5)' median"
    ) in str(caught.value)
    check_chain([average_secure_groups(5, CODEC), krum])
    check_chain([average_secure_groups(1, CODEC), mean()])


def test_secure_groups_need_three_clients() -> None:
    with pytest.raises(UserError) as caught:
        check_groups(4, 11)
    assert "needs at least 3 clients, but has 2 with groups=4 and 11 clients" in str(caught.value)
    assert "Use secure-sum(groups=3), or --algorithm.clients-per-round 12" in str(caught.value)
    check_groups(4, 12)
