"""Turns a Flax module and an objective into the pure function that a scan or a pipeline cuts."""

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
    (path, count), stack = staged_layers(shapes) or ((), 0), stack_of(shapes)
    frozen, step = split_at(structure.weights.values, path)[1], current_step()

    def as_written(layers: Tree, shared: Tree, batch: Batch, changed: Tree) -> Tree:
        own, rest, now = jax.tree.map(on_current_mesh, (buffers, frozen, step))
        if stack.members:
            parameters, weights = map(stack.joined, zip(*layers, strict=True), (shared, rest))
        else:
            parameters, weights = map(partial(join_at, path=path), layers, (shared, rest))
        module = structure.merge(parameters, with_changed(own, changes, changed), weights)
        if blocks := find_blocks(module).get(path):
            change_settings(blocks, is_cut=True)
        with at_step(now):
            compute = _in_own_parts if has_own_parts(module) else totals_of
            totals, extras = compute(loss, module, batch, train)
        metrics, statistics = jax.lax.stop_gradient((totals.metrics, extras.statistics))
        report = totals._replace(metrics=metrics), extras._replace(statistics=statistics)
        return ((totals.loss, extras.penalties), report), only_changed(buffers_of(module), changes)

    def function(layers: Tree, others: tuple[Tree, Batch, Tree]) -> Tree:
        weights = layers, others[0], frozen
        return rewritten(partial(as_written, layers, *others), structure, weights)

    def head(shared: Tree, x: Tree, batch: Batch, own: Own, _: Tree) -> Tree:
        states = structure.parameters, structure.frozen
        absent = (split_at(nnx.to_pure_dict(state), path)[0] for state in states)
        parameters, weights = map(partial(join_at, path=path), absent, (shared, frozen))
        module = structure.merge(parameters, buffers, weights)
        rows = _own_tokens(partial(arrange, module), batch, own)
        with jax.named_scope("loss"):
            totals = totals_of_head(loss, module, x[0], rows)  # type: ignore[arg-type]
        return (totals.loss, (totals,)), ()

    scan, stored = LayerScan(structure.compute.remat or "auto"), None
    if blocks := find_blocks(shapes).get(path):
        scan = layer_scan_of(blocks)
    elif not has_own_parts(shapes):
        stored = tuple(split_at(each, path)[0] for each in (shards, structure.weights.abstract))
    known = head if reads_single_tokens(shapes, loss) else None
    model = Layered(function, path_text(path), count, not stack.members, scan, stored, head=known)
    if structure.compute.remat is None or shards is None:
        return model
    shared = dict(jax.tree.leaves_with_path(split_at(shards, path)[1]))
    return replace(model, further_lists=outer_lists([*map(keys_of, shared)], [*shared.values()]))


def reads_single_tokens(module: Any, loss: Objective) -> bool:
    """Returns whether the `loss` of each token follows from the method `read` of `module`."""
    has_read = type(module) is Transformer or has_own_parts(module)
    return has_read and isinstance(loss, TargetLoss) and not (loss.uses_key or loss.uses_model)


def only_changed(buffers: Tree, changes: Tree) -> tuple[jax.Array, ...]:
    """Returns those of the `buffers` that have `changes`."""
    return tuple(compress(jax.tree.leaves(buffers), jax.tree.leaves(changes)))


def with_changed(buffers: Tree, changes: Tree, changed: Tree) -> Tree:
    """Inverts `only_changed`."""
    new = iter(changed)
    return jax.tree.map(lambda old, is_new: next(new) if is_new else old, buffers, changes)


def _own_tokens(arranged: Callable[[Any], Any], batch: Batch, own: Own) -> Batch:
    """Returns the targets and weights of this stage's tokens."""
    names = (name for name in ("targets", "weights", "soft") if name in batch)
    rows: Batch = {n: own(arranged(batch[n])) if batch[n].ndim > 1 else batch[n] for n in names}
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
    inputs, keys = inputs_of(module, batch), batch["keys"] if train else None
    parts: Any = nnx.split(
        module, lambda path, leaf: path[0] == "blocks" and isinstance(leaf, nnx.Param), ...
    )
    graph, layers, rest = parts

    def run(x: jax.Array, row: Any) -> Any:
        one = nnx.merge(graph, jax.tree.map(lambda w: w[None], row[0]), rest, copy=True)
        return one.run(x, keys, row[1], inputs)

    numbers = jnp.arange(len(jax.tree.leaves(layers)[0]))
    x, extras = jax.lax.scan(run, module.embed(inputs, keys), (layers, numbers))
    return loss.totals(module.read(x), batch), jax.tree.map(partial(jnp.sum, axis=0), extras)
