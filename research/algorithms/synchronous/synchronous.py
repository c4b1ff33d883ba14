"""Synchronous training: each step updates one model with the gradient of the global batch.

g_t = 1/n · Σ_i ∇ℓ(w_t; x_i)        over the n targets of the global batch
w_{t+1} = w_t + update(g_t)          by any optimizer

Checked against SGD on a linear regression in NumPy. No departure is known.
"""

from dataclasses import dataclass
from typing import ClassVar

from research.algorithms.auditing import AuditableAlgorithm, AuditableTraining
from research.algorithms.setup import Setup
from research.algorithms.training import Training, on_shared_batches
from research.methods.engine import Engine
from research.parallel.rewrites.offload import Offload
from research.recipe import RunStep


@dataclass(frozen=True)
class Synchronous(AuditableAlgorithm):
    """Trains one model with data, tensor, pipeline, context and expert parallelism."""

    uses_replicas: ClassVar[bool] = False
    offloads: ClassVar[tuple[Offload, ...]] = "optimizer", "all"

    def build(self, setup: Setup) -> Training:
        engine = SynchronousEngine(setup.run_step(outside=(), any_order=type(self) is Synchronous))
        return on_shared_batches(setup, engine, kind=AuditableTraining)


class SynchronousEngine(Engine[RunStep]):
    """The engine of one model, which gets the whole batch."""

    takes_turns = takes_any_batch = takes_inputs = True
