"""`research.plan` for a loss: the plans among which `research.shard` would choose."""

import time
from collections.abc import Callable
from dataclasses import dataclass, replace

import jax

from research.base import Tree
from research.base.spelling import spelled_as_arguments
from research.cost.inspect_program import Inspection
from research.cost.plans import Plan as Figures
from research.cost.plans import Planning
from research.errors import UserError
from research.hosts.system.hardware import Hardware
from research.parallel.library.choice.choosing import Choice, Problem
from research.parallel.library.choice.machine import Machine
from research.parallel.library.choice.plans import Plan
from research.parallel.library.chosen import with_plan
from research.parallel.library.shard import options_of, shard
from research.parallel.library.trial_step import TrialStep
from research.parallel.steps.modules import shapes_on_no_mesh
from research.runs.planning.inspect_shard import inspect_sharded
from research.runs.planning.plan import check_hosts
from research.runs.planning.plan_by_compiling import Shortlist, absent_devices
from research.runs.plots.console import ProgressBar


@dataclass(frozen=True, kw_only=True, repr=False)
class LossCandidate(Figures):
    """A plan for a loss. Its `options` are Python's keyword arguments."""

    @property
    def shard_arguments(self) -> dict[str, Tree]:
        """The keyword arguments with which `research.shard` follows this plan."""
        return self.plan.arguments

    def __repr__(self) -> str:
        return f"<Candidate {self.options}>"


def problem_of_loss(
    loss: Callable[..., Tree],
    arguments: tuple[Tree, ...],
    settings: dict[str, Tree],
    device: jax.Device,
) -> Problem:
    """Returns the problem of `shard(loss, *arguments, **settings)` for devices like this one."""
    return shard(loss, *arguments, mesh=_mesh_of(device), **settings)._problem_on(device)


def problem_of_step(
    step: Tree, arguments: tuple[Tree, ...], settings: dict[str, Tree], device: jax.Device
) -> Problem:
    """Returns the problem of the largest loss in a `step` from `research.jit`, without its mesh."""
    options = options_of(**vars(step._of_shard) | settings | {"mesh": None, "timed": False})
    on_one_device = step._on_devices([device], replace(options, mesh=_mesh_of(device)))
    with on_one_device._pure_call(shapes_on_no_mesh(arguments), {}) as call:
        example = on_one_device._planned(call).example
    if example is None:
        raise UserError(
            "the step has no loss to plan for: use `research.value_and_grad` in it, or give it to "
            "`research.inspect`"
        )
    return options.problem(example, device)


def _mesh_of(device: jax.Device) -> jax.sharding.Mesh:
    return jax.make_mesh((1,), ("data",), devices=[device])


def plan_loss(
    problem_on: Callable[[dict[str, Tree], jax.Device], Problem],
    settings: dict[str, Tree],
    hardware: Hardware,
    count: int,
    num_compiled: int | None,
) -> Planning:
    """Returns the best plans of `problem_on(settings, device)` on `count` devices.

    Raises UserError if none fits.
    """
    check_hosts(count, hardware)
    began = time.perf_counter()
    if fixed := settings.keys() & {"mesh", "timed"}:
        raise UserError(
            f"`plan` ranks the meshes of absent devices, but {min(fixed)}= is given: leave it out, "
            "or give a step of `shard` to `research.inspect`"
        )
    machine = Machine.absent(hardware, count)
    with absent_devices(machine, bool(num_compiled)) as devices, spelled_as_arguments():
        first = (devices or jax.local_devices())[0]
        problem = problem_on(settings, first)
        choice = Choice(problem, machine)

        def inspect(plan: Plan) -> Inspection:
            assert devices is not None
            sharded = with_plan(problem, plan, devices)
            trial = TrialStep(problem, sharded)
            return inspect_sharded(trial.step, sharded, trial.shapes(), hardware=hardware)

        shortlist = Shortlist(choice, options=str, units=choice.counts.rows, began=began)
        planning = shortlist.planning(inspect if devices else None, num_compiled, ProgressBar())
        hint = choice.gain_of_bfloat16(next(choice.candidates()))
    plans = tuple(LossCandidate(**vars(each)) for each in planning.plans)
    warnings = (*planning.warnings, *filter(None, [hint]))
    return replace(planning, plans=plans, warnings=warnings, unit="examples")
