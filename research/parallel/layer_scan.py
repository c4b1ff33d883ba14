"""The one loop over layers, with remat.

A loop on a CPU takes frozen weights of bfloat16 as integers with the same bits. XLA's CPU backend
cannot select from an array of bfloat16. To give a loop the weights of one layer, it converts those
of all layers to float32. It selects integers as they are.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp

from research.base import Tree
from research.parallel.fsdp import gather_again_in_backward
from research.parallel.layout import is_split, with_stated_sharding
from research.parallel.mesh import platform
from research.parallel.pipelines.pipeline import as_activations, as_shares
from research.parallel.remat import REMAT_POLICIES
from research.parallel.sequence_parallel import can_split
from research.parallel.side_effects import as_scan_body

LARGE_ACTIVATIONS = 2**15
"""Number of values in a microbatch from which a faster step is worth a longer compilation."""


@dataclass(frozen=True)
class LayerScan:
    """How layers run one after another."""

    remat: Any = "auto"
    """A name of `REMAT_POLICIES`, `none`, or the options of a `jax.checkpoint`. `auto` is `dots` on
    accelerators, which compute a norm faster than they read its result, and `none` on CPUs."""
    unroll: int = 1
    """Layers in each iteration of the loop."""
    splits_tokens: bool = False
    """Whether `tensor` splits the tokens between the layers."""
    saves_shares: bool = False
    """Whether each device along `tensor` saves only its share of a layer's input."""
    may_be_flat: bool = False
    """Whether a CPU may leave out the loop without stages too: see `_copies_dominate`."""

    def __call__(
        self,
        layer: Callable[[Tree, Tree, Tree], tuple[Tree, Tree]],
        x: Tree,
        rows: Tree,
        frozen: Tree,
        numbers: range | None = None,
    ) -> tuple[Tree, Tree]:
        """Returns `x` after each `layer(x, row, frozen weights)`, and the stacks of their further
        results. `rows` and `frozen` have arrays [layers, ...], of which those with these `numbers`
        run (None: all)."""
        total, mesh = len(jax.tree.leaves(rows)[0]), jax.sharding.get_abstract_mesh()
        numbers, has_bits = (
            numbers or range(total),
            any(map(_is_read_as_bits, jax.tree.leaves(frozen))),
        )
        count, remat = len(numbers), self.remat
        is_flat = _copies_dominate(x, count, self.may_be_flat and remat == "auto" and not has_bits)
        is_flat &= remat in ("auto", "none", "attention", "dots", "dots_without_batch")
        if remat == "auto":
            remat = "none" if platform() == "cpu" and not is_flat else "dots"
        # Without a loop, XLA for CPUs undoes recomputation.
        unroll = 1 if platform() == "cpu" and (remat != "none" or has_bits) else self.unroll
        if isinstance(remat, str):
            # With bits, the backward pass would else keep the converted weights.
            name = "dots_without_batch" if has_bits and remat not in REMAT_POLICIES else remat
            remat = {"policy": REMAT_POLICIES[name]} if name in REMAT_POLICIES else None

        def with_weights(x: Tree, row: tuple[Tree, Tree]) -> tuple[Tree, Tree]:
            return layer(x, row[0], jax.tree.map(_frozen_layer, frozen, row[1]))

        repeats = bool(remat) or mesh.shape.get("stage", 1) > 1 or is_split("embed")
        layout = partial(_split, self.splits_tokens)
        body = with_stated_sharding(as_scan_body(with_weights, repeats), layout)
        if self.saves_shares:
            body, x = partial(_between_shares, body), as_shares(x)
        if remat:
            # Without a loop between the two passes, XLA would reuse what should be recomputed.
            has_no_loop = 2 * min(unroll, count) > count > 1 or count == 1 < total
            body = jax.checkpoint(body, prevent_cse=has_no_loop, **remat)
        else:
            body = gather_again_in_backward(body)
        stacks = (
            rows,
            jax.tree.map(lambda w: jnp.arange(total) if _is_read_as_bits(w) else w, frozen),
        )
        if count < total:
            stacks = jax.tree.map(lambda w: w[numbers.start : numbers.stop], stacks)
        scan: Any = _one_by_one if is_flat else partial(jax.lax.scan, unroll=min(unroll, count))
        y, results = scan(body, x, stacks)
        return as_activations(y) if self.saves_shares else y, results


def _copies_dominate(x: Tree, layers: int, without_stages: bool) -> bool:
    """Returns whether this is a stage on a CPU, with large activations `x` and few `layers`.

    A scan over them would copy each residual twice more, on its way into a slot and out of it. So
    such a stage runs them `_one_by_one`, and saves only the results of matmuls. The scan's own
    copies count `without_stages` too, if that is asked for and the mesh splits only the batch.
    """
    mesh = jax.sharding.get_abstract_mesh()
    applies = "stage" in mesh.manual_axes or (
        without_stages and mesh.shape.get("data") == mesh.size
    )
    size = sum(map(jnp.size, jax.tree.leaves(x)))
    return applies and platform() == "cpu" and layers <= 8 and size >= LARGE_ACTIVATIONS


def _one_by_one(layer: Callable[[Tree, Tree], Any], x: Tree, rows: Tree) -> tuple[Tree, Tree]:
    """Returns `jax.lax.scan(layer, x, rows)`, without a loop in the program."""
    (leaves, structure), results = jax.tree.flatten(rows), []
    for row in zip(*map(jnp.unstack, leaves), strict=True):
        x, result = layer(x, jax.tree.unflatten(structure, row))
        results.append(result)
    return x, jax.tree.map(lambda *each: jnp.stack(each), *results)


def _split(splits_tokens: bool, x: jax.Array) -> jax.Array:
    return (
        as_shares(x)
        if splits_tokens and x.ndim == 3 and can_split(x.shape[1])
        else as_activations(x)
    )


def _between_shares(layer: Callable[..., Any], x: Tree, row: Any) -> tuple[Tree, Tree]:
    y, written = layer(as_activations(as_shares(x)), row)
    return as_shares(y), written


def _is_read_as_bits(frozen: jax.Array) -> bool:
    """Returns whether a loop takes the numbers of these layers in their place. Their bits would be
    a copy of all layers. Weights that `fsdp` gathers stay as they are."""
    return frozen.dtype == jnp.bfloat16 and platform() == "cpu" and not is_split("embed")


def _frozen_layer(stack: jax.Array, row: jax.Array) -> jax.Array:
    if not _is_read_as_bits(stack):
        return row
    # Without the barrier, differentiation would move the conversion to bits out of the loop.
    stack, index = jax.lax.optimization_barrier((stack, row))
    bits = jax.lax.bitcast_convert_type(stack, jnp.uint16)
    bits = jax.lax.dynamic_index_in_dim(bits, index, keepdims=False)
    return jax.lax.bitcast_convert_type(bits, jnp.bfloat16)
