"""Gives lists to the losses of a step, and to the forward passes around them.

    before = score(reference, tokens)          a forward pass, found in the step's program
    gradients = grad(loss)(weights)            a loss, whose microbatches get lists in the engine

The outermost program states the capacities. Each piece is compiled on lists and as written, and the
second form runs only if the results of the first are void.
"""

from collections.abc import Callable, Sequence
from functools import partial
from itertools import groupby

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from research.base import Tree
from research.errors import UserError
from research.parallel.compiling.deadlocks import REPETITION
from research.parallel.dimensions.execution import Arrays
from research.parallel.dimensions.rules import shape
from research.parallel.dimensions.work import work_of
from research.parallel.jaxprs.graph import Graph, inputs_of
from research.parallel.jaxprs.rewriting import as_function, is_float, without_closures
from research.parallel.jaxprs.side_effects import pure_program
from research.parallel.jaxprs.surroundings import OUTERMOST, Capacities, Capacity, Padding
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.padding.program import ListedProgram, has_nan
from research.parallel.spmd.side_by_side import in_any_model

OF_LOSS = "tokens_of_loss"
OF_FORWARD = "tokens_of_forward_pass"
"""The names under which a probe finds each `Demand`."""

PartFunction = Callable[[Tree, Tree], Tree]
"""`function(weights, batch)`. The proofs may read the batch and all that it closes over."""


def capacity_of_losses() -> Capacity | None:
    """Returns the capacity that the outermost program asks for, if lists can pay here."""
    padding = OUTERMOST.value.padding
    mesh = jax.sharding.get_abstract_mesh()
    # A probe has counted the rows of one replica, and replicas must not wait for each other.
    spans_replicas = mesh.shape.get("replica", 1) > 1 and "replica" not in mesh.manual_axes
    if isinstance(padding, Capacities) and not spans_replicas:
        return padding.loss
    return None


class ListedLoss:
    """Runs the microbatches of a loss on lists."""

    def __init__(self, capacity: Capacity):
        self._capacity = capacity
        self.has_lists = False
        """Whether the proof has held for any traced microbatch."""

    def __call__(self, function: PartFunction, arguments: Sequence[Tree]) -> tuple[Tree, jax.Array]:
        """Returns `function(*arguments)`, and 1 if that is void, or else 0."""
        listed, shapes = _traced(function, arguments, self._capacity, microbatches=1)
        if listed is None:
            return function(*arguments), jnp.zeros(())
        self.has_lists = True
        results, is_void = listed.run(jax.tree.leaves(arguments), self._capacity)
        return jax.tree.unflatten(jax.tree.structure(shapes), results), jnp.float32(is_void)


def mark_demand(function: PartFunction, arguments: Sequence[Tree], microbatches: int) -> None:
    """Shows a probe what the lists of a loss need for a whole batch."""
    listed, _ = _traced(function, arguments, None, microbatches)
    if listed is not None:
        listed.mark_demand(jax.tree.leaves(arguments), OF_LOSS)


def _traced(
    function: PartFunction, arguments: Sequence[Tree], capacity: Capacity | None, microbatches: int
) -> tuple[ListedProgram | None, Tree]:
    try:
        program, shapes = pure_program(lambda *each: function(*each), *arguments)
    except UserError:  # it has effects. The loss as written raises any error of the user's
        return None, None
    structure = jax.tree.structure([*arguments])
    weights, batch = jax.tree.unflatten(structure, program.invars)
    leaves = jax.tree.leaves
    return ListedProgram.of(program, leaves(weights), leaves(batch), capacity, microbatches), shapes


def unless_void(results: Tree, is_void: jax.Array, as_written: Callable[[], Tree]) -> Tree:
    """Returns the `results` from lists, or else those of the whole rows.

    A token that no list holds is zero in the rows. If its logarithm is then multiplied by a mask,
    the results have a NaN that plain JAX lacks. So a NaN makes them void too.
    """
    is_void = in_any_model(is_void | has_nan(results))
    # Estimates read from this scope that the first branch always runs: see `Instruction.shares`.
    with jax.named_scope(f"{REPETITION}/runs_1_0_of_1"):
        return jax.lax.cond(is_void, as_written, lambda: results)


def as_loss(function: Callable[[], Tree]) -> Tree:
    """Returns `function()` from one call, in which nobody looks for forward passes."""

    def loss_of_step() -> Tree:
        return function()

    return jax.jit(loss_of_step)()


def _is_loss(equation: JaxprEqn) -> bool:
    return equation.primitive.name == "jit" and equation.params["name"] == "loss_of_step"


# Forward passes -----------------------------------------------------------------------------------


def with_listed_forward(step: Callable[[Tree], Tree], rows: int | None, call: Tree) -> Tree:
    """Returns `step(call)`, with lists before, between and after its losses. Its batch has so many
    `rows`."""
    padding = OUTERMOST.value.padding
    capacity = padding.forward if isinstance(padding, Capacities) else None
    if rows is None or not (capacity or padding is Padding.PROBED):
        return step(call)
    program, shapes = make_jaxpr(lambda: step(call), return_shape=True)()
    program = without_closures(program)
    values = dict(zip(program.constvars, program.consts, strict=True))
    graph = Graph.of(program)
    for _, piece in groupby(program.eqns, _is_loss):
        equations = [*piece]
        inputs = inputs_of(equations)
        outputs = graph.results_leaving(equations)
        function = as_function(program, equations, inputs, outputs, {})
        if any(map(work_of, equations)) and not _is_loss(equations[0]):
            function = partial(_on_lists, function, rows, capacity)
        values.update(zip(outputs, function(*map(values.get, inputs)), strict=True))
    results = as_function(program, [], [], program.outvars, values)()
    return jax.tree.unflatten(jax.tree.structure(shapes), results)


def _on_lists(
    function: Callable[..., Arrays], rows: int, capacity: Capacity | None, *inputs: jax.Array
) -> Arrays:
    """Returns `function(*inputs)`. Without a `capacity`, it only marks the demand."""
    program = make_jaxpr(function)(*inputs)
    batch = [v for v in program.invars if len(shape(v)) > 1 and shape(v)[0] == rows]
    tokens = [variable for variable in batch if not is_float(variable)]  # unlike a square weight
    listed = ListedProgram.of(program, weights=[], batch=tokens or batch, capacity=capacity)
    if listed is None:
        return function(*inputs)
    if capacity is None:
        listed.mark_demand(inputs, OF_FORWARD)
        return function(*inputs)
    return unless_void(*listed.run(inputs, capacity), partial(function, *inputs))
