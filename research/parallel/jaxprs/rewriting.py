"""Reads, replaces or removes single operations of a traced program, also in its loops and calls.

A rewrite gets one equation at a time, and returns the equations that replace it. For example:

    b = exp a              b = exp a
    c = square b     ->    c = mul b b
    d = neg c              d = neg c

`call_rewritten` and `with_rewrites` apply rewrites to a function. `inlined` and `as_call` build the
new equations from a Python function. `graph.py` says what depends on what.
"""

import operator
import os
from collections.abc import Callable, Container, Hashable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import compress
from typing import NamedTuple, cast

import jax
import jax.numpy as jnp
from jax.core import ShapedArray
from jax.extend.core import (
    Jaxpr,
    JaxprEqn,
    Literal,
    Var,
    jaxpr_as_fun,
    jaxprs_in_params,
)
from jax.interpreters.partial_eval import dce_jaxpr
from jax.sharding import AbstractMesh, use_abstract_mesh

from research.base import Tree, paths
from research.errors import user_place
from research.hosts.group.log import warn_of_cost
from research.hosts.system import jax_internals
from research.parallel.jaxprs.primitives import CUSTOM, LINEAR
from research.parallel.jaxprs.surroundings import AROUND
from research.parallel.jaxprs.tracing import make_jaxpr

JAX = jax.__path__[0] + os.sep
"""The folder of JAX's source files."""
SOFTMAX = f"_softmax at {JAX}"
"""The source of the custom derivative of `jax.nn.softmax`."""
PACKAGE = str(paths.PACKAGE) + os.sep
"""The folder of this package's source files."""

Atom = Var | Literal
Arrays = list[jax.Array]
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


class CostlyNote(Note):
    """The note of a pattern that is so slow without its kernel that the user must hear of it."""

    warning: str = ""
    """The cause and the remedy, if the pattern has no such kernel."""


def warnings_of(notes: Sequence[Note]) -> list[str]:
    """Returns the different warnings of some `notes`."""
    warnings = (note.warning for note in notes if isinstance(note, CostlyNote))
    return [*dict.fromkeys(filter(None, warnings))]


# Applying rewrites


def call_rewritten(
    function: Callable[[], Tree],
    *rewrites: Rewrite,
    axes: Sequence[tuple[str, int]] | None = None,
    finish: Callable[[Jaxpr], Jaxpr] | None = None,
) -> Tree:
    """Returns `function()`, computed by its program after these `rewrites`, in their order.

    The rewrites have to remove any collectives over the further `axes`: pairs of name and size.
    A pass over the whole program may `finish` it.
    """
    if not rewrites and finish is None:
        return function()
    program, shapes = make_jaxpr(function, return_shape=True, axis_env=axes)()
    for rewrite in rewrites:
        program = rewritten_program(program, rewrite)
    if finish is not None:
        program = finish(program)
    return jax.tree.unflatten(jax.tree.structure(shapes), jaxpr_as_fun(program)())


def with_rewrites(
    function: Callable[[], Tree],
    parameters: Tree,
    rewrites: Sequence[Rewrite],
    notes: list[Note],
    finish: Callable[[Jaxpr], Jaxpr] | None = None,
) -> Callable[[], Tree]:
    """Returns `function` after these `rewrites`, and after a pass that may `finish` their program.

    The `parameters` that it closes over are the inputs of the program that the rewrites see.
    """
    if not rewrites and finish is None:
        return function
    traced, shapes = make_jaxpr(function, return_shape=True)()
    self_contained = without_closures(traced)
    original, inputs = _with_parameters_as_inputs(self_contained, parameters)
    program = original
    for rewrite in rewrites:
        program = rewritten_program(program, rewrite)
    if finish is not None:
        program = finish(program)

    is_changed = program is not original
    had_closures = self_contained is not traced
    if had_closures and not is_changed:
        return function  # which keeps the user's own rules of differentiation
    obstacle = next(closed_derivatives(original), None)
    if obstacle is not None and is_changed:
        # The notes so far report replacements that will not run.
        notes[:] = [_note_of_closure(obstacle, notes)]
    for warning in warnings_of(notes):
        warn_of_cost(warning)
    if obstacle is not None:
        return function
    run = partial(jaxpr_as_fun(program), *inputs)
    return lambda: jax.tree.unflatten(jax.tree.structure(shapes), run())


def _note_of_closure(derivative: JaxprEqn, lost: list[Note]) -> Note:
    """Returns the note that takes the place of the `lost` ones."""
    cause = "a custom derivative closes over a traced array"
    place = place_of(derivative)
    note = CostlyNote(f"nothing is rewritten, because {cause}", place, is_replaced=False)
    if any(isinstance(each, CostlyNote) for each in lost):
        note.warning = (
            f"the model gets no fused kernel, because {cause} at {place or 'a library'}: pass that "
            "array as an argument"
        )
    return note


def _with_parameters_as_inputs(program: Jaxpr, parameters: Tree) -> tuple[Jaxpr, list[jax.Array]]:
    """Returns a program that takes its constant `parameters` as inputs, and the values of these."""
    parameter_ids = set(map(id, jax.tree.leaves(parameters)))
    inputs = {}
    constants = {}
    for variable, value in zip(program.constvars, program.consts, strict=True):
        if id(value) in parameter_ids:
            inputs[variable] = value
        else:
            constants[variable] = value
    jaxpr = program.replace(constvars=[*constants], invars=[*inputs])
    return jaxpr.with_consts([*constants.values()]), [*inputs.values()]


def rewritten_program(program: Jaxpr, rewrite: Rewrite) -> Jaxpr:
    """Returns a program after one `rewrite`, which also gets the equations of loops and calls.

    It returns the same object if the rewrite replaces nothing.
    """
    return _rewritten(program, rewrite, ())


def _rewritten(program: Jaxpr, rewrite: Rewrite, outer: Nesting) -> Jaxpr:
    equations: list[JaxprEqn] = []
    is_changed = False
    for equation in program.eqns:
        nesting = (*outer, (program, equation))
        updated = with_bodies(equation, partial(_rewritten, rewrite=rewrite, outer=nesting))
        replacement = rewrite(updated, nesting)
        equations += [updated] if replacement is None else replacement
        if updated is not equation or replacement is not None:
            is_changed = True
    return program.replace(eqns=equations) if is_changed else program


def with_bodies(equation: JaxprEqn, change: Callable[[Jaxpr], Jaxpr]) -> JaxprEqn:
    """Returns a loop, a call or a condition with `change(body)` for each of its bodies.

    It returns the same object if no body changes.
    """
    changed = {}
    for name, value in equation.params.items():
        has_branches = type(value) is tuple
        bodies = value if has_branches else (value,)
        if not (bodies and isinstance(bodies[0], Jaxpr)):  # most parameters are sizes or axes
            continue
        new = tuple(map(change, bodies))
        if any(map(operator.is_not, new, bodies)):
            changed[name] = new if has_branches else new[0]
    return equation.replace(params={**equation.params, **changed}) if changed else equation


# Custom derivatives


def without_closures(program: Jaxpr) -> Jaxpr:
    """Returns a freshly traced program in which no custom derivative closes over a traced array.

    JAX calls a rule only later, when these tracers are dead. So they become operands:

        s = exp t                               s = exp t
        y = f x     # its rule reads s    ->    y = f x s
    """
    return rewritten_program(program, _closure_as_operands)


def _closure_as_operands(equation: JaxprEqn, nesting: Nesting) -> list[JaxprEqn] | None:
    """Replaces a user's custom derivative with one that takes its closure as further operands."""
    if equation.primitive.name not in CUSTOM or not _is_of_user(equation):
        return None
    derivative = derivative_of(equation)
    if derivative is None:
        return None
    closure = _closure_of(derivative, *nesting[-1])
    if not closure:
        return None

    function = _taking_closure(equation, derivative, closure)
    operands = [*equation.invars, *closure.values()]
    [replacement] = inlined(equation, function, operands, equation.outvars)
    # The user's own program tells all later passes that the rule is theirs.
    call = equation.params["call_jaxpr"]
    inputs = [*call.invars, *(Var(atom.aval) for atom in closure.values())]
    body = call.replace(invars=inputs).with_consts(call.consts)
    return [replacement.replace(params={**replacement.params, "call_jaxpr": body})]


def _closure_of(derivative: Jaxpr, program: Jaxpr, equation: JaxprEqn) -> dict[int, Atom]:
    """Returns the constants of a `derivative` that `program` knows before `equation`, by number."""
    defined = {*program.constvars, *program.invars}
    for earlier in program.eqns:
        if earlier is equation:
            break
        defined.update(earlier.outvars)
    atoms = map(jax_internals.variable_of, derivative.consts)
    return {
        number: atom
        for number, atom in enumerate(atoms)
        if isinstance(atom, Literal) or atom in defined
    }


def _taking_closure(
    equation: JaxprEqn, derivative: Jaxpr, closure: Mapping[int, Atom]
) -> Callable[..., Tree]:
    """Returns the function of `equation` as a `custom_vjp` of its operands and its `closure`."""
    call = equation.params["call_jaxpr"]
    num_operands = len(equation.invars)

    def backward(inputs: Sequence[jax.Array], cotangents: Sequence[jax.Array]) -> Tree:
        values = list(derivative.consts)
        for number, value in zip(closure, inputs[num_operands:], strict=True):
            values[number] = value
        constants = dict(zip(derivative.constvars, values, strict=True))
        run = as_function(
            derivative, derivative.eqns, derivative.invars, derivative.outvars, constants
        )
        float_cotangents = compress(cotangents, map(is_float, equation.outvars))
        float_gradients = iter(run(*inputs[:num_operands], *float_cotangents))
        gradients = [next(float_gradients) if flag else None for flag in differentiable(equation)]
        return (*gradients, *[None] * len(closure))

    function = jax.custom_vjp(lambda *inputs: jaxpr_as_fun(call)(*inputs[:num_operands]))
    function.defvjp(lambda *inputs: (function(*inputs), inputs), backward)
    return function


def closed_derivatives(jaxpr: Jaxpr) -> Iterator[JaxprEqn]:
    """Yields the custom derivatives that JAX cannot compute after their trace has ended."""
    for equation in jaxpr.eqns:
        if equation.primitive.name not in CUSTOM:
            for body in jaxprs_in_params(equation.params):
                yield from closed_derivatives(body)
        elif _is_of_user(equation):
            derivative = derivative_of(equation)
            if derivative is None or _closes_over_tracer(derivative):
                yield equation


def _closes_over_tracer(program: Jaxpr) -> bool:
    return any(isinstance(constant, jax.core.Tracer) for constant in program.consts)


def _is_of_user(custom_call: JaxprEqn) -> bool:
    return not is_from(custom_call.params["call_jaxpr"], JAX, PACKAGE)


def derivative_of(equation: JaxprEqn) -> Jaxpr | None:
    """Returns the program from the operands and the cotangents of a custom derivative to the
    gradients. It is None if JAX cannot trace it."""

    def derivative(operands: Arrays, cotangents: Arrays) -> Arrays:
        _, pullback, _ = jax.vjp(*of_floats(equation, operands), has_aux=True)
        [gradients] = pullback(cotangents)
        return gradients

    def trace() -> Jaxpr:
        cotangents = [shape_of(result) for result in equation.outvars if is_float(result)]
        make_program = make_jaxpr(derivative, axis_env=_axes_of_collectives())
        return make_program([*map(shape_of, equation.invars)], cotangents)

    return traced_rule(equation, trace)


def differentiable(equation: JaxprEqn) -> list[bool]:
    """Returns whether a custom derivative is one by each operand. The first ones are constants."""
    fixed = equation.params.get("num_consts", 0)
    return [number >= fixed and is_float(atom) for number, atom in enumerate(equation.invars)]


def of_floats(
    equation: JaxprEqn, operands: Sequence[jax.Array]
) -> tuple[Callable[[Arrays], tuple[Arrays, Arrays]], Arrays]:
    """Returns the equation as a function of its differentiable operands, and their values. The
    function returns the results that are floats, and then all results."""
    # New variables, because an operand may be a literal or may occur twice.
    inputs = [Var(atom.aval) for atom in equation.invars]
    outputs = [Var(result.aval) for result in equation.outvars]
    alone = [equation.replace(invars=[*inputs], outvars=outputs)]
    call = as_function(equation.params["call_jaxpr"], alone, inputs, outputs, {})
    flags = differentiable(equation)

    def function(varying: Arrays) -> tuple[Arrays, Arrays]:
        remaining = iter(varying)
        pairs = zip(operands, flags, strict=True)
        results = call(*(next(remaining) if flag else operand for operand, flag in pairs))
        return [*compress(results, map(is_float, outputs))], [*results]

    return function, [*compress(operands, flags)]


_FAILED_RULES: set[Hashable] = set()


def traced_rule[Traced](equation: JaxprEqn, trace: Callable[[], Traced]) -> Traced | None:
    """Returns `trace()`, which differentiates a custom derivative by all its floats, or None if
    its rule fails. That of Diffrax does, since it refuses a derivative by some operands.

    A `custom_vjp` has one record of its residuals, which a failed trace empties. JAX refills it
    only at the first derivative by the true operands. So no such failure may be repeated.
    """
    source = equation.params["call_jaxpr"].debug_info.func_src_info
    rule = source, *(_type_of(operand).shape for operand in equation.invars)
    if rule in _FAILED_RULES:
        return None
    try:
        with jax_internals.context_of(equation):
            return trace()
    except Exception:  # a user's rule may raise anything, and may never be needed
        if equation.primitive.name == "custom_vjp_call" and equation.params["symbolic_zeros"]:
            _FAILED_RULES.add(rule)
        return None


def _axes_of_collectives() -> list[tuple[str, int]]:
    """Returns the names and sizes of the axes that a rule inside a `shard_map` may use."""
    mesh = jax.sharding.get_abstract_mesh()
    return [
        (axis, mesh.shape[axis]) for axis in mesh.manual_axes if axis not in AROUND.now.unbound_axes
    ]


def is_custom_gradient(equation: JaxprEqn) -> bool:
    """Returns whether `equation` is a `custom_vjp` whose gradient need not be linear in its
    cotangent. Those of JAX and of this package are linear."""
    return equation.primitive.name == "custom_vjp_call" and _is_of_user(equation)


def has_custom_gradient(equation: JaxprEqn) -> bool:
    """Returns whether `equation` is or contains such a `custom_vjp`."""
    if is_custom_gradient(equation):
        return True
    bodies = jaxprs_in_params(equation.params)
    return any(has_custom_gradient(inner) for body in bodies for inner in body.eqns)


# Between functions and equations


def inlined(
    equation: JaxprEqn,
    function: Callable[..., Tree],
    inputs: Sequence[Atom],
    outputs: Sequence[Atom] = (),
) -> list[JaxprEqn]:
    """Returns the equations of `outputs = function(*inputs)`, with the scopes and the source line
    of `equation`. Without `outputs`, the results are new variables."""
    with jax_internals.context_of(equation):
        # JAX caches traces by function, although its closure may have changed.
        trace = make_jaxpr(lambda *x: function(*x))
        jaxpr = trace(*(atom.aval for atom in inputs)).jaxpr
    source = jax_internals.source_of(equation)
    return [inner.replace(source_info=source) for inner in copied(jaxpr, inputs, outputs)]


def copied(program: Jaxpr, inputs: Sequence[Atom], outputs: Sequence[Atom]) -> Iterator[JaxprEqn]:
    """Yields the equations of `outputs = program(*inputs)`. All other results are new variables."""
    names = dict(zip([*program.invars, *program.outvars], [*inputs, *outputs], strict=False))
    for equation in program.eqns:
        operands = [names.get(x, x) if isinstance(x, Var) else x for x in equation.invars]
        results = [names.setdefault(result, Var(result.aval)) for result in equation.outvars]
        yield equation.replace(operands, cast(list[Var], results))


def as_call(equation: JaxprEqn, function: Callable[..., Tree]) -> JaxprEqn:
    """Returns an equation that computes the results of `equation` by `function`."""
    with jax_internals.context_of(equation):
        trace = make_jaxpr(jax.jit(function))
        [call] = trace(*(operand.aval for operand in equation.invars)).eqns
    return equation.replace(primitive=call.primitive, params=call.params)


def as_function(
    program: Jaxpr,
    equations: Sequence[JaxprEqn],
    inputs: Iterable[Atom],
    outputs: Iterable[Atom],
    constants: Mapping[Var, Tree] | None = None,
) -> Callable[..., Tree]:
    """Returns some `equations` as a function, with these `constants` (None: the program's)."""
    if constants is None:
        constants = dict(zip(program.constvars, program.consts, strict=True))
    part = program.replace(
        constvars=[],
        invars=[*constants, *inputs],
        outvars=[*outputs],
        eqns=[*equations],
        effects=frozenset(effect for equation in equations for effect in equation.effects),
    )
    return partial(jaxpr_as_fun(part), *constants.values())


# Whole programs


def equations_of(jaxpr: Jaxpr) -> Iterator[JaxprEqn]:
    """Yields the equations of a traced program, with those of its loops and calls."""
    return with_nested(jaxpr.eqns)


def with_nested(equations: Iterable[JaxprEqn]) -> Iterator[JaxprEqn]:
    """Yields some `equations`, with those of their loops and calls."""
    for equation in equations:
        yield equation
        for value in jax.tree.leaves(equation.params):
            if hasattr(value, "eqns"):
                yield from with_nested(value.eqns)


def pruned(
    jaxpr: Jaxpr, outputs: Sequence[bool] | None = None, **options: bool | Sequence[bool]
) -> tuple[Jaxpr, list[bool]]:
    """Returns the part of `jaxpr` that these `outputs` need (None: all), and the inputs it uses."""
    needed = [True] * len(jaxpr.outvars) if outputs is None else list(outputs)
    with use_abstract_mesh(AbstractMesh((), ())):  # a `shard_map` in it may have other devices
        return dce_jaxpr(jaxpr, needed, **options)


# Single equations and variables


def is_linear(equation: JaxprEqn, terms: set[Var], zeros: Container[Var] = ()) -> bool:
    """Returns whether `equation` is linear in the `terms`, so that they can be added afterwards."""
    name = equation.primitive.name
    is_term = [operand in terms for operand in equation.invars]
    if name == "mul":
        return is_term in ([True, False], [False, True])
    if name == "div":
        return is_term == [True, False]
    if name == "convert_element_type":
        return is_float(equation.outvars[0])
    if name not in LINEAR:
        return False
    # Any other operand would be counted once for each term.
    return all(operand in terms or operand in zeros for operand in equation.invars)


def is_from(program: Jaxpr, *folders: str) -> bool:
    """Returns whether the function of a traced program is defined in one of these `folders`."""
    source = program.debug_info.func_src_info or ""
    return any(folder in source for folder in folders)


def place_of(equation: JaxprEqn) -> str | None:
    """Returns the user's file and line that have traced `equation`."""
    frames = jax_internals.frames_of(equation)
    return user_place((frame.file_name, frame.line_num) for frame in frames)


def caller_of(equation: JaxprEqn) -> str:
    """Returns the file that has called JAX for `equation`, or an empty text."""
    files = (frame.file_name for frame in jax_internals.frames_of(equation))
    return next((file for file in files if not file.startswith(JAX)), "")


def is_float(variable: Atom) -> bool:
    """Returns whether JAX differentiates values of this variable's type."""
    return jnp.issubdtype(_type_of(variable).dtype, jnp.inexact)


def shape_of(variable: Atom) -> jax.ShapeDtypeStruct:
    """Returns the shape, the dtype and the explicit sharding of a variable."""
    aval = _type_of(variable)
    sharding = aval.sharding if any(aval.sharding.spec) else None
    return jax.ShapeDtypeStruct(aval.shape, aval.dtype, sharding=sharding)


def size_of(variable: Atom) -> int:
    """Returns the number of entries of a variable. A token has none."""
    return getattr(variable.aval, "size", 0)


def bytes_of(variable: Atom) -> int:
    """Returns the memory that a variable takes."""
    return size_of(variable) * _type_of(variable).dtype.itemsize


def operation_of(equation: JaxprEqn) -> str:
    """Returns the name of the primitive, or of the function of JAX that `equation` calls."""
    is_of_jax = equation.primitive.name == "jit" and is_from(equation.params["jaxpr"], JAX)
    return equation.params["name"] if is_of_jax else equation.primitive.name


def _type_of(array: Atom) -> ShapedArray:
    return cast(ShapedArray, array.aval)
