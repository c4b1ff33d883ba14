"""Tells an open run about the calls of compiled steps. Neither of the two imports the other."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import NamedTuple

from research.base import Tree


class StepCall(NamedTuple):
    """A call that is about to run. It may then donate its arguments."""

    function: Callable[..., Tree]
    arguments: Sequence[Tree]
    named: Mapping[str, Tree]


_listeners: list[Callable[[StepCall], None]] = []


def announce_step(
    function: Callable[..., Tree], arguments: Sequence[Tree], named: Mapping[str, Tree]
) -> None:
    """Gives a call of the user's `function` to all listeners, of any thread."""
    for listener in tuple(_listeners):
        listener(StepCall(function, arguments, named))


@contextmanager
def listening_to_steps(listener: Callable[[StepCall], None]) -> Iterator[None]:
    """Gives `listener` all calls while the context lasts."""
    _listeners.append(listener)
    try:
        yield
    finally:
        _listeners.remove(listener)
