"""A parameter server: its rules for gradients and for updates.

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
"""

from collections.abc import Callable
from typing import NamedTuple

import jax
import optax

from research.base import Tree
from research.methods.state import Hooks, apply_gradients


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


def _whole_update(updates: Tree, delayed: DelayedGradient) -> Tree:
    return updates


class GradientRule(NamedTuple):
    """How the server uses stale gradients. The default applies them without changes."""

    init: Callable[[Tree], Tree] = lambda parameters: ()
    """`init(parameters)`: the rule's initial state."""
    on_gradient: Callable[[DelayedGradient, Tree, Tree], tuple[Tree, Tree]] = _unchanged
    """`on_gradient(delayed, parameters, state)`: the gradient for the optimizer, and the new state
    of the rule."""
    on_update: Callable[[Tree, DelayedGradient], Tree] = _whole_update
    """`on_update(updates, delayed)`: the change that is added to the parameters."""
    share_sent: float = 1.0
    """Share of a gradient's entries that a worker sends."""

    @property
    def changes_gradients(self) -> bool:
        """Whether it has an `on_gradient`."""
        return self.on_gradient is not _unchanged

    @property
    def changes_updates(self) -> bool:
        """Whether it has an `on_update`."""
        return self.on_update is not _whole_update

    def bytes_sent(self, size: int) -> int:
        """Returns the bytes to send a gradient to the server and the parameters back. `size` is the
        size of the parameters (bytes)."""
        return round((1 + self.share_sent) * size)


class Delivery:
    """Calls a rule around one update of a `server`, with a gradient that is yet to be computed."""

    def __init__(self, rule: GradientRule, server: GradientServer, delayed: DelayedGradient):
        self._rule = rule
        self._parameters = server.parameters
        self.delayed = delayed
        """Has the worker's gradient once the update has begun."""
        self.state = server.rule
        """The state of the rule, which the update changes."""
        self.hooks = Hooks(stale=delayed.fetched)
        if rule.changes_gradients or rule.changes_updates:
            self.hooks = self.hooks._replace(on_gradients=self._on_gradients)
        if rule.changes_updates:
            self.hooks = self.hooks._replace(on_updates=self._on_updates)

    def _on_gradients(self, gradient: Tree) -> Tree:
        # With both barriers, XLA fuses the rule alike in a simulation and on a real server.
        self.delayed = self.delayed._replace(gradient=jax.lax.optimization_barrier(gradient))
        gradient, self.state = self._rule.on_gradient(self.delayed, self._parameters, self.state)
        return jax.lax.optimization_barrier(gradient)

    def _on_updates(self, updates: Tree) -> Tree:
        return self._rule.on_update(updates, self.delayed)


def apply_gradient(
    rule: GradientRule,
    optimizer: optax.GradientTransformation,
    server: GradientServer,
    delayed: DelayedGradient,
) -> tuple[GradientServer, Tree]:
    """Returns the server after one gradient, and the gradient that the optimizer received."""
    delivery = Delivery(rule, server, delayed)
    gradient = delivery.hooks.on_gradients(delayed.gradient)
    parameters, optimizer_state = apply_gradients(
        optimizer, gradient, server.parameters, server.optimizer, change=delivery.hooks.on_updates
    )
    return GradientServer(parameters, optimizer_state, delivery.state), gradient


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
