"""State the stored layout, the stages and the passes of the model of a run to the compiler.

A step infers the same from a trace of its loss. A run reads it from the annotations of its module,
and from the settings that it stores.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

import jax
import jax.numpy as jnp
from flax import nnx
from jax.sharding import Mesh, NamedSharding

from research.base import Tree
from research.base.configuration import is_shipped
from research.errors import UserError, located
from research.hosts.group.log import warn_of_cost
from research.losses import CrossEntropy
from research.methods.state import TrainState
from research.models.model import Model
from research.models.optional_methods import check_sequence_split, splits_sequence
from research.models.parameters import parameter_shardings
from research.models.specification import Specification
from research.models.stacks.blocks import find_blocks, layer_scan_of, settings_of
from research.models.wrapping.compute import compute_of, rewrites_of
from research.models.wrapping.pipeline_stages import (
    check_stages,
    find_scanned,
    has_pieces,
    stack_blocks,
    user_class,
)
from research.parallel.gradients.engine import Engine
from research.parallel.layer_stacks.paths import Path
from research.parallel.layer_stacks.remat import check_two_policies
from research.parallel.layer_stacks.stored_layout import StoredLayers, StoredLayout
from research.parallel.pipelines.layer_scan import LayerScan
from research.parallel.pipelines.parts import ModelLayers
from research.parallel.pipelines.schedules import PipelineConfig
from research.parallel.pipelines.stages import Stages, kept_on_stages
from research.parallel.rewrites.offload import Offload, offloaded
from research.parallel.spmd.fsdp import without_fsdp
from research.parallel.spmd.layout import (
    abstract,
    over_stages,
    path_text,
    sharding_over_context,
    unused_axes,
    zero_stage,
)
from research.parallel.spmd.mesh import describe
from research.parallel.weight_rules.derived_rules import Use
from research.recipe.model import BuiltModel


class RunPlan(NamedTuple):
    """The settings that divide the work of one model."""

    mesh: Mesh
    batch_size: int | None = None
    """Number of examples in a step, if it is known."""
    microbatches: int = 1
    pipeline: PipelineConfig = PipelineConfig()
    zero: int = 3
    """The stage of ZeRO that the user has asked for."""
    shard_over_context: bool = False
    offload: Offload | None = None
    outside: Sequence[str] = ()
    """The mesh axes that the algorithm uses outside of the model."""
    any_order: bool = False
    """Whether the optimizer and the algorithm accept stacks with any `LayerOrder`."""


def passes_of(model: BuiltModel, plan: RunPlan, has_after_step: bool) -> Engine:
    """Returns the passes for a `model`. Raises UserError if it cannot use the mesh."""
    stages = plan.mesh.shape["stage"]
    rounds = plan.pipeline.rounds_of(stages, plan.microbatches)
    check_stages(model.shapes, stages, rounds)
    _check_remat(model, stages)
    layers = StoredLayers(replace(model.stack, path=model.staged.path), model.staged.length)
    layers = kept_on_stages(layers, plan.pipeline, stages, plan.microbatches, plan.any_order)
    is_uneven = not layers.order and layers.count % (stages * rounds) > 0
    if is_uneven or has_pieces(model.shapes):  # `stage` splits no layers, and still is not unused
        plan = plan._replace(outside=(*plan.outside, "stage"))

    layout = _layout(model, plan, layers)
    # In stage 1, `after_step` needs whole float32 arrays.
    if layout.zero == 2 or (layout.zero == 1 and not has_after_step):
        layout = _with_narrow_messages(layout, model)
    pipeline = None
    if stages > 1:
        has_full_remat = _remat_of_blocks(model) == "full"
        pipeline = Stages(plan.pipeline, plan.mesh, plan.microbatches, layers, has_full_remat)
    return Engine(
        layout,
        rewrites_of(model.compute),
        model.compute.remat,
        notes=[],
        microbatches=plan.microbatches,
        layers=_model_layers(model, layers, has_stages=stages > 1),
        stages=pipeline,
        keeps_sent_dtypes=model.takes_narrow_weights,
        in_bucket=layout.zero == 3 and _sends_bucket(model, plan),
    )


def _layout(model: BuiltModel, plan: RunPlan, layers: StoredLayers) -> StoredLayout:
    mesh = plan.mesh
    zero = zero_stage(plan.zero, mesh, plan.shard_over_context)
    with sharding_over_context(plan.shard_over_context):
        states = _stored_states(model, layers, _uses_of_weights(model, plan, zero))
        shards, frozen = place(model.shapes, states, model.specification, mesh, plan.outside)
        if has_pieces(model.shapes) and mesh.shape["stage"] > 1:
            shards, frozen = jax.tree.map(
                lambda w: w.update(sharding=over_stages(w.sharding, w.shape)), (shards, frozen)
            )
    if zero < 3:
        frozen = without_fsdp(frozen)
    return StoredLayout(
        layers,
        zero,
        parameters=without_fsdp(shards) if zero == 1 else shards,
        shards=shards,
        sent=shards,
        frozen=offloaded(frozen) if plan.offload == "all" else frozen,
    )


def _with_narrow_messages(layout: StoredLayout, model: BuiltModel) -> StoredLayout:
    layout = layout.sending(model.types_in_use(), layout.shards)

    def stored(whole: Tree, shard: Tree, sent: Tree) -> jax.ShapeDtypeStruct:
        """Shards the float32 copy of a parameter with 16 bits also in stage 1."""
        return whole if sent.dtype == shard.dtype else shard

    parameters = jax.tree.map(stored, layout.parameters, layout.shards, layout.sent)
    return replace(layout, parameters=parameters)


def _uses_of_weights(model: BuiltModel, plan: RunPlan, zero: int) -> dict[Path, Use]:
    """Returns what `fsdp` must know of the weights. A `Model` names their axes itself."""
    if model.structure.is_model or not (plan.mesh.shape["fsdp"] > 1 or plan.shard_over_context):
        return {}
    examples = plan.batch_size / plan.microbatches if plan.batch_size else plan.mesh.size
    with located(user_class(model.shapes)):
        return model.uses_of_weights(zero, examples)


def _stored_states(
    model: BuiltModel, layers: StoredLayers, uses: dict[Path, Use]
) -> list[nnx.State]:
    """Returns the stored parameters and frozen weights, as shapes with their annotations."""

    def stored(state: nnx.State) -> nnx.State:
        return layers.arranged(stack_blocks(model.stack, state))

    listed = model.structure.parameters, model.structure.frozen
    states = jax.eval_shape(lambda states: [*map(stored, states)], listed)
    uses = {model.stack.stored_path(path): use for path, use in uses.items()}
    for state in states:
        for path, variable in nnx.to_flat_state(state):
            if path in uses:
                variable.set_metadata(**uses[path]._asdict())
            if layers.rounds > 1 and layers.has(path):
                variable.set_metadata(rounds=1)  # a dimension before those of the layers
    return states


def abstract_model(
    model: BuiltModel, plan: RunPlan, layout: StoredLayout, sharded_buffers: Tree
) -> TrainState:
    """Returns the shapes and shardings of a state without an optimizer.

    The `sharded_buffers` are split like parameters, as a moving teacher must be.
    """
    others = jax.ShapeDtypeStruct((), jnp.int32), nnx.to_pure_dict(model.structure.buffers)
    replicated = NamedSharding(plan.mesh, jax.P())
    step, buffers = abstract(others, jax.tree.map(lambda _: replicated, others))
    # Pipeline stages need whole buffers.
    if plan.mesh.shape["stage"] == 1 and any(jax.tree.leaves(sharded_buffers)):
        variables = nnx.filter_state(model.structure.buffers, nnx.Variable)
        with sharding_over_context(plan.shard_over_context):
            split = dict(jax.tree.leaves_with_path(parameter_shardings(variables, plan.mesh, True)))

        def placed(path: Path, leaf: jax.ShapeDtypeStruct, is_chosen: bool) -> Tree:
            return leaf.update(sharding=split[path]) if is_chosen and path in split else leaf

        buffers = jax.tree.map_with_path(placed, buffers, sharded_buffers)
        if layout.zero == 1:
            buffers = without_fsdp(buffers)
    return TrainState(step, layout.parameters, buffers, ())


def _model_layers(model: BuiltModel, layers: StoredLayers, has_stages: bool) -> ModelLayers | None:
    """Returns the blocks, if they run in the engine's scan or on its stages."""
    is_scanned = model.compute.runs_blocks and (model.stack.members or find_scanned(model.shapes))
    if has_pieces(model.shapes) or not (has_stages or is_scanned):
        return None
    remat = model.compute.remat
    our_blocks = find_blocks(model.shapes).get(layers.stack.path)
    return ModelLayers(
        stack=layers.stack,
        name=path_text(layers.stack.path),
        count=layers.count,
        scan=layer_scan_of(our_blocks) if our_blocks else LayerScan(remat or "auto"),
        gather_own_weights=bool(our_blocks),
        recomputes_rest=remat is not None,
    )


def _sends_bucket(model: BuiltModel, plan: RunPlan) -> bool:
    """Returns whether processes on CPUs should add their gradients in one message."""
    mesh = plan.mesh
    is_cpu = mesh.devices.flat[0].platform == "cpu"
    is_data_parallel = mesh.shape["data"] == mesh.size and not plan.outside
    if not (is_cpu and is_data_parallel and mesh.is_multi_process):
        return False
    is_wanted = model.compute.bucket_gradients
    if is_shipped(user_class(model.shapes)):  # it has no such setting
        is_wanted = model.structure.is_model and isinstance(model.loss, CrossEntropy)
    return (is_wanted or plan.microbatches > 1) and model.separates_examples()


def _remat_of_blocks(model: BuiltModel) -> str | None:
    blocks = find_blocks(model.shapes).get(model.staged.path)
    return model.compute.remat or (settings_of(blocks).remat if blocks else None)


def _check_remat(model: BuiltModel, stages: int) -> None:
    """Raises UserError if a module has two policies of remat, but one of them has no effect."""
    all_blocks = find_blocks(model.shapes).values()
    num_staged = 0 if has_pieces(model.shapes) else model.staged.length
    longest = max([num_staged, *map(len, all_blocks)])
    for remat in (model.compute.remat, *(settings_of(blocks).remat for blocks in all_blocks)):
        check_two_policies(remat, longest, stages)


# The mesh -----------------------------------------------------------------------------------------

REMEDIES = {
    "tensor": "annotate its parameters or give --sharding.rules",
    "stage": "wrap its blocks in research.layers.Blocks or name them with --pipeline.blocks",
    "context": "use --compute.fused-attention True",
    "expert": "give it a mixture of experts (MoE) with `ragged_dot`, `einsum` or "
    "research.layers.MixtureOfExperts, and no --sharding.rules that omit `expert`",
}
"""How a user's model can use an axis."""


def place(
    module: nnx.Module,
    states: Sequence[nnx.State],
    specification: Specification,
    mesh: Mesh,
    outside: Sequence[str],
) -> list[Tree]:
    """Returns the shapes and shardings of the `states` of `module`, as nested dicts.

    Raises UserError for a mesh axis that neither the model uses, nor the algorithm (`outside`).
    """
    is_model = isinstance(module, Model)
    placed = [parameter_shardings(state, mesh, split_unnamed=not is_model) for state in states]
    _check_mesh(module, placed, mesh, specification, outside)
    pairs = zip(states, placed, strict=True)
    return [abstract(nnx.to_pure_dict(state), shardings) for state, shardings in pairs]


def _check_mesh(
    module: nnx.Module,
    shardings: Tree,
    mesh: Mesh,
    specification: Specification,
    outside: Sequence[str],
) -> None:
    """Raises UserError if an axis of `mesh` would only repeat work, or cannot split the examples.

    `shardings` are those of the parameters. `outside` are the axes that the algorithm uses.
    """
    variables = [node for _, node in nnx.iter_graph(module) if isinstance(node, nnx.Variable)]
    unknown = sorted({name for node in variables for name in node.get_metadata("unknown_axes", ())})
    splits = tuple(module.splits) if isinstance(module, Model) else ()
    if splits_sequence(module) or compute_of(module).fused_attention:
        splits += ("sequence",)
    if unused := [axis for axis in unused_axes(shardings, mesh, splits) if axis not in outside]:
        raise _unused_axes_error(module, mesh, unused, unknown)
    if unknown and mesh.shape["tensor"] * mesh.shape["fsdp"] * mesh.shape["expert"] > 1:
        warn_of_cost(
            f"the annotations {', '.join(unknown)} lead to no mesh axis: give each one with "
            f"--sharding.axes, such as {unknown[0]}=tensor or {unknown[0]}=None"
        )
    with jax.set_mesh(mesh):
        if isinstance(module, Model):
            module.check_mesh(specification)
        check_sequence_split(module, specification)


def _unused_axes_error(
    module: nnx.Module, mesh: Mesh, unused: list[str], unknown_names: list[str]
) -> UserError:
    names = " and ".join(f"`{axis}` = {mesh.shape[axis]}" for axis in unused)
    flags = " ".join(f"--mesh.{axis} 1" for axis in unused)
    remedy = None if isinstance(module, Model) else REMEDIES.get(unused[0])
    if unknown_names and unused[0] in ("tensor", "expert"):
        option = f"--sharding.axes NAME={unused[0]}"
        remedy = f"map one of its names {', '.join(unknown_names)} with {option}"
    alternative = f", or {remedy}" if remedy else ""
    return UserError(
        f"mesh {describe(mesh)}: this model does not use {names}: set {flags}, and use the "
        f"devices for another axis{alternative}"
    )
