"""The forward and the backward pass of cuDNN's attention, for one part of the keys.

The forward pass also returns the logarithm of each query's normalizer. The backward pass takes the
output and the normalizer of *all* keys, and returns this part's terms of the gradients (Dao et al.
2022, arXiv:2205.14135, Algorithm 4). `cudnn_parts.py` joins such parts.

cuDNN's packed layout computes only the scores within documents. It needs contiguous documents, and
a static bound on their number. So a stable sort puts the tokens of each document together, which
keeps their causal order. A loop then calls cuDNN with `MAX_DOCUMENTS` documents at a time:

    documents    7 7 2 7 2 5        sorted    2 2 5 7 7 7        starts 0, 2, 3 and lengths 2, 1, 3
"""

from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.custom_batching import sequential_vmap

from research.base import Tree
from research.hosts.system import jax_internals
from research.parallel.kernels.attention_inputs import Documents, Form, Operands, Terms

HIDDEN_BIAS = -(2.0**41)
"""The bias of a hidden key. JAX turns a mask into the same one."""
MAX_DOCUMENTS = 32
"""Number of an example's documents in one call. cuDNN stores so many normalizers for each query,
which is half of the output's size for heads of width 128."""


class Part(NamedTuple):
    """The attention to some keys. A query that sees none has the output 0 and the normalizer 0."""

    out: jax.Array  # [batch, queries, heads, features]
    log_normalizer: jax.Array  # [batch, queries, heads] float32


def forward(form: Form, operands: Operands, terms: Terms) -> Part:
    """Returns the attention to the keys that a mask or the documents in `terms` leave."""
    if terms.documents is not None:
        return _packed_forward(form, operands, terms.documents)
    out, statistics = _forward(form, operands, _mask_argument(operands, terms))
    part = Part(out, statistics.swapaxes(1, 2))
    if terms.mask is None:
        return part
    return _selected(part.log_normalizer > HIDDEN_BIAS / 2**10, part, without_keys(operands))


def backward(
    form: Form, operands: Operands, terms: Terms, whole: Part, gradient: jax.Array
) -> Operands:
    """Returns the terms of the gradients, given the `whole` attention and its `gradient`."""
    if terms.documents is not None:
        return _packed_backward(form, operands, terms.documents, whole, gradient)
    results = whole.out, whole.log_normalizer.swapaxes(1, 2)
    return _backward(form, operands, _mask_argument(operands, terms), results, gradient)


def _mask_argument(operands: Operands, terms: Terms) -> dict[str, jax.Array]:
    if terms.mask is None:
        return {}
    return {"mask": terms.mask.array(operands.query.shape[1], operands.key.shape[1])}


def without_keys(operands: Operands) -> Part:
    """Returns the attention of queries that see no key."""
    rows = operands.query.shape[:3]
    out = jnp.zeros((*rows, operands.value.shape[3]), operands.query.dtype)
    return Part(out, jnp.full(rows, -jnp.inf, jnp.float32))


def _selected(is_new: jax.Array, new: Tree, old: Tree) -> Tree:
    """Returns the `new` arrays where `is_new`, which has their first dimensions."""

    def select(new: jax.Array, old: jax.Array) -> jax.Array:
        return jnp.where(jnp.expand_dims(is_new, range(is_new.ndim, new.ndim)), new, old)

    return jax.tree.map(select, new, old)


# JAX's function -----------------------------------------------------------------------------------
# Its rule for `vmap` fails for packed documents and for narrow values, so a loop replaces it.


def _call(form: Form, operands: Operands, arguments: dict[str, jax.Array]) -> Tree:
    """Returns the output, and the log normalizers [batch · documents, heads, queries]."""
    mask_type = ["PADDING"] if "q_offsets" in arguments else []
    options: dict[str, object] = {"scale": form.scale}
    if form.band.is_causal:
        mask_type.append("CAUSAL")
        options["sliding_window_length"] = form.band.window
    query, key, value = operands
    return jax_internals.cudnn_attention(
        query, key, value, "_".join(mask_type) or "NO_MASK", **arguments, **options
    )


def _forward(form: Form, operands: Operands, arguments: dict[str, jax.Array]) -> Tree:
    return sequential_vmap(partial(_call, form))(operands, arguments)


def _backward(
    form: Form, operands: Operands, arguments: Tree, results: Tree, gradient: jax.Array
) -> Operands:
    @sequential_vmap
    def gradients(operands: Operands, arguments: Tree, results: Tree, gradient: jax.Array) -> Tree:
        # JAX offers the backward pass only with the results that its forward pass has saved. With
        # others in their place, nothing reads that forward pass, and XLA removes it.
        own, pullback = jax.vjp(partial(_call, form, arguments=arguments), operands)
        replacements = dict(zip(map(id, own), results, strict=True))
        if not replacements.keys() <= {*map(id, jax.tree.leaves(pullback))}:
            raise NotImplementedError("JAX does not save the results of cuDNN's attention")
        pullback = jax.tree.map(lambda saved: replacements.get(id(saved), saved), pullback)
        return pullback((gradient, jnp.zeros_like(results[1])))[0]

    return gradients(operands, arguments, results, gradient)


# Packed documents ---------------------------------------------------------------------------------


class _Sorted(NamedTuple):
    """The queries or the keys in the order of their documents.

    A *segment* is a document that has both queries and keys. They are numbered in each example.
    """

    order: jax.Array  # [batch, tokens]: the token at each place
    places: jax.Array  # [batch, tokens]: the place of each token
    segments: jax.Array  # [batch, tokens]: the segment at each place, or -1
    starts: jax.Array  # [batch, documents]: the first place of each document
    lengths: jax.Array  # [batch, documents]

    def sort(self, x: jax.Array) -> jax.Array:
        return _rows(x, self.order)

    def restore(self, x: jax.Array) -> jax.Array:
        return _rows(x, self.places)

    def are_in(self, turn: jax.Array) -> jax.Array:
        """Returns the places that cuDNN writes in a `turn` of the loop. It leaves the others."""
        return self.segments // MAX_DOCUMENTS == turn


class _Packing(NamedTuple):
    """The sorted tokens of a call."""

    queries: _Sorted
    keys: _Sorted
    counts: jax.Array  # [batch, documents]: the number of segments up to and with each document

    @classmethod
    def of(cls, documents: Documents, batch: int) -> "_Packing":
        sides = [
            jnp.broadcast_to(numbers, (batch, numbers.shape[1]))
            for numbers in (documents.of_queries, documents.of_keys)
        ]
        count_tokens = jax.vmap(partial(jnp.bincount, length=documents.bound))
        all_lengths = [count_tokens(numbers).astype(jnp.int32) for numbers in sides]
        is_segment = (all_lengths[0] > 0) & (all_lengths[1] > 0)
        counts = is_segment.cumsum(1, dtype=jnp.int32)
        segment_of_document = jnp.where(is_segment, counts - 1, -1)

        def in_order(numbers: jax.Array, lengths: jax.Array) -> _Sorted:
            order = jnp.argsort(numbers, axis=1, stable=True)
            segments = _rows(segment_of_document, _rows(numbers, order))
            starts = lengths.cumsum(1) - lengths
            return _Sorted(order, jnp.argsort(order, axis=1), segments, starts, lengths)

        queries, keys = map(in_order, sides, all_lengths)
        return cls(queries, keys, counts)

    @property
    def turns(self) -> jax.Array:
        return -(-self.counts[:, -1].max() // MAX_DOCUMENTS)

    def sort(self, operands: Operands) -> Operands:
        query, key, value = operands
        return Operands(self.queries.sort(query), self.keys.sort(key), self.keys.sort(value))

    def arguments(self, turn: jax.Array) -> dict[str, jax.Array]:
        """Returns cuDNN's lengths and offsets in a `turn`. Unused segments are empty."""
        segments = turn * MAX_DOCUMENTS + jnp.arange(MAX_DOCUMENTS)
        documents = (self.counts[:, None] <= segments[:, None]).sum(-1)
        is_used = segments < self.counts[:, -1:]
        arguments = {}
        for name, side in (("q", self.queries), ("kv", self.keys)):
            starts = jnp.where(is_used, _rows(side.starts, documents), side.order.shape[1])
            arguments[f"{name}_seqlen"] = jnp.where(is_used, _rows(side.lengths, documents), 0)
            # JAX joins the rows of all examples, without their negative entries.
            arguments[f"{name}_offsets"] = jnp.pad(starts, ((0, 0), (0, 1)), constant_values=-1)
        return arguments


def _rows(x: jax.Array, indices: jax.Array) -> jax.Array:
    """Returns the entries of each example of `x` at its `indices`, [batch, count, ...]."""
    return jax.vmap(partial(jnp.take, axis=0, mode="clip"))(x, indices)


def _packed_forward(form: Form, operands: Operands, documents: Documents) -> Part:
    batch, length, heads, _ = operands.query.shape
    packing = _Packing.of(documents, batch)
    queries = packing.queries
    in_order = packing.sort(operands)

    def add_turn(turn: jax.Array, done: Part) -> Part:
        arguments = packing.arguments(turn)
        out, statistics = _forward(form, in_order, arguments)
        # cuDNN has a row of normalizers for each segment, which begins with its first query.
        slots = queries.segments % MAX_DOCUMENTS
        within = jnp.arange(length) - _rows(arguments["q_offsets"], slots)
        statistics = statistics.reshape(batch, MAX_DOCUMENTS, heads, length)
        normalizers = statistics[jnp.arange(batch)[:, None], slots, :, within]
        return _selected(queries.are_in(turn), Part(out, normalizers), done)

    part = jax.lax.fori_loop(0, packing.turns, add_turn, without_keys(operands))
    return jax.tree.map(queries.restore, part)


def _packed_backward(
    form: Form, operands: Operands, documents: Documents, whole: Part, gradient: jax.Array
) -> Operands:
    batch, length, heads, _ = operands.query.shape
    packing = _Packing.of(documents, batch)
    queries, keys, _ = packing
    in_order = packing.sort(operands)
    out, normalizers, gradient = map(queries.sort, (*whole, gradient))

    def add_turn(turn: jax.Array, done: Operands) -> Operands:
        arguments = packing.arguments(turn)
        places = arguments["q_offsets"][:, :-1, None] + jnp.arange(length)
        statistics = _rows(normalizers, places).reshape(-1, length, heads).swapaxes(1, 2)
        new = _backward(form, in_order, arguments, (out, statistics), gradient)
        of_query = _selected(queries.are_in(turn), new.query, done.query)
        return Operands(of_query, *_selected(keys.are_in(turn), new[1:], done[1:]))

    sums = jax.lax.fori_loop(0, packing.turns, add_turn, jax.tree.map(jnp.zeros_like, in_order))
    return Operands(queries.restore(sums.query), keys.restore(sums.key), keys.restore(sums.value))
