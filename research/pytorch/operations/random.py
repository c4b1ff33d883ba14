"""Dropout and random numbers. They have PyTorch's distributions, but not its numbers."""

from collections.abc import Callable, Sequence
from typing import Protocol

import jax
import jax.numpy as jnp

from research.pytorch.operations.table import Array, DType, Result, require, rule

Shape = Sequence[int]


class Draws(Protocol):
    """A source of random numbers."""

    def bernoulli(self, p: Array | float, shape: Shape) -> Array: ...

    def uniform(self, shape: Shape) -> Array: ...

    def normal(self, shape: Shape) -> Array: ...


class KeyedDraws:
    """Random numbers from a function that returns a new key at each call."""

    def __init__(self, next_key: Callable[[], Array]):
        self._next_key = next_key

    def bernoulli(self, p: Array | float, shape: Shape) -> Array:
        return jax.random.bernoulli(self._next_key(), p, shape)

    def uniform(self, shape: Shape) -> Array:
        return jax.random.uniform(self._next_key(), shape)

    def normal(self, shape: Shape) -> Array:
        return jax.random.normal(self._next_key(), shape)


def dropout(x: Array, p: float, draw: Draws) -> Array:
    """Returns `x` with a share `p` of zeros, and the same expected value."""
    if p == 0:
        return x
    if p == 1:
        return jnp.zeros_like(x)
    return jnp.where(draw.bernoulli(1 - p, x.shape), x / (1 - p), 0)


@rule("native_dropout")
def _native_dropout(input: Array, p: float, train: bool | None, draw: Draws) -> tuple[Array, None]:
    return input if train is False else dropout(input, p, draw), None


@rule("bernoulli.p")
def _bernoulli(x: Array, p: float, draw: Draws) -> Array:
    return draw.bernoulli(p, x.shape).astype(x.dtype)


@rule("bernoulli")
def _bernoulli_of_probabilities(x: Array, draw: Draws) -> Array:
    return draw.bernoulli(x.astype(float), x.shape).astype(x.dtype)


def _unit_uniform(result: Result, draw: Draws) -> Array:
    """Returns numbers below 1, which a rounding to 16 bits would not keep."""
    largest = 1 - float(jnp.finfo(result.dtype).epsneg)
    return jnp.minimum(draw.uniform(result.shape), largest).astype(result.dtype)


def _unit_normal(result: Result, draw: Draws) -> Array:
    return draw.normal(result.shape).astype(result.dtype)


rule("rand", "rand.generator")(lambda size, dtype, result, draw: _unit_uniform(result, draw))
rule("rand_like")(lambda x, dtype, result, draw: _unit_uniform(result, draw))
rule("randn", "randn.generator")(lambda size, dtype, result, draw: _unit_normal(result, draw))
rule("randn_like")(lambda x, dtype, result, draw: _unit_normal(result, draw))


@rule("uniform")
def _uniform(x: Array, from_: float, to: float, draw: Draws) -> Array:
    return (from_ + (to - from_) * draw.uniform(x.shape)).astype(x.dtype)


@rule("normal_functional")
def _normal(x: Array, mean: float, std: float, draw: Draws) -> Array:
    return (mean + std * draw.normal(x.shape)).astype(x.dtype)


@rule("exponential")
def _exponential(x: Array, lambd: float, draw: Draws) -> Array:
    # Gumbel noise takes the logarithm of the result, so it must not be 0.
    uniform = jnp.maximum(draw.uniform(x.shape), jnp.finfo(jnp.float32).epsneg)
    return (-jnp.log1p(-uniform) / lambd).astype(x.dtype)


@rule("randint.low", "randint.low_generator")
def _randint(low: int, high: int, size: Shape, dtype: DType, result: Result, draw: Draws) -> Array:
    require(high - low <= 2**16, "more than 65,536 values")  # a float32 has too few for more
    return (low + jnp.floor((high - low) * draw.uniform(size)).astype(int)).astype(result.dtype)


@rule("randint", "randint.generator")
def _randint_from_0(high: int, size: Shape, dtype: DType, result: Result, draw: Draws) -> Array:
    return _randint(0, high, size, dtype, result, draw)


@rule("randperm", "randperm.generator")
def _randperm(n: int, dtype: DType, result: Result, draw: Draws) -> Array:
    return jnp.argsort(draw.uniform((n,))).astype(result.dtype)
