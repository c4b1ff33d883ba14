"""Runs one equation of a traced program again, also around other bodies.

    y = scan(body, x, stack)    ->    y = around(scan, [new_body], [x, stack])

Unlike the bodies of a rewrite, these are functions, so they may read arrays from outside.
"""

from collections.abc import Callable, Sequence

import jax
from jax.extend.core import Jaxpr, JaxprEqn

from research.parallel.jaxprs.bodies import bodies_of, condition_of, scan_inputs
from research.parallel.jaxprs.primitives import WITH_BODIES
from research.parallel.jaxprs.tracing import make_jaxpr

Arrays = Sequence[jax.Array]
Function = Callable[..., Arrays]
"""A function with the inputs and the outputs of a body."""


def bind(
    equation: JaxprEqn, operands: Arrays, parameters: dict[str, object] | None = None
) -> list[jax.Array]:
    """Returns the results of an equation's primitive, with its own or with other `parameters`."""
    primitive = equation.primitive
    options = primitive.get_bind_params(equation.params if parameters is None else parameters)
    results = primitive.bind(*operands, **options)
    return results if primitive.multiple_results else [results]


def programs_in(equation: JaxprEqn) -> list[Jaxpr]:
    """Returns the programs in an equation that `around` can replace."""
    if "branches_platforms" in equation.params:  # no index chooses among these
        return []
    test = [condition_of(equation)] if equation.primitive.name == "while" else []
    return [body.jaxpr for body in (*test, *bodies_of(equation, (*WITH_BODIES, "shard_map")))]


def around(equation: JaxprEqn, bodies: Sequence[Function], operands: Arrays) -> list[jax.Array]:
    """Returns the results of an equation with a function for each of its `programs_in`.

    A call becomes its body, so a custom derivative is lost.
    """
    options = equation.params
    match equation.primitive.name:
        case "cond":
            return jax.lax.switch(operands[0], bodies, *operands[1:])
        case "while":
            return _while(equation, bodies, operands)
        case "scan":
            return _scan(equation, bodies[0], operands)
        case "remat2":
            return _remat(equation, bodies[0], operands)
        case "shard_map":
            return jax.shard_map(
                lambda *shards: [*bodies[0](*shards)],
                mesh=options["mesh"],
                in_specs=options["in_specs"],
                out_specs=[*options["out_specs"]],
                axis_names=options["newly_manual_axes"],
                check_vma=options["check_vma"],
            )(*operands)
    return [*bodies[0](*operands)]


def _while(loop: JaxprEqn, bodies: Sequence[Function], operands: Arrays) -> list[jax.Array]:
    test, step = bodies
    of_test = operands[: loop.params["cond_nconsts"]]
    constants, first, _ = bodies_of(loop)[0].split(operands)
    return jax.lax.while_loop(
        lambda carry: test(*of_test, *carry)[0], lambda carry: [*step(*constants, *carry)], first
    )


def _scan(scan: JaxprEqn, body: Function, operands: Arrays) -> list[jax.Array]:
    constants, first, stacks = scan_inputs(scan, operands)

    def step(carry: list[jax.Array], rows: Arrays) -> tuple[list[jax.Array], Arrays]:
        outputs = body(*constants, *carry, *rows)
        return [*outputs[: len(carry)]], outputs[len(carry) :]

    options = {name: scan.params[name] for name in ("length", "reverse", "unroll")}
    last, stacked = jax.lax.scan(step, first, stacks, **options)
    return [*last, *stacked]


def _remat(call: JaxprEqn, body: Function, operands: Arrays) -> list[jax.Array]:
    # `jax.checkpoint` would forget that this is a backward pass, which XLA must not merge.
    traced = make_jaxpr(body)(*operands)
    jaxpr = traced.replace(constvars=[], invars=[*traced.constvars, *traced.invars])
    options = call.params | {"jaxpr": jaxpr}
    if isinstance(barriers := options["prevent_cse"], tuple):
        options["prevent_cse"] = (False,) * len(traced.consts) + barriers
    return bind(call, [*traced.consts, *operands], options)
