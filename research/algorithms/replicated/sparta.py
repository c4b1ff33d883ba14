"""SPARTA: replicas average a small part of their parameters in every step.

Beton, Reed, Howes, Cheema and Baioumy 2025, *Improving the Efficiency of Distributed Training using
Sparse Parameter Averaging*, workshop MCDC at ICLR. In every step, after the update:

    w_r[i] ← mean over replicas of w_r[i]          for a share p of all indexes i

The paper draws the indexes at random, with p from 0.05 % to 0.5 %. Here, every parameter has its
turn once in P = 1/p steps. An array is cut along one dimension into parts that take turns. Arrays
that cannot be cut into P parts have fewer, larger ones.

With B bytes of parameters, a replica sends 2·(n-1)/n·B in P steps.

Checked against the mean of each part in NumPy. The authors' code: exo-explore/gym, `sparta.py`
(run, with our indexes). Departures: indexes take turns. That code draws them anew in every step by
default, and can also let random parts take turns.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import jax
from jax.sharding import PartitionSpec

from research.algorithms.replicated.engine.base import ReplicatedAlgorithm
from research.algorithms.replicated.engine.rule import (
    Rule,
    ScheduledMessages,
    at,
    in_turn,
    unchanged,
)
from research.algorithms.setup import Setup
from research.base import Tree
from research.base.configuration import PositiveInt
from research.communication import Replicas, StepContext
from research.communication.average import average
from research.communication.collective import leaves_by_name
from research.communication.message import Message, of_leaves
from research.parallel.spmd.layout import axes_of_dimension


@dataclass(frozen=True)
class SPARTA(ReplicatedAlgorithm):
    """Averages a small part of the parameters in every step."""

    period: PositiveInt = 256
    """P: number of steps in which every parameter is averaged once. Powers of two fit the sizes of
    most arrays, so that all steps send equally much."""

    def rule(self, setup: Setup, replicas: Replicas) -> Rule:
        def average_leaf(
            spec: PartitionSpec | None, x: jax.Array, name: str, context: StepContext
        ) -> jax.Array:
            sizes = {} if spec is None else jax.sharding.get_abstract_mesh().shape
            cut = best_cut(x.shape, spec or (), sizes, self.period, replicas.describe(name).listed)
            steps = self.period // cut.parts

            def exchange(x: Tree, state: Tree, context: StepContext) -> tuple[Tree, Tree]:
                return average_part(x, cut, context.step // steps, context, spec), state

            return (exchange if steps == 1 else at(in_turn(0, steps), exchange))(x, (), context)[0]

        def on_parameters(parameters: Tree, state: Tree, context: StepContext) -> tuple[Tree, Tree]:
            names = [name for name, _ in leaves_by_name(parameters)]
            exchange = partial(average_leaf, context=context)
            return context.map_leaves(exchange, parameters, names), state

        def messages(shapes: Tree, replicas: Replicas) -> list[ScheduledMessages]:
            by_steps: dict[int, list[Message]] = {}  # arrays with the same turns travel together
            for name, leaf in leaves_by_name(shapes):
                sharding = getattr(leaf, "sharding", None)
                spec, sizes = (sharding.spec, sharding.mesh.shape) if sharding else ((), {})
                cut = best_cut(leaf.shape, spec, sizes, self.period, replicas.describe(name).listed)
                part = jax.ShapeDtypeStruct(cut.shape(leaf.shape), leaf.dtype, sharding=sharding)
                sent = of_leaves("all-reduce", part, replicas.devices)
                by_steps.setdefault(self.period // cut.parts, []).extend(sent)
            return [ScheduledMessages(in_turn(0, steps), sent) for steps, sent in by_steps.items()]

        return Rule(lambda parameters: (), unchanged, on_parameters, messages)


class Cut(NamedTuple):
    """How an array is cut: part j has the indexes j, j + parts, ... of a dimension."""

    axis: int
    parts: int

    def shape(self, shape: tuple[int, ...]) -> tuple[int, ...]:
        """Returns the shape of a part of an array with this `shape`."""
        return tuple(
            size // self.parts if axis == self.axis else size for axis, size in enumerate(shape)
        )


def best_cut(
    shape: tuple[int, ...], spec: Any, sizes: Mapping[str, int], period: int, first: int = 0
) -> Cut:
    """Returns the cut into most parts whose number divides `period`. Each device cuts its own shard
    in the same way, so that no number moves to another device. Dimensions before `first` stay."""
    cuts = [Cut(0, 1)]
    for axis, size in enumerate(shape[first:], first):
        names = axes_of_dimension(spec[axis] if axis < len(spec) else None)
        cuts.append(Cut(axis, math.gcd(size // math.prod(sizes[name] for name in names), period)))
    return max(cuts, key=lambda cut: cut.parts)


def average_part(
    x: jax.Array, cut: Cut, turn: jax.Array, context: StepContext, spec: PartitionSpec | None
) -> jax.Array:
    """Returns `x` with one part replaced by its mean over replicas. Parts take turns."""
    axis, parts = cut
    if parts == 1:
        return average(x, context, spec)
    by_part = x.reshape(*x.shape[:axis], -1, parts, *x.shape[axis + 1 :])
    number = turn % parts
    part = jax.lax.dynamic_index_in_dim(by_part, number, axis + 1, keepdims=False)
    part = average(part, context, spec)
    by_part = jax.lax.dynamic_update_index_in_dim(by_part, part, number, axis + 1)
    return by_part.reshape(x.shape)
