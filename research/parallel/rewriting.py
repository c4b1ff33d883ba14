"""Reads, replaces or removes single operations of a traced program, also in its loops and calls."""

import operator
import os
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from functools import partial
from itertools import compress, takewhile
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import (
    ClosedJaxpr,
    Jaxpr,
    JaxprEqn,
    Literal,
    Var,
    jaxpr_as_fun,
    jaxprs_in_params,
)
from jax.interpreters.partial_eval import dce_jaxpr
from jax.sharding import AbstractMesh, use_abstract_mesh

from research.errors import user_place
from research.hosts.system import jax_internals
from research.parallel.surroundings import AROUND

JAX = jax.__path__[0] + os.sep
PACKAGE = os.path.dirname(os.path.dirname(__file__)) + os.sep
CALLS = ("jit", "remat2", "closed_call")
CUSTOM = ("custom_jvp_call", "custom_vjp_call")
LINEAR = {
    *("add", "add_any", "sub", "neg", "reduce_sum", "stop_gradient", "sharding_constraint"),
    *("reshape", "squeeze", "broadcast_in_dim", "transpose", "slice", "concatenate", "stack"),
}
Nesting = tuple[tuple[Jaxpr, JaxprEqn], ...]
"""The programs around an operation, outermost first, each with the equation that leads to it."""
Rewrite = Callable[[JaxprEqn, Nesting], list[JaxprEqn] | None]
"""`rewrite(equation, nesting)` returns the equations that replace one, or None."""


class Note(NamedTuple):
    """A report that a rewrite has replaced a pattern, or why it has left the pattern as it is."""

    text: str
    place: str | None
    """The user's file and line."""
    is_replaced: bool


def call_rewritten(function: Callable[[], Any], *rewrites: Rewrite, axes: Any = None) -> Any:
    """Returns `function()`, computed by its program after these `rewrites`, in their order. They
    have to remove any collectives over the further `axes`, which are pairs of name and size."""
    if not rewrites:
        return function()
    traced, shapes = jax.make_jaxpr(function, return_shape=True, axis_env=axes)()
    for rewrite in rewrites:
        traced = _rewritten(traced, rewrite, ())
    return jax.tree.unflatten(jax.tree.structure(shapes), jaxpr_as_fun(traced)())


def with_rewrites(
    function: Callable[[], Any], parameters: Any, rewrites: Sequence[Rewrite], notes: list[Note]
) -> Callable[[], Any]:
    """Returns `function` after these `rewrites`.

    The `parameters` that it closes over are the inputs of the program that the rewrites see.
    """
    if not rewrites:
        return function
    as_traced, shapes = jax.make_jaxpr(function, return_shape=True)()
    traced = without_closures(as_traced)
    values = dict(zip(traced.jaxpr.constvars, traced.consts, strict=True))
    known = set(map(id, jax.tree.leaves(parameters)))
    inputs = {each: values.pop(each) for each in [*values] if id(values[each]) in known}
    jaxpr = traced.jaxpr.replace(constvars=[*values], invars=[*inputs])
    program = written = ClosedJaxpr(jaxpr, [*values.values()])
    for rewrite in rewrites:
        program = _rewritten(program, rewrite, ())
    if program is written and traced is not as_traced:
        return function  # with the user's own rules
    for equation in _closed_derivatives(jaxpr):
        text = "nothing is rewritten, because a custom derivative closes over a traced array"
        notes[:] = notes if program is written else [Note(text, place_of(equation), False)]
        return function
    run = partial(jaxpr_as_fun(program), *inputs.values())
    return lambda: jax.tree.unflatten(jax.tree.structure(shapes), run())


def rewritten_program(program: ClosedJaxpr, rewrite: Rewrite) -> ClosedJaxpr:
    """Returns a program after one `rewrite`, which also gets the equations of loops and calls."""
    return _rewritten(program, rewrite, ())


def without_closures(program: Any) -> Any:
    """Returns a freshly traced program, whose custom derivatives get the traced arrays that their
    rules close over as operands. JAX calls a rule only later, when these tracers are dead."""
    return _rewritten(program, _with_closure, ())


def _with_closure(equation: Any, nesting: Nesting) -> list[Any] | None:
    if equation.primitive.name not in CUSTOM or is_from(
        call := equation.params["call_jaxpr"], JAX, PACKAGE
    ):
        return None
    if (rule := derivative_of(equation)) is None:
        return None
    program, atoms = nesting[-1][0], [*map(jax_internals.variable_of, rule.consts)]
    earlier = takewhile(lambda each: each is not nesting[-1][1], program.eqns)
    known = {*program.constvars, *program.invars, *(v for each in earlier for v in each.outvars)}
    closed = {n: x for n, x in enumerate(atoms) if isinstance(x, Literal) or x in known}
    if not closed:
        return None
    size, fixed = len(equation.invars), equation.params.get("num_consts", 0)
    constants = [None if n in closed else value for n, value in enumerate(rule.consts)]

    def backward(inputs: Any, cotangents: Any) -> tuple[Any, ...]:
        values = dict(enumerate(constants)) | dict(zip(closed, inputs[size:], strict=True))
        given = dict(zip(rule.jaxpr.constvars, values.values(), strict=True))
        run = as_function(rule, rule.eqns, rule.jaxpr.invars, rule.jaxpr.outvars, given)
        found = iter(run(*inputs[:size], *compress(cotangents, map(is_float, equation.outvars))))
        own = (next(found) if is_float(each) else None for each in equation.invars[fixed:])
        return (*[None] * fixed, *own, *[None] * len(closed))

    function = jax.custom_vjp(lambda *inputs: jaxpr_as_fun(call)(*inputs[:size]))
    function.defvjp(lambda *inputs: (function(*inputs), inputs), backward)
    [new] = inlined(equation, function, [*equation.invars, *closed.values()], equation.outvars)
    # The user's own program tells all later passes that the rule is theirs.
    inputs = [*call.jaxpr.invars, *(Var(each.aval) for each in closed.values())]
    own = ClosedJaxpr(call.jaxpr.replace(invars=inputs), call.consts)
    return [new.replace(params={**new.params, "call_jaxpr": own})]


def _closed_derivatives(jaxpr: Any) -> Iterator[Any]:
    """Yields the custom derivatives that JAX cannot compute after their trace has ended."""
    for equation in jaxpr.eqns:
        if equation.primitive.name not in CUSTOM:
            for body in jaxprs_in_params(equation.params):
                yield from _closed_derivatives(body)
        elif not is_from(equation.params["call_jaxpr"], JAX, PACKAGE):
            traced = derivative_of(equation)
            if traced is None or any(isinstance(x, jax.core.Tracer) for x in traced.consts):
                yield equation


def is_from(program: Any, *folders: str) -> bool:
    """Returns whether the function of a traced program is defined in one of these `folders`."""
    source = getattr(program, "jaxpr", program).debug_info.func_src_info or ""
    return any(folder in source for folder in folders)


def inlined(
    equation: Any, function: Callable[..., Any], inputs: Sequence[Any], outputs: Sequence[Any] = ()
) -> list[Any]:
    """Returns the equations of `outputs = function(*inputs)`, with the scopes and the source line
    of `equation`. Without `outputs`, the results are new variables."""
    with jax_internals.context_of(equation):
        jaxpr = jax.make_jaxpr(lambda *x: function(*x))(*(each.aval for each in inputs)).jaxpr
    names = dict(zip([*jaxpr.invars, *jaxpr.outvars], [*inputs, *outputs], strict=False))

    def renamed(atoms: Any) -> list[Any]:
        return [names.get(each, each) if isinstance(each, Var) else each for each in atoms]

    source = jax_internals.source_of(equation)
    return [
        e.replace(renamed(e.invars), renamed(e.outvars), source_info=source) for e in jaxpr.eqns
    ]


def as_call(equation: Any, function: Callable[..., Any]) -> Any:
    """Returns an equation that computes the results of `equation` by `function`."""
    with jax_internals.context_of(equation):
        [call] = jax.make_jaxpr(jax.jit(function))(*(each.aval for each in equation.invars)).eqns
    return equation.replace(primitive=call.primitive, params=call.params)


def as_function(
    program: Any, equations: Sequence[Any], inputs: Any, outputs: Any, constants: Any = None
) -> Callable[..., Any]:
    """Returns some `equations` as a function, with these `constants` (None: the program's)."""
    jaxpr = getattr(program, "jaxpr", program)
    if constants is None:
        constants = dict(zip(jaxpr.constvars, program.consts, strict=True))
    part = jaxpr.replace(
        constvars=[],
        invars=[*constants, *inputs],
        outvars=[*outputs],
        eqns=[*equations],
        effects=frozenset(effect for each in equations for effect in each.effects),
    )
    return partial(jaxpr_as_fun(ClosedJaxpr(part, [])), *constants.values())


def equations_of(jaxpr: Any) -> Iterator[Any]:
    """Yields the equations of a traced program, with those of its loops and calls."""
    for equation in jaxpr.eqns:
        yield equation
        for value in jax.tree.leaves(equation.params):
            if hasattr(value, "eqns"):
                yield from equations_of(value)


def pruned(jaxpr: Any, outputs: Sequence[bool] | None = None, **options: Any) -> tuple[Any, Any]:
    """Returns the part of `jaxpr` that these `outputs` need (None: all), and the inputs it uses."""
    needed = [True] * len(jaxpr.outvars) if outputs is None else list(outputs)
    with use_abstract_mesh(AbstractMesh((), ())):  # a `shard_map` in it may have other devices
        return dce_jaxpr(jaxpr, needed, **options)


def needed_for(equations: Sequence[Any], outputs: Sequence[Any]) -> list[Any]:
    """Returns the `equations` on which the `outputs` depend. Unlike `pruned`, it drops effects."""
    needed, kept = {each for each in outputs if isinstance(each, Var)}, []
    for equation in reversed(equations):
        if not needed.isdisjoint(equation.outvars):
            needed.update(each for each in equation.invars if isinstance(each, Var))
            kept.append(equation)
    return kept[::-1]


def connected(equations: Sequence[Any], given: Iterable[Any], backward: bool = False) -> set[Var]:
    """Returns the floats that a derivative leads to from the `given` ones, or a gradient."""
    reached, order = {v for v in given if isinstance(v, Var) and is_float(v)}, -1 if backward else 1
    for each in equations[::order]:
        sources, targets = (each.invars, each.outvars)[::order]
        flags = [isinstance(v, Var) and v in reached for v in sources]
        if not any(flags) or each.primitive.name == "stop_gradient":
            continue
        if each.primitive.name in CALLS:
            [body] = jaxprs_in_params(each.params)
            inputs, outputs = (body.invars, body.outvars)[::order]
            inner = connected(body.eqns, compress(inputs, flags), backward)
            targets = compress(targets, (isinstance(v, Var) and v in inner for v in outputs))
        reached.update(v for v in targets if isinstance(v, Var) and is_float(v))
    return reached


def is_linear(equation: Any, terms: set[Var], zeros: Container[Var] = ()) -> bool:
    """Returns whether `equation` is linear in the `terms`, so that they can be added afterwards."""
    name, flags = equation.primitive.name, [each in terms for each in equation.invars]
    if name in ("mul", "div"):
        return flags == [True, False] or (name == "mul" and flags == [False, True])
    if name == "convert_element_type":
        return is_float(equation.outvars[0])
    return name in LINEAR and all(each in terms or each in zeros for each in equation.invars)


def scan_inputs(scan: Any, inputs: Sequence[Any]) -> tuple[Any, Any, Any]:
    """Returns the `inputs` of a scan in three parts: constants, the first carry, and stacks."""
    body = scan.params["jaxpr"]
    whole, carried = (
        sum(a.aval.ndim == b.ndim for a, b in zip(*pair, strict=True))
        for pair in ((scan.invars, body.in_avals), (scan.outvars, body.out_avals))
    )
    return inputs[: whole - carried], inputs[whole - carried : whole], inputs[whole:]


def place_of(equation: Any) -> str | None:
    """Returns the user's file and line that have traced `equation`."""
    frames = jax_internals.frames_of(equation)
    return user_place((frame.file_name, frame.line_num) for frame in frames)


def caller_of(equation: Any) -> str:
    """Returns the file that has called JAX for `equation`, or an empty text."""
    files = (frame.file_name for frame in jax_internals.frames_of(equation))
    return next((file for file in files if not file.startswith(JAX)), "")


def is_custom_gradient(equation: Any) -> bool:
    """Returns whether `equation` is a `custom_vjp` whose gradient need not be linear in its
    cotangent. Those of JAX and of this package are linear."""
    if equation.primitive.name != "custom_vjp_call":
        return False
    return not is_from(equation.params["call_jaxpr"], JAX, PACKAGE)


def has_custom_gradient(equation: Any) -> bool:
    """Returns whether `equation` is or contains such a `custom_vjp`."""
    inner = (each for body in jaxprs_in_params(equation.params) for each in body.eqns)
    return is_custom_gradient(equation) or any(map(has_custom_gradient, inner))


def is_float(variable: Any) -> bool:
    """Returns whether JAX differentiates values of this variable's type."""
    return jnp.issubdtype(variable.aval.dtype, jnp.inexact)


def shape_of(variable: Any) -> jax.ShapeDtypeStruct:
    """Returns the shape, the type and the explicit sharding of a variable."""
    aval = variable.aval
    sharding = aval.sharding if any(aval.sharding.spec) else None
    return jax.ShapeDtypeStruct(aval.shape, aval.dtype, sharding=sharding)


def derivative_of(equation: Any) -> Any:
    """Returns the program from the operands and the cotangents of a custom derivative to the
    gradients. It is None if JAX cannot trace it."""
    inputs, call = [Var(each.aval) for each in equation.invars], equation.params["call_jaxpr"]
    alone = call.jaxpr.replace(
        constvars=[],
        invars=inputs,
        outvars=equation.outvars,
        eqns=[equation.replace(invars=inputs)],
    )
    fixed = equation.params.get("num_consts", 0)

    def derivative(operands: list[Any], cotangents: list[Any]) -> Any:
        def floats(*varying: Any) -> list[Any]:
            results = jaxpr_as_fun(ClosedJaxpr(alone, []))(*operands[:fixed], *varying)
            return [*compress(results, map(is_float, equation.outvars))]

        gradients = jax.vjp(floats, *operands[fixed:])[1](cotangents)
        return [each for each in gradients if each.dtype != jax.dtypes.float0]

    try:
        with jax_internals.context_of(equation):
            cotangents = [*map(shape_of, filter(is_float, equation.outvars))]
            mesh = jax.sharding.get_abstract_mesh()  # in a `shard_map`, it may have collectives
            visible = (axis for axis in mesh.manual_axes if axis not in AROUND.now.unbound_axes)
            axes = [(axis, mesh.shape[axis]) for axis in visible]
            return jax.make_jaxpr(derivative, axis_env=axes)([*map(shape_of, inputs)], cotangents)
    except Exception:
        return None


def _rewritten(program: Any, rewrite: Rewrite, outer: Nesting) -> Any:
    if type(program) is tuple:  # the branches of a condition
        return tuple(_rewritten(branch, rewrite, outer) for branch in program)
    if isinstance(program, ClosedJaxpr) and program.jaxpr is not program:
        inner = _rewritten(program.jaxpr, rewrite, outer)
        return program if inner is program.jaxpr else program.replace(jaxpr=inner)
    if not isinstance(program, Jaxpr):
        return program
    equations, is_changed = list[Any](), False
    for equation in program.eqns:
        nesting = (*outer, (program, equation))
        params = {name: _rewritten(x, rewrite, nesting) for name, x in equation.params.items()}
        is_new = any(map(operator.is_not, *map(jax.tree.leaves, (params, dict(equation.params)))))
        updated = equation.replace(params=params) if is_new else equation
        replacement = rewrite(updated, nesting)
        equations += [updated] if replacement is None else replacement
        is_changed = is_changed or is_new or replacement is not None
    return program.replace(eqns=equations) if is_changed else program
