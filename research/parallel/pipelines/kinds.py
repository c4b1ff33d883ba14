"""Compares traced layers. Those with the same operations are of one kind, and compile once.

The *form* of a program has numbers in the place of its variables, and bytes in that of its arrays:

    layer 0          layer 1          the form of both
    a = x @ w0       b = y @ w1       dot_general [0, 1]
    y = tanh(a)      z = tanh(b)      tanh [2]
"""

from collections import Counter
from collections.abc import Callable, Hashable, Sequence
from typing import Any, cast

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import ShapedArray
from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var
from jax.typing import ArrayLike

from research.hosts.system import jax_internals
from research.parallel.dimensions.rules import Atom
from research.parallel.jaxprs.primitives import CUSTOM
from research.parallel.jaxprs.rewriting import derivative_of

Form = object
"""A value that serves only to be compared with `==`."""


def type_of_value(variable: Atom) -> Hashable:
    """Returns the shape, the dtype and the explicit sharding of a variable, for comparisons."""
    aval = cast(ShapedArray, variable.aval)
    spec = tuple(aval.sharding.spec)
    return aval.shape, aval.dtype, (spec if any(spec) else ())


def shared_slots[Entry](
    groups: Sequence[Sequence[Entry]], type_of: Callable[[Entry], Hashable]
) -> tuple[list[Entry], list[list[int]]]:
    """Returns the fewest slots that hold any one of some `groups` of values, as an example for
    each slot. Also returns the slot of each value."""
    examples: list[Entry] = []
    slots: dict[tuple[Hashable, int], int] = {}
    numbers: list[list[int]] = [[] for _ in groups]
    for group, of_group in zip(groups, numbers, strict=True):
        counts: Counter[Hashable] = Counter()
        for value in group:
            value_type = type_of(value)
            counts[value_type] += 1
            of_group.append(slots.setdefault((value_type, counts[value_type]), len(slots)))
            if len(examples) < len(slots):
                examples.append(value)
    return examples, numbers


def form_of(
    equations: Sequence[JaxprEqn],
    inputs: Sequence[Var],
    outputs: Sequence[Atom],
    is_derivative: bool = False,
) -> Form:
    """Returns a value that is equal for two programs only if they compute the same.

    If the program `is_derivative`, its custom derivatives are left out: they could nest for ever.
    """
    numbers = {variable: number for number, variable in enumerate(inputs)}

    def form_of_atom(atom: Atom) -> Form:
        if isinstance(atom, Literal):
            return _form_of_array(atom.val), type_of_value(atom)
        return numbers[atom]

    form: list[Form] = [list(map(type_of_value, inputs))]
    for equation in equations:
        settings = {
            name: _form_of_setting(value, is_derivative)
            for name, value in _comparable_settings(equation, is_derivative).items()
        }
        form.append((equation.primitive, settings, list(map(form_of_atom, equation.invars))))
        for variable in equation.outvars:
            numbers[variable] = len(numbers)
    return form, list(map(form_of_atom, outputs))


def _comparable_settings(equation: JaxprEqn, is_derivative: bool) -> dict[str, object]:
    """Returns the parameters of an `equation`, without functions that are new in every trace."""
    name = equation.primitive.name
    settings = equation.params
    if name in CUSTOM:
        derivative = None if is_derivative else _form_of_derivative(equation)
        return {"call": settings["call_jaxpr"], "derivative": derivative}
    if name == "custom_vmap_call":
        return settings | {"rule": jax_internals.batching_rule_of(equation)}
    if name == "run_scoped":  # its constants are the equation's inputs
        return settings | {"jaxpr": _form_of_jaxpr(settings["jaxpr"], is_derivative)}
    return settings


def _form_of_setting(value: Any, is_derivative: bool) -> Form:
    if hasattr(value, "eqns"):
        return _form_of_program(value, is_derivative)
    if type(value).__name__ in ("GridMapping", "BlockMapping"):  # with Pallas' index maps
        return {
            name: _form_of_setting(getattr(value, name), is_derivative)
            for name in value.__dataclass_fields__
        }
    if type(value) in (tuple, list):
        return [_form_of_setting(entry, is_derivative) for entry in value]
    if isinstance(value, np.ndarray | jax.Array):
        return _form_of_array(value)
    return value


def _form_of_derivative(equation: JaxprEqn) -> Form:
    """Returns the form of a custom derivative, whose Python functions cannot be compared."""
    traced = derivative_of(equation)
    if traced is None:
        return object()  # equal to no other one
    return _form_of_program(traced, is_derivative=True)


def _form_of_program(program: Jaxpr, is_derivative: bool) -> Form:
    """Returns the form of a `program` and of the values of its constants."""
    form = _form_of_jaxpr(program, is_derivative)
    return form, list(map(_form_of_array, program.consts))


def _form_of_jaxpr(jaxpr: Jaxpr, is_derivative: bool) -> Form:
    return form_of(jaxpr.eqns, [*jaxpr.constvars, *jaxpr.invars], jaxpr.outvars, is_derivative)


def _form_of_array(value: ArrayLike) -> Form:
    """Returns the bytes of an array. NumPy cannot read a tracer or a key: it equals only itself."""
    if isinstance(value, jax.core.Tracer):
        return id(value)
    if jnp.issubdtype(jnp.result_type(value), jax.dtypes.prng_key):
        return id(value)
    return np.asarray(value).tobytes()
