"""Resolves the names of axes that a user's model states in annotations and sharding constraints.

Runs and `research.shard` both use this file. It reads Flax's objects by their attributes, and looks
for Flax itself only among the modules that the user has imported.

A name means the first of these that has it: the front end's table, Flax's logical rules,
`CONVENTIONS`, the layout and the mesh. In a constraint, `data` and `batch` stand for all axes that
split the batch, and XLA decides about a dimension with an unknown name.
"""

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from typing import Any, NamedTuple

import jax
from jax.sharding import AbstractMesh, PartitionSpec, Sharding

from research.base import Tree
from research.errors import UserError
from research.parallel.spmd.layout import LAYOUT, Axes, Name, partition_spec
from research.parallel.spmd.mesh import AXES
from research.parallel.weight_rules.hooks import CONSTRAINT, Hook

USUAL_NAMES = {
    "model": "tensor",  # Flax's guides name their mesh ("data", "model") or ("batch", "model")
    "batch": "data",
    "tp": "tensor",
    "mp": "tensor",
    "dp": "data",
    "ep": "expert",
    "pipeline": "stage",
    "pp": "stage",
}
"""Our mesh axes by the names that other people give them."""
STAGE_NAMES: dict[str, Name] = {name: None for name, axis in USUAL_NAMES.items() if axis == "stage"}
"""The table of `research.shard`, whose mesh may have these names. A run has `--sharding.axes`."""
CONVENTIONS: dict[str, Name] = {
    **{name: axis for name, axis in USUAL_NAMES.items() if axis != "stage"},
    "fsdp": "embed",  # the layout's name for it, under which `Blocks` gathers a parameter
    "stage": None,  # only repeated blocks are split into stages
    "layers": None,
}
PARAMETER_AXES = tuple(
    name for name in dict.fromkeys([*AXES, *LAYOUT]) if name not in ("replica", "group", "sequence")
)
OWN = "own"
"""An axis of size 1, which marks the own mesh of a module."""

LogicalRules = Sequence[tuple[str, Name]]
"""Flax's pairs of a logical name and its mesh axes. The first pair with a name counts."""


def resolve(name: Name, table: Mapping[str, Name], unknown: list[str]) -> Name:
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


class Resolved(NamedTuple):
    """The layout's names for the dimensions of a weight."""

    axes: Axes
    unknown: tuple[str, ...]
    """The user's names that lead to no mesh axis. Their dimensions are None in `axes`."""


def resolve_axes(names: Axes, table: Mapping[str, Name]) -> Resolved:
    """Resolves the name of each dimension."""
    unknown: list[str] = []
    axes = tuple(resolve(name, table, unknown) for name in names)
    return Resolved(axes, tuple(unknown))


def check_names(names: Axes, table: Mapping[str, Name], source: str) -> None:
    """Raises UserError unless all `names` can split a parameter. `source` is their setting."""
    if unknown := resolve_axes(names, table).unknown:
        raise UserError(
            f"{source} names `{unknown[0]}`, which cannot split a parameter: use None or one of "
            f"{', '.join(PARAMETER_AXES)}"
        )


def name_parts(names: Axes) -> tuple[str, ...]:
    """Returns the single names in the `names` of some dimensions."""
    groups = (name if isinstance(name, tuple | list) else (name,) for name in names)
    return tuple(part for group in groups for part in group if isinstance(part, str))


def with_logical_rules(
    table: Mapping[str, Name], rules: LogicalRules | None = None
) -> dict[str, Name]:
    """Returns a front end's `table`, completed by Flax's `rules` (None: those of this context)."""
    return dict(reversed(rules or _current_logical_rules())) | dict(table)


def _current_logical_rules() -> LogicalRules:
    spmd = sys.modules.get("flax.core.spmd")
    return spmd.get_logical_axis_rules() if spmd else ()


# Annotations of parameters ------------------------------------------------------------------------


class Annotation(NamedTuple):
    """The sharding that Flax stores with a variable."""

    names: Axes
    rules: dict[str, Name]
    """The logical rules of the variable, and those of the current context."""


def annotation_in(metadata: Mapping[str, Any]) -> Annotation | None:
    """Returns the annotation in the `metadata` of an NNX variable, if there is one."""
    stated = metadata.get("out_sharding")
    if stated is None:
        return None
    names = getattr(stated, "spec", stated)
    if isinstance(names, str):
        names = (names,)
    if not isinstance(names, PartitionSpec | tuple | list):  # a single device, or a memory layout
        return None
    pairs = (*(metadata.get("sharding_rules") or ()), *_current_logical_rules())
    return Annotation(tuple(names), dict(reversed(pairs)))


def annotations_of(tree: Tree) -> list[Annotation | None]:
    """Returns the annotation of each leaf of `tree`, from the box of Linen or NNX around it."""
    annotations = []
    for node in jax.tree.leaves(tree, is_leaf=lambda node: bool(_metadata_of(node))):
        metadata = _metadata_of(node)
        annotation = annotation_in(metadata) or _of_our_layers(metadata)
        annotations += [annotation] * len(jax.tree.leaves(node))
    return annotations


def _of_our_layers(metadata: Mapping[str, Any]) -> Annotation | None:
    """Returns the `axes` that `research.layers` give the array of one layer, also in a stack."""
    if "axes" not in metadata:
        return None
    of_layers = (None,) * metadata.get("stacked", 0)
    return Annotation((*of_layers, *metadata["axes"]), rules={})


def _metadata_of(node: Tree) -> Mapping[str, Any]:
    # A variable of NNX forwards unknown attributes to its array, so this asks the class.
    if hasattr(type(node), "get_raw_value"):
        return node.get_metadata()
    if not hasattr(type(node), "unbox"):
        return {}
    if hasattr(node, "names"):
        return {"out_sharding": node.names, "sharding_rules": getattr(node, "rules", None)}
    return getattr(node, "metadata", {})  # a variable of NNX inside a module of Linen


def for_all_dimensions(names: Axes, ndim: int, linear_array: object = None) -> Axes:
    """Returns `names` with None for the other dimensions of an array.

    As in a `PartitionSpec`, missing names are the last ones. An exception are the leading
    dimensions that `nnx.vmap` has added to a `linear_array`: the `kernel` or `bias` of a linear
    layer.
    """
    missing = (None,) * (ndim - len(names))
    if (linear_array, len(names)) in (("kernel", 2), ("bias", 1)):
        return (*missing, *names)
    return (*names, *missing)


# Constraints of activations -----------------------------------------------------------------------

OF_ACTIVATIONS = {"data": "batch", "context": "sequence", "embed": "fsdp"}
"""In an activation, `fsdp` never takes `context` along, which has to split the tokens there."""
SEQUENCE = ("sequence", "seq", "length")
APPLY_ANNOTATIONS = ("unbox", "_apply_sharding")
"""The functions in which Linen and NNX constrain a parameter to its annotation."""


class Translation(NamedTuple):
    """The settings that a front end adds to the translation of constraints."""

    table: Mapping[str, Name]
    on_unknown: Callable[[str], None]
    """Gets each name that leads to no mesh axis, if the mesh has an axis `tensor`."""
    on_names: Callable[[tuple[str, ...]], None] = lambda names: None
    """Gets the names of each constraint."""


@contextmanager
def translated_constraints(translation: Translation) -> Iterator[None]:
    """Applies the constraints that a model has written for a mesh of its own to the current mesh.

    These are `jax.lax.with_sharding_constraint` and Linen's `with_logical_constraint`.
    """

    def constrained(
        x: Tree,
        shardings: Tree = None,
        rules: LogicalRules | None = None,
        *_: object,
        **options: Tree,
    ) -> Tree:
        # Parameters are placed already, also over `fsdp`. Besides, Linen constrains the kernel of
        # a `DenseGeneral` before it has its shape.
        if sys._getframe(2).f_code.co_name in APPLY_ANNOTATIONS:
            return x
        table = with_logical_rules(translation.table, rules)

        def of_part(spec: Tree, part: Tree) -> Tree:
            if spec is None:
                return part
            return jax.tree.map(partial(_constrain, spec, translation._replace(table=table)), part)

        specs = options.get("logical_axis_resources", shardings)
        return jax.tree.map(of_part, specs, x, is_leaf=_is_spec)

    with ExitStack() as hooks:
        hooks.enter_context(CONSTRAINT.replaced(constrained))
        if "flax.linen" in sys.modules:
            hooks.enter_context(_linen_constraint().replaced(constrained))
        yield


@cache
def _linen_constraint() -> Hook:
    return Hook(sys.modules["flax.linen"].with_logical_constraint)


def _is_spec(node: Tree) -> bool:
    """Returns whether `node` has a name for each dimension, rather than a spec for each array."""
    if not isinstance(node, tuple):
        return node is None or isinstance(node, PartitionSpec)
    return any(isinstance(part, str) for part in node) or not jax.tree.leaves(node)


def _constrain(
    spec: Sharding | PartitionSpec | Axes, translation: Translation, array: jax.Array
) -> jax.Array:
    stated = getattr(spec, "spec", spec)
    if not isinstance(stated, PartitionSpec | tuple):  # a single device, or a memory layout
        return array
    names = tuple(stated)
    shape = jax.numpy.shape(array)
    if len(names) > len(shape):
        raise UserError(
            f"the model's sharding constraint {names} names {len(names)} dimensions, but its array "
            f"{list(shape)} has {len(shape)}: give it one axis or None for each dimension"
        )
    translation.on_names(name_parts(names))
    mesh = jax.sharding.get_abstract_mesh()
    if mesh.empty or mesh.size == 1 or mesh.explicit_axes:
        return array
    axes = []
    is_unconstrained = []
    table = {**dict.fromkeys(SEQUENCE, "context"), **translation.table}
    for name in for_all_dimensions(names, len(shape)):
        unknown: list[str] = []
        parts = name_parts((resolve(name, table, unknown),))
        axes.append(tuple(OF_ACTIVATIONS.get(part, part) for part in parts) or None)
        is_unknown = bool(unknown) and not parts
        is_unconstrained.append(name is PartitionSpec.UNCONSTRAINED or is_unknown)
        if mesh.shape["tensor"] > 1:
            for unknown_name in unknown:
                translation.on_unknown(unknown_name)
    entries = [
        PartitionSpec.UNCONSTRAINED if is_left_to_xla else entry
        for entry, is_left_to_xla in zip(
            _mesh_axes_for(tuple(axes), shape, mesh), is_unconstrained, strict=True
        )
    ]
    return CONSTRAINT.original(array, PartitionSpec(*entries))


def _mesh_axes_for(axes: Axes, shape: Sequence[int], mesh: AbstractMesh) -> Axes:
    """Returns the axes of `mesh` that split each dimension, also if it is a module's own mesh."""
    if OWN not in mesh.axis_names:
        return tuple(partition_spec(axes, shape, mesh, strict=False))
    # A module's mesh begins with our axes, under the module's names. The layout needs our names.
    ours = AbstractMesh(mesh.axis_sizes[: len(AXES)], AXES, mesh.axis_types[: len(AXES)])
    module_names = dict(zip(AXES, mesh.axis_names, strict=False))
    entries = tuple(partition_spec(axes, shape, ours, strict=False))
    return jax.tree.map(lambda axis: module_names.get(axis, axis), entries)
