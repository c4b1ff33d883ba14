"""Moves the arrays of an attention from the user's axes to those of a kernel, and its result back.

A kernel's arrays are [batch, tokens, heads, features]. `pattern.py` has labelled the axes
of the user's arrays, which may come in any order, and may be split or merged.
"""

import math
from collections.abc import Sequence

import jax
import jax.numpy as jnp

from research.parallel.jaxprs.rewriting import shape_of
from research.parallel.rewrites.attention.pattern import (
    FEATURES,
    VALUE_FEATURES,
    Attention,
    Axis,
    Labelled,
)


def grouped(
    attention: Attention, x: jax.Array, axes: list[Axis], groups: Sequence[list[int]]
) -> jax.Array:
    """Returns an array `x` that has these `axes` with one axis for each of some `groups` of labels.

    The groups [b], [q], [h, g], [d] turn [b, h, g, q, d] into [b, q, h·g, d]. A group whose labels
    the array lacks gets size 1.
    """
    labels = [label for axis in axes for label in axis]
    present = [[label for label in group if label in labels] for group in groups]
    x = x.reshape([_size(attention, label) for label in labels])
    x = x.transpose([labels.index(label) for group in present for label in group])
    return x.reshape([math.prod(_size(attention, label) for label in group) for group in present])


def by_pairs(
    attention: Attention, array: jax.Array, term: Labelled, repeated: list[int]
) -> jax.Array:
    """Returns the `array` of a `term` as [batch, heads, queries, keys]. It has size 1 for the
    `repeated` labels, along which the program has only broadcast it."""
    is_repeated_axis = [not {*axis}.isdisjoint(repeated) for axis in term.axes]
    once = array[tuple(slice(1 if flag else None) for flag in is_repeated_axis)]
    axes = [tuple(label for label in axis if label not in repeated) for axis in term.axes]
    full = jnp.broadcast_to(once, [attention.size(axis) for axis in axes])
    all_heads = attention.heads + attention.group
    groups = attention.batch, all_heads, [attention.queries], [attention.keys]
    return grouped(attention, full, axes, groups)


def in_axes_of_output(attention: Attention, y: jax.Array, groups: Sequence[list[int]]) -> jax.Array:
    """Returns a kernel's result [batch, tokens, heads, features] as the user's second matmul.

    The output's axes of size 1 are added before the transposition. XLA then cancels it with the
    user's next one. With a reshape between them, the step would store the result twice.
    """
    labels = [label for group in groups for label in group if _size(attention, label) > 1]
    labels.append(VALUE_FEATURES)
    sizes = [_size(attention, label) for label in labels]
    order = []
    for axis in attention.output.axes:
        positions = [labels.index(label) for label in axis if label in labels]
        if not positions:
            positions = [len(sizes)]
            sizes.append(1)
        order += positions
    output = shape_of(attention.output.array)
    return y.reshape(sizes).transpose(order).reshape(output.shape).astype(output.dtype)


def _size(attention: Attention, label: int) -> int:
    widths = {FEATURES: attention.width, VALUE_FEATURES: attention.value_width}
    return widths[label] if label in widths else attention.sizes[label]
