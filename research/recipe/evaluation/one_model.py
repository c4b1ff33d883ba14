"""Evaluates one model with the arrays of a state, and hands it out for predictions and exports."""

import math
from collections.abc import Callable

import jax

from research.base import Tree
from research.errors import UserError
from research.losses import Totals
from research.models.model import Model, num_rows
from research.models.wrapping.any_module import Predictor
from research.models.wrapping.lora import merged
from research.parallel.spmd.layout import num_parts
from research.recipe.loss import at_once, in_parts
from research.recipe.objectives import evaluation_keys, totals_of
from research.recipe.rewrites import most_logits, rewritten
from research.recipe.state import Batch
from research.recipe.step import RunStep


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


def totals_of_each(step: RunStep, parameters: Tree, buffers: Tree, batch: Batch) -> Totals:
    """Returns the totals of each example, [batch] each.

    Raises UserError with pipeline parallelism, which returns only sums.
    """
    built = step.built
    if step.passes.stages is not None:
        raise UserError(
            "single examples cannot be evaluated with pipeline stages, and --mesh.stage is "
            f"{step.mesh.shape['stage']}: use --mesh.stage 1"
        )

    def of_each() -> Totals:
        return totals_of(built.loss, step.module(parameters, buffers), batch, of_each=True)[0]

    if not built.structure.is_model:
        return of_each()
    return rewritten(of_each, built.structure, (parameters, built.frozen.values), batch)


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


def predictor(step: RunStep, parameters: Tree, buffers: Tree) -> Callable[..., Tree]:
    """Returns the model as a function of inputs [batch, ...]."""
    module = step.module(parameters, buffers)
    is_finished = isinstance(module, Model) and not module.takes_rewrites
    return module if is_finished else Predictor(module)


def exported_parameters(step: RunStep, parameters: Tree, buffers: Tree) -> Tree:
    """Returns the `parameters` in the layout of the model. Adapters are added to the frozen
    weights."""
    if jax.tree.leaves(step.layout.frozen):
        return merged(step.module(parameters, buffers))
    return step.built.structure.in_own_types(step.layout.listed(parameters))
