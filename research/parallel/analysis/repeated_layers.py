"""Finds the repeated layers in a tree of parameters: a list, numbered entries, or stacks."""

import operator
import re
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import groupby, takewhile
from typing import Any, NamedTuple

from jax.extend.core import Var, jaxprs_in_params

from research.base.configuration import divisors
from research.errors import UserError
from research.parallel.layout import path_text
from research.parallel.rewriting import CALLS, scan_inputs
from research.parallel.stacked_lists import Path


class Repeated(NamedTuple):
    """Equal layers, as numbers of the leaves of a tree."""

    name: str
    length: int
    columns: list[list[int]]
    """For each array of a layer, its leaves in all layers, or the one leaf that stacks them."""
    is_stacked: bool

    @property
    def leaves(self) -> set[int]:
        return {number for column in self.columns for number in column}


def find_layers(paths: list[Path], jaxpr: Any, name: str | None, takes_largest: bool) -> Repeated:
    """Returns the layers with this `name` (None: the only large ones). The first inputs of `jaxpr`
    are the leaves at these `paths`. Raises UserError if there are none, or several large ones,
    unless it `takes_largest`."""
    shapes = [each.aval for each in jaxpr.invars[: len(paths)]]

    found = _by_size([*_lists(paths, shapes), *_stacks(paths, jaxpr)], shapes)
    large = [a for a in _outer(found) if 10 * _size(shapes, a) >= _size(shapes, found[0])]
    large = large[:1] if takes_largest else large
    chosen = large if name is None else [each for each in found if each.name == name][:1]
    if not found:
        raise UserError(
            "stages and remat need repeated blocks of equal shapes, and the parameters have none: "
            "keep them there in a list, under numbered names or in the stacks of a scan (frozen "
            "ones behind `stop_gradient`), or leave out `stage` and `remat`"
        )
    if len(chosen) != 1:
        cause = (
            "the parameters have several lists of blocks"
            if name is None
            else f"{name} is no list of equal blocks"
        )
        raise UserError(f"{cause}: use {' or '.join(f'blocks={each.name!r}' for each in large)}")
    return chosen[0]


def outer_lists(paths: list[Path], shapes: list[Any]) -> list[Repeated]:
    """Returns all lists of equal layers among some leaves, without those inside of others."""
    return _outer(_by_size(_lists(paths, shapes), shapes))


def _size(shapes: list[Any], layers: Repeated) -> int:
    return sum(shapes[number].size for number in layers.leaves)


def _by_size(found: Iterable[Repeated], shapes: list[Any]) -> list[Repeated]:
    return sorted(found, key=partial(_size, shapes), reverse=True)


def _outer(found: list[Repeated]) -> list[Repeated]:
    return [a for n, a in enumerate(found) if all(a.leaves.isdisjoint(b.leaves) for b in found[:n])]


def _lists(paths: list[Path], shapes: list[Any]) -> Iterator[Repeated]:
    for path, members in lists_in([(*each, "") for each in paths]).items():
        blocks = [[n for n, p in enumerate(paths) if p[: len(each)] == each] for each in members]
        forms = [
            [(paths[n][len(members[0]) :], shapes[n].shape, shapes[n].dtype) for n in block]
            for block in blocks
        ]
        if run := longest_repetition(forms):
            size = period_of(forms[run.start : run.stop])
            rows = [[n for block in blocks[j : j + size] for n in block] for j in run[::size]]
            yield Repeated(path_text(path), len(rows), [*map(list, zip(*rows, strict=True))], False)


def _stacks(paths: list[Path], jaxpr: Any) -> Iterator[Repeated]:
    """Yields the leaves of each scan, and those from which a Python loop takes all rows."""
    groups: dict[tuple[Any, int], list[int]] = {}
    rows: dict[int, set[int]] = {}

    def follow(program: Any, leaves: dict[Var, int]) -> None:
        for each in program.eqns:
            name = each.primitive.name
            own = [leaves.get(v) if isinstance(v, Var) else None for v in each.invars]
            if name in CALLS:
                [body] = jaxprs_in_params(each.params)
                follow(body, dict(zip(body.invars, own, strict=True)))  # type: ignore[arg-type]
            elif name == "scan":
                stacks = [n for n in scan_inputs(each, own)[2] if n is not None]
                groups[(*stacks,), each.params["length"]] = stacks
            elif own and (leaf := own[0]) is not None:
                shape = each.invars[0].aval.shape
                if name == "convert_element_type":
                    leaves[each.outvars[0]] = leaf
                elif name == "unstack" and each.params["axis"] == 0:
                    rows[leaf] = {*range(shape[0])}
                elif name == "slice" and each.outvars[0].aval.shape == (1, *shape[1:]):
                    rows.setdefault(leaf, set()).add(each.params["start_indices"][0])

    follow(jaxpr, dict(zip(jaxpr.invars, range(len(paths)), strict=False)))
    for leaf, taken in rows.items():
        if len(taken) == jaxpr.invars[leaf].aval.shape[0]:
            groups.setdefault((None, len(taken)), []).append(leaf)
    for (_, count), leaves in groups.items():
        if leaves and count > 1:
            keys = zip(*(paths[n] for n in leaves), strict=False)
            name = path_text([each[0] for each in takewhile(lambda x: len({*x}) == 1, keys)])
            yield Repeated(name, count, [[n] for n in sorted({*leaves})], True)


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


def longest_repetition(forms: list[Any]) -> range:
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


def period_of(forms: Sequence[Any]) -> int:
    """Returns the size of the smallest group of blocks that repeats."""
    return next((n for n in divisors(len(forms))[:-1] if forms[n:] == forms[:-n]), 1)
