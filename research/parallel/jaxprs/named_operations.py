"""Kernels that a proof can see through.

A `custom_vjp` hides its backward pass, which may compute anything. A named operation promises the
derivative of its plain body. So that body is its rule for `vmap`, for dimensions and for cost, and
a pass that cannot keep the kernel may run the body in its place.
"""

from collections.abc import Callable

import jax
from jax.extend.core import JaxprEqn, jaxpr_as_fun

from research.base import Tree
from research.parallel.jaxprs.rewriting import Nesting, as_call, is_from


def named_operation(
    plain: Callable[..., jax.Array],
    backward: Callable[[Tree, jax.Array], Tree],
    forward: Callable[..., jax.Array] | None = None,
) -> Callable[..., jax.Array]:
    """Returns `plain`, whose gradients are `backward(arguments, cotangent)`, up to rounding.

    A differentiated program computes the values by `forward` (None: by `plain`).
    """

    def operation(*arguments: Tree) -> jax.Array:  # a program knows it by this file's name
        return plain(*arguments)

    kernel = jax.custom_vjp(operation)
    kernel.defvjp(lambda *arguments: ((forward or plain)(*arguments), arguments), backward)
    return kernel


def is_named_operation(equation: JaxprEqn) -> bool:
    """Returns whether an equation has the values and the derivative of its `call_jaxpr`."""
    is_custom = equation.primitive.name == "custom_vjp_call"
    return is_custom and is_from(equation.params["call_jaxpr"], __file__)


def plain_form(equation: JaxprEqn, _: Nesting) -> list[JaxprEqn] | None:
    """Is the rewrite that replaces a named operation by an ordinary call of its body."""
    if not is_named_operation(equation):
        return None
    return [as_call(equation, jaxpr_as_fun(equation.params["call_jaxpr"]))]
