"""FedAvg whose clients train by DP-SGD, so that the server need not be trusted.

Abadi et al. 2016, *Deep Learning with Differential Privacy*, arXiv:1607.00133, Alg. 1, as the local
steps of McMahan et al. 2017, arXiv:1602.05629. Client k has n_k examples, and takes K steps:

    g̃ = 1/(q·n_k) · (s_k + N(0, (z·C)²·I))         s_k: see `example_privacy`
    w_k ← w_k + optimizer(g̃)

Everything that it sends follows from these K releases. So its ε holds whatever the server and the
other clients do, and with any --algorithm.aggregate.

Communication: a client receives w, and sends w - w_k.

Checked against a step on the clipped gradients in NumPy, and against the standard deviation of the
noise. No outside code was compared. Departures: it combines two papers, and neither describes the
combination.
"""

from dataclasses import dataclass
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from research.algorithms.federated.engine.base import AggregationSettings
from research.algorithms.federated.engine.example_privacy import ExamplePrivacy, subkey
from research.algorithms.federated.engine.local_training import training_of
from research.algorithms.federated.engine.method import (
    Client,
    ClientUpdate,
    LocalResult,
    difference,
)
from research.base.configuration import PositiveInt
from research.data import Cohorts
from research.methods.fixed_parameters import zeros_if_fixed
from research.methods.state import TrainState
from research.privacy import gaussian


@dataclass(frozen=True)
class FedAvgDPSGD(AggregationSettings, ExamplePrivacy):
    """Averages the parameters of clients that each add all the noise for their own examples."""

    local_steps: PositiveInt = 5
    """K: number of steps of a client in a round."""

    @property
    def steps_per_round(self) -> int:
        return self.local_steps

    def optimizer_steps(self, cohorts: Cohorts) -> np.ndarray:
        return np.full(len(cohorts.clients), self.local_steps)

    def client_update(self, client: Client) -> ClientUpdate:
        """Trains client k by DP-SGD. It sends `delta`, which is averaged over the clients."""
        z, q, _ = self.event()
        training = training_of(client)

        def step(i: jax.Array, state: Any) -> Any:
            w, optimizer_state, metrics = state
            key = subkey(client.state, i)
            s = self.clipped_sum(client, w, key)

            def noisy(total: jax.Array, noise: jax.Array, old: jax.Array) -> jax.Array:
                g = (total + z * self.clip_norm * noise) / (q * client.num_examples)
                return g.astype(old.dtype)

            noise = training.model.lists.unstacking(gaussian)(w, key)
            g = zeros_if_fixed(jax.tree.map(noisy, s.gradients, noise, w), training.model.fixed)
            (_, w, _, optimizer_state), _ = training.model.apply_update(
                TrainState(i, w, client.buffers, optimizer_state),
                g,
                key=None,
                optimizer=training.optimizer,
                with_norms=False,
                change=lambda u: jax.tree.map(lambda u: training.learning_rate_factor * u, u),
            )
            return w, optimizer_state, jax.tree.map(jnp.add, metrics, s.metrics)

        w = client.parameters
        shapes = jax.eval_shape(lambda: self.clipped_sum(client, w, subkey(client.state, 0)))
        zeros = jax.tree.map(lambda leaf: jnp.zeros(leaf.shape, leaf.dtype), shapes.metrics)
        start = w, training.optimizer.init(w), zeros
        w_k, _, metrics = jax.lax.fori_loop(0, self.local_steps, step, start)
        result = LocalResult(w_k, client.buffers, metrics)
        return ClientUpdate(result, delta=difference(w, w_k), state=client.state)
