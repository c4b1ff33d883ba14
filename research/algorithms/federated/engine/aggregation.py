"""Combines the updates of a round by a chain of stages (see `research.aggregation.stages`).

    x_k = (delta, extra)                      everything that client k sends
    x̄ = stage_s(... stage_1(x_1, ..., x_n))

A stage that needs a single update is computed together with the client. If no later stage needs all
updates side by side, each update is added to a sum. Otherwise each device stores the updates of its
clients, [clients, ...], and after the last client they are gathered on every device.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from research.aggregation import Stage
from research.aggregation.groups import WIDE_SUM
from research.aggregation.secure import MIN_CLIENTS
from research.aggregation.stages import (
    AggregationContext,
    StackedUpdates,
    StageFunctions,
    mean,
    size_of,
)
from research.algorithms.federated.engine.parts import select_like
from research.base import Tree
from research.communication.collective import Replicas, on_devices
from research.methods.fixed_parameters import EVERYTHING, SentPart

GROUPING = ("groups", "secure sum")
"""Names of the stages that combine updates in groups."""
KEY_OF_STAGES = 2
"""Folded into the seed's key, so that stages and models draw different random numbers."""


def build_chain(
    records: Sequence[Stage],
    attack: Sequence[StageFunctions] = (),
    noise: Sequence[StageFunctions] = (),
    average: StageFunctions | None = None,
) -> tuple[StageFunctions, ...]:
    """Returns the functions of the stages `records`, in the order in which they are applied.

    An `attack` changes the updates after the stages that the clients apply themselves. `noise` is
    added before the average. The chain ends with `average` (None: the mean), unless its last stage
    is a robust rule.
    """
    stages = [record.functions(records[:number]) for number, record in enumerate(records)]
    count = num_client_stages(stages)
    stages = [*stages[:count], *attack, *stages[count:]]
    if stages and stages[-1].output == "result":
        return (*stages[:-1], *noise, stages[-1])
    return (*stages, *noise, average or mean())


def num_client_stages(stages: Sequence[StageFunctions]) -> int:
    """Returns the number of stages at the start of the chain that each client applies to its own
    update."""
    at_server = (stage.input != "one" or stage.gathers for stage in stages)
    return next((number for number, found in enumerate(at_server) if found), len(stages))


class SeparateUpdates(NamedTuple):
    """The updates of single clients, [cohort, ...]."""

    updates: Tree  # (delta, extra); zeros for clients that did not answer; () if a sum is enough
    weight: jax.Array  # 0 for clients that did not answer


class AggregatedUpdate(NamedTuple):
    """Result of a round's aggregation."""

    update: Tree  # x̄
    stages: dict[str, Tree]  # new states of the stages
    num_updates: jax.Array  # [] float32: number of groups, or of a robust rule's updates; or inf


class Aggregation(NamedTuple):
    """The stages of a round, in an order that `check_chain` accepts."""

    stages: tuple[StageFunctions, ...] = (mean(),)
    seed: int = 0

    @property
    def is_mean(self) -> bool:
        """Whether the result is the mean of the unchanged updates."""
        return all(stage.name in (WIDE_SUM, "mean") for stage in self.stages)

    @property
    def stacks(self) -> bool:
        """Whether a stage needs all updates side by side."""
        return any(stage.input == "all" or stage.gathers for stage in self.stages)

    @property
    def is_grouped(self) -> bool:
        """Whether updates are combined in groups."""
        return any(stage.name in GROUPING for stage in self.stages)

    @property
    def has_secure_sum(self) -> bool:
        """Whether single updates are hidden in a sum."""
        return any(stage.secret for stage in self.stages)

    @property
    def has_rule(self) -> bool:
        """Whether a robust rule compares updates, or the means of groups."""
        return any(stage.input == "all" for stage in self.stages)

    @property
    def min_updates(self) -> int:
        """Smallest number of updates (or of groups) that all stages accept."""
        return 0 if self.is_private else max(stage.min_updates for stage in self.stages)

    def min_clients(self, stated: int) -> int:
        """Returns the number of clients that must answer. With fewer, a round has no effect."""
        if self.is_private:
            return 0
        if self.has_secure_sum and not self.has_rule:  # a rule counts its groups
            return max(stated, MIN_CLIENTS)
        return max(stated, 1 if self.is_grouped else self.min_updates)

    @property
    def is_private(self) -> bool:
        """Whether the round spends privacy budget. Then a round must not depend on the number of
        answers."""
        return any(stage.charges for stage in self.stages)

    def init(self, like: Tree) -> dict[str, Tree]:
        """Returns the initial states of the stages by name, for updates with these shapes."""
        return {stage.name: stage.init(like) for stage in self.stages}

    def prepare(self, x: Tree, states: dict[str, Tree], step: jax.Array, client: jax.Array) -> Tree:
        """Returns the update `x` of one `client` after the stages that the client applies."""
        for number, stage in enumerate(self.stages[: num_client_stages(self.stages)]):
            key = jax.random.fold_in(self.key(step, number), client)
            x, _ = stage.apply(x, states[stage.name], AggregationContext(step, key))
        return x

    def combine(
        self,
        x: Tree,
        weight: jax.Array,
        clients: jax.Array,
        states: dict[str, Tree],
        step: jax.Array,
        secret: jax.Array | None = None,
    ) -> AggregatedUpdate:
        """Returns x̄ and the new states of the stages.

        If this aggregation `stacks`, `x` are the `StackedUpdates` of the `clients` [cohort].
        Otherwise `x` is the weighted sum of their updates, and `weight` the sum of their weights.
        Stages that spend privacy budget get `secret`, the key of the round's noise.
        """
        new_states, num_updates = dict(states), jnp.asarray(jnp.inf)
        first = num_client_stages(self.stages)
        for number, stage in enumerate(self.stages[first:], first):
            key = self.key(step, number)
            if stage.charges:
                assert secret is not None
                key = secret
            if stage.input == "all":
                num_updates = jnp.minimum(num_updates, jnp.sum(x.alive))
            if stage.input == "sum" and isinstance(x, StackedUpdates):
                x, weight = x.total, jnp.sum(x.weight)
            context = AggregationContext(step, key, weight, clients)
            x, new_states[stage.name] = stage.apply(x, new_states[stage.name], context)
            if stage.name in GROUPING and isinstance(x, StackedUpdates):
                num_updates = jnp.minimum(num_updates, jnp.sum(x.alive))  # failures void groups
                clients = jnp.arange(len(x.weight))  # a later stage gets groups, not clients
        return AggregatedUpdate(x, new_states, num_updates)

    def bytes_sent(self, like: Tree) -> int:
        """Returns the bytes that a client sends for an update with the shapes of `like`."""
        sizes = [stage.bytes_sent for stage in self.stages if stage.bytes_sent is not None]
        return sizes[-1](like) if sizes else size_of(like)

    def key(self, step: jax.Array | int, number: int) -> jax.Array:
        """Returns the random key of the stage with this `number` in a round."""
        key = jax.random.fold_in(jax.random.key(self.seed), KEY_OF_STAGES)
        return jax.random.fold_in(jax.random.fold_in(key, step), number)


def combine_separate(
    aggregation: Aggregation,
    separate: SeparateUpdates,
    clients: jax.Array,
    replicated: tuple[dict[str, Tree], jax.Array, jax.Array | None],
    shardings: tuple[Tree, Tree],
    devices: int,
    sent: SentPart = EVERYTHING,
) -> AggregatedUpdate:
    """Gathers the `separate` updates [cohort, ...] on all devices, and returns the result of the
    stages.

    `replicated` are the states of the stages, the step and the secret key. `shardings` are
    those of the parameters and of the server's state. The updates are gathered explicitly:
    otherwise the partitioner would split the result of a robust rule over `replica`, and gather it
    again.
    """
    replicas = Replicas(devices)

    def gather(rows: jax.Array, sharding: NamedSharding | None = None) -> jax.Array:
        spec = P(None, *(sharding.spec if sharding else ()))
        return replicas.gather(rows, spec).reshape(-1, *rows.shape[1:])

    def on_device(
        replicated: Any, separate: SeparateUpdates, clients: jax.Array
    ) -> AggregatedUpdate:
        delta, extra = separate.updates
        of_parameters, of_state = shardings
        is_like_state = jax.tree.structure(extra) == jax.tree.structure(of_state)  # type: ignore[operator]
        x = StackedUpdates(
            (
                jax.tree.map(gather, delta, select_like(delta, of_parameters)),
                jax.tree.map(gather, extra, *([of_state] if is_like_state else [])),
            ),
            gather(separate.weight),
        )
        x = x._replace(updates=sent.zeroed(x.updates))  # nothing reads their gathers, so they go
        return aggregation.combine(x, jnp.sum(x.weight), gather(clients), *replicated)

    return on_devices(on_device, (replicated,), separate, clients, out_specs=P())
