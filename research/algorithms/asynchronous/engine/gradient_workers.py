"""Workers that send each gradient to a parameter server.

A step is one update of the server with the gradient of one worker k:

    g     = ∇ℓ(w^k; batch t)            at the parameters w^k that worker k fetched τ updates ago
    w_t+1 = apply_gradient(w_t, g, w^k, τ)    with a `GradientRule` and any optimizer
    w^k   = w_t+1                       worker k fetches

`Arrivals` determine the worker and its staleness τ.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from research.algorithms.asynchronous.engine.parameter_server import (
    DelayedGradient,
    Delivery,
    GradientRule,
    GradientServer,
    apply_gradient,
)
from research.algorithms.asynchronous.engine.server import ServerEngine, WorkerStep
from research.algorithms.asynchronous.engine.virtual_time import (
    Arrivals,
    staleness_metrics,
)
from research.algorithms.local_update import LocalUpdate
from research.algorithms.sent_part import SentPart
from research.base import Tree
from research.communication.message import Expected, expected_sum
from research.losses.objective import at_step
from research.optimizers import unless_skipped
from research.parallel.spmd.layout import abstract, bytes_per_device
from research.recipe import Batch, RunStep, StepMetrics, TrainState
from research.recipe.stack import model_at, stack_copies, stacked_sharding, with_model_at

KEY_OF_RULE = 2**32 - 1
"""Separates the random key of the rule from those of the rows of a batch, which are fewer."""


class GradientServerState(NamedTuple):
    """The training state."""

    step: jax.Array  # [] int32: number of previous updates
    parameters: Tree  # of the server
    buffers: Tree  # of the server
    optimizer: Tree  # state of the server's optimizer
    rule: Tree  # state of the server's rule
    fetched: Tree  # [workers, ...]: parameters that each worker fetched last

    @property
    def server(self) -> GradientServer:
        """The part that a server needs to receive a gradient."""
        return GradientServer(self.parameters, self.optimizer, self.rule)


class GradientWorkers[Single: LocalUpdate = RunStep](ServerEngine[Single]):
    """Workers whose gradients arrive in the order of the `arrivals`."""

    def __init__(
        self, single: Single, sent: SentPart, rule: GradientRule, arrivals: Arrivals, may_skip: bool
    ):
        """If the optimizer `may_skip` a gradient that is not finite, the rule must skip it too."""
        super().__init__(single, sent, arrivals.timeline, rule.bytes_sent(sent.size(single.shards)))
        self.rule = rule
        self.arrivals = arrivals
        self._may_skip = may_skip

    def initial(self, weights: Tree = None) -> GradientServerState:
        model = self.single.initial(weights)
        fetched = stack_copies(model.parameters, self.arrivals.workers)
        return GradientServerState(*model, self.rule.init(model.parameters), fetched)

    def _placed(self) -> GradientServerState:
        shapes = jax.eval_shape(self.initial)
        of_model = self.single.shardings
        of_rule = of_model.parameters if jax.tree.leaves(shapes.rule) else ()
        fetched = jax.tree.map(stacked_sharding, of_model.parameters)
        return abstract(shapes, GradientServerState._make([*of_model, of_rule, fetched]))

    # In virtual time ------------------------------------------------------------------------------

    def extra_inputs(self, step: int) -> dict[str, np.ndarray]:
        """Returns the worker whose gradient is applied in a `step`, and its staleness."""
        events = self.arrivals.before(step + 1)
        return {"worker": events.worker[step], "staleness": events.staleness[step]}

    def _after_event(
        self, state: GradientServerState, event: Batch, batch: Batch
    ) -> tuple[GradientServerState, Tree]:
        fetched = model_at(state.fetched, event["worker"], self.single.shardings.parameters)
        key = jax.random.fold_in(self.single.key(state.step), KEY_OF_RULE)
        delayed = DelayedGradient(None, fetched, event["staleness"], key)
        delivery = Delivery(self.rule, state.server, delayed)
        server = TrainState(state.step, state.parameters, state.buffers, state.optimizer)
        server, results = self.single.update(server, batch, delivery.hooks)

        of_rule = delivery.state
        if self._may_skip:
            of_rule = unless_skipped(delivery.delayed.gradient, 0.0, of_rule, state.rule)
        all_fetched = with_model_at(state.fetched, event["worker"], server.parameters)
        return GradientServerState(*server, of_rule, all_fetched), results

    def extra_metrics(self, step: int, state: GradientServerState) -> dict[str, float]:
        """Returns the virtual time, the communication and the `staleness_metrics` after
        `step` steps. `pushes_refused` counts gradients that were too stale."""
        events = self.arrivals.before(step)
        refused = int(events.refused.max(initial=0))
        return {
            "virtual_seconds": float(events.seconds.max(initial=0)),
            "pushes_refused": refused,
            "bytes_sent": self.bytes_per_update,
            "bytes_sent_total": (step + refused) * self.bytes_per_update,
            **staleness_metrics(events.staleness, self.arrivals.workers),
        }

    def expected_messages(self) -> list[Expected]:
        size = bytes_per_device(self.single.abstract_state.parameters)
        mesh, purpose = self.mesh.shape, "parameters that a worker fetched"
        return [expected_sum(mesh, ("replica",), purpose, "2 P (n-1)/n", size)]

    # For real workers and servers -----------------------------------------------------------------

    def worker_step(
        self: "GradientWorkers",
        parameters: Tree,
        buffers: Tree,
        optimizer: Tree,
        batch: Batch,
        step: jax.Array,
    ) -> WorkerStep:
        self.single.after_step.refuse()  # a real server has no module
        key = self.single.key(step)
        with at_step(step):
            gradients, sums, buffers = self.single.gradients(parameters, buffers, batch, key)
        # As in `RunStep.apply_update`: without it, XLA's CPU backend computes the update twice.
        gradients = jax.lax.optimization_barrier(gradients)
        norm, placeholder = optax.tree.norm(gradients), jnp.float32(0)  # the server adds its norms
        metrics = self.single.metrics(step, sums, norm, placeholder)
        return WorkerStep(gradients, buffers, (), metrics)

    def whole_update(self, part: Tree, parameters: Tree) -> Tree:
        return self.sent.zeroed(super().whole_update(part, parameters))

    def workers_of(self, state: GradientServerState) -> Tree:
        return state.fetched

    def receive(
        self: "GradientWorkers",
        server: GradientServer,
        update: Tree,
        fetched: Tree,
        staleness: jax.Array,
        step: jax.Array,
    ) -> tuple[GradientServer, Tree, StepMetrics]:
        key = jax.random.fold_in(self.single.key(step), KEY_OF_RULE)
        delayed = DelayedGradient(update, fetched, staleness, key)
        of_rule = server.rule
        server, gradient = apply_gradient(self.rule, self.single.optimizer, server, delayed)
        if self._may_skip:
            server = server._replace(rule=unless_skipped(update, 0.0, server.rule, of_rule))
        server = server._replace(parameters=jax.lax.optimization_barrier(server.parameters))
        metrics = {
            "gradient_norm": optax.tree.norm(gradient),
            "parameter_norm": optax.tree.norm(server.parameters),
        }
        return server, fetched, metrics

    def state_of(
        self, step: int, server: GradientServer, buffers: Tree, workers: Tree
    ) -> GradientServerState:
        return GradientServerState(
            jnp.int32(step), server.parameters, buffers, server.optimizer, server.rule, workers
        )
