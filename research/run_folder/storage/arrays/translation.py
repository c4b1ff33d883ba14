"""Translates stored arrays into those of another state, which may stack its layers otherwise.

A resume, a branch and initial weights all use `Translation`. It names every layer of both sides by
the user's path, such as `optimizer.0.mu.layers.3.kernel` (see `research.models.parameters`). An
array is [outer..., layers..., inner...], where the outer dimensions are those of replicas.

Arrays that agree are read with their final sharding. The others are copied into their targets
layer by layer, and freed. So a device holds little more than its share.
"""

import math
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Container, Iterator, Mapping, Sized
from functools import partial
from itertools import combinations
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import orbax.checkpoint as ocp

from research.base import Tree
from research.parallel.layer_stacks.rows import (
    LayerOrder,
    Position,
    layer_at,
    rows_of,
    spread,
    with_layer,
)
from research.parallel.layer_stacks.stored_parameters import Parameter, possible_stacks
from research.parallel.spmd.layout import axes_of_spec, bytes_per_device

SMALL_BATCH = 2**23
"""Bytes below which it does not pay to read in batches."""

Shape = tuple[int, ...]
Abstract = jax.ShapeDtypeStruct
"""The shape, dtype and sharding with which an array is read."""
Descriptions = Callable[[], Mapping[str, Parameter]]
"""Returns the descriptions of a model's parameters. It is called only if it may matter."""


class Weights(NamedTuple):
    """Arrays by their paths, such as `layers.0.kernel`."""

    shapes: dict[str, Shape]
    read: Callable[[dict[str, Abstract]], dict[str, jax.Array]]
    """Returns some of the arrays. Those from files get the given types and shardings."""
    orders: Mapping[str, LayerOrder] = {}
    """The order of each stacked parameter that has one, and so of its moments."""
    is_module: bool = False
    """Whether the paths are those of a module. A state has several arrays for each parameter."""

    @classmethod
    def of(
        cls, tree: Tree, orders: Mapping[str, LayerOrder] = {}, is_module: bool = False
    ) -> "Weights":
        """Returns the arrays of a tree, which may be on another mesh."""
        arrays = by_path(tree)
        return cls(
            shapes_of(arrays),
            lambda wanted: {name: arrays[name] for name in wanted},
            orders,
            is_module,
        )


class Move(NamedTuple):
    """The way of one layer from a stored array into its `target`."""

    target: str
    axis: int
    """Number of outer dimensions."""
    before: Position
    after: Position


class Translation:
    """The places of the `stored` arrays in the abstract tree `wanted`."""

    def __init__(
        self,
        stored: Weights,
        wanted: Tree,
        model: Descriptions = dict,
        skipped: Container[str] = (),
    ):
        """The layers whose paths are `skipped` count as not stored."""
        shapes = shapes_of(wanted)
        stored = _in_chain_of(stored, shapes)
        self.stored_shapes = stored.shapes
        """Shapes of the stored arrays, by the names that `misfits` has for them."""
        self._stored = stored
        self._tree = wanted
        self._wanted = by_path(wanted)
        self.moves: dict[str, list[Move]] = defaultdict(list)
        is_same = shapes == stored.shapes and not (stored.orders or _has_stages(wanted))
        described = {} if is_same else model()
        orders = {name: each.order for name, each in described.items()}
        own = {path: parameter for parameter in described.values() for path in parameter.paths}
        stacks = possible_stacks(own, stored.shapes)
        sources = _layers(stored.shapes, own, stacks, stored.orders, stored.is_module)
        in_parts = {place.name for layer, place in sources.items() if layer in skipped}
        sources = {layer: place for layer, place in sources.items() if layer not in skipped}
        stacks |= {name: parameter.paths for name, parameter in described.items()}
        targets = _layers(shapes, own, stacks, orders, stored.is_module)
        copied = {name.partition(".parameters.")[0] for name in shapes if ".parameters." in name}
        misfits = {place.name for layer, place in sources.items() if layer not in targets}
        for layer, after in targets.items():
            name = after.name
            before = sources.get(layer)
            if before == after and name not in in_parts:
                self.moves[name] = [Move(name, 0, (), ())]
            elif before and (moves := _moves(before, after, name.split(".")[0] in copied)):
                self.moves[before.name] += moves
            else:
                misfits.add(name)
        # A stack in the state of an optimizer has unused rows for frozen layers, unlike a list.
        used = {*self.moves, *(move.target for moves in self.moves.values() for move in moves)}
        self.misfits = sorted(misfits - {name for name in used if "inner_states.trained." in name})
        """Names of the arrays of both sides that the other side lacks, or has in other shapes."""

    def read(self, needed: Collection[str] | None = None, initial: Tree = None) -> Tree:
        """Returns the wanted tree, with None for the arrays that are not `needed` or not stored.
        It uses up `initial`, the first values of stacks of which only some layers are stored."""
        arrays = by_path(initial)
        needed = self._wanted if needed is None else needed
        for name in sorted({*needed} - by_path(without_empty(self._tree)).keys()):
            like = self._wanted[name]
            arrays[name] = jnp.zeros(like.shape, like.dtype, device=getattr(like, "sharding", None))
        for batch in self._batches(needed):
            sources = self._stored.read(batch)
            for name in batch:
                for move in (move for move in self.moves[name] if move.target in needed):
                    arrays[move.target] = self._apply(move, sources[name], arrays.get(move.target))
                del sources[name]
        return jax.tree.unflatten(jax.tree.structure(self._tree), map(arrays.get, self._wanted))

    def _abstract_source(self, name: str, move: Move) -> Abstract:
        """Returns a stored array as it is read: split over the mesh axes of its target."""
        like = self._wanted[move.target]
        shape = self._stored.shapes[name]
        if not move.before + move.after:
            return like
        spec = [*like.sharding.spec, *[None] * like.ndim][: like.ndim]
        mesh = like.sharding.mesh
        layers = slice(move.axis, move.axis + len(move.after))
        axes = axes_of_spec(jax.P(*spec[layers]))
        spec[layers] = [None] * len(move.before)
        # Stages have saved whole layers. For a part of each, a process would read the whole stack.
        last = move.axis + len(move.before) - 1
        axis = "stage" if "stage" in axes else "fsdp"
        if move.before and axis in (*axes, *spec) and shape[last] % mesh.shape[axis] == 0:
            spec = [None if entry == axis else entry for entry in spec]
            spec[last] = axis
        others = [each for each in axes if each not in spec]
        sharding = jax.NamedSharding(mesh, spread(spec, shape, others, mesh))
        return jax.ShapeDtypeStruct(shape, like.dtype, sharding=sharding)

    def _batches(self, needed: Collection[str]) -> Iterator[dict[str, Abstract]]:
        """Yields the arrays to read. Orbax needs buffers, so a batch is a quarter of the share."""
        wanted = [self._wanted[name] for name in needed]
        limit = bytes_per_device([like for like in wanted if hasattr(like, "sharding")]) / 4
        batch: dict[str, Abstract] = {}
        size = 0
        for name, moves in self.moves.items():
            if move := next((move for move in moves if move.target in needed), None):
                like = self._abstract_source(name, move)
                is_counted = move.before + move.after or limit > SMALL_BATCH
                added = bytes_per_device(like) if is_counted and hasattr(like, "sharding") else 0
                if size and size + added > limit:
                    yield batch
                    batch = {}
                    size = 0
                batch[name] = like
                size += added
        if batch:
            yield batch

    def _apply(self, move: Move, layer: jax.Array, target: jax.Array | None) -> jax.Array:
        like = self._wanted[move.target]
        if move.before:
            with jax.set_mesh(layer.sharding.mesh):  # type: ignore[attr-defined]
                layer = layer_at(layer, move.before, move.axis)
        if not move.after:
            return jax.block_until_ready(moved(layer, like))
        with jax.set_mesh(like.sharding.mesh):
            if target is None:
                target = jnp.zeros(like.shape, like.dtype, device=like.sharding)
            write = jax.jit(
                with_layer, static_argnums=3, donate_argnums=0, out_shardings=like.sharding
            )
            layer = moved(layer, abstract_layer(like, move))
            return write(target, layer, move.after, move.axis).block_until_ready()


_IN_CHAIN = re.compile(
    r"(?!parameters\.|buffers\.)(?P<chain>(?:\w+\.)*?optimizer\.(?:inner\w*\.|trained\.)*)"
    r"(?P<position>(?:\d+\.)+)(?P<field>\w+)"
)
"""The start of a name in the state of an `optax.chain`, such as `optimizer.1.0.mu`."""


def _in_chain_of(stored: Weights, wanted: Collection[str]) -> Weights:
    """Returns the `stored` arrays with the positions that the `wanted` optimizer has for them.

    Clipping and weight decay have no state, but they move the other parts of a chain: with
    clipping, `optimizer.0.mu` becomes `optimizer.1.0.mu`. The names change only if both chains
    have the same fields in the same order.
    """

    def fields_in(names: Collection[str]) -> list[re.Match[str]]:
        matches = {match[0]: match for match in map(_IN_CHAIN.match, names) if match}
        return sorted(matches.values(), key=order)

    def order(match: re.Match[str]) -> tuple[str, list[int], str]:
        return match["chain"], [int(n) for n in match["position"].split(".")[:-1]], match["field"]

    old_fields = fields_in(stored.shapes)
    new_fields = fields_in(wanted)
    old_kinds = [match.group("chain", "field") for match in old_fields]
    new_kinds = [match.group("chain", "field") for match in new_fields]
    if stored.is_module or old_kinds != new_kinds:
        return stored
    starts = {old[0]: new[0] for old, new in zip(old_fields, new_fields, strict=True)}
    stored_names = {}  # by the new name
    for name in stored.shapes:
        match = _IN_CHAIN.match(name)
        stored_names[starts[match[0]] + name[match.end() :] if match else name] = name

    def read(arrays: dict[str, Abstract]) -> dict[str, jax.Array]:
        found = stored.read({stored_names[name]: like for name, like in arrays.items()})
        return {name: found[stored_names[name]] for name in arrays}

    shapes = {name: stored.shapes[old_name] for name, old_name in stored_names.items()}
    return stored._replace(shapes=shapes, read=read)


def abstract_layer(target: Abstract, move: Move) -> jax.ShapeDtypeStruct:
    """Returns the shape and the sharding of one layer of an abstract `target`."""
    start = move.axis
    end = move.axis + len(move.after)
    shape, spec = ((*each[:start], *each[end:]) for each in (target.shape, target.sharding.spec))
    sharding = jax.NamedSharding(target.sharding.mesh, jax.P(*spec))
    return jax.ShapeDtypeStruct(shape, target.dtype, sharding=sharding)


def _has_stages(tree: Tree) -> bool:
    shardings = (getattr(leaf, "sharding", None) for leaf in jax.tree.leaves(tree))
    return any(
        s.mesh.shape.get("stage", 1) > 1 for s in shardings if isinstance(s, jax.NamedSharding)
    )


class StoredLayer(NamedTuple):
    """An array of the user's module, as files have it."""

    array: str
    """Name of the stored array, which may stack it with others."""
    shape: Shape
    """The shape in the module, or that of the stored array if the two do not fit."""


def stored_layers(stored: Weights, model: Mapping[str, Parameter]) -> dict[str, StoredLayer]:
    """Returns what the `stored` arrays of a module hold, by the user's paths."""
    own = {path: parameter for parameter in model.values() for path in parameter.paths}
    stacks = possible_stacks(own, stored.shapes)
    layers = {}
    for path, place in _layers(stored.shapes, own, stacks, stored.orders, is_module=True).items():
        shape = place.shape
        if path in own:
            in_module = _Place(path, own[path].shape, own[path], (), 0, ())
            if _moves(place, in_module, has_copies=False):
                shape = in_module.shape
        layers[path] = StoredLayer(place.name, shape)
    return layers


class _Name(NamedTuple):
    """The name of an array, divided around the `path` of its parameter (empty: it has none)."""

    prefix: tuple[str, ...] = ()
    path: str = ""
    suffix: tuple[str, ...] = ()


def _divided(names: Collection[str], paths: Container[str]) -> dict[str, _Name]:
    """Returns the parameter among `paths` to which each array of a state belongs.

    With the parameters `w` and `mu.w`, `optimizer.mu.w` has two readings. The right one has the
    prefix that most arrays share, because a state holds whole trees of parameters.
    """

    def readings(name: str) -> list[_Name]:
        if name.startswith("buffers."):  # a frozen copy of layers has names that end like theirs
            return []
        parts = tuple(name.replace("/", ".").split("."))
        spans = sorted(combinations(range(len(parts) + 1), 2), key=lambda s: (s[0] - s[1], -s[0]))
        cuts = (_Name(parts[:a], ".".join(parts[a:b]), parts[b:]) for a, b in spans)
        return [cut for cut in cuts if cut.path in paths]  # the longest path first

    possible = {name: readings(name) for name in names}
    trees = Counter((cut.prefix, cut.suffix) for cuts in possible.values() for cut in cuts)
    return {
        name: max(cuts, key=lambda cut: trees[cut.prefix, cut.suffix], default=_Name())
        for name, cuts in possible.items()
    }


def _layers(
    shapes: dict[str, Shape],
    own: Mapping[str, Parameter],
    stacks: Mapping[str, Collection[str]],
    orders: Mapping[str, LayerOrder],
    is_module: bool,
) -> dict[str, "_Place"]:
    """Returns the places of all layers in arrays with these `shapes`, by the user's paths."""
    known = {*own, *stacks}
    if is_module or not known:
        found = {name: _Name(path=name if name in known else "") for name in shapes}
    else:
        found = _divided(shapes, known)
    stacked = own.keys() - _stored_apart(found.values(), stacks)
    result: dict[str, _Place] = {}
    for name, (prefix, path, suffix) in found.items():
        paths = [each for each in stacks.get(path, ()) if path not in own and each in stacked]
        layers = [".".join([*prefix, each, *suffix]) for each in paths]
        place = partial(_Place, name, shapes[name], own.get([*paths, path][0], Parameter()), layers)
        order = orders.get(path, ()) if math.prod(shapes[name]) > 1 else ()
        result |= {layer: place(number, order) for number, layer in enumerate(layers or [name])}
    return result


def _stored_apart(names: Collection[_Name], stacks: Mapping[str, Collection[str]]) -> set[str]:
    """Returns the paths of the layers that a stack of only some of a list's layers leaves out."""
    partial_stacks = [name for name in names if "_stack" in name.path]
    if not partial_stacks:
        return set()
    stored = {(*name.prefix, name.path, *name.suffix) for name in names}
    beside_stack = {
        layer
        for stack in partial_stacks
        for layer in stacks.get(stack.path, ())
        if (*stack.prefix, layer, *stack.suffix) in stored
    }
    # An optimizer may keep any layers apart, so its arrays say nothing.
    return beside_stack or {name.path for name in names if "optimizer" not in name.prefix}


class _Place(NamedTuple):
    """Layer `number` in an array that stacks a list of `layers` (empty: it stacks none)."""

    name: str
    shape: Shape
    parameter: Parameter
    layers: Sized
    number: int
    order: LayerOrder

    def positions(self) -> dict[tuple[Shape, Shape], Position]:
        """Returns the position of the layer for each choice of outer and inner dimensions."""
        shape = self.shape
        ends = range(len(self.shape) + 1)
        if not self.layers:
            return {(shape[:axis], shape[axis:]): () for axis in ends}
        rows = rows_of(self.order) or range(len(self.layers))
        return {
            (shape[:a], shape[b:]): tuple(map(int, np.unravel_index(rows[self.number], shape[a:b])))
            for a, b in combinations(ends, 2)
            if b - a <= 2
            and math.prod(shape[a:b]) == len(self.order or rows)
            and len(rows) == len(self.layers)
        }


def _moves(before: _Place, after: _Place, has_copies: bool) -> list[Move]:
    """Returns the moves for one array of the module, or none if the shapes disagree."""
    pairs = [[before, after]]
    shape = after.parameter.shape
    moves = []
    is_stack = after.parameter.layers > after.parameter.listed or before.order
    if is_stack and shape and not (before.layers or after.layers):
        # The module's own stack may be stored in other rounds, so each layer moves alone.
        layers = range(shape[0])
        shape = shape[1:]
        pairs = [[place._replace(layers=layers, number=n) for place in pairs[0]] for n in layers]
    for there, here in (map(_Place.positions, pair) for pair in pairs):
        # Factors of an optimizer or of an exchange lack the dimensions of their parameter.
        if cuts := [cut for cut in there if cut in here and len(cut[0]) >= has_copies]:
            cut = next((cut for cut in cuts if cut[1] == shape), cuts[0])
            moves.append(Move(after.name, len(cut[0]), there[cut], here[cut]))
    return moves


def is_key(like: Abstract | jax.Array) -> bool:
    """Returns whether an array holds random keys, for which files and NumPy have no type."""
    return jax.dtypes.issubdtype(like.dtype, jax.dtypes.prng_key)


def as_numbers(like: Abstract) -> Abstract:
    """Returns the form in which a file stores a leaf. That of a random key has one more axis."""
    if not is_key(like):
        return like
    return jax.eval_shape(jax.random.key_data, like).update(sharding=like.sharding)


def as_key(like: Abstract, leaf: jax.Array) -> jax.Array:
    """Returns a stored leaf as random keys, if `like` has them."""
    if leaf is None or leaf.dtype == like.dtype or not is_key(like):
        return leaf
    return jax.random.wrap_key_data(leaf, dtype=like.dtype)


def moved(array: jax.Array, like: Abstract) -> jax.Array:
    """Returns an array of any mesh with the type and the sharding of `like`."""
    if not isinstance(array, jax.Array):  # the states of clients may be on the host
        return array
    if like.sharding in (None, array.sharding) and array.dtype == like.dtype:
        return array
    if is_key(array):
        with jax.set_mesh(None):
            return as_key(like, moved(jax.random.key_data(array), as_numbers(like)))
    if not array.is_fully_replicated:
        return jax.device_put(array, like.sharding).astype(like.dtype)
    value = np.asarray(array)  # the other mesh may have fewer devices
    return jax.make_array_from_callback(
        like.shape, like.sharding, lambda index: value[index].astype(like.dtype)
    )


def as_host_template(like: Abstract | np.ndarray) -> np.ndarray:
    """Returns a template that asks Orbax for a NumPy array of this form. It takes no memory."""
    return np.broadcast_to(np.zeros((), like.dtype), like.shape)


def restore_arguments(
    stored: Tree, wanted: Mapping[str, Abstract | np.ndarray]
) -> ocp.args.PyTreeRestore:
    """Returns the arguments with which Orbax reads only the `wanted` arrays of a `stored` tree."""
    types = ocp.checkpoint_utils.construct_restore_args(dict(wanted))
    return ocp.args.PyTreeRestore(
        jax.tree.map_with_path(lambda p, _: wanted.get(leaf_name(p), ocp.PLACEHOLDER), stored),
        jax.tree.map_with_path(lambda p, _: types.get(leaf_name(p), ocp.RestoreArgs()), stored),
    )


def shapes_of(tree: Tree) -> dict[str, Shape]:
    """Returns the shapes of a tree's arrays by their paths, except those that are empty."""
    arrays = by_path(without_empty(tree))
    return {name: tuple(x.shape) for name, x in arrays.items() if hasattr(x, "shape")}


def without_empty(tree: Tree) -> Tree:
    """Returns `tree` with None for arrays of size 0, which Orbax cannot save."""
    return jax.tree.map(lambda x: None if 0 in (getattr(x, "shape", None) or ()) else x, tree)


def by_path(tree: Tree) -> dict[str, Tree]:
    """Returns the leaves of a tree by their paths."""
    return {leaf_name(path): leaf for path, leaf in jax.tree.leaves_with_path(tree)}


def leaf_name(path: jax.tree_util.KeyPath) -> str:
    """Returns the name of a leaf, such as `parameters.blocks.mlp.up.kernel`."""
    parts = (
        getattr(key, "name", None) or getattr(key, "key", getattr(key, "idx", "")) for key in path
    )
    return ".".join(str(part) for part in parts)
