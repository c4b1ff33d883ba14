"""Checks the laws of a user's method on virtual devices (see `docs/laws.md`).

The checks train the quick form of the comparison, which is long enough for some exchanges.
`compare.py` starts this module as a program.
"""

import math
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import jax

from research.cost.expected_communication import STATISTICS, TOLERANCE, expected
from research.cost.step import Step
from research.errors import UserError
from research.experiment import MeshConfig
from research.hosts.group import processes
from research.hosts.group.log import log
from research.parallel.compiling.collectives import collectives
from research.parallel.spmd.compilation import optimizations
from research.runs.preparation.setup import RunSetup, tune_process
from research.tools.checks.training import first_difference, resuming_changes_nothing
from research.tools.checks.trial import BATCH, Trial
from research.tools.comparison.records import Comparison, Method, load_comparison, load_method

DEVICES = 8


def broken_laws(comparison: Comparison, method: Method) -> Iterator[str]:
    """Yields a sentence for each law that `method` breaks, and prints those that it holds."""
    small = replace(comparison, methods=(method,)).small()
    [value] = small.values_of(small.methods[0])
    experiment = small.experiment(method, replace(small.quick, batch=BATCH), value, small.seeds[0])
    tune_process(experiment)
    trial = Trial(experiment, experiment.run.steps)
    replicas = method.algorithm.num_models() or 1
    if replicas == 1:
        raise UserError(f"{method.name} has no replicas: give its algorithm `replicas=4`")
    devices = max(count for count in range(1, DEVICES + 1) if replicas % count == 0)
    spread = trial.on(MeshConfig(replica=devices, data=1))
    sharded = trial.on(MeshConfig(replica=math.gcd(replicas, 2), data=2, fsdp=2))
    laws = {
        "communication": sends_what_it_states(spread),
        "replica": equals_one_device(trial, spread),
        "layout": equals_one_device(trial, sharded),
        "resume": resuming_changes_nothing(trial),
    }
    if method.algorithm.workers_in_turn() > 1:
        del laws["communication"]  # the simulated server counts the bytes, and not the method
    for name, problems in laws.items():
        if problem := next(problems, None):
            yield f"{method.name} breaks the {name} law, because {problem}"
        else:
            log(f"{method.name} holds the {name} law")


def equals_one_device(trial: Trial, setup: RunSetup) -> Iterator[str]:
    """Compares losses and gradients with those of all replicas on one device."""
    if difference := first_difference(trial, setup):
        yield f"{difference}: let the result depend on the replicas, and not on their devices"


def sends_what_it_states(setup: RunSetup) -> Iterator[str]:
    """Compares the bytes of the compiled step with those that the table would count."""
    experiment, training = setup.experiment, setup.training
    engine = training.engine
    with jax.set_mesh(setup.mesh):
        training.compile()
        logged = training.extra_metrics(experiment.run.steps, training.programs.init())
    step = Step.of(engine, experiment.model, experiment.data.batch, experiment.pipeline)
    messages = collectives(training.program_text(), step.mesh)
    sent = sum(message.total for message in messages)
    stated = sum(message.wire for message in expected(step))
    if abs(sent - stated) > TOLERANCE * stated + STATISTICS:
        yield (
            f"its compiled step sends {sent:,.0f} bytes, and it states {stated:,.0f}: correct its "
            "`scheduled_messages`"
        )
    if engine.models_per_device > 1:
        return  # the messages between devices are not those between its replicas
    in_every_step = sum(message.total for message in messages if not message.branches)
    per_step = logged.get("bytes_sent_total", math.inf) / experiment.run.steps
    if in_every_step > (1 + TOLERANCE) * per_step + STATISTICS:
        yield (
            f"it sends {in_every_step:,.0f} bytes in every step, and states {per_step:,.0f} on "
            "average: put the exchange into `at(when, ...)`"
        )


def main(comparison_file: Path, method_file: Path, report: Path) -> None:
    """Writes the first problem of the method into `report`."""
    processes.initialize(DEVICES)
    try:
        with optimizations(False):  # most of the time is compilation
            comparison, method = load_comparison(comparison_file), load_method(method_file)
            problem = next(broken_laws(comparison, method), "")
    except UserError as error:
        problem = str(error)
    report.write_text(problem, encoding="utf-8")


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))
