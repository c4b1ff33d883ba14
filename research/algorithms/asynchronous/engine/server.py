"""The engine of a parameter server and its workers.

In virtual time, a step is one event. The batch, the learning rate and random numbers depend on the
step, not on the worker. So a seed determines a run bit for bit, and different rules can be compared
on the same events.

The arrays of the workers are [workers, ...], sharded over the mesh axis `replica`. All devices
compute each gradient together, and get the worker's arrays by an all-reduce over `replica`. The
server has the buffers, such as BatchNorm's statistics.

`research launch --engine ray` runs the server and its workers as processes instead. A worker then
fetches parameters, calls `worker_step` `period` times, and sends the result. The server calls
`receive` for each update, and `merge` when its policy requires it.
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from research.algorithms.asynchronous.engine.virtual_time import LocalStepTimeline
from research.algorithms.engine import Engine, State
from research.algorithms.local_update import LocalUpdate
from research.algorithms.sent_part import SentPart
from research.base import Tree
from research.losses.objective import at_step
from research.recipe import Batch, RunStep, StepMetrics


class WorkerStep(NamedTuple):
    """The result of one step of a worker."""

    update: Tree  # a gradient, or the worker's new parameters
    buffers: Tree
    optimizer: Tree  # state of the worker's optimizer; () if only the server has one
    metrics: StepMetrics


class ServerEngine[Single: LocalUpdate = RunStep](Engine[Single]):
    """Workers that take turns by a `timeline`. Evaluations use the server's parameters."""

    workers_fetch: bool = True
    """Whether a worker fetches the server's parameters after an update. Otherwise it continues with
    its own."""

    def __init__(
        self, single: Single, sent: SentPart, timeline: LocalStepTimeline, bytes_per_update: int
    ):
        """Workers and server exchange the `sent` parameters, in round trips of so many bytes."""
        super().__init__(single)
        self.sent = sent
        self.timeline = timeline
        self.bytes_per_update = bytes_per_update

    # In virtual time ------------------------------------------------------------------------------

    def advance(self, state: State, batch: Batch) -> tuple[State, Tree]:
        examples = dict(batch)
        event = {name: examples.pop(name) for name in self.extra_inputs(0)}
        with at_step(state.step):
            after, results = self._after_event(state, event, examples)

        def of_server() -> StepMetrics:
            return {
                "parameter_norm": optax.tree.norm(after.parameters),
                "staleness": event["staleness"].astype(jnp.float32),
            }

        return after, self.single.with_metrics(results, of_server)

    def _after_event(self, state: State, event: Batch, batch: Batch) -> tuple[State, Tree]:
        """Returns the state after an `event` of `extra_inputs`, and the results of its update."""
        raise NotImplementedError

    def local_models(self, state: State, batch: Batch) -> tuple[jax.Array, Tree]:
        return jnp.arange(self.timeline.workers), self.workers_of(state)

    # For real workers and servers -----------------------------------------------------------------

    def worker_optimizer(self: "ServerEngine", parameters: Tree = None) -> Tree:
        """Returns the state of a worker's optimizer, which starts at `parameters` (None: at random
        ones)."""
        return ()

    def worker_step(
        self: "ServerEngine",
        parameters: Tree,
        buffers: Tree,
        optimizer: Tree,
        batch: Batch,
        step: jax.Array,
    ) -> WorkerStep:
        """Computes the gradient of step `step`. If workers take local steps, also applies it."""
        raise NotImplementedError

    def whole_update(self, part: Tree, parameters: Tree) -> Tree:
        """Returns the update of which a worker has `sent` a part to a server with `parameters`."""
        return self.sent.fill(part, parameters)

    def workers_of(self, state: State) -> Tree:
        """Returns the workers' parameters from a state (or from its shardings), [workers, ...]."""
        raise NotImplementedError

    def receive(
        self: "ServerEngine",
        server: Any,
        update: Tree,
        fetched: Tree,
        staleness: jax.Array,
        step: jax.Array,
    ) -> tuple[Any, Tree, StepMetrics]:
        """Returns the `server` of a state after an update, the new parameters of the worker, and
        metrics.

        The worker fetched the parameters `fetched` and computed `update` from them. `step` is the
        first step of this computation.
        """
        raise NotImplementedError

    def merge(self, server: Any, count: jax.Array) -> Any:
        """Returns the server after merging the `count` collected updates."""
        return server

    def state_of(
        self: "ServerEngine", step: int, server: Any, buffers: Tree, workers: Tree
    ) -> State:
        """Returns the state after `step` steps from its `server` and its `workers_of`.

        Real workers do not send their optimizer states, so the state has initial ones.
        """
        raise NotImplementedError
