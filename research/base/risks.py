"""The one way to continue where a result may be wrong: the user accepts a risk by its name.

Code that finds such a case calls `refuse_unless_accepted`. A command opens `accepting` with the
names in `run.accept`. The run's folder records each risk that was really met, and reports repeat
it. `run_folder/storage/risk_records.py` has that file.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import NamedTuple

from research.base.scoped import Scoped
from research.errors import UserError

STANDING = (
    "simulated-privacy",
    "leaked-validation",
    "weak-estimates",
    "uneven-examples",
    "fewer-layers",
    "omitted-text",
    "lost-transform",
)
"""Risks that follow from a run's settings. Their acceptance stays in these settings."""

EVENTS = ("changed-examples", "changed-training")
"""Risks that arise at one resume. Only the start that states such a name accepts it, so that an
old acceptance never covers another change."""

NAMES = (*STANDING, *EVENTS)
"""All risks. docs/command_line.md explains each of them."""


class Risk(NamedTuple):
    """A risk that a run has met."""

    name: str
    cause: str


class _Acceptance(NamedTuple):
    stated: tuple[str, ...] = ()
    recorded: tuple[Risk, ...] = ()
    met: list[Risk] | None = None


_ACCEPTANCE = Scoped(_Acceptance())


def check_names(names: Iterable[object]) -> None:
    """Raises UserError for a name that no risk has."""
    for name in names:
        if name not in NAMES:
            raise UserError(f"--run.accept has {name!r}, but the risks are {', '.join(NAMES)}")


@contextmanager
def accepting(stated: Iterable[str], recorded: Iterable[Risk] = ()) -> Iterator[list[Risk]]:
    """Accepts the `stated` names in this context, and yields the list of the risks that it meets.

    A risk that the run has `recorded` with the same cause needs no name, so a requeued job does
    not have to ask again.
    """
    met: list[Risk] = []
    with _ACCEPTANCE.changed(stated=tuple(stated), recorded=tuple(recorded), met=met):
        yield met


def acceptance() -> Callable[[], AbstractContextManager[object]]:
    """Returns a function that lets another thread accept what the present context does."""
    return partial(_ACCEPTANCE.changed, **_ACCEPTANCE.now._asdict())


def refuse_unless_accepted(name: str, cause: str, fix: str) -> None:
    """Raises UserError with the `cause`, the `fix` and the words that accept the risk `name`.

    The cause must tell this case from others, as by a digest or a value. It must also be the same
    at each start that meets this case, so it has no path of the run and no time.
    """
    assert name in NAMES, name
    risk = Risk(name, cause)
    stated, recorded, met = _ACCEPTANCE.now
    if met is None or (name not in stated and risk not in recorded):
        raise UserError(
            f'{cause}: {fix}, or accept this risk with --run.accept {name} (accept="{name}" in '
            "Python)"
        )
    if risk not in met:
        met.append(risk)


def met_risks() -> list[Risk]:
    """Returns the risks that the present context has met and accepted."""
    return list(_ACCEPTANCE.now.met or ())
