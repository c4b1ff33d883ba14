"""The engine of a parameter server and its workers.

In virtual time, a step is one event. The batch, the learning rate and random numbers depend on the
step, not on the worker. So a seed determines a run bit for bit, and different rules can be compared
on the same events.

The arrays of the workers are [workers, ...], sharded over the mesh axis `replica`. All devices
compute each gradient together, and get the worker's arrays by an all-reduce over `replica`. The
server has the buffers, such as BatchNorm's statistics.
"""

import jax
import jax.numpy as jnp
import optax

from research.algorithms.asynchronous.engine.virtual_time import LocalStepTimeline
from research.base import Tree
from research.losses.objective import at_step
from research.methods.engine import Engine, State
from research.methods.fixed_parameters import SentPart
from research.methods.local_update import LocalUpdate
from research.methods.state import Batch, StepMetrics


class ServerEngine[Single: LocalUpdate](Engine[Single]):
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

    def workers_of(self, state: State) -> Tree:
        """Returns the workers' parameters from a state (or from its shardings), [workers, ...]."""
        raise NotImplementedError
