"""Collective operations between replicas: the primitives, `Collective`, and its config `Exchange`.

`Replicas` has the primitive collectives: sum, gather, shift and all-to-all. Exchanges are written
for one replica. They run inside a `jax.shard_map` that is manual over the mesh axis `replica`. If a
device holds several replicas, a `jax.vmap` adds the mapped axis `LOCAL_REPLICA`. Replica r is
replica r % per_device of device r // per_device. A device sums or stacks the arrays of its replicas
before it communicates.

XLA's partitioner chooses the sharding over the other axes of the mesh. It would gather a sharded
array before an all-to-all or an all-gather. With a `spec`, the array keeps this sharding, and each
device sends only its shard.

A `Collective` is written for one replica. As in optax, it is a pair of pure functions and a state.
It also lists the messages that it sends. The functions run on the pytree of one replica, inside a
`shard_map` that is manual over `replica` alone. XLA's partitioner handles the other axes of the
mesh.

An `Exchange` says how replicas average their gradients or updates. Each method has one subclass.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, ClassVar, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.sharding import PartitionSpec
from jax.sharding import PartitionSpec as P

from research.base import Tree
from research.communication.message import Message
from research.models.parameters import Describe, without_model
from research.parallel.layer_stacks.paths import NO_LISTS, StackedLists

DEVICE, LOCAL_REPLICA = "replica", "local_replica"
SPLIT = P(DEVICE)
"""Sharding of arrays [replicas, ...], and of those of members or clients."""


@dataclass(frozen=True)
class Replicas:
    """The group of replicas: `per_device` on each of `devices` along the mesh axis `replica`."""

    devices: int
    """Size of the mesh axis `replica`."""
    per_device: int = 1
    """Number of replicas on each of these devices."""
    describe: Describe = field(default=without_model, compare=False, repr=False, kw_only=True)
    """`describe(name)` says which dimensions of a replica's parameter stack layers."""
    lists: StackedLists = field(default=NO_LISTS, compare=False, repr=False, kw_only=True)
    """The lists of layers that are stored as stacks."""
    shapes: Tree = field(default=None, compare=False, repr=False, kw_only=True)
    """Shapes of all parameters, with the frozen ones that no exchange gets (None: unknown)."""
    build_optimizer: Callable[..., optax.GradientTransformation] = field(
        default=lambda settings, steps: settings.build(steps),
        compare=False,
        repr=False,
        kw_only=True,
    )
    """`build_optimizer(settings, steps)` returns the optimizer of a record such as `Adam()` for a
    rule. It knows how the parameters are stored, and runs share it between their rates."""

    @property
    def count(self) -> int:
        """Total number of replicas."""
        return self.devices * self.per_device

    def sum(self, x: jax.Array, spec: P | None = None) -> jax.Array:
        """Returns the sum of `x` over all replicas, with one all-reduce."""
        return self._sum_over_devices(self._sum_on_device(x), spec)

    def gather(self, x: jax.Array, spec: P | None = None) -> jax.Array:
        """Returns the `x` of all replicas, [replicas, ...], with one all-gather."""
        stacked = (
            x[None] if self.per_device == 1 else jax.lax.all_gather(x, LOCAL_REPLICA)
        )  # [per_device, ...]
        if self.devices == 1:
            return stacked
        stacked_spec = None if spec is None else P(None, *spec)
        return _on_shards(_gather_rows, stacked, stacked_spec)

    def shift(self, x: jax.Array, by: int, spec: P | None = None) -> jax.Array:
        """Sends `x` to replica r + `by` (modulo the number of replicas), and returns the received
        array. It uses one collective-permute, or two if a device sends to two other devices."""
        by %= self.count
        if by == 0:
            return x
        if self.per_device == 1:
            return self._shift_devices(x, by, spec)
        stacked_spec = None if spec is None else P(None, *spec)
        devices, remainder = divmod(by, self.per_device)
        stacked = jax.lax.all_gather(x, LOCAL_REPLICA)
        received = self._shift_devices(
            stacked[: self.per_device - remainder], devices, stacked_spec
        )
        if remainder:
            from_next_device = self._shift_devices(
                stacked[self.per_device - remainder :], devices + 1, stacked_spec
            )
            received = jnp.concatenate([from_next_device, received])
        return received[jax.lax.axis_index(LOCAL_REPLICA)]

    def pair(self, x: jax.Array, distance: int, spec: P | None = None) -> jax.Array:
        """Returns the `x` of this replica's partner, r XOR `distance`. The number of replicas and
        `distance` are powers of two (or `distance` is 0)."""
        if distance == 0:
            return x
        if distance >= self.per_device:
            device_distance = distance // self.per_device
            pairs = [(d, d ^ device_distance) for d in range(self.devices)]
            return _on_shards(lambda x: jax.lax.ppermute(x, DEVICE, pairs), x, spec)
        return jax.lax.all_gather(x, LOCAL_REPLICA)[jax.lax.axis_index(LOCAL_REPLICA) ^ distance]

    def all_to_all(self, x: jax.Array, spec: P | None = None) -> jax.Array:
        """Sends `x[r]` to replica r, and returns what this replica receives, [replicas, ...]."""
        parts = x.reshape(self.devices, self.per_device, *x.shape[1:])
        if self.per_device > 1:
            parts = jax.lax.all_to_all(parts, LOCAL_REPLICA, 1, 1)
        if self.devices > 1:
            spec = None if spec is None else P(None, *spec)
            parts = _on_shards(lambda x: jax.lax.all_to_all(x, DEVICE, 0, 0), parts, spec)
        return parts.reshape(x.shape)

    # Groups of `size` consecutive replicas -----------------------------------------------------

    def sum_in_group(self, x: jax.Array, size: int, spec: P | None = None) -> jax.Array:
        """Returns the sum of `x` over the group of this replica."""
        if size % self.per_device == 0:
            width = size // self.per_device
            groups = [list(range(d, d + width)) for d in range(0, self.devices, width)]
            return self._sum_over_devices(self._sum_on_device(x), spec, groups)
        stacked = jax.lax.all_gather(x, LOCAL_REPLICA)
        sums = stacked.reshape(-1, size, *x.shape).sum(1)
        return sums[jax.lax.axis_index(LOCAL_REPLICA) // size]

    def sum_over_groups(self, x: jax.Array, size: int, spec: P | None = None) -> jax.Array:
        """Returns the sum of `x` over the groups. All replicas of a group have the same `x`."""
        if size % self.per_device == 0:
            width = size // self.per_device
            groups = [list(range(d, self.devices, width)) for d in range(width)]
            return self._sum_over_devices(self._sum_on_device(x) / self.per_device, spec, groups)
        return self._sum_over_devices(self._sum_on_device(x) / size, spec)

    # --------------------------------------------------------------------------------------------

    def _sum_on_device(self, x: jax.Array) -> jax.Array:
        return x if self.per_device == 1 else jax.lax.psum(x, LOCAL_REPLICA)

    def _sum_over_devices(
        self, x: jax.Array, spec: P | None, groups: list[list[int]] | None = None
    ) -> jax.Array:
        if self.devices == 1 or (groups is not None and len(groups[0]) == 1):
            return x
        psum = partial(jax.lax.psum, axis_name=DEVICE, axis_index_groups=groups)
        return _on_shards(psum, x, spec)

    def _shift_devices(self, x: jax.Array, by: int, spec: P | None) -> jax.Array:
        if by % self.devices == 0:
            return x
        pairs = [(d, (d + by) % self.devices) for d in range(self.devices)]
        return _on_shards(lambda x: jax.lax.ppermute(x, DEVICE, pairs), x, spec)


def on_devices(
    function: Callable[..., Tree], shared: tuple[Tree, ...], *split: Tree, out_specs: Tree = SPLIT
) -> Tree:
    """Returns `function(*shared, *split)`, which each device along `replica` computes for its own
    rows of the `split` arrays. The other mesh axes are left to the partitioner."""
    in_specs = (P(),) * len(shared) + (SPLIT,) * len(split)
    return jax.shard_map(
        function, in_specs=in_specs, out_specs=out_specs, axis_names={DEVICE}, check_vma=False
    )(*shared, *split)


def _gather_rows(x: jax.Array) -> jax.Array:
    """Gathers [per_device, ...] from all devices as [devices · per_device, ...].

    On TPUs, XLA gathers a flat array as a sum of arrays that are zero except for one part. That
    sends twice the bytes. The barriers keep XLA from flattening the rows.
    """
    rows = jax.lax.optimization_barrier(x[:, None] if x.ndim == 1 else x)
    rows = jax.lax.optimization_barrier(jax.lax.all_gather(rows, DEVICE, tiled=True))
    return rows.reshape(-1, *x.shape[1:])


def _on_shards(
    function: Callable[[jax.Array], jax.Array], x: jax.Array, spec: P | None
) -> jax.Array:
    """Applies `function` to each shard of `x` on the other mesh axes. `x` and the result are
    sharded by `spec`."""
    mesh = jax.sharding.get_abstract_mesh()
    axes = {a for a in mesh.axis_names if mesh.shape[a] > 1 and a not in mesh.manual_axes}
    if spec is None or not axes:
        return function(x)
    return jax.shard_map(function, in_specs=spec, out_specs=spec, axis_names=axes, check_vma=False)(
        x
    )


class StepContext(NamedTuple):
    """The current step, this replica, and the group of all replicas."""

    replicas: Replicas
    """The group of all replicas."""
    step: jax.Array
    """Number of previous updates, int32 []. It is equal on all replicas."""
    number: jax.Array
    """Index of this replica, int32 [], from 0."""
    key: jax.Array
    """Random key of this step, equal on all replicas."""
    alive: jax.Array | None = None
    """Whether this replica takes part, bool [] (None: all do)."""
    specs: tuple[PartitionSpec, ...] | None = None
    """Sharding of each leaf over the other axes of the mesh (None: XLA decides)."""
    as_input: Callable[[str, float], Any] = lambda name, value: value
    """`as_input(name, value)`: a setting as a number that runs can vary without a new program."""

    @property
    def replica_key(self) -> jax.Array:
        """Random key of this step and replica."""
        return jax.random.fold_in(self.key, self.number)

    @property
    def num_alive(self) -> Any:
        """Number of replicas that take part."""
        if self.alive is None:
            return self.replicas.count
        return self.replicas.sum(self.alive.astype(jnp.float32))

    def map_leaves(self, function: Callable[..., Tree], tree: Tree, *trees: Tree) -> Tree:
        """Maps `function(spec, x, ...)` over the leaves of `tree` and of more trees with the same
        structure."""
        leaves, structure = jax.tree.flatten(tree)
        specs = self.specs or (None,) * len(leaves)
        other_leaves = map(jax.tree.leaves, trees)
        results = [function(*args) for args in zip(specs, leaves, *other_leaves, strict=True)]
        return jax.tree.unflatten(structure, results)


class Collective(NamedTuple):
    """A collective operation on a pytree."""

    init: Callable[[Tree], Tree]
    """`init(like)`: the initial state for trees like this one, equal on all replicas."""
    apply: Callable[[Tree, Tree, StepContext], tuple[Tree, Tree]]
    """`apply(tree, state, context)`: the result, with the shapes of `tree`, and the new state."""
    messages: Callable[[Tree, Replicas], list[Message]]
    """`messages(shapes, replicas)`: the messages that one device sends for a tree of abstract
    arrays. If an array has a sharding, the device sends only its shard."""


def chain(*exchanges: Collective) -> Collective:
    """Returns the composition of `exchanges`: each one gets the result of the previous one."""

    def init(like: Tree) -> Tree:
        return tuple(exchange.init(like) for exchange in exchanges)

    def apply(tree: Tree, states: Tree, context: StepContext) -> tuple[Tree, Tree]:
        next_states = []
        for exchange, state in zip(exchanges, states, strict=True):
            tree, state = exchange.apply(tree, state, context)
            next_states.append(state)
        return tree, tuple(next_states)

    def messages(shapes: Tree, replicas: Replicas) -> list[Message]:
        return [
            message for exchange in exchanges for message in exchange.messages(shapes, replicas)
        ]

    return Collective(init, apply, messages)


def leaves_by_name(tree: Tree) -> list[tuple[str, Any]]:
    """Returns all leaves, each with its path, such as `blocks.mlp.up.kernel`."""
    return [
        (".".join(str(getattr(key, "key", key)) for key in path), leaf)
        for path, leaf in jax.tree_util.tree_leaves_with_path(tree)
    ]


@dataclass(frozen=True)
class Exchange:
    """Base class of averaging methods. A subclass adds its settings and builds a `Collective`."""

    exact: ClassVar[bool] = False
    """Whether the result is the exact mean. Only then can parameters be averaged directly."""

    delays: ClassVar[bool] = False
    """Whether error feedback holds back much of the input, so that a result can be far longer than
    any input. Gradients are then clipped before the exchange."""

    def collective(self, replicas: Replicas) -> Collective:
        """Returns the collective for these replicas. Raises UserError for an unsupported number."""
        raise NotImplementedError
