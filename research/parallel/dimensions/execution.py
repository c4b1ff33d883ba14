"""Runs proven steps on a part of the rows, under the mesh of the caller.

The program was traced once, for all rows and outside of any `shard_map`. Each step is traced again
here, with the source line and the scopes of its equation. Calls, loops and custom derivatives stay
what they were, so later passes still find their layers and kernels.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from itertools import compress

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import JaxprEqn, Literal, Var, jaxprs_in_params

from research.hosts.system import jax_internals
from research.parallel.dimensions.row_keys import drawn_rows
from research.parallel.dimensions.rules import Reduction, shape
from research.parallel.dimensions.splits import (
    Forms,
    Split,
    parameters_of_part,
    rows_first,
    rows_in_place,
    shape_of_part,
    unfolded,
)
from research.parallel.dimensions.steps import Part, Program, Step, Value, all_steps
from research.parallel.jaxprs.rewriting import differentiable, is_float
from research.parallel.jaxprs.running import around, bind
from research.parallel.spmd.layout import axes_of_dimension

Arrays = list[jax.Array]
WHOLE = Part(size=1, count=1, rows=None)
"""The part for a program that has only whole values."""


def run(program: Program, inputs: Sequence[jax.Array], part: Part = WHOLE) -> Arrays:
    """Returns the outputs of `program` for one part of the rows."""
    values = dict(zip(program.inputs, inputs, strict=True))

    def read(value: Value) -> jax.Array:
        atom, form = value
        if isinstance(atom, Var) and value in values:
            return values[value]
        if isinstance(atom, Literal):
            whole = _without_mesh(atom.val)
        elif Value(atom, None) in values:
            whole = values[Value(atom, None)]
        else:
            whole = _without_mesh(program.constants[atom])
        return whole if form is None else _taken(whole, value, part)

    mesh = jax.sharding.get_abstract_mesh()
    for step in program.steps:
        with jax_internals.traced_like(step.equation, mesh, part.keeps_own_mesh):
            results = _run_step(step, [*map(read, step.reads)], part)
        values.update(zip(step.writes, results, strict=True))
    return [*map(read, program.outputs)]


def _without_mesh(constant: jax.Array) -> jax.Array:
    """Returns a number or an array of NumPy, which would else keep the mesh of its first trace."""
    if isinstance(constant, jax.Array):
        return constant
    aval = jax.typeof(constant)
    if aval.sharding.mesh.empty or aval.sharding.mesh == jax.sharding.get_abstract_mesh():
        return constant
    array = np.array(constant, aval.dtype)
    is_number = aval.weak_type and not aval.shape and jnp.result_type(array.item()) == aval.dtype
    return array.item() if is_number else array


def keeps_its_mesh(program: Program) -> bool:
    """Returns whether a program runs only under the mesh of its trace, as a `shard_map` does."""
    steps = all_steps(program.steps)
    return any(not step.bodies and _has_program(step.equation) for step in steps)


def _has_program(equation: JaxprEqn) -> bool:
    combines_scalars = equation.primitive.name.startswith(("scatter", "reduce"))
    return not combines_scalars and any(True for _ in jaxprs_in_params(equation.params))


def _taken(whole: jax.Array, value: Value, part: Part) -> jax.Array:
    """Returns a part's form of a `whole` array."""
    assert part.rows is not None
    if isinstance(value.form, Split):
        rows = rows_first(whole, value.form, part.count)[part.rows]
        return rows_in_place(rows, value.form, shape(value.atom), part.count)
    assert value.form is Reduction.SUM
    return in_one_part(whole, part.rows)


def in_one_part(shared: jax.Array, rows: jax.Array) -> jax.Array:
    """Returns a value that all parts have in the part with row 0, and zeros in the others, so that
    their sum counts it once."""
    return jnp.where(jnp.any(rows == 0), shared, jnp.zeros_like(shared))


def _run_step(step: Step, operands: Arrays, part: Part) -> Sequence[jax.Array]:
    equation = step.equation
    name = equation.primitive.name
    if step.function is not None:
        return step.function(operands, part)
    is_same_mesh = jax_internals.mesh_of(equation) == jax.sharding.get_abstract_mesh()
    if is_same_mesh and not step.is_divided and not step.is_half:
        return bind(equation, operands)
    if step.bodies:
        has_rules = len(step.bodies) > 1 or name in ("cond", "remat2", "scan")
        return (WITH_BODIES[name] if has_rules else _call)(step, operands, part)
    if step.draws_rows:
        return [_draw(step, operands, part)]
    if name == "reshard" and not part.keeps_own_mesh:
        return operands
    if name == "sharding_constraint":
        return [_constrained(equation, operands[0])]

    forms = Forms(step.operands, step.results)  # type: ignore[arg-type]
    parameters = parameters_of_part(equation, forms, part.size, part.count)
    for key in {"sharding", "out_sharding"} & parameters.keys():
        if not (part.keeps_own_mesh and _is_explicit(parameters[key])):
            parameters[key] = None  # it names only the mesh of the first trace
    return bind(equation, operands, parameters)


def _is_explicit(sharding: object) -> bool:
    return isinstance(sharding, jax.NamedSharding) and bool(sharding.mesh.explicit_axes)


def _constrained(equation: JaxprEqn, array: jax.Array) -> jax.Array:
    """Repeats a constraint, without the axes that are manual here or do not divide a part."""
    mesh = jax.sharding.get_abstract_mesh()

    def entry_for(entry: str | tuple[str, ...] | None, size: int, whole: int) -> object:
        if entry is jax.P.UNCONSTRAINED:
            return entry
        axes = tuple(axis for axis in axes_of_dimension(entry) if axis not in mesh.manual_axes)
        divides = size == whole or size % math.prod(mesh.shape[axis] for axis in axes) == 0
        return axes if axes and divides else None

    spec = getattr(equation.params["sharding"], "spec", None)
    if spec is None:
        return array
    entries = map(entry_for, spec, jnp.shape(array), shape(equation.invars[0]))
    return jax.lax.with_sharding_constraint(array, jax.P(*entries))


def _draw(step: Step, operands: Arrays, part: Part) -> jax.Array:
    """Returns the random numbers that the part's rows have in the whole array."""
    equation = step.equation
    [split] = step.results
    assert isinstance(split, Split) and part.rows is not None
    whole = shape(equation.outvars[0])
    if equation.primitive.name == "random_gamma":
        key, concentration = operands
        own = rows_first(concentration, split, part.size)
        padded = jnp.ones((part.count, *own.shape[1:]), own.dtype).at[part.rows].set(own)
        padded = rows_in_place(padded, split, whole, part.count)
        [samples] = bind(equation, [key, padded])
        return _taken(samples, step.writes[0], part)

    [keys] = operands
    sizes, axis = unfolded(whole, split, part.count)
    width = equation.params.get("bit_width")
    drawn = drawn_rows(keys, sizes[keys.ndim :], axis - keys.ndim, part.rows, width)
    return drawn.reshape(shape_of_part(whole, split, part.size, part.count))


# Equations with bodies ----------------------------------------------------------------------------


def _call(step: Step, operands: Arrays, part: Part) -> Arrays:
    [body] = step.bodies
    if step.equation.primitive.name != "jit":
        return run(body, operands, part)
    if part.size not in body.compiled:
        function = _with_rows_last(body, body.needs_rows, replace(part, rows=None))
        function.__name__ = step.equation.params["name"]
        named = jax_internals.named_like(function, step.equation.params["jaxpr"])
        body.compiled[part.size] = jax.jit(named)
    return body.compiled[part.size](*operands, *([part.rows] if body.needs_rows else []))


def _with_rows_last(body: Program, takes_rows: bool, part: Part) -> Callable[..., Arrays]:
    """Returns `body` as a function without a closure, which JAX may trace after this trace."""

    def function(*operands: jax.Array) -> Arrays:
        own = replace(part, rows=operands[-1] if takes_rows else None)
        return run(body, operands[: len(body.inputs)], own)

    return function


def _checkpoint(step: Step, operands: Arrays, part: Part) -> Arrays:
    options = step.equation.params
    function = jax.checkpoint(
        lambda *inputs: run(step.bodies[0], inputs, part),
        prevent_cse=bool(np.any(options["prevent_cse"])),
        policy=options["policy"],
    )
    return function(*operands)


def _scan(step: Step, operands: Arrays, part: Part) -> Arrays:
    assert step.loop is not None
    first_stack = step.loop.fixed + step.loop.carried
    fixed = operands[: step.loop.fixed]
    start = operands[step.loop.fixed : first_stack]
    stacks = operands[first_stack:]

    def iteration(carry: Arrays, rows: Arrays) -> tuple[Arrays, Arrays]:
        results = run(step.bodies[0], [*fixed, *carry, *rows], part)
        return results[: len(start)], results[len(start) :]

    options = step.equation.params
    carry, stacked = jax.lax.scan(
        iteration,
        start,
        stacks,
        length=None if stacks else options["length"],
        reverse=options["reverse"],
        unroll=options["unroll"],
    )
    return [*carry, *stacked]


def _control_flow(step: Step, operands: Arrays, part: Part) -> Arrays:
    def run_body(body: Program, *inputs: jax.Array) -> Arrays:
        return run(body, inputs, part)

    return around(step.equation, [partial(run_body, body) for body in step.bodies], operands)


def _custom_jvp(step: Step, operands: Arrays, part: Part) -> Arrays:
    equation = step.equation
    takes_rows = any(body.needs_rows for body in step.bodies)
    call, rule = (_with_rows_last(body, takes_rows, part) for body in step.bodies)
    count = len(operands)

    def derivative(primals: Arrays, tangents: Arrays) -> tuple[Arrays, list[object]]:
        varying = compress(tangents, differentiable(equation))
        outputs = rule(*primals[:count], *varying, *primals[count:])
        results = outputs[: len(equation.outvars)]
        of_floats = iter(outputs[len(results) :])
        return results, [
            next(of_floats) if is_float(atom) else np.zeros(jnp.shape(result), jax.dtypes.float0)
            for atom, result in zip(equation.outvars, results, strict=True)
        ]

    function = jax.custom_jvp(jax_internals.named_like(call, equation.params["call_jaxpr"]))
    function.defjvp(derivative)  # type: ignore[arg-type]
    return function(*operands, *([part.rows] if takes_rows else []))


def _custom_vjp(step: Step, operands: Arrays, part: Part) -> Arrays:
    equation = step.equation
    takes_rows = any(body.needs_rows for body in step.bodies)
    call, there, back = (_with_rows_last(body, takes_rows, part) for body in step.bodies)
    flags = differentiable(equation)
    floats = [*map(is_float, equation.outvars)]

    def forward(*inputs: jax.Array) -> tuple[Arrays, tuple[Arrays, Arrays]]:
        outputs = there(*inputs)
        return outputs[: len(floats)], (outputs[len(floats) :], [*inputs[len(flags) :]])

    def backward(saved: tuple[Arrays, Arrays], cotangents: Arrays) -> tuple[jax.Array | None, ...]:
        residuals, rows = saved
        gradients = iter(back(*residuals, *compress(cotangents, floats), *rows))
        return (*(next(gradients) if flag else None for flag in flags), *[None] * len(rows))

    function = jax.custom_vjp(jax_internals.named_like(call, equation.params["call_jaxpr"]))
    function.defvjp(forward, backward)
    return function(*operands, *([part.rows] if takes_rows else []))


WITH_BODIES: dict[str, Callable[[Step, Arrays, Part], Arrays]] = {
    "cond": _control_flow,
    "custom_jvp_call": _custom_jvp,
    "custom_vjp_call": _custom_vjp,
    "remat2": _checkpoint,
    "scan": _scan,
    "while": _control_flow,
}
