"""The signals that ask a command to save and stop. Runs, launchers and sweeps all use them."""

import signal
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from typing import Any

from research.hosts.launcher.output import tolerant_output

WARNINGS = (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
"""Signals of a terminal that closes, and of schedulers."""

SIGNALS = (signal.SIGINT, signal.SIGTERM, *WARNINGS)


@contextmanager
def handled(
    handler: Callable[[int], object], numbers: Iterable[int] = SIGNALS
) -> Iterator[dict[int, Any]]:
    """Calls `handler` at each signal, and yields the handlers that it replaces.

    Does nothing outside of the main thread. A warning that is ignored, as under `nohup`, stays so.
    Output cannot fail meanwhile, because the same signal may have ended its reader.
    """
    previous, is_main = {}, threading.current_thread() is threading.main_thread()
    with tolerant_output() if is_main else nullcontext(), ExitStack() as stack:
        for number in numbers if is_main else ():
            if number not in WARNINGS or signal.getsignal(number) not in (signal.SIG_IGN, None):
                previous[number] = signal.signal(number, lambda number, _: handler(number))
                stack.callback(signal.signal, number, previous[number])
        yield previous


@contextmanager
def blocked_signals(but: int | None = signal.SIGUSR1) -> Iterator[None]:
    """Blocks SIGNALS for the processes that start in this context. SIGUSR1 asks for their stacks.

    SLURM and terminals signal every process of a job, also those that a run needs in order to save.
    """
    previous = signal.pthread_sigmask(signal.SIG_BLOCK, [each for each in SIGNALS if each != but])
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous)
