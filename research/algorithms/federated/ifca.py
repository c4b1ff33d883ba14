"""IFCA: the server has several models, and every client trains the one with the lowest loss.

Ghosh et al. 2020, *An Efficient Framework for Clustered Federated Learning*, arXiv:2006.04088, Alg.
1 with model averaging. The server keeps the models θ_1, θ_2, ... In each round, every client i of a
random subset S computes, with its mean loss F_i and its n_i examples,

    j(i) = argmin_j F_i(θ_j)
    θ̃_i ← θ_j(i)
    θ̃_i ← θ̃_i - η·∇ℓ(θ̃_i; batch)                           K times

The server averages, for every model j:

    θ_j ← Σ_{i: j(i) = j} n_i·θ̃_i / Σ_{i: j(i) = j} n_i     unchanged if no client has chosen θ_j

The models have different initializations. If several models have the same loss (for example if all
start at zero), client i takes the first of them in the order i, i + 1, ... (modulo their number).
Evaluations of the server's model use the mean of the models.

Checked against these equations in NumPy, with unequal clients and partial participation, and
against two known regression models that it has to recover. The authors' code: jichan3751/ifca,
`train_cluster_mnist.py` (run). Other code: google/fedjax, `hyp_cluster.py` (run). Departures: the
authors give clients equal weights: --algorithm.weighting uniform. Gradient averaging, the paper's
other option, is not implemented.

Options:

    |S|   --algorithm.clients-per-round
    K     steps in --algorithm.local-epochs epochs
    j     from 1 to --algorithm.clusters
    η     --optimizer.learning-rate, with --optimizer sgd (others are possible)

Communication: a client receives all models, and sends θ_j(i) - θ̃_i and j(i).
"""

from dataclasses import dataclass, field
from typing import ClassVar

import jax
import jax.numpy as jnp

from research.algorithms.federated.engine.base import LocalEpochSettings
from research.algorithms.federated.engine.method import (
    Client,
    ClientUpdate,
    MeanUpdate,
    Server,
    difference,
)
from research.base import Tree
from research.base.configuration import PositiveInt
from research.base.meanings import STATE, declare


@dataclass(frozen=True)
class IFCA(LocalEpochSettings):
    """Trains several models, each with the clients for which it has the lowest loss."""

    has_personal_models: ClassVar[bool] = True
    trains_server_model: ClassVar[bool] = False

    clusters: PositiveInt = field(default=2, metadata=declare(STATE))
    """Number of models."""

    def num_server_models(self) -> int | None:
        return self.clusters

    def best_model(self, client: Client) -> jax.Array:
        """Returns j(i), [] int32 from 0."""
        losses = jax.lax.map(client.loss, client.parameters)  # [clusters]
        order = (client.id + jnp.arange(self.clusters)) % self.clusters
        return order[jnp.argmin(losses[order])]

    def personal_model(self, client: Client) -> Tree:
        """Returns θ_j(i)."""
        best = self.best_model(client)
        return jax.tree.map(lambda models: models[best], client.parameters)

    def client_update(self, client: Client) -> ClientUpdate:
        """Trains client i of S. It sends `delta` and `extra`, which are averaged over S. `result`
        has its training metrics."""
        best = self.best_model(client)
        start = jax.tree.map(lambda models: models[best], client.parameters)  # θ_j(i)
        result = client.train(start)  # θ̃_i
        one_hot = jax.nn.one_hot(best, self.clusters)
        delta = jax.tree.map(
            lambda d: jnp.tensordot(one_hot, d, axes=0), difference(start, result.parameters)
        )  # [clusters, ...], zeros except for model j(i)
        return ClientUpdate(result, delta, extra=one_hot)

    def server_update(self, server: Server, mean: MeanUpdate) -> Server:
        """Updates every θ_j. `mean.extra` is the (weighted) share of clients that chose it."""

        def mean_of_cluster(delta: jax.Array) -> jax.Array:
            share = mean.extra.reshape(-1, *(1,) * (delta.ndim - 1))
            return jnp.where(share > 0, delta / jnp.where(share > 0, share, 1), 0)

        return server.step(jax.tree.map(mean_of_cluster, mean.delta))

    def upload(self, parameters: Tree, server_state: Tree) -> tuple[Tree, Tree]:
        one_model = jax.tree.map(
            lambda models: jax.ShapeDtypeStruct(models.shape[1:], models.dtype), parameters
        )
        return one_model, ()
