"""Shows messages, warnings and a spinner to the user.

Only process 0 prints them, so that each appears once. The spinner names what the program is doing,
so that a terminal is never silent.

A message never excuses a wrong result, since nobody reads the log of a job that has ended with
status 0. So each function here makes a claim, and there is none for a result:

| what has happened | call |
|---|---|
| the same result needs more time or memory | `warn_of_cost` |
| a disk, a host or a report has failed, and the result is as it would be | `warn_of_failure` |
| a site of a federation has failed, and the rounds go on by their rules | `warn_of_failure` |
| Reigen has done what was asked, and names a choice or a count | `inform` |
| the result may be wrong | make it right, raise `UserError`, or `risks.refuse_unless_accepted` |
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
_printed: set[str] = set()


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


def warn_of_cost(line: str) -> None:
    """Warns once of lost time or memory. The result must be the same as without this cost."""
    if _is_new(line):
        _print_aside("warning", line)


def warn_of_failure(line: str) -> None:
    """Warns of a failure that has changed no result, such as a page that was not written."""
    _print_aside("warning", line)


def inform(line: str) -> None:
    """Names a choice or a count on standard error, so that it stays out of a command's output."""
    _print_aside("note", line)


def inform_once(line: str) -> None:
    """Calls `inform`, unless this process has printed the same line."""
    if _is_new(line):
        inform(line)


def forget_printed() -> None:
    """Lets the lines that appear only once appear again."""
    _printed.clear()


def _is_new(line: str) -> bool:
    if line in _printed or _is_silenced.get():
        return False
    _printed.add(line)
    return True


def _print_aside(kind: str, line: str) -> None:
    if is_first() and not _is_silenced.get():
        print(f"{kind}: {printable(worded(line))}", file=sys.stderr, flush=True)


@contextlib.contextmanager
def errors_as_warnings(problem: str) -> Iterator[None]:
    """Turns every error into a warning that begins with `problem`, and prints the same one only
    once. Use it for what a run can do without."""
    try:
        yield
    except Exception as error:
        line = f"{problem} ({type(error).__name__}: {error})"
        if _is_new(line):
            warn_of_failure(line)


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
