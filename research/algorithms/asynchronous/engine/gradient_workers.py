"""Workers that send each gradient to a parameter server.

A step is one update of the server with the gradient of one worker k:

    g     = ∇ℓ(w^k; batch t)            at the parameters w^k that worker k fetched τ updates ago
    w_t+1 = apply_gradient(w_t, g, w^k, τ)    with a `GradientRule` and any optimizer
    w^k   = w_t+1                       worker k fetches

`Arrivals` determine the worker and its staleness τ.
"""

from typing import NamedTuple

import jax
import numpy as np

from research.algorithms.asynchronous.engine.parameter_server import (
    DelayedGradient,
    Delivery,
    GradientRule,
    GradientServer,
)
from research.algorithms.asynchronous.engine.server import ServerEngine
from research.algorithms.asynchronous.engine.virtual_time import Arrivals, staleness_metrics
from research.base import Tree
from research.communication.message import Expected, expected_sum
from research.methods.fixed_parameters import SentPart
from research.methods.local_update import LocalUpdate
from research.methods.stack import model_at, stack_copies, stacked_sharding, with_model_at
from research.methods.state import Batch, TrainState
from research.optimizers import unless_skipped
from research.parallel.spmd.layout import abstract, bytes_per_device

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


class GradientWorkers[Single: LocalUpdate](ServerEngine[Single]):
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

    def workers_of(self, state: GradientServerState) -> Tree:
        return state.fetched
