"""Runs a module that is written for a mesh of its own, inside our automatic mesh.

Such a module passes `out_sharding=P("fsdp", "tp")` to its layers, calls `reshard`, or has sharded
initializers. JAX refuses that on our mesh, and its error has the module's names. The module is
then built on a mesh that has these names, and called as a step's loss is: see `explicit_axes.py`.

A module that calls `shard_map` needs the true sizes of its axes, so it also runs on its own mesh:
the same devices, along axes with its names. These are explicit only if the module needs that. No
function of JAX is replaced.

A name takes the place of one of our axes, so the activations are split as the module states. It
gets an axis of size 1 instead where that is impossible: for a single example, under `vmap`, in a
pipeline, or if our axis is manual. XLA then derives the sharding from the parameters and the batch.
The results are the same.

XLA also chooses the sharding of the batch dimension if the module leaves out an earlier axis, such
as `data` before `fsdp`. If JAX refuses the module's sharding, XLA chooses, and the run warns.
"""

import copy
import dataclasses
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import jax
import numpy as np
from flax import nnx
from jax.sharding import AbstractMesh, Mesh
from jax.sharding import PartitionSpec as P

from research.base import Tree
from research.errors import UserError, in_one_line
from research.hosts.group.log import warn_of_cost
from research.models.wrapping.effects import layers_of
from research.parallel.spmd.fsdp import are_whole
from research.parallel.spmd.layout import LAYOUT, rule_of
from research.parallel.spmd.side_by_side import is_side_by_side
from research.parallel.weight_rules.axis_names import OWN
from research.parallel.weight_rules.own_meshes import (
    OwnAxes,
    entered,
    mesh_outside_of_traces,
    moved_to,
    with_names,
)


def give_mesh(module: nnx.Module) -> None:
    """On a module's own mesh, puts that into the attributes and configs that hold another one."""
    mesh = jax.sharding.get_abstract_mesh()

    def replaced(value: Any) -> Any:
        if isinstance(value, Mesh | AbstractMesh):
            return mesh
        if not dataclasses.is_dataclass(value) or isinstance(value, type | nnx.Pytree):
            return value
        old = {name: x for name, x in getattr(value, "__dict__", {}).items() if name != "parent"}
        if changes := {name: new for name, x in old.items() if (new := replaced(x)) is not x}:
            value = copy.copy(value)
            value.__dict__.update(changes)
        return value

    if OWN in mesh.axis_names:
        for layer in layers_of(module):
            vars(layer).update({name: replaced(value) for name, value in vars(layer).items()})


# Building -----------------------------------------------------------------------------------------


def build_on_own_mesh(
    build: Callable[[nnx.Rngs], nnx.Module], rngs: nnx.Rngs, ours: AbstractMesh, names: list[str]
) -> nnx.Module:
    """Returns `build(rngs)`. The sharding of an initial value becomes its variable's annotation."""

    def attempt(is_typed: bool, names: list[str]) -> nnx.Module:
        with (
            entered(ours, dict.fromkeys(names)) as back,
            jax.remove_size_one_mesh_axis_from_type(not is_typed),
        ):
            module = build(moved_to(None, rngs))
        for _, node in nnx.iter_graph(module):
            value = node.get_raw_value() if isinstance(node, nnx.Variable) else None
            spec = tuple(jax.typeof(value).sharding.spec) if isinstance(value, jax.Array) else ()
            if any(spec) and node.get_metadata("out_sharding", None) is None:
                node.set_metadata(out_sharding=spec)
        nnx.update(module, back(nnx.state(module)))
        return module

    try:
        return with_names(partial(attempt, True), names)
    except UserError:
        raise
    except Exception:  # Linen's initialization has inputs that are not split as the module expects
        return with_names(partial(attempt, False), names)


# Calling ------------------------------------------------------------------------------------------


def call_on_own_mesh(
    function: Callable[..., Tree],
    module: nnx.Module,
    parts: tuple[Any, nnx.State],
    arguments: tuple[Tree, ...],
    names: list[str],
    axes_of: Callable[[str], tuple[str, ...]],
    is_explicit: bool = True,
) -> Tree:
    """Returns `function(module, *arguments)`, and keeps its changes of the variables.

    `parts` are the graph and the state of `module` before the call. The first array of `arguments`
    has a row for each example. `axes_of(name)` returns our mesh axes for one of the `names`.
    """
    ours, (graph, state) = jax.sharding.get_abstract_mesh(), parts
    rows = next((np.shape(leaf)[:1] for leaf in jax.tree.leaves(arguments)), ())

    def places(names: list[str]) -> OwnAxes:
        return _places({name: axes_of(name) for name in names}, ours, rows, is_explicit)

    def attempt(axes: OwnAxes) -> Tree:
        if not is_explicit and (name := next((a for a in ours.manual_axes if a in axes), None)):
            raise UserError(
                f"a shard_map of the model names `{name}`, which this algorithm has split already: "
                f"give that axis another name in the model, with --sharding.axes NAME={name}"
            )
        own = {axis: name for name, axis in axes.items() if axis is not None and is_explicit}
        by_rows = P(tuple(own[a] for a in LAYOUT["batch"].mesh_axes if a in own) or None)
        with (
            entered(ours, axes, is_explicit) as back,
            jax.remove_size_one_mesh_axis_from_type(is_explicit),
        ):
            inside = nnx.map_state(lambda _, v: moved_to(None, v, _spec(v, own)), state)
            before = dict(jax.tree.leaves_with_path(inside))
            give_mesh(moved := nnx.merge(graph, inside))
            result = function(
                moved,
                *jax.tree.map(
                    lambda x: moved_to(None, x, by_rows if np.shape(x)[:1] == rows != () else None),
                    arguments,
                ),
            )
        original = dict(jax.tree.leaves_with_path(state))
        nnx.pop(moved, nnx.Intermediate)
        after = jax.tree.map_with_path(
            lambda path, leaf: original[path] if leaf is before.get(path) else back(leaf),
            nnx.state(moved),
        )
        nnx.update(module, changed_variables(after, nnx.state(module)))
        return back(result)

    try:
        return with_names(lambda names: attempt(places(names)), names)
    except Exception as error:
        if isinstance(error, UserError) or not any(places(names).values()):
            raise
        reason = in_one_line(error)
    result = with_names(lambda names: attempt(dict.fromkeys(names)), names)
    warn_of_cost(
        "XLA chooses the sharding of the model's activations, with the same results, because "
        f"JAX refuses the model's own choice on this mesh: {reason}"
    )
    return result


def changed_variables(after: nnx.State, before: nnx.State) -> nnx.State:
    """Returns the variables that have other arrays than `before`."""

    def arrays(variable: Tree) -> list[int]:
        return [*map(id, jax.tree.leaves(variable))]

    old = dict(nnx.to_flat_state(before))
    new = {path: v for path, v in nnx.to_flat_state(after) if arrays(v) != arrays(old.get(path))}
    return nnx.from_flat_state(new)


def _places(
    wanted: Mapping[str, tuple[str, ...]],
    ours: AbstractMesh,
    rows: tuple[int, ...],
    is_explicit: bool,
) -> OwnAxes:
    """Returns for each name the first of its `wanted` axes whose place it can take."""
    places: dict[str, str | None] = dict.fromkeys(wanted)
    is_staged = is_explicit and ours.shape.get("stage", 1) > 1  # stages send values of one type
    if not rows or is_staged or is_side_by_side() or mesh_outside_of_traces() is not None:
        return places
    splits_batch, parts = True, 1
    for axis in (axis for axis in ours.auto_axes if ours.shape[axis] > 1):
        name = next((n for n, axes in wanted.items() if axis in axes and not places[n]), None)
        if axis in LAYOUT["batch"].mesh_axes:
            # XLA splits by explicit axes first. After an automatic one, it would repeat work.
            parts *= ours.shape[axis]
            splits_batch = (
                (splits_batch or not is_explicit) and name is not None and rows[0] % parts == 0
            )
            name = name if splits_batch else None
        if name is not None:
            places[name] = axis
    return places


def _spec(variable: Any, own: Mapping[str, str]) -> P:
    """Returns the sharding of a variable in the module's `own` names for our axes."""
    names = variable.get_metadata("axes", ()) if isinstance(variable, nnx.Variable) else ()
    gathered = rule_of("embed").mesh_axes if are_whole() else ()
    free = {axis: name for axis, name in own.items() if axis not in gathered}
    entries = [
        tuple(free.pop(axis) for axis in rule_of(name).mesh_axes if axis in free) or None
        for name in names
    ]
    return P(*[None] * (variable.ndim - len(entries)), *entries) if any(entries) else P()
