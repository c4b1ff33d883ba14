"""q-FedAvg: clients with a high loss have more weight.

Li et al. 2020, *Fair Resource Allocation in Federated Learning*, arXiv:1905.10497, Alg. 2, for the
objective Σ_k p_k/(q+1)·F_k(w)^(q+1), where F_k is the mean loss of client k. In each round, every
client k of a random subset S trains for E epochs, from w to w_k. With L = 1/η it computes

    Δw_k = L·(w - w_k)
    Δ_k = F_k(w)^q·Δw_k
    h_k = q·F_k(w)^(q-1)·‖Δw_k‖² + L·F_k(w)^q

The server updates

    w ← w - Σ_{k ∈ S} Δ_k / Σ_{k ∈ S} h_k

With q = 0 this is FedAvg with equal weights. The paper samples clients by their number of examples,
and then gives them equal weights: --algorithm.sampling weighted --algorithm.weighting uniform.

Checked against these equations in NumPy, with unequal clients and partial participation, and
against SciPy's minimum of the objective. The authors' code: litian96/fair_flearn, `qffedavg.py`
(run). Departures: that code computes F_k(w)^q in float64. In float32, the power must stay between
1e-38 and 1e38, which limits q for very small or large losses.

Options:

    |S|   --algorithm.clients-per-round
    E     --algorithm.local-epochs
    q     --algorithm.q
    η     --optimizer.learning-rate, with --optimizer sgd

Communication: a client receives w, and sends Δ_k and the number h_k.
"""

from dataclasses import dataclass

import jax
import jax.numpy as jnp
import optax

from research.algorithms.federated.engine.base import (
    LocalEpochSettings,
    PoissonSamplingSettings,
    check_sgd,
)
from research.algorithms.federated.engine.method import (
    Client,
    ClientUpdate,
    MeanUpdate,
    Server,
    difference,
)
from research.base.configuration import NonNegativeFloat
from research.optimizers import Optimizer
from research.parallel.spmd.mesh import MeshConfig

MIN_LOSS = 1e-10
"""Smaller losses are replaced by this one, so that their powers are finite (as in the authors'
code)."""


@dataclass(frozen=True)
class QFedAvg(LocalEpochSettings, PoissonSamplingSettings):
    """Gives clients with a high loss more weight, for a fairer model."""

    q: NonNegativeFloat = 1.0
    """q: how much more weight clients with a high loss have (0: all weights are equal)."""

    def client_update(self, client: Client) -> ClientUpdate:
        """Trains client k of S. It sends `delta` and `extra`, which are averaged over S. `result`
        has its training metrics."""
        w, q = client.parameters, self.q
        result = client.train(w)  # w_k
        loss = jnp.maximum(client.loss(w), MIN_LOSS)  # F_k(w)
        lipschitz = 1 / jnp.where(client.learning_rate != 0, client.learning_rate, 1)  # L
        gradient = jax.tree.map(lambda d: lipschitz * d, difference(w, result.parameters))  # Δw_k
        squared_norm = optax.tree.norm(gradient, squared=True)
        h_k = q * loss ** (q - 1) * squared_norm + lipschitz * loss**q
        delta = jax.tree.map(lambda g: loss**q * g, gradient)  # Δ_k
        return ClientUpdate(result, delta, extra=h_k)

    def server_update(self, server: Server, mean: MeanUpdate) -> Server:
        """Updates w. It stays unchanged if all powers of the losses are too small for float32."""
        h = jnp.where(mean.extra > 0, mean.extra, 1)
        return server.step(jax.tree.map(lambda d: d / h, mean.delta))

    def check(self, mesh: MeshConfig, optimizer: Optimizer, batch_size: int) -> None:
        super().check(mesh, optimizer, batch_size)
        check_sgd(optimizer, "q-fedavg", "computes gradients from local SGD steps")
