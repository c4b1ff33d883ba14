"""Lets a process go on if nobody can take its output, so that a log never costs a checkpoint.

In `research train ... 2>&1 | tee log`, Ctrl-C ends `tee` too. A terminal can close, and the disk of
a log can be full.
"""

import contextlib
import errno
import os
import sys
from collections.abc import Callable, Iterator
from typing import Any


class _Tolerant:
    """A stream whose writes do not fail."""

    def __init__(self, stream: Any):
        self._stream, self._has_failed = stream, False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def write(self, text: str) -> int:
        self._attempt(lambda: self._stream.write(text))
        return len(text)

    def flush(self, is_last: bool = False) -> None:
        self._attempt(self._stream.flush, is_last)

    def _attempt(self, action: Callable[[], object], is_last: bool = False) -> None:
        try:
            action()
        except OSError as error:
            with contextlib.suppress(OSError):
                if is_last or error.errno == errno.EPIPE:  # or Python's exit would fail to flush
                    with open(os.devnull, "w") as null:
                        os.dup2(null.fileno(), self._stream.fileno())
            with contextlib.suppress(OSError):
                if not self._has_failed:
                    self._has_failed = True
                    os.write(2, f"warning: output is lost ({error.strerror})\n".encode())


@contextlib.contextmanager
def tolerant_output() -> Iterator[None]:
    """Turns errors of standard output and standard error into one warning each."""
    before = {name: stream for name in ("stdout", "stderr") if (stream := getattr(sys, name))}
    tolerant = {name: _Tolerant(stream) for name, stream in before.items()}
    vars(sys).update(tolerant)
    try:
        yield
    finally:
        for name, stream in tolerant.items():
            with contextlib.suppress(ValueError):  # the program has closed it
                stream.flush(is_last=True)
            if getattr(sys, name) is stream:
                setattr(sys, name, before[name])
