"""FedDyn: a linear term in every client's loss makes local minima agree with the global one.

Acar et al. 2021, *Federated Learning Based on Dynamic Regularization*, arXiv:2111.04263, Alg. 1.
Client k keeps g_k, the gradient of its loss at its last model (∇L_k(θ_k) in the paper), and the
server keeps h. In each round, every client k of a random subset P of the m clients computes

    θ_k ← θ
    θ_k ← θ_k - η·(∇ℓ(θ_k; batch) - g_k + α·(θ_k - θ))      K times
    g_k ← g_k - α·(θ_k - θ)

The server updates

    h ← h - α/m · Σ_{k ∈ P} (θ_k - θ)
    θ ← 1/|P| · Σ_{k ∈ P} θ_k - h/α

With weights by examples, the mean is weighted, and 1/m is client k's share of all examples.

Checked against these equations in NumPy, and against the least-squares optimum with unequal clients
and partial participation. The authors' code: alpemreacar/FedDyn, `utils_methods.py` (run, with
equal clients). Departures: for unequal clients, that code divides α by a client's relative size
instead of weighting the means. It clips gradients to norm 10. It evaluates means of the θ_k,
whereas θ is evaluated here.

Options:

    |P|   --algorithm.clients-per-round
    K     steps in --algorithm.local-epochs epochs, at most --algorithm.local-steps
    α     --algorithm.alpha
    η     --optimizer.learning-rate, with --optimizer sgd (others are possible)
    1/|P| --algorithm.weighting uniform (default: weights by number of examples)

Communication: a client receives θ, and sends θ - θ_k. h is the mean of g_k over all clients, and
stays on the server.
"""

from dataclasses import dataclass
from typing import ClassVar

import jax

from research.algorithms.federated.engine.base import (
    AggregationSettings,
    ClientStorageSettings,
    LocalStepSettings,
)
from research.algorithms.federated.engine.method import (
    Client,
    ClientUpdate,
    MeanUpdate,
    Server,
    difference,
    zeros_like,
)
from research.base import Tree
from research.base.configuration import PositiveFloat


@dataclass(frozen=True)
class FedDyn(LocalStepSettings, AggregationSettings, ClientStorageSettings):
    """Adds to every client's loss a term that makes local and global minima agree."""

    alpha: PositiveFloat = 0.1
    """α: strength of the added term."""

    weighs_participation: ClassVar[bool] = True

    def settings_without_mup(self) -> tuple[str, ...]:
        """Returns them with `alpha`, the weight of a proximal term."""
        return *super().settings_without_mup(), "alpha"

    def client_state(self, parameters: Tree) -> Tree:
        """Returns the initial g_k, which client k keeps between rounds."""
        return zeros_like(parameters)

    def server_state(self, parameters: Tree, num_clients: int) -> Tree:
        """Returns the initial h."""
        return zeros_like(parameters)

    def client_update(self, client: Client) -> ClientUpdate:
        """Trains client k of P. It sends `delta`, which is averaged over P, and keeps `state`.
        `result` has its training metrics."""
        theta, g_k, alpha = client.parameters, client.state, self.alpha

        def regularized(gradient: Tree, theta_k: Tree) -> Tree:  # ∇ℓ(θ_k) - g_k + α·(θ_k - θ)
            return jax.tree.map(
                lambda g, g_k, t_k, t: g - g_k + alpha * (t_k - t), gradient, g_k, theta_k, theta
            )

        result = client.train(theta, regularized)  # θ_k ← θ_k - η·regularized(∇ℓ(θ_k), θ_k)
        delta = difference(theta, result.parameters)  # θ - θ_k
        g_k = jax.tree.map(lambda g_k, d: g_k + alpha * d, g_k, delta)
        return ClientUpdate(result, delta, state=g_k)

    def server_update(self, server: Server, mean: MeanUpdate) -> Server:
        """Updates h and θ. `mean.participation` is |P|/m."""
        alpha, participation = self.alpha, mean.participation
        h = jax.tree.map(lambda h, d: h + alpha * participation * d, server.state, mean.delta)
        gradient = jax.tree.map(lambda d, h: d + h / alpha, mean.delta, h)
        return server.step(gradient, state=h)  # θ ← θ - gradient

    def download(self, parameters: Tree, server_state: Tree) -> Tree:
        return parameters

    def upload(self, parameters: Tree, server_state: Tree) -> tuple[Tree, Tree]:
        return parameters, ()
