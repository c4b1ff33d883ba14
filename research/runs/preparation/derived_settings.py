"""Derives the settings that a user's model needs for a mesh: sharding rules, and its blocks.

They become ordinary settings of the experiment, which a run prints and stores.
"""

import shlex
from dataclasses import replace
from functools import cache, partial
from typing import Any

import jax
from flax import nnx
from jax.sharding import Mesh

from research.base.configuration import is_shipped
from research.errors import located
from research.experiment import ComputeConfig, Experiment
from research.losses import Objective
from research.losses.objective import ROWS
from research.methods.state import Batch
from research.models.model import Model
from research.models.specification import Specification
from research.models.stacks.blocks import find_blocks
from research.models.wrapping.any_module import Structure
from research.models.wrapping.building import abstract_module, with_sharding
from research.models.wrapping.pipeline_stages import large_lists, user_class
from research.models.wrapping.tracing import Trace, trace_of
from research.parallel.pipelines.pieces import ANYWHERE
from research.parallel.pipelines.work import Staging
from research.parallel.spmd.layout import Axes, path_text
from research.parallel.weight_rules.derived_rules import (
    Unplaced,
    as_rules,
    unnamed_axes,
    with_derived_axes,
)
from research.parallel.weight_rules.sharding_rules import ShardingConfig
from research.recipe.objectives import totals_of


def computing_model(experiment: Experiment) -> Any:
    """Returns the config of the model in its precision, which it may need for any trace."""
    precision = ComputeConfig(dtype=experiment.compute.dtype)
    return with_sharding(experiment.model, ShardingConfig(), None, precision)


def with_derived_settings(
    experiment: Experiment, model: Any, loss: Objective, specification: Specification, mesh: Mesh
) -> tuple[Experiment, str]:
    """Returns `experiment` with all that its `computing_model` lacks, and the added options.

    Raises UserError if the model has no useful split.
    """
    sharding = experiment.sharding
    pipeline = experiment.pipeline
    needs_blocks = mesh.shape["stage"] > 1 or experiment.compute.runs_blocks
    lacks_blocks = needs_blocks and pipeline.blocks is None
    if is_shipped(type(experiment.model)) or not (unnamed_axes([], mesh) or lacks_blocks):
        return experiment, ""
    module = abstract_module(model, specification)
    if isinstance(module, Model) and not lacks_blocks:
        return experiment, ""
    rows = experiment.data.batch if loss.compares_examples else ROWS
    trace = cache(partial(_trace, module, loss, specification.batch(rows), mesh))
    options = []
    with located(user_class(module)):
        if lacks_blocks and not find_blocks(module):
            blocks = _blocks(experiment, module, trace(), mesh)
            pipeline = replace(pipeline, blocks=blocks)
            options += ["--pipeline.blocks", blocks]
        if sharding.rules or sharding.axes:  # they change the variables, and not the trace
            model = with_sharding(experiment.model, sharding, pipeline.blocks, experiment.compute)
            module = abstract_module(model, specification)
        if _lacks_axes(module, mesh) and (rules := _rules(module, trace(), mesh)):
            sharding = replace(sharding, rules=rules)  # type: ignore[arg-type]
            options += ["--sharding.rules", *sharding.rules]
    return replace(experiment, sharding=sharding, pipeline=pipeline), shlex.join(options)


def _blocks(experiment: Experiment, module: nnx.Module, trace: Trace, mesh: Mesh) -> str:
    """Returns the setting `--pipeline.blocks`, by the rule of a step."""
    work = trace.work()
    lists = large_lists(module, work.paths)
    if not lists:
        return ANYWHERE
    staging = None
    if mesh.shape["stage"] > 1:
        microbatches = experiment.optimizer.microbatches
        staging = Staging.of(experiment.pipeline, mesh, microbatches, experiment.data.batch)
    layers = work.best_for_stages(lists, staging) if staging else lists[0]
    remat = "none" if experiment.compute.scan else experiment.compute.remat
    return ANYWHERE if work.prefers_pieces(layers, staging, remat) else layers.name


def _lacks_axes(module: nnx.Module, mesh: Mesh) -> bool:
    """Returns whether no name leads to `tensor` or `expert`. An unknown one may be meant to."""
    variables = [each for _, each in nnx.to_flat_state(nnx.state(module, nnx.Param))]
    if any(variable.get_metadata("unknown_axes", ()) for variable in variables):
        return False
    return bool(unnamed_axes((variable.get_metadata("axes", ()) for variable in variables), mesh))


def _trace(module: nnx.Module, loss: Objective, shapes: Batch, mesh: Mesh) -> Trace:
    def objective(module: nnx.Module, batch: Batch) -> jax.Array:
        return totals_of(loss, module, batch, train=True)[0].loss

    return trace_of(Structure(module), objective, shapes, mesh)


def _rules(module: nnx.Module, trace: Trace, mesh: Mesh) -> dict[str, Axes]:
    """Returns rules for the derived mesh axes. There are none for `expert` without a mixture."""
    variables = nnx.to_flat_state(nnx.state(module, nnx.Param))
    annotations = {path_text(path): each.get_metadata("axes", ()) for path, each in variables}
    trained, frozen = trace.inputs[:2]
    weights = []
    for tree, is_frozen in ((trained, False), (frozen, True)):
        for path, array in jax.tree.leaves_with_path(tree):
            name = path_text(path)
            stated = annotations.get(name, ())
            axes = (*[None] * (array.ndim - len(stated)), *stated)
            weights.append(Unplaced(name, array.shape, axes, is_frozen=is_frozen))

    derived = with_derived_axes(trace.program, weights, mesh)
    if derived == [weight.axes for weight in weights]:
        return {}
    pairs = zip(weights, derived, strict=True)
    return as_rules({weight.name: axes or () for weight, axes in pairs})
