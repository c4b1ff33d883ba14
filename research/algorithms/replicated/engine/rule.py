"""A rule defines how replicas exchange gradients and parameters in each step.

    g'_r = on_gradients(g_r)                       averaged, or unchanged
    w_r  = w_r + on_updates(update(g'_r))          by any optax optimizer, one per replica
    w'_r = on_parameters(w_r)                      averaged, mixed, or unchanged

All functions are written for one replica, like a `Collective`, and run in every step. If only some
steps communicate, the exchange is inside a `jax.lax.cond`, so the other steps do not pay for it.
The compiled step and the byte counts use the same condition `When`, so they always agree.
"""

from collections.abc import Callable, Container, Mapping
from itertools import compress
from types import MappingProxyType
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from research.base import Tree
from research.communication import Message, Replicas, StepContext, messages_sent, sent
from research.communication.message import Expected
from research.errors import UserError
from research.methods.fixed_parameters import SentPart

When = Callable[[Any], Any]
"""`when(step)`: a condition on the step number, which starts at 0. It accepts an integer or an
array of integers."""
Apply = Callable[[Tree, Tree, StepContext], tuple[Tree, Tree]]


class ScheduledMessages(NamedTuple):
    """Messages, and the condition for the steps that send them."""

    when: When
    messages: list[Message]


def unchanged(tree: Tree, state: Tree, context: StepContext) -> tuple[Tree, Tree]:
    """Returns `tree` and `state` unchanged, without communication."""
    return tree, state


class Rule(NamedTuple):
    """How replicas exchange gradients and parameters."""

    init: Callable[[Tree], Tree]
    """`init(parameters)`: the initial state of the rule for one replica, equal on all replicas."""
    on_gradients: Apply
    """`on_gradients(gradients, state, context)`: the gradients for the optimizer, and the new
    state."""
    on_parameters: Apply
    """`on_parameters(parameters, state, context)`: the parameters after the step, and the new
    state."""
    scheduled_messages: Callable[[Tree, Replicas], list[ScheduledMessages]]
    """`scheduled_messages(shapes, replicas)`: the messages that a device sends for parameters of
    these shapes."""
    on_optimizer: Apply = unchanged
    """`on_optimizer(optimizer_state, state, context)`: the optimizer's state after the step, and
    the new state."""
    constant_metrics: Mapping[str, float] = MappingProxyType({})
    """Metrics that do not change during the run, such as a spectral gap."""
    on_updates: Apply = unchanged
    """`on_updates(updates, state, context)`: the step that a replica takes in place of its
    optimizer's step, and the new state."""
    is_synchronous: When | None = None
    """The steps in which the mean of the gradients stands for the gradient of the whole batch. Each
    replica's gradient is then weighted by its number of targets (None: in no step)."""
    metrics: Callable[[Tree, Tree], Mapping[str, jax.Array]] | None = None
    """`metrics(parameters, state)`: scalars of one replica by name. Their means over the replicas
    are computed only for logged steps."""


def on_part(rule: Rule, part: SentPart) -> Rule:
    """Returns a rule that applies `rule` to a `part` of the parameters, and keeps the others."""
    if not part.frozen:
        return rule

    def restricted(apply: Apply) -> Apply:
        def apply_to_part(tree: Tree, state: Tree, context: StepContext) -> tuple[Tree, Tree]:
            if context.specs is not None:
                is_sent = (part.has(path) for path, _ in jax.tree.leaves_with_path(tree))
                context = context._replace(specs=tuple(compress(context.specs, is_sent)))
            exchanged, state = apply(part.take(tree), state, context)
            return part.fill(exchanged, tree), state

        return unchanged if apply is unchanged else apply_to_part

    def messages(shapes: Tree, replicas: Replicas) -> list[ScheduledMessages]:
        return rule.scheduled_messages(part.take(shapes), replicas)

    def metrics(parameters: Tree, state: Tree) -> Mapping[str, jax.Array]:
        return rule.metrics(part.take(parameters), state) if rule.metrics else {}

    return rule._replace(
        metrics=metrics if rule.metrics else None,
        init=lambda parameters: rule.init(part.take(parameters)),
        on_gradients=restricted(rule.on_gradients),
        on_updates=restricted(rule.on_updates),
        on_parameters=restricted(rule.on_parameters),
        scheduled_messages=messages,
    )


def checked_metrics(metrics: object, taken: Container[str]) -> dict[str, Tree]:
    """Returns the `metrics` of a rule for one replica. Raises UserError unless they are scalars
    whose names are not `taken`."""
    if not isinstance(metrics, Mapping):
        raise UserError("the `metrics` of a rule must return a dict: return {name: scalar}")
    for name, value in metrics.items():
        if not isinstance(name, str) or name in taken:
            raise UserError(f"a rule cannot call its metric {name!r}: give it another name")
        if not isinstance(value, jax.Array | np.number | int | float) or jnp.ndim(value):
            raise UserError(f"the metric `{name}` of a rule is no scalar: return its mean or norm")
    return {name: jnp.asarray(value, jnp.float32) for name, value in metrics.items()}


def expected_of(scheduled_messages: list[ScheduledMessages]) -> list[Expected]:
    """Returns all messages as entries for `research inspect`, as if one step sent all of them."""
    return [
        Expected(message.kind, ("replica",), "exchange", "as its algorithm states", message.sent)
        for _, messages in scheduled_messages
        for message in messages
    ]


def bytes_at(scheduled_messages: list[ScheduledMessages], step: int) -> int:
    """Returns the bytes that a device sends in `step` (from 0)."""
    return sum(sent(messages) for when, messages in scheduled_messages if when(step))


def bytes_before(scheduled_messages: list[ScheduledMessages], step: int) -> int:
    """Returns the bytes that a device sends in all steps before `step`."""
    return _before(scheduled_messages, step, sent)


def messages_before(scheduled_messages: list[ScheduledMessages], step: int) -> int:
    """Returns the number of messages that a device sends in sequence in all steps before `step`."""
    return _before(scheduled_messages, step, messages_sent)


def _before(
    scheduled_messages: list[ScheduledMessages], step: int, count: Callable[[list[Message]], int]
) -> int:
    steps = np.arange(step)
    return sum(int(np.sum(when(steps))) * count(messages) for when, messages in scheduled_messages)


def first_steps(scheduled_messages: list[ScheduledMessages], start: int) -> list[int]:
    """Returns the first step (from 1) after `start` in which each of the messages is sent. Looks
    100,000 steps ahead."""
    steps = np.arange(start, start + 100_000)
    due = (np.flatnonzero(when(steps)) for when, _ in scheduled_messages)
    return [start + int(positions[0]) + 1 for positions in due if positions.size]


def always(step: Any) -> Any:
    """The condition that holds in every step."""
    return step >= 0


def every(period: int, first: int = 0) -> When:
    """Returns the condition for every `period`-th step, counted from step `first`."""
    return lambda step: (step >= first) & ((step - first + 1) % period == 0)


def in_turn(number: int, turns: int) -> When:
    """Returns the condition for steps `number`, `number` + `turns`, `number` + 2·`turns`, ..."""
    return lambda step: step % turns == number


def before(first: int) -> When:
    """Returns the condition for all steps before step `first`."""
    return lambda step: step < first


def at(when: When, apply: Apply) -> Apply:
    """Returns a function that calls `apply` in steps where `when` holds. In other steps, tree and
    state do not change."""

    def conditional(tree: Tree, state: Tree, context: StepContext) -> tuple[Tree, Tree]:
        return jax.lax.cond(
            when(context.step),
            lambda tree, state: with_dtypes_of((tree, state), apply(tree, state, context)),
            lambda tree, state: (tree, state),
            tree,
            state,
        )

    return conditional


def with_dtypes_of(before: Tree, after: Tree) -> Tree:
    """Returns `after` with the dtypes of `before`. Many exchanges return float32 for bfloat16."""

    def converted(old: jax.Array, new: jax.Array) -> jax.Array:
        # A user's rule may return a Python number, or keep a random key.
        return new if jnp.result_type(new) == old.dtype else jnp.asarray(new, old.dtype)

    return jax.tree.map(converted, before, after)
