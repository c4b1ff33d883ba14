"""Finds the loss of an experiment, and checks that the user's model, data and loss fit together.

The model is traced with the shapes of two examples. This computes nothing, and takes no memory.
"""

import contextlib
import copy
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import jax
from flax import nnx

from research.base import Tree
from research.base.configuration import is_shipped
from research.errors import UserError, place_of_error
from research.hosts.group.log import inform_once
from research.losses.cross_entropy import BinaryCrossEntropy, CrossEntropy
from research.losses.function import ROWS, FunctionLoss, LossFunction, examined, is_proven_sum
from research.losses.loss import Batch, Loss, Objective, TargetLoss, Totals
from research.losses.objective import (
    FunctionObjective,
    ObjectiveFunction,
    reason_of,
    traced_objective,
)
from research.losses.preferences import DPO, has_pairs
from research.losses.regression import SquaredError
from research.models.model import Model
from research.models.specification import Specification
from research.models.wrapping.any_module import Structure
from research.models.wrapping.building import ShardedModel, abstract_module
from research.models.wrapping.modes import name_of
from research.models.wrapping.tracing import outputs_of, trace_of

MAX_TRIED = 2**26
"""Maximum number of random outputs and inputs with which a loss is tried."""


def usual_loss(specification: Specification) -> Loss:
    """Returns the loss for data without a choice of the user: DPO for pairs, cross-entropy for
    classes and tokens, binary cross-entropy for booleans, and else the squared error."""
    if has_pairs(specification):
        return DPO()
    if specification.predicts_classes:
        return CrossEntropy()
    targets = dict(specification.example or {}).get("targets")
    if getattr(targets, "dtype", None) == "bool":
        return BinaryCrossEntropy()
    return SquaredError()


def fitting_loss(
    choice: Loss | LossFunction | None,
    model: Any,
    specification: Specification,
    is_independent: bool | None = None,
    batch_size: int = ROWS,
    by_microbatch: bool = False,
) -> Objective:
    """Returns the loss for the `choice` of a user, who can also write a function. `is_independent`
    is the user's statement about the examples of a batch, if there is one. `by_microbatch` is
    `Experiment.loss_by_microbatch`.

    Raises UserError if the user's model or loss fails, or if they do not fit together.
    """
    loss = usual_loss(specification) if choice is None else choice
    if isinstance(loss, DPO):
        loss.check(_module(model, specification), specification)
        return fitting_objective(loss.dpo, model, specification, is_independent=True)
    if isinstance(loss, CrossEntropy) and loss.ignore is None:
        loss = replace(loss, ignore=specification.ignored)
    if is_independent is not None:
        loss = _with_statement(loss, is_independent)
    if is_shipped(_class_of(model)) and isinstance(loss, Loss) and not _is_own(loss):
        return loss
    module = _module(model, specification)
    if isinstance(loss, FunctionLoss) or not isinstance(loss, Loss):
        return _function_loss(loss, module, specification, batch_size, by_microbatch)
    outputs = _outputs(module, specification, 2, batch_size)
    batch = specification.batch(2)
    if (
        not _is_own(loss)
        and isinstance(loss, TargetLoss)
        and not isinstance(outputs, jax.ShapeDtypeStruct)
    ):
        raise UserError(
            f"{name_of(module)} returns a {type(outputs).__name__}, and --loss {loss.name} needs "
            "one array: return one, or write a function loss(outputs, batch)"
        )
    jax.eval_shape(loss.totals, outputs, batch)  # raises UserError for wrong shapes
    classes = jax.tree.leaves(outputs)[0].shape[-1]
    if isinstance(loss, CrossEntropy) and classes < specification.outputs:
        raise UserError(
            f"{_class_of(model).__name__} has outputs for {classes} classes, but the data have "
            f"{specification.outputs}: use specification.outputs in its method `build`"
        )
    return loss


def fitting_objective(
    function: ObjectiveFunction, model: Any, specification: Specification, is_independent: bool
) -> FunctionObjective:
    """Returns the objective of a user's `function`. Raises UserError if it fails for the model."""
    return traced_objective(function, is_independent, _module(model, specification), specification)


def _with_statement(loss: Loss | LossFunction, is_independent: bool) -> Loss:
    if not isinstance(loss, Loss):
        return FunctionLoss(loss, compares_examples=not is_independent)
    if loss.compares_examples and is_independent:
        raise UserError(
            f"--independent-examples is True, but --loss {loss.name} compares the examples of a "
            "batch: leave it out"
        )
    stated = copy.copy(loss)
    object.__setattr__(stated, "compares_examples", not is_independent)
    return stated


def _class_of(model: Any) -> type:
    return type(model.model if isinstance(model, ShardedModel) else model)


def _is_own(loss: Loss) -> bool:
    return isinstance(loss, FunctionLoss) or not is_shipped(type(loss))


def _function_loss(
    choice: FunctionLoss | LossFunction,
    module: nnx.Module,
    specification: Specification,
    batch_size: int,
    by_microbatch: bool,
) -> FunctionLoss:
    """Returns the loss of a user's function, which knows what it needs of a batch."""
    is_stated = isinstance(choice, FunctionLoss)
    loss = choice if isinstance(choice, FunctionLoss) else FunctionLoss(choice)
    sizes = (ROWS, ROWS + 1)
    outputs, others = (_outputs(module, specification, rows, batch_size) for rows in sizes)
    if not isinstance(module, Model):  # its analysis needs two examples, and explains no failure
        _outputs(module, specification, 2, batch_size)
    pairs = enumerate(zip(jax.tree.leaves(outputs), jax.tree.leaves(others), strict=True))
    shared = tuple(i for i, (a, b) in pairs if a.shape[:1] + b.shape[:1] != sizes)
    parameters, batch = nnx.to_pure_dict(nnx.state(module, nnx.Param)), specification.batch(ROWS)
    loss = replace(loss, shared_outputs=shared)
    try:
        loss = examined(loss, outputs, batch, parameters, is_stated)
    except UserError:
        is_stated_sum = is_stated and not loss.compares_examples
        loss = replace(loss, compares_examples=True)
        if is_stated_sum or not _accepts(loss, module, specification, batch_size):
            raise
    is_trusted = not (is_stated or loss.needs_whole_batch)
    if is_trusted and not is_proven_sum(loss, outputs, batch, parameters, max(batch_size, ROWS)):
        # A loss of the 16 hardest examples is a sum for a few rows, but not for a whole batch.
        numbers = sum(leaf.size for leaf in jax.tree.leaves((outputs, batch))) // ROWS
        rows = min(batch_size, MAX_TRIED // numbers)
        if rows > ROWS and not by_microbatch:
            whole = _outputs(module, specification, rows, batch_size)
            with contextlib.suppress(UserError):  # it may need the rows of a microbatch
                loss = examined(loss, whole, specification.batch(rows), parameters, is_stated)
        loss = replace(loss, is_unproven=not loss.compares_examples)
        if loss.is_unproven and not loss.takes_weights:
            inform_once(
                f"a trial shows that the loss {loss.name} is a sum over examples, so it gets those "
                "of a padded batch one by one: --independent-examples states True or False"
            )
    weights = batch.get("weights")
    is_stuck = weights is not None and (
        loss.needs_whole_batch or loss.is_unproven or weights.ndim > 1
    )
    if is_stuck and not loss.takes_weights:
        raise UserError(
            f"the data have `weights`, which cannot be applied to the sums of {loss.name}: give it "
            "a parameter `weights`, and multiply its terms by them"
        )
    return replace(loss, is_unproven=False) if by_microbatch else loss


def _accepts(
    loss: FunctionLoss, module: nnx.Module, specification: Specification, rows: int
) -> bool:
    """Returns whether a loss works for so many `rows`. With `top_k`, it may fail for fewer."""

    def totals(module: nnx.Module, batch: Batch) -> Totals:
        return loss.of_model(module, batch["keys"]).totals(outputs_of(module, batch), batch)

    return _can_trace(totals, module, specification.batch(rows))


def _can_trace(call: Callable[[nnx.Module, Batch], Tree], module: nnx.Module, batch: Batch) -> bool:
    try:
        trace_of(Structure(module), call, batch)
    except Exception:  # a user's function may fail in any way, and the caller explains it
        return False
    return True


def _module(model: Any, specification: Specification) -> nnx.Module:
    try:
        return abstract_module(model, specification)
    except Exception as error:
        raise _explained(f"{_class_of(model).__name__}.build fails", error) from error


def _outputs(module: nnx.Module, specification: Specification, rows: int, batch_size: int) -> Tree:
    """Returns the shapes of the outputs of `module` for a batch of `rows` examples. If that fails,
    the run's `batch_size` shows whether their number is the cause."""
    batch = specification.batch(rows)
    shapes = jax.tree.map(lambda leaf: f"{leaf.dtype} {leaf.shape}", batch["inputs"])
    try:
        return trace_of(Structure(module), outputs_of, batch).outputs
    except Exception as error:
        failure = f"{name_of(module)} fails for a batch with inputs {shapes}"
        can_be_filled = not isinstance(module, Model)
        whole = specification.batch(batch_size)
        needs_groups = can_be_filled and _can_trace(outputs_of, module, whole)
        raise _explained(failure, error, needs_groups) from error


def _explained(failure: str, error: Exception, needs_groups: bool = False) -> UserError:
    """Returns an error with one line about the exception `error` of the user's code."""
    if isinstance(error, UserError):
        return error
    place, reason = place_of_error(error), reason_of(error, "rngs")
    if needs_groups or "does not evenly divide" in str(error):
        reason += "; if it needs groups of n examples, give its config `batch_multiple = n`"
    return UserError(f"{failure}: {reason}{f' ({place})' if place else ''}")
