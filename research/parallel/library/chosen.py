"""Shards a loss by the plan that `choice/` finds for some devices, and says which one that is."""

import hashlib
import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import cache, partial
from itertools import islice

import jax

from research.base import Tree
from research.base.run_plans import current_plans
from research.errors import UserError
from research.hosts.group.log import inform, log, silenced
from research.parallel.compiling.memory_budget import Limit
from research.parallel.gradients.planned import ALONE
from research.parallel.jaxprs.surroundings import Attempt
from research.parallel.library.choice.choosing import Choice, Problem
from research.parallel.library.choice.deciding import Trials, decide, time_plans
from research.parallel.library.choice.machine import Machine
from research.parallel.library.choice.plans import OFFLOADS, Plan
from research.parallel.library.choice.ranking import Estimate
from research.parallel.library.choice.timing import (
    TIMED,
    Start,
    Times,
    remembered,
)
from research.parallel.library.losses.trees import ARRAYS
from research.parallel.library.meshes import as_mesh
from research.parallel.library.sharded import Sharded
from research.parallel.library.trial_step import TrialStep


def with_chosen_plan(
    problem: Problem,
    devices: Sequence[jax.Device],
    timed_batch: Tree | None = None,
    arrays: Sequence[Tree] = (),
) -> Sharded:
    """Returns the loss with the best plan: by the formulas, or by its time on a `timed_batch`.

    An open run keeps the plan that it has had before. The `arrays` are the leaves of the call of a
    step, if they are known.
    """
    machine = _machine_for(problem, devices, arrays)
    stored = current_plans()
    question = _digest_of(problem, devices, is_timed=timed_batch is not None)
    key, usual_rows = stored.key_of(question)
    if plan := _as_plan(stored.content.get(key)):
        usual = problem._replace(settings=replace(problem.settings, usual_rows=usual_rows))
        try:
            return _with_stored_plan(usual, plan, devices, machine)
        except UserError as error:
            inform(f"this run had {plan}, but must choose again, so its rounding changes: {error}")
    choice = Choice(problem, machine)
    devices = devices[: choice.machine.size]
    estimates = {estimate.plan: estimate for estimate in choice.ranking}

    @cache
    def build(plan: Plan) -> Sharded:
        return with_plan(problem, plan, devices, _limit(problem, choice, estimates[plan]))

    trials = Trials(str, build, partial(_start, problem, choice, devices, timed_batch))
    times: Times = {}
    is_new = True
    if timed_batch is not None:
        times, is_new = remembered(_question(problem, choice), partial(time_plans, choice, trials))
    decision = decide(choice, trials, times)
    assert decision is not None, "every plan that can be built fits at first"
    best, reason = decision
    if not is_new and best in times:
        reason += ", as stored by an earlier start"
    sharded = build(best)
    log(f"{_caller(problem)} chose {best} for {choice.machine}: {reason}")
    stored.put(question, sharded._rows, best._asdict())
    return sharded


def _machine_for(
    problem: Problem, devices: Sequence[jax.Device], arrays: Sequence[Tree]
) -> Machine:
    """Returns the machine, on which the memory of the step's arguments counts as free.

    `shard` and `step.init` know the state only by its shapes. The shape of the batch would also
    match a list of further batches.
    """
    has_state = arrays and not any(isinstance(leaf, jax.ShapeDtypeStruct) for leaf in arrays)
    return Machine.of(devices, () if has_state else (problem.parameters, problem.others), arrays)


def _digest_of(problem: Problem, devices: Sequence[jax.Device], is_timed: bool) -> str:
    """Returns a digest of the devices, the shapes and the stated options of a choice.

    A step keeps its plan for all batches, so a resume must find it also before a short one.
    """
    inputs = () if problem.loss.is_traced else (problem.batch, problem.others)
    leaves = jax.tree.leaves((problem.parameters, inputs))
    shapes = [(leaf.shape, str(leaf.dtype)) for leaf in leaves if isinstance(leaf, ARRAYS)]
    machine = len(devices), devices[0].device_kind, jax.process_count()
    values = problem.values
    allowed = [*values.zero], [*values.remat], values.microbatches, sorted(values.axes.items())
    settings = problem.settings
    stated = settings.dtype, settings.kernels, settings.memory_gb, settings.pipeline.name, is_timed
    text = repr((shapes, machine, allowed, stated, settings.rules))
    if settings.network:
        text += f", network {settings.network}"
    if values.offload != OFFLOADS:
        text += f", offload {values.offload}"
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def _as_plan(fields: object) -> Plan | None:
    """Returns the plan with these stored `fields`, if this release can read them."""
    if not isinstance(fields, dict) or not fields.keys() <= {*Plan._fields}:
        return None
    plan = Plan(**fields)
    sizes = [size for size, default in zip(plan, Plan(), strict=True) if type(default) is int]
    has_sizes = all(type(size) is int and size > 0 for size in sizes)
    has_names = isinstance(plan.remat, str | None) and plan.offload in OFFLOADS
    return plan if has_sizes and has_names else None


def _with_stored_plan(
    problem: Problem, plan: Plan, devices: Sequence[jax.Device], machine: Machine
) -> Sharded:
    """Returns the loss with a `plan`. It searches only if the compiled step needs more memory."""
    used = devices[: math.prod(plan.mesh.values())]

    def attempts() -> Iterator[Attempt]:
        yield Attempt(plan.remat, plan.microbatches)
        choice = Choice(problem, machine)
        if limit := _limit(problem, choice, choice.formulas.estimate(plan)):
            yield from islice(limit.attempts(), 1, None)

    memory_gb = problem.settings.memory_gb or machine.memory_gb
    limit = None if memory_gb is None else Limit(memory_gb, attempts, chosen_for=len(used))
    sharded = with_plan(problem, plan, used, limit)
    log(f"{_caller(problem)} takes {plan}, as this run did before")
    return sharded


def with_plan(
    problem: Problem, plan: Plan, devices: Sequence[jax.Device], limit: Limit | None = None
) -> Sharded:
    """Returns the loss with a `plan`. Raises UserError if it cannot have that plan."""
    settings = replace(
        problem.settings,
        mesh=as_mesh(plan.mesh, devices),
        zero=plan.zero,
        shard_over_context=plan.context > 1,
        microbatches=plan.microbatches,
        remat=plan.remat,
        offload=plan.offload,
        is_chosen=True,
        keeps_results=problem.values.microbatches is None or plan.stage > 1,
    )
    build = partial(Sharded, problem.loss, settings, problem.parameters, problem.batch)
    if plan.stage > 1:  # only a trace shows whether stages accept all operations of the loss
        with silenced():
            traced = build(problem.others)
            trial = TrialStep(problem, traced)
            trial.step.trace(*trial.shapes())  # type: ignore[attr-defined]
        for note in traced.notes:
            if note.text == ALONE:
                raise UserError(f"on stages, {ALONE}").at(note.place)
    return build(problem.others, limit)


def _caller(problem: Problem) -> str:
    return "`research.jit`" if problem.loss.is_traced else "`shard`"


def _limit(problem: Problem, choice: Choice, first: Estimate) -> Limit | None:
    """Returns the plans among which the compiled step decides, if the memory is known."""
    machine = choice.machine
    if machine.memory_gb is None:
        return None

    def attempts() -> Iterator[Attempt]:
        yield Attempt(first.plan.remat, first.plan.microbatches)
        for plan in fallbacks():
            log(f"the compiled step needs more memory, so {_caller(problem)} tries {plan}")
            yield Attempt(plan.remat, plan.microbatches)

    def fallbacks() -> Iterator[Plan]:
        plan = first.plan
        for estimate in choice.fallbacks(first):
            plan = estimate.plan
            yield plan
        # A later call may allow no microbatches, as BatchNorm does with `train=True`.
        if plan.remat != "full" and "full" in problem.values.remat:
            yield plan._replace(remat="full")

    return Limit(machine.memory_gb, attempts, chosen_for=machine.size, first_fix=choice.first_fix)


def _start(
    problem: Problem, choice: Choice, devices: Sequence[jax.Device], batch: Tree, plan: Plan
) -> Start | None:
    """Returns the start of a step with this `plan`, unless its compiled step does not fit."""
    memory_gb = choice.machine.memory_gb
    attempts = [Attempt(plan.remat, plan.microbatches)]
    limit = None if memory_gb is None else Limit(memory_gb, lambda: attempts)
    with silenced():  # the warnings of the fastest plan come when it is built for the user
        trial = TrialStep(problem, with_plan(problem, plan, devices, limit))
    try:
        with silenced():
            trial.start(batch)()
    except UserError as error:
        log(f"{plan} is not timed: {error}")
        return None
    return silenced()(partial(trial.start, batch))


def _question(problem: Problem, choice: Choice) -> list[object]:
    """Returns all that the times depend on. The estimates stand for the loss and its shapes."""
    settings = problem.settings
    machine = str(choice.machine), choice.machine.memory_gb, jax.process_count()
    stated = settings.rules, settings.dtype, settings.kernels, settings.pipeline.name
    return [*machine, *stated, choice.ranking[:TIMED]]
