"""Reads and writes single layers of a sharded stack [layers, ...], without gathering the stack."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import PartitionSpec
from jax.typing import DTypeLike

from research.hosts.group.processes import to_host
from research.hosts.system.device_memory import fetched
from research.parallel.spmd.layout import axes_of_spec, spread

Position = tuple[int, ...]
"""The index of a layer: (layer,), or (round, layer of the round)."""

LayerOrder = tuple[int, ...]
"""The layer in each row of a stored stack, or `PADDING` (empty: row n has layer n)."""
PADDING = -1
"""A row of zeros that stands for no layer."""


def order_for(chunks: np.ndarray, count: int) -> LayerOrder:
    """Returns the order in which each stage has the `chunks` [rounds, stages] of `count` layers."""
    chunk_size = -(-count // chunks.size)  # rounded up
    layers = (chunks.reshape(-1, 1) * chunk_size + np.arange(chunk_size)).ravel().tolist()
    if layers == [*range(count)]:
        return ()
    return tuple(layer if layer < count else PADDING for layer in layers)


def rows_of(order: LayerOrder) -> LayerOrder:
    """Returns the row of each layer. As an order, that undoes `order`."""
    return tuple(map(order.index, range(max(order, default=-1) + 1)))


def positions(sizes: Sequence[int], order: LayerOrder) -> list[Position]:
    """Returns the position of each layer in a stack [*sizes, ...] with this `order`."""
    of_rows = [*np.ndindex(*sizes)]
    return [of_rows[row] for row in rows_of(order)] or of_rows


def arranged(stack: jax.Array, order: LayerOrder, axis: int = 0) -> jax.Array:
    """Returns the layers of `stack` in this `order`. XLA partitions slices, but not a gather."""
    if not order:
        return stack
    runs: list[list[int]] = []  # consecutive layers, or one row of padding
    for layer in order:
        previous = runs[-1][-1] if runs else PADDING
        if previous != PADDING and layer == previous + 1:
            runs[-1].append(layer)
        else:
            runs.append([layer])

    def rows(run: list[int]) -> jax.Array:
        if run == [PADDING]:
            return jnp.zeros_like(jax.lax.slice_in_dim(stack, 0, 1, axis=axis))
        return jax.lax.slice_in_dim(stack, run[0], run[-1] + 1, axis=axis)

    return jnp.concatenate([rows(run) for run in runs], axis)


@partial(jax.jit, static_argnums=1)
def across_stages(stack: jax.Array, spec: PartitionSpec) -> jax.Array:
    """Returns a `stack` whose `spec` gives each stage some layers, with a part of every layer on
    each stage. Code outside of a pipeline would otherwise copy all layers to all stages."""
    mesh = jax.sharding.get_abstract_mesh()
    num_leading = tuple(spec).index("stage") + 1
    shape = stack.shape[num_leading:]
    layer_spec = spread(spec[num_leading:], shape, ["stage"], mesh)
    if "stage" not in axes_of_spec(layer_spec):
        # No dimension divides, but XLA pads uneven shards. So pretend that the stages divide all.
        multiples = [size * mesh.shape["stage"] for size in shape]
        layer_spec = spread(spec[num_leading:], multiples, ["stage"], mesh)
    return jax.lax.with_sharding_constraint(
        stack, PartitionSpec(*[None] * num_leading, *layer_spec)
    )


@partial(jax.jit, static_argnums=2)
def layer_at(stack: jax.Array, position: Position, axis: int = 0) -> jax.Array:
    """Returns a copy of the layer at `position`, whose dimensions begin at `axis`."""
    stack = fetched(stack)
    if not position:
        return jnp.copy(stack)
    # XLA for CPUs would convert all layers of bfloat16 to float32, and gather them for a slice.
    bits = stack.view(jnp.uint16) if stack.dtype == jnp.bfloat16 else stack
    index = (*[slice(None)] * axis, *(jnp.reshape(number, 1) for number in position))
    return bits.at[index].get(mode="clip").squeeze(axis).view(stack.dtype)


def with_layer(stack: jax.Array, layer: jax.Array, position: Position, axis: int) -> jax.Array:
    """Returns `stack` with `layer` at `position`. Each device changes only its own shard."""
    dimensions = tuple(range(axis, axis + len(position)))
    is_chosen = jnp.array(True)
    for dimension, number in zip(dimensions, position, strict=True):
        is_chosen &= jax.lax.broadcasted_iota(int, stack.shape, dimension) == number
    return jnp.where(is_chosen, jnp.expand_dims(layer, dimensions), fetched(stack))


@dataclass(frozen=True)
class Layers:
    """Stands for an array of a module, which stays at some `positions` of a stored `stack`."""

    stack: jax.Array | np.ndarray
    positions: Sequence[Position]
    shape: tuple[int, ...]
    dtype: DTypeLike

    @classmethod
    def of(cls, array: Any) -> "Layers":
        """Returns any array as layers: its rows if they are large matrices, or else all of it."""
        if isinstance(array, Layers):
            return array
        has_rows = array.ndim > 2 and math.prod(array.shape[1:]) >= 2**16
        positions: list[Position] = [(row,) for row in range(array.shape[0])] if has_rows else [()]
        return cls(array, positions, array.shape, array.dtype)

    def astype(self, dtype: DTypeLike) -> "Layers":
        return replace(self, dtype=dtype)

    def on_host(self, index: Position = ()) -> np.ndarray:
        """Returns `array[index]` in NumPy. All processes must call this."""
        if len(self.shape) + len(self.positions[0]) == self.stack.ndim:  # it is one layer
            return self._read((*self.positions[0], *index))
        if not index:
            return np.stack([*self])
        layer, *within_layer = index
        return self._read((*self.positions[layer], *within_layer))

    def __iter__(self) -> Iterator[np.ndarray]:
        """Yields one layer after the other in NumPy. All processes must call this."""
        return map(self._read, self.positions)

    def _read(self, position: Position) -> np.ndarray:
        if isinstance(self.stack, jax.Array):
            with jax.set_mesh(None):  # the caller's mesh may have other devices
                layer = to_host(layer_at(self.stack, position))
        else:
            layer = np.asarray(self.stack[position])
        return layer if layer.dtype == self.dtype else layer.astype(self.dtype)
