"""FedBuff: the server never waits for slow clients, and takes a step after every K updates.

Nguyen et al. 2022, *Federated Learning with Buffered Asynchronous Aggregation*, arXiv:2106.06639,
Alg. 1. A fixed number of clients trains at any time. A client that finishes sends its update, and
another client starts with the server's current parameters. Client i started τ_i server steps ago,
and has trained to the parameters w_i:

    Δ_i = w_{t-τ_i} - w_i

After every K-th update the server takes a step:

    w_{t+1} = w_t - η_g · 1/K · Σ_i s(τ_i)·Δ_i                      s(τ) = 1/√(1 + τ)

Checked against this algorithm in NumPy, with unequal clients and stale updates. Other code:
facebookresearch/FLSim, `async_trainer.py` (run, with our times of arrival). Departures: FLSim sums
the buffer, so its learning rate is η_g/K. By default, it has equal weights and s(τ) = 1. Its
polynomial weight is s(τ)/s(1) unless `avg_staleness` is 0. Here, weights by examples are the
default, and the buffer is no secure sum by default.

Options:

    K     --algorithm.clients-per-round
    η_g   --algorithm.server-optimizer.learning-rate
    1/K   --algorithm.weighting uniform (default: weights by number of examples)

Communication: a client receives w, and sends Δ_i.

Arrival times are simulated. Each of the `concurrent_clients` training at a time has a slot with a
virtual clock (`Arrivals`), and the clients in the slots are sampled as in other algorithms. A step
of the run is a step of the server. The state stores the parameters that each slot has received,
[slots, ...]. Of the K slots that finish in a round, the last one receives the server's new
parameters, and the others those from before the step.
"""

from dataclasses import dataclass, field
from typing import Any, ClassVar

import jax
import jax.numpy as jnp
import numpy as np

from research.algorithms.asynchronous.engine.virtual_time import (
    Arrivals,
    Durations,
    ExponentialDurations,
)
from research.algorithms.federated.engine.base import AggregationSettings, LocalStepSettings
from research.algorithms.federated.engine.method import Client, ClientUpdate, difference
from research.algorithms.federated.engine.round import FederatedState
from research.algorithms.federated.engine.run_round import RoundOfRun
from research.algorithms.setup import Setup
from research.base import Tree
from research.base.configuration import PositiveInt
from research.base.meanings import STATE, declare
from research.methods.state import Batch

ARRIVAL_ORDER = 2**32
"""Second word of the random key for the order of arrivals, which no other use of the seed has."""


@dataclass(frozen=True)
class FedBuff(LocalStepSettings, AggregationSettings):
    """Takes a step with the first clients that finish, and never waits for the others."""

    simulates_arrivals: ClassVar[bool] = True

    concurrent_clients: PositiveInt = field(default=20, metadata=declare(STATE))
    """Number of clients that train at any time."""

    durations: Durations = ExponentialDurations()
    """How long a client takes (virtual time): constant, uniform, exponential or log-normal."""

    def client_state(self, parameters: Tree) -> Tree:
        """Returns the initial w_{t-τ} of a slot."""
        return parameters

    def client_update(self, client: Client) -> ClientUpdate:
        """Trains client i. It sends `delta`, which is averaged over K clients. `result` has its
        training metrics."""
        start = client.state  # w_{t-τ}
        result = client.train(start)
        scale = 1 / jnp.sqrt(1.0 + client.staleness)  # s(τ)
        delta = jax.tree.map(lambda d: scale * d, difference(start, result.parameters))
        return ClientUpdate(result, delta, state=start)

    def engine(self, setup: Setup) -> RoundOfRun:
        arrivals = Arrivals(self.durations, self.concurrent_clients, setup.seed)
        return BufferedRound(self, setup, arrivals)


class BufferedRound(RoundOfRun):
    """Rounds whose clients are the first K that finish."""

    def __init__(self, algorithm: FedBuff, setup: Setup, arrivals: Arrivals):
        """`arrivals` has the time at which each slot finishes."""
        self.arrivals = arrivals
        super().__init__(algorithm, setup)

    def extra_inputs(self, step: int) -> dict[str, np.ndarray]:
        """Returns three arrays [cohort] for the arrivals of a round, in the order of time.

        `place` is the slot, `staleness` the number of server steps since it started, and `rank` the
        position of its client among the sorted clients of the round.
        """
        slots, staleness = self._arrivals_of(step)
        return {"place": slots, "staleness": staleness, "rank": self.client_ranks(step)}

    def client_ranks(self, step: int) -> np.ndarray:
        """Returns the ranks of the clients of a round in the order of their arrival, int32
        [cohort]."""
        key = np.array([self.single.built.seed % 2**64, ARRIVAL_ORDER], np.uint64)
        generator = np.random.Generator(np.random.Philox(key=key, counter=step))
        return generator.permutation(self.population.cohort).astype(np.int32)

    def extra_metrics(self, step: int, state: FederatedState) -> dict[str, Any]:
        """Returns the bytes sent, the `virtual_seconds`, and the `staleness_mean` and
        `staleness_maximum` of the last round."""
        _, staleness = self._arrivals_of(step - 1)
        seconds = self.arrivals.before(step * self.population.cohort).seconds
        return {
            **super().extra_metrics(step, state),
            "virtual_seconds": float(seconds[-1]),
            "staleness_mean": float(staleness.mean()),
            "staleness_maximum": int(staleness.max()),
        }

    def _arrivals_of(self, step: int) -> tuple[np.ndarray, np.ndarray]:
        """Returns the slots and the staleness of the arrivals of a round, in the order of time."""
        cohort = self.population.cohort
        events = self.arrivals.before((step + 1) * cohort)
        numbers = np.arange(step * cohort, (step + 1) * cohort)
        # Number of arrivals before each slot started; the server took a step after every K of them.
        started_after = numbers - events.staleness[numbers]
        return events.worker[numbers], (step - started_after // cohort).astype(np.int32)

    def _clients_of(self, state: FederatedState, batch: Batch) -> tuple[Batch, Tree, Batch]:
        # Give each row the arrival of its client. The order of rows depends on the devices.
        rank = jnp.argsort(jnp.argsort(batch["client"]))
        arrival = jnp.argsort(batch["rank"])[rank]
        by_row = {name: batch[name][arrival] for name in ("place", "staleness")}
        return super()._clients_of(state, batch | by_row | {"rank": arrival})

    @property
    def num_client_states(self) -> int:
        """Number of slots."""
        return self.arrivals.workers

    def load(self, state: FederatedState, info: Batch) -> Tree:
        is_current = info["staleness"] == 0  # started after the server's last step

        def received(slots: jax.Array, current: jax.Array) -> jax.Array:
            rows = jnp.take(slots, info["place"], axis=0)
            return jnp.where(is_current.reshape(-1, *(1,) * current.ndim), current, rows)

        return jax.tree.map(received, state.clients, state.parameters)

    def store(
        self, state: FederatedState, info: Batch, client_states: Tree, parameters: Tree
    ) -> Tree:
        last = info["place"][jnp.argmax(info["rank"])]
        return jax.tree.map(
            lambda slots, old, new: slots.at[info["place"]].set(old).at[last].set(new),
            state.clients,
            state.parameters,
            parameters,
        )
