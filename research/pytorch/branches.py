"""Decides the branches on tensors that a graph can keep, although it is traced without values.

    if labels.max() >= classes: raise ValueError(...)       a guard: one branch raises
    if not torch.isfinite(h).all(): h = h.clamp(...)        a guard: finite values take one branch
    if torch.rand([]) < 0.0: continue                       LayerDrop with rate 0 has one branch

The graph keeps the branch for good inputs, and `guards.py` checks the condition in every call.
To see whether a branch raises, the export is tried with each outcome. All others are refused.
"""

import dis
from collections.abc import Callable, Mapping
from types import CodeType
from typing import NamedTuple

import torch
from torch.fx.experimental.symbolic_shapes import GuardOnDataDependentSymNode

from research.base import Tree
from research.errors import UserError, in_one_line
from research.pytorch.graph import Origin
from research.pytorch.guards import Guard

_AT_RATE_0 = {"lt": False, "le": False, "gt": True, "ge": True}
"""The result of each comparison of a uniform number with 0."""
_IF_FINITE = {"isfinite": True, "isnan": False, "isinf": False}
"""The result of each test for a finite number."""
_LOGIC: dict[str, Callable[[list[bool]], bool]] = {
    **dict.fromkeys(("all", "__and__", "logical_and"), all),
    **dict.fromkeys(("any", "__or__", "logical_or"), any),
    **dict.fromkeys(("__invert__", "logical_not"), lambda values: not values[0]),
}
ASSERTIONS = ("_assert", "_assert_async", "_is_all_true")
"""PyTorch's own assertions. The last one is part of `torch._check_tensor_all`."""


class Site(NamedTuple):
    """The instruction of a model that takes the truth value of a tensor."""

    code: CodeType
    offset: int


class Decision(NamedTuple):
    """The truth value that good inputs give, and what the model says about others."""

    outcome: bool
    complaint: str


Decisions = Mapping[Site, Decision]


class _Undecided(UserError):
    """A branch that is refused, unless it turns out to be a guard."""

    site: Site


def export_with_guards[Exported](export: Callable[[Decisions], Exported]) -> Exported:
    """Returns the result of `export`, with a decision for each guard that it meets."""
    decisions: dict[Site, Decision] = {}
    while True:
        try:
            return export(decisions)
        except _Undecided as undecided:
            decision = _find_decision(export, decisions, undecided.site)
            if decision is None:
                raise UserError(str(undecided)) from None
            decisions[undecided.site] = decision


def _find_decision(
    export: Callable[[Decisions], object], decisions: Decisions, site: Site
) -> Decision | None:
    """Returns the other outcome, if one makes the function at `site` raise an exception."""
    for outcome in True, False:
        try:
            export({**decisions, site: Decision(outcome, "")})
        except UserError as error:
            if error.__cause__ and _is_raised_by(error.__cause__, site.code):
                return Decision(not outcome, f"refuses its inputs ({in_one_line(error.__cause__)})")
    return None


def _is_raised_by(error: BaseException, code: CodeType) -> bool:
    """Returns whether a `raise` or an `assert` in `code` has made `error`."""
    last = error.__traceback__
    while last and last.tb_next:
        last = last.tb_next
    if last is None or last.tb_frame.f_code is not code:
        return False
    return dis.opname[code.co_code[last.tb_lasti]] == "RAISE_VARARGS"


class Branches:
    """Follows one call of a module, and collects its `guards`."""

    def __init__(self, decisions: Decisions, origin: Callable[[], Origin]):
        """`origin` returns the place in the module that is running."""
        self.guards: list[Guard] = []
        self._decisions = decisions
        self._origin = origin
        # These keep their tensors alive, so that no other tensor gets the same `id`.
        self._uniform: dict[int, torch.Tensor] = {}
        """The results of `torch.rand`."""
        self._coins: dict[int, tuple[torch.Tensor, bool | None]] = {}
        """The comparisons of these with a number, and their results if certain."""
        self._if_finite: dict[int, tuple[torch.Tensor, bool]] = {}
        """The tests for finite numbers, and the value of all their elements if they pass."""
        self._decided: dict[int, tuple[torch.Tensor, bool]] = {}
        """The conditions of the guards. `is_valid = a and b` tests `a` again in `if is_valid`."""

    def follow(self, name: str, arguments: Tree, result: Tree) -> None:
        """Notes what the function `name` of PyTorch says about later branches."""
        if name == "rand":
            self._uniform[id(result)] = result
        elif name.strip("_") in _AT_RATE_0 and id(arguments[0]) in self._uniform:
            is_certain = isinstance(arguments[1], int | float) and arguments[1] <= 0
            self._coins[id(result)] = (result, _AT_RATE_0[name.strip("_")] if is_certain else None)
        elif name in _IF_FINITE:
            self._if_finite[id(result)] = (result, _IF_FINITE[name])
        elif name in _LOGIC:
            operands = arguments[:1] if name in ("all", "any") else arguments
            if operands and all(id(operand) in self._if_finite for operand in operands):
                values = [self._if_finite[id(operand)][1] for operand in operands]
                self._if_finite[id(result)] = (result, _LOGIC[name](values))

    def assume(self, name: str, condition: torch.Tensor, *message: str, **named: str) -> Tree:
        """Makes a guard of one of the `ASSERTIONS`, and returns its result if it holds."""
        complaint = "fails an assertion" + "".join(f" ({x})" for x in (*message, *named.values()))
        self._add_guard(condition.all(), Decision(True, complaint))
        return torch.tensor(True) if name == "_is_all_true" else None

    def decide(self, condition: torch.Tensor, site: Site) -> bool:
        """Returns `bool(condition)`. Raises UserError if both outcomes are possible."""
        if id(condition) in self._decided:
            return self._decided[id(condition)][1]
        if id(condition) in self._coins:
            _, outcome = self._coins[id(condition)]
            if outcome is None:
                raise UserError(
                    f"{self._origin()} branches on a random number, which the graph would fix for "
                    "all steps: switch that off, as with `layerdrop=0`"
                )
            return outcome
        if id(condition) in self._if_finite:
            _, outcome = self._if_finite[id(condition)]
            complaint = "has a branch for numbers that are not finite, which is not converted"
            return self._add_guard(condition, Decision(outcome, complaint))
        if site in self._decisions:
            return self._add_guard(condition, self._decisions[site])
        try:
            return bool(condition)  # PyTorch knows the value of a small constant
        except GuardOnDataDependentSymNode:
            undecided = _Undecided(branch_on_value(self._origin()))
            undecided.site = site
            raise undecided from None

    def _add_guard(self, condition: torch.Tensor, decision: Decision) -> bool:
        holds = condition.bool().reshape(()) == decision.outcome
        self.guards.append(Guard(holds, self._origin(), decision.complaint))
        self._decided[id(condition)] = (condition, decision.outcome)
        return decision.outcome


def branch_on_value(origin: Origin) -> str:
    """Returns the refusal of a branch that is no guard."""
    return origin.sentence(
        "branches on the value of a tensor, which is unknown while it is traced",
        edit="select with `torch.where`",
    )
