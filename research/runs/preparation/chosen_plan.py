"""Chooses the mesh, the microbatches, the stage of ZeRO and the remat of a run.

A new run without a stated mesh chooses them, and `--sharding.plan` also completes a stated mesh.
They become ordinary settings, which a run prints and stores. `--sharding.chosen` lists them, so a
later start knows which ones it may choose again. It keeps them if they still suit its devices.
"""

from collections.abc import Callable, Sequence
from contextlib import closing
from functools import cache, partial

import jax
from jax.sharding import Mesh

from research.algorithms import Synchronous
from research.base import Tree
from research.data import Dataset
from research.errors import UserError
from research.experiment import Experiment, MeshConfig
from research.hosts.group.log import log
from research.hosts.launcher.supervision import is_elastic
from research.parallel.compiling.memory_budget import Need, fits_no_plan
from research.parallel.layer_stacks.remat import ByLayer
from research.parallel.library.choice.choosing import Choice
from research.parallel.library.choice.deciding import Trials, decide, time_plans
from research.parallel.library.choice.machine import Machine
from research.parallel.library.choice.plans import Plan
from research.parallel.library.choice.timing import Start
from research.parallel.spmd.compilation import compile_on_all_processes
from research.runs.planning.problem import (
    defaults_of,
    options_of,
    problem_of,
    remat_of,
    settings_of,
    value_of,
)
from research.runs.preparation.kernels import choose_kernels
from research.runs.preparation.memory_budget import largest_step
from research.runs.preparation.setup import RunSetup

Build = Callable[[Experiment, Mesh], RunSetup]


def chooses_plan(experiment: Experiment) -> bool:
    """Returns whether the mesh of `experiment` follows its devices."""
    return experiment.sharding.plan is not None or experiment.sharding.chosen is not None


def as_new_run(experiment: Experiment) -> Experiment:
    """Returns the settings of a new run, which chooses its plan unless it states a mesh."""
    if experiment.sharding.plan is not None:
        return experiment
    stated = before_choice(experiment)
    # One CPU has neither a mesh nor a limit of memory. A launcher has laid out an elastic run.
    is_alone_on_cpu = jax.device_count() == 1 and jax.default_backend() == "cpu"
    if is_alone_on_cpu or is_elastic() or not _leaves_mesh_open(stated):
        return stated
    return stated.replace({"sharding.chosen": "--mesh.data -1"})  # until its preparation chooses


def changed_by(change: Callable[[Experiment], Experiment], saved: Experiment) -> Experiment:
    """Returns `change(saved)`. A mesh that it states ends a choice that nobody has asked for."""
    if saved.sharding.plan is not None or saved.sharding.chosen is None:
        return change(saved)
    stated = before_choice(change(before_choice(saved)))
    if not _leaves_mesh_open(stated):
        return stated
    defaults = defaults_of(stated)
    still_open = [path for path in defaults if value_of(stated, path) == defaults[path]]
    kept = {path: value_of(saved, path) for path in still_open if path in defaults_of(saved)}
    return stated.replace(kept | {"sharding.chosen": saved.sharding.chosen})


def _leaves_mesh_open(experiment: Experiment) -> bool:
    return experiment.mesh == MeshConfig() and isinstance(experiment.algorithm, Synchronous)


def before_choice(experiment: Experiment) -> Experiment:
    """Returns `experiment` as the user has stated it. A chosen setting is open again, unless the
    user has changed it since."""
    chosen = experiment.sharding.chosen
    if chosen is None:
        return experiment
    opened = {
        path: default
        for path, default in defaults_of(experiment).items()
        if f"{options_of({path: value_of(experiment, path)})} " in f"{chosen} "
    }
    return experiment.replace(opened | {"sharding.chosen": None})


def setup_with_chosen_plan(
    experiment: Experiment,
    data: Dataset,
    devices: Sequence[jax.Device],
    build: Build,
    may_time: bool = True,
) -> RunSetup:
    """Returns the setup with the best plan whose compiled step fits the `devices`.

    Raises UserError if there is none.
    """
    stated = before_choice(experiment)
    choice = Choice(problem_of(stated, data, devices[0]), Machine.of(devices))
    search = _Search(stated, choice, devices[: choice.machine.size], build)

    earlier = search.earlier_plan(experiment)
    # The rounding of the free memory must not cost a resume its plan. A stated budget is exact.
    tolerance_gb = choice.machine.rounded_off_gb if stated.compute.memory_gb is None else 0.0
    if earlier and search.fits(earlier, tolerance_gb):
        return search.setup(earlier)

    trials = Trials(search.options, search.setup, search.start, search.fits)
    is_timed = stated.sharding.plan == "timed" and may_time
    decision = decide(choice, trials, time_plans(choice, trials) if is_timed else {})
    if decision is None:
        raise search.error_of_memory()
    plan, reason = decision
    log(f"the run chose {search.options(plan)} for {choice.machine}: {reason}")
    return search.setup(plan)


class _Search:
    """The setups of the plans for a `stated` experiment."""

    def __init__(
        self, stated: Experiment, choice: Choice, devices: Sequence[jax.Device], build: Build
    ):
        self._stated = stated
        self._choice = choice
        self._devices = devices
        self._build = build
        self.setup = cache(self._setup)
        self._needs: dict[Plan, Need] = {}

    def options(self, plan: Plan) -> str:
        return options_of(settings_of(self._stated, plan))

    def earlier_plan(self, experiment: Experiment) -> Plan | None:
        """Returns the plan that an `experiment` has stored, if it suits these devices."""
        chosen = experiment.sharding.chosen
        plans = [estimate.plan for estimate in self._choice.ranking] if chosen else []
        # The ranking's `offload` follows the memory that is free now.
        plans = [plan._replace(offload=experiment.sharding.offloaded) for plan in plans]
        remat = remat_of(experiment)
        if ByLayer.of(remat):  # so does its number of layers
            plans = [plan._replace(remat=remat) for plan in plans]
        return next((plan for plan in plans if self.options(plan) == chosen), None)

    def _setup(self, plan: Plan) -> RunSetup:
        settings = settings_of(self._stated, plan)
        settings |= {"sharding.chosen": self.options(plan), "compute.memory_gb": None}
        experiment = self._stated.replace(settings)
        experiment.check()
        return self._build(experiment, experiment.mesh.build(self._devices))

    def fits(self, plan: Plan, tolerance_gb: float = 0.0) -> bool:
        """Returns whether the compiled step fits. Any step does if the memory is unknown."""
        memory_gb = self._choice.machine.memory_gb
        if memory_gb is None:
            return True
        if plan not in self._needs:
            choose_kernels(self.setup(plan))
            self._needs[plan] = Need.of(partial(largest_step, self.setup(plan)))
        need = self._needs[plan]
        return need.refusal is None and need.gb <= memory_gb + tolerance_gb

    def error_of_memory(self) -> UserError:
        """Returns the error for a step of which no tried plan `fits`."""
        machine = self._choice.machine
        assert machine.memory_gb is not None
        least = Need.least(self._needs.values())
        return fits_no_plan(least, machine.memory_gb, machine.size, self._choice.first_fix)

    def start(self, plan: Plan) -> Start | None:
        """Returns the start of a step with this `plan`, if it fits."""
        setup = self.setup(plan)
        if not self.fits(plan):
            return None
        start_trial(setup)  # it may still be refused
        return partial(start_trial, setup)


def start_trial(setup: RunSetup) -> Callable[[], object]:
    """Returns a function that takes a step with the first batch. It does not change the run."""
    training = setup.training
    with jax.set_mesh(setup.mesh), closing(training.feed(0)) as feed:  # type: ignore[type-var]
        step = training.compile()
        state: Tree = compile_on_all_processes(training.programs.init.lower())()
        batch = next(feed)

    def take_step() -> object:
        nonlocal state
        with jax.set_mesh(setup.mesh):
            state, _ = step(state, batch)
        return jax.block_until_ready(state)

    return take_step
