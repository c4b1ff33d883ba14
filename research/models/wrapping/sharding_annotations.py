"""Turns Flax's sharding annotations and the rules of a config into the layout's names.

Flax stores the names of `nnx.with_partitioning`, and of Linen's `with_partitioning` and
`with_logical_partitioning`, in the metadata `out_sharding`. They become the metadata `axes`, which
`parallel.spmd.layout` reads. Flax itself then never applies them: it does not know our mesh.

`parallel.weight_rules.axis_names` resolves the names, with `--sharding.axes` as its table. An
unknown name leaves its dimension whole, as in Linen, with a warning.

`translating_constraints` applies the sharding constraints that a user's module has written for a
mesh of its own, only while the module is being called.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import Any

import jax
from flax import nnx

from research.base import Tree
from research.errors import UserError, place_of_error
from research.hosts.group.log import warn_of_cost
from research.models.model import CALL
from research.models.stacks.blocks import Path
from research.models.wrapping.code_words import words_in
from research.models.wrapping.explicit_sharding import (
    call_on_own_mesh,
    changed_variables,
)
from research.models.wrapping.own_collectives import (
    axes_to_hide,
    named_axes,
    unbound_axis,
    with_axes,
)
from research.parallel.library.losses.explicit_axes import without_explicit_axes
from research.parallel.spmd.layout import LAYOUT, Axes, Name, path_text, rule_of
from research.parallel.spmd.mesh import AXES
from research.parallel.weight_rules.axis_names import (
    CONVENTIONS,
    OWN,
    Translation,
    annotation_in,
    check_names,
    for_all_dimensions,
    name_parts,
    resolve,
    resolve_axes,
    translated_constraints,
    with_logical_rules,
)
from research.parallel.weight_rules.own_meshes import names_in, needs_mesh
from research.parallel.weight_rules.sharding_rules import (
    ShardingConfig,
    Weight,
    match_rules,
    too_many_names,
)

FLAX_METADATA = ("out_sharding", "sharding_rules", "mesh", "linen_meta_type", "rules")


def stated_axes(module: nnx.Module) -> dict[str, Name]:
    """Returns the `--sharding.axes` with which `module` was built."""
    return dict(vars(module).get("to_nnx__axes", ()))


def annotate(
    module: Any,
    sharding: ShardingConfig,
    containers: Sequence[Path],
    constrained: Callable[[Any], set[str]],
    stored_path: Callable[[Path], Path],
) -> None:
    """Gives the variables of `module` the layout's names for all annotations and rules.

    `containers` are the paths of its stacked blocks. `constrained(module)` returns the names in the
    constraints of its activations. A rule also matches the `stored_path` of a parameter. Raises
    UserError for a rule that does not fit.
    """
    table = sharding.parsed_axes()
    for name, mesh_axes in table.items():
        check_names((mesh_axes,), {}, f"--sharding.axes {name}")
    variables = [*_variables(module)]
    weights = {
        path: Weight(_paths_for_rules(path, stored_path(path), containers), variable.shape)
        for path, variable, _ in variables
        if isinstance(variable, nnx.Param)
    }
    rules = match_rules(sharding.parsed_rules(), [*weights.values()], table)
    rule_at = dict(zip(weights, rules, strict=True))
    used_names: set[str] = set()
    for path, variable, parent in variables:
        names, own_rules = _take_annotation(path, variable, parent)
        if rule := rule_at.get(path):
            names = _fit(rule.names, path, variable, parent, rule.source)
        if names is None and any(
            part in table for part in name_parts(variable.get_metadata("axes", ()))
        ):
            names = variable.get_metadata("axes")
        if names is not None:
            used_names.update(name_parts(names))
            axes, unknown = resolve_axes(names, own_rules | table)
            variable.set_metadata(axes=axes, stated=True, unknown_axes=unknown)
    if table:  # a wrapper of Linen takes attributes with other names for variables
        module.to_nnx__axes = tuple(table.items())
    if not used_names.issuperset(table):
        used_names |= constrained(module)
    for name in table:
        if name not in used_names:
            raise UserError(
                f"--sharding.axes {name} is no name of a dimension: use one of "
                f"{', '.join(sorted(used_names)) or '(the model has none)'}, or --sharding.rules"
            )


def _paths_for_rules(path: Path, stored: Path, containers: Sequence[Path]) -> list[str]:
    """Returns the paths that a rule may match for a parameter, which the state has at `stored`."""
    paths = [path, stored]
    for container in containers:
        if container and stored[: len(container)] == container:
            # `blocks.*.kernel` also describes the stacked `blocks.kernel`.
            paths.append((*container, "*", *stored[len(container) :]))
    return [*map(path_text, paths)]


def _variables(module: nnx.Module) -> Iterator[tuple[Path, nnx.Variable, Any]]:
    nodes = dict(nnx.iter_graph(module))
    for path, node in nodes.items():
        if isinstance(node, nnx.Variable):
            yield path, node, nodes.get(path[:-1])


def _take_annotation(
    path: Path, variable: nnx.Variable, parent: Any
) -> tuple[Axes | None, dict[str, Name]]:
    """Removes Flax's annotation from `variable`. Returns its names, and Flax's rules for them."""
    metadata = variable.get_metadata()
    annotation = annotation_in(metadata)
    if annotation is None:
        return None, {}
    for key in FLAX_METADATA:
        if key in metadata:
            variable.del_metadata(key)
    return _fit(annotation.names, path, variable, parent, "its annotation"), annotation.rules


def _fit(names: Axes, path: Path, variable: nnx.Variable, parent: Any, source: str) -> Axes:
    """Returns a name for each dimension of one layer's `variable`."""
    shape = variable.shape[variable.get_metadata("stacked", 0) :]
    if len(names) == len(variable.shape) > len(shape):
        names = names[-len(shape) :] if shape else ()
    if len(names) > len(shape):
        raise too_many_names(path_text(path), shape, names, source)
    linear_array = path[-1] if isinstance(parent, nnx.Linear) else None
    return for_all_dimensions(names, len(shape), linear_array)


# Constraints of activations -----------------------------------------------------------------------


def translating_constraints(table: Mapping[str, Name]) -> AbstractContextManager[None]:
    """Translates the constraints in this context. `table` is `--sharding.axes`."""
    return translated_constraints(Translation(table, _warn_of_unknown, _note_names))


def _warn_of_unknown(name: str) -> None:
    warn_of_cost(
        f"the name {name} in a sharding constraint leads to no mesh axis: give it one with "
        f"--sharding.axes, such as {name}=tensor or {name}=None"
    )


def call_sharded(function: Callable[..., Tree], module: nnx.Module, *arguments: Tree) -> Tree:
    """Returns `function(module, *arguments)`. If it needs other axes, it runs on its own mesh,
    which only the arrays of `module` and of the `arguments` can enter."""
    parts: Any = nnx.split(module)
    graph, state = parts[0], jax.tree.map(lambda leaf: leaf, parts[1])
    if OWN in jax.sharding.get_abstract_mesh().axis_names:
        return function(module, *arguments)

    def on_own_mesh(names: list[str], is_explicit: bool) -> Tree:
        axes_of = partial(mesh_axes_of, module)
        return call_on_own_mesh(
            function, module, (graph, state), arguments, names, axes_of, is_explicit
        )

    def on_a_copy(state: nnx.State, arguments: tuple[Tree, ...]) -> Tree:
        copy = nnx.merge(graph, state, copy=True)
        result = function(copy, *arguments)
        nnx.pop(copy, nnx.Intermediate)
        return result, changed_variables(nnx.state(copy), state)

    def keeping_changes(result: Tree, changed: nnx.State) -> Tree:
        nnx.update(module, state, changed)  # a failed attempt may have changed others
        return result

    def with_collectives(names: Sequence[str]) -> Tree:
        call = partial(on_a_copy, state, arguments)
        return keeping_changes(*with_axes(call, names, partial(_note_axis, module)))

    try:
        if not (names := _asked_names(module)):
            hidden = axes_to_hide(module)
            try:
                return with_collectives(hidden) if hidden else function(module, *arguments)
            except Exception as error:
                if not needs_mesh(error):
                    if hidden or not unbound_axis(error):
                        raise
                    return with_collectives(())
        return on_own_mesh(names, is_explicit=False)
    except Exception as error:
        if "should match the mesh" in str(error):
            raise UserError(
                "the model passes a mesh of its own to shard_map, but a run makes the mesh: leave "
                "out `mesh=`, or keep that mesh in an attribute of the module"
            ).at(place_of_error(error)) from error
        if (found := names_in(error)) is None or jax.sharding.get_abstract_mesh().explicit_axes:
            raise
    names = [*dict.fromkeys(found + names)]
    if "shard_map" in words_in(module):  # it would repeat its work on axes of size 1
        return on_own_mesh(names, is_explicit=True)
    results = without_explicit_axes(on_a_copy, (state, arguments), names)
    _note_names(names)
    return keeping_changes(*results)


def _note_axis(module: nnx.Module, name: str, error: BaseException) -> None:
    _note_names([name])
    named_axes(module)[name] = place_of_error(error)


def check_collectives(module: nnx.Module, names: frozenset[str]) -> None:
    """Raises UserError if a collective has one of these `names`, and that means no mesh axis."""
    known = {*with_logical_rules(stated_axes(module)), *CONVENTIONS, *AXES, *LAYOUT}
    for name, place in named_axes(module).items():
        if name in names - known:
            raise UserError(
                f"a collective of the model names the axis `{name}`, which is unknown: say which "
                f"mesh axis it means, as in --sharding.axes {name}=tensor"
            ).at(place)


def _asked_names(module: nnx.Module) -> list[str]:
    """Returns the names for which a module may search the current mesh, without any error."""
    words = words_in(module)
    names = ("model", "tp", "mp", "dp", "ep", *stated_axes(module))
    return [name for name in names if {repr(name), "get_abstract_mesh"} <= words]


def mesh_axes_of(module: nnx.Module, name: str) -> tuple[str, ...]:
    """Returns the axes of our mesh that `module` means by `name`."""
    _note_names([name])
    table = with_logical_rules(stated_axes(module))
    return rule_of(resolve(name, table, [])).mesh_axes


@contextmanager
def collecting_names() -> Iterator[set[str]]:
    """Yields a set that receives the names in all constraints of this context."""
    with CALL.changed(axis_names=(names := set[str]())):
        yield names


def _note_names(names: Iterable[str]) -> None:
    if (seen := CALL.now.axis_names) is not None:
        seen.update(names)
