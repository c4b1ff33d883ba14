"""Aggregation stages: their base class, their functions, and the check that a chain is valid.

Users chain stages with `--algorithm.aggregate`.

Clipping, compression, groups, robust rules and noise are stages. A stage has one of three inputs:

    one    a single update, at its client               clipping, compression
    all    the stacked updates, [n, ...]                groups, robust rules
    sum    only the sum of the updates, Σ_k p_k·x_k     noise, division by Σ_k p_k

The output of each stage must match the input of the next one. For example, a robust rule cannot
follow a sum, because single updates are no longer available. `check_chain` rejects such chains
before training starts.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple

import jax
import jax.numpy as jnp

from research.aggregation.updates import weighted_sum
from research.base import Tree
from research.errors import UserError
from research.parallel.layer_stacks.paths import StackedLists

Input = Literal["one", "all", "sum"]
Output = Literal["one", "all", "sum", "result"]


class AggregationContext(NamedTuple):
    """Inputs of a stage besides the updates."""

    step: jax.Array  # [] int32: number of earlier rounds
    key: jax.Array  # random key of this stage and round, and of the client for a single update;
    # the secret key of the round, uint32 [8], for a stage that adds noise
    weight: jax.Array | float = 1.0  # [] float32: Σ_k p_k, for stages with input `sum`
    clients: jax.Array | None = None  # [n] int32: client numbers, for stages with input `all`


class StackedUpdates(NamedTuple):
    """Input of stages that need all updates."""

    updates: Tree  # x [n, ...]: zeros for clients without an answer
    weight: jax.Array  # p [n] float32: 0 for clients without an answer

    @property
    def alive(self) -> jax.Array:
        """Whether each client answered, bool [n]."""
        return self.weight > 0

    @property
    def total(self) -> Tree:
        """Weighted sum of the updates, Σ_k p_k·x_k."""
        return weighted_sum(self.updates, self.weight)


Apply = Callable[[Tree, Tree, AggregationContext], tuple[Tree, Tree]]


class StageFunctions(NamedTuple):
    """Functions and properties of one stage."""

    name: str  # for errors, and for the state of the stage
    input: Input
    output: Output
    apply: Apply
    """`apply(x, state, context)` returns the output and the new state. Input `all` is
    `StackedUpdates`. A stage with input `one` does not change the state, which the server keeps."""
    init: Callable[[Tree], Tree] = lambda like: ()
    """`init(like)` returns the initial state for updates with these shapes. Stages with the same
    name share a state."""
    bytes_sent: Callable[[Tree], int] | None = None
    """`bytes_sent(like)` returns the size of an update after this stage (None: unchanged)."""
    bounds_norm: bool = False
    """Whether the stage limits the norm of every update to a constant, which privacy accounting
    needs."""
    charges: bool = False
    """Whether the stage spends privacy budget. An earlier stage must bound the norm of updates."""
    needs_uniform_weights: bool = False
    """Whether the stage counts all clients equally, and so accepts no other weights."""
    min_updates: int = 1
    """Minimum number of updates for this stage."""
    gathers: bool = False
    """Whether the program computes the stage on `StackedUpdates`, although its input is `one`."""
    secret: bool = False
    """Whether the stage hides single updates from all later stages."""

    def unstacking(self, lists: StackedLists) -> "StageFunctions":
        """Returns the stage for stored updates. Attacks, noise and codecs get the module's tree."""
        if self.secret or not (self.name == "attack" or self.charges or self.bytes_sent):
            return self
        apply, init = lists.unstacking(self.apply), lists.unstacking(self.init)
        sent = None if self.bytes_sent is None else lists.unstacking(self.bytes_sent)
        return self._replace(apply=apply, init=init, bytes_sent=sent)


def mean() -> StageFunctions:
    """Returns the stage that divides a sum by its weight: Σ_k p_k·x_k / Σ_k p_k."""

    def divide(total: Tree, state: Tree, context: AggregationContext) -> tuple[Tree, Tree]:
        return jax.tree.map(lambda x: x / context.weight, total), state

    return StageFunctions("mean", "sum", "result", divide)


def check_chain(
    stages: Sequence[StageFunctions], sampling: str = "uniform", weighting: str = "uniform"
) -> None:
    """Raises UserError for a chain of stages that is invalid.

    `sampling` and `weighting` are the options of the algorithm with these names.
    """
    available: Output = "one"
    for number, stage in enumerate(stages):
        previous = stages[number - 1].name if number else ""
        if available == "result":
            raise UserError(
                f"{previous} combines all updates into one, so {stage.name} cannot follow it: "
                f"remove one of them from --algorithm.aggregate, or put {stage.name} before "
                f"{previous}"
            )
        secret = [earlier.name for earlier in stages[:number] if earlier.secret]
        if secret and available == "sum" and stage.input == "all":
            raise UserError(
                f"{stage.name} needs single updates, but {secret[0]} reveals only the sum of all: "
                f"use {max(stage.min_updates, 2)} or more secure groups, so that {stage.name} can "
                "compare their means, as in --algorithm.aggregate 'clip(1.0)' "
                f"'secure-sum(groups=5)' median; or remove {secret[0]}"
            )
        if available == "sum" and stage.input != "sum":
            raise UserError(
                f"{stage.name} needs single updates, but {previous} returns only their sum: put "
                f"{stage.name} before {previous}"
            )
        if available == "all" and stage.input == "one":
            raise UserError(
                f"each client applies {stage.name} to its own update, but {previous} has already "
                f"combined several updates: put {stage.name} before {previous}"
            )
        if stage.needs_uniform_weights and weighting != "uniform":
            raise UserError(
                f"{stage.name} gives clients equal weights, but --algorithm.weighting is "
                f"{weighting}, which trusts numbers from the clients: use --algorithm.weighting "
                "uniform"
            )
        if stage.charges:
            _check_accounting(stage, stages[:number], sampling)
        available = stage.output
    if available != "result":
        raise UserError(
            f"a chain of stages must end with one update, but {stages[-1].name} returns several: "
            "add a mean or a robust rule at the end"
        )


def _check_accounting(
    stage: StageFunctions, earlier: Sequence[StageFunctions], sampling: str
) -> None:
    """Raises UserError if no privacy accounting exists for a `stage` that adds noise."""
    if not any(other.bounds_norm for other in earlier):
        raise UserError(
            f"{stage.name} protects a client only if the norm of its update is bounded, but no "
            f"stage clips it: put a clip before {stage.name}"
        )
    combining = [other.name for other in earlier if other.input == "all"]
    if combining:
        raise UserError(
            f"{stage.name} needs a sum of clipped updates: no bound is known for how much one "
            f"client changes the result of {combining[0]}; remove {combining[0]} from "
            "--algorithm.aggregate"
        )
    if sampling != "poisson":
        raise UserError(
            f"the privacy accounting of {stage.name} needs clients that are sampled independently, "
            f"but --algorithm.sampling is {sampling}: use --algorithm.sampling poisson"
        )


def size_of(tree: Tree) -> int:
    """Returns the size of the arrays of `tree` (bytes)."""
    return sum(leaf.size * jnp.dtype(leaf.dtype).itemsize for leaf in jax.tree.leaves(tree))


class Senders(NamedTuple):
    """Number of updates that a stage receives, with the option that raises it, for errors."""

    number: int
    name: str = "clients per round"  # what sends the updates
    option: str = "--algorithm.clients-per-round"


@dataclass(frozen=True)
class Stage:
    """Settings of one stage, such as `Clip(1.0)` or `Krum(byzantine=2)`."""

    def functions(self, earlier: Sequence["Stage"]) -> StageFunctions:
        """Returns the functions of the stage. `earlier` are the stages before it."""
        raise NotImplementedError

    def check_senders(self, senders: Senders, earlier: Sequence["Stage"]) -> Senders:
        """Returns the senders of the next stage. Raises UserError if `senders` are too few."""
        return senders
