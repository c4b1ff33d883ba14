"""Turns `--compute.memory-gb` into the `--compute.remat` that a run prints and stores."""

from collections.abc import Callable
from functools import cache

import jax
from jax.stages import Compiled

from research.experiment import Experiment
from research.models.wrapping.compute import shares_settings
from research.parallel.compiling.memory_budget import level_within
from research.parallel.layer_stacks.remat import Level
from research.parallel.spmd.compilation import compile_program
from research.runs.preparation.setup import RunSetup


def setup_within_budget(
    experiment: Experiment, build: Callable[[Experiment], RunSetup]
) -> RunSetup:
    """Returns `build(experiment)`, with the least remat whose largest step fits into its budget.

    Raises UserError if none does.
    """
    budget = experiment.compute.memory_gb
    if budget is None:
        return build(experiment)

    @cache
    def setup_with(level: Level | None) -> RunSetup:
        if level is None and shares_settings(experiment.model):
            level = "none"  # or the remat that a run has stored would stay
        return build(experiment.replace({"compute.remat": level, "compute.memory_gb": None}))

    level = level_within(budget, lambda level: largest_step(setup_with(level)))
    setup = setup_with(level)
    setup.derived = f"{setup.derived} --compute.remat {level}".strip()
    return setup


def largest_step(setup: RunSetup) -> Compiled:
    """Returns the compiled step of the largest batch."""
    sizes = setup.experiment.batch_sizes.parts
    training = setup.training
    with jax.set_mesh(setup.mesh):
        lowered = training.lowered_at(max(sizes, key=sizes.__getitem__))
        return compile_program(lowered, training.deterministic)
