"""Evaluates the model that an engine has trained, and hands it out for predictions and exports."""

import math
from collections.abc import Callable
from functools import singledispatch
from typing import cast

import jax
from flax import nnx

from research.base import Tree
from research.errors import UserError
from research.hosts.system.device_memory import fetched
from research.losses import Totals
from research.methods.engine import Engine, State
from research.methods.state import Batch
from research.models.model import Model, num_rows
from research.models.wrapping.any_module import Predictor
from research.models.wrapping.lora import merged
from research.parallel.spmd.layout import num_parts
from research.recipe.loss import at_once, in_parts
from research.recipe.objectives import evaluation_keys, totals_of
from research.recipe.rewrites import most_logits, rewritten
from research.recipe.step import RunStep


class Evaluator:
    """Pure functions of a state of the `engine`, which says what arrays the trained model has."""

    def __init__(self, engine: Engine[RunStep]):
        self.engine = engine
        self.single = engine.single

    def totals(self, state: State, batch: Batch) -> Totals:
        """Returns the totals of an evaluation over the `batch`."""
        return evaluated_totals(self.single, *self.engine.evaluated(state), batch)

    def totals_of_each(self, state: State, batch: Batch) -> Totals:
        """Returns the totals of each example, [batch] each.

        Raises UserError with pipeline parallelism, which returns only sums.
        """
        single = self.single
        built = single.built
        if single.passes.stages is not None:
            raise UserError(
                "single examples cannot be evaluated with pipeline stages, and --mesh.stage is "
                f"{single.mesh.shape['stage']}: use --mesh.stage 1"
            )
        parameters, buffers = self.engine.evaluated(state)

        def of_each() -> Totals:
            module = single.module(parameters, buffers)
            totals, _ = totals_of(built.loss, module, batch, of_each=True)
            return totals

        if not built.structure.is_model:
            return of_each()
        return rewritten(of_each, built.structure, (parameters, built.frozen.values), batch)

    def model(self, state: State) -> Callable[..., Tree]:
        """Returns the trained model as a function of inputs [batch, ...]."""
        module = self.single.module(*self.engine.evaluated(state))
        is_finished = isinstance(module, Model) and not module.takes_rewrites
        return module if is_finished else Predictor(module)

    def modules(self, state: State) -> list[nnx.Module]:
        """Returns the Flax modules of the trained model. All processes must call this."""
        model = self.model(state)
        module = model.module if isinstance(model, Predictor) else cast(Model, model)
        if self.single.plan.offload:
            nnx.update(module, jax.tree.map(fetched, nnx.state(module)))
        return [module]

    def parameters(self, state: State) -> Tree:
        """Returns the trained parameters for an export, in the layout of the model. Adapters are
        added to the frozen weights."""
        single = self.single
        parameters, buffers = self.engine.evaluated(state)
        if jax.tree.leaves(single.layout.frozen):
            return merged(single.module(parameters, buffers))
        return single.built.structure.in_own_types(single.layout.listed(parameters))


@singledispatch
def evaluator_of(engine: Engine[RunStep]) -> Evaluator:
    """Returns the evaluator of an engine. A family that combines several models registers its
    own."""
    return Evaluator(engine)


def evaluated_totals(step: RunStep, parameters: Tree, buffers: Tree, batch: Batch) -> Totals:
    """Returns the totals of an evaluation over `batch`."""
    built = step.built
    is_sum = not (built.has_own_objective or built.loss.may_compare_examples)
    has_parts = step.passes.stages is not None or keeps_batches_whole(step)
    if not (is_sum and has_parts and num_rows(batch) % step.plan.microbatches == 0):
        sums, _ = at_once(built, step.passes, parameters, buffers, batch, train=False)
        return sums.totals
    if "keys" not in batch and (built.loss.uses_key or not built.structure.is_model):
        batch = batch | {"keys": evaluation_keys(batch)}
    _, (sums, _) = in_parts(
        built, step.passes, parameters, buffers, batch, built.loss, backward=False, train=False
    )
    return sums.totals


def keeps_batches_whole(step: RunStep) -> bool:
    """Returns whether the model may mix examples in evaluation too, so that its batches must not be
    cut into smaller ones."""
    if step.plan.microbatches == 1 or step.built.loss.may_compare_examples:
        return False
    return all(map(step.built.may_mix, (True, False)))


def affordable_rows(step: RunStep, in_training: int) -> int:
    """Returns the number of examples that an evaluation can hold in the memory of a training step,
    which holds `in_training` examples and the gradients."""
    gradients = sum(leaf.size * leaf.dtype.itemsize for leaf in jax.tree.leaves(step.shards))
    return in_training + gradients // step.built.traits.bytes_per_example


def loss_chunks(step: RunStep, rows: int) -> int:
    """Returns the number of chunks in which a step computes the logits of `rows` examples."""
    built = step.built
    limit = built.compute.max_logits
    if not (built.structure.is_model and limit):
        return 1
    logits = most_logits(built.structure, rows * math.prod(built.specification.shape))
    with jax.sharding.use_abstract_mesh(step.mesh.abstract_mesh):
        devices = math.prod(map(num_parts, ("batch", "sequence", "vocab")))
    return math.ceil(logits / devices / limit)
