"""Compares a form of flash attention with plain attention in float32, on a small input."""

from collections.abc import Callable
from dataclasses import dataclass, fields
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from research.parallel.kernels.attention_inputs import (
    Band,
    Documents,
    Form,
    Gathered,
    Mask,
    Operands,
    Terms,
    zigzag_chunks,
)
from research.parallel.kernels.choices import run_alone
from research.parallel.kernels.custom_kernels import difference

BATCH = 2
LENGTH = 256
HEADS = 4
WINDOW = 100
"""Tokens in a window, which ends inside of a kernel's tiles."""
DOCUMENT = 150
"""Tokens in a document, which also ends inside of a tile."""
SCATTERED_DOCUMENTS = 40
"""Number of documents in the last example of a packed trial. They need two calls of cuDNN."""
CAP = 2.0
"""A soft cap that changes most scores."""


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
    value_width: int | None = None
    """Features in a head of the values (None: the `width` of the keys)."""
    is_packed: bool = False
    """Whether the kernel gets `Documents`, and no mask."""
    has_chunks: bool = False
    """Whether the kernel joins the attention to several chunks of keys."""
    has_cap: bool = False
    has_sinks: bool = False

    @property
    def width_of_values(self) -> int:
        return self.value_width or self.width


@dataclass(frozen=True)
class AttentionTrial:
    """A `Trial` with all the settings by which a library chooses its kernel for attention."""

    kernel: str
    attend: Callable[..., jax.Array]
    """`attend(trial, query, key, value)` calls the kernel. A bias or sinks may follow."""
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
    value_width: int | None = None
    is_packed: bool = False
    has_chunks: bool = False
    has_cap: bool = False
    has_sinks: bool = False

    @classmethod
    def of(cls, kernel: str, attend: Callable[..., jax.Array], call: Call) -> "AttentionTrial":
        """Returns the trial with the form of a `call`."""
        names = {each.name for each in fields(cls)}
        traits = {name: value for name, value in call._asdict().items() if name in names}
        return cls(kernel, attend, shares_keys=call.key_heads < call.heads, **traits)

    @property
    def name(self) -> str:
        traits = {
            "causal": self.is_causal,
            "window": self.has_window,
            "mask": self.has_mask,
            "bias": self.has_bias,
            "grouped queries": self.shares_keys,
            "deterministic": self.is_deterministic,
            f"values of width {self.value_width}": self.value_width is not None,
            "packed": self.is_packed,
            "chunks": self.has_chunks,
            "soft cap": self.has_cap,
            "sinks": self.has_sinks,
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
        numbers = np.arange(BATCH * self.length).reshape(BATCH, self.length) // DOCUMENT
        if self.is_packed:
            numbers[-1] = np.arange(self.length) % SCATTERED_DOCUMENTS
        return numbers if self.has_mask or self.is_packed else None

    @property
    def length(self) -> int:
        """The number of tokens. Four chunks need a tile each."""
        return 2 * LENGTH if self.has_chunks else LENGTH

    def call(
        self, kernel: Callable[..., jax.Array], operands: Operands, *of_heads: jax.Array
    ) -> jax.Array:
        """Returns `kernel(form, operands, terms, gathered)`. With chunks, one device does the work
        of two groups of queries."""
        band = Band(self.is_causal, self.window)
        form = Form(self.width**-0.5, band, CAP if self.has_cap else None)
        terms = self._terms(band, *of_heads)
        if not self.has_chunks:
            return kernel(form, operands, terms, None)
        tokens = np.arange(self.length).reshape(4, -1)[zigzag_chunks(2)].reshape(2, -1)
        key, value = (x[:, tokens.ravel()] for x in operands[1:])
        parts = []
        for group, own in enumerate(tokens):
            gathered, own_terms = Gathered.of(key, value, terms, jnp.int32(group), groups=2)
            parts.append(
                kernel(form, Operands(*(x[:, own] for x in operands)), own_terms, gathered)
            )
        return jnp.concatenate(parts, axis=1)[:, np.argsort(tokens.ravel())]

    def _terms(self, band: Band, *of_heads: jax.Array) -> Terms:
        bias = of_heads[0] if self.has_bias else None
        sinks = of_heads[0].astype(jnp.float32) if self.has_sinks else None
        terms = Terms(bias=bias, sinks=sinks)
        if self.is_packed:
            numbers = jnp.asarray(self.documents, jnp.int32)
            return terms._replace(documents=Documents(numbers, numbers, bound=self.length))
        if self.mask is None:
            return terms
        mask = jnp.asarray(self.mask)
        if self.has_chunks:  # a window applies to other chunks only through the mask
            mask &= band.shows(self._distances)
        return terms._replace(mask=Mask.of(mask))

    @property
    def _distances(self) -> jax.Array:
        return jnp.arange(self.length)[:, None] - jnp.arange(self.length)

    @property
    def mask(self) -> np.ndarray | None:
        """The `documents` as a mask, [batch, 1, queries, keys]."""
        if (documents := self.documents) is None:
            return None
        return documents[:, None, :, None] == documents[:, None, None]

    @property
    def shapes(self) -> list[jax.ShapeDtypeStruct]:
        """Queries, keys, values, any bias or sinks, and the output's gradient."""
        queries = BATCH, self.length, HEADS, self.width
        keys = BATCH, self.length, HEADS // 2 if self.shares_keys else HEADS, self.width
        values, output = ((*each[:3], self.value_width or self.width) for each in (keys, queries))
        bias = [(1, HEADS, self.length, self.length)] if self.has_bias else []
        sinks = [(1, HEADS)] if self.has_sinks else []
        sizes = queries, keys, values, *bias, *sinks, output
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
        self, query: jax.Array, key: jax.Array, value: jax.Array, *of_heads: jax.Array
    ) -> jax.Array:
        key, value = (jnp.repeat(x, HEADS // x.shape[2], axis=2) for x in (key, value))
        scores = jnp.einsum("bqhd,bkhd->bhqk", query, key) * self.width**-0.5
        if self.has_cap:
            scores = CAP * jnp.tanh(scores / CAP)
        if self.has_bias:
            scores += of_heads[0]
        if self.mask is not None:
            scores = jnp.where(self.mask, scores, -jnp.inf)
        if self.is_causal:
            scores = jnp.where(Band(True, self.window).shows(self._distances), scores, -jnp.inf)
        log_normalizer = jax.nn.logsumexp(scores, axis=-1, keepdims=True)
        if self.has_sinks:
            log_normalizer = jnp.logaddexp(log_normalizer, of_heads[0][..., None, None])
        return jnp.einsum("bhqk,bkhd->bqhd", jnp.exp(scores - log_normalizer), value)


def _with_gradients(attend: Callable[..., jax.Array], *arrays: jax.Array) -> tuple[jax.Array, ...]:
    *inputs, output_gradient = arrays
    output, backward = jax.vjp(attend, *inputs)
    return output, *backward(output_gradient)
