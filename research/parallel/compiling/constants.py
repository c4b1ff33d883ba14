"""Runs a traced program with other operands in the place of the constants that depend on settings.

A second trace, with slightly other settings, shows which constants these are:

    program             twin                 result
    b = mul a 0.9       b = mul a 0.82       b = mul a replacement(0.9, 0.82)
    c = add b 1.0       c = add b 1.0        c = add b 1.0

Loops, conditions and calls that contain such a constant are traced again around their new bodies.
Where the two programs have other operations, all constants stay.
"""

from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import NamedTuple, cast

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import ShapedArray
from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var

from research.hosts.system import jax_internals
from research.parallel.dimensions.execution import bind
from research.parallel.jaxprs.bodies import bodies_of, scan_inputs
from research.parallel.jaxprs.primitives import CUSTOM, PLAIN_CALLS
from research.parallel.jaxprs.rewriting import Atom
from research.parallel.jaxprs.tracing import make_jaxpr

Arrays = Sequence[jax.Array]
Body = Callable[..., Arrays]


class Constant(NamedTuple):
    """A scalar float of a program that depends on the settings."""

    value: float
    varied: float
    """The value in the twin, which tells equal constants of different origins apart."""


Replacement = Callable[[Constant], jax.Array | float]


def run_with(replacement: Replacement, jaxpr: Jaxpr, twin: Jaxpr, *inputs: jax.Array) -> Arrays:
    """Returns the outputs of `jaxpr`, with a `replacement` for each constant that differs in
    `twin`. Nothing may differentiate them, since custom derivatives can be lost."""
    other = twin if _has_same_operations(jaxpr, twin) else jaxpr
    given = [*jaxpr.consts, *inputs]
    values = dict(zip([*jaxpr.constvars, *jaxpr.invars], given, strict=True))
    replaced = cache(replacement)  # each body has its own, since it has its own trace

    def read(atom: Atom, counterpart: Atom) -> jax.Array:
        if isinstance(atom, Var):
            return values[atom]
        if constant := _differing(atom, counterpart):
            return jnp.asarray(replaced(constant), cast(ShapedArray, atom.aval).dtype)
        return atom.val

    for equation, counterpart in zip(jaxpr.eqns, other.eqns, strict=True):
        with jax_internals.traced_like(equation, jax_internals.mesh_of(equation)):
            operands = [*map(read, equation.invars, counterpart.invars)]
            if _has_differing_body(equation, counterpart):
                pairs = zip(programs_in(equation), programs_in(counterpart), strict=True)
                bodies: list[Body] = [partial(run_with, replacement, *pair) for pair in pairs]
                results = AROUND_BODIES[equation.primitive.name](equation, bodies, operands)
            else:
                results = bind(equation, operands)
        values.update(zip(equation.outvars, results, strict=True))
    return [*map(read, jaxpr.outvars, other.outvars)]


# Where the programs differ ------------------------------------------------------------------------


def _has_same_operations(jaxpr: Jaxpr, other: Jaxpr) -> bool:
    def outline(program: Jaxpr) -> list[tuple[str, int]]:
        operations = [(each.primitive.name, len(each.invars)) for each in program.eqns]
        return [*operations, ("outputs", len(program.outvars))]

    return outline(jaxpr) == outline(other)


def _differing(atom: Atom, counterpart: Atom) -> Constant | None:
    if not (_is_float_constant(atom) and _is_float_constant(counterpart)):
        return None
    value, varied = (float(np.float32(cast(Literal, each).val)) for each in (atom, counterpart))
    # NaN differs from itself.
    return Constant(value, varied) if value < varied or value > varied else None


def _is_float_constant(atom: Atom) -> bool:
    """Returns whether `atom` is a scalar that float32 holds without rounding."""
    aval = cast(ShapedArray, atom.aval)
    is_scalar = isinstance(atom, Literal) and aval.shape == ()
    return is_scalar and aval.dtype in (jnp.float32, jnp.bfloat16, jnp.float16)


def programs_in(equation: JaxprEqn) -> list[Jaxpr]:
    """Returns the programs in an equation that can be traced again around other ones."""
    name = equation.primitive.name
    options = equation.params
    if name not in AROUND_BODIES or "branches_platforms" in options:
        return []
    if name == "cond":
        return [*options["branches"]]
    if name == "while":
        return [options["cond_jaxpr"], options["body_jaxpr"]]
    return [options["call_jaxpr" if "call_jaxpr" in options else "jaxpr"]]


def _has_differing_body(equation: JaxprEqn, counterpart: JaxprEqn) -> bool:
    programs, twins = programs_in(equation), programs_in(counterpart)
    return len(programs) == len(twins) and any(map(_has_differing_constant, programs, twins))


def _has_differing_constant(jaxpr: Jaxpr, other: Jaxpr) -> bool:
    if jaxpr is other or not _has_same_operations(jaxpr, other):
        return False
    for equation, counterpart in zip(jaxpr.eqns, other.eqns, strict=True):
        if any(map(_differing, equation.invars, counterpart.invars)):
            return True
        if _has_differing_body(equation, counterpart):
            return True
    return any(map(_differing, jaxpr.outvars, other.outvars))


# Equations around new bodies ----------------------------------------------------------------------


def _call(equation: JaxprEqn, bodies: list[Body], operands: Arrays) -> Arrays:
    return bodies[0](*operands)


def _cond(equation: JaxprEqn, bodies: list[Body], operands: Arrays) -> Arrays:
    return jax.lax.switch(operands[0], bodies, *operands[1:])


def _while(equation: JaxprEqn, bodies: list[Body], operands: Arrays) -> Arrays:
    test, step = bodies
    of_test = operands[: equation.params["cond_nconsts"]]
    constants, first, _ = bodies_of(equation)[0].split(operands)
    return jax.lax.while_loop(
        lambda carry: test(*of_test, *carry)[0], lambda carry: [*step(*constants, *carry)], first
    )


def _scan(equation: JaxprEqn, bodies: list[Body], operands: Arrays) -> Arrays:
    constants, first, stacks = scan_inputs(equation, operands)

    def step(carry: list[jax.Array], rows: Arrays) -> tuple[list[jax.Array], Arrays]:
        outputs = bodies[0](*constants, *carry, *rows)
        return [*outputs[: len(carry)]], outputs[len(carry) :]

    options = {name: equation.params[name] for name in ("length", "reverse", "unroll")}
    last, stacked = jax.lax.scan(step, first, stacks, **options)
    return [*last, *stacked]


def _remat(equation: JaxprEqn, bodies: list[Body], operands: Arrays) -> Arrays:
    # `jax.checkpoint` would forget that this is a backward pass, which XLA must not merge.
    body = make_jaxpr(bodies[0])(*operands)
    jaxpr = body.replace(constvars=[], invars=[*body.constvars, *body.invars])
    options = equation.params | {"jaxpr": jaxpr}
    if isinstance(barriers := options["prevent_cse"], tuple):
        options["prevent_cse"] = (False,) * len(body.consts) + barriers
    return bind(equation, [*body.consts, *operands], options)


def _shard_map(equation: JaxprEqn, bodies: list[Body], operands: Arrays) -> Arrays:
    options = equation.params
    return jax.shard_map(
        lambda *shards: tuple(bodies[0](*shards)),
        mesh=options["mesh"],
        in_specs=options["in_specs"],
        out_specs=options["out_specs"],
        axis_names=options["newly_manual_axes"],
        check_vma=options["check_vma"],
    )(*operands)


AROUND_BODIES: dict[str, Callable[[JaxprEqn, list[Body], Arrays], Arrays]] = {
    **dict.fromkeys((*PLAIN_CALLS, *CUSTOM), _call),
    "cond": _cond,
    "while": _while,
    "scan": _scan,
    "remat2": _remat,
    "shard_map": _shard_map,
}
"""For each primitive, the function that computes its results with other bodies."""
