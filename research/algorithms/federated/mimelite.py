"""MimeLite: local steps use the server's momentum, which stays constant during a round.

Karimireddy et al. 2020, *Mime: Mimicking Centralized Stochastic Algorithms in Federated Learning*,
arXiv:2008.03606, Alg. 1 without the control variates, with momentum SGD as the base algorithm. The
server keeps the model x and the momentum m. In each round, every client i of a random subset S
computes, with its mean loss f_i,

    y_i ← x
    y_i ← y_i - η·((1 - β)·∇f_i(y_i; batch) + β·m)          K times

It sends y_i - x and the gradient ∇f_i(x) over all its examples. The server updates

    m ← (1 - β) · 1/|S| · Σ_{i ∈ S} ∇f_i(x) + β·m
    x ← 1/|S| · Σ_{i ∈ S} y_i

Checked against these equations in NumPy, with unequal clients and partial participation, and
against the least-squares optimum. Other code: google/fedjax, `mime_lite.py` (run). Departures:
momentum SGD is the only base algorithm. FedJAX takes any optimizer. Its momentum has no factor 1 -
β, so its learning rate is η·(1 - β).

Options:

    |S|   --algorithm.clients-per-round
    K     steps in --algorithm.local-epochs epochs, at most --algorithm.local-steps
    β     --algorithm.momentum
    η     --optimizer.learning-rate, with --optimizer sgd
    1/|S| --algorithm.weighting uniform (default: weights by number of examples)

Communication: a client receives x and m, and sends two arrays of the same size.
"""

from dataclasses import dataclass

import jax

from research.algorithms.federated.engine.base import (
    AggregationSettings,
    LocalStepSettings,
    check_plain_sgd,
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
from research.base.configuration import Decay
from research.optimizers import Optimizer
from research.parallel.spmd.mesh import MeshConfig


@dataclass(frozen=True)
class MimeLite(LocalStepSettings, AggregationSettings):
    """Uses the server's momentum in every local step."""

    momentum: Decay = 0.9
    """β: weight of the momentum m in a step."""

    def server_state(self, parameters: Tree, num_clients: int) -> Tree:
        """Returns the initial m, which the server sends together with x."""
        return zeros_like(parameters)

    def with_momentum(self, gradient: Tree, m: Tree) -> Tree:
        """Returns (1 - β)·gradient + β·m."""
        beta = self.momentum
        return jax.tree.map(lambda g, m: (1 - beta) * g + beta * m, gradient, m)

    def client_update(self, client: Client) -> ClientUpdate:
        """Trains client i of S. It sends `delta` and `extra`, which are averaged over S. `result`
        has its training metrics."""
        x, m = client.parameters, client.server_state
        result = client.train(x, lambda gradient, y_i: self.with_momentum(gradient, m))
        delta = difference(x, result.parameters)  # x - y_i
        return ClientUpdate(result, delta, extra=client.full_gradient(x))  # ∇f_i(x)

    def server_update(self, server: Server, mean: MeanUpdate) -> Server:
        """Updates m and x."""
        return server.step(mean.delta, state=self.with_momentum(mean.extra, server.state))

    def check(self, mesh: MeshConfig, optimizer: Optimizer, batch_size: int) -> None:
        super().check(mesh, optimizer, batch_size)
        check_plain_sgd(optimizer, "mimelite", "has its own --algorithm.momentum for SGD steps")
