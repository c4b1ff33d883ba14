"""Shows messages, warnings and a spinner to the user.

Only process 0 prints them, so that each appears once. The spinner names what the program is doing,
so that a terminal is never silent.
"""

import contextlib
import sys
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Any

from research.base.plain_text import printable
from research.errors import worded
from research.hosts.group.processes import is_first

_is_silenced: ContextVar[bool] = ContextVar("is_silenced", default=False)


@contextlib.contextmanager
def silenced() -> Iterator[None]:
    """Hides messages and warnings, for a trial with settings that the user has not chosen."""
    token = _is_silenced.set(True)
    try:
        yield
    finally:
        _is_silenced.reset(token)


def log(line: str) -> None:
    """Prints one line on standard output."""
    if is_first() and not _is_silenced.get():
        print(printable(worded(line)), flush=True)


def warn(line: str) -> None:
    """Prints one warning on standard error."""
    if is_first() and not _is_silenced.get():
        print(f"warning: {printable(worded(line))}", file=sys.stderr, flush=True)


class _WarnOnce:
    """Prints a warning, unless this process has printed the same one."""

    def __init__(self) -> None:
        self._printed: set[str] = set()

    def __call__(self, line: str) -> None:
        if line not in self._printed and not _is_silenced.get():
            self._printed.add(line)
            warn(line)

    def cache_clear(self) -> None:
        """Forgets the warnings that were printed."""
        self._printed.clear()


warn_once = _WarnOnce()


@contextlib.contextmanager
def errors_as_warnings(problem: str) -> Iterator[None]:
    """Turns every error into a warning that begins with `problem`, and prints the same one only
    once. Use it for what a run can do without."""
    try:
        yield
    except Exception as error:
        warn_once(f"{problem} ({type(error).__name__}: {error})")


DRAWINGS_PER_SECOND = 5

_shown: Any = None
"""The spinner on the terminal, a `rich.progress.Progress`."""


def is_terminal() -> bool:
    """Returns whether standard output is a terminal that can redraw a line."""
    from rich.console import Console  # 0.2 s, which `research --help` does not need

    return sys.stdout.isatty() and not Console().is_dumb_terminal


def is_notebook() -> bool:
    """Returns whether this process is the kernel of a notebook."""
    shell = getattr(sys.modules.get("IPython"), "get_ipython", lambda: None)()
    return hasattr(shell, "kernel")


@contextlib.contextmanager
def spinner(phase: str) -> Iterator[None]:
    """Shows the name of a phase and its seconds while the context runs.

    Shows nothing in a log, within another spinner, and on all processes but the first.
    """
    global _shown
    if _shown is not None or not is_first() or not is_terminal():
        yield
        return
    from rich.console import Console
    from rich.progress import Progress, SpinnerColumn, TextColumn, TimeElapsedColumn

    columns = (SpinnerColumn(), TextColumn("{task.description}"), TimeElapsedColumn())
    _shown = Progress(
        *columns, console=Console(), transient=True, refresh_per_second=DRAWINGS_PER_SECOND
    )
    _shown.add_task(phase, total=None)
    try:
        with _shown:
            yield
    finally:
        _shown = None


@contextlib.contextmanager
def hidden_spinner() -> Iterator[None]:
    """Hides the spinner while the context runs, for output that redraws lines itself."""
    if _shown is None:
        yield
        return
    _shown.stop()
    try:
        yield
    finally:
        _shown.start()


def print_summary(**lines: Any) -> None:
    """Prints a line for each fact about a run. The values of several calls are aligned, too."""
    for name, value in lines.items():
        log(f"{name.replace('_', ' '):<10}  {value}")
