"""Adasum: adds the orthogonal components of gradients, and averages the parallel ones.

Maleki et al. 2020, *Scaling Distributed Training with Adaptive Summation*, arXiv:2006.02924, eq. 4.
The equations are in `research.communication.adasum`. With B bytes of parameters and n = 2^k
replicas, each replica sends k·B bytes per step.

As in Horovod's optimizer for PyTorch, each replica runs its own optimizer, and Adasum combines the
steps. Adam would undo the longer sum of gradients. For SGD without momentum, clipping and weight
decay, both forms are equal.

Checked against PyTorch's Adam followed by eq. 4 in NumPy, also with a replica that fails. Other
code: horovod/horovod, `adasum.h` and `torch/optimizer.py` (run). Departures: the number of replicas
must be a power of two, and they exchange whole arrays instead of halves.
"""

from dataclasses import dataclass, field
from typing import Literal

from research.algorithms.replicated.engine.base import ReplicatedAlgorithm
from research.algorithms.replicated.engine.rule import Rule, ScheduledMessages, always, unchanged
from research.algorithms.setup import Setup
from research.communication import Replicas, adasum


@dataclass(frozen=True)
class Adasum(ReplicatedAlgorithm):
    """Combines the replicas' steps by Adasum. The number of replicas must be a power of two."""

    combines: Literal["steps", "gradients"] = field(default="steps", kw_only=True)
    """What is combined: the steps of the replicas' optimizers, as in Horovod, or the gradients."""

    def rule(self, setup: Setup, replicas: Replicas) -> Rule:
        collective = adasum(replicas.count)
        return Rule(
            init=collective.init,
            on_gradients=collective.apply if self.combines == "gradients" else unchanged,
            on_updates=collective.apply if self.combines == "steps" else unchanged,
            on_parameters=unchanged,
            scheduled_messages=lambda shapes, replicas: [
                ScheduledMessages(always, collective.messages(shapes, replicas))
            ],
        )
