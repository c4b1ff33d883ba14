"""Chooses the fastest schedule for several models on one device, by timing the run's own step.

With `vmap`, all models are computed as one batch: larger matrix products use an accelerator better.
With `scan`, they are computed one after another: they need the memory of a single model, and their
data may stay in a processor's cache. The faster one depends on the model, the batch and the
machine, so `--algorithm.schedule auto` measures. The choice is stored in config.json, and a resumed
run uses it again.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial

import jax

from research.hosts.group.processes import broadcast_from_process_0
from research.parallel.library.choice.timing import time_steps
from research.runs.preparation.chosen_plan import start_trial
from research.runs.preparation.setup import RunSetup


def autotune(run: RunSetup, log: Callable[[str], None]) -> RunSetup:
    """Returns `run` with the fastest schedule, or `run` itself if its schedule is fixed.

    `log` prints the median times. All processes use the choice of process 0. The timed steps do not
    change the run.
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
        starts = {name: partial(start_trial, each) for name, each in candidates.items()}
        try:
            medians = time_steps(starts)
        except jax.errors.JaxRuntimeError as error:
            if "RESOURCE_EXHAUSTED" not in str(error):
                raise
            largest, _ = candidates.popitem()  # schedules are sorted by memory
            results.append(f"{largest} does not fit into memory")
            continue
        fastest = next(iter(medians))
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
