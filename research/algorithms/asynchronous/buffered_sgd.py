"""Buffered asynchronous SGD: the server averages K updates at a time, and workers never wait.

Nguyen et al. 2022, *Federated Learning with Buffered Asynchronous Aggregation* (FedBuff),
arXiv:2106.06639, Alg. 1, with workers that share one data set. A worker sends an update after H
local steps. After every K-th update, the server takes a step:

    Δ_k = w_k' - w_k                             worker k fetched w_k' τ_k server steps ago
    w̃ ← w̃ - η·1/K · Σ_k s(τ_k)·Δ_k               s(τ) = 1/√(1 + τ)

Optionally, this step has Nesterov momentum, as in DiLoCo. With B bytes of parameters, a worker
sends B bytes every H-th step, and the server sends B back.

Checked against these equations in NumPy, with a slow worker. Other code: facebookresearch/FLSim,
`async_aggregators.py` (read). Departures: workers share one data set, and the server may have
momentum. FLSim sums the buffer, so its learning rate is η/K.
"""

from dataclasses import dataclass

import jax.numpy as jnp

from research.algorithms.asynchronous.decoupled_diloco import average_updates
from research.algorithms.asynchronous.engine.base import LocalStepAlgorithm
from research.algorithms.asynchronous.engine.parameter_server import UpdateRule
from research.algorithms.asynchronous.engine.virtual_time import MergePolicy
from research.base.configuration import Decay, PositiveFloat, PositiveInt


@dataclass(frozen=True)
class BufferedSGD(LocalStepAlgorithm):
    """Averages updates from workers as soon as a fixed number of them has arrived."""

    buffer_size: PositiveInt = 2
    """K: number of updates that the server averages."""

    outer_learning_rate: PositiveFloat = 1.0
    """η: learning rate of the server."""

    outer_momentum: Decay = 0.0
    """Nesterov momentum of the server (0: none)."""

    def merge_policy(self) -> MergePolicy:
        return MergePolicy("buffer", self.buffer_size)

    def rule(self) -> UpdateRule:
        return average_updates(
            lambda staleness: 1 / jnp.sqrt(1.0 + staleness),
            self.outer_learning_rate,
            self.outer_momentum,
        )
