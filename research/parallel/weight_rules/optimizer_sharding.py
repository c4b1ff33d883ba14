"""Sharding of an optimizer's state: like the parameters, or as whole matrices at their owners.

Optimizers keep trees like the parameters inside their states, and some keep only a part of such a
tree: Muon, learning rates by group, frozen parameters. So an array belongs to the parameter whose
path ends the path of the array.

Other optimizers, such as Muon, SOAP and Shampoo, need whole matrices. The owner of a matrix stores
such state.

The layout splits a stack of matrices [layers, m, n] along m and n. Before such an optimizer
computes, devices exchange parts, until each one owns the whole matrices of some layers:

    [layers, m/f, n/t]  →  [layers/f, m, n/t]  →  [layers/(f·t), m, n]

Each arrow is an all-to-all over one mesh axis, here `fsdp` of size f and `tensor` of size t. The
updates take the same way back. With B bytes of a parameter, a device sends B (n-1)/n in each
direction, for each axis of size n. No work is repeated.

If the number of layers does not divide over an axis, all devices along it gather the matrices
instead, and send B (n-1). They repeat the work, and send nothing back. Devices that hold copies of
a parameter, along `data`, repeat the work too.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import NamedTuple

import jax
from jax.sharding import AbstractMesh, Mesh, NamedSharding, PartitionSpec, use_abstract_mesh

from research.base import Tree
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.layer_stacks.paths import NO_LISTS, Path, StackedLists, ends_of, keys_of
from research.parallel.spmd.layout import abstract, axes_of_dimension, sharding_of_array

AT_OWNERS = "at_owners"
"""The field of a state that lies at the owners, and the scope of the work that is done there."""


class Move(NamedTuple):
    """One step of a parameter on its way to the owners of its matrices."""

    axis: str  # mesh axis over which devices communicate
    is_gather: bool  # an all-gather; otherwise an all-to-all
    before: PartitionSpec
    after: PartitionSpec


def moves_to_owners(
    spec: PartitionSpec, shape: Sequence[int], matrix: Sequence[int], mesh: Mapping[str, int]
) -> list[Move]:
    """Returns the moves of a parameter with this `spec` and `shape`.

    `matrix` are the dimensions that have to be whole. `mesh` has the size of each mesh axis.
    """
    entries = (*spec, *[None] * len(shape))[: len(shape)]
    axes_of = [list(axes_of_dimension(entry)) for entry in entries]  # by dimension, as of now
    moves: list[Move] = []

    def move(axis: str, source: int, target: int | None) -> None:
        """Lets `axis` split the dimension `target` (None: no dimension) instead of `source`."""
        before = _spec(axes_of)
        axes_of[source].remove(axis)
        if target is not None:
            axes_of[target].append(axis)
        moves.append(Move(axis, is_gather=target is None, before=before, after=_spec(axes_of)))

    def dimensions_by_axis() -> dict[str, int]:
        """Returns the mesh axes that still split a matrix, with the dimension that each splits."""
        return {axis: dimension for dimension in matrix for axis in axes_of[dimension]}

    # All-to-alls send less than all-gathers, so the largest axes get the first choice of layers.
    stacked = [dimension for dimension in range(len(shape)) if dimension not in matrix]
    sources = dimensions_by_axis()
    for axis in sorted(sources, key=lambda axis: -mesh[axis]):
        for target in stacked:
            parts = math.prod(mesh[other] for other in axes_of[target])
            if shape[target] % (parts * mesh[axis]) == 0:
                move(axis, sources[axis], target)
                break
    # The last gather is the largest. The last axes of a mesh have the fastest connections.
    sources = dimensions_by_axis()
    for axis in sorted(sources, key=list(mesh).index):
        move(axis, sources[axis], None)
    return moves


def to_owners(array: jax.Array, moves: Sequence[Move]) -> jax.Array:
    """Returns `array` after its `moves`."""
    for move in moves:
        array = jax.lax.with_sharding_constraint(array, move.before)
        array = jax.lax.with_sharding_constraint(array, move.after)
    return array


def from_owners(array: jax.Array, moves: Sequence[Move]) -> jax.Array:
    """Inverts `to_owners`."""
    back = [move._replace(before=move.after, after=move.before) for move in reversed(moves)]
    return to_owners(array, back)


def _spec(split: list[list[str]]) -> PartitionSpec:
    return PartitionSpec(*(axes[0] if len(axes) == 1 else tuple(axes) or None for axes in split))


def spec_at_owners(shape: Sequence[int], parameter: jax.ShapeDtypeStruct) -> PartitionSpec | None:
    """Returns how the owners of the matrices of a parameter split their arrays [..., a, b] of this
    `shape`. None if the first dimensions are not those of the parameter."""
    stacked = len(shape) - 2
    if tuple(shape[:stacked]) != parameter.shape[:stacked]:
        return None
    sharding = sharding_of_array(parameter)
    matrix = range(stacked, len(parameter.shape))
    moves = moves_to_owners(sharding.spec, parameter.shape, matrix, sharding.mesh.shape)
    spec = moves[-1].after if moves else sharding.spec
    return PartitionSpec(*spec[:stacked])


class Transfer(NamedTuple):
    """The moves of one parameter in a step."""

    parameter: jax.ShapeDtypeStruct
    moves: list[Move]
    is_return: bool


class _Layout(NamedTuple):
    parameters: dict[Path, jax.ShapeDtypeStruct]
    transfers: list[Transfer]
    lists: StackedLists


_layout: ContextVar[_Layout | None] = ContextVar("layout", default=None)


@contextmanager
def parameter_layout(parameters: Tree, lists: StackedLists = NO_LISTS) -> Iterator[list[Transfer]]:
    """Lets the functions below know the shardings of `parameters`, a tree of abstract arrays.

    Yields the list of all transfers, which these functions extend while JAX traces them.
    """
    outer = _layout.get()
    transfers = outer.transfers if outer else []
    by_path = dict(jax.tree_util.tree_leaves_with_path(parameters))
    token = _layout.set(_Layout(by_path, transfers, lists))
    try:
        yield transfers
    finally:
        _layout.reset(token)


def lists_in_use() -> StackedLists:
    """Returns the lists that the parameters of `parameter_layout` stack."""
    return layout.lists if (layout := _layout.get()) else NO_LISTS


def with_layer_shardings(state: Tree) -> Tree:
    """Returns `state`, in which the arrays of single layers are split like their stack. Every
    pipeline stage has a part of each one."""
    mesh = jax.sharding.get_abstract_mesh()
    layout = _layout.get()
    if layout is None or mesh.empty or not layout.parameters:
        return state
    lists = layout.lists
    stacks = {keys_of(path): parameter for path, parameter in layout.parameters.items()}

    def placed(path: Path, array: jax.Array) -> jax.Array:
        layer_path = next((end for end in ends_of(keys_of(path)) if end in lists.owners), None)
        if layer_path is None:
            return array
        stack_path = lists.owners[layer_path]
        layer = lists.stacks[stack_path].layer((), stacks[stack_path])
        spec = _spec_of_remaining(array.shape, layer)
        return array if spec is None else jax.lax.with_sharding_constraint(array, spec)

    return jax.tree.map_with_path(placed, state)


def parameter_paths() -> list[Path]:
    """Returns the paths of all parameters of `parameter_layout`. An optimizer may get only some."""
    layout = _layout.get()
    return [*layout.parameters] if layout else []


def gather_matrices(path: Path, array: jax.Array, matrix: Sequence[int]) -> jax.Array:
    """Returns an `array` like the parameter at `path`, at the owners of its matrices.

    `matrix` are the dimensions that have to be whole. Outside of `parameter_layout`, the array is
    unchanged, and XLA decides about communication.
    """
    return to_owners(array, _moves(path, array, matrix, is_return=False))


def scatter_matrices(path: Path, array: jax.Array, matrix: Sequence[int]) -> jax.Array:
    """Returns the result of the owners, split like the parameter at `path`: the inverse of
    `gather_matrices`."""
    return from_owners(array, _moves(path, array, matrix, is_return=True))


def _moves(path: Path, array: jax.Array, matrix: Sequence[int], is_return: bool) -> list[Move]:
    mesh = jax.sharding.get_abstract_mesh()
    layout = _layout.get()
    if layout is None or mesh.empty or path not in layout.parameters:
        return []
    parameter = layout.parameters[path]
    if parameter.shape != array.shape:  # a server has several models
        return []
    assert parameter.sharding is not None
    moves = moves_to_owners(parameter.sharding.spec, parameter.shape, matrix, mesh.shape)
    layout.transfers.append(Transfer(parameter, moves, is_return))
    return moves


def placed_state(init: Callable[[Tree], Tree], parameters: Tree, mesh: Mesh) -> Tree:
    """Returns the shapes and shardings of `init(parameters)`, for abstract `parameters`.

    An array that `init` has constrained keeps that sharding. The others get `state_shardings`.
    """
    shapes = jax.tree.map(lambda w: jax.ShapeDtypeStruct(w.shape, w.dtype), parameters)
    # A mesh can only replace one of its own size, or none.
    with use_abstract_mesh(AbstractMesh((), ())), use_abstract_mesh(mesh.abstract_mesh):
        traced, state = make_jaxpr(lambda tree: init(tree), return_shape=True)(shapes)
    stated = {
        id(equation.outvars[0]): NamedSharding(mesh, equation.params["sharding"].spec)
        for equation in traced.eqns
        if equation.primitive.name == "sharding_constraint"
        and PartitionSpec.UNCONSTRAINED not in equation.params["sharding"].spec
    }
    replicated = NamedSharding(mesh, PartitionSpec())
    derived, structure = jax.tree.flatten(state_shardings(state, parameters, replicated))
    shardings = [
        stated.get(id(result), default)
        for result, default in zip(traced.jaxpr.outvars, derived, strict=False)
    ]
    return abstract(state, jax.tree.unflatten(structure, shardings))


def state_shardings(state: Tree, parameters: Tree, otherwise: NamedSharding) -> Tree:
    """Returns the sharding of every array in `state`, given abstract `parameters` with shardings.

    An array is split like its parameter. If it lacks some of the parameter's dimensions, like the
    means of Adafactor over rows and columns, the others are split as in the parameter. Further
    dimensions before or after them, like those of a history, stay whole. An array without a
    parameter, or with other sizes, gets the sharding `otherwise`. An array [..., a, b] in a field
    `at_owners` is stored where its parameter has whole matrices.
    """
    by_path = dict(jax.tree_util.tree_leaves_with_path(parameters))

    def sharding_of(path: Path, leaf: jax.ShapeDtypeStruct) -> NamedSharding:
        parameter = next((by_path[end] for end in ends_of(path) if end in by_path), None)
        if parameter is None:
            return otherwise
        if any(getattr(key, "name", None) == AT_OWNERS for key in path):
            spec = spec_at_owners(leaf.shape, parameter)
        else:
            spec = _spec_of_remaining(leaf.shape, parameter)
        return otherwise if spec is None else NamedSharding(otherwise.mesh, spec)

    return jax.tree_util.tree_map_with_path(sharding_of, state)


def _spec_of_remaining(
    shape: tuple[int, ...], parameter: jax.ShapeDtypeStruct
) -> PartitionSpec | None:
    """Returns how an array is split that has the dimensions `shape` of `parameter`, in order. None
    if it has others."""
    sharding = sharding_of_array(parameter)
    spec = tuple(sharding.spec)
    # An array may add dimensions, as a history does. The state of a single layer has them after
    # the up to two dimensions that stack layers.
    for num_stacked in range(3):
        for num_added in reversed(range(len(shape) - len(parameter.shape) + 1)):
            rest = shape[num_stacked + num_added : len(parameter.shape) + num_added]
            if shape[:num_stacked] + rest == parameter.shape:
                return PartitionSpec(*spec[:num_stacked], *[None] * num_added, *spec[num_stacked:])
    # Or it lacks dimensions, as a mean over rows does. Each size takes the next equal one.
    entries = []
    dimensions = iter(enumerate(parameter.shape))
    for size in shape:
        index = next((index for index, other in dimensions if other == size), None)
        if index is None:
            return None
        entries.append(spec[index] if index < len(spec) else None)
    return PartitionSpec(*entries)
