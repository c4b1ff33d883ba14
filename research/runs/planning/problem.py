"""Translates between an experiment and the choice of a plan, which knows only `research.shard`.

    Experiment  ──problem_of──►  a loss  ──Choice──►  Plan  ──settings_of──►  options

A setting is *open* while it has its default. The choice keeps all others.
"""

import math
from contextlib import suppress
from dataclasses import asdict, fields, replace
from functools import cache, partial
from typing import cast

import jax
import jax.numpy as jnp
from flax import nnx
from jax.extend.core import jaxpr_as_fun
from jax.sharding import AbstractMesh, Mesh, use_abstract_mesh

from research.algorithms import Synchronous
from research.base import Tree
from research.base.configuration import is_shipped, option_name
from research.data import Dataset
from research.errors import UserError, located
from research.experiment import Experiment, MeshConfig
from research.methods.state import Batch
from research.models.model import Model
from research.models.parameters import parameter_shardings
from research.models.specification import Specification
from research.models.wrapping.any_module import Structure
from research.models.wrapping.building import abstract_module
from research.models.wrapping.compute import compute_of, shares_settings
from research.models.wrapping.lora import AdaptedModel
from research.models.wrapping.pipeline_stages import user_class
from research.models.wrapping.tracing import Inputs, trace_of
from research.parallel.jaxprs.surroundings import OUTERMOST, Outermost
from research.parallel.library.choice.choosing import ADAM_STATE, Problem
from research.parallel.library.choice.plans import OFFLOADS, REMATS, Open, Plan
from research.parallel.library.losses.user_loss import UserLoss
from research.parallel.library.meshes import as_mesh
from research.parallel.library.settings import Settings
from research.parallel.rewrites.order import PassOptions, cost_effects_of
from research.parallel.spmd.mesh import AXES
from research.recipe.objectives import totals_of
from research.runs.preparation.derived_settings import computing_model
from research.runs.preparation.setup import objective_of

SAMPLE = 256
"""Width of the matrix on which the size of the optimizer's state is measured."""

Values = dict[str, int | str | bool | None]
"""Settings by their paths, such as `compute.remat`."""


def problem_of(experiment: Experiment, data: Dataset, device: jax.Device) -> Problem:
    """Returns the loss of the largest batch, as it is traced for a `device`."""
    if not isinstance(experiment.algorithm, Synchronous) or experiment.mesh.replica != 1:
        raise UserError(
            "--sharding.plan chooses for synchronous training without --mesh.replica, and "
            f"--algorithm is {option_name(experiment.algorithm)}: leave it out, and state the mesh"
        )
    specification = replace(data.specification, example=data.specification.example_of(data.unit))
    model = computing_model(experiment)
    objective = objective_of(experiment, model, specification)
    if experiment.adapter is not None:
        model = AdaptedModel(model, experiment.adapter)
    module = abstract_module(model, specification)

    def call(module: nnx.Module, batch: Batch) -> Tree:
        totals, extras = totals_of(objective, module, batch, train=True)
        return totals.loss, extras.penalties

    sizes = experiment.batch_sizes.parts.values()
    mesh = as_mesh({}, [device])
    structure = Structure(module)
    with located(user_class(module)), OUTERMOST(Outermost(is_plain=True)):
        trace = trace_of(structure, call, specification.batch(max(sizes)), mesh)

    def loss(parameters: Tree, batch: Batch, frozen: Tree, buffers: Tree, step: Tree) -> jax.Array:
        inputs = jax.tree.leaves(Inputs(parameters, frozen, buffers, batch, step))
        return jnp.stack([term.sum() for term in jaxpr_as_fun(trace.program)(*inputs)]).sum()

    changes_buffers = any(jax.tree.leaves(trace.changes))
    is_sum = structure.is_model and not (objective.may_compare_examples or changes_buffers)
    refuses_kernel = getattr(model, "attention", None) == "xla"
    settings = Settings(
        mesh=mesh,
        rules=(),
        zero=3,
        microbatches=1,
        remat=None,
        dtype=experiment.compute.dtype,
        kernels=experiment.compute.fused_attention and not refuses_kernel,
        of_passes=PassOptions.of(experiment.compute),
        pipeline=experiment.pipeline,
        independent_examples=experiment.independent_examples,
        memory_gb=experiment.compute.memory_gb,
        network=experiment.sharding.network,
    )
    # Unlike `kernels=False`, a run can switch off attention alone.
    max_logits = (compute_of(module) if structure.is_model else experiment.compute).max_logits
    effects = cost_effects_of(settings.rewrites._replace(max_logits=max_logits))
    parameters, frozen, buffers, batch, step = trace.inputs
    allows = cache(partial(_allows, module, specification))
    return Problem(
        UserLoss(loss, False, parameters),
        parameters,
        batch,
        others=(frozen, buffers, step),
        settings=settings,
        effects=effects,
        values=_open_values(experiment)._replace(rows=math.gcd(*sizes), allows=allows),
        optimizer=None,
        state_factor=_state_factor(experiment),
        sees_whole_batch=not (experiment.loss_by_microbatch and objective.may_compare_examples),
        is_sum_of_examples=is_sum,
    )


def _allows(module: nnx.Module, specification: Specification, **sizes: int) -> bool:
    """Returns whether a `Model` accepts these sizes of mesh axes, as 12 heads do not on 8 devices.
    Any other module gets rules that divide."""
    if not isinstance(module, Model):
        return True
    mesh = AbstractMesh(tuple(sizes.get(axis, 1) for axis in AXES), AXES)
    try:
        with use_abstract_mesh(AbstractMesh((), ())), use_abstract_mesh(mesh):
            parameter_shardings(nnx.state(module, nnx.Param), cast(Mesh, mesh))
            module.check_mesh(specification)
    except UserError:
        return False
    return True


def optimizer_bytes(experiment: Experiment) -> int:
    """Returns the bytes of the optimizer's state per parameter."""
    optimizer = experiment.optimizer.build(experiment.run.steps)
    matrix = {"matrix": jax.ShapeDtypeStruct((SAMPLE, SAMPLE), jnp.float32)}
    state = jax.eval_shape(optimizer.init, matrix)
    size = sum(leaf.size * leaf.dtype.itemsize for leaf in jax.tree.leaves(state))
    return int(size // SAMPLE**2)


def _state_factor(experiment: Experiment) -> float:
    with suppress(Exception):  # a user's optimizer may need the model's own parameters
        return optimizer_bytes(experiment) / 4
    return ADAM_STATE


# The settings of a plan ---------------------------------------------------------------------------


def defaults_of(experiment: Experiment) -> Values:
    """Returns all settings that a plan may choose, with the values at which they are open."""
    defaults: Values = {f"mesh.{axis}": size for axis, size in asdict(MeshConfig()).items()}
    defaults |= {"sharding.zero": None, "sharding.shard_over_context": None}
    defaults |= {"optimizer.microbatches": 1, "sharding.offload": None}
    if not (is_shipped(type(experiment.model)) or shares_settings(experiment.model)):
        return defaults | {"compute.remat": None}
    for field in fields(experiment.model):  # type: ignore[arg-type]
        if field.name == "remat":
            defaults["model.remat"] = str(field.default)
    return defaults


def value_of(experiment: Experiment, path: str) -> int | str | bool | None:
    """Returns a setting such as `mesh.data`."""
    part, name = path.split(".")
    return getattr(getattr(experiment, part), name)


def remat_of(experiment: Experiment) -> str | None:
    """Returns the remat of an experiment, whichever section has it."""
    return experiment.compute.remat or getattr(experiment.model, "remat", None)


def _open_values(experiment: Experiment) -> Open:
    defaults = defaults_of(experiment)
    stated = {path for path in defaults if value_of(experiment, path) != defaults[path]}
    axes = {
        axis: size
        for axis, size in asdict(experiment.mesh).items()
        if f"mesh.{axis}" in stated and size != -1
    }
    if not experiment.compute.fused_attention:  # `context` needs it
        axes.setdefault("context", 1)
    remats: list[str | None] = [None]
    for path in defaults.keys() & {"model.remat", "compute.remat"}:
        remats = [str(value_of(experiment, path))] if path in stated else [*REMATS]
    microbatches = experiment.optimizer.microbatches
    return Open(
        zero=[experiment.sharding.zero] if experiment.sharding.zero else Open().zero,
        remat=remats,
        microbatches=microbatches if microbatches > 1 else None,
        offload=[experiment.sharding.offloaded] if experiment.sharding.offload else OFFLOADS,
        axes=axes,
    )


def settings_of(experiment: Experiment, plan: Plan) -> Values:
    """Returns the settings in which `experiment` has to change for a `plan`."""
    wanted: Values = {f"mesh.{axis}": getattr(plan, axis, 1) for axis in asdict(experiment.mesh)}
    wanted["optimizer.microbatches"] = plan.microbatches
    if plan.zero < 3:
        wanted["sharding.zero"] = plan.zero
    if plan.context > 1 and experiment.sharding.shard_over_context is None:
        wanted["sharding.shard_over_context"] = True
    if plan.offload is not None:
        wanted["sharding.offload"] = plan.offload
    if plan.remat is not None:
        section = "model" if "model.remat" in defaults_of(experiment) else "compute"
        wanted[f"{section}.remat"] = plan.remat
    return {path: value for path, value in wanted.items() if value != value_of(experiment, path)}


def options_of(settings: Values) -> str:
    """Returns the `settings` for a command line."""
    return " ".join(f"--{path.replace('_', '-')} {value}" for path, value in settings.items())
