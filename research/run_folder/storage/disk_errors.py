"""Repeats reads that have failed, and explains the errors of disks in words for users."""

import contextlib
import errno
import fnmatch
import logging
import os
import re
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path

from research.base.outages import with_three_attempts

PROBE_BYTES = 4096


def repeated[Result](read: Callable[[], Result], *others: type[Exception]) -> Result:
    """Returns `read()`, and tries again after a failure of the disk or one of the `others`."""
    return with_three_attempts(
        read, lambda error: is_failed_read(error) or isinstance(error, others), pause=0.05
    )


def names_in(folder: Path) -> list[str]:
    """Returns the names in a folder like `glob("*")`, but raises OSError if the disk fails."""
    with contextlib.suppress(FileNotFoundError, NotADirectoryError, PermissionError):
        return repeated(lambda: os.listdir(folder))
    return []


def matching(folder: Path, pattern: str) -> list[Path]:
    """Is `folder.glob(pattern)` for the names in one folder, with the errors of `names_in`."""
    return [folder / name for name in fnmatch.filter(names_in(folder), pattern)]


def files_below(folder: Path) -> list[Path]:
    """Returns the files in a folder and further down, with the errors of `names_in`."""

    def fail(error: OSError) -> None:
        if not isinstance(error, FileNotFoundError | NotADirectoryError | PermissionError):
            raise error

    found = repeated(lambda: [*os.walk(folder, onerror=fail)])
    return [Path(parent, name) for parent, _, names in found for name in names]


def is_failed_read(error: BaseException) -> bool:
    """Returns whether `error` comes from the operating system, and does not say that a file is
    missing."""
    return _number(error) not in (None, errno.ENOENT, errno.ENOTDIR)


def is_disk_error(error: BaseException) -> bool:
    """Returns whether `error` comes from the operating system and not from the program."""
    # Orbax raises these without a number if a `stat` has failed.
    return _number(error) is not None or isinstance(error, FileNotFoundError | NotADirectoryError)


def is_disk_full(error: BaseException) -> bool:
    """Returns whether `error` means that the disk or the quota is full, whichever library raised
    it."""
    return _number(error) in (errno.ENOSPC, errno.EDQUOT)


def reason(error: BaseException) -> str:
    """Returns a short reason, such as `Permission denied`."""
    number = _number(error)
    if number is not None:
        return os.strerror(number)
    text = " ".join(str(error).split())[:200]
    return f"{type(error).__name__}: {text}" if text else type(error).__name__


def _number(error: BaseException) -> int | None:
    """Returns the number of an error of the operating system, or None for another error.

    Tensorstore raises ValueError for both, with a text that contains the number.
    """
    if isinstance(error, OSError) and error.errno is not None:
        return error.errno
    text = str(error)
    if match := re.search(r"os_error_code='(\d+)'|OS error (\d+)", text):
        return int(match[1] or match[2])
    for number in (errno.ENOSPC, errno.EDQUOT):
        if os.strerror(number).lower() in text.lower():
            return number
    return None


def check_writing(folder: Path) -> None:
    """Writes a temporary file to `folder`. Raises OSError if this process cannot do that."""
    with tempfile.TemporaryFile(dir=folder, buffering=0) as file:
        file.write(os.urandom(PROBE_BYTES))


def quiet_orbax() -> None:
    """Hides the log of Orbax, which has the traceback of every error that it also raises."""
    logging.getLogger("absl").addFilter(_is_not_of_orbax)
    logging.getLogger("asyncio").addFilter(_is_no_task_of_orbax)
    logging.getLogger("asyncio").addFilter(_is_no_future_of_orbax)


def _is_not_of_orbax(record: logging.LogRecord) -> bool:
    return "orbax" not in Path(record.pathname).parts


def _is_no_task_of_orbax(record: logging.LogRecord) -> bool:
    """Orbax raises the first error of its writes, and asyncio would log the others."""
    return not re.match(r"Task exception was never retrieved\n.*/orbax/", record.getMessage())


def _is_no_future_of_orbax(record: logging.LogRecord) -> bool:
    """Such an error can also be left in a future, which does not name its code as a task does."""
    message = record.getMessage()
    if not record.exc_info or not re.match(r"\w*Future exception was never retrieved", message):
        return True
    _, _, traceback = record.exc_info
    if traceback is None:  # it comes straight from Tensorstore, which names the file
        return ".orbax-checkpoint-tmp" not in message
    return "orbax" not in Path(traceback.tb_frame.f_code.co_filename).parts


def hide_closed_loops() -> None:
    """Hides tracebacks that follow a failed write.

    Orbax closes its event loop at the first error. Tensorstore still tells the loop about the end
    of the other writes, and Python prints a traceback for each.
    """
    if getattr(sys.unraisablehook, "func", None) is not _hide_closed_loop:
        sys.unraisablehook = partial(_hide_closed_loop, sys.unraisablehook)


def _hide_closed_loop(
    previous: Callable[["sys.UnraisableHookArgs"], object], unraisable: "sys.UnraisableHookArgs"
) -> None:
    if f"{unraisable.exc_value}" != "Event loop is closed":  # at exit, all global names are gone
        previous(unraisable)
