"""Applies the proof to the program of a microbatch, one example at a time.

`microbatches/` has proven that this program runs on any number of examples. For one example it has
no axis of examples, so only the tokens are left to follow. A `vmap` then gives each example of a
microbatch its own window.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn, Var, jaxpr_as_fun

from research.hosts.system import jax_internals
from research.parallel.dimensions.execution import Arrays, keeps_its_mesh, run
from research.parallel.dimensions.proof import body_of
from research.parallel.dimensions.rules import shape
from research.parallel.dimensions.splits import Split, shape_of_part
from research.parallel.dimensions.steps import Part, Program, Value, all_steps
from research.parallel.dimensions.tokens import find_tokens
from research.parallel.dimensions.work import work_of
from research.parallel.jaxprs.named_operations import is_named_operation, plain_form
from research.parallel.jaxprs.rewriting import (
    SOFTMAX,
    Nesting,
    inlined,
    is_from,
    rewritten_program,
    shape_of,
)
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.microbatches.phases import Plan
from research.parallel.padding.axes import Flow, Input, NoWindow, Place, flow_of
from research.parallel.padding.liveness import margins_of
from research.parallel.padding.windows import run_in_window

LENGTHS = range(32, 4096 + 1)
"""The numbers of tokens that are worth a proof. Its masks have the square of that many entries."""
EIGHTHS = 6, 4, 2, 1
"""The lengths of the windows, in eighths of the example. Each one is compiled."""
LEAST_CUT = 0.5
"""Share of the multiplications that must shrink with the window."""


@dataclass(frozen=True)
class Example:
    """The program of a part with one example."""

    flow: Flow
    length: int
    """The number of its tokens."""

    @classmethod
    def of(cls, plan: Plan) -> "Example | None":
        """Returns the program for the current mesh, or None if it needs all its tokens."""
        parts = plan.parts
        steps = [*all_steps(parts.steps)]
        is_explicit = any(jax_internals.mesh_of(step.equation).explicit_axes for step in steps)
        if is_explicit or keeps_its_mesh(parts) or any(step.prints for step in steps):
            return None
        traced = _traced_constants(parts)

        def of_example(inputs: Arrays, constants: Arrays, rows: jax.Array) -> Arrays:
            own = parts.constants | dict(zip(traced, constants, strict=True))
            return run(replace(parts, constants=own), inputs, Part(1, plan.count, rows))

        def shape_in_example(value: Value) -> jax.ShapeDtypeStruct:
            sizes = shape_of_part(shape(value.atom), value.form, 1, plan.count)
            is_weak = getattr(value.atom.aval, "weak_type", False)
            return jax.ShapeDtypeStruct(sizes, shape_of(value.atom).dtype, weak_type=is_weak)

        rows = jax.ShapeDtypeStruct((1,), jnp.result_type(int))
        shapes = [*map(shape_in_example, parts.inputs)], [*map(shape_of, traced)], rows
        program = rewritten_program(make_jaxpr(of_example)(*shapes), _opened_kernel)
        pairs = zip(program.invars, parts.inputs, strict=False)
        batch = [variable for variable, value in pairs if isinstance(value.form, Split)]
        tokens = find_tokens(program, batch)
        if tokens is None or tokens.share < LEAST_CUT or tokens.length not in LENGTHS:
            return None

        def described(variable: Var) -> Input:
            split = tokens.places.get(variable)
            places = (Place(split.axis, 1, split.stride),) if split else ()
            return Input(places, is_data=True, is_known=True)

        weights = len(plan.traced.weights)
        inputs = [Input(is_weight=True)] * weights + [*map(described, program.invars[weights:])]
        try:
            # A shift drops a few tokens, and the shortest window must still have some.
            flow = flow_of(program, inputs, shortest=tokens.length - tokens.length // 16)
        except NoWindow:
            return None
        # `find_tokens` also follows axes that no window cuts, as from an image to its patches.
        equations = flow.traced.equations
        cut = [each for each in equations if any(flow.long(flow.places(x)) for x in each.invars)]
        if sum(map(work_of, cut)) < LEAST_CUT * sum(map(work_of, equations)):
            return None
        return cls(flow, tokens.length)

    @property
    def cuts(self) -> list[int]:
        """The numbers of tokens that the windows leave out, from 0 upward."""
        # Kernels prefer multiples of 8.
        lengths = {-(-self.length * eighths // 64) * 8 for eighths in EIGHTHS}
        return [0, *sorted(self.length - length for length in lengths)]

    def margins(self, parts: Program, inputs: Sequence[jax.Array], rows: jax.Array) -> jax.Array:
        """Returns how many first and how many last tokens of the example reach no result."""
        return margins_of(self.flow, _all_inputs(parts, inputs, rows))

    def run(
        self,
        parts: Program,
        inputs: Sequence[jax.Array],
        rows: jax.Array,
        cut: int,
        start: jax.Array | None,
    ) -> Arrays:
        """Returns the outputs of `parts` for the example, from a window of its tokens."""
        return run_in_window(self.flow, _all_inputs(parts, inputs, rows), cut, start)


def _opened_kernel(equation: JaxprEqn, nesting: Nesting) -> list[JaxprEqn] | None:
    """Replaces a named operation or JAX's softmax by its formula, since no bounds pass through a
    custom derivative."""
    if is_named_operation(equation):
        return plain_form(equation, nesting)
    if equation.primitive.name != "custom_jvp_call" or not is_from(body_of(equation), SOFTMAX):
        return None
    formula = jaxpr_as_fun(rewritten_program(equation.params["call_jaxpr"], _constant_maximum))
    return inlined(equation, formula, equation.invars, equation.outvars)


def _constant_maximum(equation: JaxprEqn, _: Nesting) -> list[JaxprEqn] | None:
    """The maximum cancels in a softmax, so its derivative would only cost time."""
    if equation.primitive.name != "sub":
        return None

    def shifted(scores: jax.Array, maximum: jax.Array) -> jax.Array:
        return scores - jax.lax.stop_gradient(maximum)

    return inlined(equation, shifted, equation.invars, equation.outvars)


def _traced_constants(parts: Program) -> list[Var]:
    """Returns the arrays of a user's `jit` over which the loss closes. Each call has its own."""
    pairs = parts.constants.items()
    return [variable for variable, value in pairs if isinstance(value, jax.core.Tracer)]


def _all_inputs(parts: Program, inputs: Sequence[jax.Array], rows: jax.Array) -> Arrays:
    return [*inputs, *(parts.constants[variable] for variable in _traced_constants(parts)), rows]
