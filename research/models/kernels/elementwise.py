"""Activations, biases and factors: elementwise operations with a backward pass of their own.

An accelerator computes an activation function or a normalization faster than it reads a saved
result from memory. With saved results, a GPT-2 on H100s takes 3 % more time and 17 % more memory by
estimate. On a CPU, recomputation makes the step of a small transformer 4 % slower. So a CPU
recomputes them only in long sequences, where attention takes most of the time.

The gradient of a broadcast is a sum, which JAX and XLA for GPUs compute in the type of the array.
bfloat16 has 8 bits of mantissa, so 256 + 1 is 256, and a sum over many tokens loses its later
terms. XLA for CPUs widens such sums, and so hides the fault.

`add_bias` and `scale_rows` therefore sum their gradients in float32. A device rounds its sum once,
so the gradients that it sends keep their 16 bits.
"""

import copy
import math
from collections.abc import Callable
from functools import partial
from typing import Any, Literal

import jax
import jax.numpy as jnp

from research.models.frozen import is_frozen
from research.parallel.jaxprs.named_operations import named_operation
from research.parallel.kernels.blockwise_attention import LONGEST_WHOLE
from research.parallel.spmd.layout import num_parts
from research.parallel.spmd.mesh import platform

ActivationName = Literal["gelu", "gelu_exact", "swiglu", "geglu"]


def activate(
    name: ActivationName,
    up: jax.Array,
    gate: jax.Array | None,
    is_recomputed: bool = False,
    length: int = 0,
) -> jax.Array:
    """Returns `up` times SiLU or GELU of its `gate`. Without a gate, returns the activation of
    `up`. `is_recomputed` says that --model.remat computes it again already. `length` is that of
    the sequences."""

    def compute(up: jax.Array, gate: jax.Array | None) -> jax.Array:
        if gate is not None:
            return up * (jax.nn.gelu(gate) if name == "geglu" else jax.nn.silu(gate))
        return gelu_exact(up) if name == "gelu_exact" else jax.nn.gelu(up)

    return (compute if is_recomputed else compute_again_in_backward(compute, length))(up, gate)


def gelu_exact(x: jax.Array) -> jax.Array:
    """Returns x · Φ(x), computed with erf (Hendrycks and Gimpel 2016, arXiv:1606.08415).

    `jax.nn.gelu` uses erfc, which makes a step of a small model on a CPU an eighth slower.
    """
    return 0.5 * x * (1.0 + jax.lax.erf(x * math.sqrt(0.5)))


Function = Callable[..., jax.Array]


def compute_again_in_backward(function: Function, length: int = 0) -> Function:
    """Returns `function`. On accelerators, it saves only its arguments for the backward pass.

    On a CPU, it does so if the `length` of the sequences is above `LONGEST_WHOLE`.
    `jax.checkpoint` would not do: the policy of a checkpoint around the layer can override it.
    """
    if platform() == "cpu" and length <= LONGEST_WHOLE:
        return function

    def backward(arguments: tuple[Any, ...], gradient: jax.Array) -> Any:
        # Without the barrier, XLA would reuse the results of the forward pass.
        arguments, gradient = jax.lax.optimization_barrier((arguments, gradient))
        return jax.vjp(function, *arguments)[1](gradient)

    return named_operation(function, backward)


Axes = tuple[str | None, ...]


def apply_layer(layer: Any, x: jax.Array) -> jax.Array:
    """Returns `layer(x)` for a linear layer or a convolution, with `add_bias` for its bias."""
    bias = getattr(layer, "bias", None)
    if getattr(layer, "is_watched", False):  # its recorded output must include the bias
        return layer(x)
    if bias is None or is_frozen(None, bias) or not _has_16_bits(layer.dtype or bias.dtype):
        return layer(x)
    without_bias = copy.copy(layer)
    vars(without_bias).update(bias=None, use_bias=False)
    return add_bias(without_bias(x), bias[...])


def add_bias(x: jax.Array, bias: jax.Array, axes: Axes = ("batch", "sequence")) -> jax.Array:
    """Returns `x` + `bias` in the type of `x`. `axes` name the first dimensions of `x`."""
    bias = bias.astype(x.dtype)
    if not _has_16_bits(x.dtype):
        return x + bias
    parts = tuple(num_parts(name) if name else 1 for name in axes)
    return _add(x, jnp.expand_dims(bias, range(x.ndim - bias.ndim)), parts)


def scale_rows(rows: jax.Array, factors: jax.Array) -> jax.Array:
    """Returns `rows` [..., width] times `factors` [...], in the type of `rows`."""
    factors = factors[..., None].astype(rows.dtype)
    return _multiply(rows, factors) if _has_16_bits(rows.dtype) else rows * factors


def _has_16_bits(dtype: Any) -> bool:
    return jnp.dtype(dtype).itemsize == 2


@partial(jax.custom_jvp, nondiff_argnums=(2,))
def _add(x: jax.Array, bias: jax.Array, parts: tuple[int, ...]) -> jax.Array:
    return x + bias


@_add.defjvp
def _add_jvp(parts: tuple[int, ...], primals: Any, tangents: Any) -> tuple[jax.Array, jax.Array]:
    (x, bias), (of_x, of_bias) = primals, tangents
    return _add(x, bias, parts), of_x + _broadcast(of_bias, x.shape, parts)


@jax.custom_jvp
def _multiply(rows: jax.Array, factors: jax.Array) -> jax.Array:
    return rows * factors


@_multiply.defjvp
def _multiply_jvp(primals: Any, tangents: Any) -> tuple[jax.Array, jax.Array]:
    (rows, factors), (of_rows, of_factors) = primals, tangents
    return _multiply(rows, factors), of_rows * factors + rows * _broadcast(of_factors, rows.shape)


def _broadcast(x: jax.Array, shape: tuple[int, ...], parts: tuple[int, ...] = ()) -> jax.Array:
    """Broadcasts `x` to `shape`, whose first dimensions the mesh splits into `parts`.

    The transpose sums each part in float32, and then the parts in the type of `x`.
    """
    of_parts, of_all = [], []  # each dimension becomes [part, entries of a part]
    for own, size, count in zip(x.shape, shape, (*parts, *[1] * x.ndim), strict=False):
        split = [count] if count > 1 and own == 1 and size % count == 0 else []
        of_parts += [*split, own]
        of_all += [*split, size // count if split else size]
        if split:
            x = jnp.expand_dims(x, len(of_parts) - 1)
    widened = jnp.broadcast_to(x, of_parts).astype(jnp.float32)
    return jnp.broadcast_to(widened, of_all).astype(x.dtype).reshape(shape)
