"""Chooses the sharding of each weight of a user's loss, whether it is trained or frozen.

A weight gets the first rule that matches its path, or else its annotation. `expert` and `tensor`
are derived for each tree in which neither names them. `fsdp` then takes a free dimension.
"""

import math
from functools import cached_property

import jax
from jax.extend.core import Var
from jax.sharding import NamedSharding

from research.errors import UserError
from research.hosts.group.log import warn_of_cost
from research.parallel.layer_stacks.find import outer_layers
from research.parallel.layer_stacks.paths import Path
from research.parallel.library.losses.user_loss import warn_of_unknown_name
from research.parallel.library.placing.blocks import FoundBlocks
from research.parallel.library.placing.frozen_weights import Leaf, Weights
from research.parallel.library.settings import Settings
from research.parallel.spmd.layout import (
    Annotated,
    Axes,
    Name,
    array_shardings,
    axes_of_spec,
    over_stages,
    rule_of,
    sharding_over_context,
)
from research.parallel.weight_rules.axis_names import STAGE_NAMES, for_all_dimensions, resolve_axes
from research.parallel.weight_rules.derived_rules import (
    Unplaced,
    Use,
    as_rules,
    unnamed_axes,
    uses_of_inputs,
    with_derived_axes,
)
from research.parallel.weight_rules.sharding_rules import Weight, match_rules


class Placement:
    """The weights of a traced loss, and the settings that decide their shardings."""

    def __init__(self, weights: Weights, blocks: FoundBlocks, settings: Settings):
        self._weights = [*weights.trained, *weights.frozen]
        self.trained = weights.trained
        self.frozen = weights.frozen
        self.jaxpr = weights.jaxpr
        self.blocks = blocks
        self.mesh = settings.mesh
        self._settings = settings
        self.derived: dict[str, Axes] = {}
        """The rules for the parameters that repeat what `shardings` has derived, if anything."""

    def shardings(self) -> list[NamedSharding]:
        """Returns the shardings of the trained weights, and then those of the frozen ones.

        Raises UserError for a rule that fits nothing, and for a mesh axis that splits nothing.
        """
        with sharding_over_context(self._settings.shard_over_context):
            return self._shardings()

    def _shardings(self) -> list[NamedSharding]:
        ruled = self._axes_by_rules()
        axes = [
            self._annotated_axes(number) if names is None else names
            for number, names in enumerate(ruled)
        ]
        if (completed := self._with_derived_axes(axes)) != axes:
            pairs = zip(self.trained, completed, strict=False)
            self.derived = as_rules({leaf.name: names or () for leaf, names in pairs})
        axes = completed
        for number, leaf in enumerate(self._weights):
            # A rule for a parameter is an order. Annotations are written for some other mesh.
            is_wish = leaf.annotation is not None and ruled[number] is None
            if (names := axes[number]) and (is_wish or number >= len(self.trained)):
                axes[number] = self._possible_axes(leaf, names)
        shardings: dict[int, NamedSharding] = {}
        for numbers in self._trees():
            shardings |= self._shardings_of_tree(numbers, axes)
        return [shardings[number] for number in range(len(axes))]

    def _trees(self) -> list[list[int]]:
        """Returns the numbers of the weights in each argument of the loss."""
        trees: dict[int, list[int]] = {}
        for number, leaf in enumerate(self._weights):
            trees.setdefault(leaf.argument, []).append(number)
        return [*trees.values()]

    def _axes_by_rules(self) -> list[Axes | None]:
        """Returns the axes of the first rule that matches each weight."""
        weights = [
            Weight([leaf.name], leaf.shape, may_skip=number >= len(self.trained))
            for number, leaf in enumerate(self._weights)
        ]
        rules = match_rules(self._settings.rules, weights, STAGE_NAMES)
        return [rule and self._ruled_axes(number, rule.names) for number, rule in enumerate(rules)]

    def _ruled_axes(self, number: int, names: Axes) -> Axes:
        """Returns the layout's names for a rule, which describes the array of a single layer."""
        leaf = self._weights[number]
        ndim = len(leaf.shape)
        if len(names) < ndim and number in self._stacks:
            ndim -= 1
        names = for_all_dimensions(names, ndim, linear_array=leaf.name.rpartition(".")[2])
        return resolve_axes((None,) * (len(leaf.shape) - ndim) + names, STAGE_NAMES).axes

    def _annotated_axes(self, number: int) -> Axes | None:
        """Returns the layout's names for the annotation of a weight, if it has one."""
        leaf = self._weights[number]
        if leaf.annotation is None:
            return None
        names = leaf.annotation.names
        if len(names) > len(leaf.shape):
            warn_of_cost(
                f"the annotation {names} of {leaf.name} {[*leaf.shape]} has too many names, and is "
                "left out: give it one axis or None for each dimension"
            )
            return None
        is_stack = len(names) < len(leaf.shape) and number in self._stacks
        linear_array = leaf.name.rpartition(".")[2] if is_stack else None
        names = for_all_dimensions(names, len(leaf.shape), linear_array)
        axes, unknown = resolve_axes(names, STAGE_NAMES | leaf.annotation.rules)
        for name in unknown if self.mesh.shape["tensor"] > 1 else ():
            warn_of_unknown_name(name)
        return axes

    @cached_property
    def _stacks(self) -> set[int]:
        """The weights whose first dimension counts layers."""
        paths = [leaf.path for leaf in self._weights]
        lists = [*self.blocks.stacked, *outer_layers(paths, self.jaxpr, has_flat_names=False)]
        return {number for layers in lists if layers.is_stacked for number in layers.leaves}

    @cached_property
    def _uses(self) -> dict[Var, Use]:
        return uses_of_inputs(
            self.jaxpr, self.mesh, self._settings.zero, self._settings.microbatches
        )

    def _with_derived_axes(self, axes: list[Axes | None]) -> list[Axes | None]:
        weights = [
            Unplaced(leaf.name, leaf.shape, stated, leaf.argument, number >= len(self.trained))
            for number, (leaf, stated) in enumerate(zip(self._weights, axes, strict=True))
        ]
        axes = with_derived_axes(self.jaxpr, weights, self.mesh)
        if "expert" in unnamed_axes(axes, self.mesh):
            raise UserError(
                f"`expert` = {self.mesh.shape['expert']} finds no mixture of experts: multiply "
                "by weights [experts, inputs, outputs] with `ragged_dot` or `einsum`, give "
                "`rules`, or use `fsdp`"
            )
        return axes

    def _possible_axes(self, leaf: Leaf, axes: Axes) -> Axes:
        """Returns `axes` without the mesh axes that cannot split their dimension, and warns."""
        possible: list[Name] = []
        gathered = {*rule_of("embed").mesh_axes}
        for name, size in zip(axes, leaf.shape[len(leaf.shape) - len(axes) :], strict=True):
            wanted = [axis for axis in rule_of(name).mesh_axes if self.mesh.shape[axis] > 1]
            kept: list[str] = []
            for axis in wanted:
                if size % math.prod(self.mesh.shape[each] for each in (*kept, axis)):
                    fix = f"make the size {size} divide over {' × '.join(wanted)}"
                elif (
                    axis in gathered and self._settings.zero < 3 and not gathered.issuperset(wanted)
                ):
                    fix = f"give `{axis}` a dimension of its own, or use zero=3"
                else:
                    kept.append(axis)
                    continue
                if name != "key_value_heads":  # they may be fewer than the devices
                    warn_of_cost(f"`{axis}` does not split {leaf.name} {[*leaf.shape]}: {fix}")
            possible.append(name if kept == wanted else tuple(kept) or None)
        return tuple(possible)

    def _shardings_of_tree(
        self, numbers: list[int], axes: list[Axes | None]
    ) -> dict[int, NamedSharding]:
        """Returns the shardings of the weights of one argument, with `fsdp` and `stage`.

        One `jit` cannot take an array that lies on only some devices. So every stage stores a part
        of each layer in a list, and a step exchanges them.
        """
        weights = self._weights
        lists = self.blocks.stacked
        columns = [column for layers in lists for column in layers.columns]
        in_first_layer = {number: column[0] for column in columns for number in column}
        listed = {number for layers in lists if not layers.is_stacked for number in layers.leaves}
        arrays: dict[Path, Annotated] = {}
        as_one_layer: dict[Path, Annotated] = {}
        for number in numbers:
            leaf = weights[number]
            names = axes[in_first_layer.get(number, number)]
            shape = (1, *leaf.shape) if number in listed else leaf.shape  # a stack of one layer
            if number in in_first_layer:
                # The first dimension belongs to `stage`.
                names = names and names[max(len(names) + 1 - len(shape), 0) :]
                metadata = {"stacked": 1}
            else:
                metadata = {"staged": False}
            path = leaf.path or ("parameters",)
            stated = {"axes": names, "stated": names is not None}
            use = self._uses[self.jaxpr.invars[number]]
            arrays[path] = shape, {**stated, **use._asdict(), **metadata}
            as_one_layer[path] = arrays[path]
            if number in in_first_layer:
                as_one_layer[path] = (1, *shape[1:]), arrays[path][1]
        found = array_shardings(arrays, self.mesh, split_unnamed=True)
        if self.blocks.layers is None and self.mesh.shape["stage"] > 1:
            found = {path: over_stages(found[path], shape) for path, (shape, _) in arrays.items()}
        elif self._settings.chunks > self._settings.stages:
            # A stage then computes other rows of a stack than a contiguous part. To send them, XLA
            # would gather the whole stack. It exchanges parts of each layer without that.
            for path, sharding in array_shardings(as_one_layer, self.mesh, True).items():
                if "stage" in axes_of_spec(sharding.spec):
                    found[path] = sharding
        return {
            number: sharding.update(spec=jax.P(*sharding.spec[1:]))
            if number in listed
            else sharding
            for number, sharding in zip(numbers, found.values(), strict=True)
        }
