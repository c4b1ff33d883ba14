"""SCAFFOLD: control variates correct the gradients of local steps.

Karimireddy et al. 2020, *SCAFFOLD: Stochastic Controlled Averaging for Federated Learning*,
arXiv:1910.06378, Alg. 1 with option II. The server keeps the model x and the control variate c, and
client i keeps the control variate c_i. In each round, every client i of a random subset S of the N
clients computes, with the gradient g_i of a batch,

    y_i ← x
    y_i ← y_i - η_l·(g_i(y_i) - c_i + c)                    K times
    c_i⁺ = c_i - c + (x - y_i) / (K·η_l)

It sends y_i - x and c_i⁺ - c_i, and keeps c_i ← c_i⁺. The server updates

    x ← x + η_g · 1/|S| · Σ_{i ∈ S} (y_i - x)
    c ← c + |S|/N · 1/|S| · Σ_{i ∈ S} (c_i⁺ - c_i)

With weights by examples, both means are weighted, and |S|/N is the share of all examples that S
has. So c stays the weighted mean of all c_i. The paper has equal weights, and a plain mean: after a
clip or a robust rule in --algorithm.aggregate, c is no longer that mean.

Checked against these equations in NumPy, and against the least-squares optimum with unequal clients
and partial participation. Other code: alpemreacar/FedDyn, `train_SCAFFOLD` (run, with equal
clients), and adap/flower, `baselines/niid_bench` (read). Departures: weights by examples are the
default, and option I is not implemented. With η_l = 0, c_i stays unchanged. FedDyn's code clips
gradients to norm 10. For unequal clients, it averages the y_i with equal weights, and divides c by
a client's relative size.

Options:

    |S|   --algorithm.clients-per-round
    K     steps in --algorithm.local-epochs epochs, at most --algorithm.local-steps
    η_l   --optimizer.learning-rate, with --optimizer sgd --optimizer.clip None
    η_g   --algorithm.server-optimizer.learning-rate
    1/|S| --algorithm.weighting uniform (default: weights by number of examples)

Communication: a client receives x and c, and sends two arrays of the same size.
"""

from dataclasses import dataclass
from typing import ClassVar

import jax
import jax.numpy as jnp

from research.algorithms.federated.engine.base import (
    AggregationSettings,
    ClientStorageSettings,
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
from research.optimizers import Optimizer
from research.parallel.spmd.mesh import MeshConfig


@dataclass(frozen=True)
class Scaffold(LocalStepSettings, AggregationSettings, ClientStorageSettings):
    """Corrects the gradients of local steps by control variates."""

    weighs_participation: ClassVar[bool] = True

    def obstacle_to_mup(self) -> str:
        """Returns why it cannot follow μP."""
        return "divides updates by one learning rate, but μP gives each weight its own"

    def client_state(self, parameters: Tree) -> Tree:
        """Returns the initial c_i, which client i keeps between rounds."""
        return zeros_like(parameters)

    def server_state(self, parameters: Tree, num_clients: int) -> Tree:
        """Returns the initial c, which the server sends together with x."""
        return zeros_like(parameters)

    def client_update(self, client: Client) -> ClientUpdate:
        """Trains client i of S. It sends `delta` and `extra`, which are averaged over S, and keeps
        `state`. `result` has its training metrics."""
        x, c, c_i = client.parameters, client.server_state, client.state

        def corrected(gradient: Tree, y_i: Tree) -> Tree:  # g_i(y_i) - c_i + c
            return jax.tree.map(lambda g, c_i, c: g - c_i + c, gradient, c_i, c)

        result = client.train(x, corrected)  # K steps: y_i ← y_i - η_l·corrected(g_i(y_i), y_i)
        delta = difference(x, result.parameters)  # x - y_i
        length = client.num_steps * client.learning_rate  # K·η_l; NaN for several rates
        scale = 1 / jnp.where(length != 0, length, 1)
        c_i_new = jax.tree.map(  # c_i⁺; steps of length zero say nothing about the gradient
            lambda c_i, c, d: jnp.where(length != 0, c_i - c + scale * d, c_i), c_i, c, delta
        )
        return ClientUpdate(result, delta, extra=difference(c_i_new, c_i), state=c_i_new)

    def server_update(self, server: Server, mean: MeanUpdate) -> Server:
        """Updates x and c. `mean.participation` is |S|/N."""
        c = jax.tree.map(lambda c, d: c + mean.participation * d, server.state, mean.extra)
        return server.step(mean.delta, state=c)  # x ← x - η_g·mean.delta

    def check(self, mesh: MeshConfig, optimizer: Optimizer, batch_size: int) -> None:
        super().check(mesh, optimizer, batch_size)
        check_plain_sgd(optimizer, "scaffold", "computes control variates from local SGD steps")
