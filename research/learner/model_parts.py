"""Turns a Flax module and an objective into the pure function that a scan or a pipeline cuts.

The engine in `parallel/` knows no modules. It gets a function of the repeated layers, and of all
other arrays:

    totals_of(loss, module, batch)      ->      function(layers, (shared, batch, changed buffers))

The function builds the module again from these arrays, and calls it as it is written.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from itertools import compress
from typing import Any

import jax
import jax.numpy as jnp
from flax import nnx

from research.base import Tree
from research.learner.objectives import totals_of
from research.learner.rewrites import rewritten
from research.learner.state import Batch
from research.losses import Objective, TargetLoss
from research.losses.cross_entropy import totals_of_head
from research.losses.objective import at_step, current_step
from research.models.decoder.transformer import Transformer
from research.models.model import inputs_of
from research.models.stacks.blocks import change_settings, find_blocks, layer_scan_of
from research.models.wrapping.any_module import Structure, arrange, buffers_of
from research.models.wrapping.pipeline_stages import (
    has_own_parts,
    join_at,
    split_at,
    stack_of,
    staged_layers,
)
from research.parallel.analysis.repeated_layers import outer_lists
from research.parallel.layer_scan import LayerScan
from research.parallel.layout import path_text
from research.parallel.pipelines.parts import Layered
from research.parallel.pipelines.pipeline import Own, on_current_mesh
from research.parallel.stacked_lists import keys_of


def layered(
    structure: Structure, loss: Objective, shards: Tree, buffers: Tree, changes: Tree, train: bool
) -> Layered:
    """Returns the function of a module whose parameters are stored like the abstract `shards`.

    It takes those of the `buffers` that have `changes`, and reports the totals and the extras.
    """
    shapes = structure.shapes()
    path, num_layers = staged_layers(shapes) or ((), 0)
    stack = stack_of(shapes)
    _, shared_frozen = split_at(structure.weights.values, path)
    step = current_step()

    def joined(layers: Tree, shared: Tree, frozen: Tree) -> tuple[Tree, Tree]:
        """Returns all parameters and all frozen weights. `layers` has both for the blocks."""
        if stack.members:  # a list of pairs
            trained_layers, frozen_layers = zip(*layers, strict=True)
            return stack.joined(trained_layers, shared), stack.joined(frozen_layers, frozen)
        trained_stack, frozen_stack = layers
        return join_at(trained_stack, shared, path), join_at(frozen_stack, frozen, path)

    def as_written(layers: Tree, shared: Tree, batch: Batch, changed: Tree) -> Tree:
        # These arrays come from outside of the stages' `shard_map`, whose mesh has manual axes.
        all_buffers, frozen, now = jax.tree.map(on_current_mesh, (buffers, shared_frozen, step))
        parameters, weights = joined(layers, shared, frozen)
        module = structure.merge(parameters, with_changed(all_buffers, changes, changed), weights)
        if blocks := find_blocks(module).get(path):
            change_settings(blocks, is_cut=True)
        with at_step(now):
            compute = _in_own_parts if has_own_parts(module) else totals_of
            totals, extras = compute(loss, module, batch, train)
        metrics, statistics = jax.lax.stop_gradient((totals.metrics, extras.statistics))
        terms = totals.loss, extras.penalties
        report = totals._replace(metrics=metrics), extras._replace(statistics=statistics)
        return (terms, report), only_changed(buffers_of(module), changes)

    def function(layers: Tree, others: tuple[Tree, Batch, Tree]) -> Tree:
        shared, _, _ = others
        weights = layers, shared, shared_frozen
        return rewritten(partial(as_written, layers, *others), structure, weights)

    def head(shared: Tree, x: Tree, batch: Batch, own: Own, _: Tree) -> Tree:
        # The head reads no layer, so their shapes suffice.
        layer_shapes, _ = split_at(nnx.to_pure_dict(structure.parameters), path)
        frozen_shapes, _ = split_at(nnx.to_pure_dict(structure.frozen), path)
        parameters = join_at(layer_shapes, shared, path)
        weights = join_at(frozen_shapes, shared_frozen, path)
        module = structure.merge(parameters, buffers, weights)
        rows = _own_tokens(partial(arrange, module), batch, own)
        with jax.named_scope("loss"):
            totals = totals_of_head(loss, module, x[0], rows)  # type: ignore[arg-type]
        return (totals.loss, (totals,)), ()

    scan = LayerScan(structure.compute.remat or "auto")
    stored = None
    if blocks := find_blocks(shapes).get(path):  # our `Blocks` gather their own weights
        scan = layer_scan_of(blocks)
    elif not has_own_parts(shapes):
        stored = tuple(split_at(tree, path)[0] for tree in (shards, structure.weights.abstract))
    model = Layered(
        function=function,
        name=path_text(path),
        count=num_layers,
        is_stacked=not stack.members,
        scan=scan,
        stored=stored,
        head=head if reads_single_tokens(shapes, loss) else None,
    )
    if structure.compute.remat is None or shards is None:
        return model
    _, shared_shards = split_at(shards, path)
    by_path = dict(jax.tree.leaves_with_path(shared_shards))
    return replace(model, further_lists=outer_lists([*map(keys_of, by_path)], [*by_path.values()]))


def reads_single_tokens(module: nnx.Module, loss: Objective) -> bool:
    """Returns whether the `loss` of each token follows from the method `read` of `module`."""
    has_read = type(module) is Transformer or has_own_parts(module)
    return has_read and isinstance(loss, TargetLoss) and not (loss.uses_key or loss.uses_model)


def nothing_changes(buffers: Tree) -> Tree:
    """Returns the `changes` of a pass that leaves all `buffers` as they are."""
    return jax.tree.map(lambda _: False, buffers)


def only_changed(buffers: Tree, changes: Tree) -> tuple[jax.Array, ...]:
    """Returns those of the `buffers` that have `changes`."""
    return tuple(compress(jax.tree.leaves(buffers), jax.tree.leaves(changes)))


def with_changed(buffers: Tree, changes: Tree, changed: Tree) -> Tree:
    """Inverts `only_changed`."""
    new = iter(changed)
    return jax.tree.map(lambda old, is_new: next(new) if is_new else old, buffers, changes)


def _own_tokens(arranged: Callable[[jax.Array], jax.Array], batch: Batch, own: Own) -> Batch:
    """Returns the targets and weights of this stage's tokens."""
    rows: Batch = {}
    for name in ("targets", "weights", "soft"):
        if name in batch:
            has_tokens = batch[name].ndim > 1
            rows[name] = own(arranged(batch[name])) if has_tokens else batch[name]
    count, length = batch["targets"].shape[:2]
    if (is_token := is_own(length, own, axis=1)) is not None:
        rows["weights"] = is_token * rows.get("weights", jnp.ones(count)).reshape(count, -1)
    return rows


def is_own(count: int, own: Own, axis: int) -> jax.Array | None:
    """Returns which entries of a stage's part of `count` are no padding, if any could be."""
    if not (padding := -count % jax.sharding.get_abstract_mesh().shape["stage"]):
        return None
    return own(jnp.expand_dims(jnp.arange(count + padding), range(axis))) < count


def _in_own_parts(loss: Any, module: Any, batch: Batch, train: bool) -> Any:
    """Returns the totals and extras of a `Model` with the methods `embed`, `run` and `read`."""
    inputs = inputs_of(module, batch)
    keys = batch["keys"] if train else None
    parts: Any = nnx.split(
        module, lambda path, leaf: path[0] == "blocks" and isinstance(leaf, nnx.Param), ...
    )
    graph, layers, rest = parts

    def run(x: jax.Array, row: tuple[Tree, jax.Array]) -> Tree:
        layer, number = row
        with_one_layer = nnx.merge(graph, jax.tree.map(lambda w: w[None], layer), rest, copy=True)
        return with_one_layer.run(x, keys, number, inputs)

    numbers = jnp.arange(len(jax.tree.leaves(layers)[0]))
    x, extras = jax.lax.scan(run, module.embed(inputs, keys), (layers, numbers))
    return loss.totals(module.read(x), batch), jax.tree.map(partial(jnp.sum, axis=0), extras)
