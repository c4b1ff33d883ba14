"""Arithmetic, comparisons and activations.

PyTorch and JAX promote dtypes differently, so each rule first casts to the recorded result's dtype.
They also differ in some derivatives at a kink, such as that of `abs` at 0. A `where` states
PyTorch's choice.
"""

import math
from collections.abc import Callable

import jax
import jax.numpy as jnp
from jax import lax

from research.pytorch.operations.table import (
    Array,
    Operand,
    Result,
    Scalar,
    cast,
    require,
    rule,
    wide_dtype,
    widened,
)

UNARY: dict[str, Callable[[Array], Array]] = {
    "acos": jnp.arccos,
    "acosh": jnp.arccosh,
    "asin": jnp.arcsin,
    "asinh": jnp.arcsinh,
    "atan": jnp.arctan,
    "atanh": jnp.arctanh,
    "bitwise_not": jnp.invert,
    "ceil": jnp.ceil,
    "cos": jnp.cos,
    "cosh": jnp.cosh,
    "erf": lax.erf,
    "erfc": lax.erfc,
    "erfinv": lax.erf_inv,
    "exp": jnp.exp,
    "exp2": jnp.exp2,
    "expm1": jnp.expm1,
    "floor": jnp.floor,
    "lgamma": lax.lgamma,
    "log": jnp.log,
    "log10": jnp.log10,
    "log1p": jnp.log1p,
    "log2": jnp.log2,
    "log_sigmoid": jax.nn.log_sigmoid,
    "logical_not": jnp.logical_not,
    "neg": jnp.negative,
    "reciprocal": jnp.reciprocal,
    "relu": jax.nn.relu,
    "round": jnp.round,
    "rsqrt": lax.rsqrt,
    "sigmoid": jax.nn.sigmoid,
    "sign": jnp.sign,
    "silu": jax.nn.silu,
    "sin": jnp.sin,
    "sinh": jnp.sinh,
    "sqrt": jnp.sqrt,
    "tan": jnp.tan,
    "tanh": jnp.tanh,
    "trunc": jnp.trunc,
}

BINARY: dict[tuple[str, ...], Callable[[Array, Array], Array]] = {
    ("atan2",): jnp.arctan2,
    ("bitwise_and.Tensor", "bitwise_and.Scalar"): jnp.bitwise_and,
    ("bitwise_or.Tensor", "bitwise_or.Scalar"): jnp.bitwise_or,
    ("bitwise_xor.Tensor", "bitwise_xor.Scalar"): jnp.bitwise_xor,
    ("div.Tensor", "div.Scalar"): jnp.true_divide,
    ("floor_divide",): jnp.floor_divide,
    ("fmod.Tensor", "fmod.Scalar"): jnp.fmod,
    ("logaddexp",): jnp.logaddexp,
    ("logical_and",): jnp.logical_and,
    ("logical_or",): jnp.logical_or,
    ("logical_xor",): jnp.logical_xor,
    ("maximum",): jnp.maximum,
    ("minimum",): jnp.minimum,
    ("mul.Tensor", "mul.Scalar"): jnp.multiply,
    ("remainder.Tensor", "remainder.Scalar", "remainder.Scalar_Tensor"): jnp.remainder,
}

COMPARISONS = {
    "eq": jnp.equal,
    "ge": jnp.greater_equal,
    "gt": jnp.greater,
    "le": jnp.less_equal,
    "lt": jnp.less,
    "ne": jnp.not_equal,
}


def _combine(function: Callable[..., Array], x: Operand, other: Operand, result: Result) -> Array:
    """Applies a binary function. PyTorch does not round a Python number to 16 bits before."""
    has_number = isinstance(x, float | int) or isinstance(other, float | int)
    dtype = wide_dtype(result.dtype) if has_number else result.dtype
    return function(cast(x, dtype), cast(other, dtype)).astype(result.dtype)


def _unary(function: Callable[[Array], Array]) -> Callable[..., Array]:
    return lambda x, result: function(cast(x, result.dtype))


def _binary(function: Callable[[Array, Array], Array]) -> Callable[..., Array]:
    return lambda x, other, result: _combine(function, x, other, result)


def _comparison(function: Callable[[Array, Array], Array]) -> Callable[..., Array]:
    return lambda x, other: function(x, other)


for _name, _of_one in UNARY.items():
    rule(_name)(_unary(_of_one))
for _names, _of_two in BINARY.items():
    rule(*_names)(_binary(_of_two))
for _name, _compare in COMPARISONS.items():
    rule(f"{_name}.Tensor", f"{_name}.Scalar")(_comparison(_compare))

rule("isnan")(lambda x: jnp.isnan(x))
rule("isinf")(lambda x: jnp.isinf(x))
rule("detach")(lambda x: lax.stop_gradient(x))


@rule("add.Tensor", "add.Scalar")
def _add(x: Operand, other: Operand, alpha: Scalar, result: Result) -> Array:
    return _combine(jnp.add, x, other if alpha == 1 else alpha * other, result)


@rule("sub.Tensor", "sub.Scalar")
def _sub(x: Operand, other: Operand, alpha: Scalar, result: Result) -> Array:
    return _combine(jnp.subtract, x, other if alpha == 1 else alpha * other, result)


@rule("div.Tensor_mode", "div.Scalar_mode")
def _div(x: Operand, other: Operand, rounding_mode: str | None, result: Result) -> Array:
    if rounding_mode is None:
        return _combine(jnp.true_divide, x, other, result)
    if rounding_mode == "floor":
        return _combine(jnp.floor_divide, x, other, result)
    if jnp.issubdtype(result.dtype, jnp.integer):
        return _combine(lambda *pair: lax.div(*jnp.broadcast_arrays(*pair)), x, other, result)
    return jnp.trunc(_combine(jnp.true_divide, x, other, result))


@rule("pow.Tensor_Scalar", "pow.Tensor_Tensor", "pow.Scalar")
def _pow(x: Operand, exponent: Operand, result: Result) -> Array:
    if isinstance(exponent, int | float) and float(exponent).is_integer():
        return lax.integer_pow(cast(x, result.dtype), int(exponent))
    return _combine(jnp.power, x, exponent, result)


@rule("abs")
def _abs(x: Array) -> Array:
    if not jnp.issubdtype(x.dtype, jnp.floating):
        return jnp.abs(x)
    return jnp.where(x == 0, 0, jnp.abs(x))


@rule("where.self")
def _where(condition: Array, x: Operand, other: Operand, result: Result) -> Array:
    return jnp.where(condition, cast(x, result.dtype), cast(other, result.dtype))


@rule("masked_fill.Scalar", "masked_fill.Tensor")
def _masked_fill(x: Array, mask: Array, value: Operand) -> Array:
    return jnp.where(mask, cast(value, x.dtype), x)


@rule("clamp", "clamp.Tensor")
def _clamp(x: Array, min: Operand | None, max: Operand | None, result: Result) -> Array:
    x = cast(x, result.dtype)
    if min is not None:
        lower = cast(min, x.dtype)
        x = jnp.where((x < lower) | jnp.isnan(lower), lower, x)
    if max is not None:
        upper = cast(max, x.dtype)
        x = jnp.where((x > upper) | jnp.isnan(upper), upper, x)
    return x


@rule("hardtanh")
def _hardtanh(x: Array, min_val: Scalar, max_val: Scalar) -> Array:
    lower = cast(min_val, x.dtype)
    upper = cast(max_val, x.dtype)
    return jnp.where(x >= upper, upper, jnp.where(x <= lower, lower, x))


@rule("hardsigmoid")
def _hardsigmoid(x: Array) -> Array:
    return _hardtanh(x + 3, 0, 6) / 6


@rule("hardswish")
def _hardswish(x: Array) -> Array:
    return x * _hardsigmoid(x)


@rule("leaky_relu")
def _leaky_relu(x: Array, negative_slope: float) -> Array:
    return jnp.where(x > 0, x, negative_slope * x)


@rule("elu")
def _elu(x: Array, alpha: float, scale: float, input_scale: float) -> Array:
    negative = jnp.where(x > 0, 0, x)  # an overflow in the unused branch would make a NaN gradient
    return scale * jnp.where(x > 0, x, alpha * jnp.expm1(input_scale * negative))


@rule("softplus")
def _softplus(x: Array, beta: float, threshold: float) -> Array:
    return jnp.where(beta * x > threshold, x, jax.nn.softplus(beta * x) / beta)


@rule("gelu")
def _gelu(x: Array, approximate: str) -> Array:
    require(approximate in ("none", "tanh"), f"approximate={approximate!r}")
    wide = widened(x)
    if approximate == "tanh":
        return jax.nn.gelu(wide, approximate=True).astype(x.dtype)
    return (wide * (1 + lax.erf(wide / math.sqrt(2))) / 2).astype(x.dtype)


# Complex numbers, which some rotary embeddings use ------------------------------------------------


@rule("view_as_complex")
def _view_as_complex(x: Array) -> Array:
    return lax.complex(x[..., 0], x[..., 1])


@rule("view_as_real")
def _view_as_real(x: Array) -> Array:
    return jnp.stack([x.real, x.imag], axis=-1)


@rule("complex")
def _complex(real: Array, imag: Array) -> Array:
    return lax.complex(*jnp.broadcast_arrays(real, imag))


@rule("polar")
def _polar(abs: Array, angle: Array) -> Array:
    return lax.complex(abs * jnp.cos(angle), abs * jnp.sin(angle))
