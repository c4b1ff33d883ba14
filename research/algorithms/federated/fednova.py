"""FedNova: each client's update is divided by its number of local steps.

Wang et al. 2020, *Tackling the Objective Inconsistency Problem in Heterogeneous Federated
Optimization*, arXiv:2007.07481, eq. 6 and 7. In each round, every client i of a random subset S
takes τ_i steps of SGD with momentum ρ from the server's model x to x_i. Its update is normalized:

    ‖a_i‖₁ = (τ_i - ρ·(1 - ρ^τ_i) / (1 - ρ)) / (1 - ρ)       without momentum: τ_i
    η·d_i = (x - x_i) / ‖a_i‖₁

The server updates, with p_i = n_i / Σ_{i ∈ S} n_i for clients with n_i examples:

    x ← x - (Σ_{i ∈ S} p_i·‖a_i‖₁) · Σ_{i ∈ S} p_i·η·d_i

So a client does not count more because it took more steps.

Checked against these equations in NumPy, with unequal clients and partial participation, and
against the least-squares optimum when clients take 1 to 16 steps. The authors' code: JYWa/FedNova,
`FedNova.py` (run, with and without momentum). Departures: local steps with a proximal term or
Nesterov momentum are not implemented.

Options:

    |S|   --algorithm.clients-per-round
    τ_i   steps in --algorithm.local-epochs epochs, at most --algorithm.local-steps
    η     --optimizer.learning-rate, with --optimizer sgd
    ρ     --optimizer.momentum

Communication: a client receives x, and sends η·d_i and the number ‖a_i‖₁.
"""

from dataclasses import dataclass

import jax
import jax.numpy as jnp

from research.algorithms.federated.engine.base import LocalStepSettings, check_sgd
from research.algorithms.federated.engine.method import (
    Client,
    ClientUpdate,
    MeanUpdate,
    Server,
    difference,
)
from research.errors import UserError
from research.optimizers import Optimizer
from research.parallel.spmd.mesh import MeshConfig


@dataclass(frozen=True)
class FedNova(LocalStepSettings):
    """Averages updates per local step, so that clients may take different numbers of steps."""

    def client_update(self, client: Client) -> ClientUpdate:
        """Trains client i of S. It sends `delta` and `extra`, which are averaged over S. `result`
        has its training metrics."""
        x, rho = client.parameters, client.momentum
        result = client.train(x)  # x_i after τ_i steps
        tau = client.num_steps.astype(jnp.float32)
        length = tau  # ‖a_i‖₁
        if rho:
            reduction = rho * (1 - rho**tau) / (1 - rho)
            length = (tau - reduction) / (1 - rho)
        normalized = jax.tree.map(lambda d: d / length, difference(x, result.parameters))  # η·d_i
        return ClientUpdate(result, delta=normalized, extra=length)

    def server_update(self, server: Server, mean: MeanUpdate) -> Server:
        """Updates x."""
        return server.step(jax.tree.map(lambda d: mean.extra * d, mean.delta))

    def check(self, mesh: MeshConfig, optimizer: Optimizer, batch_size: int) -> None:
        super().check(mesh, optimizer, batch_size)
        check_sgd(optimizer, "fednova", "computes how far SGD goes in a number of steps")
        if getattr(optimizer, "nesterov", False):
            raise UserError(
                "--algorithm fednova computes how far SGD goes with plain momentum, and "
                "--optimizer.nesterov is True: use --optimizer.nesterov False"
            )
