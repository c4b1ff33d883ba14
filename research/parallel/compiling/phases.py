"""Tells a user who waits for the first step what it is doing, and then where the time went.

    still compiling, after 10 s
    the first step came after 41 s: 6 s planning, 5 s initializing, 8 s tracing, 22 s compiling

A quick start prints nothing. The user's own code between two phases does not count.
"""

import threading
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Literal

from research.base.garbage import collecting_rarely
from research.hosts.group.log import log

LONG = 10.0
"""Seconds from which a phase shows itself, and a start reports its times."""

Phase = Literal["planning", "initializing", "tracing", "compiling"]


class _Clock(threading.local):
    """The phases of one thread since its last report."""

    def __init__(self) -> None:
        self.seconds = defaultdict[Phase, float](float)
        self.open: list[Phase] = []
        """The running phases, innermost last. Only that one gets the time."""
        self.since = 0.0

    def book(self) -> None:
        now = time.perf_counter()
        if self.open:
            self.seconds[self.open[-1]] += now - self.since
        self.since = now


_CLOCK = _Clock()


@contextmanager
def phase(name: Phase) -> Iterator[None]:
    """Times a part of a start. Its many small objects also make Python collect garbage rarely."""
    running = _CLOCK.open

    def show() -> None:
        if running[-1:] == [name]:
            log(f"still {name}, after {LONG:.0f} s")

    timer = threading.Timer(LONG, show)
    timer.daemon = True
    timer.start()
    _CLOCK.book()
    running.append(name)
    try:
        with collecting_rarely():
            yield
    finally:
        timer.cancel()
        _CLOCK.book()
        running.pop()


def report_start() -> None:
    """Prints the times of the phases since the last report, if they were long."""
    if _CLOCK.open:  # this step is a part of another one's start, as when plans are timed
        return
    seconds = _CLOCK.seconds
    total = sum(seconds.values())
    if total >= LONG:
        parts = ", ".join(f"{each:.0f} s {name}" for name, each in seconds.items())
        log(f"the first step came after {total:.0f} s: {parts}")
    seconds.clear()
