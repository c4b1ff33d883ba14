"""The exact mean over replicas, with one all-reduce or with a hierarchical one.

    mean:         x̄ = 1/n · Σ_r x_r
    hierarchical: x̄ = 1/n · Σ_g Σ_{r ∈ g} x_r       first inside each of G groups, then between them

Replicas that are not alive contribute nothing, and get the mean of the others.

With B bytes per device and n devices, the mean is one all-reduce of B bytes. The hierarchical mean
has two: one between the n / G devices of a group, over fast links, and one between the G groups,
over slow links. A device then sends only 2·(G-1)/G·B bytes over slow links, for groups of any size.

Checked against NumPy's mean, also with replicas that fail. No departure is known.
"""

from dataclasses import dataclass
from typing import ClassVar

import jax
import jax.numpy as jnp
from jax.sharding import PartitionSpec

from research.base import Tree
from research.base.configuration import PositiveInt
from research.communication.collective import Collective, Exchange, Replicas, StepContext
from research.communication.message import Message, of_leaves
from research.errors import UserError
from research.parallel.spmd.mesh import platform


@dataclass(frozen=True)
class Mean(Exchange):
    """Computes the exact mean with an all-reduce."""

    exact: ClassVar[bool] = True

    groups: PositiveInt = 1
    """Number of groups. Replicas average inside their group first, then between groups (1: one
    all-reduce over all replicas)."""

    def collective(self, replicas: Replicas) -> Collective:
        if self.groups == 1:
            return mean()
        count, per_device = replicas.count, replicas.per_device

        def fits(groups: int) -> bool:
            size = count // groups
            return count % groups == 0 and (size % per_device == 0 or per_device % size == 0)

        if not fits(self.groups):
            valid = " or ".join(str(g) for g in range(1, count + 1) if fits(g))
            raise UserError(
                f"{count} replicas, {per_device} per device, cannot form {self.groups} groups of "
                f"equal size: use {valid} groups"
            )
        return hierarchical_mean(self.groups)


def average(x: jax.Array, context: StepContext, spec: PartitionSpec | None = None) -> jax.Array:
    """Returns the mean of `x` over the replicas that are alive. `spec` is its sharding over the
    other mesh axes, if known."""
    total = context.replicas.sum(_weighted(x, _weight(context)), spec)
    return (total / context.num_alive).astype(x.dtype)


def mean() -> Collective:
    """Returns the collective that computes the mean over all replicas."""

    def apply(tree: Tree, state: Tree, context: StepContext) -> tuple[Tree, Tree]:
        return context.map_leaves(lambda spec, x: average(x, context, spec), tree), state

    def messages(shapes: Tree, replicas: Replicas) -> list[Message]:
        return of_leaves("all-reduce", shapes, replicas.devices)

    return Collective(lambda like: (), apply, messages)


def hierarchical_mean(groups: int) -> Collective:
    """Returns the collective that averages inside each of the `groups`, then between them."""

    def apply(tree: Tree, state: Tree, context: StepContext) -> tuple[Tree, Tree]:
        replicas, weight = context.replicas, _weight(context)
        size = replicas.count // groups

        def total(spec: PartitionSpec | None, x: jax.Array) -> jax.Array:
            return replicas.sum_over_groups(replicas.sum_in_group(x, size, spec), size, spec)

        count = replicas.count if weight is None else total(None, weight)

        def average_leaf(spec: PartitionSpec | None, x: jax.Array) -> jax.Array:
            return (total(spec, _weighted(x, weight)) / count).astype(x.dtype)

        return context.map_leaves(average_leaf, tree), state

    def messages(shapes: Tree, replicas: Replicas) -> list[Message]:
        devices_per_group = max(replicas.devices // groups, 1)
        device_groups = replicas.devices // devices_per_group
        inside = of_leaves("all-reduce", shapes, devices_per_group)
        between = of_leaves("all-reduce", shapes, device_groups)
        return [*inside, *(message._replace(turn=1) for message in between)]

    return Collective(lambda like: (), apply, messages)


def _weight(context: StepContext) -> jax.Array | None:
    return None if context.alive is None else context.alive.astype(jnp.float32)


def _weighted(x: jax.Array, weight: jax.Array | None) -> jax.Array:
    """Returns the term that a replica adds to the sum. With weight 0 it is 0 and not 0 · x, because
    x may be infinite."""
    term = x if weight is None else jnp.where(weight > 0, x, 0)
    # A CPU sends bfloat16 as float32 anyway, so its mean is rounded only once.
    return term.astype(jnp.float32) if term.dtype == jnp.bfloat16 and platform() == "cpu" else term
