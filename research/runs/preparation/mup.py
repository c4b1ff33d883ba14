"""Derives the μP of an experiment, and checks that its algorithm and optimizers can follow it."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import fields, replace
from functools import partial

import jax
from flax import nnx
from jax.sharding import Mesh

from research.algorithms.own_loss import TreeModel
from research.base import Tree
from research.base.configuration import check_names, is_shipped, option_name
from research.base.plain_text import listed
from research.data.arrays import InMemory
from research.errors import UserError
from research.experiment import Experiment
from research.hosts.group.log import inform_once
from research.losses import Loss, Objective
from research.losses.objective import ROWS
from research.methods.state import Batch
from research.models import TransformerConfig
from research.models.specification import Specification
from research.models.wrapping.any_module import Structure
from research.models.wrapping.building import (
    ONE_DEVICE,
    abstract_module,
    concrete_module,
    traced_module,
)
from research.models.wrapping.concrete_values import NeedsValues, outside_of_traces
from research.models.wrapping.tracing import outputs_of, trace_of
from research.optimizers import Optimizer, OwnOptimizer, ScheduledOptimizer
from research.optimizers.matrix_parameters import grouped_names
from research.optimizers.mup.brought import brought_weights, keeping
from research.optimizers.mup.derivation import (
    TracedModel,
    check_alike,
    initial_sizes,
    parametrization_of,
)
from research.optimizers.mup.running import RunningMuP
from research.recipe import ModelConfig
from research.recipe.mup import MuP
from research.recipe.objectives import totals_of
from research.runs.preparation.derived_settings import computing_model


def mup_of(
    experiment: Experiment,
    objective_of: Callable[[Experiment, ModelConfig, Specification], Objective],
    specification: Specification,
    mesh: Mesh,
) -> RunningMuP:
    """Returns the μP of `experiment`, which has no parametrization without a base model.

    Raises UserError if a part of the experiment cannot follow its rules.
    """
    settings = experiment.mup
    if not settings.is_on:
        if settings != MuP():
            raise UserError("--mup needs a base model: add its sizes, as in --mup.base width 128")
        return RunningMuP()
    _check_parts(experiment)
    copies = [
        without_kernels(experiment),
        without_kernels(_base_experiment(experiment, specification)),
    ]
    models = [computing_model(each) for each in copies]
    structures = [Structure(abstract_module(model, specification)) for model in models]
    shapes, base_shapes = (nnx.to_pure_dict(each.parameters) for each in structures)
    check_alike(base_shapes, shapes)
    traced, traced_base = (
        _traced(structure, objective_of(copy, model, specification), specification, mesh)
        for copy, model, structure in zip(copies, models, structures, strict=True)
    )
    parametrization = parametrization_of(
        traced,
        traced_base,
        _initial_sizes(models[1], specification),
        settings.roles,
        settings.branch_ends or _branch_ends(experiment.model),
        settings.multipliers,
    )
    given = experiment.model
    if isinstance(given, TreeModel) and isinstance(given.parameters, InMemory):
        parametrization = keeping(parametrization, parametrization.weights)
    elif not is_shipped(type(given)):
        parametrization = keeping(parametrization, _brought_weights(models[0], specification))
    return RunningMuP(parametrization, settings.muon)


def _base_experiment(experiment: Experiment, specification: Specification) -> Experiment:
    """Returns `experiment` with the base model of its μP. Raises UserError if that is invalid."""
    settings = experiment.mup
    model = settings.base_model or experiment.model
    if settings.base and isinstance(model, TreeModel):
        raise UserError(
            "a model of `from_loss` has no sizes for --mup.base: give the narrow model's "
            "experiment as `mup=`"
        )
    check_names(settings.base, [field.name for field in fields(model)], "--mup.base: the model")  # type: ignore[arg-type]
    for name, size in settings.base.items():
        if size < 1:
            raise UserError(f"--mup.base {name} must be at least 1, but is {size}")
    sizes = {name: _like(getattr(model, name), size) for name, size in settings.base.items()}
    base = replace(
        experiment,
        model=replace(model, **sizes) if sizes else model,  # type: ignore[type-var]
        objective=settings.base_objective or experiment.objective,
        mup=MuP(),
    )
    try:
        base.check()
        abstract_module(computing_model(base), specification)
    except UserError as error:
        raise UserError(f"in the base model of --mup, {error}") from None
    return base


def _like(setting: object, size: int) -> int | tuple[int, ...]:
    """Returns `size` in the form of a model's `setting`, which may be a tuple of widths."""
    if isinstance(setting, tuple):
        return tuple(max(round(entry * size / setting[0]), 1) for entry in setting)
    return size


def without_kernels(experiment: Experiment) -> Experiment:
    """Returns `experiment` without the kernels of our transformer, which would hide its matmuls."""
    if not isinstance(experiment.model, TransformerConfig):
        return experiment
    kernels = {"attention": "xla", "expert_kernel": "xla", "products": None, "center_head": False}
    return replace(experiment, model=replace(experiment.model, dtype="float32", **kernels))  # type: ignore[arg-type]


def _branch_ends(model: ModelConfig) -> tuple[str, ...]:
    if not isinstance(model, TransformerConfig):
        return ()
    if model.output_norms:
        return "blocks/attention_output_norm", "blocks/mlp_output_norm"
    return "blocks/attention/output", "blocks/mlp/down"


def result_of(loss: Objective, module: nnx.Module, batch: Batch) -> Tree:
    """Returns the model's outputs in training, or the loss if the objective calls the model."""
    if isinstance(loss, Loss):
        return outputs_of(module, batch)
    return totals_of(loss, module, batch, train=True)[0].loss


def _traced(
    structure: Structure, loss: Objective, specification: Specification, mesh: Mesh
) -> TracedModel:
    trace = trace_of(structure, partial(result_of, loss), specification.batch(ROWS), mesh)
    return TracedModel(trace.program, trace.inputs.parameters)


def _traced_weights(model: ModelConfig, specification: Specification, key: jax.Array) -> Tree:
    module = traced_module(model, specification, key, ONE_DEVICE)
    return nnx.to_pure_dict(Structure(module).parameters)


def _brought_weights(model: ModelConfig, specification: Specification) -> set[str]:
    with outside_of_traces(), suppress(NeedsValues):  # NumPy draws the weights from the key
        return brought_weights(partial(_traced_weights, model, specification))
    return set()


def _initial_sizes(model: ModelConfig, specification: Specification) -> dict[str, float]:
    with outside_of_traces():
        with suppress(NeedsValues):
            return initial_sizes(partial(_traced_weights, model, specification))
        module = concrete_module(model, specification, lambda: jax.random.key(0))
        weights = nnx.to_pure_dict(Structure(module).parameters)
        return initial_sizes(lambda key: weights)


def _check_parts(experiment: Experiment) -> None:
    """Raises UserError for a part that would go against μP, and names unscaled settings."""
    algorithm, name = experiment.algorithm, option_name(experiment.algorithm)
    if experiment.adapter is not None:
        raise UserError("μP has no rules for an --adapter of frozen weights: leave out one of them")
    if reason := algorithm.obstacle_to_mup():
        raise UserError(f"--algorithm {name} {reason}: leave out --mup, or use another algorithm")

    turns = experiment.objective if isinstance(experiment.objective, tuple) else ()
    for optimizer in (experiment.optimizer, *(turn.optimizer for turn in turns)):
        if optimizer is not None and not _follows_mup(optimizer):
            raise UserError(
                f"μP cannot scale {option_name(optimizer)}, which has its own `build`: derive it "
                "from ScheduledOptimizer, and define only `transformation`"
            )

    names = algorithm.settings_without_mup()
    unscaled = [each.replace("_", "-") for each in names if getattr(algorithm, each, None)]
    if unscaled:
        options = listed([f"--algorithm.{each}" for each in unscaled], len(unscaled))
        inform_once(f"μP has no rule for {options}, so tune that at the size that you train")


def _follows_mup(optimizer: Optimizer) -> bool:
    return type(optimizer).build in (ScheduledOptimizer.build, OwnOptimizer.build)


def report_kept_weights(mup: RunningMuP) -> None:
    """Says if μP leaves the size of some initial weights as it is. They may be untrained."""
    weights = {} if mup.parametrization is None else mup.parametrization.weights
    if kept := [name for name, each in weights.items() if each.is_kept]:
        inform_once(
            f"μP keeps the given weights {grouped_names(kept)} as they are, and scales only their "
            "updates: if they are untrained, create them from the random key, so that μP sets "
            "their size"
        )


def describe_mup(mup: RunningMuP) -> str:
    """Returns the weights with each role and factor in one line, or nothing without μP."""
    if mup.parametrization is None:
        return ""
    if mup.parametrization.is_base:
        return "this is the base model, so nothing is scaled"
    groups: dict[str, list[str]] = {}
    for name, scaling in mup.parametrization.weights.items():
        groups.setdefault(f"{scaling.role}, Adam's rate × {scaling.update:.3g}", []).append(name)
    return "; ".join(f"{label}: {grouped_names(names)}" for label, names in groups.items())
