"""Stages that average random groups of updates, openly (bucketing) or by secure aggregation.

Each round divides its n updates at random into G groups of nearly equal size. The next stage gets
the mean of each group instead of single updates:

    x̄_g = 1/|g| · Σ_{k ∈ g} x_k

Bucketing (Karimireddy, He and Jaggi 2022, *Byzantine-Robust Learning on Heterogeneous Datasets via
Bucketing*, arXiv:2006.09365, Alg. 1) has n/G updates per group. The means differ less than single
updates, and f Byzantine updates change at most f of them. So a robust rule that tolerates f of G
updates still tolerates f attackers. This is also true for secure sums (`secure_aggregation`), which
reveal no single update.

A secure sum adds integers modulo 2^32, so it has the same bits as the sum of the protocol. If fewer
than 3 clients of a group answer, the group has no result: with two, each client could compute the
other's update.

With `bits=None`, a value takes two integers: its whole part and its fraction. That range needs no
clipping, and has room for a client's weight. So a simulation computes the ordinary weighted mean.

Checked against NumPy's means of the groups, and against the bits of the secure protocol. The
authors' code: epfml/byzantine-robust-noniid-optimizer, `utils.py` (run, for buckets of 2 with our
groups). Departures: groups differ in size by at most one, so the last bucket is never much smaller
than the others. That code's momentum has no factor 1 - β, so its learning rate is η·(1 - β).
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated

import jax
import jax.numpy as jnp

from research.aggregation.secure import MIN_CLIENTS, FixedPoint
from research.aggregation.senders import Clip
from research.aggregation.stages import (
    AggregationContext,
    Senders,
    StackedUpdates,
    Stage,
    StageFunctions,
)
from research.aggregation.updates import expand_weights
from research.base import Tree
from research.base.configuration import PositiveInt, Range
from research.errors import UserError

WIDE_SUM = "wide secure sum"
"""Name of the stage `secure-sum(bits=None)`."""
ROUNDING = 1.001
"""Factor between the codec's limit and the clipping norm. Rounding can make an entry of a clipped
update slightly larger than the norm."""


@dataclass(frozen=True)
class Bucketing(Stage):
    """Averages random groups of clients. Their means differ less, which helps a robust rule."""

    groups: PositiveInt = 2
    """Number of groups G, at most the number of clients per round."""

    def functions(self, earlier: Sequence[Stage]) -> StageFunctions:
        def apply(
            x: StackedUpdates, state: Tree, context: AggregationContext
        ) -> tuple[StackedUpdates, Tree]:
            group = assign_groups(context, self.groups)
            count = _sum_groups(x.alive.astype(jnp.float32), group, self.groups)
            totals = jax.tree.map(lambda leaf: _sum_groups(leaf, group, self.groups), x.updates)
            return _means(totals, count), state

        return StageFunctions("groups", "all", "all", apply, needs_uniform_weights=True)

    def check_senders(self, senders: Senders, earlier: Sequence[Stage]) -> Senders:
        if self.groups > senders.number:
            raise UserError(
                f"bucketing(groups={self.groups}) cannot divide {senders.number} {senders.name}: "
                f"use {senders.number} groups or fewer, or {senders.option} {self.groups}"
            )
        return Senders(self.groups, "groups", "groups =")


@dataclass(frozen=True)
class SecureSum(Stage):
    """Adds up the updates of each group by secure aggregation, which hides single updates. Put a
    clip before it, or use bits=None."""

    groups: PositiveInt = 1
    """Number of groups G, with at least 3 clients each (1: one sum of all clients)."""

    bits: Annotated[int, Range("2 to 31", lambda bits: 2 <= bits < 32)] | None = 20
    """Bits per value, including the sign. bits + log2(clients per group) must not exceed 32 (None:
    64 bits in one group, which need no clip and no equal weights)."""

    def functions(self, earlier: Sequence[Stage]) -> StageFunctions:
        """Returns the functions of the stage. Raises UserError if no earlier stage clips."""
        if self.bits is None:
            return wide_secure_sum()
        return average_secure_groups(self.groups, self.codec(earlier))

    def check_senders(self, senders: Senders, earlier: Sequence[Stage]) -> Senders:
        check_groups(self.groups, senders.number)
        if self.bits is not None:
            self.codec(earlier).check(-(-senders.number // self.groups))
        elif self.groups > 1:
            raise UserError(
                f"secure-sum(bits=None) has one group, but groups is {self.groups}: state bits, "
                "and put clip(1.0) before it"
            )
        return Senders(self.groups, "groups", "groups =") if self.groups > 1 else senders

    def codec(self, earlier: Sequence[Stage]) -> FixedPoint:
        """Returns the codec between values and integers. Its limit is the norm of the last clip."""
        assert self.bits is not None
        norms = [stage.norm for stage in earlier if isinstance(stage, Clip)]
        if not norms:
            raise UserError(
                "secure-sum needs values with a known limit, but no stage clips the updates: put "
                "clip(1.0) before secure-sum, or use secure-sum(bits=None)"
            )
        if len(norms) < len(earlier):
            raise UserError(
                "secure-sum cannot add up quantized or sparse updates: remove that stage, and use "
                "fewer bits in secure-sum"
            )
        return FixedPoint(ROUNDING * norms[-1], self.bits)


def average_secure_groups(groups: int, codec: FixedPoint) -> StageFunctions:
    """Returns the stage that averages each of G = `groups` random groups by a secure sum.

    With one group, the output is the sum of all updates. `codec` encodes the values.
    """

    def apply(
        x: StackedUpdates, state: Tree, context: AggregationContext
    ) -> tuple[StackedUpdates, Tree]:
        group = assign_groups(context, groups)
        count = _sum_groups(x.alive.astype(jnp.float32), group, groups)
        sums = ring_sums(x.updates, group, groups, codec)
        totals = jax.tree.map(
            lambda leaf: leaf.view(jnp.int32) * jnp.float32(1 / codec.scale), sums
        )
        return _means(totals, jnp.where(count >= MIN_CLIENTS, count, 0)), state

    return StageFunctions(
        "secure sum",
        "one",
        "all" if groups > 1 else "sum",
        apply,
        bytes_sent=lambda like: 4 * sum(leaf.size for leaf in jax.tree.leaves(like)),
        needs_uniform_weights=True,
        gathers=True,
        secret=True,
    )


def wide_secure_sum() -> StageFunctions:
    """Returns the stage that hides updates without changing them. Only their sum may follow."""
    return StageFunctions(
        WIDE_SUM,
        "one",
        "sum",
        lambda x, state, context: (x, state),
        bytes_sent=lambda like: 8 * sum(leaf.size for leaf in jax.tree.leaves(like)),
        secret=True,
    )


def ring_sums(updates: Tree, group: jax.Array, groups: int, codec: FixedPoint) -> Tree:
    """Returns the sum of the encoded `updates` in each group modulo 2^32, uint32 [groups, ...].

    `updates` [n, ...] are zeros for clients without an answer, and `group` [n] is the group of each
    client. Honest clients clip their updates, so only attackers exceed the limit of the codec.
    Their values are clipped to it. Rows of type uint32 are encoded already: sums that a real
    protocol has computed.
    """

    def sum_leaf(leaf: jax.Array) -> jax.Array:
        if leaf.dtype != jnp.uint32:  # the bits of `FixedPoint.encode`, but 0 for NaN
            bounded = jnp.clip(jnp.nan_to_num(leaf), -codec.bound, codec.bound)
            leaf = jnp.rint(bounded * jnp.float32(codec.scale)).astype(jnp.int32).view(jnp.uint32)
        return _sum_groups(leaf, group, groups)

    return jax.tree.map(sum_leaf, updates)


def assign_groups(context: AggregationContext, groups: int) -> jax.Array:
    """Returns the random group of each client in this round, int32 [n].

    It does not depend on the order of the clients.
    """
    assert context.clients is not None
    count = len(context.clients)
    rank = jnp.argsort(jnp.argsort(context.clients))
    return jax.random.permutation(context.key, count)[rank] * groups // count


def check_groups(groups: int, clients: int) -> None:
    """Raises UserError if `clients` divided into `groups` give secure sums of fewer than 3."""
    if clients // groups < MIN_CLIENTS:
        most = clients // MIN_CLIENTS
        fewer_groups = f"secure-sum(groups={most}), or " if most else ""
        raise UserError(
            f"a group of secure-sum needs at least {MIN_CLIENTS} clients, but has "
            f"{clients // groups} with groups={groups} and {clients} clients. With two, each "
            f"could compute the other's update. Use {fewer_groups}--algorithm.clients-per-round "
            f"{groups * MIN_CLIENTS} or more"
        )


def _sum_groups(leaf: jax.Array, group: jax.Array, groups: int) -> jax.Array:
    """Returns the sum of the rows of `leaf` [n, ...] in each group, [groups, ...]."""
    return jnp.zeros((groups, *leaf.shape[1:]), leaf.dtype).at[group].add(leaf)


def _means(totals: Tree, count: jax.Array) -> StackedUpdates:
    """Returns the mean of each group, with the number of its clients as weight.

    Groups without clients have zeros.
    """
    scale = jnp.where(count > 0, 1 / jnp.maximum(count, 1), 0)
    return StackedUpdates(
        jax.tree.map(lambda leaf: expand_weights(scale, leaf) * leaf, totals), count
    )
