"""Values that change at some steps of a run, such as the batch size or the weights of a mixture.

A setting lists the changes as texts. `100:64` says that the value is 64 after 100 steps.
"""

import math
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from research.errors import UserError


class Piecewise[T]:
    """A value for each step (from 0)."""

    def __init__(self, parts: Iterable[tuple[int, T]]):
        self.parts = dict(parts)
        """Each value by the step from which it holds. The steps ascend from 0."""

    @staticmethod
    def of(value: Any) -> "Piecewise[Any]":
        """Returns `value` for all steps, unless it is piecewise already."""
        return value if isinstance(value, Piecewise) else Piecewise([(0, value)])

    @property
    def changes(self) -> list[int]:
        """The steps at which another value begins."""
        return [*self.parts][1:]

    def at(self, step: int) -> T:
        """Returns the value in `step`."""
        return self.parts[max(first for first in self.parts if first <= step)]

    def map[U](self, function: Callable[[T], U]) -> "Piecewise[U]":
        """Returns `function` of the value in each step."""
        return Piecewise((first, function(value)) for first, value in self.parts.items())

    def after(self, step: int) -> list[tuple[int, T]]:
        """Returns the parts of the steps from `step` on."""
        return [(step, self.at(step)), *(part for part in self.parts.items() if part[0] > step)]

    def until(self, step: int, later: "Piecewise[T]") -> "Piecewise[T]":
        """Returns these values for the steps before `step`, and the `later` ones from there on."""
        earlier = [part for part in self.parts.items() if part[0] < step]
        goes_on = bool(earlier) and earlier[-1][1] == later.at(step) and step not in later.parts
        return Piecewise(earlier + later.after(step)[goes_on:])

    def before(self: "Piecewise[int]", step: int) -> int:
        """Returns the sum over the steps before `step`: of batch sizes, the examples so far."""
        spans = zip(self.parts.items(), [*self.changes, step], strict=True)
        return sum(value * max(min(end, step) - first, 0) for (first, value), end in spans)

    def steps_for(self: "Piecewise[int]", total: float) -> int:
        """Returns the smallest number of steps whose sum reaches a positive `total`."""
        first = max(step for step in self.parts if self.before(step) < total)
        return first - (self.before(first) - math.ceil(total)) // self.parts[first]


def read_changes[T](
    texts: Iterable[str], read: Callable[[int, str], T], option: str, form: str
) -> list[tuple[int, T]]:
    """Returns the steps and values of an `option`. Raises UserError, which describes their `form`,
    if the steps do not ascend, or if `read(step, value)` raises ValueError."""
    parts: list[tuple[int, T]] = []
    for text in texts:
        step, _, value = text.partition(":")
        try:
            if int(step) <= (parts[-1][0] if parts else -1):
                raise ValueError
            parts.append((int(step), read(int(step), value)))
        except ValueError:
            raise UserError(f"{option} has {text!r:.60}, but needs ascending {form}") from None
    return parts


def as_texts(changes: Any) -> Any:
    """Returns a dict such as `{100: 64}` or `{100: (0.2, 0.8)}` as the texts of a setting."""
    if not isinstance(changes, Mapping):
        return changes
    rows = {step: row if isinstance(row, tuple | list) else [row] for step, row in changes.items()}
    return tuple(f"{step}:{','.join(map(str, row))}" for step, row in rows.items())
