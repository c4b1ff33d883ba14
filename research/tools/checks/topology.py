"""The experiment compiles for the GPUs or TPUs that it is meant for, and fits into their memory."""

from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import jax

from research.algorithms import Training
from research.cost.inspect_program import slow_types
from research.cost.topology import compiling_for
from research.data import evaluation_batches
from research.data.user_examples import indexed
from research.errors import UserError, place_of_error
from research.experiment import Experiment
from research.hosts.group.log import log, warn_of_cost
from research.hosts.system.hardware import hardware_of
from research.parallel.spmd.compilation import compile_program
from research.runs.planning.inspect import LESS_MEMORY, data_for_shapes
from research.runs.preparation.memory_budget import setup_within_budget
from research.runs.preparation.setup import RunSetup


class _Program(NamedTuple):
    """A program that a run compiles."""

    name: str
    lower: Callable[[], jax.stages.Lowered]
    must_fit: bool = True  # into the memory of a device


def check_topology(experiment: Experiment, topology: str) -> list[str]:
    """Compiles `experiment` at its full size for a `topology` such as h100:8, and runs nothing.

    Prints the results, and returns a sentence for each problem. Raises UserError if the settings do
    not fit these devices, or if their compiler is not installed.
    """
    experiment.check()
    problems = []
    with compiling_for(topology) as devices:
        mesh = experiment.mesh.build(devices)
        shapes = data_for_shapes(experiment)
        run = setup_within_budget(experiment, lambda chosen: RunSetup(chosen, mesh, shapes))
        for program in _programs(run):
            log(f"{program.name} compiles for {topology} ...")
            with jax.set_mesh(mesh):
                problem = _problem(run, program)
            if problem:
                problems.append(f"on {topology}, {program.name} {problem}")
                log(f"  PROBLEM: {problems[-1]}")
    log("no problems" if not problems else f"problems: {len(problems)}")
    return problems


def _programs(run: RunSetup) -> Iterator[_Program]:
    """Yields the programs of `run`, in the order in which it needs them."""
    training, experiment = run.training, run.experiment
    yield _Program("the initialization", training.programs.init.lower)
    schedules = experiment.algorithm.schedules(training.engine.models_per_device)
    if not schedules:
        yield _Program("the training step", training.lower)
    for number, (name, algorithm) in enumerate(schedules.items()):
        # `auto` leaves out schedules that are too large. The first one needs the least memory.
        other = run.with_experiment(replace(experiment, algorithm=algorithm))
        yield _Program(
            f"the training step with schedule {name}", other.training.lower, must_fit=number == 0
        )
    yield _Program("the evaluation", lambda: _lower_evaluation(training))


def _lower_evaluation(training: Training) -> Any:
    engine, layout = training.engine, training.evaluation_part
    rows = next(evaluation_batches(indexed(training.data.train), layout.count, [0], limit=1))
    return training.programs.evaluate.lower(engine.abstract_state, layout.abstract(rows))


def _problem(run: RunSetup, program: _Program) -> str | None:
    try:
        compiled = compile_program(program.lower(), run.training.deterministic)
    except UserError:
        raise
    except Exception as error:  # of JAX, of XLA or of the user's code
        reason = " ".join(str(error).split())[:300]
        if "RESOURCE_EXHAUSTED" in reason:
            if not program.must_fit:
                return None
            return f"does not fit into memory ({reason}): {LESS_MEMORY}"
        # If an operation fails after it was traced, JAX attaches its origin as the cause.
        line = place_of_error(error.__cause__ or error)
        place = f" at {Path(line).name}" if line else ""
        return (
            f"does not compile ({type(error).__name__}{place}: {reason}): replace this "
            "operation, or the setting that selects it"
        )
    for warning in slow_types(compiled):
        warn_of_cost(warning)
    gpu = hardware_of(run.mesh.devices.flat[0].device_kind)
    if gpu is None or not program.must_fit:  # the compiler for TPUs checks the memory itself
        return None
    planned = compiled.memory_analysis()
    needed = planned.argument_size_in_bytes + planned.temp_size_in_bytes
    needed += planned.output_size_in_bytes - planned.alias_size_in_bytes
    amount = f"needs {needed / 1e9:,.0f} GB on a GPU of {gpu.memory / 1e9:.0f} GB"
    if needed > gpu.memory:
        return f"{amount}: {LESS_MEMORY}"
    if needed > gpu.usable_memory:
        log(f"  it {amount}, which may leave too little for CUDA and NCCL")
    return None
