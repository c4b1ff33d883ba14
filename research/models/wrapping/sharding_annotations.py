"""Turns Flax's sharding annotations and the rules of a config into the layout's names.

Flax stores the names of `nnx.with_partitioning`, and of Linen's `with_partitioning` and
`with_logical_partitioning`, in the metadata `out_sharding`. They become the metadata `axes`, which
`research.parallel.layout` reads. Flax itself then never applies them: it does not know our mesh.

A name means the first of these that has it: `--sharding.axes`, Flax's own logical rules, the layout
and the mesh, `CONVENTIONS`. Any other name leaves its dimension whole, as in Linen, with a warning.

`translating_constraints` applies the sharding constraints that a user's module has written for a
mesh of its own. `jax.lax.with_sharding_constraint` and Linen's `with_logical_constraint` then
accept the names that annotations of parameters accept. `data` and `batch` stand for all axes that
split the batch. XLA decides about a dimension with any other name. A `Hook` takes the place of
these two functions, only while the module is being called.
"""

import difflib
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import jax
from flax import linen, nnx
from flax.core.spmd import get_logical_axis_rules
from jax.sharding import AbstractMesh, PartitionSpec

from research.base import Tree
from research.errors import UserError, place_of_error
from research.hosts.group.log import warn_once
from research.models.model import CALL
from research.models.stacks.blocks import Path
from research.models.wrapping.code_words import words_in
from research.models.wrapping.explicit_sharding import (
    OWN,
    call_on_own_mesh,
    changed_variables,
    names_in,
    needs_mesh,
)
from research.models.wrapping.own_collectives import (
    axes_to_hide,
    named_axes,
    unbound_axis,
    with_axes,
)
from research.parallel.hooks import CONSTRAINT, Hook
from research.parallel.layout import LAYOUT, Axes, Name, partition_spec, path_text, rule_of
from research.parallel.mesh import AXES
from research.parallel.sharding_rules import ShardingConfig, matches

CONVENTIONS: dict[str, Name] = {
    "model": "tensor",  # Flax's guides name their mesh ("data", "model") or ("batch", "model")
    "batch": "data",
    "tp": "tensor",
    "mp": "tensor",
    "dp": "data",
    "ep": "expert",
    "fsdp": "embed",  # the layout's name for it, under which `Blocks` gathers a parameter
    "stage": None,  # only `Blocks` are split into stages
    "layers": None,
}
PARAMETER_AXES = tuple(
    name for name in dict.fromkeys([*AXES, *LAYOUT]) if name not in ("replica", "group", "sequence")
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
    table, rules = sharding.parsed_axes(), sharding.parsed_rules()
    for name, mesh_axes in table.items():
        _check_names((mesh_axes,), f"--sharding.axes {name}", {})
    used_rules: set[str] = set()
    used_names: set[str] = set()
    paths = []
    for path, variable, parent in _variables(module):
        names, own_rules = _take_annotation(path, variable, parent)
        if isinstance(variable, nnx.Param):
            paths.append(path_text(path))
            # `blocks.*.kernel` also describes the stacked `blocks.kernel`.
            own = stored_path(path)
            listed = [(*c, "*", *own[len(c) :]) for c in containers if c and own[: len(c)] == c]
            for pattern, axes in rules:
                if any(matches(pattern, path_text(form)) for form in (path, own, *listed)):
                    _check_names(axes, f"--sharding.rules {pattern}", table)
                    names = _fit(axes, path, variable, parent, f"--sharding.rules {pattern}")
                    used_rules.add(pattern)
                    break
        if names is None and any(
            part in table for part in name_parts(variable.get_metadata("axes", ()))
        ):
            names = variable.get_metadata("axes")
        if names is not None:
            used_names.update(name_parts(names))
            unknown: list[str] = []
            axes = tuple(resolve(name, own_rules | table, unknown) for name in names)
            variable.set_metadata(axes=axes, stated=True, unknown_axes=tuple(unknown))
    for pattern, _ in rules:
        if pattern not in used_rules:
            raise UserError(_matches_nothing(pattern, paths))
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
    annotation = metadata.get("out_sharding")
    if annotation is None:
        return None, {}
    for key in FLAX_METADATA:
        if key in metadata:
            variable.del_metadata(key)
    names = getattr(annotation, "spec", annotation)
    names = (names,) if isinstance(names, str) else tuple(names)
    pairs = (*(metadata.get("sharding_rules") or ()), *get_logical_axis_rules())
    return _fit(names, path, variable, parent, "its annotation"), dict(reversed(pairs))


def _fit(names: Axes, path: Path, variable: nnx.Variable, parent: Any, source: str) -> Axes:
    """Returns a name for each dimension of one layer's `variable`.

    As in a `PartitionSpec`, missing names are the last ones. An exception are the leading
    dimensions that `nnx.vmap` has added to a linear layer.
    """
    shape = variable.shape[variable.get_metadata("stacked", 0) :]
    if len(names) == len(variable.shape) > len(shape):
        names = names[-len(shape) :] if shape else ()
    if len(names) > len(shape):
        raise UserError(
            f"the parameter {path_text(path)} {list(shape)} has {len(shape)} dimensions, but "
            f"{source} names {len(names)}: give it one axis or None for each dimension"
        )
    missing = (None,) * (len(shape) - len(names))
    own_rank = {"kernel": 2, "bias": 1}.get(path[-1]) if isinstance(parent, nnx.Linear) else None
    return (*missing, *names) if len(names) == own_rank else (*names, *missing)


def resolve(name: Any, table: dict[str, Name], unknown: list[str]) -> Name:
    """Returns the layout's name or the mesh axes for `name`. Adds to the `unknown` names."""
    if isinstance(name, tuple | list):
        parts = name_parts(tuple(resolve(part, table, unknown) for part in name))
        return parts[0] if len(parts) == 1 else parts or None
    if not isinstance(name, str):  # None, or PartitionSpec.UNCONSTRAINED
        return None
    if name in table:
        return resolve(table[name], {}, unknown)
    if name in CONVENTIONS:
        return CONVENTIONS[name]
    if name in PARAMETER_AXES:
        return name
    unknown.append(name)
    return None


def name_parts(names: Axes) -> tuple[str, ...]:
    """Returns the single names in the `names` of some dimensions."""
    groups = (name if isinstance(name, tuple | list) else (name,) for name in names)
    return tuple(part for group in groups for part in group if isinstance(part, str))


def _check_names(names: Axes, option: str, table: dict[str, Name]) -> None:
    for name in name_parts(names):
        if name not in (*PARAMETER_AXES, *CONVENTIONS, *table):
            raise UserError(
                f"{option} names `{name}`, which cannot split a parameter: use None or one of "
                f"{', '.join(PARAMETER_AXES)}"
            )


def _matches_nothing(pattern: str, paths: list[str]) -> str:
    if taken := next((path for path in paths if matches(pattern, path)), None):
        return (
            f"--sharding.rules {pattern} has no effect, because an earlier rule takes {taken}: "
            "move it before that rule, or remove it"
        )
    nearest = difflib.get_close_matches(pattern, paths, n=3, cutoff=0)
    return (
        f"--sharding.rules {pattern} matches no parameter: use the end of a path such as "
        f"{', '.join(nearest)}"
    )


# Constraints of activations -----------------------------------------------------------------------


OF_ACTIVATIONS = {"data": "batch", "context": "sequence"}
SEQUENCE = ("sequence", "seq", "length")

_OF_LINEN = Hook(linen.with_logical_constraint)


@contextmanager
def translating_constraints(table: Mapping[str, Name]) -> Iterator[None]:
    """Translates the constraints in this context. `table` is `--sharding.axes`."""

    def constrained(
        x: Any, shardings: Any = None, rules: Any = None, *_: Any, **options: Any
    ) -> Any:
        # Linen constrains a parameter that it reads, also before `DenseGeneral` has reshaped it.
        if sys._getframe(2).f_code.co_name == "unbox":
            return x
        names = dict(reversed(rules or get_logical_axis_rules())) | dict(table)

        def of_part(spec: Any, part: Any) -> Any:
            return part if spec is None else jax.tree.map(partial(_constrain, spec, names), part)

        specs = options.get("logical_axis_resources", shardings)
        return jax.tree.map(of_part, specs, x, is_leaf=_is_spec)

    with CONSTRAINT.replaced(constrained), _OF_LINEN.replaced(constrained):
        yield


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

    def on_a_copy() -> Tree:
        result = function(copy := nnx.merge(graph, state, copy=True), *arguments)
        nnx.pop(copy, nnx.Intermediate)
        return result, changed_variables(nnx.state(copy), state)

    def with_collectives(names: Sequence[str]) -> Tree:
        result, changed = with_axes(on_a_copy, names, partial(_note_axis, module))
        nnx.update(module, state, changed)
        return result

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
    return on_own_mesh([*dict.fromkeys(found + names)], is_explicit=True)


def _note_axis(module: nnx.Module, name: str, error: BaseException) -> None:
    _note_names([name])
    named_axes(module)[name] = place_of_error(error)


def check_collectives(module: nnx.Module, names: frozenset[str]) -> None:
    """Raises UserError if a collective has one of these `names`, and that means no mesh axis."""
    known = {*stated_axes(module), *dict(get_logical_axis_rules()), *CONVENTIONS, *AXES, *LAYOUT}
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
    table = dict(reversed(get_logical_axis_rules())) | stated_axes(module)
    return rule_of(resolve(name, table, [])).mesh_axes


@contextmanager
def collecting_names() -> Iterator[set[str]]:
    """Yields a set that receives the names in all constraints of this context."""
    with CALL.changed(axis_names=(names := set[str]())):
        yield names


def _note_names(names: Iterable[str]) -> None:
    if (seen := CALL.now.axis_names) is not None:
        seen.update(names)


def _is_spec(node: Any) -> bool:
    """Returns whether `node` has a name for each dimension, rather than a spec for each array."""
    if not isinstance(node, tuple):
        return node is None or isinstance(node, PartitionSpec)
    return any(isinstance(part, str) for part in node) or not jax.tree.leaves(node)


def _constrain(spec: Any, table: dict[str, Name], array: Any) -> Any:
    names = getattr(spec, "spec", spec)
    if not isinstance(names, PartitionSpec | tuple):  # a single device, or a memory layout
        return array
    names, shape = tuple(names), jax.numpy.shape(array)
    if len(names) > len(shape):
        raise UserError(
            f"the model's sharding constraint {names} names {len(names)} dimensions, but its array "
            f"{list(shape)} has {len(shape)}: give it one axis or None for each dimension"
        )
    _note_names(name_parts(names))
    mesh = jax.sharding.get_abstract_mesh()
    if mesh.empty or mesh.size == 1 or mesh.explicit_axes:
        return array
    table = {**dict.fromkeys(SEQUENCE, "context"), **table}
    axes: list[Name] = []
    free = []
    for name in (*names, *[None] * (len(shape) - len(names))):
        unknown: list[str] = []
        parts = name_parts((resolve(name, table, unknown),))
        axes.append(tuple(OF_ACTIVATIONS.get(part, part) for part in parts) or None)
        free.append(name is PartitionSpec.UNCONSTRAINED or (bool(unknown) and not parts))
        for each in unknown if mesh.shape["tensor"] > 1 else ():
            warn_once(
                f"the name {each} in a sharding constraint leads to no mesh axis: give it one with "
                f"--sharding.axes, such as {each}=tensor or {each}=None"
            )
    own = dict(zip(AXES, mesh.axis_names, strict=False)) if OWN in mesh.axis_names else {}
    if own:  # it has the module's names in the places of ours
        mesh = AbstractMesh(mesh.axis_sizes[: len(AXES)], AXES, mesh.axis_types[: len(AXES)])
    split = tuple(partition_spec(tuple(axes), shape, mesh, strict=False))
    entries = zip(jax.tree.map(lambda axis: own.get(axis, axis), split), free, strict=True)
    ours = PartitionSpec(*(PartitionSpec.UNCONSTRAINED if f else entry for entry, f in entries))
    return CONSTRAINT.original(array, ours)
