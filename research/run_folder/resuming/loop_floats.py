"""Finds the variables from which a loop takes the floats among the arguments of its step.

A finished run never calls its step, so only these variables can show it another learning rate.
"""

import dis
import inspect
import math
import re
import traceback
from collections.abc import Iterator
from types import FrameType, ModuleType

from research.errors import user_place

MAX_FIELDS = 1000
"""Size of the largest dict or object that may hold hyperparameters."""


class LoopFloats:
    """The floats that the user's running function has, before its loop."""

    def __init__(self) -> None:
        frame = next(_frames_of_user(), None)
        self._code = frame and frame.f_code
        self.values = _floats_of(frame) if frame else {}
        """By names such as `rate` or `args.rate`. The name of a literal is its `repr`."""

    def of_call(self, arguments: list[float]) -> dict[str, float]:
        """Returns the `values` that the loop's running call names. `arguments` are the floats that
        the step gets."""
        frames = [*_frames_of_user()]
        words = {w for frame in frames if frame.f_code is self._code for w in _words_of_call(frame)}
        # A function around the step may also get other floats, such as a time.
        is_direct = bool(frames) and frames[0].f_code is self._code

        def is_named(name: str, value: float) -> bool:
            if name == repr(value):
                return value in arguments and name in words
            first, *fields = name.split(".")
            return first in words and (value in arguments or (is_direct and words >= {*fields}))

        return {name: value for name, value in self.values.items() if is_named(name, value)}

    def first_change(self, old: dict[str, float]) -> str | None:
        """Returns a phrase on the first of some earlier values that this start does not have."""
        for name, value in old.items():
            if (new := self.values.get(name, value)) != value:
                return f"`{name}` is {new} in place of {value}"
            if name == repr(value) and self.values and value not in self.values.values():
                return f"the loop no longer gives its step the number {value}"
        return None


def _frames_of_user() -> Iterator[FrameType]:
    frames = (frame for frame, _ in traceback.walk_stack(inspect.currentframe()))
    return (frame for frame in frames if user_place([(frame.f_code.co_filename, 0)]))


def _floats_of(frame: FrameType) -> dict[str, float]:
    floats = {repr(x): x for x in frame.f_code.co_consts if isinstance(x, float)}
    for name, value in (frame.f_globals | dict(frame.f_locals)).items():
        floats.update(_floats_in(value, name))
    return {name: value for name, value in floats.items() if math.isfinite(value)}


def _floats_in(value: object, name: str, depth: int = 2) -> Iterator[tuple[str, float]]:
    kind = type(value)  # `isinstance` would load a lazy object
    if issubclass(kind, float):
        yield name, float.__float__(value)  # type: ignore[arg-type]
    elif depth and not issubclass(kind, ModuleType) and not callable(value):
        for key, part in _fields_of(value).items():
            yield from _floats_in(part, f"{name}.{key}", depth - 1)


def _fields_of(value: object) -> dict[str, object]:
    """Returns the entries of a small dict, or the attributes of an object. It runs no user code."""
    try:
        fields = value if type(value) is dict else object.__getattribute__(value, "__dict__")
    except AttributeError:
        return {}
    return (
        {k: x for k, x in [*fields.items()] if type(k) is str} if len(fields) <= MAX_FIELDS else {}
    )


def _words_of_call(frame: FrameType) -> Iterator[str]:
    """Yields the names and literals in the expression of the call that `frame` is running."""
    instructions = [*dis.get_instructions(frame.f_code)]
    start, end = _span([each for each in instructions if each.offset <= frame.f_lasti][-1])
    for each in instructions:
        first, last = _span(each)
        if start <= first and last <= end:
            yield from (str(each.argval), *re.findall(r"\w+", str(each.argval)))


def _span(instruction: dis.Instruction) -> tuple[tuple[int, int], tuple[int, int]]:
    line, end_line, column, end_column = (x or 0 for x in instruction.positions or (0, 0, 0, 0))
    return (line, column), (end_line, end_column)
