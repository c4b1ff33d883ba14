"""Tells an open run about the calls of compiled steps. Neither of the two imports the other."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, NamedTuple

from research.base import Tree

if TYPE_CHECKING:
    from jax.sharding import Mesh


class StepCall(NamedTuple):
    """A call that is about to run. It may then donate its arguments."""

    function: Callable[..., Tree]
    arguments: Sequence[Tree]
    named: Mapping[str, Tree]
    program: object
    """The same object for all calls that run the same compiled program."""
    lower: Callable[..., Tree]
    """Returns that program for the arguments, as `jax.jit(function).lower` does."""
    mesh: "Mesh"
    rows: int | None
    """The number of examples that its loss takes, if it has a batch."""


_listeners: list[Callable[[StepCall], None]] = []


def announce_step(call: StepCall) -> None:
    """Gives a call of the user's step to all listeners, of any thread."""
    for listener in tuple(_listeners):
        listener(call)


@contextmanager
def listening_to_steps(listener: Callable[[StepCall], None]) -> Iterator[None]:
    """Gives `listener` all calls while the context lasts."""
    _listeners.append(listener)
    try:
        yield
    finally:
        _listeners.remove(listener)
