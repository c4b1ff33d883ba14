"""The signals that ask a command to save and stop. Runs, launchers and sweeps all use them."""

import os
import signal
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from typing import Any

from research.hosts.launcher.output import tolerant_output

WARNINGS = (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
"""Signals of a terminal that closes, and of schedulers."""

SIGNALS = (signal.SIGINT, signal.SIGTERM, *WARNINGS)

_replaced: dict[object, dict[int, Any]] = {}
"""The handlers that each open `handled` has replaced, oldest first."""

_forking = threading.local()
"""Has the signal `mask` of a thread while it forks."""


@contextmanager
def handled(
    handler: Callable[[int], object], numbers: Iterable[int] = SIGNALS
) -> Iterator[dict[int, Any]]:
    """Calls `handler` at each signal, and yields the handlers that it replaces.

    Does nothing outside of the main thread. A warning that is ignored, as under `nohup`, stays so.
    Output cannot fail meanwhile, because the same signal may have ended its reader.
    A forked child gets the replaced handlers back, so that `Pool.terminate` can end it.
    """
    previous, is_main = {}, threading.current_thread() is threading.main_thread()
    with tolerant_output() if is_main else nullcontext(), ExitStack() as stack:
        for number in numbers if is_main else ():
            if number not in WARNINGS or signal.getsignal(number) not in (signal.SIG_IGN, None):
                previous[number] = signal.signal(number, lambda number, _: handler(number))
                stack.callback(signal.signal, number, previous[number])
        _replaced[key := object()] = previous
        stack.callback(_replaced.pop, key, None)
        yield previous


def _block_for_fork() -> None:
    # Python drops the signals that a child gets before `_restore_in_child`, unless they wait.
    _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS if _replaced else ())


def _unblock_after_fork() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _forking.mask)


def _restore_in_child() -> None:
    while _replaced:
        _, previous = _replaced.popitem()  # the innermost first
        for number, handler in previous.items():
            signal.signal(number, signal.SIG_DFL if handler is None else handler)
    _unblock_after_fork()


os.register_at_fork(
    before=_block_for_fork, after_in_parent=_unblock_after_fork, after_in_child=_restore_in_child
)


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
