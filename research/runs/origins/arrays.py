"""Traces the programs of a run in which the user's code may bring arrays along."""

from collections.abc import Iterator
from dataclasses import fields
from functools import cache, partial

import jax
import jax.numpy as jnp
import optax
from flax import nnx
from jax.extend.core import Jaxpr, jaxpr_as_fun

from research.base import Tree
from research.base.configuration import is_shipped
from research.base.user_code.closures import Array
from research.base.user_code.source import own_parts
from research.experiment import Experiment
from research.losses import Loss
from research.losses.objective import ROWS, at_step
from research.methods.state import Batch, without_shardings
from research.models.wrapping.building import ONE_DEVICE, traced_module
from research.models.wrapping.tracing import Trace, outputs_of
from research.optimizers import Optimizer, OwnOptimizer, OwnScheduledOptimizer
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.spmd.mesh import on_one_device
from research.privacy.brought_arrays import (
    Program,
    constants_of,
    origins_in_programs,
    origins_in_reach,
)
from research.privacy.origins import Origin
from research.pytorch.hub.configs import ConvertedImageConfig, ConvertedTextConfig
from research.recipe import RunStep
from research.recipe.objectives import totals_of
from research.runs.origins.settings import TRACED_CODE, TRANSFORMS, given_arrays
from research.runs.preparation.setup import RunSetup


def origins_of_code(setup: RunSetup) -> list[Origin]:
    """Returns the origins of the arrays in the user's code. It only traces that code."""
    experiment = setup.experiment
    origins = given_arrays(experiment.to_json())
    programs = _programs(setup, has_given_arrays=bool(origins))
    traced = [getattr(experiment, name) for name in TRACED_CODE]
    known = partial(constants_of_libraries, experiment, setup.training.engine.single)
    origins += origins_in_programs(programs, traced, known)

    transforms = [getattr(experiment.data, name, None) for name in TRANSFORMS]
    origins += origins_in_reach(transforms, "a transform of the data")
    origins += origins_in_reach(experiment.algorithm, "the algorithm")
    return origins


# The programs -------------------------------------------------------------------------------------


def _programs(setup: RunSetup, has_given_arrays: bool) -> Iterator[Program]:
    """Yields each program in which the user's code runs."""
    experiment, single = setup.experiment, setup.training.engine.single
    # Given arrays may be huge, and share their declaration with all else in the initialization.
    if not _is_built_in(experiment.model) and not has_given_arrays:
        yield Program("the initialization", partial(_initialization, setup))
    if any(own_parts([experiment.model, experiment.loss, experiment.objective])):
        training = cache(partial(_loss, setup, train=True))
        yield Program("the model or its loss", lambda: training().program)
        yield Program("the model or its loss", lambda: _gradient(training(), single))
        # An export serializes the model in evaluation mode.
        yield Program("the model or its loss", lambda: _loss(setup, train=False).program)
    if single.after_step.function is not None:
        yield Program("`after_step`", partial(_after_step, single))
    if _is_own(experiment.optimizer):
        yield Program("the optimizer", partial(_update, single.optimizer, single))
    for field in fields(experiment.algorithm):
        outer = getattr(experiment.algorithm, field.name)
        if isinstance(outer, Optimizer) and _is_own(outer):
            optimizer = single.fitted(outer.build(experiment.run.steps), is_outer=True)
            yield Program("the algorithm", partial(_update, optimizer, single))


def _is_built_in(model: object) -> bool:
    """Returns whether a model makes all its arrays from settings, as `transformers` does too."""
    return is_shipped(type(model)) or type(model) in (ConvertedImageConfig, ConvertedTextConfig)


def _is_own(optimizer: Optimizer) -> bool:
    return isinstance(optimizer, OwnOptimizer | OwnScheduledOptimizer) or any(own_parts(optimizer))


def _initialization(setup: RunSetup) -> Jaxpr:
    model, specification = setup.training.setup.model, setup.data.specification

    def variables(seed: jax.Array) -> Tree:
        key = jax.random.key(seed)
        return nnx.state(traced_module(model, specification, key, ONE_DEVICE))

    program: Jaxpr = make_jaxpr(variables)(0)
    return program


def _loss(setup: RunSetup, train: bool) -> Trace:
    """Returns a trace of the model with its loss, whose first output is the differentiated sum."""
    single = setup.training.engine.single

    def totals(module: nnx.Module, batch: Batch) -> Tree:
        sums, extras = totals_of(single.built.loss, module, batch, train)
        return sums.loss + sum(extras.penalties.values()), sums

    compares_examples = isinstance(single.built.loss, Loss) and single.built.loss.compares_examples
    rows = setup.experiment.data.batch if compares_examples else ROWS
    return single.built.traced(totals, rows)


def _gradient(trace: Trace, single: RunStep) -> Jaxpr:
    """Returns the gradient of a traced loss. Only it shows the rules of custom derivatives."""

    def loss(parameters: Tree, others: Tree) -> jax.Array:
        inputs = others._replace(parameters=parameters)
        total: jax.Array = jaxpr_as_fun(trace.program)(*jax.tree.leaves(inputs))[0]
        return total

    gradient = jax.grad(loss, allow_int=True)
    with on_one_device(single.mesh):
        program: Jaxpr = make_jaxpr(gradient)(trace.inputs.parameters, trace.inputs)
    return program


def _after_step(single: RunStep) -> Jaxpr:
    def changed(frozen: Tree, parameters: Tree, buffers: Tree) -> Tree:
        with single.built.frozen.replaced(frozen), at_step(jnp.int32(0)):
            return single.after_step(jax.random.key(0), parameters, buffers)

    state = single.abstract_model
    shapes = without_shardings((single.built.frozen.abstract, state.parameters, state.buffers))
    with on_one_device(single.mesh):
        program: Jaxpr = make_jaxpr(changed)(*shapes)
    return program


def _update(optimizer: optax.GradientTransformationExtraArgs, single: RunStep) -> Jaxpr:
    def first_update(parameters: Tree, loss: jax.Array) -> Tree:
        return optimizer.update(parameters, optimizer.init(parameters), parameters, value=loss)

    with jax.set_mesh(single.mesh):
        program: Jaxpr = make_jaxpr(first_update)(single.shards, 0.0)
    return program


def constants_of_libraries(experiment: Experiment, single: RunStep) -> list[Array]:
    """Returns the arrays that our schedules and a built-in model make from settings."""
    known: list[Array] = []
    schedule = experiment.optimizer.known_learning_rate(experiment.run.steps)
    if schedule is not None and type(experiment.optimizer) is OwnScheduledOptimizer:
        known += constants_of(make_jaxpr(schedule)(0))
    if _is_built_in(experiment.model):
        for train in (True, False):
            known += constants_of(single.built.traced(partial(outputs_of, train=train)).program)
    return known
