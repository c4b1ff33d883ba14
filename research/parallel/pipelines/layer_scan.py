"""The one loop over layers, with remat.

    for row in rows:                    body = jax.checkpoint(layer, policy=policy)
        x, result = layer(x, row)  ->   x, results = jax.lax.scan(body, x, rows)

A loop on a CPU takes frozen weights of bfloat16 as integers with the same bits. XLA's CPU backend
cannot select from an array of bfloat16. To give a loop the weights of one layer, it converts those
of all layers to float32. It selects integers as they are.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
from jax.experimental.layout import Layout, with_layout_constraint

from research.base import Tree
from research.parallel.jaxprs.side_effects import as_scan_body
from research.parallel.jaxprs.tracing import known_primitives
from research.parallel.layer_stacks.remat import REMAT_POLICIES, ByLayer
from research.parallel.layer_stacks.stacks import unstack_arrays
from research.parallel.pipelines.pipeline import as_activations, as_shares
from research.parallel.spmd.fsdp import gather_again_in_backward
from research.parallel.spmd.layout import is_split, with_stated_sharding
from research.parallel.spmd.mesh import platform
from research.parallel.spmd.sequence_parallel import can_split

LARGE_ACTIVATIONS = 2**15
"""Number of values in a microbatch from which a faster step is worth a longer compilation."""
_MAX_FLAT_LAYERS = 8
"""Number of layers up to which a CPU may run them without a loop."""
_REMAT_WITHOUT_LOOP = ("auto", "none", "attention", "dots", "dots_without_batch")
"""The settings of `remat` with which a CPU may run layers without a loop."""

Body = Callable[[Tree, Tree], tuple[Tree, Tree]]
"""`body(x, row)` returns the next `x` and a further result, as for `jax.lax.scan`."""
Remat = str | dict[str, Any] | None
"""The name of a policy, or the options of a `jax.checkpoint`."""


@dataclass(frozen=True)
class LayerScan:
    """How layers run one after another."""

    remat: Remat = "auto"
    """A name of `REMAT_POLICIES`, `none`, the text of a `ByLayer`, or the options of a
    `jax.checkpoint`. `auto` is `dots` on accelerators, which compute a norm faster than they read
    its result, and `none` on CPUs."""
    unroll: int = 1
    """Layers in each iteration of the loop."""
    splits_tokens: bool = False
    """Whether `tensor` splits the tokens between the layers."""
    saves_shares: bool = False
    """Whether each device along `tensor` saves only its share of a layer's input."""
    may_be_flat: bool = False
    """Whether a CPU may leave out the loop without stages too: see `_copies_dominate`."""

    @known_primitives()  # our policies need them, also where a user's `jax.jit` calls the layers
    def __call__(
        self,
        layer: Callable[[Tree, Tree, Tree], tuple[Tree, Tree]],
        x: Tree,
        rows: Tree,
        frozen: Tree,
        numbers: range | None = None,
    ) -> tuple[Tree, Tree]:
        """Returns `x` after each `layer(x, row, frozen weights)`, and the stacked further results.

        `rows` and `frozen` have arrays [layers, ...]. The layers with these `numbers` run (None:
        all).
        """
        num_stored = len(jax.tree.leaves(rows)[0])
        numbers = numbers or range(num_stored)
        if by_layer := ByLayer.of(self.remat):
            return self._in_two_loops(by_layer, layer, x, rows, frozen, numbers)
        num_layers = len(numbers)
        has_bits = any(map(_is_read_as_bits, jax.tree.leaves(frozen)))

        is_flat = self._is_flat(x, num_layers, has_bits)
        remat = self._chosen_remat(is_flat)
        unroll = min(self.unroll, num_layers)
        if platform() == "cpu" and (remat != "none" or has_bits):
            # Without a loop, XLA for CPUs undoes recomputation.
            unroll = min(1, num_layers)
        checkpoint_options = _checkpoint_options(remat, has_bits)

        body = self._body(layer, frozen, has_remat=bool(checkpoint_options))
        if self.saves_shares:
            x = _only_values(as_shares, x)
        if checkpoint_options:
            # Without a loop between the two passes, XLA would reuse what should be recomputed.
            is_one_iteration = 1 < num_layers < 2 * unroll
            is_single_of_several = num_layers == 1 and num_stored > 1
            prevent_cse = is_one_iteration or is_single_of_several
            body = jax.checkpoint(body, prevent_cse=prevent_cse, **checkpoint_options)
        else:
            body = gather_again_in_backward(body)

        stacks = (rows, jax.tree.map(partial(_frozen_rows, num_stored), frozen))
        if num_layers < num_stored:
            stacks = jax.tree.map(lambda stack: stack[numbers.start : numbers.stop], stacks)
        if is_flat:
            y, results = _one_by_one(body, x, stacks)
        else:
            y, results = jax.lax.scan(body, x, stacks, unroll=unroll)
        if self.saves_shares:
            y = as_activations(y)
        return y, results

    def _in_two_loops(
        self,
        by_layer: ByLayer,
        layer: Callable[[Tree, Tree, Tree], tuple[Tree, Tree]],
        x: Tree,
        rows: Tree,
        frozen: Tree,
        numbers: range,
    ) -> tuple[Tree, Tree]:
        """Runs the first layers with one policy, and the rest with the other."""
        border = min(max(by_layer.layers, numbers.start), numbers.stop)
        loops = [
            (by_layer.first, range(numbers.start, border)),
            (by_layer.rest, range(border, numbers.stop)),
        ]
        results = []
        for remat, part in loops:
            if part:
                x, result = replace(self, remat=remat)(layer, x, rows, frozen, part)
                results.append(result)
        return x, jax.tree.map(lambda *by_loop: jnp.concatenate(by_loop), *results)

    def _is_flat(self, x: Tree, num_layers: int, has_bits: bool) -> bool:
        """Returns whether the layers run without a loop."""
        without_stages = self.may_be_flat and self.remat == "auto" and not has_bits
        return _copies_dominate(x, num_layers, without_stages) and self.remat in _REMAT_WITHOUT_LOOP

    def _chosen_remat(self, is_flat: bool) -> Remat:
        """Returns `remat`, with a policy in the place of `auto`."""
        if self.remat != "auto":
            return self.remat
        return "none" if platform() == "cpu" and not is_flat else "dots"

    def _body(
        self, layer: Callable[[Tree, Tree, Tree], tuple[Tree, Tree]], frozen: Tree, has_remat: bool
    ) -> Body:
        """Returns `layer` as the body of a scan over pairs of trained and frozen rows."""

        def with_weights(x: Tree, row: tuple[Tree, Tree]) -> tuple[Tree, Tree]:
            trained_row, frozen_row = row
            return layer(x, trained_row, jax.tree.map(_frozen_layer, frozen, frozen_row))

        # Remat, a pipeline and FSDP may each run a layer again, and so repeat its side effects.
        has_stages = jax.sharding.get_abstract_mesh().shape.get("stage", 1) > 1
        repeats = has_remat or has_stages or is_split("embed")
        layout = partial(_split, self.splits_tokens)
        body = with_stated_sharding(as_scan_body(with_weights, repeats), layout)
        return partial(_between_shares, body) if self.saves_shares else body


def _checkpoint_options(remat: Remat, has_bits: bool) -> dict[str, Any] | None:
    """Returns the options of the `jax.checkpoint` around a layer, or None if it needs none."""
    if not isinstance(remat, str):
        return remat
    if remat in REMAT_POLICIES:
        return {"policy": REMAT_POLICIES[remat]}
    if has_bits:
        # Without remat, the backward pass would keep the converted weights.
        return {"policy": REMAT_POLICIES["dots_without_batch"]}
    return None


def _copies_dominate(x: Tree, layers: int, without_stages: bool) -> bool:
    """Returns whether this is a stage on a CPU, with large activations `x` and few `layers`.

    A scan over them would copy each residual twice more, on its way into a slot and out of it. So
    such a stage runs them `_one_by_one`, and saves only the results of matmuls. The scan's own
    copies count `without_stages` too, if that is asked for and the mesh splits only the batch.
    """
    mesh = jax.sharding.get_abstract_mesh()
    is_on_stage = "stage" in mesh.manual_axes
    splits_only_batch = mesh.shape.get("data") == mesh.size
    if not (is_on_stage or (without_stages and splits_only_batch)):
        return False
    size = sum(map(jnp.size, jax.tree.leaves(x)))
    return platform() == "cpu" and layers <= _MAX_FLAT_LAYERS and size >= LARGE_ACTIVATIONS


def _one_by_one(layer: Body, x: Tree, rows: Tree) -> tuple[Tree, Tree]:
    """Returns `jax.lax.scan(layer, x, rows)`, without a loop in the program."""
    stacks, structure = jax.tree.flatten(rows)
    results = []
    for row in unstack_arrays(stacks):
        x, result = layer(x, jax.tree.unflatten(structure, row))
        results.append(result)
    return x, jax.tree.map(lambda *by_layer: jnp.stack(by_layer), *results)


def _split(splits_tokens: bool, x: jax.Array) -> jax.Array:
    """Returns `x` with the sharding that it has between two layers."""
    if splits_tokens and x.ndim == 3 and can_split(x.shape[1]):  # [batch, token, width]
        return as_shares(x)
    return as_activations(x)


def _between_shares(layer: Body, x: Tree, row: Tree) -> tuple[Tree, Tree]:
    """Returns `layer(x, row)`, with only a share of its input and its output on each device."""
    y, result = layer(row_major(as_activations(_only_values(as_shares, x))), row)
    return _only_values(as_shares, row_major(y)), result


def _only_values(sharded: Callable[[jax.Array], jax.Array], x: Tree) -> Tree:
    """Returns the arrays of `x` `sharded`, but not their gradients. Nothing saves a gradient, so
    its shares would only cost another all-gather in each layer."""
    function = jax.custom_jvp(sharded)
    function.defjvp(lambda arrays, tangents: (sharded(arrays[0]), tangents[0]))
    return jax.tree.map(function, x)


def row_major(x: Tree) -> Tree:
    """Returns activations [rows, tokens, features] that a GPU stores in this order.

    XLA prefers another layout for a mean or an all-gather over the tokens. It would give that to
    the whole residual stream, and transpose the stream around each matmul.
    """

    def stored(array: jax.Array) -> jax.Array:
        return with_layout_constraint(array, Layout((0, 1, 2))) if array.ndim == 3 else array

    return jax.tree.map(stored, x) if platform() == "gpu" else x


def _is_read_as_bits(frozen: jax.Array) -> bool:
    """Returns whether a loop takes the numbers of these layers in their place. Their bits would be
    a copy of all layers. Weights that `fsdp` gathers stay as they are."""
    return frozen.dtype == jnp.bfloat16 and platform() == "cpu" and not is_split("embed")


def _frozen_rows(num_layers: int, stack: jax.Array) -> jax.Array:
    """Returns what the loop scans over for a frozen `stack`: its weights, or layer numbers."""
    return jnp.arange(num_layers) if _is_read_as_bits(stack) else stack


def _frozen_layer(stack: jax.Array, row: jax.Array) -> jax.Array:
    """Returns the weights of one layer of `stack`, given a `row` of its `_frozen_rows`."""
    if not _is_read_as_bits(stack):
        return row
    # Without the barrier, differentiation would move the conversion to bits out of the loop.
    stack, index = jax.lax.optimization_barrier((stack, row))
    bits = jax.lax.bitcast_convert_type(stack, jnp.uint16)
    bits = jax.lax.dynamic_index_in_dim(bits, index, keepdims=False)
    return jax.lax.bitcast_convert_type(bits, jnp.bfloat16)
