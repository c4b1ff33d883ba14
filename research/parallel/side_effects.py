"""The side effects that a program may have, if it is cut into parts or runs on a mesh.

A part of a program may run twice, on dummy values, or not at all. So `pure_program` knows only:

    refs of the program's own    They become ordinary values.
    `jax.debug`                  JAX itself may repeat or drop such a call.
    collectives and kernels      Their results are all that they change.

JAX fails to compile a callback where some axes of the mesh are manual, and others are automatic.
`manual_callbacks` makes all axes manual there.
"""

import math
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import ClosedJaxpr, jaxpr_as_fun, jaxprs_in_params

from research.base import Tree
from research.errors import UserError
from research.hosts.system import jax_internals
from research.parallel.rewriting import (
    CUSTOM,
    Nesting,
    as_call,
    place_of,
    without_closures,
)

PRINTS = ("debug_print", "debug_callback")
KERNELS = ("pallas_call", "mpmd_map")


def pure_program(
    function: Callable[..., Tree], *arguments: Tree, allowed: tuple[str, ...] | None = ()
) -> tuple[Any, Tree]:
    """Returns the traced program of `function` without refs, and the shapes of its result.

    Raises UserError for an unknown effect, unless its primitive is `allowed` (None: all are).
    """
    program, shapes = jax.make_jaxpr(function, return_shape=True)(*arguments)
    _check_inner_refs(program)
    program = without_refs(without_closures(program))
    for equation in with_effects(program.eqns):
        if allowed is not None and equation.primitive.name not in (*PRINTS, *allowed):
            raise unknown_effect(equation)
    return program, shapes


def without_refs(program: Any) -> Any:
    """Returns a program, or the branches of a condition, with values in the place of own refs."""
    if type(program) is tuple:
        return tuple(map(without_refs, program))
    effect = jax_internals.effect_of_new_refs()
    if not hasattr(program, "eqns") or effect not in program.effects:
        return program

    def inner_first(equation: Any) -> Any:  # so that they keep their custom derivatives
        if _gets_ref(equation) or not [*jaxprs_in_params(equation.params)]:
            return equation
        params = {name: without_refs(value) for name, value in equation.params.items()}
        return equation.replace(params=params, effects={*equation.effects} - {effect})

    jaxpr = getattr(program, "jaxpr", program)
    jaxpr = jaxpr.replace(eqns=[*map(inner_first, jaxpr.eqns)])
    closed = jax_internals.discharged(ClosedJaxpr(jaxpr, getattr(program, "consts", ())))
    return closed if isinstance(program, ClosedJaxpr) else closed.jaxpr


def _gets_ref(equation: Any) -> bool:
    return any(isinstance(each.aval, jax.ref.AbstractRef) for each in equation.invars)


def _check_inner_refs(program: Any, gets_ref: bool = False) -> None:
    """Raises UserError for a custom derivative in a loop or call that gets a ref."""
    if not gets_ref and jax_internals.effect_of_new_refs() not in program.effects:
        return
    for each in (each for each in program.eqns if each.primitive.name not in KERNELS):
        has_ref = gets_ref or _gets_ref(each)
        if has_ref and each.primitive.name in CUSTOM:
            raise UserError(
                "a loop or call of the model gets a ref and has a custom derivative, which a scan "
                "or stage would lose: pass it the ref's value, and return the new one"
            ).at(place_of(each))
        for body in jaxprs_in_params(each.params):
            _check_inner_refs(body, has_ref)


def as_scan_body(function: Callable[..., Tree], repeats: bool) -> Callable[..., Tree]:
    """Returns `function` as the body of a scan, whose gradient JAX gets wrong if it creates a ref.
    If a pass `repeats` it, it may have no unknown effect."""

    def pure(*arguments: Tree) -> Tree:
        program, shapes = pure_program(
            partial(function, *arguments), allowed=() if repeats else None
        )
        return jax.tree.unflatten(jax.tree.structure(shapes), jaxpr_as_fun(program)())

    return pure


def with_effects(equations: Any) -> Iterator[Any]:
    """Yields the operations that change something besides their results, also those in loops."""
    for each in equations:
        is_pure = all(type(effect).__name__ == "NamedAxisEffect" for effect in each.effects)
        if not is_pure and each.primitive.name not in KERNELS:
            bodies = [*jaxprs_in_params(each.params)]
            yield from with_effects(e for body in bodies for e in body.eqns) if bodies else [each]


def unknown_effect(equation: Any) -> UserError:
    """Returns the error for an operation whose effect a part of a program cannot have."""
    name = equation.primitive.name
    is_ref = name in ("get", "swap", "addupdate")
    return UserError(
        f"the model {'uses a ref from outside of its call' if is_ref else f'calls {name}'}, which "
        "a scan, remat, stage or replica may repeat or skip: keep state in an nnx.Variable, and "
        "report by jax.debug.callback"
    ).at(place_of(equation))


def manual_callbacks(equation: Any, _: Nesting) -> list[Any] | None:
    """Returns a print or a pure callback that compiles on every mesh."""
    name = equation.primitive.name
    if name not in (*PRINTS, "pure_callback", "io_callback"):
        return None
    mesh = jax_internals.mesh_of(equation)
    if (
        name in PRINTS
        and mesh.size > 1
        and any("Ordered" in type(effect).__name__ for effect in equation.effects)
    ):
        raise UserError(
            "JAX keeps the order of prints only on one device: leave out `ordered=True`"
        ).at(place_of(equation))
    axes = tuple(axis for axis in mesh.axis_names if axis not in mesh.manual_axes)
    if not (mesh.manual_axes and axes):
        return None

    if name == "io_callback":
        raise unknown_effect(equation)

    def on_device(number: jax.Array, *values: jax.Array) -> list[jax.Array]:
        def call() -> list[jax.Array]:
            return [*equation.primitive.bind(*values, **equation.params)]

        return jax.lax.cond(number[0] == 0, call, list) if name in PRINTS else call()

    def once(*values: jax.Array) -> list[jax.Array]:
        numbers = jnp.arange(math.prod(mesh.shape[axis] for axis in axes))
        specs = jax.P(axes), *[jax.P()] * len(values)
        options: Any = {"out_specs": jax.P(), "axis_names": {*axes}, "check_vma": False}
        return jax.shard_map(on_device, in_specs=specs, **options)(numbers, *values)

    return [as_call(equation, once)]
