"""Streaming DiLoCo: exchanges fragments of the parameters one by one, while training continues.

Douillard et al. 2025, *Streaming DiLoCo with overlapping communication: Towards a Distributed Free
Lunch*, arXiv:2501.18512, Alg. 2. The parameters are split into P fragments by layers. Fragment p =
1,..., P has the offset t_p = p·H/P. In step t = 1, 2,..., after the inner update of w_r:

    Δ_r = w̃ - w_r                          if H divides t - t_p
    m ← μ·m + Δ̄,  w̃ ← w̃ - η·(Δ̄ + μ·m)     the outer optimizer, as in DiLoCo
    w_r ← α·w_r + (1-α)·w̃                  τ steps later, if H divides t - t_p - τ

With B bytes of parameters and fragments of equal size, a replica sends 2·(n-1)/n·B / P bytes every
H / P steps. The total is that of DiLoCo, but the largest amount in one step is P times smaller.

The network has τ steps to deliver a message. Here a step is a single program, so the message
arrives in the same step, and is used τ steps later. Fragments that are not merged when a run ends
are lost.

Checked against these equations in NumPy, with overlap and mixing. Other code: pytorch/torchft,
`local_sgd.py` (run). Departures: torchft sends and merges τ steps earlier. Messages arrive in the
step that sends them. They have 32 bits by default, and no exchange has the paper's 4 bits.

**Fragments.** Layer i belongs to fragment i mod P. This is the strided pattern of Douillard et al.
2025, arXiv:2501.18512, where every fragment has layers from all depths. Parameters outside the
layers (the embedding, the last norm) belong to the last fragment. If a model has fewer than P
repeated layers, every module with arrays counts as a layer.

An array that is sharded over `stage` is split in the same way on every stage, so that no layer
moves to another stage.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import NamedSharding, PartitionSpec

from research.algorithms.algorithm import Setup
from research.algorithms.replicated.diloco import OuterState, outer_step
from research.algorithms.replicated.engine.base import AveragingAlgorithm
from research.algorithms.replicated.engine.rule import (
    Rule,
    ScheduledMessages,
    When,
    every,
    unchanged,
)
from research.base import Tree
from research.base.configuration import Decay, NonNegativeInt, PositiveFloat, PositiveInt, Share
from research.communication import Collective, Replicas, StepContext
from research.communication.collective import leaves_by_name
from research.errors import UserError
from research.hosts.group.log import warn_once
from research.models.parameters import Describe, Parameter, without_model
from research.optimizers import Optimizer
from research.parallel.mesh import MeshConfig
from research.parallel.stacked_lists import NO_LISTS


@dataclass(frozen=True)
class StreamingDiLoCo(AveragingAlgorithm):
    """Trains like DiLoCo, but exchanges one fragment of the parameters at a time."""

    period: PositiveInt = 50
    """H: number of local steps between exchanges of the same fragment."""

    fragments: PositiveInt = 2
    """P: number of fragments. Each one has every P-th layer."""

    overlap: NonNegativeInt = 1
    """τ: number of steps between sending and merging a fragment (less than the period)."""

    mixing: Share = 0.5
    """α: weight of the local parameters when a fragment is merged (0: they are replaced)."""

    outer_learning_rate: PositiveFloat = 0.7
    """η: learning rate of the outer optimizer."""

    outer_momentum: Decay = 0.9
    """μ: Nesterov momentum of the outer optimizer (0: none)."""

    def check(self, mesh: MeshConfig, optimizer: Optimizer, batch_size: int) -> None:
        super().check(mesh, optimizer, batch_size)
        period, fragments = self.period, self.fragments
        if fragments > period:
            raise UserError(
                f"--algorithm.fragments must be at most --algorithm.period {period}, since a step "
                f"sends one fragment, but is {fragments}: use fewer fragments, or a longer period"
            )
        if self.overlap >= period:
            raise UserError(
                f"--algorithm.overlap must be below --algorithm.period {period}, after which a "
                f"fragment is sent again, but is {self.overlap}"
            )

    def rule(self, setup: Setup, replicas: Replicas) -> Rule:
        def in_fragment(number: int, name: str) -> Parameter:
            whole = replicas.describe(name)
            return whole._replace(numbers=whole.numbers[number :: self.fragments] or whole.numbers)

        if self.fragments > 1:  # a fragment has only some layers of a stack
            replicas = replace(replicas, lists=NO_LISTS)
        return streaming_rule(
            [
                self.average(replace(replicas, describe=partial(in_fragment, number)))
                for number in range(self.fragments)
            ],
            self.period,
            self.fragments,
            self.overlap,
            self.mixing,
            self.outer_learning_rate,
            self.outer_momentum,
            replicas.describe,
        )


def streaming_rule(
    exchange: Collective | list[Collective],
    period: int,
    fragments: int,
    overlap: int = 0,
    mixing: float = 0.0,
    learning_rate: float = 0.7,
    momentum: float = 0.9,
    describe: Describe = without_model,
) -> Rule:
    """Returns the rule of Streaming DiLoCo with H = `period`, P = `fragments`, τ = `overlap`, α =
    `mixing`, η = `learning_rate` and μ = `momentum`.

    With one fragment and without overlap and mixing, it is DiLoCo. Its functions `init` and
    `scheduled_messages` raise UserError if the model cannot be split into `fragments`.
    """
    numbers = range(fragments)
    exchanges = exchange if isinstance(exchange, list) else [exchange] * fragments
    # At most 0, so that `every` holds for the first time in step t_p.
    first_steps = [(number + 1) * period // fragments - period for number in numbers]
    is_sent = [every(period, first) for first in first_steps]
    is_merged = [every(period, first + overlap) for first in first_steps]

    def init(parameters: Tree) -> OuterState:
        check(parameters, fragments, describe)
        velocity = jax.tree.map(jnp.zeros_like, parameters) if momentum else ()
        exchange_states = tuple(
            exchanges[number].init(take(parameters, number, fragments, describe))
            for number in numbers
        )
        return OuterState(parameters, velocity, exchange_states)

    def send(number: int, parameters: Tree, state: OuterState, context: StepContext) -> OuterState:
        local, start, velocity = (
            take(tree, number, fragments, describe)
            for tree in (parameters, state.start, state.velocity)
        )
        delta = jax.tree.map(jnp.subtract, start, local)
        specs = specs_of(context.specs, parameters, number, fragments, describe)
        delta, exchange_state = exchanges[number].apply(
            delta, state.exchange[number], context._replace(specs=specs)
        )
        start, velocity = outer_step(start, velocity, delta, learning_rate, momentum, context)
        return OuterState(
            put(state.start, start, number, fragments, describe),
            put(state.velocity, velocity, number, fragments, describe),
            (*state.exchange[:number], exchange_state, *state.exchange[number + 1 :]),
        )

    def merge(number: int, parameters: Tree, start: Tree) -> Tree:
        local, outer = (take(tree, number, fragments, describe) for tree in (parameters, start))
        if mixing:
            outer = jax.tree.map(lambda w, s: mixing * w + (1 - mixing) * s, local, outer)
        return put(parameters, outer, number, fragments, describe)

    def on_parameters(
        parameters: Tree, state: OuterState, context: StepContext
    ) -> tuple[Tree, OuterState]:
        state = _switch(
            is_sent,
            context.step,
            [lambda w, s, n=n: send(n, w, s, context) for n in numbers],
            lambda w, s: s,
            parameters,
            state,
        )
        parameters = _switch(
            is_merged,
            context.step,
            [partial(merge, number) for number in numbers],
            lambda w, start: w,
            parameters,
            state.start,
        )
        return parameters, state

    def scheduled_messages(shapes: Tree, replicas: Replicas) -> list[ScheduledMessages]:
        check(shapes, fragments, describe)
        return [
            ScheduledMessages(
                when,
                exchanges[number].messages(take(shapes, number, fragments, describe), replicas),
            )
            for number, when in enumerate(is_sent)
        ]

    return Rule(init, unchanged, on_parameters, scheduled_messages)


def _switch(
    conditions: list[When],
    step: jax.Array,
    branches: list[Callable[..., Tree]],
    default: Callable[..., Tree],
    *operands: Tree,
) -> Tree:
    """Returns the result of the branch whose condition holds in `step`, or else that of `default`.
    At most one condition may hold."""
    holds = jnp.stack([*(when(step) for when in conditions), jnp.ones((), bool)])
    return jax.lax.switch(jnp.argmax(holds), [*branches, default], *operands)


def check(parameters: Tree, count: int, describe: Describe = without_model) -> None:
    """Raises UserError if `parameters`, abstract or not, cannot be split into `count` fragments."""
    if count == 1:
        return
    leaves, owners = jax.tree.leaves(parameters), _owners(parameters, count, describe)
    stacked = [leaf for leaf, owner in zip(leaves, owners, strict=True) if owner is None]
    layers = stacked[0].shape[0] if stacked else len(set(owners))
    if count > layers:
        raise UserError(
            f"--algorithm.fragments must be at most {layers}, the number of layers in this model, "
            f"but is {count}"
        )
    for leaf in stacked:
        sharding = getattr(leaf, "sharding", None)
        if not isinstance(sharding, NamedSharding):
            continue
        spec = tuple(sharding.spec)
        if spec[1:2] == ("stage",):
            raise UserError(
                f"--algorithm.fragments {count} does not work with an interleaved pipeline, which "
                "stores the layers in another order: use --pipeline.schedule 1f1b, or "
                "--algorithm.fragments 1"
            )
        if spec[:1] == ("stage",):
            stages = sharding.mesh.shape["stage"]
            if layers // stages % count:
                raise UserError(
                    f"--algorithm.fragments {count} does not divide the number of layers per "
                    f"pipeline stage, {layers // stages}: use another number, or --model.layers "
                    f"{stages * count * -(-layers // (stages * count))}"
                )


def take(tree: Tree, number: int, count: int, describe: Describe = without_model) -> Tree:
    """Returns fragment `number` of `count` from `tree`, whose arrays may be abstract.

    The fragment has the same structure, with [layers / count, ...] in place of [layers, ...], and
    None in place of arrays that belong to other fragments.
    """
    if count == 1:
        return tree

    def take_leaf(leaf: Any, owner: int | None) -> Any:
        if owner is None:
            return _take_layers(leaf, number, count)
        return leaf if owner == number else None

    leaves, structure = jax.tree.flatten(tree)
    owners = _owners(tree, count, describe)
    return jax.tree.unflatten(structure, map(take_leaf, leaves, owners))


def put(
    tree: Tree, fragment: Tree, number: int, count: int, describe: Describe = without_model
) -> Tree:
    """Returns `tree` after replacing fragment `number` of `count` by `fragment`."""
    if count == 1:
        return fragment
    leaves, structure = jax.tree.flatten(tree)
    new_leaves = iter(jax.tree.leaves(fragment))
    results = []
    for leaf, owner in zip(leaves, _owners(tree, count, describe), strict=True):
        if owner is None:
            leaf = _put_layers(leaf, next(new_leaves), number, count)
        elif owner == number:
            leaf = next(new_leaves)
        results.append(leaf)
    return jax.tree.unflatten(structure, results)


def specs_of(
    specs: tuple[PartitionSpec, ...] | None,
    tree: Tree,
    number: int,
    count: int,
    describe: Describe = without_model,
) -> tuple[PartitionSpec, ...] | None:
    """Returns those of `specs` that belong to arrays of fragment `number`. `specs` has one entry
    for every array of `tree`."""
    if specs is None or count == 1:
        return specs
    owners = _owners(tree, count, describe)
    return tuple(spec for spec, owner in zip(specs, owners, strict=True) if owner in (None, number))


# --------------------------------------------------------------------------------------------------


def _owners(tree: Tree, count: int, describe: Describe) -> list[int | None]:
    """Returns the fragment of each array, or None if its layers are split between fragments."""
    leaves = dict(leaves_by_name(tree))
    described = {name: describe(name) for name in leaves}
    depths = [each.depth for each in described.values()]
    stacks = {name: each for name, each in described.items() if each.depth == "each"}

    def divides(name: str) -> bool:
        if (per_stage := stacks[name].per_stage) is None:
            return bool(leaves[name].shape[0] >= count)
        return per_stage > 0 and per_stage % count == 0

    # `check` tells how to change a built-in model, which has no `numbers`.
    if any(each.numbers and not divides(name) for name, each in stacks.items()):
        warn_once(
            f"--algorithm.fragments {count} cannot divide the stacked layers of each device, so "
            "fragments consist of whole arrays: use a divisor of their number, without interleaving"
        )
    elif stacks or count - 1 in depths:
        return [None if d == "each" else count - 1 if d is None else d % count for d in depths]
    in_order = sorted(leaves, key=lambda name: described[name].numbers)
    modules = list(dict.fromkeys(name.rpartition(".")[0] for name in in_order))
    return [modules.index(name.rpartition(".")[0]) % count for name in leaves]


def _take_layers(leaf: Any, number: int, count: int) -> Any:
    """Returns the layers of a fragment from `leaf` [layers, ...]."""
    layers, *rest = leaf.shape
    if isinstance(leaf, jax.ShapeDtypeStruct):
        size = len(range(number, layers, count))
        return jax.ShapeDtypeStruct((size, *rest), leaf.dtype, sharding=leaf.sharding)
    if layers % count:
        return leaf[number::count]
    return leaf.reshape(layers // count, count, *rest)[:, number]  # keeps the sharding


def _put_layers(leaf: jax.Array, fragment: jax.Array, number: int, count: int) -> jax.Array:
    """Returns `leaf` [layers, ...] after replacing the layers of a fragment."""
    layers, *rest = leaf.shape
    spread = jnp.repeat(fragment, count, axis=0)[:layers]  # layer i has layer i // count
    spread = jnp.pad(spread, [(0, layers - len(spread)), *[(0, 0)] * len(rest)])
    in_fragment = jnp.arange(layers) % count == number
    return jnp.where(in_fragment.reshape(-1, *[1] * len(rest)), spread, leaf)
