"""DP-SGD across clients who share the noise, and hide their parts in a secure sum.

Kairouz, Liu and Steinke 2021, *The Distributed Discrete Gaussian Mechanism for Federated Learning
with Secure Aggregation*, arXiv:2102.06387, for the sums of Abadi et al. 2016, arXiv:1607.00133. A
round is one step. Each client k rounds its clipped gradients to a grid (see `exact_noise`):

    x_k = s_k + N_Z(0, σ²)^d  mod 2^32         σ > z·Δ / √(m - c),  s_k: see `example_privacy`
    g̃ = 1/(|S|·b) · Σ_{k ∈ S} x_k              S: the clients that stay, b: their expected batch
    w ← w + optimizer(g̃)

No sum has fewer than m clients, of which at most c tell the server their noise. So each sum has
unknown noise of z·Δ or more, whoever drops out. With m - c clients, that is the noise of DP-SGD on
pooled examples. A sum of discrete Gaussians is not exactly one, but for σ ≥ 64 their distance τ
(thm. 1 of Kairouz et al.) is below the smallest float.

Communication: a client receives w, and sends x_k through the secure sum.

Checked against a step on the clipped gradients in NumPy, and against the standard deviation of the
noise. The authors' code: google-research/federated, `distributed_dp/ddpquery_utils.py` (run, with
our noise and one example at each client). Departures: the unit of privacy is an example, whereas
Kairouz et al. protect whole clients. They rotate an update at random and round it stochastically.
Here, each example's gradient is rounded to the nearest point of the grid.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Literal, Self

import jax
import jax.numpy as jnp
import numpy as np

from research.aggregation.groups import average_secure_groups, check_groups
from research.aggregation.secure import MIN_CLIENTS, FixedPoint
from research.aggregation.secure.discrete_gaussian import MAX_DEVIATION
from research.aggregation.stages import AggregationContext, StageFunctions, check_chain
from research.algorithms.federated.engine.example_privacy import (
    ExamplePrivacy,
    PrivateClientRound,
    subkey,
)
from research.algorithms.federated.engine.local_training import training_of
from research.algorithms.federated.engine.method import AVERAGING, Client, ClientUpdate, LocalResult
from research.algorithms.federated.engine.run_round import RoundOfRun
from research.algorithms.setup import Setup
from research.base import Tree
from research.base.configuration import NonNegativeInt, PositiveFloat, PositiveInt
from research.data import Cohorts
from research.errors import UserError
from research.optimizers import Optimizer
from research.parallel.spmd.mesh import MeshConfig
from research.privacy.exact_noise import Grid
from research.privacy.keys import derive
from research.privacy.noise import KEY_WORDS

STEPS = 2**16
"""Steps of the grid for the clipping norm."""
MAX_EXAMPLES = 2**13
"""Largest expected number of examples in a round. Their sum with noise then fits into 32 bits."""
MIN_DEVIATION = 64
INTEGERS = FixedPoint(2**19 - 1)
"""The codec with a scale of 1."""


@dataclass(frozen=True)
class SecureDPSGD(ExamplePrivacy):
    """Takes a step of DP-SGD on the examples of all clients, each of whom adds a part of the noise
    before a secure sum. The server applies --optimizer."""

    weighting: Literal["uniform"] = "uniform"
    """Every example has the same weight, because the clients send sums: uniform."""

    min_survivors: PositiveInt = 3
    """m: smallest number of clients in a sum. A round with fewer has no effect. The closer it is to
    --algorithm.clients-per-round, the less noise a sum has."""

    colluding: NonNegativeInt = 0
    """c: number of clients that may help the server to attack another one."""

    expected_batch: PositiveFloat | None = None
    """b: number that divides the sum of a client (None: q times the mean number of examples)."""

    def client_update(self, client: Client) -> ClientUpdate:
        """Returns x_k as `delta`, uint32."""
        w, noise = client.parameters, client.state[KEY_WORDS:]
        s = self.clipped_sum(client, w, subkey(client.state, 0), self.grid(len(noise)))

        def noisy(gradients: Tree) -> Tree:
            leaves, structure = jax.tree.flatten(gradients)
            parts = jnp.split(noise, np.cumsum([leaf.size for leaf in leaves])[:-1])
            sums = [
                jax.lax.bitcast_convert_type(leaf, jnp.uint32) + part.reshape(leaf.shape)
                for leaf, part in zip(leaves, parts, strict=True)
            ]
            return jax.tree.unflatten(structure, sums)

        x = training_of(client).model.lists.unstacking(noisy)(s.gradients)
        return ClientUpdate(LocalResult(w, client.buffers, s.metrics), x, state=client.state)

    def grid(self, size: int) -> Grid:
        """Returns the grid for `size` parameters, with the noise of one client."""
        total = self.event().noise_multiplier * Grid(size, STEPS, 0).sensitivity
        deviation = math.ceil(total / math.sqrt(self.min_survivors - self.colluding)) + 1
        if deviation > MAX_DEVIATION:
            raise UserError(
                f"--algorithm.noise-multiplier {self.noise_multiplier:.3g} does not fit into the "
                "32 bits of a secure sum: use a larger --algorithm.epsilon, or fewer --run.steps"
            )
        return Grid(size, STEPS, max(deviation, MIN_DEVIATION))

    def secret_of(self, key: bytes, client: int, size: int) -> np.ndarray:
        """Returns the key of a client, and then its noise, uint32 [8 + size]."""
        noise = self.grid(size).sample(derive(key, b"noise of client", str(client).encode()))
        return np.concatenate([super().secret_of(key, client, size), noise.view(np.uint32)])

    def stages(
        self, attack: Sequence[StageFunctions], num_clients: int
    ) -> tuple[StageFunctions, ...]:
        if attack:
            raise UserError(
                "--algorithm.attack changes updates, and those of this algorithm are masked "
                "integers: use an attack on the data, or --algorithm fedavg-dp-sgd"
            )
        unit = self.clip_norm / STEPS / (self.expected_batch or 1.0)

        def mean(total: Tree, state: Tree, context: AggregationContext) -> tuple[Tree, Tree]:
            return jax.tree.map(lambda x: x * unit / context.weight, total), state

        return average_secure_groups(1, INTEGERS), StageFunctions("mean", "sum", "result", mean)

    def check(self, mesh: MeshConfig, optimizer: Optimizer, batch_size: int) -> None:
        super().check(mesh, optimizer, batch_size)
        clients = self.clients_per_round
        check_groups(1, clients)
        check_chain(self.stages((), clients), self.sampling, self.weighting)
        least = max(MIN_CLIENTS, majority(clients, self.colluding))
        if not least <= self.min_survivors <= clients or self.colluding >= self.min_survivors:
            raise UserError(
                f"--algorithm.min-survivors must be {least} to {clients} with {clients} clients in "
                f"a round and {self.colluding} that collude, but is {self.min_survivors}: change "
                "it, or use fewer --algorithm.colluding"
            )
        if self.server_optimizer != AVERAGING:
            raise UserError(
                "--algorithm.server-optimizer has no effect, because the server of this algorithm "
                "applies --optimizer: set that one"
            )

    def resolve(self, setup: Setup) -> Self:
        resolved = super().resolve(setup)
        mean = len(setup.data.train) / max(setup.data.num_clients, 1)
        batch = self.sampling_probability * mean
        if batch * resolved.clients_per_round > MAX_EXAMPLES:
            raise UserError(
                f"--algorithm.sampling-probability {self.sampling_probability:g} draws more than "
                f"the {MAX_EXAMPLES:,} examples that a secure sum can add up: use "
                f"{0.9 * MAX_EXAMPLES / mean / resolved.clients_per_round:.2g} or less"
            )
        return replace(resolved, expected_batch=self.expected_batch or batch)

    def optimizer_steps(self, cohorts: Cohorts) -> np.ndarray:
        return np.zeros(len(cohorts.clients), np.int64)  # the server has the optimizer

    def engine(self, setup: Setup) -> RoundOfRun:
        least = max(self.min_clients, self.min_survivors)
        on_server = replace(self, server_optimizer=setup.optimizer, min_clients=least)
        return SecureRound(on_server, setup)


def majority(clients: int, colluding: int) -> int:
    """Returns the smallest t with 2t > n + c. A server cannot show two different lists of
    survivors to that many clients each."""
    return (clients + colluding) // 2 + 1


class SecureRound(PrivateClientRound):
    """The rounds of a run that goes on after a round with too few clients."""

    def stop_reason(self, metrics: dict[str, float]) -> str | None:
        return self._many_dropped(metrics)
