"""The side effects that a program may have, if it is cut into parts or runs on a mesh.

A part of a program may run twice, on dummy values, or not at all. So `pure_program` knows only:

    refs of the program's own    They become ordinary values.
    `jax.debug`                  JAX itself may repeat or drop such a call.
    collectives and kernels      Their results are all that they change.

JAX fails to compile a callback where some axes of the mesh are manual, and others are automatic.
`manual_callbacks` makes all axes manual there:

    debug_print x    ->    shard_map over the automatic axes:
                               if this is device 0: debug_print x
"""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr, JaxprEqn, jaxpr_as_fun, jaxprs_in_params

from research.base import Tree
from research.errors import UserError
from research.hosts.system import jax_internals
from research.parallel.jaxprs.primitives import CUSTOM
from research.parallel.jaxprs.rewriting import (
    Nesting,
    as_call,
    place_of,
    with_bodies,
    without_closures,
)
from research.parallel.jaxprs.tracing import make_jaxpr

PRINTS = ("debug_print", "debug_callback")
CALLBACKS = (*PRINTS, "pure_callback", "io_callback")
KERNELS = ("pallas_call", "mpmd_map")
"""Primitives of Pallas. Their refs stay within the kernel."""
REF_ACCESSES = ("get", "swap", "addupdate")


def pure_program(
    function: Callable[..., Tree], *arguments: Tree, allowed: tuple[str, ...] | None = ()
) -> tuple[Jaxpr, Tree]:
    """Returns the traced program of `function` without refs, and the shapes of its result.

    Raises UserError for an unknown effect, unless its primitive is `allowed` (None: all are).
    """
    program, shapes = make_jaxpr(function, return_shape=True)(*arguments)
    for equation in _derivatives_with_refs(program):
        raise UserError(
            "a loop or call of the model gets a ref and has a custom derivative, which a scan "
            "or stage would lose: pass it the ref's value, and return the new one"
        ).at(place_of(equation))
    program = without_refs(without_closures(program))
    for equation in with_effects(program.eqns):
        if allowed is not None and equation.primitive.name not in (*PRINTS, *allowed):
            raise unknown_effect(equation)
    return program, shapes


def without_refs(program: Jaxpr) -> Jaxpr:
    """Returns a program with values in the place of its own refs.

    r = new_ref a
    r[...] += b      ->    c = add a b
    c = r[...]
    """
    return _discharged(program, program.consts) if _creates_refs(program) else program


def checkpoint_without_refs(equation: JaxprEqn, _: Nesting) -> list[JaxprEqn] | None:
    """Returns a `jax.checkpoint` with values in the place of its own refs. Only JAX's new remat can
    differentiate what is written to such a ref, and `make_jaxpr` switches that remat off."""
    if equation.primitive.name != "remat2" or _gets_ref(equation):
        return None
    body = equation.params["jaxpr"]
    if not _creates_refs(body) or any(_derivatives_with_refs(body)):
        return None
    return [_without_inner_refs(equation)]


def _discharged(jaxpr: Jaxpr, constants: Sequence[jax.Array]) -> Jaxpr:
    # If JAX discharged the inner programs, they would lose their custom derivatives.
    equations = [*map(_without_inner_refs, jaxpr.eqns)]
    return jax_internals.discharged(jaxpr.replace(eqns=equations).with_consts(constants))


def _without_inner_refs(equation: JaxprEqn) -> JaxprEqn:
    """Returns a loop or call whose bodies create no refs, unless it gets a ref from outside."""
    has_bodies = bool([*jaxprs_in_params(equation.params)])
    if _gets_ref(equation) or not has_bodies:
        return equation
    effects = {*equation.effects} - {jax_internals.effect_of_new_refs()}
    return with_bodies(equation, without_refs).replace(effects=effects)


def _creates_refs(program: Jaxpr) -> bool:
    return jax_internals.effect_of_new_refs() in program.effects


def _gets_ref(equation: JaxprEqn) -> bool:
    return any(isinstance(operand.aval, jax.ref.AbstractRef) for operand in equation.invars)


def _derivatives_with_refs(program: Jaxpr, gets_ref: bool = False) -> Iterator[JaxprEqn]:
    """Yields the custom derivatives in loops and calls that get a ref. They need that ref."""
    if not (gets_ref or _creates_refs(program)):
        return
    for equation in program.eqns:
        if equation.primitive.name in KERNELS:
            continue
        has_ref = gets_ref or _gets_ref(equation)
        if has_ref and equation.primitive.name in CUSTOM:
            yield equation
        for body in jaxprs_in_params(equation.params):
            yield from _derivatives_with_refs(body, has_ref)


def as_scan_body(function: Callable[..., Tree], repeats: bool) -> Callable[..., Tree]:
    """Returns `function` as the body of a scan, whose gradient JAX gets wrong if it creates a ref.
    If a pass `repeats` it, it may have no unknown effect."""

    def pure(*arguments: Tree) -> Tree:
        program, shapes = pure_program(
            partial(function, *arguments), allowed=() if repeats else None
        )
        return jax.tree.unflatten(jax.tree.structure(shapes), jaxpr_as_fun(program)())

    return pure


def with_effects(equations: Iterable[JaxprEqn]) -> Iterator[JaxprEqn]:
    """Yields the operations that change something besides their results, also those in loops."""
    for equation in equations:
        # JAX marks a collective by an effect, although it changes only its results.
        is_pure = all(type(effect).__name__ == "NamedAxisEffect" for effect in equation.effects)
        if is_pure or equation.primitive.name in KERNELS:
            continue
        bodies = [*jaxprs_in_params(equation.params)]
        if not bodies:
            yield equation
        for body in bodies:
            yield from with_effects(body.eqns)


def has_effect(equation: JaxprEqn) -> bool:
    """Returns whether an equation is or contains such an operation."""
    return any(with_effects([equation]))


def unknown_effect(equation: JaxprEqn) -> UserError:
    """Returns the error for an operation whose effect a part of a program cannot have."""
    name = equation.primitive.name
    action = "uses a ref from outside of its call" if name in REF_ACCESSES else f"calls {name}"
    return UserError(
        f"the model {action}, which a scan, remat, stage or replica may repeat or skip: keep state "
        "in an nnx.Variable, and report by jax.debug.callback"
    ).at(place_of(equation))


def manual_callbacks(equation: JaxprEqn, _: Nesting) -> list[JaxprEqn] | None:
    """Returns a print or a pure callback that compiles on every mesh."""
    name = equation.primitive.name
    if name not in CALLBACKS:
        return None
    mesh = jax_internals.mesh_of(equation)
    is_print = name in PRINTS
    is_ordered = any("Ordered" in type(effect).__name__ for effect in equation.effects)
    if is_print and is_ordered and mesh.size > 1:
        raise UserError(
            "JAX keeps the order of prints only on one device: leave out `ordered=True`"
        ).at(place_of(equation))
    automatic_axes = tuple(axis for axis in mesh.axis_names if axis not in mesh.manual_axes)
    if not (mesh.manual_axes and automatic_axes):
        return None
    if name == "io_callback":
        raise unknown_effect(equation)

    def on_device(number: jax.Array, *values: jax.Array) -> list[jax.Array]:
        def call() -> list[jax.Array]:
            return [*equation.primitive.bind(*values, **equation.params)]

        # One device prints, but every device needs the results of a pure callback.
        return jax.lax.cond(number[0] == 0, call, list) if is_print else call()

    def on_all_devices(*values: jax.Array) -> list[jax.Array]:
        device_numbers = jnp.arange(math.prod(mesh.shape[axis] for axis in automatic_axes))
        return jax.shard_map(
            on_device,
            in_specs=(jax.P(automatic_axes), *[jax.P()] * len(values)),
            out_specs=jax.P(),
            axis_names={*automatic_axes},
            check_vma=False,
        )(device_numbers, *values)

    return [as_call(equation, on_all_devices)]
