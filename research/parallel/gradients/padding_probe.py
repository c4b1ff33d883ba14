"""Chooses the capacity of the lists of tokens by a batch.

A step is traced once without any backward pass, and each loss marks what its lists would need. Only
the few equations behind these marks are run. A step does so before each call. A run and an
algorithm keep the capacity of one batch, with a margin.
"""

import json
import math
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.sharding import AbstractMesh, Mesh, use_abstract_mesh
from jax.sharding import PartitionSpec as P

from research.base import Tree
from research.parallel.dimensions.work import work_of
from research.parallel.jaxprs.graph import Graph, needed_for, operands_of
from research.parallel.jaxprs.primitives import PLAIN_CALLS
from research.parallel.jaxprs.rewriting import as_function, is_float, shape_of
from research.parallel.jaxprs.surroundings import (
    OUTERMOST,
    Capacities,
    Capacity,
    Outermost,
    Padding,
)
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.padding.program import LENGTHS, Demand
from research.parallel.padding.steps import OF_FORWARD, OF_LOSS
from research.parallel.rewrites.order import PADDING, RewriteSettings
from research.parallel.spmd.mesh import platform

LEAST_WORK = 10**9
"""Number of multiplications in a loss below which further programs take longer than they save."""
LEAST_SHARE = 0.2
"""Share of the token-wise multiplications from which a list pays for its gathers."""
STEPS_OF_CAPACITY = 16
"""Number of capacities that a step may take. Each is compiled when a batch first needs it."""
STEPS_WITH_MARGIN = 32
"""The same for a capacity that stays, of which only one is compiled."""
FULLEST_FOR_WINDOWS = 0.5
"""Share of listed tokens up to which windows save more attention than they compute twice."""
NAMES = OF_LOSS, OF_FORWARD
Marks = dict[str, list[jax.Array]]
"""The fields of all `Demand`s in a step."""


class Saving(NamedTuple):
    """The lists that a step should use, and the share of its token-wise work that they save."""

    padding: Padding | Capacities
    share: float = 0


def is_worth_probing(work: int, batch: Tree, mesh: Mesh) -> bool:
    """Returns whether a loss with so many multiplications is large, and could skip padding."""
    has_tokens = any(size in LENGTHS for x in jax.tree.leaves(batch) for size in x.shape[1:])
    with use_abstract_mesh(AbstractMesh((), ())), use_abstract_mesh(mesh.abstract_mesh):
        can_skip = PADDING.applies(RewriteSettings())
    return has_tokens and work >= LEAST_WORK and can_skip


def stored_padding(text: str | None) -> Padding | Capacities | None:
    """Returns the decision that a run has stored, or None if a probe must still choose it."""
    if text == Padding.COMPUTED.value:
        return Padding.COMPUTED
    if text is None or not text.startswith("["):
        return None
    return Capacities(*(fields and Capacity(*fields) for fields in json.loads(text)))


class Probe:
    """Counts the tokens of `step(call)`. If the step `is_of_replica`, an algorithm runs it in a
    `shard_map` over that axis, and for batches that nobody counts."""

    def __init__(self, step: Callable[[Tree], Tree], is_of_replica: bool):
        self._has_margin = is_of_replica
        marks = partial(_marks, step)
        if is_of_replica and jax.sharding.get_abstract_mesh().shape["replica"] > 1:
            marks = jax.shard_map(
                marks, in_specs=P(), out_specs=P(), axis_names={"replica"}, check_vma=False
            )
        self._with_prefixes = with_prefixes = jax.jit(marks)

        @jax.jit
        def without_prefixes(call: Tree) -> Marks:
            """XLA then leaves out their proof."""
            marks = with_prefixes(call)
            return marks | {f"{name} distinct": marks[f"{name} tokens"] for name in NAMES}

        self._without_prefixes = without_prefixes
        self.may_share = True
        """Whether it looks for shared prefixes."""

    def saving(self, call: Tree) -> Saving:
        """Returns the smallest capacities that hold the tokens of a `call`."""
        count = self._with_prefixes if self.may_share else self._without_prefixes
        with OUTERMOST(Outermost(is_guarded=True, padding=Padding.PROBED)):
            marks = jax.device_get(count(call))
        loss, of_loss = self._capacity(marks, OF_LOSS)
        forward, of_forward = self._capacity(marks, OF_FORWARD)
        if not (loss or forward):
            return Saving(Padding.COMPUTED)
        return Saving(Capacities(loss, forward), of_loss or of_forward)

    def _capacity(self, marks: Marks, name: str) -> tuple[Capacity | None, float]:
        """Returns the capacity that fits all marks of one `name`, and the share that it saves."""
        fields = [marks[f"{name} {field}"] for field in Demand._fields]
        if not fields[0]:
            return None, 0
        entry = int(self._has_margin)  # of the last axis, since a `vmap` adds others
        demand = Demand(*(max(mark[..., entry].max() for mark in field) for field in fields))
        steps = STEPS_WITH_MARGIN if self._has_margin else STEPS_OF_CAPACITY

        def rounded(share: jax.Array) -> float:
            return min(math.ceil(float(share) * steps) / steps, 1)

        shares_prefixes = rounded(demand.distinct) < rounded(demand.tokens)
        tokens = rounded(demand.distinct if shares_prefixes else demand.tokens)
        has_windows = platform() == "cpu" and tokens <= FULLEST_FOR_WINDOWS
        capacity = Capacity(tokens, rounded(demand.targets), shares_prefixes, has_windows)
        # Without lists, all stages share the LM head. With lists, it holds them all up.
        stages = jax.sharding.get_abstract_mesh().shape.get("stage", 1) if name == OF_LOSS else 1
        of_head = stages * demand.head * capacity.targets
        saved = float(1 - (1 - demand.head) * capacity.tokens - of_head)
        return (capacity, saved) if saved >= LEAST_SHARE else (None, 0)


def _marks(step: Callable[[Tree], Tree], call: Tree) -> Marks:
    program = make_jaxpr(lambda: step(call))()
    traced = Graph.of(program).opened(PLAIN_CALLS)
    marks: Marks = {f"{name} {field}": [] for name in NAMES for field in Demand._fields}
    found = []
    for equation in traced.equations:
        if equation.primitive.name == "name" and equation.params["name"] in marks:
            found.append(equation)
    outputs = [equation.outvars[0] for equation in found]
    # A loss may read the results of another network, which would cost more than the lists save.
    # NaN takes their place, since it is neither zero nor equal to anything.
    cheap = needed_for([each for each in traced.equations if not work_of(each)], outputs)
    read = {*operands_of(cheap)}
    costly = [v for each in traced.equations if work_of(each) for v in each.outvars if v in read]
    if any(equation.effects for equation in cheap) or not all(map(is_float, costly)):
        return marks
    unknown = [jnp.full_like(shape_of(variable), jnp.nan) for variable in costly]
    values = as_function(program, cheap, costly, outputs, traced.constants)(*unknown)
    for equation, value in zip(found, values, strict=True):
        marks[equation.params["name"]].append(value)
    return marks
