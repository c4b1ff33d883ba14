"""Finds the repeated layers in a tree of parameters: a list, numbered entries, or stacks.

Runs and `research.shard` both call it with the paths and the shapes of their weights.
"""

import operator
import re
from collections import Counter
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import groupby, takewhile
from typing import NamedTuple

import jax
from jax.core import ShapedArray
from jax.extend.core import Jaxpr, JaxprEqn, Var

from research.base.configuration import divisors
from research.base.plain_text import listed
from research.errors import UserError
from research.parallel.jaxprs.bodies import bodies_of, scan_inputs
from research.parallel.jaxprs.primitives import CALLS
from research.parallel.jaxprs.rewriting import shape_of
from research.parallel.layer_stacks.paths import Path
from research.parallel.spmd.layout import path_text

Shapes = Sequence[jax.ShapeDtypeStruct | ShapedArray]
"""The shape and the dtype of each leaf."""


def in_words(name: str) -> str:
    """Returns the path of a list of layers for a message. The weights may be the list itself."""
    return f"`{name}`" if name else "the weights' top level"


class Repeated(NamedTuple):
    """Equal layers, as numbers of the leaves of a tree."""

    name: str
    length: int
    columns: list[list[int]]
    """For each array of a layer, its leaves in all layers, or the one leaf that stacks them."""
    is_stacked: bool
    members: range = range(0)
    """The positions of the layers' blocks in their list."""

    @property
    def leaves(self) -> set[int]:
        return {number for column in self.columns for number in column}

    def renumbered(self, numbers: Mapping[int, int]) -> "Repeated":
        """Returns the layers with new `numbers`, without the columns that lack some."""
        complete = (column for column in self.columns if numbers.keys() >= {*column})
        return self._replace(columns=[[numbers[old] for old in column] for column in complete])


class BlocksName(NamedTuple):
    """The setting `blocks`, such as `encoder.layers[1:]`."""

    path: str
    part: slice | None

    @classmethod
    def parse(cls, text: str) -> "BlocksName":
        text = text.replace("/", ".")
        match = re.fullmatch(r"(.*)\[(-?\d+)?:(-?\d+)?\]", text)
        if match is None:
            return cls(text, None)
        start, stop = (None if bound is None else int(bound) for bound in (match[2], match[3]))
        return cls(match[1], slice(start, stop))


def find_layers(
    paths: list[Path], jaxpr: Jaxpr, name: str | None, has_flat_names: bool = False
) -> list[Repeated]:
    """Returns the layers with this `name`, or for None all `large_layers`. The first inputs of
    `jaxpr` are the leaves at these `paths`. Raises UserError if there are none. A tree with Haiku's
    flat names also has Haiku's numbers."""
    shapes = [*map(shape_of, jaxpr.invars[: len(paths)])]
    wanted = None if name is None else BlocksName.parse(name)
    if wanted is not None and wanted.part is not None:
        numbered = _with_first_numbers(_without_counters(paths)) if has_flat_names else paths
        return [_slice_of_list(wanted.path, wanted.part, numbered, shapes)._replace(name=str(name))]

    found = _all_layers(paths, jaxpr, has_flat_names)
    if not found:
        raise UserError(
            "`blocks` names repeated blocks of equal shapes, and the weights have none: leave it "
            "out, and the program is cut into unequal pieces"
        )
    large = large_layers(found, shapes)
    if wanted is None:
        return large
    named = [layers for layers in found if layers.name == wanted.path]
    if not named:
        choices = " or ".join(f"blocks={layers.name!r}" for layers in large)
        raise UserError(f"{name} is no list of equal blocks: use {choices}")
    return named[:1]


def outer_layers(paths: list[Path], jaxpr: Jaxpr, has_flat_names: bool) -> list[Repeated]:
    """Returns the candidates of `find_layers`, largest first, without those inside of others."""
    return _outer(_all_layers(paths, jaxpr, has_flat_names))


def _all_layers(paths: list[Path], jaxpr: Jaxpr, has_flat_names: bool) -> list[Repeated]:
    shapes = [*map(shape_of, jaxpr.invars[: len(paths)])]
    if has_flat_names:
        paths = _with_first_numbers(_without_counters(paths))
    lists = [*_lists(paths, shapes)]
    if has_flat_names:
        lists += _interleaved(lists, jaxpr)
    return _by_size([*lists, *_stacks(paths, jaxpr)], shapes)


def _slice_of_list(name: str, part: slice, paths: list[Path], shapes: Shapes) -> Repeated:
    """Returns a `part` of the list with this `name`. Raises UserError unless all of it repeats."""
    lists = {path_text(path): members for path, members in _lists_of_leaves(paths).items()}
    if name not in lists:
        choices = listed([path for path, members in lists.items() if len(members) > 1], 4)
        fix = f"take a slice of {choices}" if choices else "leave out the slice"
        raise UserError(f"{name} is no list of blocks in the parameters: {fix}")
    members = lists[name][part]
    layers = repeated_members(name, members, paths, shapes) if members else None
    leaves = {number for member in members for number in _leaves_below(member, paths)}
    if layers is None or layers.leaves != leaves:
        raise UserError(
            f"the slice has {len(members)} of the {len(lists[name])} blocks of {name}, and they "
            "do not repeat: give `blocks` a slice of two or more blocks with equal shapes"
        )
    return layers


def _without_counters(paths: list[Path]) -> list[Path]:
    """Returns `paths` with `layer_2/mixture` for `layer_2/mixture_2`, if that layer has no other
    mixture. Keras counts the modules of a kind through the whole model."""

    def kind_of(name: object) -> str:
        return re.sub(r"_\d+$", "", str(name))

    modules = {path[: depth + 1] for path in paths for depth in range(len(path) - 1)}
    counts = Counter((module[:-1], kind_of(module[-1])) for module in modules)

    def plain(path: Path, depth: int) -> str:
        parent = path[:depth]
        name = path[depth]
        is_in_list = any(counts[path[:n], kind_of(path[n])] > 1 for n in range(depth))
        return kind_of(name) if is_in_list and counts[parent, kind_of(name)] == 1 else name

    return [tuple(plain(path, depth) for depth in range(len(path))) for path in paths]


def _with_first_numbers(paths: list[Path]) -> list[Path]:
    """Returns `paths` with `linear_0` for the `linear` that Haiku puts before `linear_1`."""
    modules = {path[:depth] for path in paths for depth in range(1, len(path))}

    def numbered(path: Path, depth: int) -> str:
        parent = path[:depth]
        name = path[depth]
        is_first = (*parent, f"{name}_1") in modules and (*parent, f"{name}_0") not in modules
        return f"{name}_0" if is_first else name

    return [tuple(numbered(path, depth) for depth in range(len(path))) for path in paths]


def _interleaved(lists: list[Repeated], jaxpr: Jaxpr) -> list[Repeated]:
    """Returns layers that consist of members of several `lists` in one module.

    Haiku numbers each kind of module by itself. A loop that makes a norm, an attention and another
    norm leaves `attention_1` beside `layer_norm_2` and `layer_norm_3`, and no name for the layer.
    """
    by_parent: dict[str, list[Repeated]] = {}
    for layers in lists:
        by_parent.setdefault(layers.name.rpartition(".")[0], []).append(layers)
    joined = []
    for parent, siblings in by_parent.items():
        length = min(layers.length for layers in siblings)
        columns = []
        for layers in siblings:
            step = layers.length // length  # its members in each layer; a final norm is left over
            for column in layers.columns:
                columns += [column[first : step * length : step] for first in range(step)]
        if len(siblings) > 1 and _take_turns(siblings, jaxpr):
            joined.append(Repeated(parent, length, columns, is_stacked=False))
    return joined


def _take_turns(lists: list[Repeated], jaxpr: Jaxpr) -> bool:
    """Returns whether each of the `lists` begins before any has ended, unlike an encoder and a
    decoder."""
    uses = [
        (id(operand), time)
        for time, equation in enumerate(jaxpr.eqns)
        for operand in equation.invars
    ]

    def by_times(times: dict[int, int]) -> bool:
        def time_of(layers: Repeated, member: int) -> int:
            weights = (jaxpr.invars[column[member]] for column in layers.columns)
            return max(times.get(id(weight), 0) for weight in weights)

        last_beginning = max(time_of(layers, 0) for layers in lists)
        first_end = min(time_of(layers, -1) for layers in lists)
        return last_beginning <= first_end

    # A cast of all weights hides the order of their first uses, and a penalty that of the last.
    return by_times(dict(reversed(uses))) or by_times(dict(uses))


def large_layers(found: Iterable[Repeated], shapes: Shapes) -> list[Repeated]:
    """Returns the candidates for the setting `blocks`, largest first. It leaves out layers inside
    of others, and those with less than a tenth of the largest one's weights. Stages that divided
    so small a list would replicate nearly the whole model."""
    outer = _outer(_by_size(found, shapes))
    return [layers for layers in outer if 10 * size_of(shapes, layers) >= size_of(shapes, outer[0])]


def size_of(shapes: Shapes, layers: Repeated) -> int:
    """Returns the number of weights in the `layers`."""
    return sum(shapes[number].size for number in layers.leaves)


def _by_size(found: Iterable[Repeated], shapes: Shapes) -> list[Repeated]:
    return sorted(found, key=partial(size_of, shapes), reverse=True)


def _outer(found: list[Repeated]) -> list[Repeated]:
    """Returns those of the layers, largest first, that share no leaf with larger ones."""
    return [
        layers
        for rank, layers in enumerate(found)
        if all(layers.leaves.isdisjoint(larger.leaves) for larger in found[:rank])
    ]


def _lists_of_leaves(paths: list[Path]) -> dict[Path, tuple[Path, ...]]:
    """Returns `lists_in(paths)`, and also lists of single arrays."""
    return lists_in([(*path, "") for path in paths])


def _lists(paths: list[Path], shapes: Shapes) -> Iterator[Repeated]:
    for path, members in _lists_of_leaves(paths).items():
        if layers := repeated_members(path_text(path), members, paths, shapes):
            yield layers


def _leaves_below(member: Path, paths: list[Path]) -> list[int]:
    return [number for number, path in enumerate(paths) if path[: len(member)] == member]


def repeated_members(
    name: str, members: Sequence[Path], paths: list[Path], shapes: Shapes
) -> Repeated | None:
    """Returns the most `members` in a row that repeat. A layer may be a group of several."""
    blocks = [_leaves_below(member, paths) for member in members]
    forms = _forms(members, paths, shapes)
    run = longest_repetition(forms)
    if not run:
        return None
    size = period_of(forms[run.start : run.stop])
    rows = [[n for block in blocks[first : first + size] for n in block] for first in run[::size]]
    columns = [[*column] for column in zip(*rows, strict=True)]
    return Repeated(name, len(rows), columns, is_stacked=False, members=run)


def group_size(members: Sequence[Path], paths: list[Path], shapes: Shapes) -> int:
    """Returns the number of `members` in the smallest group that repeats, or 1 if none does."""
    return period_of(_forms(members, paths, shapes))


def _forms(members: Sequence[Path], paths: list[Path], shapes: Shapes) -> list[object]:
    """Returns for each member a value that is equal for members that can be stacked."""
    depth = len(members[0])
    return [
        [(paths[n][depth:], shapes[n].shape, shapes[n].dtype) for n in _leaves_below(member, paths)]
        for member in members
    ]


def stacks_by_shape(paths: list[Path], shapes: Shapes, excluded: Container[Path]) -> list[Repeated]:
    """Returns the outermost subtrees, except the `excluded` ones, that look like the stacks of a
    scan: they have several arrays [layers, ...]. A run chooses its blocks before it has a trace."""
    subtrees: dict[Path, list[int]] = {}
    for number, path in enumerate(paths):
        for depth in range(1, len(path)):
            subtrees.setdefault(path[:depth], []).append(number)
    found: dict[Path, Repeated] = {}
    for path, leaves in subtrees.items():
        if path in excluded or len(leaves) < 2 or any(shapes[n].ndim < 2 for n in leaves):
            continue
        lengths = {shapes[n].shape[0] for n in leaves}
        if len(lengths) == 1:
            columns = [[number] for number in leaves]
            found[path] = Repeated(path_text(path), lengths.pop(), columns, is_stacked=True)
    return [layers for path, layers in found.items() if path[:-1] not in found]


def _stacks(paths: list[Path], jaxpr: Jaxpr) -> Iterator[Repeated]:
    """Yields the leaves of each scan, and those from which a Python loop takes all rows."""
    uses = _StackUses(scans={}, rows={})
    _follow_stacks(jaxpr, dict(zip(jaxpr.invars, range(len(paths)), strict=False)), uses)
    looped: dict[int, list[int]] = {}  # by their number of rows
    for leaf, rows in uses.rows.items():
        if len(rows) == shape_of(jaxpr.invars[leaf]).shape[0]:
            looped.setdefault(len(rows), []).append(leaf)
    groups = [*uses.scans.items(), *((tuple(leaves), count) for count, leaves in looped.items())]
    for leaves, count in groups:
        if leaves and count > 1:
            name = path_text(_common_parent([paths[leaf] for leaf in leaves]))
            yield Repeated(name, count, [[leaf] for leaf in sorted({*leaves})], is_stacked=True)


class _StackUses(NamedTuple):
    """How a program takes rows from its weights, which are known by their numbers."""

    scans: dict[tuple[int, ...], int]
    """The number of iterations of each scan, by the weights that it runs over."""
    rows: dict[int, set[int]]
    """The rows that are sliced from each weight."""


def _follow_stacks(jaxpr: Jaxpr, weights: dict[Var, int], uses: _StackUses) -> None:
    """Adds the `uses` of the `weights` in a program, and in the functions that it calls."""
    for equation in jaxpr.eqns:
        name = equation.primitive.name
        operands = [weights.get(v) if isinstance(v, Var) else None for v in equation.invars]
        if name in CALLS:
            [body] = bodies_of(equation)
            pairs = zip(body.jaxpr.invars, body.inputs(operands), strict=True)
            _follow_stacks(
                body.jaxpr, {v: weight for v, weight in pairs if weight is not None}, uses
            )
        elif name == "scan":
            _, _, scanned = scan_inputs(equation, operands)
            stacks = tuple(weight for weight in scanned if weight is not None)
            uses.scans[stacks] = equation.params["length"]
        elif operands and (weight := operands[0]) is not None:
            if name == "convert_element_type":
                weights[equation.outvars[0]] = weight
            elif rows := rows_taken_by(equation):
                uses.rows.setdefault(weight, set()).update(rows)


def _common_parent(paths: list[Path]) -> Path:
    """Returns the longest path with which all `paths` begin."""
    by_depth = zip(*paths, strict=False)
    return tuple(keys[0] for keys in takewhile(lambda keys: len({*keys}) == 1, by_depth))


def ranges_taken_by(equation: JaxprEqn) -> list[range]:
    """Returns the rows of its operand that each result of `equation` is, if it only takes rows."""
    options = equation.params
    if equation.primitive.name == "unstack" and options["axis"] == 0:
        return [range(row, row + 1) for row in range(len(equation.outvars))]
    if equation.primitive.name != "slice" or not shape_of(equation.invars[0]).shape:
        return []
    stack = shape_of(equation.invars[0])
    rows = range(options["start_indices"][0], options["limit_indices"][0])
    are_whole = shape_of(equation.outvars[0]).shape == (len(rows), *stack.shape[1:])
    return [rows] if are_whole and rows else []


def rows_taken_by(equation: JaxprEqn) -> list[int]:
    """Is `ranges_taken_by` for results that are single rows."""
    return [rows.start for rows in ranges_taken_by(equation) if len(rows) == 1]


def lists_in(paths: list[Path]) -> dict[Path, tuple[Path, ...]]:
    """Returns the members of lists of modules, and of groups of numbered ones such as Linen's
    `Block_0`. `paths` are those of all parameters."""
    groups: dict[Path, dict[int, Path]] = {}
    for path in paths:
        for depth, name in enumerate(path[:-1]):
            if match := re.fullmatch(r"(.*?)_?(\d+)", str(name)):
                stack = (*path[:depth], match[1]) if match[1] else path[:depth]
                groups.setdefault(stack, {})[int(match[2])] = path[: depth + 1]
    return {path: tuple(group[n] for n in sorted(group)) for path, group in groups.items()}


def longest_repetition(forms: Sequence[object]) -> range:
    """Returns the most blocks in a row that repeat one block, or a group of them."""
    runs = [range(0)]
    for size in range(1, len(forms) // 2 + 1):
        start = 0
        for is_repeated, run in groupby(map(operator.eq, forms, forms[size:])):
            length = len([*run])
            if is_repeated and length >= size:
                runs.append(range(start, start + size + length // size * size))
            start += length
    return max(runs, key=len)


def period_of(forms: Sequence[object]) -> int:
    """Returns the size of the smallest group of blocks that repeats."""
    return next((n for n in divisors(len(forms))[:-1] if forms[n:] == forms[:-n]), 1)
