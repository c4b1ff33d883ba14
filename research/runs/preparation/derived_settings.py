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
from research.errors import UserError, located
from research.experiment import ComputeConfig, Experiment
from research.hosts.group.log import warn_of_cost
from research.learner.objectives import totals_of
from research.learner.state import Batch
from research.losses import Objective
from research.losses.objective import ROWS
from research.models.model import Model
from research.models.specification import Specification
from research.models.stacks.blocks import find_blocks
from research.models.wrapping.any_module import Structure
from research.models.wrapping.building import abstract_module, with_sharding
from research.models.wrapping.pipeline_stages import large_lists, repeated_blocks, user_class
from research.models.wrapping.tracing import Trace, trace_of
from research.parallel.layer_stacks.remat import ByLayer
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


def computing_model(experiment: Experiment) -> Any:
    """Returns the config of the model in its precision, which it may need for any trace."""
    precision = ComputeConfig(dtype=experiment.compute.dtype)
    return with_sharding(experiment.model, ShardingConfig(), None, precision)


def with_derived_settings(
    experiment: Experiment, model: Any, loss: Objective, specification: Specification, mesh: Mesh
) -> tuple[Experiment, str]:
    """Returns `experiment` with all that its `computing_model` lacks, and the added options.

    Raises UserError if the model has not just one list for a scan, or no useful split.
    """
    sharding, pipeline, options = experiment.sharding, experiment.pipeline, list[str]()
    has_rules = sharding.rules or sharding.axes
    may_derive_rules = not has_rules and unnamed_axes([], mesh)
    is_staged = mesh.shape["stage"] > 1
    if pipeline.blocks == ANYWHERE and experiment.compute.scan:
        warn_of_cost(
            "--compute.scan has no effect with --pipeline.blocks '*', which a run may have derived "
            "and stored: name a list of blocks there"
        )
    lacks_blocks = pipeline.blocks is None and (is_staged or experiment.compute.runs_blocks)
    if is_shipped(type(experiment.model)) or not (may_derive_rules or lacks_blocks):
        return experiment, ""
    module = abstract_module(model, specification)
    if isinstance(module, Model) and not lacks_blocks:
        return experiment, ""
    variables = [each for _, each in nnx.to_flat_state(nnx.state(module, nnx.Param))]
    has_unknown_names = any(variable.get_metadata("unknown_axes", ()) for variable in variables)
    stated = (variable.get_metadata("axes", ()) for variable in variables)
    derives_rules = may_derive_rules and not has_unknown_names and unnamed_axes(stated, mesh)
    rows = experiment.data.batch if loss.compares_examples else ROWS
    trace = cache(partial(_trace, module, loss, specification.batch(rows), mesh))
    with located(user_class(module)):
        if lacks_blocks and not find_blocks(module):
            if is_staged:
                blocks = _for_stages(experiment, module, trace(), mesh)
            elif experiment.compute.remat:
                blocks = _for_remat(module, trace(), experiment.compute)
            else:
                blocks = _for_scan(module)
            pipeline = replace(pipeline, blocks=blocks)
            options += ["--pipeline.blocks", blocks]
        if derives_rules and (rules := _rules(module, trace(), mesh)):
            sharding = replace(sharding, rules=rules)  # type: ignore[arg-type]
            options += ["--sharding.rules", *sharding.rules]
    return replace(experiment, sharding=sharding, pipeline=pipeline), shlex.join(options)


def _for_scan(module: nnx.Module) -> str:
    found = repeated_blocks(module)
    if not found:
        raise UserError(
            "--compute.scan needs repeated blocks with equal parameters, and this model has no "
            "such list: name the blocks with --pipeline.blocks, or leave out --compute.scan"
        )
    if len(found) > 1:
        shares = ", ".join(f"{name} ({share:.0%} of the weights)" for name, share in found.items())
        raise UserError(
            f"--compute.scan takes one list of repeated blocks, but this model has {shares}: "
            "choose one with --pipeline.blocks"
        )
    return next(iter(found))


def _for_remat(module: nnx.Module, trace: Trace, compute: ComputeConfig) -> str:
    work = trace.work()
    lists = large_lists(module, work.paths)
    wants_scan = compute.scan or compute.remat == "none" or ByLayer.of(compute.remat) is not None
    return lists[0].name if lists and (wants_scan or work.suits_remat(lists[0])) else ANYWHERE


def _for_stages(experiment: Experiment, module: nnx.Module, trace: Trace, mesh: Mesh) -> str:
    microbatches = experiment.optimizer.microbatches
    staging = Staging.of(experiment.pipeline, mesh, microbatches, experiment.data.batch)
    work = trace.work()
    lists = large_lists(module, work.paths)
    best = work.best_for_stages(lists, staging) if lists else None
    return best.name if best and work.suits_stages(best, staging) else ANYWHERE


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

    derived = with_derived_axes(trace.program.jaxpr, weights, mesh)
    if derived == [weight.axes for weight in weights]:
        return {}
    pairs = zip(weights, derived, strict=True)
    return as_rules({weight.name: axes or () for weight, axes in pairs})
