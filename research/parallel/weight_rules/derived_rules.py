"""Derives rules of tensor and expert parallelism from the traced program of a model.

    h = gelu(x @ up)      # [batch, hidden]    ->    up:   (None, "tensor")
    y = h @ down          # [batch, width]           down: ("tensor", None)

Dimensions that must be split together form a *group* (see `dimension_groups.py`). Splitting a group
divides the work of its matmuls, and sends the values of the operations that sum over it or need it
whole. Groups are chosen by their work for each value sent, and no array is split twice.

For a transformer, this gives the rules of Shoeybi et al. 2019, *Megatron-LM*, arXiv:1909.08053.

The experts of a mixture are a group too. It has the first dimension of `ragged_dot`'s weights, the
only batch dimension of a matmul with weights, or the last dimension of a one-hot choice.
"""

import glob
import math
import re
from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from statistics import median_low
from typing import NamedTuple

from jax.extend.core import Jaxpr, JaxprEqn, Var
from jax.sharding import Mesh

from research.base.plain_text import listed
from research.base.spelling import setting
from research.errors import UserError
from research.parallel.dimensions.known_splits import has_unknown_window
from research.parallel.dimensions.rules import shape
from research.parallel.jaxprs.bodies import bodies_of
from research.parallel.jaxprs.primitives import WITH_BODIES
from research.parallel.jaxprs.rewriting import Atom
from research.parallel.spmd import layout
from research.parallel.spmd.layout import Axes, Name
from research.parallel.spmd.tables import batch_shares, lookups_in, sends_rows
from research.parallel.weight_rules.axis_names import name_parts
from research.parallel.weight_rules.dimension_groups import DimensionGroups
from research.parallel.weight_rules.sharding_rules import matches

WORTHWHILE = 32
"""Multiplications for each value sent from which a group is split. In a model that is too small for
that, groups are split if they come near the best one."""
WORTHWHILE_IF_WIDE = 256
"""Limit to which `WORTHWHILE` rises with the median group. Thin layers then stay whole."""
_LAYER_NUMBER = re.compile(r"(?<=[._])\d+(?=\.)")


class Unplaced(NamedTuple):
    """A weight with the axes that its rule or its annotation states."""

    name: str
    shape: Sequence[int]
    axes: Axes | None
    tree: int = 0
    """The number of its model. A teacher has its own annotations, or none."""
    is_frozen: bool = False


def unnamed_axes(stated: Iterable[Axes | None], mesh: Mesh) -> set[str]:
    """Returns those of `expert` and `tensor` that the mesh has, and no `stated` name leads to."""
    names = name_parts(tuple(name for axes in stated for name in axes or ()))
    named = layout.rule_of(names).mesh_axes
    return {axis for axis in ("expert", "tensor") if mesh.shape[axis] > 1 and axis not in named}


def with_derived_axes(jaxpr: Jaxpr, weights: Sequence[Unplaced], mesh: Mesh) -> list[Axes | None]:
    """Returns the axes of the `weights`, with `expert` and `tensor` in each tree that lacks them.

    They are the first inputs of `jaxpr`, and frozen ones come last. Raises UserError if `tensor`
    would split nothing.
    """
    unnamed = {
        tree: unnamed_axes((weight.axes for weight in weights if weight.tree == tree), mesh)
        for tree in {weight.tree for weight in weights}
    }
    wanted = set[str]().union(*unnamed.values())
    dimensions: dict[str, list[int | None]] = {}
    if "expert" in wanted:
        dimensions["expert"] = expert_dimensions(jaxpr, len(weights))
    if "tensor" in wanted:
        taken = dimensions.get("expert", [])
        dimensions["tensor"] = _tensor_dimensions(jaxpr, weights, mesh.shape["tensor"], taken)

    axes = [weight.axes for weight in weights]
    for axis, of_weights in dimensions.items():
        for number, (weight, dimension) in enumerate(zip(weights, of_weights, strict=False)):
            if axis in unnamed[weight.tree]:
                axes[number] = with_axis(axis, axes[number], len(weight.shape), dimension)
    if "tensor" in wanted and "tensor" in unnamed_axes(axes, mesh):
        raise _nothing_to_split(jaxpr, weights, mesh.shape["tensor"])
    return axes


def _tensor_dimensions(
    jaxpr: Jaxpr, weights: Sequence[Unplaced], devices: int, taken: Sequence[int | None]
) -> list[int | None]:
    """A frozen matrix can tie all dimensions, and so can `z = z @ w` in a `while`. If nothing is
    split, further attempts leave them out, so that XLA handles them."""
    num_trained = sum(not weight.is_frozen for weight in weights)
    for followed in (WITH_BODIES, {*WITH_BODIES} - {"while"}):
        for count in dict.fromkeys([len(weights), num_trained]):
            split = split_dimensions(jaxpr, count, devices, taken, followed)
            if {*split} != {None}:
                return split
    return split


class Use(NamedTuple):
    """The program's use of a weight, which tells the dimension that `fsdp` may split."""

    window: tuple[int, ...]
    """The dimensions that must stay whole, counted from the end."""
    sends_rows: bool
    """Whether it is a table whose looked-up rows travel, so that no device gathers it."""


def uses_of_inputs(jaxpr: Jaxpr, mesh: Mesh, zero: int, microbatches: float) -> dict[Var, Use]:
    """Returns the use of each input, if so many `microbatches` divide the program's examples."""
    whole = whole_dimensions(jaxpr, mesh.size)
    # Stages 1 and 2 of ZeRO gather all weights.
    lookups = lookups_in(jaxpr, batch_shares(mesh) * microbatches) if zero == 3 else {}
    tables = {table for table in lookups if sends_rows(shape(table), lookups[table], mesh)}
    return {each: Use(tuple(sorted(whole[each])), each in tables) for each in jaxpr.invars}


def whole_dimensions(jaxpr: Jaxpr, devices: int) -> dict[Var, set[int]]:
    """Returns the dimensions of each input that `devices` should not split, counted from the end.

    These are the windows of kernels, and the dimensions that lead to `DimensionGroups.image_rows`.
    """
    whole = _window_dimensions(jaxpr)
    if has_unknown_window(jaxpr, devices):
        groups = DimensionGroups(jaxpr, len(jaxpr.invars), devices)
        rows = groups.of_all(groups.image_rows)
        for variable, array in zip(jaxpr.invars, groups.weights, strict=True):
            axes = enumerate(array, start=-len(array))
            whole[variable] |= {axis for axis, dimension in axes if groups.of(dimension) in rows}
    return whole


def _window_dimensions(jaxpr: Jaxpr) -> dict[Var, set[int]]:
    """Returns the dimensions of a program's values that become the window of a convolution.

    They count from the end, so that they also hold for a stack of kernels.
    """
    windows: dict[Var, set[int]] = defaultdict(set)
    for equation in reversed(jaxpr.eqns):
        for operand, dimensions in _windows_of_operands(equation, windows):
            if isinstance(operand, Var) and dimensions:
                windows[operand] |= dimensions
    return windows


def _windows_of_operands(
    equation: JaxprEqn, windows: Mapping[Var, set[int]]
) -> Iterator[tuple[Atom, set[int]]]:
    name = equation.primitive.name
    for body in bodies_of(equation):
        inner = _window_dimensions(body.jaxpr)
        for operand, variable in zip(body.inputs(equation.invars), body.jaxpr.invars, strict=True):
            yield operand, inner[variable]
    if name == "conv_general_dilated":
        _, kernel = equation.invars
        window = equation.params["dimension_numbers"].rhs_spec[2:]
        yield kernel, {axis - len(shape(kernel)) for axis in window}
    elif name == "transpose":
        order = equation.params["permutation"]
        after = windows.get(equation.outvars[0], ())
        yield equation.invars[0], {order[axis] - len(order) for axis in after}
    else:  # such as a conversion, a flip, or the division of spectral normalization
        for result in filter(windows.get, equation.outvars):
            alike = (operand for operand in equation.invars if shape(operand) == shape(result))
            yield from ((operand, windows[result]) for operand in alike)


def _nothing_to_split(jaxpr: Jaxpr, weights: Sequence[Unplaced], devices: int) -> UserError:
    by_size = sorted(weights, key=lambda weight: -math.prod(weight.shape))
    largest = listed([f"{weight.name} {list(weight.shape)}" for weight in by_size], 3)
    fix = f"give {setting('sharding.rules')}, or use {setting('mesh.fsdp')}"
    if sizes := _indivisible_sizes(jaxpr, len(weights), devices):
        named = listed([*map(str, sizes)], 3)
        fix = f"make the dimensions of size {named} multiples of {devices}, {fix}"
    return UserError(
        f"{setting('mesh.tensor', devices)} finds no matmul to split, and would replicate "
        f"{largest}: {fix}"
    )


def _indivisible_sizes(jaxpr: Jaxpr, count: int, devices: int) -> list[int]:
    """Returns the sizes that keep `devices` from a split. There are none if it has another
    obstacle, as in `x @ w @ w`, which would split both dimensions of `w`."""
    groups = DimensionGroups(jaxpr, count, devices=1)
    chosen = _choose_groups(groups, taken=set())
    sizes = {size for dimension, size in enumerate(groups.sizes) if groups.of(dimension) in chosen}
    return sorted((size for size in sizes if size > 1 and size % devices), reverse=True)


def split_dimensions(
    jaxpr: Jaxpr,
    count: int,
    devices: int,
    taken: Sequence[int | None] = (),
    followed: Container[str] = WITH_BODIES,
) -> list[int | None]:
    """Returns the dimension that `devices` should split in each of the first `count` inputs.

    Another axis splits their `taken` dimensions. Only the bodies of `followed` primitives count.
    """
    groups = DimensionGroups(jaxpr, count, devices, followed)
    taken_groups = {
        groups.of(weight[axis])
        for weight, axis in zip(groups.weights, taken, strict=False)
        if axis is not None
    }
    chosen = _choose_groups(groups, taken_groups)
    return [groups.find(weight, chosen) for weight in groups.weights]


class TensorSplit(NamedTuple):
    """The effect of the derived rules for `tensor`, for the whole batch."""

    dimensions: list[int | None]
    """The split dimension of each weight."""
    multiplications: int
    """Number of those in the forward pass that the devices divide."""
    values_sent: int
    """Number of the values that they add up or gather, forward and backward."""


def tensor_split(jaxpr: Jaxpr, count: int, devices: int) -> TensorSplit:
    """Returns what `split_dimensions` chooses, with its gain and its cost."""
    groups = DimensionGroups(jaxpr, count, devices)
    chosen = _choose_groups(groups, taken=set())
    divided = (work for work in groups.work if chosen & groups.of_all(work.dimensions))
    values_sent = _values_sent(groups)
    return TensorSplit(
        dimensions=[groups.find(weight, chosen) for weight in groups.weights],
        multiplications=sum(work.multiplications for work in divided),
        values_sent=sum(values_sent[group] for group in chosen),
    )


def expert_dimensions(jaxpr: Jaxpr, count: int) -> list[int | None]:
    """Returns the dimension of the experts in those of the first `count` inputs that are their
    matrices. A router and biases have none."""
    groups = DimensionGroups(jaxpr, count, devices=1)
    experts = groups.experts()
    expert_inputs: set[int] = set()
    for matrix in groups.matrices:
        if groups.find(matrix, experts) is not None:
            expert_inputs |= groups.origins_of(matrix)
    return [
        groups.find(weight, experts) if number in expert_inputs else None
        for number, weight in enumerate(groups.weights)
    ]


def axes_in_mixtures(jaxpr: Jaxpr) -> dict[Var, list[Axes]]:
    """Returns the logical axes of the operands and the result of each matmul in a mixture, by its
    result. All inputs of `jaxpr` are parameters.

    The experts' matmuls are split by expert. Those that dispatch and combine are split by example.
    """
    groups = DimensionGroups(jaxpr, len(jaxpr.invars), devices=1)
    experts = groups.experts()
    examples: set[int] = set()
    axes: dict[Var, list[Axes]] = {}
    for matmul in groups.matmuls:
        if all(groups.find(array, experts) is None for array in matmul.arrays):
            continue
        if any(array in groups.matrices for array in matmul.arrays):
            names = dict.fromkeys(examples, "group") | dict.fromkeys(experts, "expert")
        elif matmul.batch and groups.of(matmul.batch[0]) not in experts:
            example_group = groups.of(matmul.batch[0])
            examples.add(example_group)
            names = {example_group: "batch"}
        else:
            continue
        axes[matmul.result] = [
            tuple(names.get(groups.of(dimension)) for dimension in array) for array in matmul.arrays
        ]
    return axes


def with_axis(name: str, axes: Axes | None, ndim: int, dimension: int | None) -> Axes | None:
    """Returns the `axes` of an array's last dimensions, with `name` added to this `dimension`."""
    if dimension is None:
        return axes
    padded: list[Name] = [*[None] * ndim, *(axes or ())]
    names = padded[-ndim:]
    present = names[dimension]
    if not present:
        names[dimension] = name
    elif isinstance(present, tuple):
        names[dimension] = (name, *present)
    else:
        names[dimension] = (name, present)
    return tuple(names)


def as_rules(axes: Mapping[str, Axes]) -> dict[str, Axes]:
    """Returns few rules that give each parameter its `axes`. A star stands for a layer's number."""
    rules: dict[str, Axes] = {}
    unmatched = dict(axes)
    # A rule matches the end of a path, so longer paths need their rules first.
    for path in sorted(axes, key=lambda path: -path.count(".")):
        if path not in unmatched:
            continue
        # A replicated parameter needs a rule only if that of a split one could match it.
        split = (other for other in unmatched if any(unmatched[other]))
        if not any(matches(glob.escape(other), path) for other in split):
            continue
        pattern = _widest_pattern(path, unmatched)
        rules[pattern] = axes[path]
        unmatched = {other: unmatched[other] for other in unmatched if not matches(pattern, other)}
    return rules


def _widest_pattern(path: str, axes: Mapping[str, Axes]) -> str:
    """Returns `path` with stars, such that all parameters that it matches have the same `axes`."""
    literal = glob.escape(path)  # a name may have brackets or stars
    for num_stars in (0, 2, 1):  # 0 replaces all numbers
        pattern = _LAYER_NUMBER.sub("*", literal, count=num_stars)
        if all(axes[other] == axes[path] for other in axes if matches(pattern, other)):
            return pattern
    return literal


def _choose_groups(groups: DimensionGroups, taken: set[int]) -> set[int]:
    """Returns the groups to split, of those that are not `taken`."""
    dimensions = range(len(groups.sizes))
    indivisible = (dimension for dimension in dimensions if not groups.is_divisible(dimension))
    barred = taken | groups.of_all(indivisible) | groups.of_all(groups.image_rows)
    neighbors = _neighbors(groups)
    chosen: set[int] = set()
    for group in (*_worthwhile(_merits(groups, barred)), *map(groups.of, groups.tables)):
        # No array is split twice. A group that an array has twice is its own neighbor.
        if group not in barred and neighbors[group].isdisjoint({group, *chosen}):
            chosen.add(group)
    return chosen


def _merits(groups: DimensionGroups, barred: set[int]) -> dict[int, float]:
    """Returns the multiplications for each value sent, for the groups that parameters have."""
    multiplications = defaultdict[int, int](int)
    for work in groups.work:
        for group in groups.of_all(work.dimensions):
            multiplications[group] += work.multiplications
    values_sent = _values_sent(groups)
    return {
        group: multiplications[group] / max(values_sent[group], 1)
        for group in map(groups.of, groups.stored)
        if multiplications[group] and group not in barred
    }


def _values_sent(groups: DimensionGroups) -> defaultdict[int, int]:
    """Returns the number of values that the split of each group sends."""
    # Operations that need the same array for the same group share one transfer.
    transfers = {
        transfer._replace(dimension=groups.of(transfer.dimension)) for transfer in groups.transfers
    }
    values_sent = defaultdict[int, int](int)
    for transfer in transfers:
        values_sent[transfer.dimension] += transfer.times * groups.size(transfer.array)
    return values_sent


def _worthwhile(merits: Mapping[int, float]) -> list[int]:
    """Returns the groups whose split is worth its communication, the best one first."""
    best = max(merits.values(), default=0)
    median = median_low(merits.values() or [0])
    threshold = max(min(WORTHWHILE, best / 8), min(WORTHWHILE_IF_WIDE, median / 8))
    worthwhile = (group for group in merits if merits[group] >= threshold)
    return sorted(worthwhile, key=lambda group: -merits[group])


def _neighbors(groups: DimensionGroups) -> defaultdict[int, set[int]]:
    """Returns for each group the groups of the other dimensions in its arrays."""
    neighbors = defaultdict[int, set[int]](set)
    for array in groups.arrays:
        for dimension in array:
            others = (other for other in array if other != dimension)
            neighbors[groups.of(dimension)] |= groups.of_all(others)
    return neighbors
