"""Chooses how a function runs in microbatches. The first of these ways that fits is taken:

1. The network is proven, and runs in parts. This is exact.
2. It is proven with opened checkpoints, with shares of sums, or for groups of examples: also exact.
3. Something in the network is not proven, so each microbatch computes it alone.
4. No plan: the whole batch runs at once. This is exact, but saves no memory.
"""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace

import jax
from jax.extend.core import JaxprEqn, Var

from research.base import Tree
from research.parallel.dimensions.proof import Options, Proof
from research.parallel.dimensions.rules import Reduction, shape
from research.parallel.dimensions.steps import Late, Program, Step, with_derivative
from research.parallel.jaxprs.graph import needed_for, operands_of, variables
from research.parallel.jaxprs.primitives import CALLS
from research.parallel.jaxprs.rewriting import (
    has_custom_gradient,
    is_custom_gradient,
    with_nested,
)
from research.parallel.microbatches.alone import Alone
from research.parallel.microbatches.phases import Phases, Plan, work_of_step
from research.parallel.microbatches.tracing import BatchFunction, Traced, trace


@dataclass(frozen=True)
class Request:
    """A function whose first result is a loss, and how its batch should be divided."""

    function: BatchFunction
    shapes: tuple[Tree, Tree, Tree]
    """The shapes of the weights, the batch and the others."""
    microbatches: int
    devices: int
    """The number of devices that divide a microbatch."""
    blocks: frozenset[int] = frozenset()
    """The numbers of the weights that only the parts can use, since they lie on stages."""


@dataclass(frozen=True)
class NoPlan:
    """The finding that a function must run on the whole batch."""

    cause: JaxprEqn | None
    """The equation that keeps the network from running in parts (None: there is no network)."""


@dataclass(frozen=True)
class _Attempt:
    phases: Phases
    plan: Plan


def plan_for(request: Request) -> Plan | NoPlan:
    """Returns the plan of a function."""
    traced = trace(request.function, *request.shapes)
    examples = shape(traced.batch[0])[0]
    first = _proven(traced, Options(examples))
    causes = [fact.cause for fact in first.phases.proof.facts.values() if isinstance(fact, Late)]
    for attempt in _exact_attempts(first, request):
        if _runs_network_in_parts(attempt, request):
            return attempt.plan
    if causes and (alone := _alone(first, request)) and _runs_network_in_parts(alone, request):
        return alone.plan
    layers = [step.equation for step in first.phases.layers_in(first.plan.after)]
    return NoPlan(next(iter(causes + layers)) if layers else None)


def _proven(traced: Traced, options: Options) -> _Attempt:
    phases = Phases(traced, options)
    for equation in traced.equations:
        phases.add(equation)
    plan = phases.plan()
    if _differentiates_extreme(plan):
        return _proven(traced, replace(options, allows_extremes=False))
    return _Attempt(phases, plan)


def _exact_attempts(first: _Attempt, request: Request) -> Iterator[_Attempt]:
    yield first
    traced = first.plan.traced
    # A checkpoint may hold statistics of the data, which can run before the parts.
    if any(equation.primitive.name == "remat2" for equation in traced.equations):
        yield _proven(traced.opened(CALLS), Options(first.plan.count))
    # A `custom_vjp` may add the gradient of an auxiliary loss, which is a multiple of a sum.
    if any(step.is_late and has_custom_gradient(step.equation) for step in first.phases.steps):
        yield _proven(traced, Options(first.plan.count, follows_sums=True))
    # The network may get every second example, or the groups of a reshaped batch.
    for step in first.phases.layers_in(first.plan.after)[:1]:
        data = (v for v in variables(step.equation.invars) if v in first.phases.of_data)
        count = next((shape(variable)[0] for variable in data if shape(variable)), 0)
        if (
            count not in (0, first.plan.count)
            and count % (request.microbatches * request.devices) == 0
        ):
            yield _proven(traced, Options(count))


def _alone(exact: _Attempt, request: Request) -> _Attempt | None:
    traced = exact.plan.traced
    layers = exact.phases.layers_in(exact.plan.after) + _readers_of_blocks(exact, request)
    results = [result for step in layers for result in step.equation.outvars]
    upstream = needed_for(traced.equations, results)
    network = {*results, *operands_of(upstream)}
    twin = _twin(request, exact.plan.count // request.microbatches)
    if not twin.outputs and not _has_network(twin, traced, network):
        return None
    if _needs_whole_gradient(traced, twin):
        return None

    def attempt(options: Options) -> _Attempt | None:
        phases = Phases(traced, options)
        plan = Alone(phases, twin, network).plan()
        # The exact attempt has left all that follows these layers whole, so it met no maximum.
        if plan and options.allows_extremes and _differentiates_extreme(plan):
            return attempt(replace(options, allows_extremes=False))
        return _Attempt(phases, plan) if plan else None

    return attempt(exact.phases.proof.options)


def _twin(request: Request, size: int) -> Traced:
    """Returns the program for `size` examples. If the function refuses so few, as a `top_k` over
    the batch may, the program ends at that line and has no outputs."""

    def as_far_as_possible(weights: Tree, batch: Tree, others: Tree) -> Tree:
        with suppress(TypeError, ValueError, AssertionError, IndexError):
            return request.function(weights, batch, others)
        return ()

    weights, batch, others = request.shapes
    microbatch = jax.tree.map(lambda x: x.update(shape=(size, *x.shape[1:])), batch)
    return trace(as_far_as_possible, weights, microbatch, others)


def _needs_whole_gradient(whole: Traced, twin: Traced) -> bool:
    """Returns whether a `custom_vjp` has no rows and is not linear, as one that clips the gradient
    of a weight. It mixes no examples, and yet it needs the sum over all microbatches."""

    def sizes(equation: JaxprEqn) -> list[tuple[int, ...]]:
        return [*map(shape, (*equation.invars, *equation.outvars))]

    for rule, in_twin in zip(_custom_gradients(whole), _custom_gradients(twin), strict=False):
        if sizes(rule) == sizes(in_twin):
            [step] = Proof(Options(count=1)).prove(rule, [None] * len(rule.invars))
            if step.is_late:
                return True
    return False


def _custom_gradients(traced: Traced) -> Iterator[JaxprEqn]:
    return filter(is_custom_gradient, with_nested(traced.equations))


def _has_network(twin: Traced, whole: Traced, network: set[Var]) -> bool:
    """Returns whether a twin that ends early is the start of `whole`, with all of its network."""
    length = len(twin.equations)
    start = [equation.primitive for equation in whole.equations[:length]]
    if not start or start != [equation.primitive for equation in twin.equations]:
        return False
    return all(network.isdisjoint(equation.outvars) for equation in whole.equations[length:])


def _runs_network_in_parts(attempt: _Attempt, request: Request) -> bool:
    """Returns whether the parts have all blocks, and most of the other layers."""
    plan = attempt.plan
    if not plan.parts.outputs or _readers_of_blocks(attempt, request):
        return False
    blocks = {plan.traced.weights[number] for number in request.blocks}
    if blocks & _read_by(plan.after) and not blocks & _read_by(plan.parts):
        return False
    late_work = sum(map(work_of_step, attempt.phases.layers_in(plan.after)))
    if plan.alone_from is not None:  # its twin has the sizes of one microbatch
        return late_work == 0
    return late_work == 0 or late_work < sum(map(work_of_step, plan.parts.steps))


def _readers_of_blocks(attempt: _Attempt, request: Request) -> list[Step]:
    """Returns the steps after the parts that apply the weights of blocks to the examples."""
    phases = attempt.phases
    examples = attempt.plan.count
    of_blocks = {attempt.plan.traced.weights[number] for number in request.blocks}
    readers = []
    for step in attempt.plan.after.steps:
        operands = variables(step.equation.invars)
        if of_blocks.isdisjoint(operands):
            continue
        data = [variable for variable in operands if variable in phases.of_batch]
        no_sums = (v for v in data if not isinstance(phases.proof.fact(v), Reduction))
        if not data:
            of_blocks.update(step.equation.outvars)
        elif work_of_step(step) or any(_may_have_rows(variable, examples) for variable in no_sums):
            readers.append(step)  # unlike the sum of the loss and a penalty
    return readers


def _may_have_rows(variable: Var, count: int) -> bool:
    return len(shape(variable)) > 1 and any(size % count == 0 for size in shape(variable))


def _read_by(program: Program) -> set[Var]:
    return {variable for step in program.steps for variable in variables(step.equation.invars)}


def _differentiates_extreme(plan: Plan) -> bool:
    varying = with_derivative(plan.parts.steps, plan.traced.weights)
    extremes = [
        variable
        for variable, form in plan.parts.outputs
        if form in (Reduction.MAX, Reduction.MIN) and variable in varying
    ]
    loss = variables(plan.traced.outputs[:1])
    return not with_derivative(plan.after.steps, extremes).isdisjoint(loss)
