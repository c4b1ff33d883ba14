"""Compares a form of flash attention with plain attention in float32, on a small input."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from research.parallel.kernels.choices import run_alone
from research.parallel.kernels.custom_kernels import difference

BATCH = 2
LENGTH = 256
HEADS = 4
WINDOW = 100
"""Tokens in a window, which ends inside of a kernel's tiles."""
DOCUMENT = 150
"""Tokens in a document, which also ends inside of a tile."""


class Call(NamedTuple):
    """The sizes and settings of attention, before the current mesh splits its batch and heads."""

    batch: int
    heads: int
    key_heads: int
    queries: int
    keys: int
    width: int
    is_causal: bool
    has_window: bool
    has_mask: bool
    has_bias: bool = False


@dataclass(frozen=True)
class AttentionTrial:
    """A `Trial` with all the settings by which a library chooses its kernel for attention."""

    kernel: str
    attend: Callable[..., jax.Array]
    """`attend(trial, query, key, value)` calls the kernel. It may get a bias after these."""
    width: int
    """Features of a head."""
    is_causal: bool
    has_window: bool
    has_mask: bool
    """Whether an array hides further keys. The trial hides those of other documents."""
    shares_keys: bool
    """Whether several heads of queries share one head of keys and values."""
    is_deterministic: bool = False
    has_bias: bool = False

    @property
    def name(self) -> str:
        traits = {
            "causal": self.is_causal,
            "window": self.has_window,
            "mask": self.has_mask,
            "bias": self.has_bias,
            "grouped queries": self.shares_keys,
            "deterministic": self.is_deterministic,
        }
        present = [trait for trait, is_present in traits.items() if is_present]
        return f"{self.kernel} ({', '.join([f'heads of width {self.width}', *present])})"

    @property
    def window(self) -> int | None:
        """The number of tokens that a query sees (None: all)."""
        return WINDOW if self.has_window else None

    @property
    def documents(self) -> np.ndarray | None:
        """The document of each token, [batch, sequence] (None: there is no mask)."""
        numbers = np.arange(BATCH * LENGTH).reshape(BATCH, LENGTH) // DOCUMENT
        return numbers if self.has_mask else None

    @property
    def mask(self) -> np.ndarray | None:
        """The `documents` as a mask, [batch, 1, queries, keys]."""
        if (documents := self.documents) is None:
            return None
        return documents[:, None, :, None] == documents[:, None, None]

    @property
    def shapes(self) -> list[jax.ShapeDtypeStruct]:
        """Queries, keys, values, any bias, and the output's gradient."""
        queries = BATCH, LENGTH, HEADS, self.width
        keys = BATCH, LENGTH, HEADS // 2 if self.shares_keys else HEADS, self.width
        bias = [(1, HEADS, LENGTH, LENGTH)] if self.has_bias else []
        sizes = queries, keys, keys, *bias, queries
        return [jax.ShapeDtypeStruct(each, jnp.bfloat16) for each in sizes]

    def program(self) -> Callable[..., tuple[jax.Array, ...]]:
        """Returns the function from arrays with these `shapes` to the output and its gradients."""
        return partial(_with_gradients, partial(self.attend, self))

    def trace(self) -> None:
        jax.eval_shape(self.program(), *self.shapes)

    def difference(self) -> float:
        random = np.random.default_rng(0)
        arrays = [random.normal(size=each.shape).astype(each.dtype) for each in self.shapes]
        results = run_alone(self.program(), *arrays, deterministic=self.is_deterministic)
        widened = [array.astype(np.float32) for array in arrays]
        with jax.default_matmul_precision("highest"):
            expected = run_alone(partial(_with_gradients, self._plain), *widened)
        return difference(results, expected)

    def _plain(
        self, query: jax.Array, key: jax.Array, value: jax.Array, bias: jax.Array | None = None
    ) -> jax.Array:
        return jax.nn.dot_product_attention(
            query,
            key,
            value,
            bias,
            mask=self.mask,
            is_causal=self.is_causal,
            local_window_size=(WINDOW - 1, 0) if self.has_window else None,
        )


def _with_gradients(attend: Callable[..., jax.Array], *arrays: jax.Array) -> tuple[jax.Array, ...]:
    *inputs, output_gradient = arrays
    output, backward = jax.vjp(attend, *inputs)
    return output, *backward(output_gradient)
