"""Real pushes, in the order of virtual time, give the parameters of a simulation bit for bit."""

from typing import Any

import jax
import numpy as np
import pytest

from research.algorithms import (
    AsyncEASGD,
    AsyncSGD,
    BufferedSGD,
    ConstantDurations,
    DecoupledDiLoCo,
    DelayCompensatedSGD,
    ExponentialDurations,
    Hogwild,
    StalenessAwareSGD,
)
from research.algorithms.asynchronous.engine.base import ParameterServerAlgorithm
from tests.engines import programs_of

pytestmark = pytest.mark.usefixtures("optimized")

EXPONENTIAL = ExponentialDurations()
SLOW = ConstantDurations(slow_factor=2.5)
ALGORITHMS: dict[str, ParameterServerAlgorithm] = {
    "async-sgd": AsyncSGD(workers=3, durations=EXPONENTIAL),
    "staleness-aware-sgd": StalenessAwareSGD(workers=3, durations=SLOW),
    "dc-asgd": DelayCompensatedSGD(
        workers=3, compensation=0.5, compensation_decay=0.9, durations=EXPONENTIAL
    ),
    "hogwild": Hogwild(workers=3, share=0.5, durations=EXPONENTIAL),
    "async-easgd": AsyncEASGD(workers=3, period=2, alpha=0.2, durations=EXPONENTIAL),
    "buffered-sgd": BufferedSGD(workers=3, period=2, durations=SLOW),
    "decoupled-diloco": DecoupledDiLoCo(
        workers=3, period=2, quorum=1, grace=1.2, durations=EXPONENTIAL
    ),
}


def flat(tree: Any) -> np.ndarray:
    return np.concatenate([np.ravel(leaf) for leaf in jax.tree.leaves(jax.device_get(tree))])


def simulated(bench: Any, engine: Any) -> tuple[list[np.ndarray], dict[str, Any]]:
    """Returns the server's parameters after every step of virtual time, and the last metrics."""
    history = []
    with jax.set_mesh(bench.mesh):
        state = programs_of(engine).init()
        for step, batch in enumerate(bench.batches):
            state, _ = programs_of(engine).step(state, batch | engine.extra_inputs(step))
            history.append(flat(state.parameters))
    return history, engine.extra_metrics(len(history), state)


def events_of(engine: Any, steps: int) -> list[tuple[int, float, bool]]:
    """Returns worker and time (seconds) of every gradient, and whether a push follows it."""
    if hasattr(engine, "timeline"):
        return [(e.worker, e.seconds, e.accepted) for e in engine.timeline.before(steps)]
    arrivals = engine.arrivals.before(steps)
    workers, seconds = arrivals.worker.tolist(), arrivals.seconds.tolist()
    return [(w, s, True) for w, s in zip(workers, seconds, strict=True)]


@pytest.mark.ci_cases("staleness-aware-sgd")
@pytest.mark.parametrize("name", ALGORITHMS)
def test_real_pushes_equal_the_simulation_bit_for_bit(
    name: str, bench: Any, known_queue: Any
) -> None:
    algorithm = ALGORITHMS[name]
    engine = bench.engine(algorithm)
    expected, metrics = simulated(bench, engine)
    events = events_of(engine, len(expected))
    queue = known_queue(
        [worker for worker, *_ in events], engine.timeline.period, engine.timeline.workers
    )
    workers = [bench.worker(algorithm) for _ in range(engine.timeline.workers)]
    with jax.set_mesh(bench.mesh):
        server = bench.server(algorithm, queue)
        for worker in range(engine.timeline.workers):
            server.pull(worker, 0.0)
        for step, (worker, now, pushes) in enumerate(events):
            server.tick(now)
            if step:
                np.testing.assert_array_equal(flat(server.model.parameters), expected[step - 1])
            if pushes:
                lease = server.pull(worker, now).lease
                assert lease is not None and lease.steps[-1] == step
                push = workers[worker].work(lease)
                answer = server.push(worker, lease.epoch, lease.sequence, push, now)
                assert answer.outcome == "applied"
        server.tick(now + 1e9)
        np.testing.assert_array_equal(flat(server.model.parameters), expected[-1])
    assert np.abs(expected[-1] - expected[0]).max() > 0.02
    server_metrics = server.metrics()
    # The server has no virtual time, and its process counts the real bytes.
    metrics.pop("virtual_seconds"), metrics.pop("bytes_sent"), metrics.pop("bytes_sent_total")
    assert {name: server_metrics[name] for name in metrics} == metrics
