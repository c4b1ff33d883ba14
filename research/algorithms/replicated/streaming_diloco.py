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
repeated layers, every module with arrays counts as a layer. In a tree without modules, every array
does.

An array that is sharded over `stage` is split in the same way on every stage, if P divides their
layers. Otherwise, and with interleaving, the stages of a replica also send layers to each other.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import NamedSharding, PartitionSpec

from research.algorithms.replicated.diloco import OuterState, outer_step
from research.algorithms.replicated.engine.base import AveragingAlgorithm
from research.algorithms.replicated.engine.rule import (
    Rule,
    ScheduledMessages,
    When,
    every,
    unchanged,
    with_dtypes_of,
)
from research.algorithms.setup import Setup
from research.base import Tree
from research.base.configuration import Decay, NonNegativeInt, PositiveFloat, PositiveInt, Share
from research.communication import Collective, Replicas, StepContext
from research.communication.collective import leaves_by_name
from research.errors import UserError
from research.hosts.group.log import inform_once
from research.models.parameters import Describe, without_model
from research.optimizers import Optimizer
from research.parallel.layer_stacks.paths import NO_LISTS
from research.parallel.layer_stacks.stored_parameters import Parameter
from research.parallel.spmd.mesh import MeshConfig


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
        fragments = Fragments(self.fragments, replicas.describe, replicas.shapes)
        if self.fragments > 1:  # a fragment has only some layers of a stack
            replicas = replace(replicas, lists=NO_LISTS)
        return streaming_rule(
            [
                self.average(replace(replicas, describe=partial(fragments.describe_part, number)))
                for number in range(self.fragments)
            ],
            self.period,
            fragments,
            self.overlap,
            self.mixing,
            self.outer_learning_rate,
            self.outer_momentum,
        )


def streaming_rule(
    exchanges: list[Collective],
    period: int,
    fragments: "Fragments",
    overlap: int,
    mixing: float,
    learning_rate: float,
    momentum: float,
) -> Rule:
    """Returns the rule of Streaming DiLoCo with H = `period`, τ = `overlap`, α = `mixing`, η =
    `learning_rate` and μ = `momentum`. Each of the P `fragments` has one of the `exchanges`.

    With one fragment and without overlap and mixing, it is DiLoCo. Its functions `init` and
    `scheduled_messages` raise UserError if the model cannot be split into the fragments.
    """
    numbers, take, put = range(fragments.count), fragments.take, fragments.put
    # At most 0, so that `every` holds for the first time in step t_p.
    first_steps = [(number + 1) * period // fragments.count - period for number in numbers]
    is_sent = [every(period, first) for first in first_steps]
    is_merged = [every(period, first + overlap) for first in first_steps]

    def init(parameters: Tree) -> OuterState:
        fragments.check(parameters)
        velocity = jax.tree.map(jnp.zeros_like, parameters) if momentum else ()
        exchange_states = tuple(
            exchanges[number].init(take(parameters, number)) for number in numbers
        )
        return OuterState(parameters, velocity, exchange_states)

    def send(number: int, parameters: Tree, state: OuterState, context: StepContext) -> OuterState:
        local, start, velocity = (
            take(tree, number) for tree in (parameters, state.start, state.velocity)
        )
        if not jax.tree.leaves(local):  # the whole fragment is frozen
            return state
        delta = jax.tree.map(jnp.subtract, start, local)
        specs = fragments.specs(context.specs, parameters, number)
        delta, exchange_state = exchanges[number].apply(
            delta, state.exchange[number], context._replace(specs=specs)
        )
        start, velocity = outer_step(start, velocity, delta, learning_rate, momentum, context)
        return OuterState(
            put(state.start, start, number),
            put(state.velocity, velocity, number),
            (*state.exchange[:number], exchange_state, *state.exchange[number + 1 :]),
        )

    def merge(number: int, parameters: Tree, start: Tree) -> Tree:
        local, outer = (take(tree, number) for tree in (parameters, start))
        if mixing:
            outer = jax.tree.map(lambda w, s: mixing * w + (1 - mixing) * s, local, outer)
        return put(parameters, outer, number)

    def on_parameters(
        parameters: Tree, state: OuterState, context: StepContext
    ) -> tuple[Tree, OuterState]:
        state = _switch(
            is_sent,
            context.step,
            [lambda w, s, n=n: with_dtypes_of(s, send(n, w, s, context)) for n in numbers],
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
        fragments.check(shapes)
        return [
            ScheduledMessages(
                when,
                exchanges[number].messages(take(shapes, number), replicas),
            )
            for number, when in enumerate(is_sent)
            if jax.tree.leaves(take(shapes, number))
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


@dataclass(frozen=True)
class Fragments:
    """Splits a tree like the parameters, whose arrays may be abstract, into `count` fragments."""

    count: int
    describe: Describe = without_model
    shapes: Tree = None
    """Shapes of all parameters, so that freezing one moves no other to another fragment (None:
    every tree has all)."""

    def check(self, parameters: Tree) -> None:
        """Raises UserError if `parameters` have too few layers."""
        parameters = self.shapes or parameters
        owners = self._owners(parameters)
        stacks = [
            self._flat(*each) for each in leaves_by_name(parameters) if owners[each[0]] is None
        ]
        layers = stacks[0].shape[0] if stacks else len({*owners.values()})
        if self.count > layers:
            raise UserError(
                f"--algorithm.fragments must be at most {layers}, the number of layers in this "
                f"model, but is {self.count}"
            )

    def take(self, tree: Tree, number: int) -> Tree:
        """Returns fragment `number`. It has the structure of `tree`, with [layers / count, ...] in
        place of [layers, ...], and None in place of arrays that belong to other fragments."""
        owners, parts = self._owners(tree), list[Any]()
        for name, leaf in leaves_by_name(tree):
            leaf, owner = self._flat(name, leaf), owners[name]
            own = leaf if owner == number else None
            parts.append(_take_layers(leaf, number, self.count) if owner is None else own)
        return jax.tree.unflatten(jax.tree.structure(tree), parts)

    def put(self, tree: Tree, fragment: Tree, number: int) -> Tree:
        """Returns `tree` after replacing its fragment `number`."""
        owners, new, results = self._owners(tree), iter(jax.tree.leaves(fragment)), list[Any]()
        for name, leaf in leaves_by_name(tree):
            result = next(new) if owners[name] in (None, number) else leaf
            if owners[name] is None:
                result = _put_layers(self._flat(name, leaf), result, number, self.count)
            results.append(result.reshape(leaf.shape))
        return jax.tree.unflatten(jax.tree.structure(tree), results)

    def specs(
        self, specs: tuple[PartitionSpec, ...] | None, tree: Tree, number: int
    ) -> tuple[PartitionSpec, ...] | None:
        """Returns the shardings of the arrays in fragment `number`, given those of `tree`."""
        if specs is None:
            return None
        mesh, leaves = jax.sharding.get_abstract_mesh(), leaves_by_name(tree)
        shapes = (
            jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=NamedSharding(mesh, spec))
            for (_, x), spec in zip(leaves, specs, strict=True)
        )
        part = self.take(jax.tree.unflatten(jax.tree.structure(tree), shapes), number)
        return tuple(leaf.sharding.spec for leaf in jax.tree.leaves(part))

    def describe_part(self, number: int, name: str) -> Parameter:
        """Returns the description of an array in fragment `number`."""
        whole, fewer = self.describe(name), self._joins_rounds(name)
        return whole._replace(
            layers=whole.layers - fewer,
            listed=max(whole.listed - fewer, 0),
            numbers=whole.numbers[number :: self.count] or whole.numbers,
        )

    def _joins_rounds(self, name: str) -> bool:
        return self.count > 1 and self.describe(name).per_stage == 0

    def _flat(self, name: str, leaf: Any) -> Any:
        """Returns [layers, ...] for a stack [rounds, layers in a round, ...], and else `leaf`."""
        if not self._joins_rounds(name):
            return leaf
        shape = (leaf.shape[0] * leaf.shape[1], *leaf.shape[2:])
        if isinstance(leaf, jax.ShapeDtypeStruct):
            return _abstract(leaf, shape, skipped=1)
        return leaf.reshape(shape)

    def _owners(self, tree: Tree) -> dict[str, int | None]:
        """Returns the fragment of each array, or None if its layers are split between fragments."""
        leaves = dict(leaves_by_name(self.shapes or tree))
        count = self.count
        if count == 1:
            return dict.fromkeys(leaves, 0)
        described = {name: self.describe(name) for name in leaves}
        depths = {name: each.depth for name, each in described.items()}
        stacks = {name: each for name, each in described.items() if each.depth == "each"}

        def divides(name: str) -> bool:
            has_rounds = stacks[name].per_stage == 0
            return math.prod(leaves[name].shape[: 2 if has_rounds else 1]) >= count

        # `check` tells how to change a built-in model, which has no `numbers`.
        if any(each.numbers and not divides(name) for name, each in stacks.items()):
            inform_once(
                f"--algorithm.fragments {count} is more than a stack has layers, so fragments "
                "consist of whole arrays: use fewer fragments"
            )
        elif stacks or count - 1 in depths.values():
            return {
                name: None if d == "each" else count - 1 if d is None else d % count
                for name, d in depths.items()
            }
        in_order = sorted(leaves, key=lambda name: described[name].numbers)
        module_of = {name: name.rpartition(".")[0] for name in in_order}
        if not any(module_of.values()):
            module_of = {name: name for name in in_order}
        modules = list(dict.fromkeys(module_of.values()))
        return {name: modules.index(module_of[name]) % count for name in leaves}


def _abstract(leaf: Any, shape: tuple[int, ...], skipped: int = 0) -> jax.ShapeDtypeStruct:
    """Returns layers with this `shape`, split like those of `leaf` after `skipped` dimensions, if
    the stages divide them."""
    if isinstance(sharding := leaf.sharding, NamedSharding):
        spec = tuple(sharding.spec)[skipped:]
        is_uneven = spec[:1] == ("stage",) and shape[0] % sharding.mesh.shape["stage"]
        sharding = sharding.update(spec=PartitionSpec(*((None, *spec[1:]) if is_uneven else spec)))
    return jax.ShapeDtypeStruct(shape, leaf.dtype, sharding=sharding)


def _take_layers(leaf: Any, number: int, count: int) -> Any:
    """Returns the layers of a fragment from `leaf` [layers, ...]."""
    layers, *rest = leaf.shape
    if isinstance(leaf, jax.ShapeDtypeStruct):
        return _abstract(leaf, (len(range(number, layers, count)), *rest))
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
