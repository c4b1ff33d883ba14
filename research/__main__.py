"""The `research` command, which `python -m research` runs too.

Two things come before the other imports, which take seconds. Ctrl-C gets a handler that prints one
line. And the current folder moves to the end of the module search path, so that a file `queue.py`
in it does not replace Python's own module.
"""

import gc
import io
import os
import signal
import sys
from types import FrameType
from typing import NoReturn

from research.base.garbage import THRESHOLD
from research.errors import INTERRUPTED


def main() -> int:
    """Runs the command and returns its exit status."""
    search_current_folder_last()
    has_default_handler = signal.getsignal(signal.SIGINT) is signal.default_int_handler
    if has_default_handler:  # not in the background of a script, where Ctrl-C is ignored
        signal.signal(signal.SIGINT, _interrupt)
    _open_streams()
    collect_garbage_rarely()
    try:
        from research.tools.cli.main import main as run

        return run()
    finally:
        if "triton" not in sys.modules:  # it comes with PyTorch, and lists frozen objects as leaks
            gc.freeze()  # Python's exit would search all objects for garbage
        if has_default_handler:  # nothing is left to save
            signal.signal(signal.SIGINT, _end)


def collect_garbage_rarely() -> None:
    """Searches for reference cycles less often, until the process ends."""
    gc.set_threshold(THRESHOLD)


def search_current_folder_last() -> None:
    """Moves the current folder to the end of the module search path, if it is there."""
    try:
        here = os.getcwd()
    except OSError:  # somebody has deleted it
        return
    sys.path.sort(key=lambda folder: folder in ("", here))


def _open_streams() -> None:
    """Opens the standard streams that are closed (`>&-`), since the next file would take the place
    of one, and get its messages. Prints `?` for characters that a terminal does not know."""
    while (number := os.open(os.devnull, os.O_RDWR)) <= 2:
        os.set_inheritable(number, True)
    os.close(number)
    sys.stdout = sys.stdout or open(1, "w", closefd=False)  # noqa: SIM115 - open until the end
    sys.stderr = sys.stderr or open(2, "w", closefd=False)  # noqa: SIM115
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="replace")


def _interrupt(number: int, frame: FrameType | None) -> None:
    """Raises KeyboardInterrupt. Ends the process at once if it is importing a module, because
    libraries catch the exception there, or continue with half a module."""
    while frame is not None:
        if frame.f_code.co_filename.startswith("<frozen importlib"):
            _end(number, frame)
        frame = frame.f_back
    raise KeyboardInterrupt


def _end(number: int, frame: FrameType | None) -> NoReturn:
    try:
        os.write(2, b"error: interrupted\n")
    finally:  # the same Ctrl-C may have ended the reader
        os._exit(INTERRUPTED)


if __name__ == "__main__":
    sys.exit(main())
