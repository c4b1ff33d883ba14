"""FedCM: local steps follow a momentum that all clients share, the mean gradient of the last round.

Xu et al. 2021, *FedCM: Federated Learning with Client-level Momentum*, arXiv:2106.10874. The server
keeps the model x and the momentum Δ, which is 0 at first. In each round, every client i of a random
subset S computes, with the gradient g_i of a batch,

    y_i ← x
    y_i ← y_i - η_l·(α·g_i(y_i) + (1 - α)·Δ)                K times

It sends x - y_i and K·η_l. The server updates

    Δ ← Σ_{i ∈ S} (x - y_i) / Σ_{i ∈ S} K·η_l
    x ← x - η · 1/|S| · Σ_{i ∈ S} (x - y_i)

With equal K this is the paper's rule x ← x - η_g·Δ, for η_g = η·K·η_l. With α = 1 it is FedAvg.

Checked against these equations in NumPy, with unequal clients and partial participation, and
against the least-squares optimum. Other code: woodenchild95/FL-Simulator, `FedCM.py` (run, with
equal clients). Departures: clients may take different numbers of steps, and weights by examples are
the default. That code clips gradients to norm 10.

Options:

    |S|   --algorithm.clients-per-round
    K     steps in --algorithm.local-epochs epochs, at most --algorithm.local-steps
    α     --algorithm.alpha
    η_l   --optimizer.learning-rate, with --optimizer sgd --optimizer.clip None
    η     --algorithm.server-optimizer.learning-rate
    1/|S| --algorithm.weighting uniform (default: weights by number of examples)

Communication: a client receives x and Δ, and sends x - y_i and one number.
"""

from dataclasses import dataclass

import jax
import jax.numpy as jnp

from research.algorithms.federated.engine.base import LocalStepSettings, check_plain_sgd
from research.algorithms.federated.engine.method import (
    Client,
    ClientUpdate,
    MeanUpdate,
    Server,
    difference,
    zeros_like,
)
from research.base import Tree
from research.base.configuration import PositiveShare
from research.optimizers import Optimizer
from research.parallel.spmd.mesh import MeshConfig


@dataclass(frozen=True)
class FedCM(LocalStepSettings):
    """Adds the mean gradient of the last round to every local step."""

    alpha: PositiveShare = 0.1
    """α: weight of a client's own gradient in a step. The momentum has the rest (1: FedAvg)."""

    def obstacle_to_mup(self) -> str:
        """Returns why it cannot follow μP."""
        return "divides updates by one learning rate, but μP gives each weight its own"

    def server_state(self, parameters: Tree, num_clients: int) -> Tree:
        """Returns the initial Δ, which the server sends together with x."""
        return zeros_like(parameters)

    def client_update(self, client: Client) -> ClientUpdate:
        """Trains client i of S. It sends `delta` and `extra`, which are averaged over S. `result`
        has its training metrics."""
        x, momentum, alpha = client.parameters, client.server_state, self.alpha

        def with_momentum(gradient: Tree, y_i: Tree) -> Tree:  # α·g_i(y_i) + (1 - α)·Δ
            return jax.tree.map(lambda g, m: alpha * g + (1 - alpha) * m, gradient, momentum)

        result = client.train(x, with_momentum)  # K steps: y_i ← y_i - η_l·with_momentum(g_i(y_i))
        length = client.num_steps * client.learning_rate  # K·η_l
        return ClientUpdate(result, delta=difference(x, result.parameters), extra=length)

    def server_update(self, server: Server, mean: MeanUpdate) -> Server:
        """Updates Δ and x. After a round with a learning rate of zero, Δ is 0."""
        length = jnp.where(mean.extra != 0, mean.extra, 1)
        momentum = jax.tree.map(lambda d: d / length, mean.delta)
        return server.step(mean.delta, state=momentum)  # x ← x - η·mean.delta

    def upload(self, parameters: Tree, server_state: Tree) -> tuple[Tree, Tree]:
        return parameters, jax.ShapeDtypeStruct((), jnp.float32)

    def check(self, mesh: MeshConfig, optimizer: Optimizer, batch_size: int) -> None:
        super().check(mesh, optimizer, batch_size)
        check_plain_sgd(optimizer, "fedcm", "has a momentum of its own for SGD steps")
