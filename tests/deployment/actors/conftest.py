"""Servers for tests: with a small model and real workers, or with a number instead of a model."""

from collections import deque
from collections.abc import Callable, Iterable
from typing import Any

import jax
import numpy as np
import pytest

from research.algorithms import Setup
from research.algorithms.asynchronous.engine.base import ParameterServerAlgorithm
from research.algorithms.asynchronous.engine.processes import ProcessEngine
from research.data import shapes_only
from research.deployment.actors.server import (
    Lease,
    ParameterServer,
    Push,
    SequentialStepQueue,
    ServerModel,
)
from research.deployment.actors.worker import Worker
from research.models import MLPConfig, Specification
from research.optimizers import SGD
from research.parallel.spmd.layout import batch_sharding, place_batch
from research.parallel.spmd.mesh import MeshConfig
from tests.engines import programs_of

TABLE = Specification(shape=(6,), outputs=3)
STEPS = 24
OPTIMIZER = SGD(0.2, "linear", final_learning_rate=0.1, momentum=0.5, clip=None)


class KnownQueue:
    """Gives each worker the same steps as a simulation in virtual time."""

    def __init__(self, workers: Iterable[int], period: int, count: int):
        """`workers` has the worker of each step. Leases have `period` steps."""
        steps: list[list[int]] = [[] for _ in range(count)]
        for step, worker in enumerate(workers):
            steps[worker].append(step)
        self._leases = [
            deque(
                tuple(worker_steps[start : start + period])
                for start in range(0, len(worker_steps) - len(worker_steps) % period, period)
            )
            for worker_steps in steps
        ]

    def take(self, worker: int) -> tuple[int, ...] | None:
        return self._leases[worker].popleft() if self._leases[worker] else None

    def put_back(self, worker: int, steps: tuple[int, ...]) -> None:
        raise AssertionError("no worker is lost in virtual time")

    def to_json(self, leased: list[tuple[int, ...]]) -> dict[str, Any]:
        return {}


class Bench:
    """Builds functions, workers and servers on one mesh, with the same batches."""

    def __init__(self) -> None:
        self.mesh = MeshConfig(data=1).build(jax.devices()[:1])
        generator = np.random.default_rng(0)
        sharding = batch_sharding(self.mesh, 4)
        self.rows = [
            {
                "inputs": generator.normal(size=(4, 6)).astype(np.float32),
                "targets": generator.integers(3, size=4, dtype=np.int32),
            }
            for _ in range(STEPS)
        ]
        self.batches = [place_batch(rows, sharding, 4) for rows in self.rows]
        self._engines: dict[ParameterServerAlgorithm, ProcessEngine] = {}

    def engine(self, algorithm: ParameterServerAlgorithm) -> Any:
        if algorithm not in self._engines:
            model, data = (
                MLPConfig(widths=(8,), activation="tanh"),
                shapes_only(TABLE, "examples", 64),
            )
            setup = Setup(model, data, OPTIMIZER, self.mesh, STEPS, batch_size=4)
            engine = algorithm.engine(setup)
            assert isinstance(engine, ProcessEngine)
            self._engines[algorithm] = engine
        return self._engines[algorithm]

    def worker(self, algorithm: ParameterServerAlgorithm) -> Worker:
        return Worker(self.engine(algorithm), lambda step: self.batches[step])

    def server(
        self,
        algorithm: ParameterServerAlgorithm,
        queue: Any = None,
        state: Any = None,
        **settings: Any,
    ) -> ParameterServer:
        engine = self.engine(algorithm)
        return ParameterServer(
            ServerModel(engine, state or programs_of(engine).init()),
            queue or SequentialStepQueue(STEPS, engine.timeline.period),
            STEPS,
            engine.timeline.workers,
            engine.timeline.policy,
            maximum_staleness=engine.timeline.maximum_staleness,
            **settings,
        )


@pytest.fixture(scope="session")
def bench() -> Bench:
    return Bench()


@pytest.fixture
def known_queue() -> type[KnownQueue]:
    return KnownQueue


class Counting:
    """A server model that is only a number: the sum of all pushes. It shows how often each push was
    applied."""

    buffers: Any = ()

    def __init__(self) -> None:
        self.parameters = 0.0
        self.applied: list[tuple[int, tuple[int, ...]]] = []
        self.merged: list[int] = []

    def start_parameters(self, worker: int) -> Any:
        return self.parameters

    def apply(self, worker: int, lease: Lease, push: Push, staleness: int) -> dict[str, Any]:
        self.parameters += push.update
        self.applied.append((worker, lease.steps))
        return {}

    def merge(self, count: int) -> None:
        self.merged.append(count)

    def fetch(self, worker: int) -> None:
        pass

    def state(self, step: int) -> Any:
        return self.parameters


@pytest.fixture
def counting() -> Callable[..., tuple[Counting, ParameterServer]]:
    """Returns a function that creates a server with a counting model, and returns both."""

    def make(
        total: int, workers: int, policy: Any, period: int = 1, queue: Any = None, **settings: Any
    ) -> tuple[Counting, ParameterServer]:
        model: Any = Counting()
        queue = queue or SequentialStepQueue(total, period)
        return model, ParameterServer(model, queue, total, workers, policy, **settings)

    return make
