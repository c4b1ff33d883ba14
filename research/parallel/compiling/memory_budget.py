"""Finds the fastest settings with which a compiled step fits into a budget of memory.

The GPU's compiler returns a program of any size, but the TPU's raises an error for one that exceeds
the chip. Every search for memory counts that as an attempt that does not fit.
"""

import math
from collections.abc import Callable, Hashable, Iterable
from functools import cache, partial
from typing import NamedTuple, cast

from jax.errors import JaxRuntimeError
from jax.stages import Compiled, Lowered, Traced

from research.base import Tree
from research.base.spelling import has_arguments, setting
from research.errors import UserError
from research.parallel.compiling.checked_programs import CheckedProgram, Dispatch, is_inner
from research.parallel.jaxprs.surroundings import Attempt
from research.parallel.layer_stacks.remat import Level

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


class Refusal(NamedTuple):
    """The answer of a compiler to a program that exceeds the device's memory."""

    reason: str


def unless_refused[Result](compile_step: Callable[[], Result]) -> Result | Refusal:
    """Returns the result of `compile_step`, or the compiler's refusal for lack of memory."""
    try:
        return compile_step()
    except (JaxRuntimeError, UserError) as error:
        # `inspect` has already turned the compiler's error into a sentence.
        original = error.__cause__ if isinstance(error, UserError) else error
        if not (isinstance(original, JaxRuntimeError) and "RESOURCE_EXHAUSTED" in str(original)):
            raise
        # A list of the largest arrays follows the first line.
        first_line = str(original).strip().splitlines()[0]
        return Refusal(first_line.removeprefix("RESOURCE_EXHAUSTED: ")[:300])


class Need(NamedTuple):
    """The memory that a step needs on a device."""

    gb: float
    """Infinite if the compiler has refused the step."""
    refusal: Refusal | None = None

    @classmethod
    def of(cls, compile_step: Callable[[], Compiled]) -> "Need":
        compiled = unless_refused(compile_step)
        if isinstance(compiled, Refusal):
            return cls(math.inf, compiled)
        return cls(planned_bytes(compiled) / 1e9)

    @classmethod
    def least(cls, needs: Iterable["Need"]) -> "Need":
        """Returns the smallest need. Of refusals it is the last, since a search ends smallest."""
        return min(reversed(list(needs)), key=lambda need: need.gb)


class Limit(NamedTuple):
    """The memory of a device, and the attempts to fit a step into it, the fastest one first."""

    memory_gb: float
    attempts: Callable[[], Iterable[Attempt]]
    chosen_for: int | None = None
    """The number of devices, if Reigen has chosen their mesh."""
    first_fix: str = ""
    """The advice with which the error begins if no attempt fits, followed by a comma."""


def level_within(memory_gb: float, compiled: Callable[[Level | None], Compiled]) -> Level | None:
    """Returns the first of the `LEVELS` that fits. Raises UserError with the least that can."""
    limit = Limit(memory_gb, lambda: (Attempt(level, microbatches=1) for level in LEVELS))
    attempt = first_within(limit, lambda attempt: compiled(cast(Level, attempt.remat)))
    return cast(Level, attempt.remat)


def first_within(
    limit: Limit,
    compiled: Callable[[Attempt], Compiled],
    first_fix: Callable[[], str | None] = lambda: None,
) -> Attempt:
    """Returns the first attempt that fits. Raises UserError with the least memory that one needs,
    and with the `first_fix` if there is one."""
    needs = []
    for attempt in limit.attempts():
        need = Need.of(partial(compiled, attempt))
        if need.refusal is None and need.gb <= limit.memory_gb:
            return attempt
        needs.append(need)
    least = Need.least(needs)
    fix = unless_refused(first_fix)  # the trace of a pipeline may compile it
    first = limit.first_fix + (f"{fix}, " if isinstance(fix, str) else "")
    if limit.chosen_for is not None:
        if has_arguments():
            first += "name your `optimizer` if its state is larger than Adam's, "
        raise fits_no_plan(least, limit.memory_gb, limit.chosen_for, first)
    if least.refusal is not None:  # a larger budget would not help
        raise UserError(
            f"the step exceeds a device's memory with any remat ({least.refusal.reason}): "
            f"{first}use more {setting('optimizer.microbatches')} or devices"
        )
    raise UserError(
        f"{setting('compute.memory_gb')} is {limit.memory_gb:g}, but {_needs(least.gb)} with any "
        f"remat: {first}allow that much, or use more {setting('optimizer.microbatches')} or devices"
    )


def fits_no_plan(least: Need, memory_gb: float, devices: int, first_fix: str = "") -> UserError:
    """Returns the error for a step that fits no plan on so many `devices`."""
    if least.refusal is not None:
        return UserError(
            f"the step exceeds a device's memory with every plan ({least.refusal.reason}): "
            f"{first_fix}use a smaller batch, or more devices than {devices}"
        )
    fewest = math.ceil(devices * least.gb / memory_gb)
    return UserError(
        f"{_needs(least.gb)}, which may use {memory_gb:.3g} GB: {first_fix}use a smaller batch, or "
        f"at least {fewest} devices"
    )


def _needs(least_gb: float) -> str:
    unit = 10 ** (math.floor(math.log10(least_gb)) - 2)  # rounded up, so that it can be met
    return f"the step needs at least {math.ceil(least_gb / unit) * unit:.3g} GB on a device"


class BudgetedProgram:
    """A function that chooses among the attempts of a `limit` at its first call with new shapes."""

    def __init__(
        self,
        limit: Limit,
        program_with: Callable[[Attempt | None], CheckedProgram],
        fix_for: Callable[[Traced], str | None],
    ):
        """`program_with(None)` serves where nothing can be compiled. `fix_for` says how a step that
        does not fit could save memory, if it knows a way."""
        self._limit = limit
        self._program_with = cache(program_with)
        self._fix_for = fix_for
        self._attempts: dict[Hashable, Attempt] = {}
        self.last_dispatch: Dispatch | None = None

    def __call__(self, /, *arguments: Tree, **named: Tree) -> Tree:
        program = self._chosen(arguments, named)
        result = program(*arguments, **named)
        self.last_dispatch = program.last_dispatch
        return result

    def trace(self, /, *arguments: Tree, **named: Tree) -> Traced:
        return self._chosen(arguments, named).trace(*arguments, **named)

    def lower(self, /, *arguments: Tree, **named: Tree) -> Lowered:
        return self._chosen(arguments, named).lower(*arguments, **named)

    def _chosen(self, arguments: tuple[Tree, ...], named: dict[str, Tree]) -> CheckedProgram:
        usual = self._program_with(None)
        if is_inner((arguments, named)):  # only the outermost program can be compiled
            return usual

        def compiled(attempt: Attempt) -> Compiled:
            return self._program_with(attempt).compile(*arguments, **named)

        def first_fix() -> str | None:
            return self._fix_for(usual.trace(*arguments, **named))

        signature = usual.signature(arguments, named)
        if signature not in self._attempts:
            self._attempts[signature] = first_within(self._limit, compiled, first_fix)
        return self._program_with(self._attempts[signature])
