"""Compares traced layers. Those with the same operations are of one kind, and compile once."""

from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Literal

from research.hosts.system import jax_internals
from research.parallel.rewriting import CUSTOM, derivative_of


def type_of_value(variable: Any) -> Any:
    """Returns the shape, the type and the explicit sharding of a variable."""
    aval = variable.aval
    return aval.shape, aval.dtype, tuple(aval.sharding.spec) if any(aval.sharding.spec) else ()


def form_of(
    equations: Sequence[Any], inputs: Any, outputs: Any, is_derivative: bool = False
) -> Any:
    """Returns a value that is equal for two programs only if they compute the same."""
    numbers = {each: number for number, each in enumerate(inputs)}

    def of_atom(atom: Any) -> Any:
        return (
            (_bytes(atom.val), type_of_value(atom)) if isinstance(atom, Literal) else numbers[atom]
        )

    def of_setting(value: Any) -> Any:
        if hasattr(value, "eqns"):
            jaxpr, constants = getattr(value, "jaxpr", value), getattr(value, "consts", ())
            own = form_of(
                jaxpr.eqns, [*jaxpr.constvars, *jaxpr.invars], jaxpr.outvars, is_derivative
            )
            return own, list(map(_bytes, constants))
        if type(value).__name__ in ("GridMapping", "BlockMapping"):  # with Pallas' index maps
            return {name: of_setting(getattr(value, name)) for name in value.__dataclass_fields__}
        if type(value) in (tuple, list):
            return list(map(of_setting, value))
        return _bytes(value) if isinstance(value, np.ndarray | jax.Array) else value

    form: list[Any] = [list(map(type_of_value, inputs))]
    for equation in equations:
        settings = equation.params
        if equation.primitive.name in CUSTOM:
            derivative = None if is_derivative else _form_of_derivative(equation)
            settings = {"call": settings["call_jaxpr"], "derivative": derivative}
        elif equation.primitive.name == "custom_vmap_call":
            settings = settings | {"rule": jax_internals.batching_rule_of(equation)}
        elif equation.primitive.name == "run_scoped":  # its constants are the equation's inputs
            body = settings["jaxpr"]
            own = form_of(body.eqns, [*body.constvars, *body.invars], body.outvars, is_derivative)
            settings = settings | {"jaxpr": own}
        settings = {name: of_setting(value) for name, value in settings.items()}
        form.append((equation.primitive, settings, list(map(of_atom, equation.invars))))
        for each in equation.outvars:
            numbers[each] = len(numbers)
    return form, list(map(of_atom, outputs))


def _form_of_derivative(equation: Any) -> Any:
    """Returns the form of a custom derivative, whose Python functions cannot be compared."""
    if (traced := derivative_of(equation)) is None:
        return object()  # equal to no other one
    jaxpr = traced.jaxpr
    form = form_of(jaxpr.eqns, [*jaxpr.constvars, *jaxpr.invars], jaxpr.outvars, is_derivative=True)
    return form, list(map(_bytes, traced.consts))


def _bytes(value: Any) -> Any:
    is_hidden = isinstance(value, jax.core.Tracer) or jnp.issubdtype(
        jnp.result_type(value), jax.dtypes.prng_key
    )
    return id(value) if is_hidden else np.asarray(value).tobytes()
