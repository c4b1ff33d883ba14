"""A parameter server: its rules for gradients and updates, and its interface to workers.

Rules are pure functions, which do not depend on workers or time. The simulation in virtual time and
real server processes use the same rules.

**A `GradientRule`** applies stale gradients, through `apply_gradient`. A worker fetched the
parameters w_t. Its gradient g = ∇ℓ(w_t) arrives after τ updates by other workers, when the server
has w_{t+τ}. τ is the staleness of the gradient. A rule can change the gradient before the
optimizer, and the update after it:

    g'        = on_gradient(g, w_t, w_{t+τ}, τ)
    w_{t+τ+1} = w_{t+τ} + on_update(update(g'))        by any optimizer

**An `UpdateRule`** receives updates, which are the result of H local steps. Worker k fetched the
parameters w_k', and its local steps changed them to w_k. Meanwhile, τ changes on the server have
led to w̃. A rule either applies the update immediately, or collects updates to merge them later. A
`MergePolicy` defines when to merge.

With B bytes of parameters, a worker sends B bytes per update, and the server sends B bytes back.

**`ServerFunctions`** is the interface of workers and servers. A worker fetches parameters, calls
`worker_step` `period` times, and sends the result. The server calls `receive` for each update, and
`merge` when its policy requires it. In virtual time, the training loop calls `step`, which does all
of this. `research launch --engine ray` runs the server and its workers as processes.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from research.algorithms.asynchronous.engine.virtual_time import LocalStepTimeline
from research.algorithms.functions import Functions, State
from research.algorithms.replicated.diloco import outer_step
from research.algorithms.sent_part import SentPart
from research.base import Tree
from research.learner import Batch, Learner, StepMetrics, apply_gradients


class DelayedGradient(NamedTuple):
    """A gradient that has arrived at the server."""

    gradient: Tree  # g
    fetched: Tree  # w_t: the parameters at which it was computed
    staleness: jax.Array  # [] int32: τ
    key: jax.Array  # random key of the rule


class GradientServer(NamedTuple):
    """The state of a server that applies gradients."""

    parameters: Tree  # w_{t+τ}
    optimizer: Tree  # state of the optimizer
    rule: Tree  # state of the rule


def _unchanged(delayed: DelayedGradient, parameters: Tree, state: Tree) -> tuple[Tree, Tree]:
    return delayed.gradient, state


class GradientRule(NamedTuple):
    """How the server uses stale gradients. The default applies them without changes."""

    init: Callable[[Tree], Tree] = lambda parameters: ()
    """`init(parameters)`: the rule's initial state."""
    on_gradient: Callable[[DelayedGradient, Tree, Tree], tuple[Tree, Tree]] = _unchanged
    """`on_gradient(delayed, parameters, state)`: the gradient for the optimizer, and the new state
    of the rule."""
    on_update: Callable[[Tree, DelayedGradient], Tree] = lambda updates, delayed: updates
    """`on_update(updates, delayed)`: the change that is added to the parameters."""
    share_sent: float = 1.0
    """Share of a gradient's entries that a worker sends."""

    def bytes_sent(self, size: int) -> int:
        """Returns the bytes to send a gradient to the server and the parameters back. `size` is the
        size of the parameters (bytes)."""
        return round((1 + self.share_sent) * size)


def apply_gradient(
    rule: GradientRule,
    optimizer: optax.GradientTransformation,
    server: GradientServer,
    delayed: DelayedGradient,
) -> tuple[GradientServer, Tree]:
    """Returns the server after one gradient, and the gradient that the optimizer received."""
    gradient, rule_state = rule.on_gradient(delayed, server.parameters, server.rule)
    parameters, optimizer_state = apply_gradients(
        optimizer,
        gradient,
        server.parameters,
        server.optimizer,
        change=lambda updates: rule.on_update(updates, delayed),
    )
    return GradientServer(parameters, optimizer_state, rule_state), gradient


class Update(NamedTuple):
    """An update from a worker, which has taken local steps."""

    parameters: Tree  # w_k
    fetched: Tree  # w_k': the parameters before the local steps
    staleness: jax.Array  # [] int32: τ


class UpdateServer(NamedTuple):
    """The state of a server that receives updates."""

    parameters: Tree  # w̃
    velocity: Tree  # m of the outer optimizer; () without momentum
    total: Tree  # sum of updates since the last merge; () if updates are not collected


class UpdateRule(NamedTuple):
    """How the server uses updates."""

    init: Callable[[Tree], UpdateServer]
    """`init(parameters)`: the initial state of the server."""
    receive: Callable[[UpdateServer, Update], tuple[UpdateServer, Tree]]
    """`receive(server, update)`: the server after the update, and the new parameters of the
    worker."""
    merge: Callable[[UpdateServer, jax.Array], UpdateServer] = lambda server, count: server
    """`merge(server, count)`: the server after merging the `count` collected updates."""
    collects: bool = True
    """Whether updates are collected until a merge. If so, workers fetch the server's parameters
    after it. Otherwise they continue with their own parameters."""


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


class WorkerStep(NamedTuple):
    """The result of one step of a worker."""

    update: Tree  # a gradient, or the worker's new parameters
    buffers: Tree
    optimizer: Tree  # state of the worker's optimizer; () if only the server has one
    metrics: StepMetrics


class ServerFunctions(Functions):
    """Compiled functions of a parameter server and its workers."""

    workers_fetch: bool = True
    """Whether a worker fetches the server's parameters after an update. Otherwise it continues with
    its own."""

    def __init__(self, single: Learner, timeline: LocalStepTimeline):
        """Real workers take their settings from the `timeline` of the simulation."""
        super().__init__(single)
        self.workers = timeline.workers
        self.period = timeline.period
        self.policy = timeline.policy
        self.maximum_staleness = timeline.maximum_staleness
        self.sent = SentPart.of(single)
        """The parameters that workers and server send."""

    @property
    def bytes_per_update(self) -> int:
        """Bytes to send an update to the server and the parameters back."""
        raise NotImplementedError

    def worker_optimizer(self, parameters: Tree = None) -> Tree:
        """Returns the state of a worker's optimizer, which starts at `parameters` (None: at random
        ones)."""
        return ()

    def worker_step(
        self, parameters: Tree, buffers: Tree, optimizer: Tree, batch: Batch, step: jax.Array
    ) -> WorkerStep:
        """Computes the gradient of step `step`. If workers take local steps, also applies it."""
        raise NotImplementedError

    def whole_update(self, part: Tree, parameters: Tree) -> Tree:
        """Returns the update of which a worker has `sent` a part to a server with `parameters`."""
        return self.sent.fill(part, parameters)

    def server_of(self, state: State) -> Any:
        """Returns the server's part of a state (or of its shardings), which has `parameters`."""
        raise NotImplementedError

    def workers_of(self, state: State) -> Tree:
        """Returns the workers' parameters from a state (or from its shardings), [workers, ...]."""
        raise NotImplementedError

    def local_models(self, state: State, batch: Batch) -> tuple[Any, Tree]:
        return jnp.arange(self.workers), self.workers_of(state)

    def receive(
        self, server: Any, update: Tree, fetched: Tree, staleness: jax.Array, step: jax.Array
    ) -> tuple[Any, Tree, StepMetrics]:
        """Returns the server after an update, the new parameters of the worker, and metrics.

        The worker fetched the parameters `fetched` and computed `update` from them. `step` is the
        first step of this computation.
        """
        raise NotImplementedError

    def merge(self, server: Any, count: jax.Array) -> Any:
        """Returns the server after merging the `count` collected updates."""
        return server

    def state_of(self, step: int, server: Any, buffers: Tree, workers: Tree) -> State:
        """Returns the state after `step` steps from its parts. Inverts `server_of` and
        `workers_of`.

        Real workers do not send their optimizer states, so the state has initial ones.
        """
        raise NotImplementedError
