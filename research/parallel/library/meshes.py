"""The mesh of `research.shard`: built from a user's sizes, and entered from any context."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from functools import partial

import jax
import numpy as np
from jax.extend.core import jaxpr_as_fun
from jax.sharding import AbstractMesh, AxisType, Mesh, NamedSharding, use_abstract_mesh

from research.base import Tree
from research.errors import UserError
from research.hosts.group.consistency import first_difference
from research.hosts.group.processes import count
from research.hosts.system.jax_internals import is_tracing
from research.parallel.compiling.checked_programs import is_traced
from research.parallel.compiling.phases import phase
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.library.losses.explicit_axes import call_with_explicit_axes
from research.parallel.library.losses.trees import EVERYWHERE, hide_static, restore_static
from research.parallel.library.losses.user_loss import user_constraints
from research.parallel.library.whole_steps.creation import created
from research.parallel.spmd.mesh import AXES, MeshConfig, describe
from research.parallel.weight_rules.axis_names import USUAL_NAMES
from research.parallel.weight_rules.own_meshes import mesh_outside_of_traces


def as_mesh(mesh: Mapping[str, int] | Mesh, devices: Sequence[jax.Device] | None = None) -> Mesh:
    """Returns a mesh with all our axes. That of a user keeps the order of its devices, unless it
    gets other `devices`."""
    given = mesh.shape if isinstance(mesh, Mesh) else mesh
    if not isinstance(given, Mapping):
        raise UserError(
            f'mesh={mesh!r} does not name its axes: write it as {{"fsdp": 2, "stage": 2}}, or '
            "leave it out to let Reigen choose"
        )
    sizes = {USUAL_NAMES.get(name, name): size for name, size in given.items()}
    unknown = sizes.keys() - AXES
    has_synonyms = len(sizes) < len(given)
    if unknown or has_synonyms:
        raise UserError(
            f"mesh has the axes {', '.join(map(str, given))}: name each one of "
            f"{', '.join(AXES)} at most once, and no others"
        )
    if isinstance(mesh, Mesh) and devices is None:
        return with_axes(Mesh(mesh.devices, tuple(sizes)), AXES)
    return MeshConfig(**{"data": 1} | sizes).build(devices)


def with_axes(mesh: Mesh, names: Iterable[str]) -> Mesh:
    """Returns an automatic `mesh`, with an axis of one device for each of the missing `names`."""
    added = [name for name in names if name not in mesh.axis_names]
    devices = mesh.devices.reshape(*mesh.devices.shape, *[1] * len(added))
    return Mesh(devices, (*mesh.axis_names, *added), axis_types=(AxisType.Auto,) * devices.ndim)


def moved(tree: Tree, source: Mesh, target: Mesh) -> Tree:
    """Returns `tree` with its arrays on `target` in the place of `source`. The two meshes differ
    only in axes of one device, so no data moves."""

    def move(leaf: Tree) -> Tree:
        sharding = None if is_traced(leaf) else getattr(leaf, "sharding", None)
        if not isinstance(sharding, NamedSharding) or sharding.mesh != source:
            return leaf
        return jax.device_put(leaf, sharding.update(mesh=target))

    return tree if source == target else jax.tree.map(move, tree)


def create_on(
    mesh: Mesh,
    annotated_names: Sequence[str],
    function: Callable[..., Tree],
    arguments: tuple[Tree, ...],
    hide: Callable[[Tree], Tree],
    shardings_of: Callable[[Tree], Tree],
) -> Tree:
    """Returns `function(*arguments)` on a `mesh`, where each device computes only its own shards.

    NNX creates an annotated variable only on a mesh that has the `annotated_names`.
    """

    def as_written(*arguments: Tree) -> Tree:
        with user_constraints():
            return hide(function(*restore_static(arguments)))

    def create(*arguments: Tree) -> Tree:
        return call_with_explicit_axes(as_written, arguments, names=[])

    arguments = hide_static(arguments, EVERYWHERE)  # any number may be a size
    named = with_axes(mesh, annotated_names)
    arguments = moved(arguments, mesh, named)
    with phase("initializing"), mesh_context(named):
        program, shapes = make_jaxpr(create, return_shape=True)(*arguments)
        shardings = [each.update(mesh=named) for each in jax.tree.leaves(shardings_of(shapes))]
        specs = [sharding.spec for sharding in shardings]
        leaves = jax.tree.leaves(arguments)
        if is_tracing():  # a loop over replicas reads the shardings from constraints
            arrays = jax.jit(jaxpr_as_fun(program), out_shardings=shardings)(*leaves)
            arrays = jax.lax.with_sharding_constraint(arrays, specs)
        else:
            arrays = created(program, leaves, shardings)
        result = jax.tree.unflatten(jax.tree.structure(shapes), arrays)
    return restore_static(moved(result, named, mesh))


def mesh_context(mesh: Mesh) -> AbstractContextManager[object]:
    """Returns a context with this `mesh`, also inside a transformation of JAX."""
    try:
        return jax.set_mesh(mesh)
    except ValueError:  # JAX has no public way to ask whether it is tracing
        return use_abstract_mesh(mesh.abstract_mesh)


def clash_with_context(mesh: Mesh) -> str | None:
    """Returns a message if JAX cannot compute with arrays on `mesh` under the caller's mesh.

    Automatic axes may have any names, as long as they have the same devices in the same order.
    """
    outer = jax.sharding.get_abstract_mesh()
    if outer.empty or outer.manual_axes:  # `mesh_of_step` checks a loop over replicas
        return None
    concrete = mesh_outside_of_traces()
    if outer.explicit_axes:
        cause = "explicit axes"
    elif outer.size != mesh.size:
        cause = f"{outer.size} devices instead of {mesh.size}"
    elif concrete and not concrete.empty and [*concrete.devices.flat] != [*mesh.devices.flat]:
        cause = "other devices, or another order of them"
    else:
        return None
    return (
        f"your `jax.set_mesh` has {cause}, so JAX cannot compute with the results of `shard` "
        "there: leave that call out, or use `jax.set_mesh(sharded.mesh)`"
    )


class LocalArguments:
    """Refuses local arrays that differ between the processes. JAX takes these for copies of one
    array, so each device would read its rows from another batch."""

    def __init__(self, mesh: Mesh):
        processes = {device.process_index for device in mesh.devices.flat}
        self._has_all_processes = len(processes) == count() > 1
        self._calls = 0

    @property
    def is_due(self) -> bool:
        """Whether the next call is compared: 1, 2, 4 and so on, since all processes wait for it."""
        return self._has_all_processes and (self._calls + 1).bit_count() == 1

    def skip(self) -> None:
        """Counts a call that was not due."""
        self._calls += 1

    def check(self, arguments: tuple[Tree, ...], named: dict[str, Tree]) -> None:
        """Counts a call outside of any trace, and compares it if it is due."""
        is_due = self.is_due
        self._calls += 1
        if not is_due:
            return
        local = {
            f"argument {name}{jax.tree_util.keystr(path)}": leaf
            for name, argument in (*enumerate(arguments), *named.items())
            for path, leaf in jax.tree.leaves_with_path(argument)
            if _is_local_batch(leaf)
        }
        if difference := first_difference(local):
            raise UserError(
                f"{difference}, but the step takes it for one array, and would drop the rows of "
                "other devices: give all processes the same seed, or join their rows with "
                "`jax.make_array_from_process_local_data`, under a sharding that splits the rows"
            )


def _is_local_batch(leaf: Tree) -> bool:
    if isinstance(leaf, jax.Array):
        is_key = jax.dtypes.issubdtype(leaf.dtype, jax.dtypes.prng_key)
        return leaf.is_fully_addressable and not is_key
    return isinstance(leaf, np.ndarray)


def mesh_of_step(mesh: Mesh) -> AbstractMesh:
    """Returns the mesh on which a loss that was planned for `mesh` runs in this context.

    Inside a loop over replicas, that is the loop's mesh, whose axis `replica` is manual. Anywhere
    else, `replica` splits the batch as `data` does, as for an evaluation of the replicas' mean.
    """
    outer = jax.sharding.get_abstract_mesh()
    if "replica" not in outer.manual_axes:
        return mesh.abstract_mesh
    if {**outer.shape, "replica": 1} != {**mesh.shape, "replica": 1}:
        raise UserError(
            f"the replicas have the mesh {describe(outer)}, but the loss was sharded for "
            f"{describe(mesh)}: use `research.value_and_grad` in the step instead"
        )
    return outer


def onto_devices(arguments: Tree, mesh: Mesh) -> Tree:
    """Returns the `arguments` of a call, which tell a user's own `jit` the devices of `mesh`.

    Our constraints name only axes. JAX takes the devices from the context or from an argument, and
    without either it compiles the whole program for one device.
    """
    tracers = [leaf for leaf in jax.tree.leaves(arguments) if is_traced(leaf)]
    has_context = not jax.sharding.get_abstract_mesh().empty
    if not tracers or has_context or mesh.size == 1:
        return arguments
    if any(jax.typeof(leaf).sharding.mesh.size == mesh.size for leaf in tracers):
        return arguments  # the user's mesh may have the devices in another order
    return on_mesh(arguments, mesh)


def on_mesh(tree: Tree, mesh: Mesh) -> Tree:
    """Returns the traced arrays of `tree` on `mesh`, with shardings that XLA chooses."""
    return jax.tree.map(lambda x: _on_devices(x, mesh) if is_traced(x) else x, tree)


@partial(jax.jit, static_argnums=1)
def _on_devices(array: jax.Array, mesh: Mesh) -> jax.Array:
    unconstrained = jax.P(*[jax.P.UNCONSTRAINED] * array.ndim)
    return jax.lax.with_sharding_constraint(array, NamedSharding(mesh, unconstrained))
