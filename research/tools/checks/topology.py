"""The experiment compiles for the GPUs or TPUs that it is meant for, and fits into their memory."""

import traceback
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import jax

from research.algorithms import Training
from research.cost.hardware import hardware_of
from research.cost.inspect_program import slow_types
from research.cost.topology import compiling_for
from research.data import evaluation_batches
from research.data.user_examples import indexed
from research.errors import UserError
from research.experiment import Experiment
from research.hosts.group.log import log, warn_once
from research.hosts.system.accelerators import JAX_MEMORY_SHARE, RAISED_SHARE
from research.parallel.compilation import compile_program
from research.runs.inspect import LESS_MEMORY, data_for_shapes
from research.runs.preparation.setup import RunSetup


def check_topology(experiment: Experiment, topology: str) -> list[str]:
    """Compiles `experiment` at its full size for a `topology` such as h100:8, and runs nothing.

    Prints the results, and returns a sentence for each problem. Raises UserError if the settings do
    not fit these devices, or if their compiler is not installed.
    """
    experiment.check()
    problems = []
    with compiling_for(topology) as devices:
        mesh = experiment.mesh.build(devices)
        run = RunSetup(experiment, mesh, data_for_shapes(experiment))
        for name, lower, must_fit in _programs(run):
            log(f"{name} compiles for {topology} ...")
            with jax.set_mesh(mesh):
                problem = _problem(run, lower, must_fit)
            if problem:
                problems.append(f"on {topology}, {name} {problem}")
                log(f"  PROBLEM: {problems[-1]}")
    log("no problems" if not problems else f"problems: {len(problems)}")
    return problems


def _programs(run: RunSetup) -> Iterator[tuple[str, Callable[[], Any], bool]]:
    """Yields each program's name, a function that lowers it, and whether it must fit the memory."""
    training, experiment = run.training, run.experiment
    yield "the initialization", training.functions.init.lower, True
    schedules = experiment.algorithm.schedules(training.functions.models_per_device)
    if not schedules:
        yield "the training step", training.lower, True
    for number, (name, algorithm) in enumerate(schedules.items()):
        # `auto` leaves out schedules that are too large. The first one needs the least memory.
        other = run.with_experiment(replace(experiment, algorithm=algorithm))
        yield f"the training step with schedule {name}", other.training.lower, number == 0
    yield "the evaluation", lambda: _lower_evaluation(training), True


def _lower_evaluation(training: Training) -> Any:
    functions, layout = training.functions, training.evaluation_part
    rows = next(evaluation_batches(indexed(training.data.train), layout.count, [0], limit=1))
    return functions.evaluate.lower(functions.abstract_state, layout.abstract(rows))


def _problem(run: RunSetup, lower: Callable[[], Any], must_fit: bool) -> str | None:
    try:
        training = run.training
        compiled = compile_program(
            lower(), training.deterministic, queues_collectives=training.queues_collectives
        )
    except UserError:
        raise
    except Exception as error:  # of JAX, of XLA or of the user's code
        reason = " ".join(str(error).split())[:300]
        if "RESOURCE_EXHAUSTED" in reason:
            return f"does not fit into memory ({reason}): {LESS_MEMORY}" if must_fit else None
        return (
            f"does not compile ({type(error).__name__}{_place(error)}: {reason}): replace this "
            "operation, or the setting that selects it"
        )
    for warning in slow_types(compiled):
        warn_once(warning)
    gpu = hardware_of(run.mesh.devices.flat[0].device_kind)
    if gpu is None or not must_fit:  # the compiler for TPUs checks the memory itself
        return None
    planned = compiled.memory_analysis()
    needed = planned.argument_size_in_bytes + planned.temp_size_in_bytes
    needed += planned.output_size_in_bytes - planned.alias_size_in_bytes
    amount = f"needs {needed / 1e9:,.0f} GB on a GPU of {gpu.memory / 1e9:.0f} GB"
    if needed > gpu.memory:
        return f"{amount}: {LESS_MEMORY}"
    if needed > JAX_MEMORY_SHARE * gpu.memory:
        advice = f"set XLA_PYTHON_CLIENT_MEM_FRACTION={RAISED_SHARE}"
        log(f"  it {amount}, more than JAX takes: {advice}")
    return None


def _place(error: Exception) -> str:
    """Returns ` at FILE:LINE` for the user's code that raised `error`, or an empty text."""
    libraries = [Path(__file__).parents[2], Path(jax.__file__).parents[1]]
    libraries.append(Path(traceback.__file__).parent)
    # If an operation fails after it was traced, JAX attaches its origin as the cause.
    for frame in reversed(traceback.extract_tb((error.__cause__ or error).__traceback__)):
        file = Path(frame.filename)
        if file.is_file() and not any(map(file.is_relative_to, libraries)):
            return f" at {file.name}:{frame.lineno}"
    return ""
