"""Joins cuDNN's attention from parts of the keys: chunks of a sequence, and sinks.

cuDNN's causal band begins at the first query and the first key, so it cannot take the late queries
of a sequence alone. But a chunk of queries sees a triangle of its own keys, and rectangles of
earlier ones. Each is one call, and their softmaxes are joined (Milakov and Gimelshein 2018,
arXiv:1805.02867):

    l = log Σ_b exp(l_b)        o = Σ_b exp(l_b - l) · o_b

where l_b is the logarithm of a part's normalizer, and o_b its output. A sink is a part with l_b =
its score and o_b = 0. JAX takes no derivative by cuDNN's normalizer, so this file has its own
backward pass. It gives each call the joined l and o, and adds up the gradients:

    d sink = -Σ over queries of  exp(sink - l) · (do · o)
"""

from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.ad_checkpoint import checkpoint_name
from jax.typing import ArrayLike

from research.base import Tree
from research.parallel.kernels import cudnn_calls
from research.parallel.kernels.attention_inputs import Band, Form, Gathered, Operands, Terms
from research.parallel.kernels.cudnn_calls import Part
from research.parallel.layer_stacks.remat import ATTENDED, SAVED

UNROLLED_CALLS = 6
"""Forward calls for gathered keys in one turn of their loop: all of them for four groups of
queries. Without a loop, XLA makes no whole copy of the keys and values before it slices them."""

Sums = Operands
"""The gradients of the operands so far."""


@partial(jax.custom_vjp, nondiff_argnums=(0, 1))
def attention_in_parts(
    form: Form, size: int | None, operands: Operands, terms: Terms, gathered: Gathered | None
) -> jax.Array:
    """Returns the attention to a device's own keys, and to any `gathered` ones. It takes no bias.

    The own keys are read in causal chunks of this `size` (None: in one call). A window applies to
    earlier chunks only through the mask. Each query must see a key.
    """
    return _joined(form, size, operands, terms, gathered).out


def _joined(
    form: Form, size: int | None, operands: Operands, terms: Terms, gathered: Gathered | None
) -> Part:
    assert terms.bias is None
    if size is None:
        whole = cudnn_calls.forward(form, operands, terms)
    else:
        whole = cudnn_calls.without_keys(operands)
        for loop in _loops_over_own_keys(form, size, operands, terms):
            whole = loop.forward(whole)
    if gathered is not None:
        # Unrolled calls with a mask or documents would each keep arrays of their own.
        is_plain = gathered.terms.mask is None and gathered.terms.documents is None
        loop = _loop_over_gathered(form, operands.query, gathered)
        whole = loop.forward(whole, unroll=UNROLLED_CALLS if is_plain else 1)
    if terms.sinks is not None:
        whole = _merged(whole, Part(jnp.float32(0), terms.sinks))
    return whole._replace(out=whole.out.astype(operands.query.dtype))


def _forward(
    form: Form, size: int | None, operands: Operands, terms: Terms, gathered: Gathered | None
) -> tuple[jax.Array, Tree]:
    whole = _joined(form, size, operands, terms, gathered)
    whole = checkpoint_name(checkpoint_name(whole, SAVED), ATTENDED)
    return whole.out, (operands, terms, gathered, whole)


def _backward(form: Form, size: int | None, saved: Tree, gradient: jax.Array) -> Tree:
    operands, terms, gathered, whole = saved
    if size is None:
        sums = cudnn_calls.backward(form, operands, terms, whole, gradient)
    else:
        sums = jax.tree.map(_wide_zeros, operands)
        for loop in _loops_over_own_keys(form, size, operands, terms):
            sums = loop.backward(sums, whole, gradient)

    of_gathered = None
    if gathered is not None:
        # This loop waits for no other call, so its results can travel while those run. A chunk of
        # keys gets at most two terms, and needs no wider sum.
        zeros = jnp.zeros_like(gathered.key), jnp.zeros_like(gathered.value)
        loop = _loop_over_gathered(form, operands.query, gathered)
        query, key, value = loop.backward(Sums(_wide_zeros(sums.query), *zeros), whole, gradient)
        sums = sums._replace(query=sums.query + query)
        of_gathered = jax.tree.map(lambda _: None, gathered)._replace(key=key, value=value)

    of_sinks = None
    if terms.sinks is not None:
        inner = (gradient.astype(jnp.float32) * whole.out).sum(-1)
        of_sinks = -(jnp.exp(terms.sinks - whole.log_normalizer) * inner).sum((0, 1))[None]
    gradients = jax.tree.map(lambda total, x: total.astype(x.dtype), sums, operands)
    return gradients, Terms(sinks=of_sinks), of_gathered


attention_in_parts.defvjp(_forward, _backward)


def _wide_zeros(x: jax.Array) -> jax.Array:
    return jnp.zeros(x.shape, jnp.float32)


def _merged(first: Part, second: Part) -> Part:
    """Returns the attention to the keys of both parts, in float32."""
    log_normalizer = jnp.logaddexp(first.log_normalizer, second.log_normalizer)
    finite = jnp.where(jnp.isneginf(log_normalizer), 0, log_normalizer)  # if neither has a key
    first_share = jnp.exp(first.log_normalizer - finite)[..., None]
    second_share = jnp.exp(second.log_normalizer - finite)[..., None]
    return Part(first_share * first.out + second_share * second.out, log_normalizer)


class _Loop(NamedTuple):
    """Calls of cuDNN with one form, each for a chunk of queries and a chunk of keys."""

    form: Form
    size: int
    operands: Operands
    terms: Terms
    readers: ArrayLike
    """The chunk of queries in each call."""
    keys: ArrayLike
    """The chunk of keys in each call."""

    def forward(self, whole: Part, unroll: int = 1) -> Part:
        """Returns the attention so far, joined with that of all calls."""

        def add_call(whole: Part, starts: Operands) -> tuple[Part, None]:
            part = cudnn_calls.forward(self.form, *self._inputs(starts))
            merged = _merged(self._read(whole, starts.query), part)
            return jax.tree.map(partial(_write, start=starts.query), whole, merged), None

        wide = whole._replace(out=whole.out.astype(jnp.float32))
        return jax.lax.scan(add_call, wide, self._starts(), unroll=unroll)[0]

    def backward(self, sums: Sums, whole: Part, gradient: jax.Array) -> Sums:
        """Returns the `sums` with the gradients of all calls."""

        def add_call(sums: Sums, starts: Operands) -> tuple[Sums, None]:
            rows = self._read((whole, gradient), starts.query)
            gradients = cudnn_calls.backward(self.form, *self._inputs(starts), *rows)
            added = jax.tree.map(jnp.add, jax.tree.map(self._read, sums, starts), gradients)
            return jax.tree.map(_write, sums, added, starts), None

        return jax.lax.scan(add_call, sums, self._starts())[0]

    def _starts(self) -> Operands:
        """Returns the first token of each operand in each call."""
        # Masks are equal in all layers, so JAX would compute those of all calls before the loop
        # over layers, in quadratic memory. This zero depends on the layer, and XLA removes it.
        zero = jnp.count_nonzero(self.operands.query[..., :0])
        queries, keys = (zero + self.size * jnp.asarray(x) for x in (self.readers, self.keys))
        return Operands(queries, keys, keys)

    def _inputs(self, starts: Operands) -> tuple[Operands, Terms]:
        rows, columns = (start + jnp.arange(self.size) for start in (starts.query, starts.key))
        return jax.tree.map(self._read, self.operands, starts), self.terms.at(rows, columns)

    def _read(self, tree: Tree, start: jax.Array) -> Tree:
        return jax.tree.map(lambda x: jax.lax.dynamic_slice_in_dim(x, start, self.size, 1), tree)


def _write(array: jax.Array, chunk: jax.Array, start: jax.Array) -> jax.Array:
    return jax.lax.dynamic_update_slice_in_dim(array, chunk, start, axis=1)


def _loops_over_own_keys(form: Form, size: int, operands: Operands, terms: Terms) -> list[_Loop]:
    """Returns the loop over the triangles, and that over the rectangles which the band reaches."""
    length = operands.query.shape[1]
    chunks = np.arange(length // size)
    distance = chunks[:, None] - chunks
    nearest = (distance - 1) * size + 1  # from a key to a query
    readers, keys = np.nonzero((distance > 0) & (nearest < (form.band.window or length)))
    return [
        _Loop(form, size, operands, terms, chunks, chunks),
        _Loop(form._replace(band=Band()), size, operands, terms, readers, keys),
    ]


def _loop_over_gathered(form: Form, query: jax.Array, gathered: Gathered) -> _Loop:
    operands = Operands(query, gathered.key, gathered.value)
    rectangles = form._replace(band=Band())
    return _Loop(rectangles, gathered.size, operands, gathered.terms, *gathered.pairs())
