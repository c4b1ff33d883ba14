"""Decoupled DiLoCo: the outer optimizer waits for a quorum of workers instead of all workers.

Douillard et al. 2026, *Decoupled DiLoCo for Resilient Distributed Pre-training*, arXiv:2604.21428,
for complete models. A worker sends an update after H local steps, and waits. The server merges G
seconds after the Q-th update has arrived, with all M updates that have arrived by then:

    Δ̄ = 1/M · Σ_k (w_k' - w_k)                    worker k fetched w_k'
    m ← μ·m + Δ̄
    w̃ ← w̃ - η·(Δ̄ + μ·m)

A late update is part of the next merge. The paper weights updates by their number of tokens, which
is equal here. It also sends models in fragments, and its workers continue during a merge. With B
bytes of parameters, a worker sends B bytes every H-th step, and the server sends B back.

Checked against these equations in NumPy, with a slow worker and a grace time. No code of the
authors was found, and the paper was read in summaries only. Departures: models are sent whole, and
workers wait during a merge. Except for embeddings, the paper averages the lengths and the
directions of updates separately. If M updates are orthogonal, its Δ̄ is √M times as long as this
mean.
"""

from collections.abc import Callable
from dataclasses import dataclass

import jax
import jax.numpy as jnp

from research.algorithms.asynchronous.engine.base import LocalStepAlgorithm
from research.algorithms.asynchronous.engine.parameter_server import (
    Update,
    UpdateRule,
    UpdateServer,
)
from research.algorithms.asynchronous.engine.virtual_time import MergePolicy
from research.algorithms.replicated.diloco import outer_step
from research.base import Tree
from research.base.configuration import Decay, NonNegativeFloat, PositiveFloat, PositiveInt
from research.errors import UserError
from research.optimizers import Optimizer
from research.parallel.spmd.mesh import MeshConfig


@dataclass(frozen=True)
class DecoupledDiLoCo(LocalStepAlgorithm):
    """Applies the average update of a quorum of workers with an outer optimizer."""

    quorum: PositiveInt | None = None
    """Q: number of updates that the server waits for (None: number of workers - 1)."""

    grace: NonNegativeFloat = 0.0
    """G: time that the server then waits for the other workers (virtual seconds, or real seconds
    with real processes)."""

    outer_learning_rate: PositiveFloat = 0.7
    """η: learning rate of the outer optimizer."""

    outer_momentum: Decay = 0.9
    """μ: Nesterov momentum of the outer optimizer (0: none)."""

    def check(self, mesh: MeshConfig, optimizer: Optimizer, batch_size: int) -> None:
        super().check(mesh, optimizer, batch_size)
        if self.quorum is not None and self.quorum > self.workers:
            raise UserError(
                f"--algorithm.quorum must be at most the number of workers, {self.workers}, but is "
                f"{self.quorum}: use a smaller quorum, or more --algorithm.workers"
            )

    def merge_policy(self) -> MergePolicy:
        return MergePolicy("quorum", self.quorum or max(self.workers - 1, 1), self.grace)

    def rule(self) -> UpdateRule:
        return average_updates(
            lambda staleness: jnp.float32(1), self.outer_learning_rate, self.outer_momentum
        )


def average_updates(
    weight: Callable[[jax.Array], jax.Array], learning_rate: float, momentum: float
) -> UpdateRule:
    """Returns the rule that averages M updates, and then takes an outer step with Nesterov
    momentum:

    Δ̄ = 1/M · Σ_k s(τ_k)·(w_k' - w_k)             s = `weight`
    m ← μ·m + Δ̄                                   μ = `momentum`
    w̃ ← w̃ - η·(Δ̄ + μ·m)                           η = `learning_rate`
    """

    def init(parameters: Tree) -> UpdateServer:
        zeros = jax.tree.map(jnp.zeros_like, parameters)
        return UpdateServer(parameters, zeros if momentum else (), zeros)

    def receive(server: UpdateServer, update: Update) -> tuple[UpdateServer, Tree]:
        scale = weight(update.staleness)
        total = jax.tree.map(
            lambda t, start, w: t + scale.astype(t.dtype) * (start - w),
            server.total,
            update.fetched,
            update.parameters,
        )
        return server._replace(total=total), update.parameters

    def merge(server: UpdateServer, count: jax.Array) -> UpdateServer:
        mean = jax.tree.map(lambda t: t / jnp.maximum(count, 1).astype(t.dtype), server.total)
        parameters, velocity = outer_step(
            server.parameters, server.velocity, mean, learning_rate, momentum
        )
        return UpdateServer(parameters, velocity, jax.tree.map(jnp.zeros_like, server.total))

    return UpdateRule(init, receive, merge)
