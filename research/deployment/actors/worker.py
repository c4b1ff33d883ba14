"""A worker of a parameter server: it computes a gradient or some local steps for every lease."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from research.algorithms.asynchronous.engine.processes import ProcessEngine, WorkerStep
from research.deployment.actors.server import Lease, Push
from research.methods.state import Batch
from research.optimizers.optimizer import SKIPPED_IN_STEP


class Worker:
    """A worker with its own mesh and optimizer. Use it within `jax.set_mesh`."""

    def __init__(self, engine: ProcessEngine, batch: Callable[[int], Batch]):
        """`batch(step)` returns the batch of a step, on the devices."""
        self._engine, self._batch = engine, batch
        self._optimizer: Any = None  # it starts at the parameters of the first lease
        model = engine.single.shardings
        optimizer = model.optimizer if jax.eval_shape(engine.worker_optimizer) != () else ()
        shardings = WorkerStep(model.parameters, model.buffers, optimizer, None)  # type: ignore[arg-type]
        self._step = engine.single.jit(
            engine.worker_step, donate_argnums=2, out_shardings=shardings
        )

    def compile(self) -> None:
        """Compiles the training step before the first lease. Discards the result of the step."""
        state, optimizer = self._engine.single.init(), self._engine.worker_optimizer()
        arguments = (state.parameters, state.buffers, optimizer, self._batch(0), jnp.int32(0))
        jax.block_until_ready(self._step(*arguments))

    def work(self, lease: Lease) -> Push:
        """Computes the steps of `lease` and returns the worker's push."""
        update, buffers, all_metrics = lease.parameters, lease.buffers, []
        if self._optimizer is None:
            self._optimizer = self._engine.worker_optimizer(lease.parameters)
        for step in lease.steps:
            update, buffers, self._optimizer, metrics = self._step(
                update, buffers, self._optimizer, self._batch(step), jnp.int32(step)
            )
            all_metrics.append(metrics)
        records = jax.device_get(all_metrics)
        used = [record for record in records if not record.get(SKIPPED_IN_STEP)] or records
        means = {name: float(sum(r[name] for r in used) / len(used)) for name in records[0]}
        if SKIPPED_IN_STEP in means:
            means[SKIPPED_IN_STEP] = float(sum(record[SKIPPED_IN_STEP] for record in records))
        return Push(update, buffers, means)
