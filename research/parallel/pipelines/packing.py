"""Brings the weights of unequal pieces to their stages, and their gradients back.

One program runs on all devices, so its arrays have one shape on all stages. Between steps, each
stage stores a part of every weight. A step packs the weights of each piece into a row:

    stored                 packed, on stage s           exchanged
    w0 [a / stage, b]      row 0: part s of w0          stage 0: all parts of w0
    w1 [c, d / stage]      row 1: part s of w1 and w2   stage 1: all parts of w1 and w2
    w2 [e / stage]

A device packs only its own shards. So `fsdp` and `tensor` still split the unpacked weights, and
nothing is sent over them. A weight that two pieces read is in both rows.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from research.parallel.pipelines.pipeline import StageContext, at, empty_sums
from research.parallel.spmd.fsdp import are_whole
from research.parallel.spmd.layout import axes_of_dimension, rule_of, sharding_of_array

Arrays = list[jax.Array]


@dataclass(frozen=True)
class Shards:
    """The form [devices of a stage, stages, *shape of a shard] of a weight."""

    shape: tuple[int, ...]
    """The shape of the weight."""
    dtype: jnp.dtype
    split: tuple[tuple[str, ...], ...]
    """The mesh axes of each of its dimensions."""

    @classmethod
    def of(cls, weight: jax.Array, stored: jax.ShapeDtypeStruct | None) -> "Shards | None":
        """Returns the form of a `weight` that is placed like `stored`, if `stage` splits it."""
        spec = () if stored is None else tuple(sharding_of_array(stored).spec)
        entries = map(axes_of_dimension, (*spec, *[None] * (weight.ndim - len(spec))))
        gathered = rule_of("embed").mesh_axes if are_whole() else ()
        split = tuple(tuple(axis for axis in axes if axis not in gathered) for axes in entries)
        if not any("stage" in axes for axes in split):
            return None
        return cls(weight.shape, weight.dtype, split)

    @property
    def axes(self) -> tuple[str, ...]:
        """The mesh axes within a stage that split the weight."""
        names = jax.sharding.get_abstract_mesh().axis_names
        used = {axis for axes in self.split for axis in axes} - {"stage"}
        return tuple(name for name in names if name in used)

    @property
    def spec_on_stage(self) -> jax.P:
        return jax.P(*(tuple(a for a in axes if a != "stage") or None for axes in self.split))

    @property
    def shard_shape(self) -> tuple[int, ...]:
        return tuple(n // _size(axes) for n, axes in zip(self.shape, self.split, strict=True))

    def _unfolded(self) -> tuple[list[int], list[int]]:
        """Returns a shape with a dimension for each mesh axis, and an order with these first."""
        names: list[str | int] = []
        sizes = []
        for dimension, (axes, size) in enumerate(zip(self.split, self.shard_shape, strict=True)):
            names += [*axes, dimension]
            sizes += [*(_size([axis]) for axis in axes), size]
        return sizes, [*map(names.index, (*self.axes, "stage", *range(len(self.shape))))]

    def separate(self, weight: jax.Array) -> jax.Array:
        """Returns a weight in this form. Each device keeps its values."""
        sizes, order = self._unfolded()
        shards = weight.reshape(sizes).transpose(order)
        shards = shards.reshape(_size(self.axes), _size(["stage"]), *self.shard_shape)
        return jax.lax.with_sharding_constraint(shards, jax.P(self.axes or None, "stage"))

    def join(self, shards: jax.Array) -> jax.Array:
        """Inverts `separate`. A shard may be flat."""
        sizes, order = self._unfolded()
        unfolded = shards.reshape([sizes[dimension] for dimension in order])
        return unfolded.transpose(np.argsort(order).tolist()).reshape(self.shape)


def _size(axes: Sequence[str]) -> int:
    return math.prod(jax.sharding.get_abstract_mesh().shape[axis] for axis in axes)


class Item(NamedTuple):
    """A weight in a row, by its number. If no axis splits its `rows`, it may have only some."""

    number: int
    rows: range | None


class _Group(NamedTuple):
    """Weights that can share an array."""

    dtype: jnp.dtype
    axes: tuple[str, ...]


class Packing:
    """The rows of weights with these `forms`, in which each piece has its `items`."""

    def __init__(
        self, forms: Sequence[Shards], items: Sequence[Sequence[Item]], context: StageContext
    ):
        self._forms = forms
        self._context = context
        self._rows: dict[_Group, list[list[Item]]] = {}
        for piece, of_piece in enumerate(items):
            for item in dict.fromkeys(of_piece):
                group = _Group(forms[item.number].dtype, forms[item.number].axes)
                self._rows.setdefault(group, [[] for _ in items])[piece].append(item)

    def to_stages(self, shards: Arrays) -> Arrays:
        """Returns this stage's rows, [rounds, stages, devices of a stage, length] for each group,
        given its `shards` of all weights, [devices of a stage, 1, *shape of a shard]."""
        return [*map(self._exchanged, self._packed(shards), self._rows)]

    def from_stages(self, gradients: Arrays, shards: Arrays) -> Arrays:
        """Returns the gradients of the `shards`, given those of the rows."""
        _, unpack = jax.vjp(self._packed, empty_sums(shards))
        [of_shards] = unpack([*map(self._exchanged, gradients, self._rows)])
        return of_shards

    def unpacked(self, rows: Arrays, piece: int) -> dict[Item, jax.Array]:
        """Returns the weights of a `piece`, given the `rows` of its round."""
        weights = {}
        for row, (group, items) in zip(rows, self._rows.items(), strict=True):
            ends = np.cumsum([*map(self._length, items[piece])], dtype=int).tolist()
            *parts, _padding = jnp.split(_placed(row, group), ends, axis=-1)
            for item, part in zip(items[piece], parts, strict=True):
                form = self._form(item)
                weight = form.join(_placed(part, group).swapaxes(0, 1))
                weights[item] = jax.lax.with_sharding_constraint(weight, form.spec_on_stage)
        return weights

    def _form(self, item: Item) -> Shards:
        form = self._forms[item.number]
        return form if item.rows is None else replace(form, shape=(len(item.rows), *form.shape[1:]))

    def _length(self, item: Item) -> int:
        return math.prod(self._form(item).shard_shape)

    def _packed(self, shards: Arrays) -> Arrays:
        """Returns [rounds, receiving stage, devices of a stage, length] for each group."""
        chunks = self._context.schedule.chunks

        def flat(item: Item) -> jax.Array:
            shard = shards[item.number]
            if item.rows is not None:
                shard = shard[:, :, item.rows.start : item.rows.stop]
            return jax.lax.collapse(shard, 1)

        packed = []
        for group, by_piece in self._rows.items():
            lengths = [sum(map(self._length, items)) for items in by_piece]
            dtype = shards[max(by_piece, key=len)[0].number].dtype  # gradients have 32 bits
            rows = []
            for piece in chunks.flat:
                padding = jnp.zeros((_size(group.axes), max(lengths) - lengths[piece]), dtype)
                rows.append(jnp.concatenate([*map(flat, by_piece[piece]), padding], axis=1))
            packed.append(_placed(jnp.stack(rows).reshape(*chunks.shape, *rows[0].shape), group))
        return packed

    def _exchanged(self, rows: jax.Array, group: _Group) -> jax.Array:
        """Returns the all-to-all of `rows` [rounds, stages, ...], by a permutation per shift."""
        stage = self._context.stage
        stages = self._context.schedule.stages
        by_receiver = _placed(rows, group).swapaxes(0, 1)
        for shift in range(1, stages):
            links = [(sender, (sender + shift) % stages) for sender in range(stages)]
            message = _placed(at(by_receiver, (stage + shift) % stages), group)
            received = _placed(jax.lax.ppermute(message, "stage", links), group)
            rows = jax.lax.dynamic_update_index_in_dim(rows, received, (stage - shift) % stages, 1)
        return _placed(rows, group)


def _placed(rows: jax.Array, group: _Group) -> jax.Array:
    """Returns `rows` [..., devices of a stage, length], of which each device has its own."""
    leading = [None] * (rows.ndim - 2)
    return jax.lax.with_sharding_constraint(rows, jax.P(*leading, group.axes or None, None))
