"""Chooses the fastest schedule for several models on one device, by timing the run's own step.

With `vmap`, all models are computed as one batch: larger matrix products use an accelerator better.
With `scan`, they are computed one after another: they need the memory of a single model, and their
data may stay in a processor's cache. The faster one depends on the model, the batch and the
machine, so `--algorithm.schedule auto` measures. The choice is stored in config.json, and a resumed
run uses it again.
"""

import contextlib
import statistics
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import jax
import jax.numpy as jnp

from research.hosts.group.processes import broadcast_from_process_0
from research.parallel.spmd.compilation import compile_on_all_processes
from research.runs.preparation.setup import RunSetup

ROUNDS = 5
"""Maximum number of timed steps of each schedule. The schedules take turns."""
MAX_SECONDS = 60.0
"""Time limit for all timed steps. At least one step of each schedule is timed."""

Step = Callable[[Any, Any], tuple[Any, Any]]


def autotune(
    run: RunSetup, log: Callable[[str], None], clock: Callable[[], float] = time.perf_counter
) -> RunSetup:
    """Returns `run` with the fastest schedule, or `run` itself if its schedule is fixed.

    `log` prints the median times, and `clock` returns seconds. All processes use the choice of
    process 0. The timed steps do not change the run.
    """
    experiment = run.experiment
    per_device = run.training.engine.models_per_device
    schedules = experiment.algorithm.schedules(per_device)
    if not schedules:
        return run
    candidates = {
        name: run.with_experiment(replace(experiment, algorithm=algorithm))
        for name, algorithm in schedules.items()
    }
    results: list[str] = []
    while len(candidates) > 1:
        try:
            with jax.set_mesh(run.mesh):
                steps = {name: setup.training.compile() for name, setup in candidates.items()}
                times = time_steps(steps, run, clock)
        except jax.errors.JaxRuntimeError as error:
            if "RESOURCE_EXHAUSTED" not in str(error):
                raise
            largest, _ = candidates.popitem()  # schedules are sorted by memory
            results.append(f"{largest} does not fit into memory")
            continue
        medians = {name: statistics.median(seconds) for name, seconds in times.items()}
        fastest = min(medians, key=lambda name: medians[name])
        candidates = {fastest: candidates[fastest]}
        results += [f"{name} {1e3 * seconds:.1f} ms" for name, seconds in medians.items()]
    chosen = broadcast_from_process_0("schedule", next(iter(candidates)))
    log(
        f"time of a step with {per_device} models per device: {', '.join(results)}; "
        f"using --algorithm.schedule {chosen}"
    )
    return candidates.get(chosen) or run.with_experiment(
        replace(experiment, algorithm=schedules[chosen])
    )


def time_steps(
    steps: dict[str, Step], run: RunSetup, clock: Callable[[], float]
) -> dict[str, list[float]]:
    """Returns the seconds of all timed steps, by schedule. Every step uses the first batch."""
    state: Any = compile_on_all_processes(run.training.programs.init.lower())()
    first_step = jnp.copy(state.step)
    times: dict[str, list[float]] = {name: [] for name in steps}
    with contextlib.closing(run.training.feed(0)) as feed:  # type: ignore[type-var]
        batch = next(feed)

        def time_each_schedule() -> None:
            nonlocal state
            for name, step in steps.items():
                # The step number is always the same, because some steps exchange parameters and
                # others do not.
                state = jax.block_until_ready(state._replace(step=jnp.copy(first_step)))
                began = clock()
                state, _ = jax.block_until_ready(step(state, batch))
                times[name].append(clock() - began)

        time_each_schedule()  # a warm-up, which only decides the number of repetitions
        seconds_per_round = sum(seconds.pop() for seconds in times.values())
        # All processes must time the same number of steps, because steps contain collectives.
        rounds = broadcast_from_process_0(
            f"steps of {len(steps)}", str(repetitions(seconds_per_round))
        )
        for _ in range(int(rounds)):
            time_each_schedule()
    return times


def repetitions(seconds: float) -> int:
    """Returns the number of rounds to time, if one round takes `seconds`."""
    return min(ROUNDS, max(1, int(MAX_SECONDS / max(seconds, 1e-9))))
