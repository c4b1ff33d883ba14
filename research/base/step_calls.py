"""Tells an open run about the calls of compiled steps. Neither of the two imports the other."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, NamedTuple, Protocol
from weakref import WeakSet

from research.base import Tree

if TYPE_CHECKING:
    from jax.extend.core import Jaxpr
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


class ReportingState:
    """A node in the state of a loop whose step has metrics of its own, such as the ε spent."""

    report: Callable[[Tree], Mapping[str, float]]
    """Returns these metrics, given the whole state. It waits for the devices."""


class SecretInputs:
    """An argument of a step of which not even a digest may be stored, such as DP-SGD's sample."""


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


paddings_of_runs: list[dict[str, str]] = []
"""For each open run, the padding that its steps skip, by their names and shapes. A first batch
decides that, and it changes the rounding. So a resume must not decide again."""


class TracedStep(Protocol):
    """A step of `research.jit`."""

    _name: str

    def _as_written(self, arguments: tuple[Tree, ...], named: dict[str, Tree]) -> "AsWritten": ...


class AsWritten(NamedTuple):
    """A step as the user has written it: on one device, and without backward passes."""

    program: "Jaxpr"
    static: list[bool | int | float | str]
    """The flags, numbers and texts that Python gets as arguments."""
    algorithm: object = None
    """The algorithm around the step, if any. Such a step is known without the call's arguments."""


live_steps: WeakSet[TracedStep] = WeakSet()
"""The steps that the script has defined. A finished run never sees a call of them."""

after_traced_step: list[Callable[[TracedStep, object, tuple[Tree, ...], dict[str, Tree]], None]]
after_traced_step = []
"""The functions that get each such step after its call, with its plan and the user's arguments."""

before_traced_step: list[Callable[[TracedStep, tuple[Tree, ...], dict[str, Tree]], None]] = []
"""The same before the call, which may then have no plan yet."""
