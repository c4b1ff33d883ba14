"""The layout: one table that maps logical axis names to mesh axes.

Models give a logical name to each dimension (`embed`, `heads`, `vocab`, `batch`), and this table
says over which mesh axes it is split. No other code knows both. Flax parameters have the names in
their metadata `axes`. For activations, the model passes the names to `constrain`. XLA's partitioner
inserts the communication.

A dimension may also name a mesh axis itself, or a tuple of names.

`BatchLayout` says how a batch is sharded over the mesh, and which of its rows this process reads.
`describe_sharding` says in one line how a model's parameters are split.
"""

import math
from collections.abc import Callable, Container, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any, NamedTuple, cast

import jax
import numpy as np
from jax.extend.core import JaxprEqn, Literal, Var, jaxpr_as_fun
from jax.sharding import AbstractMesh, Mesh, NamedSharding, PartitionSpec
from jax.sharding import PartitionSpec as P

from research.base import Tree
from research.base.configuration import multiples_near
from research.base.spelling import setting
from research.errors import UserError
from research.parallel.jaxprs.graph import Graph
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.spmd.mesh import AXES


class Rule(NamedTuple):
    """How arrays are split along one logical axis."""

    mesh_axes: tuple[str, ...]
    must_divide: bool = False
    """True: a size that does not divide is an error. False: the dimension is not split then."""
    shown_name: str | None = None
    """Name of the size in that error, if users know it by another one."""


LAYOUT: dict[str, Rule] = {
    # activations
    "batch": Rule(("replica", "data", "fsdp", "expert"), must_divide=True),
    "sequence": Rule(("context",), must_divide=True),
    "group": Rule(("data", "fsdp")),  # the batch, while `expert` splits the experts instead
    # parameters, and the activations that they produce
    "embed": Rule(("fsdp",)),  # width of the model, in parameters only
    "heads": Rule(("tensor",), must_divide=True),
    "key_value_heads": Rule(("tensor",)),  # may be fewer than the devices, and then replicated
    "mlp": Rule(("tensor",)),
    "vocab": Rule(("tensor",)),
    "head_dim": Rule(()),
    "layers": Rule(("stage",), must_divide=True),
    "expert": Rule(("expert",), must_divide=True, shown_name="experts"),
}
"""The mesh axes that split each logical axis."""

_OVER_CONTEXT = jax.make_user_context(False)
"""JAX keeps the traces of inner functions. This setting is a part of their keys."""


def sharding_over_context(is_on: bool) -> AbstractContextManager[None]:
    """Returns a context in which `embed` stands for `fsdp` and `context` together, if it `is_on`.

    `context` splits the tokens as `fsdp` splits the examples, so both can shard the weights.
    """
    return _OVER_CONTEXT(is_on)


def zero_stage(zero: int, mesh: Mesh, shard_over_context: bool) -> int:
    """Returns the stage of ZeRO that runs. If no axis shards the weights, all are like stage 3."""
    has_shards = mesh.shape["fsdp"] > 1 or (shard_over_context and mesh.shape["context"] > 1)
    return zero if has_shards else 3


Name = str | tuple[str, ...] | None
"""The logical axis or the mesh axes of one dimension (None: it is replicated)."""
Axes = tuple[Name, ...]


def rule_of(name: Name) -> Rule:
    """Returns the rule of a logical axis, of a mesh axis, or of several of them.

    Raises UserError for any other name.
    """
    if not isinstance(name, str):
        mesh_axes = (axis for part in name or () for axis in rule_of(part).mesh_axes)
        return Rule(tuple(dict.fromkeys(mesh_axes)), must_divide=True, shown_name="size")
    if name == "embed" and _OVER_CONTEXT.value:
        return Rule((*LAYOUT[name].mesh_axes, "context"))
    if name in LAYOUT:
        return LAYOUT[name]
    if name in AXES:
        return Rule((name,), must_divide=True, shown_name="size")
    raise UserError(f"`{name}` is no axis: use one of {', '.join(dict.fromkeys([*LAYOUT, *AXES]))}")


def partition_spec(
    axes: Axes, shape: Sequence[int], mesh: Mesh | AbstractMesh, strict: bool = True
) -> PartitionSpec:
    """Returns how an array with one logical axis per dimension is split over `mesh`.

    A dimension is split over the mesh axes of its rule, but each mesh axis splits only one
    dimension. If the size does not divide, the rule decides between an error (only if `strict`)
    and a replicated dimension.

    Raises UserError with the nearest sizes that divide.
    """
    used: set[str] = set()
    entries: list[str | tuple[str, ...] | None] = []
    for name, size in zip(axes, shape, strict=True):
        rule = rule_of(name)
        split = tuple(a for a in _split_over(rule, mesh) if a not in used)
        if name == "embed" and size % math.prod(mesh.shape[a] for a in split):
            split = tuple(a for a in split if a != "context")  # `fsdp` alone may divide it
        if size % math.prod(mesh.shape[a] for a in split):
            if rule.must_divide and strict:
                raise UserError(_does_not_divide(rule.shown_name or str(name), size, split, mesh))
            split = ()
        used.update(split)
        entries.append(split[0] if len(split) == 1 else split or None)
    return PartitionSpec(*entries)


def _split_over(rule: Rule, mesh: Mesh | AbstractMesh) -> tuple[str, ...]:
    """Returns the mesh axes of `rule` that have more than one device.

    Inside a `shard_map`, its manual axes are omitted, because arrays there are already split.
    """
    return tuple(a for a in rule.mesh_axes if mesh.shape[a] > 1 and a not in mesh.manual_axes)


def _does_not_divide(
    name: str, size: int, split: tuple[str, ...], mesh: Mesh | AbstractMesh
) -> str:
    parts = math.prod(mesh.shape[a] for a in split)
    product = " × ".join(split)
    smaller = math.gcd(size, parts)
    return (
        f"{name} {size} does not divide over {product} = {parts}: use {name} "
        f"{multiples_near(size, parts)}, or a mesh with {product} = {smaller}"
    )


def constrain(array: jax.Array, *axes: Name) -> jax.Array:
    """Shards an activation by the logical names of its dimensions.

    Without a mesh the array is unchanged, so models also run in a notebook. A dimension that does
    not divide is not split. This is no error here, so that a single prompt can run on any mesh.
    Parameters and batches are checked elsewhere.

    Args:
        array: the activation.
        *axes: a name of `LAYOUT` for each dimension, or None for one that is not split.

    Returns:
        The same values, sharded over the current mesh.

    Example:
        >>> import jax
        >>> import research
        >>> with jax.set_mesh(research.MeshConfig(data=-1).build()):
        ...     x = research.layers.constrain(jax.numpy.ones((64, 16)), "batch", None)
        >>> x.addressable_shards[0].data.shape == (64 // jax.device_count(), 16)
        True
    """
    mesh = jax.sharding.get_abstract_mesh()
    if mesh.empty or mesh.size == 1:
        return array
    spec = partition_spec(axes, array.shape, mesh, strict=False)
    return jax.lax.with_sharding_constraint(array, spec)


def constrain_only(array: jax.Array, names: Mapping[int, Name], pads: bool = False) -> jax.Array:
    """Shards the dimensions with these numbers by their `names`, and leaves the others to XLA.

    The name `()` replicates a dimension. So does a size that does not divide, unless it `pads`:
    XLA then pads the shards, and keeps the padding out of all results.
    """
    axes = tuple(map(names.get, range(array.ndim)))
    sizes = [0] * array.ndim if pads else array.shape  # any number of devices divides 0
    spec = partition_spec(axes, sizes, jax.sharding.get_abstract_mesh(), strict=False)
    pairs = zip(spec, axes, strict=True)
    entries = (P.UNCONSTRAINED if name is None else entry for entry, name in pairs)
    return jax.lax.with_sharding_constraint(array, P(*entries))


ScanBody = Callable[[Tree, Tree], tuple[Tree, Tree]]
"""`layer(activations, row)` returns the new activations, and other results that are stacked."""


def with_stated_sharding(layer: ScanBody, usual: Callable[[jax.Array], jax.Array]) -> ScanBody:
    """Returns the body `layer` of a scan, whose carried activations get the `usual` sharding,
    unless the layer's own constraint splits them over `tensor`."""

    def sharded(x: Tree, row: Tree) -> tuple[Tree, Tree]:
        if not is_split("heads"):
            y, others = layer(x, row)
            return jax.tree.map(usual, y), others
        traced, shapes = make_jaxpr(lambda: layer(x, row), return_shape=True)()
        y, others = jax.tree.unflatten(jax.tree.structure(shapes), jaxpr_as_fun(traced)())
        sources = Graph.of(traced).producers
        results = iter(traced.jaxpr.outvars)  # the leaves of `y` come first

        def as_stated(array: jax.Array) -> jax.Array:
            spec = _stated_tensor_spec(next(results), array.shape, sources)
            return usual(array) if spec is None else jax.lax.with_sharding_constraint(array, spec)

        return jax.tree.map(as_stated, y), others

    return sharded


def _stated_tensor_spec(
    result: Var | Literal, shape: tuple[int, ...], sources: Mapping[Var, JaxprEqn]
) -> PartitionSpec | None:
    """Returns the nearest constraint on a term of the residual stream, if it names `tensor`.

    `sources` has the equation that computes each variable.
    """
    terms = [result]
    for term in terms:  # a breadth-first search: the list grows
        if isinstance(term, Literal) or term not in sources:
            continue
        if getattr(term.aval, "shape", None) != shape:  # such as a bias
            continue
        equation = sources[term]
        if equation.primitive.name in ("add", "convert_element_type"):
            terms += equation.invars
        elif equation.primitive.name == "sharding_constraint":
            spec = equation.params["sharding"].spec
            return spec if "tensor" in jax.tree.leaves(tuple(spec)) else None
    return None


def num_parts(name: Name) -> int:
    """Returns the number of parts into which the current mesh splits the logical axis `name`."""
    return parts_of(name, jax.sharding.get_abstract_mesh())


def parts_of(name: Name, mesh: Mesh | AbstractMesh) -> int:
    """Returns the number of parts into which a `mesh` splits the logical axis `name`."""
    return 1 if mesh.empty else math.prod(mesh.shape[a] for a in _split_over(rule_of(name), mesh))


def is_split(name: str) -> bool:
    """Returns whether the current mesh splits the logical axis `name`."""
    return num_parts(name) > 1


ArrayPath = tuple[Any, ...]
"""The keys that lead to a variable: those of Flax, or those of `jax.tree_util`."""
Metadata = Mapping[str, Any]
"""The metadata of a variable. The layout reads these entries, all of which are optional:

    axes           the names of its last dimensions
    stated         whether the user has given these names
    must_divide    whether a named dimension that does not divide is an error, as for stated names
    stacked        the number of dimensions that count layers
    rounds         the number of further dimensions before them, which count rounds of a pipeline
    staged         whether `stage` may split a stack (default: True)
    sends_rows     whether it is a table whose looked-up rows should travel: see `tables.py`
"""
Annotated = tuple[Sequence[int], Metadata]
"""The shape of an array, and its metadata."""


def array_shardings(
    arrays: Mapping[ArrayPath, Annotated], mesh: Mesh, split_unnamed: bool = False
) -> dict[ArrayPath, NamedSharding]:
    """Returns the sharding of each of the `arrays` by its path.

    A variable with more dimensions than names is stacked over layers. With `split_unnamed`, `fsdp`
    splits the largest free dimension that divides, in variables whose names leave this open.
    It never splits the `window` of a convolution, whose dimensions count from the end.

    Raises UserError if a dimension does not divide as the user has asked.
    """
    stated = [metadata["axes"] for _, metadata in arrays.values() if metadata.get("stated")]
    # A user who names `fsdp` anywhere has decided about it for all annotated variables.
    states_fsdp = any("fsdp" in _mesh_axes(names) for names in stated)

    def sharding(path: ArrayPath, shape: Sequence[int], metadata: Metadata) -> NamedSharding:
        names: Axes | None = metadata.get("axes")
        leaves_fsdp_open = names is None or (metadata.get("stated", False) and not states_fsdp)
        if names is None:
            names = (None,) * (len(shape) - metadata.get("stacked", 0) - metadata.get("rounds", 0))
        layer_shape = shape[len(shape) - len(names) :]
        if metadata.get("stated") or metadata.get("must_divide"):
            _check_division(path, names, layer_shape, mesh)
        if split_unnamed and leaves_fsdp_open and not _is_depthwise(path, layer_shape):
            window = metadata.get("window") or _window_of_flax(path, layer_shape)
            names = _with_fsdp(names, layer_shape, mesh, window, metadata.get("sends_rows", False))
        return NamedSharding(mesh, _spec_with_stages(names, shape, metadata, mesh))

    return {path: sharding(path, *annotated) for path, annotated in arrays.items()}


def _spec_with_stages(
    names: Axes, shape: Sequence[int], metadata: Metadata, mesh: Mesh
) -> PartitionSpec:
    """Returns the spec of an array whose last dimensions have these `names`.

    Those before them are [layers], or [rounds, layers per round], and `stage` splits the layers.
    """
    num_leading = len(shape) - len(names)
    leading: list[Name] = [None] * num_leading
    if not (num_leading and metadata.get("staged", True)):
        return partition_spec((*leading, *names), shape, mesh)
    layer_dimension = max(num_leading - metadata.get("stacked", 1), 0)
    if shape[layer_dimension] % mesh.shape["stage"] == 0:
        leading[layer_dimension] = "layers"
        return partition_spec((*leading, *names), shape, mesh)

    # The layers do not divide, so each stage stores a part of every layer.
    spec = partition_spec((*leading, *names), shape, mesh)
    return _over_stages(spec, [*[1] * num_leading, *shape[num_leading:]], mesh)


def over_stages(sharding: NamedSharding, shape: Sequence[int]) -> NamedSharding:
    """Returns a `sharding` with which each stage stores a part of an array, if it divides."""
    if "stage" in axes_of_spec(sharding.spec):
        return sharding
    return sharding.update(spec=_over_stages(sharding.spec, shape, sharding.mesh))


def _over_stages(
    spec: PartitionSpec, shape: Sequence[int], mesh: Mesh | AbstractMesh
) -> PartitionSpec:
    # A size of 1 keeps `stage` away from the dimension that `fsdp` splits.
    pairs = zip(map(axes_of_dimension, spec), shape, strict=True)
    sizes = [size if {*axes}.isdisjoint(rule_of("embed").mesh_axes) else 1 for axes, size in pairs]
    return spread(tuple(spec), sizes, ["stage"], mesh)


def spread(
    spec: Sequence[Name], shape: Sequence[int], axes: Sequence[str], mesh: Mesh | AbstractMesh
) -> PartitionSpec:
    """Returns `spec` with each of the mesh `axes` on the largest dimension that it divides."""
    entries = [axes_of_dimension(entry) for entry in spec]
    entries += [()] * (len(shape) - len(spec))
    for new_axis in axes:
        shard_sizes = []  # with the new axis, or 0 where it does not divide
        for size, entry in zip(shape, entries, strict=True):
            parts = math.prod(mesh.shape[axis] for axis in (*entry, new_axis))
            shard_sizes.append(0 if size % parts else size // parts)
        if any(shard_sizes):
            entries[shard_sizes.index(max(shard_sizes))] += (new_axis,)
    return PartitionSpec(*(entry or None for entry in entries))


def path_text(path: Sequence[object]) -> str:
    """Returns the path of a parameter as users write it, such as `blocks.mlp.up.kernel`."""
    return ".".join(str(getattr(part, "key", part)) for part in path)


def _mesh_axes(names: Axes) -> set[str]:
    return {axis for name in names for axis in rule_of(name).mesh_axes}


def _is_depthwise(path: ArrayPath, shape: Sequence[int]) -> bool:
    """Returns whether this is the kernel of a convolution with one input channel for each output.
    It is small. If `fsdp` split it, XLA would gather the batch rather than the kernel."""
    return path[-1] == "kernel" and len(shape) > 2 and shape[-2] == 1 and max(shape[:-1]) < 32


def _window_of_flax(path: ArrayPath, shape: Sequence[int]) -> range:
    """Returns the dimensions of the window, if this looks like Flax's kernel for images."""
    is_convolution = path[-1] == "kernel" and len(shape) > 3 and max(shape[:-2]) <= 16
    return range(-len(shape), -2) if is_convolution else range(0)


def _with_fsdp(
    names: Axes, shape: Sequence[int], mesh: Mesh, window: Container[int], sends_rows: bool
) -> Axes:
    """Returns `names` with `embed` for the largest dimension that has no name and divides."""
    free = [
        size if name is None and axis not in window else 0
        for axis, (name, size) in enumerate(zip(names, shape, strict=True), start=-len(shape))
    ]
    parts = math.prod(mesh.shape[axis] for axis in rule_of("embed").mesh_axes)
    if not any(size and size % parts == 0 for size in free):
        parts = mesh.shape["fsdp"]
    sizes = [0 if size % parts else size for size in free]
    if sends_rows and len(shape) == 2 and sizes[1]:
        sizes[0] = 0  # devices then exchange their features of the rows that they look up
    largest = sizes.index(max(sizes)) if any(sizes) else None
    return tuple("embed" if number == largest else name for number, name in enumerate(names))


def _check_division(path: ArrayPath, names: Axes, shape: Sequence[int], mesh: Mesh) -> None:
    """Raises UserError if a dimension of a parameter does not divide over its mesh axes."""
    used: set[str] = set()
    for number, (name, size) in enumerate(zip(names, shape, strict=True)):
        split = tuple(a for a in _split_over(rule_of(name), mesh) if a not in used)
        used.update(split)
        parts = math.prod(mesh.shape[axis] for axis in split)
        if size % parts and name != "key_value_heads":  # these may be fewer than the devices
            product = " × ".join(split)
            raise UserError(
                f"dimension {number} of the parameter {path_text(path)} {list(shape)} does not "
                f"divide over {product} = {parts}: make it {multiples_near(size, parts)}, give it "
                f"the axis None, or use a mesh with {product} = {math.gcd(size, parts)}"
            )


def abstract(shapes: Tree, shardings: Tree) -> Tree:
    """Returns the tree of `shapes` as abstract arrays with these `shardings`."""
    return jax.tree.map(
        lambda leaf, sharding: jax.ShapeDtypeStruct(leaf.shape, leaf.dtype, sharding=sharding),
        shapes,
        shardings,
    )


def bytes_per_device(tree: Tree) -> int:
    """Returns the bytes that one device stores of the arrays in `tree`.

    Without a sharding, the device stores the whole array.
    """
    return sum(
        math.prod(leaf.sharding.shard_shape(leaf.shape) if leaf.sharding else leaf.shape)
        * leaf.dtype.itemsize
        for leaf in jax.tree.leaves(tree)
    )


def axes_of_dimension(entry: str | tuple[str, ...] | None) -> tuple[str, ...]:
    """Returns the mesh axes that split one dimension, given its entry of a `PartitionSpec`."""
    return (entry,) if isinstance(entry, str) else entry or ()


def axes_of_spec(spec: PartitionSpec) -> tuple[str, ...]:
    """Returns all mesh axes that split an array with this `spec`."""
    return tuple(axis for entry in spec for axis in axes_of_dimension(entry))


def fsdp_axes(array: jax.ShapeDtypeStruct) -> tuple[str, ...]:
    """Returns the mesh axes over which a stored weight is gathered for its use, if any.

    They are `fsdp`, `context` or both, and have a dimension for themselves.
    """
    sharding = sharding_of_array(array)
    has_fsdp = sharding.mesh.shape["fsdp"] > 1
    forms = [("fsdp",), ("fsdp", "context")] if has_fsdp else [("context",)]
    return next((axes for axes in map(axes_of_dimension, sharding.spec) if axes in forms), ())


def with_embed(spec: PartitionSpec) -> Axes:
    """Returns the entries of a weight's `spec`, with `embed` in place of that name's mesh axes."""
    of_embed = {*rule_of("embed").mesh_axes}
    return tuple(
        "embed" if entry and {*axes_of_dimension(entry)} <= of_embed else entry for entry in spec
    )


def unused_axes(tree: Tree, mesh: Mesh, splits: Sequence[str] = ()) -> list[str]:
    """Returns the mesh axes that would only repeat work, because they split nothing.

    `data` and `fsdp` split the batch. `context` splits the sequence, if `splits`, the logical axes
    of the activations, contains it. Any other axis has to appear in a sharding of `tree`.
    """
    used = {"data", "fsdp"}
    if "sequence" in splits:
        used.update(LAYOUT["sequence"].mesh_axes)
    for sharding in jax.tree.leaves(tree, is_leaf=lambda leaf: isinstance(leaf, NamedSharding)):
        used.update(axes_of_spec(sharding.spec))
    return [axis for axis, size in mesh.shape.items() if size > 1 and axis not in used]


def devices_of_batch(mesh: Mesh | AbstractMesh) -> int:
    """Returns the number of devices that divide the examples."""
    return math.prod(mesh.shape[axis] for axis in LAYOUT["batch"].mesh_axes)


def batch_sharding(mesh: Mesh, batch: int) -> NamedSharding:
    """Returns the sharding of a batch of this size. Raises UserError if it does not divide."""
    return NamedSharding(mesh, partition_spec(("batch",), (batch,), mesh))


def rows_of_this_process(sharding: NamedSharding, batch: int) -> np.ndarray:
    """Returns the ascending numbers of the batch's rows that the devices of this process hold."""
    row_sharding = NamedSharding(sharding.mesh, PartitionSpec(*sharding.spec[:1]))
    local_rows = {
        row
        for index in row_sharding.addressable_devices_indices_map((batch,)).values()
        for row in range(*(index or (slice(None),))[0].indices(batch))
    }
    return np.array(sorted(local_rows))


def place_batch(
    rows: dict[str, np.ndarray], sharding: NamedSharding, batch: int
) -> dict[str, jax.Array]:
    """Returns the global batch, with leaves [batch, ...], on the devices.

    `rows` has leaves [rows of this process, ...].
    """
    if sharding.is_fully_addressable:  # a single process: one transfer, no slicing
        return jax.device_put(rows, sharding)

    def to_global(leaf: np.ndarray) -> jax.Array:
        return jax.make_array_from_process_local_data(sharding, leaf, (batch, *leaf.shape[1:]))

    return jax.tree.map(to_global, rows)


def into_microbatches(rows: jax.Array, microbatches: int) -> jax.Array:
    """Reshapes [batch, ...] to [microbatches, batch / microbatches, ...].

    Row i goes to microbatch i mod m. So every device divides its own rows, and no row is sent.
    """
    split = rows.reshape(rows.shape[0] // microbatches, microbatches, *rows.shape[1:])
    return split.swapaxes(0, 1)


def from_microbatches(stack: jax.Array) -> jax.Array:
    """Inverts `into_microbatches`."""
    return jax.lax.collapse(stack.swapaxes(0, 1), 0, 2)


@dataclass(frozen=True)
class BatchLayout:
    """The sharded rows of a batch. A row is one example, or the batch of one client or member."""

    count: int
    """Number of rows of the whole batch, over all processes."""
    sharding: NamedSharding
    """Sharding of the batch's arrays [count, ...]."""
    local_rows: np.ndarray
    """int64, ascending: rows that this process reads."""

    @classmethod
    def of(cls, sharding: NamedSharding, count: int) -> "BatchLayout":
        """Returns the layout of `count` rows with this sharding."""
        return cls(count, sharding, rows_of_this_process(sharding, count))

    def place(self, rows: dict[str, np.ndarray]) -> dict[str, jax.Array]:
        """Returns the global batch on the devices, given the `rows` of this process."""
        return place_batch(rows, self.sharding, self.count)

    def abstract(self, rows: dict[str, np.ndarray]) -> dict[str, jax.ShapeDtypeStruct]:
        """Returns the shapes of a whole batch whose arrays have the types of `rows`."""
        return jax.tree.map(
            lambda leaf: jax.ShapeDtypeStruct(
                (self.count, *leaf.shape[1:]), leaf.dtype, sharding=self.sharding
            ),
            rows,
        )


def shared_batch(
    mesh: Mesh, batch: int, microbatches: int = 1, replicas_per_device: int = 1
) -> BatchLayout:
    """Returns the layout of one batch that is split over all devices, replicas and microbatches.

    Raises UserError if the batch size does not divide.
    """
    sizes = {axis: mesh.shape[axis] for axis in LAYOUT["batch"].mesh_axes if mesh.shape[axis] > 1}
    if replicas_per_device > 1:
        sizes = {"replicas per device": replicas_per_device} | sizes
    parts = math.prod(sizes.values())
    if replicas_per_device == 1 and batch // microbatches % parts == 0:
        return BatchLayout.of(batch_sharding(mesh, batch // microbatches), batch)
    if batch % (parts * microbatches) == 0:
        return BatchLayout.of(batch_sharding(mesh, batch), batch)
    divisor = parts * microbatches
    quotient = alternative = ""
    if microbatches > 1:
        quotient = f" / {microbatches} microbatches = {batch // microbatches}"
        alternative = ", or fewer --optimizer.microbatches"
    raise UserError(
        f"batch {batch}{quotient} does not divide over {' × '.join(sizes)} = {parts}: use "
        f"--data.batch {-(-batch // divisor) * divisor}{alternative}"
    )


def batch_of_each_member(mesh: Mesh, members: int, batch: int, microbatches: int) -> BatchLayout:
    """Returns the layout of one batch per member, [members, batch, ...].

    Members are split over `replica`, and the batch of each over the other axes that split a batch.
    Raises UserError if a member's batch does not divide.
    """
    axes = _axes_of_a_member(mesh, batch, microbatches)
    return BatchLayout.of(NamedSharding(mesh, P("replica", *axes)), members)


def batch_for_all_members(mesh: Mesh, batch: int, microbatches: int) -> BatchLayout:
    """Returns the layout of one batch that all members read."""
    axes = _axes_of_a_member(mesh, batch, microbatches)
    return BatchLayout.of(NamedSharding(mesh, P(*axes)), batch)


def _axes_of_a_member(mesh: Mesh, batch: int, microbatches: int) -> tuple[tuple[str, ...], ...]:
    axes = [a for a in LAYOUT["batch"].mesh_axes if a != "replica" and mesh.shape[a] > 1]
    parts = math.prod(mesh.shape[a] for a in axes) * microbatches
    if batch % parts:
        product = " × ".join([*axes, "microbatches"] if microbatches > 1 else axes)
        raise UserError(
            f"a member's batch {batch} does not divide over {product} = {parts}: use --data.batch "
            f"{multiples_near(batch, parts)}"
        )
    return (tuple(axes),) if axes else ()


class AxisShare(NamedTuple):
    """The parameters that a mesh axis splits."""

    arrays: int
    share: float  # of all weights
    largest_unsplit: str  # path of the largest array that is replicated over the axis, or empty


SMALL_SHARE = 0.25
"""Share of the weights below which a mesh axis that splits them gets a warning."""


def shares_of_axes(*trees: Tree) -> dict[str, AxisShare]:
    """Returns the share of each mesh axis that splits an array of the `trees`.

    They are nested dicts of arrays, which may be abstract, with shardings.
    """
    leaves = {path_text(path[1:]): leaf for path, leaf in jax.tree.leaves_with_path(trees)}
    sizes = {name: math.prod(leaf.shape) for name, leaf in leaves.items()}
    total_size = max(sum(sizes.values()), 1)
    names_by_axis: dict[str, set[str]] = {}
    for name, leaf in leaves.items():
        sharding = getattr(leaf, "sharding", None)
        for axis in axes_of_spec(getattr(sharding, "spec", P())):
            names_by_axis.setdefault(axis, set()).add(name)

    def share_of(split: set[str]) -> AxisShare:
        replicated = (name for name in leaves if name not in split)
        return AxisShare(
            arrays=len(split),
            share=sum(sizes[name] for name in split) / total_size,
            largest_unsplit=max(replicated, key=sizes.__getitem__, default=""),
        )

    return {axis: share_of(names) for axis, names in names_by_axis.items()}


def warning_of_fsdp(mesh: Mesh, shard_over_context: bool, *trees: Tree) -> str | None:
    """Returns a warning if `fsdp` replicates most weights of the `trees`, and so saves little.
    With `shard_over_context`, the same holds for `context`."""
    shares = shares_of_axes(*trees)
    devices = 1
    for axis in ("fsdp", "context") if shard_over_context else ("fsdp",):
        devices *= mesh.shape[axis]
        share = shares[axis].share if axis in shares else 0
        if mesh.shape[axis] > 1 and share < 1 / 2:
            return (
                f"{setting(f'mesh.{axis}', mesh.shape[axis])} splits only {share:.0%} of the "
                f"weights, and replicates the others: give them a dimension that {devices} divides "
                f"and no other axis splits, or name `{axis}` beside that axis in "
                f"{setting('sharding.rules')}"
            )
    return None


def describe_sharding(parameters: Tree) -> str | None:
    """Returns the `shares_of_axes` in a line, or None if no axis splits a parameter."""
    total = len(jax.tree.leaves(parameters))
    parts = []
    for axis, split in shares_of_axes(parameters).items():
        details = f"{split.share:.0%} of the weights"
        if split.largest_unsplit:
            details += f"; the largest replicated one is {split.largest_unsplit}"
        parts.append(f"{axis} splits {split.arrays} of {total} parameters ({details})")
    return ", ".join(parts) or None


def sharding_of_array(array: jax.ShapeDtypeStruct) -> NamedSharding:
    """Returns the sharding of an abstract array that the layout has placed on a mesh."""
    return cast(NamedSharding, array.sharding)
