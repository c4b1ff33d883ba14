"""Elementwise functions whose results are not saved for the backward pass.

An accelerator computes an activation function or a normalization faster than it reads a saved
result from memory. A CPU does not: there, the step of a small transformer would take 4 % longer.
"""

from collections.abc import Callable
from typing import Any

import jax

from research.parallel.mesh import platform

Function = Callable[..., jax.Array]


def compute_again_in_backward(function: Function) -> Function:
    """Returns `function`. On accelerators, it saves only its arguments for the backward pass.

    `jax.checkpoint` would not do: the policy of a checkpoint around the layer overrides it.
    """
    if platform() == "cpu":
        return function

    def backward(arguments: tuple[Any, ...], gradient: jax.Array) -> Any:
        # Without the barrier, XLA would reuse the results of the forward pass.
        arguments, gradient = jax.lax.optimization_barrier((arguments, gradient))
        return jax.vjp(function, *arguments)[1](gradient)

    computed_again = jax.custom_vjp(lambda *arguments: function(*arguments))
    computed_again.defvjp(lambda *arguments: (function(*arguments), arguments), backward)
    return computed_again
