"""Errors that the `research` command reports in one sentence, without a traceback.

Their messages name options of the command line. In IPython and notebooks they name Python's
arguments instead, and their tracebacks have only the user's own lines.
"""

import inspect
import os
import re
import sys
import sysconfig
import traceback
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import cached_property
from typing import Any

__all__ = [
    "BudgetReached",
    "BudgetSpent",
    "Diverged",
    "Interrupted",
    "Preempted",
    "RunError",
    "UserError",
]

INTERRUPTED = 130
"""Exit status of the `research` command after Ctrl-C, as shells report it."""


def in_one_line(error: BaseException) -> str:
    """Returns the type of an exception and the first line of its message."""
    return f"{type(error).__name__}: {(str(error).strip() or 'no message').splitlines()[0]:.400}"


def _shell() -> Any:
    return getattr(sys.modules.get("IPython"), "get_ipython", lambda: None)()


def is_interactive() -> bool:
    """Returns whether this process is a session of IPython, or the kernel of a notebook."""
    return _shell() is not None


CHOICES: set[str] = set()
"""Names of all records that an option can choose, such as `diloco`."""

_OPTION = re.compile(
    r"(?<![^\s(`])--((?:algorithm|data|model|optimizer|mesh|run|sharding|adapter|pipeline|loss"
    r"|distillation|objective|after-step|on-evaluation|independent-examples|step|personal|keep"
    r"|missing|only-adapter|format)(?:\.[a-z0-9-]*[a-z0-9])*)(?![\w-])(?: ([\w.+-]*\w))?"
)
_NUMBER = re.compile(r"-?\d[\d.]*(e[-+]?\d+)?|None|True|False")


def worded(message: str) -> str:
    """Returns `message`, in IPython with Python's arguments in place of options and commands."""
    if not is_interactive():
        return message

    def argument(found: re.Match[str]) -> str:
        name, word = found[1].replace("-", "_"), found[2]
        if word and (word in CHOICES or _NUMBER.fullmatch(word)):
            return f"{name}={word!r}" if word in CHOICES else f"{name}={word}"
        return f"{name} {word}" if word else name

    def resume_call(found: re.Match[str]) -> str:
        return f"`research.resume({found[1]!r})`"

    message = message.replace("`research evaluate RUN FILE`", "`research.evaluate(run, file=...)`")
    message = re.sub(r"`research (train|resume|evaluate|export)`", r"`research.\1`", message)
    message = re.sub(r"`research resume '?([^`]+?)'?`", resume_call, message)
    return _OPTION.sub(argument, message)


class _Explained(BaseException):
    """An error whose message says all that a user needs."""

    def __str__(self) -> str:
        return worded(super().__str__())

    def _render_traceback_(self) -> list[str]:
        """Returns the lines that IPython shows. RESEARCH_TRACEBACK=1 shows all frames."""
        if os.environ.get("RESEARCH_TRACEBACK"):
            return "".join(traceback.format_exception(self)).splitlines()
        others = (*map(sysconfig.get_path, ("stdlib", "purelib")), os.path.dirname(__file__) + "/")
        errors = filter(None, (self, self.__cause__ or self.__context__))
        frames = [frame for error in errors for frame in traceback.extract_tb(error.__traceback__)]
        lines = []
        for frame in frames:
            if not frame.filename.startswith((*others, "<frozen", "<string")):
                cell = _shell() and _shell().compile.format_code_name(frame.filename)
                place = " ".join(cell) if cell else os.path.basename(frame.filename)
                lines.append(f"{place}, line {frame.lineno}: {frame.line}")
        return [*[*dict.fromkeys(lines)][-4:], f"\x1b[31m{type(self).__name__}\x1b[0m: {self}"]


class UserError(_Explained, Exception):
    """An invalid command or config. The message is one sentence that says what to change.

    The `research` command prints it without a traceback and exits with status 2.
    """

    place: str | None = None
    """The user's file and line with which the message begins, if it has one."""

    def at(self, place: str | None) -> "UserError":
        """Returns this error with `place` before its message, unless it already has one."""
        if place and not self.place:
            self.place, self.args = place, (f"{place}: {self}",)
        return self


def user_place(frames: Iterable[tuple[str, int | None]]) -> str | None:
    """Returns the first of some files and lines that is outside of libraries and this package."""
    package = os.path.dirname(__file__) + os.sep
    libraries = (sysconfig.get_path("stdlib"), sysconfig.get_path("purelib"), package, "<")
    return next((f"{file}:{line}" for file, line in frames if not file.startswith(libraries)), None)


def place_of_caller() -> str | None:
    """Returns the line of the user's code that is running."""
    return user_place(
        (frame.f_code.co_filename, line) for frame, line in traceback.walk_stack(None)
    )


def place_of_error(error: BaseException) -> str | None:
    """Returns the last line of the user's code that ran before `error` was raised."""
    frames = traceback.extract_tb(error.__traceback__)
    return user_place((frame.filename, frame.lineno) for frame in reversed(frames))


def place_of_class(kind: type) -> str | None:
    """Returns the file and line of a user's class, if Python knows them."""
    with suppress(OSError, TypeError):
        return f"{inspect.getfile(kind)}:{inspect.getsourcelines(kind)[1]}"
    code = getattr(inspect.unwrap(kind.__call__), "__code__", None)  # a class of a notebook
    return code and f"{code.co_filename}:{code.co_firstlineno}"


@contextmanager
def located(kind: type | None = None) -> Iterator[None]:
    """Gives a UserError the user's file and line: of the code that has led to it, or else of the
    class `kind` (None: of the caller)."""
    try:
        yield
    except UserError as error:
        error.at(place_of_error(error) or (place_of_class(kind) if kind else place_of_caller()))
        raise


class RunError(_Explained, Exception):
    """A run that could not continue. The message says why, and what to do.

    The `research` command prints it without a traceback and exits with status 1.
    """


class BudgetReached(RunError):
    """A private run that ended before the step that would exceed its budget."""


class HoldsRun(UserError):
    """The folder for a new run holds one. Another job may have begun it a moment ago."""


class BudgetSpent(UserError):
    """A private run that cannot continue, because its budget allows no further step."""


class Preempted(_Explained):
    """A run that received a signal to stop, and has saved its state. It can be resumed.

    Like KeyboardInterrupt it is no Exception, so it ends a loop over trials that catches those.
    The `research` command, and a script with `open_run`, exit with the status `STATUS`.
    """

    STATUS = 75
    """EX_TEMPFAIL of sysexits.h: a temporary failure, try again."""

    def __init__(self, message: str = "", run: Any = None):
        """`run` may also be a function that returns it, which is called at the first use."""
        super().__init__(message)
        self._run = run

    @cached_property
    def run(self) -> Any:
        """The `Run` that was stopped."""
        return self._run() if callable(self._run) else self._run


class Interrupted(Preempted, KeyboardInterrupt):
    """A run that Ctrl-C or the stop button of a notebook has stopped. Its state is saved."""

    STATUS = INTERRUPTED


STOP_STATUSES = (Preempted.STATUS, Interrupted.STATUS)
"""Exit statuses of a process whose run a signal has stopped."""


class Diverged(RunError):
    """A run that stopped because its loss, gradient or parameters were not finite."""
