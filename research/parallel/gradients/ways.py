"""Decides how microbatches may divide a loss, so that it keeps the results of the whole batch.

    at once       there is one microbatch, or nothing may run in parts
    by a plan     `microbatches/` has proven what runs before, in and after the parts
    by calls      the loss is a sum that accepts any number of examples, so each part calls it

Only a run's loss allows calls. It gets them if the run knows its examples to be independent, or if
the user has accepted that each microbatch is computed alone.
"""

from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import NamedTuple

import jax
from jax.extend.core import JaxprEqn, jaxprs_in_params

from research.base import Tree
from research.base.plain_text import listed
from research.base.spelling import setting
from research.hosts.group.log import warn_of_cost
from research.parallel.dimensions.rules import RULES
from research.parallel.jaxprs.primitives import WITH_BODIES
from research.parallel.jaxprs.rewriting import PACKAGE, caller_of, equations_of, place_of
from research.parallel.jaxprs.tracing import abstract_value
from research.parallel.microbatches.phases import Plan
from research.parallel.microbatches.planning import NoPlan, Request, plan_for
from research.parallel.microbatches.tracing import BatchFunction
from research.parallel.spmd.layout import num_parts
from research.parallel.spmd.mesh import on_one_device


class Mixing(Enum):
    """Whether a microbatch may compute layers that mix examples, as if it were the batch."""

    ABSENT = auto()
    """The loss is known to add up independent examples."""
    ALSO_IN_LOSS = auto()
    """The user wants the loss itself to see one microbatch at a time."""
    ACCEPTED = auto()
    """The user has stated `independent_examples`."""
    UNSTATED = auto()
    """The user has not stated `independent_examples`, which would allow it."""
    NEVER = auto()
    """Reigen has chosen the microbatches."""


class Proven(NamedTuple):
    """A `plan` for the `request`, whose loss gets these `arguments`."""

    request: Request
    plan: Plan
    arguments: tuple[Tree, Tree, Tree]


class Obstacle(NamedTuple):
    """The reason why a batch that should be divided runs at once."""

    cause: str | None
    """The part that microbatches cannot divide (None: the loss has no network)."""
    fix: str


@dataclass(frozen=True)
class Way:
    """How the gradient of a batch is computed."""

    microbatches: int = 1
    is_separable: bool = False
    """Whether any group of examples may run by itself. Devices along `data` then add up their own
    gradients before one all-reduce, and stages share the work of the LM head."""
    proven: Proven | None = None
    """The plan (None: each microbatch calls the loss, and the results are added)."""
    obstacle: Obstacle | None = None


SCALES = Obstacle(
    "microbatches cannot divide Flax's float8 layers, whose backward pass changes their scales",
    fix="state --independent-examples True, and each scale gets its largest value",
)


def proven_way(
    loss: BatchFunction,
    arguments: tuple[Tree, Tree, Tree],
    microbatches: int,
    blocks: frozenset[int],
    mixing: Mixing,
) -> Way:
    """Returns the way for `loss(weights, batch, others)`. The `blocks` are the numbers of the
    weights that belong to layers."""
    shapes = jax.tree.map(abstract_value, arguments)
    request = Request(loss, shapes, microbatches, num_parts("batch"), blocks)
    plan = plan_for(request)
    if isinstance(plan, NoPlan):
        return Way(obstacle=_obstacle_at(plan.cause, mixing, may_mix=mixing is Mixing.NEVER))

    cause = None if mixing is Mixing.ACCEPTED else plan.alone_from
    if cause is not None and mixing is Mixing.UNSTATED:
        cause = _outside_of_our_layers(request, cause)
    if cause is not None:
        return Way(obstacle=_obstacle_at(cause, mixing, may_mix=True))

    _, batch, _ = shapes
    rows, *_ = jax.tree.leaves(batch)[0].shape
    has_own_examples = rows % request.devices == 0  # each device has
    is_separable = plan.alone_from is None and has_own_examples
    return Way(microbatches, is_separable, Proven(request, plan, arguments))


def _outside_of_our_layers(request: Request, unproven: JaxprEqn) -> JaxprEqn | None:
    """Returns where a network may mix examples, or None if it does not.

    On a mesh, some of `research.layers` call `shard_map`, into which no proof follows. Their
    program for one device has none, so that one decides.
    """
    if not caller_of(unproven).startswith(PACKAGE):
        return unproven
    with on_one_device():
        plan = plan_for(replace(request, devices=1))
    return plan.alone_from if isinstance(plan, Plan) else unproven


def _obstacle_at(equation: JaxprEqn | None, mixing: Mixing, may_mix: bool) -> Obstacle:
    """If layers that `may_mix` examples can be the cause, no edit of the loss is known to help."""
    fix = "compute the examples side by side, with `jax.vmap`, and take their number from the batch"
    if may_mix:
        fix = "if a layer mixes examples there, as BatchNorm does, save memory with remat instead"
    if may_mix and mixing is Mixing.UNSTATED:
        statement = setting("independent_examples", True)
        fix += f", or state {statement} to run such layers by microbatch"
    if equation is None:
        return Obstacle(None, fix)
    place = place_of(equation) or "an unknown line"
    cause = f"{place}: microbatches cannot divide the network from here on{_unknown_in(equation)}"
    return Obstacle(cause, fix)


def warn_of_whole_batch(obstacle: Obstacle, has_stages: bool) -> None:
    """Warns that no matmul may run in parts. That costs memory, but never changes a result."""
    if obstacle.cause is None:
        return
    effect = "the whole batch runs at once"
    if has_stages:
        effect += " and without a pipeline"
    warn_of_cost(
        f"{obstacle.cause}, so {effect}, with the same results but all its memory: {obstacle.fix}"
    )


def _unknown_in(equation: JaxprEqn) -> str:
    """Returns a clause that names the primitives in `equation` about which nothing is proven."""
    inner = (each for body in jaxprs_in_params(equation.params) for each in equations_of(body))
    names = {each.primitive.name for each in (equation, *inner)} - {*RULES, *WITH_BODIES}
    if not names:
        return ""
    return f" (Reigen has no rule for {listed([f'`{name}`' for name in sorted(names)], 3)})"
