"""Base of the robust aggregation rules, and how clients and replicas apply a rule.

A rule combines n updates x [n,...] into one. It ignores updates that are not `alive` [n], which are
zeros in x. For clients, a rule is the last stage of a chain. For replicas, it is an exchange: every
replica gathers all updates and applies the rule itself.

**Nearest-neighbor mixing** replaces every update by the mean of the updates closest to it. Allouah
et al. 2023, *Fixing by Mixing: A Recipe for Optimal Byzantine ML under Heterogeneity*,
arXiv:2302.01772, Alg. 2. N_i are the n - f updates nearest to x_i, including itself:

    y_i = 1/(n - f) · Σ_{j ∈ N_i} x_j

Then a robust rule combines the y_i. Any two of the sets N_i differ in at most f updates, so honest
updates become more alike, and the rule loses less of each.

Checked against LPD-EPFL/byzfl, `NNM` (run). No departure is known.

**Between replicas**, the rule combines the gathered updates:

    m_r ← β·m_r + (1 - β)·g_r          worker momentum (β = 0: none)
    result = rule(m_1, ..., m_n)

Worker momentum is from Karimireddy, He and Jaggi 2021, arXiv:2012.10333, Alg. 1, and El Mhamdi,
Guerraoui and Rouault 2021, *Distributed Momentum for Byzantine-resilient Stochastic Gradient
Descent*, arXiv:2003.00010. It makes the updates of honest replicas more alike. So an attacker
cannot hide a small deviation that adds up over steps.

Communication: an all-gather of the updates, (n - 1)·B bytes for updates of B bytes, and of one bool
per replica. No replica has to trust another one to apply the rule. Arrays stay sharded over the
other mesh axes, so a device stores n shards, never n models. Updates that are not finite are left
out.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import ClassVar, NamedTuple

import jax
import jax.numpy as jnp
from jax.sharding import PartitionSpec as P

from research.aggregation.attacks import UpdateAttack
from research.aggregation.stages import (
    AggregationContext,
    Senders,
    StackedUpdates,
    Stage,
    StageFunctions,
)
from research.aggregation.updates import finite, nearest, squared_distances, weighted_sum
from research.base import Tree
from research.base.configuration import NonNegativeInt, option_name
from research.communication.collective import Collective, Exchange, Replicas, StepContext
from research.communication.message import Message, of_leaves
from research.errors import UserError
from research.parallel.layer_stacks.paths import NO_LISTS, StackedLists


@dataclass(frozen=True)
class RobustRule(Exchange, Stage):
    """Base of rules that tolerate f Byzantine updates of n, if n ≥ `factor`·f + `offset`."""

    factor: ClassVar[int] = 2
    offset: ClassVar[int] = 1
    uses_previous: ClassVar[bool] = False
    """Whether the rule starts from its previous result."""

    byzantine: NonNegativeInt = 1
    """Number f of Byzantine updates that the rule tolerates. They may have any value."""

    mix_neighbors: bool = False
    """Whether to replace each update by the mean of its nearest neighbors first (Allouah 2023)."""

    def combine(self, x: Tree, alive: jax.Array, previous: Tree) -> Tree:
        """Returns the combination of the updates x [n, ...].

        `previous` is the previous result if the rule `uses_previous`, else ().
        """
        raise NotImplementedError

    @property
    def name(self) -> str:
        """Name of the rule on the command line."""
        return option_name(self)

    @property
    def min_updates(self) -> int:
        """Minimum number of updates with which the rule tolerates f Byzantine ones."""
        for_mixing = 2 * self.byzantine + 1 if self.mix_neighbors else 0
        return max(self.factor * self.byzantine + self.offset, for_mixing)

    def init(self, like: Tree) -> Tree:
        """Returns the initial state: zeros if the rule `uses_previous`, else ()."""
        return jax.tree.map(jnp.zeros_like, like) if self.uses_previous else ()

    def apply(self, x: Tree, alive: jax.Array, previous: Tree) -> tuple[Tree, Tree]:
        """Returns the combination of the updates x [n, ...], and the new state.

        If fewer than `min_updates` are alive, the result is zero and the state does not change.
        """
        if self.mix_neighbors:
            x = mix_nearest_neighbors(x, alive, self.byzantine)
        result = self.combine(x, alive, previous)
        enough = jnp.sum(alive) >= self.min_updates
        result = jax.tree.map(lambda leaf: jnp.where(enough, leaf, 0), result)
        if not self.uses_previous:
            return result, previous
        return result, jax.tree.map(partial(jnp.where, enough), result, previous)

    def functions(self, earlier: Sequence[Stage]) -> StageFunctions:
        def apply(x: StackedUpdates, state: Tree, context: AggregationContext) -> tuple[Tree, Tree]:
            return self.apply(x.updates, x.alive, state)

        return StageFunctions(
            self.name,
            "all",
            "result",
            apply,
            init=self.init,
            needs_uniform_weights=True,
            min_updates=self.min_updates,
        )

    def check_senders(self, senders: Senders, earlier: Sequence[Stage]) -> Senders:
        self.check_count(*senders)
        return senders

    def check_count(self, count: int, senders: str, option: str) -> None:
        """Raises UserError if there are fewer than `min_updates` updates.

        The error mentions the `senders`, such as "replicas", and the `option` for their number.
        """
        if count >= self.min_updates:
            return
        tolerated = [
            f for f in range(self.byzantine) if replace(self, byzantine=f).min_updates <= count
        ]
        fewer = f"byzantine={tolerated[-1]}, or " if tolerated else ""
        raise UserError(
            f"{self.name} with byzantine={self.byzantine} needs at least {self.min_updates} "
            f"updates, but there are {count} {senders}: use {fewer}{option} {self.min_updates}"
        )


def mix_nearest_neighbors(x: Tree, alive: jax.Array, byzantine: int) -> Tree:
    """Returns y [n, ...], with f = `byzantine`."""
    count = jnp.sum(alive) - byzantine
    near = nearest(squared_distances(x), alive, count)  # [n, n]
    return weighted_sum(x, (near & alive[:, None]) / count)


ATTACK_KEY = 2**31 - 1
"""Number that is folded into the key of a step for attacks. Replicas fold in their own number."""


class GatheredState(NamedTuple):
    """State of one replica."""

    momentum: Tree  # m; () without worker momentum
    before: Tree  # previous result; () if the rule does not use it
    attack: Tree  # knowledge of the attackers; () without an attack


def combine_gathered(
    rule: RobustRule,
    momentum: float = 0.0,
    attack: UpdateAttack | None = None,
    num_attackers: int = 0,
    lists: StackedLists = NO_LISTS,
) -> Collective:
    """Returns the collective that gathers all updates and combines them by `rule`.

    β is `momentum`. The last `num_attackers` replicas send what the `attack` returns.
    """

    def init(like: Tree) -> GatheredState:
        zeros = jax.tree.map(jnp.zeros_like, like) if momentum else ()
        knowledge = lists.unstacking(attack.init)(like) if attack else ()
        return GatheredState(zeros, rule.init(like), knowledge)

    def apply(tree: Tree, state: GatheredState, context: StepContext) -> tuple[Tree, GatheredState]:
        is_alive = finite(tree) if context.alive is None else context.alive
        new_momentum = state.momentum
        if momentum:
            tree = jax.tree.map(
                lambda m, g: momentum * m + (1 - momentum) * g, state.momentum, tree
            )
            new_momentum = jax.tree.map(partial(jnp.where, is_alive), tree, state.momentum)
        tree = jax.tree.map(lambda x: jnp.where(is_alive, x, 0), tree)
        alive = context.replicas.gather(is_alive)  # [replicas]
        x = context.map_leaves(lambda spec, leaf: _gather(leaf, context, spec), tree)
        attack_state = state.attack
        if attack:
            is_attacker = jnp.arange(len(alive)) >= len(alive) - num_attackers
            key = jax.random.fold_in(context.key, ATTACK_KEY)
            x, alive, attack_state = lists.unstacking(attack.apply)(
                x, alive, is_attacker, attack_state, context.step, key
            )
        result, previous_result = rule.apply(x, alive, state.before)
        result = context.map_leaves(lambda spec, leaf: _constrain_sharding(leaf, spec), result)
        return result, GatheredState(new_momentum, previous_result, attack_state)

    def messages(shapes: Tree, replicas: Replicas) -> list[Message]:
        if replicas.devices == 1:
            return []
        alive = Message("all-gather", "bool", replicas.per_device, replicas.devices)
        return [alive, *of_leaves("all-gather", shapes, replicas.devices, replicas.per_device)]

    return Collective(init, apply, messages)


def _gather(leaf: jax.Array, context: StepContext, spec: P | None) -> jax.Array:
    """Returns `leaf`, which is sharded by `spec`, of all replicas: [replicas, ...]."""
    stacked_spec = None if spec is None else P(None, *spec)
    return _constrain_sharding(context.replicas.gather(leaf, spec), stacked_spec)


def _constrain_sharding(leaf: jax.Array, spec: P | None) -> jax.Array:
    if spec is None or jax.sharding.get_abstract_mesh().empty:
        return leaf
    return jax.lax.with_sharding_constraint(leaf, spec)
