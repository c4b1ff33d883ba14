"""Traces a step with shapes alone, to learn its losses before a plan is made.

A closure's arrays have no paths. So the trace marks each of them, and a walk through the program
follows the step's arguments to these marks, past casts, updates and loops:

    teacher = jax.tree.map(to_bfloat16, state.teacher)
    research.grad(lambda w: loss(w, teacher))    ->    the origin of each array is in `state`
"""

from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.ad_checkpoint import checkpoint_name
from jax.extend.core import Jaxpr, JaxprEqn
from jax.sharding import AbstractMesh, use_abstract_mesh

from research.base import Tree
from research.errors import place_of_caller
from research.hosts.system.jax_internals import is_tracing
from research.parallel.compiling.checked_programs import is_traced
from research.parallel.dimensions.rules import shape
from research.parallel.dimensions.work import work_of
from research.parallel.jaxprs.bodies import bodies_of, follow
from research.parallel.jaxprs.graph import needed_for, operands_of, results_of
from research.parallel.jaxprs.primitives import ELEMENTWISE
from research.parallel.jaxprs.rewriting import shape_of
from research.parallel.jaxprs.tracing import abstract_value, make_jaxpr
from research.parallel.library.checking.comparison import Call
from research.parallel.library.losses.explicit_axes import call_with_explicit_axes
from research.parallel.library.meshes import as_mesh
from research.parallel.library.placing.step_shardings import Form
from research.parallel.library.whole_steps.mesh_step import Flat
from research.parallel.steps.gradient import DIFFERENTIATE, Differentiate, Objective, by_jax
from research.parallel.steps.lifting import Closure, Origin, TracedLoss
from research.parallel.weight_rules.own_meshes import NO_MESH


@dataclass
class Loss:
    """A call of `research.value_and_grad` in a step."""

    traced: TracedLoss
    place: str
    """The user's file and line."""
    obstacle: str | None
    """The reason why it must run as it is written, and what to do."""
    batch: list[jax.ShapeDtypeStruct]
    closure: Closure = field(default_factory=Closure)
    batch_leaves: frozenset[int] = frozenset()
    """The leaves of the step's arguments from which the batch is computed."""

    @property
    def work(self) -> int:
        return sum(map(work_of, self.traced.jaxpr.eqns))


class Survey(NamedTuple):
    """The findings of one trace of a step."""

    program: Jaxpr
    """The step, in which each loss that can be sharded is left out."""
    losses: dict[Hashable, Loss]
    """The losses by their `key_of`."""
    leaking_loss: str | None = None
    """The line of the first loss, if one stores an array for the step. JAX differentiates all."""

    @property
    def results(self) -> list[Form]:
        return [Form(each.shape, each.dtype) for each in map(shape_of, self.program.outvars)]


def key_of(loss: TracedLoss) -> Hashable:
    """Returns what a later trace of the same call has in common with this one.

    Two losses with the same key share their shardings, and each keeps its own program.
    """
    weights, structure = jax.tree.flatten(loss.weights)
    return structure, tuple(map(Form.of, weights)), tuple(map(Form.of, loss.closure))


def obstacle_of(loss: TracedLoss) -> str | None:
    """Returns why a `loss` cannot be sharded, and what to do."""
    if {*jax.sharding.get_abstract_mesh().manual_axes} - {"replica"}:  # an algorithm's is ours
        return "it lies in a `shard_map`: leave that out"
    if any(type(effect).__name__ == "NamedAxisEffect" for effect in loss.jaxpr.effects):
        return "it has a collective over an axis from outside: give it the whole batch instead"
    if any(isinstance(each.aval, jax.ref.AbstractRef) for each in loss.jaxpr.constvars):
        return "it closes over a ref: give it the value, and return the new one with `has_aux`"
    if loss.has_rule_with_closure():
        return "a custom derivative closes over a traced array: pass that array as an argument"
    if loss.examples is None:
        return (
            "few of its matmuls have an axis of examples, so devices may also repeat each other's "
            "work: give it a whole batch at once, and save memory with `microbatches`"
        )
    return None


def survey(step: Callable[[Call], Tree], call: Flat, mesh: AbstractMesh) -> Survey:
    """Returns the losses of a `step` for the shapes of a `call`."""
    recorder = _Recorder()
    closed, _ = trace_step(step, call, recorder, mesh)
    if recorder.losses and is_traced(closed.consts) and not is_tracing():
        # An array has escaped from the trace of a loss, as through `batch["x"] = flip(x)`. That is
        # allowed under `jax.grad`, which traces only what depends on the weights.
        closed, _ = trace_step(step, call, None, mesh)
        first, *_ = recorder.losses.values()
        return Survey(closed, losses={}, leaking_loss=first.place)
    program = closed

    structures: list[Tree] = [*map(jax.tree.structure, call.trees())]
    inputs = [
        Origin(argument, leaf)
        for argument, structure in enumerate(structures)
        for leaf in range(structure.num_leaves)
    ]
    marks: dict[str, list[Origin]] = {}
    follow_origins(program, inputs, marks)
    for number, loss in enumerate(recorder.losses.values()):
        marked = (marks.get(_mark(number, n)) for n in range(len(loss.traced.closure)))
        origins = [found[0] if found else None for found in marked]
        loss.closure = Closure(origins, structures)
        if loss.obstacle is None:
            loss.batch_leaves = _batch_leaves(program, loss.traced, number)
    return Survey(program, recorder.losses)


def _batch_leaves(program: Jaxpr, loss: TracedLoss, number: int) -> frozenset[int]:
    """Returns the inputs of a step on which the batch of the loss with this `number` depends."""
    assert loss.examples is not None
    closure = enumerate(loss.jaxpr.constvars)
    marks = {_mark(number, position) for position, array in closure if array in loss.examples.axes}

    def has_mark(equation: JaxprEqn) -> bool:
        inner = (each for body in bodies_of(equation) for each in body.jaxpr.eqns)
        return equation.params.get("name") in marks or any(map(has_mark, inner))

    marked = results_of(filter(has_mark, program.eqns))
    read = {*operands_of(needed_for(program.eqns, marked))}
    return frozenset(leaf for leaf, variable in enumerate(program.invars) if variable in read)


def trace_step(
    step: Callable[[Call], Tree],
    call: Flat,
    differentiate: Differentiate | None,
    mesh: AbstractMesh | None = None,
) -> tuple[Jaxpr, Tree]:
    """Returns the program of a `step` for the shapes of a `call`, and the shapes of its results.

    Without a `mesh`, it is traced for one device, on which it may name any explicit axes.
    """

    def of_leaves(*leaves: jax.Array) -> Tree:
        if mesh is None:
            return call_with_explicit_axes(step, (call.call(leaves),), names=[])
        return step(call.call(leaves))

    traced_on = as_mesh({}, jax.local_devices()[:1]).abstract_mesh if mesh is None else mesh
    # A mesh can only replace one of its own size, or none.
    with use_abstract_mesh(NO_MESH), use_abstract_mesh(traced_on), DIFFERENTIATE(differentiate):
        return make_jaxpr(of_leaves, return_shape=True)(*map(abstract_value, call.leaves))


def forward_program(step: Callable[[Call], Tree], call: Flat) -> Jaxpr:
    """Returns a `step` on one device, in which each gradient is a product of its weight and the
    loss. A real backward pass differs more between versions of JAX."""

    def as_product(objective: Objective, weights: Tree) -> Tree:
        with DIFFERENTIATE(None):
            loss, aux = call_with_explicit_axes(objective, (weights,), names=[])
        return (loss, aux), jax.tree.map(lambda w: w * loss.astype(jnp.result_type(w)), weights)

    program, _ = trace_step(step, call, as_product)
    return program


class _Recorder:
    """Is the `Differentiate` of a survey. It notes a loss, and returns only the right types."""

    def __init__(self) -> None:
        self.losses: dict[Hashable, Loss] = {}

    def __call__(self, objective: Objective, weights: Tree) -> Tree:
        traced = TracedLoss(objective, weights)
        key = key_of(traced)
        if key not in self.losses:
            obstacle = obstacle_of(traced)
            batch = [] if obstacle else [*map(abstract_value, traced.batch())]
            place = place_of_caller() or "an unknown line"
            self.losses[key] = Loss(traced.without_tracers(), place, obstacle, batch)
        loss = self.losses[key]
        if loss.obstacle is not None:
            return by_jax(traced.as_objective(), weights)

        number = [*self.losses].index(key)
        inputs = [
            checkpoint_name(array, _mark(number, position))
            for position, array in enumerate(traced.closure)
            if isinstance(array, jax.core.Tracer)
        ]
        # The weights stand in for their gradients, which have the same types.
        identity = _noting_derivatives(loss)
        gradients, _ = identity(jax.tree.map(jnp.asarray, weights), inputs)
        return traced.zeros(), gradients


def _noting_derivatives(loss: Loss) -> Callable[[Tree, Tree], Tree]:
    """Returns an identity that notes if JAX differentiates it, as MAML does with a gradient."""
    identity = jax.custom_jvp(lambda *arrays: arrays)

    @identity.defjvp
    def note(arrays: Tree, tangents: Tree) -> Tree:
        loss.obstacle = "JAX differentiates its gradient: use `research.grad` for the outer loss"
        return arrays, tangents

    return identity


def _mark(loss: int, position: int) -> str:
    return f"input {position} of loss {loss}"


def follow_origins(
    program: Jaxpr, inputs: Sequence[Origin | None], marks: dict[str, list[Origin]]
) -> list[Origin | None]:
    """Returns the origins of a program's outputs. It adds those of all marked arrays to `marks`."""

    def rule(equation: JaxprEqn, operands: list[Origin | None]) -> list[Origin | None]:
        results: list[Origin | None] = [None] * len(equation.outvars)
        if not any(operands):
            return results
        for body in bodies_of(equation):
            results = follow_origins(body.jaxpr, body.inputs(operands), marks)
        if equation.primitive.name in ELEMENTWISE:
            results[0] = _first_of_same_shape(equation, operands)
        if equation.primitive.name == "name" and operands[0]:
            marks.setdefault(equation.params["name"], []).append(operands[0])
        return results

    return follow(program, inputs, rule, lambda _: None)


def _first_of_same_shape(equation: JaxprEqn, origins: Sequence[Origin | None]) -> Origin | None:
    """Returns the origin of `weight` for `weight - rate * update`."""
    pairs = zip(equation.invars, origins, strict=True)
    alike = (origin for atom, origin in pairs if shape(atom) == shape(equation.outvars[0]))
    return next(filter(None, alike), None)
