"""1F1B: the backward pass of a microbatch begins as soon as its forward pass is complete.

Narayanan et al. 2019, *PipeDream: generalized pipeline parallelism for DNN training*, SOSP; with
the flush of Narayanan et al. 2021, arXiv:2006.09503: all gradients of a step use the same weights.

The gradient of a loop would run all forward ticks before all backward ticks. So the backward pass
is written out here. A tick of `Schedule.forward` and `Schedule.backward` has up to three parts:

    forward    x = received activations, saved in a ring buffer of 2·S - 1 microbatches; y =
               layers(x) is sent to the next stage
    loss       of the microbatch that has just left the last stage; each stage computes the loss of
               its part of the examples or tokens
    backward   dy = received gradient, or on the last stage the gradient of the loss; the layers run
               again on the saved x, and dx is sent to the previous stage

Gradients are summed over the ticks. A stage needs memory for its ring buffer and for the layers of
one microbatch, whatever the number of microbatches.
"""

from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from research.parallel.layout import constrain
from research.parallel.pipeline import (
    Gradients,
    StageContext,
    StagedModel,
    activation_shape,
    add,
    distribute,
    own_loss,
    run_unit,
    send_backward,
    send_forward,
    zero_unless,
    zeros,
)
from research.parallel.schedules import IDLE, Phase

Tree = Any


class Carry(NamedTuple):
    """State of a stage between two ticks."""

    received: jax.Array  # [rows, sequence, width] activations from the previous stage
    received_gradient: jax.Array  # [rows, sequence, width] from the next stage
    saved: jax.Array  # [slots, rows, sequence, width] ring buffer of inputs for the backward pass
    gradients: Gradients
    layers_report: Any  # sums that the layers report
    loss_report: Any  # sums that the loss reports


def gradients(model: StagedModel, context: StageContext) -> tuple[Gradients, Tree]:
    """Returns this device's share of gradients and reports, by the ticks of the schedule."""
    schedule = context.schedule
    x = zeros(activation_shape(model, context))
    saved = jnp.zeros((schedule.max_saved, *x.shape), x.dtype)
    axes = ("batch", "sequence", None) if x.ndim == 3 else ("batch", *[None] * (x.ndim - 1))
    carry = Carry(
        received=x,
        received_gradient=x,
        saved=constrain(saved, None, *axes),
        gradients=Gradients(zeros(context.layers), zeros(context.shared)),
        layers_report=zeros(
            jax.eval_shape(lambda: run_unit(model, context, jnp.int32(0), x)[1].report)
        ),
        loss_report=zeros(
            jax.eval_shape(lambda: _loss_gradients(model, context, x, jnp.int32(0))[0])
        ),
    )
    for phase in schedule.phases:
        forward_units = jnp.asarray(schedule.forward[phase.first : phase.last])
        backward_units = jnp.asarray(schedule.backward[phase.first : phase.last])
        tick = partial(_tick, model, context, phase)
        carry, _ = jax.lax.scan(tick, carry, (forward_units, backward_units))
    return carry.gradients, (carry.layers_report, carry.loss_report)


def _tick(
    model: StagedModel,
    context: StageContext,
    phase: Phase,
    carry: Carry,
    units: tuple[jax.Array, jax.Array],
) -> tuple[Carry, None]:
    forward_unit, backward_unit = units[0][context.stage], units[1][context.stage]
    if phase.forward:
        carry, y = _forward(model, context, carry, forward_unit)
    if phase.forward and phase.backward:
        carry = _loss(model, context, carry, y, units[0][-1])
    if phase.backward:
        carry = _backward(model, context, carry, backward_unit)
    return carry, None


def _forward(
    model: StagedModel, context: StageContext, carry: Carry, unit: jax.Array
) -> tuple[Carry, jax.Array]:
    slot = jnp.maximum(unit, 0) % len(carry.saved)
    saved = jnp.where(unit == IDLE, carry.saved[slot], carry.received)
    y, sums = run_unit(model, context, unit, carry.received)
    carry = carry._replace(
        received=send_forward(y, context.schedule),
        saved=carry.saved.at[slot].set(saved),
        layers_report=add(carry.layers_report, sums.report),
    )
    return carry, y


def _loss(
    model: StagedModel, context: StageContext, carry: Carry, y: jax.Array, unit: jax.Array
) -> Carry:
    """Adds loss and gradients of the microbatch that the last stage has just run forward."""
    report, shared, gradient = _loss_gradients(model, context, y, jnp.maximum(unit, 0))
    layer_gradients, shared_gradients = carry.gradients
    return carry._replace(
        # One of the two is zero: only the last stage computes `gradient`, and it receives none.
        received_gradient=carry.received_gradient + gradient,
        gradients=Gradients(layer_gradients, add(shared_gradients, shared)),
        loss_report=add(carry.loss_report, report),
    )


def _loss_gradients(
    model: StagedModel, context: StageContext, y: jax.Array, microbatch: jax.Array
) -> tuple[Tree, Tree, jax.Array]:
    """Returns the report of the loss, and its gradients for the shared parameters and `y`."""

    def objective(shared: Tree, y: jax.Array) -> tuple[jax.Array, Tree]:
        part = distribute(y, context, model.loss_axis)
        return own_loss(model, context._replace(shared=shared), part, microbatch)

    (shared, gradient), report = jax.grad(objective, argnums=(0, 1), has_aux=True)(
        context.shared, y
    )
    return report, shared, gradient


def _backward(model: StagedModel, context: StageContext, carry: Carry, unit: jax.Array) -> Carry:
    is_busy, slot = unit != IDLE, jnp.maximum(unit, 0) % len(carry.saved)

    def run(layers: Tree, shared: Tree, received: jax.Array) -> tuple[jax.Array, jax.Array]:
        y, sums = run_unit(model, context._replace(layers=layers, shared=shared), unit, received)
        return y, sums.objective

    _, backward = jax.vjp(run, context.layers, context.shared, carry.saved[slot])
    layers, shared, gradient = backward(
        (zero_unless(is_busy, carry.received_gradient), is_busy.astype(jnp.float32))
    )
    return carry._replace(
        received_gradient=send_backward(gradient, context.schedule),
        gradients=add(carry.gradients, Gradients(layers, shared)),
    )
