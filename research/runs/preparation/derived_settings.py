"""Derives the settings that a user's model needs for a mesh: sharding rules, and its blocks.

They become ordinary settings of the experiment, which a run prints and stores.
"""

import shlex
from dataclasses import replace
from typing import Any

import jax
from flax import nnx
from jax.sharding import Mesh

from research.base.configuration import is_shipped
from research.base.plain_text import listed
from research.errors import UserError, located
from research.experiment import ComputeConfig, Experiment
from research.learner.objectives import totals_of
from research.learner.state import Batch
from research.losses import Objective
from research.losses.objective import ROWS
from research.models.model import Model
from research.models.specification import Specification
from research.models.stacks.blocks import find_blocks
from research.models.wrapping.any_module import Structure
from research.models.wrapping.building import abstract_module, with_sharding
from research.models.wrapping.pipeline_stages import repeated_blocks, user_class
from research.models.wrapping.tracing import trace_of
from research.parallel.axis_names import name_parts
from research.parallel.derived_rules import as_rules, expert_dimensions, split_dimensions, with_axis
from research.parallel.layout import path_text, rule_of
from research.parallel.sharding_rules import ShardingConfig


def computing_model(experiment: Experiment) -> Any:
    """Returns the config of the model in its precision, which it may need for any trace."""
    precision = ComputeConfig(dtype=experiment.compute.dtype)
    return with_sharding(experiment.model, ShardingConfig(), None, precision)


def with_derived_settings(
    experiment: Experiment, model: Any, loss: Objective, specification: Specification, mesh: Mesh
) -> tuple[Experiment, str]:
    """Returns `experiment` with all that its `computing_model` lacks, and the added options.

    Raises UserError if the model has no blocks, several candidates, or no useful split.
    """
    sharding, pipeline, options = experiment.sharding, experiment.pipeline, list[str]()
    has_rules = sharding.rules or sharding.axes
    unruled = {axis for axis in ("expert", "tensor") if mesh.shape[axis] > 1 and not has_rules}
    is_staged = mesh.shape["stage"] > 1
    lacks_blocks = pipeline.blocks is None and (is_staged or experiment.compute.runs_blocks)
    if is_shipped(type(experiment.model)) or not (unruled or lacks_blocks):
        return experiment, ""
    module = abstract_module(model, specification)
    if isinstance(module, Model) and not experiment.compute.runs_blocks:
        return experiment, ""
    variables = [each for _, each in nnx.to_flat_state(nnx.state(module, nnx.Param))]
    names = [name for each in variables for name in each.get_metadata("axes", ())]
    is_unknown = any(each.get_metadata("unknown_axes", ()) for each in variables)
    unruled -= unruled if is_unknown else {*rule_of(name_parts(tuple(names))).mesh_axes}
    with located(user_class(module)):
        if lacks_blocks and not find_blocks(module):
            option = "--compute.remat" if experiment.compute.remat else "--compute.scan"
            blocks = _only_blocks(module, "--mesh.stage" if is_staged else option)
            pipeline = replace(pipeline, blocks=blocks)
            options += ["--pipeline.blocks", blocks]
        if unruled and (rules := _rules(module, loss, specification, mesh, unruled)):
            sharding = replace(sharding, rules=rules)
            options += ["--sharding.rules", *sharding.rules]
    return replace(experiment, sharding=sharding, pipeline=pipeline), shlex.join(options)


def _only_blocks(module: nnx.Module, option: str) -> str:
    found = repeated_blocks(module)
    if not found:
        raise UserError(
            f"{option} needs repeated blocks with equal parameters, and this model has no such "
            f"list: name the blocks with --pipeline.blocks, or leave out {option}"
        )
    if len(found) > 1 and option != "--compute.remat":  # the largest runs in the scan
        shares = ", ".join(f"{name} ({share:.0%} of the weights)" for name, share in found.items())
        raise UserError(
            f"{option} takes one list of repeated blocks, but this model has {shares}: choose one "
            "with --pipeline.blocks"
        )
    return next(iter(found))


def _rules(
    module: nnx.Module, loss: Objective, specification: Specification, mesh: Mesh, unruled: set[str]
) -> Any:
    """Returns rules for the `unruled` mesh axes. There are none for `expert` without a mixture."""

    def objective(module: nnx.Module, batch: Batch) -> jax.Array:
        return totals_of(loss, module, batch, train=True)[0].loss

    trace = trace_of(Structure(module), objective, specification.batch(ROWS), mesh)
    jaxpr, weights, devices = trace.program.jaxpr, trace.inputs[:2], mesh.shape["tensor"]
    arrays = {path_text(path[1:]): w for path, w in jax.tree.leaves_with_path(weights)}
    experts = split = list[int | None]([None] * len(arrays))
    if "expert" in unruled:
        experts = expert_dimensions(jaxpr, len(arrays))
    if "tensor" in unruled:
        split = split_dimensions(jaxpr, len(arrays), devices, experts)
    if "tensor" in unruled and {*split} == {None}:
        by_size = sorted(arrays, key=lambda path: -arrays[path].size)
        largest = listed([f"{path} {list(arrays[path].shape)}" for path in by_size], 3)
        raise UserError(
            f"--mesh.tensor {devices} finds no matmul to split, and would replicate {largest}: "
            f"make their sizes multiples of {devices}, give --sharding.rules, or use --mesh.fsdp"
        )
    variables = {path_text(p): each for p, each in nnx.to_flat_state(nnx.state(module, nnx.Param))}
    axes = {}
    for (path, w), by_expert, by_tensor in zip(arrays.items(), experts, split, strict=True):
        stated = variables[path].get_metadata("axes", ()) if path in variables else ()
        own = with_axis("expert", (*[None] * (w.ndim - len(stated)), *stated), w.ndim, by_expert)
        axes[path] = with_axis("tensor", own, w.ndim, by_tensor)
    return as_rules(axes) if {*experts, *split} != {None} else {}
