"""Finds the least recomputation with which a compiled step fits into a budget of memory."""

import math
from collections.abc import Callable, Hashable
from functools import cache

from jax.stages import Compiled, Lowered, Traced

from research.base import Tree
from research.base.spelling import setting
from research.errors import UserError
from research.parallel.compiling.checked_programs import CheckedProgram, is_inner
from research.parallel.layer_stacks.remat import Level
from research.parallel.spmd.compilation import compile_with

LEVELS: tuple[Level | None, ...] = (
    None,
    "dots",
    "deep_dots",
    "narrow_dots",
    "attention_output",
    "full",
)
"""The values of `remat` that a budget tries. Each saves a part of what the one before it saves."""


def planned_bytes(compiled: Compiled) -> int:
    """Returns the memory of a device for a program's arguments, results and temporary arrays."""
    planned = compiled.memory_analysis()
    assert planned is not None
    results = planned.output_size_in_bytes - planned.alias_size_in_bytes
    return planned.argument_size_in_bytes + results + planned.temp_size_in_bytes


def level_within(
    memory_gb: float,
    compiled: Callable[[Level | None], Compiled],
    first_fix: Callable[[], str | None] = lambda: None,
) -> Level | None:
    """Returns the first of the `LEVELS` that fits. Raises UserError with the least that can, and
    with the `first_fix` if there is one."""
    least = math.inf
    for level in LEVELS:
        least = min(least, planned_bytes(compiled(level)) / 1e9)
        if least <= memory_gb:
            return level
    unit = 10 ** (math.floor(math.log10(least)) - 2)  # rounded up, so that it can be met
    fixes = f"allow that much, or use more {setting('optimizer.microbatches')} or devices"
    if fix := first_fix():
        fixes = f"{fix}, {fixes}"
    raise UserError(
        f"{setting('compute.memory_gb')} is {memory_gb:g}, but the step needs at least "
        f"{math.ceil(least / unit) * unit:.3g} GB on a device with any remat: {fixes}"
    )


class BudgetedProgram:
    """A function that chooses its remat at its first call with new shapes."""

    def __init__(
        self,
        memory_gb: float,
        program_with: Callable[[Level | None], CheckedProgram],
        fix_for: Callable[[Traced], str | None],
    ):
        """`fix_for` says how a step that does not fit could save memory, if it knows a way."""
        self._fix_for = fix_for
        self._memory_gb = memory_gb
        self._program_with = cache(program_with)
        self._levels: dict[Hashable, Level | None] = {}

    def __call__(self, /, *arguments: Tree, **named: Tree) -> Tree:
        return self._chosen(arguments, named)(*arguments, **named)

    def trace(self, /, *arguments: Tree, **named: Tree) -> Traced:
        return self._chosen(arguments, named).trace(*arguments, **named)

    def lower(self, /, *arguments: Tree, **named: Tree) -> Lowered:
        return self._chosen(arguments, named).lower(*arguments, **named)

    def _chosen(self, arguments: tuple[Tree, ...], named: dict[str, Tree]) -> CheckedProgram:
        lightest = self._program_with(LEVELS[-1])
        if is_inner((arguments, named)):  # only the outermost program can be compiled
            return lightest

        def compiled(level: Level | None) -> Compiled:
            return compile_with(self._program_with(level).lower(*arguments, **named), None)

        def first_fix() -> str | None:
            return self._fix_for(lightest.trace(*arguments, **named))

        signature = lightest.signature(arguments, named)
        if signature not in self._levels:
            self._levels[signature] = level_within(self._memory_gb, compiled, first_fix)
        return self._program_with(self._levels[signature])
