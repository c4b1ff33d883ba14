"""Stops all processes of a run at the same step, no matter which of them got the signal."""

import contextlib
import itertools
import json
import math
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from multiprocessing.process import BaseProcess
from types import FrameType
from typing import NamedTuple

from research.base.outages import reasons_to_give_up
from research.base.threads import in_background
from research.errors import Interrupted, Preempted
from research.hosts.group import failures, processes
from research.hosts.launcher.signals import SIGNALS, WARNINGS, handled
from research.hosts.launcher.supervision import GROWTH, dumps_stacks

BY_CALLBACK = "callback "
"""Beginning of the reason for a stop that the user's own function asks for."""

BY_BREAK = "the loop has ended early"
"""Reason for the end of a run whose user has left their own loop."""

AGREEMENT_SECONDS = 60
"""Time that the processes have to agree on the step at which they stop. A thread answers for each
process, also during a step or a compilation, so a process that stays silent counts as lost."""

WORKER_CHECK_SECONDS = 0.5
"""Time between two checks for dead workers, while a run that has got a signal waits for a batch."""

STUCK_CHECK_SECONDS = 0.5
"""Time between two checks whether the work that a signal waits for is stuck."""

WAITING_SECONDS = 20.0
"""Time for which a step still waits for other machines after a signal."""


class PhaseStopped(BaseException):
    """Ends a long phase on all processes. It is no error, so no handler of errors may catch it."""


_check_phase: ContextVar[Callable[[], None]] = ContextVar("check_phase", default=lambda: None)


def stop_point() -> None:
    """Raises PhaseStopped if a signal stops the run here, within `StopRequest.interrupting`.

    A long phase calls it before each batch, equally often on all processes.
    """
    _check_phase.get()()


@contextlib.contextmanager
def _checking(check: Callable[[], None]) -> Iterator[None]:
    token = _check_phase.set(check)
    try:
        yield
    finally:
        _check_phase.reset(token)


class _Point(NamedTuple):
    """A place at which a run can stop. Later points compare as larger."""

    step: int
    batch: int = 0
    """Number of a `stop_point` after this step (0: the end of the step itself)."""


class _Listeners:
    """The handlers of the signals, for all requests that are open at once.

    A script may train two runs in one loop, and close them in any order. Each gets every signal,
    and the last one gives the program its own handlers back.
    """

    current: "_Listeners | None" = None

    def __init__(self) -> None:
        self.functions: list[Callable[[int], None]] = []
        self.handlers = contextlib.ExitStack()
        free = [number for number in SIGNALS if number != signal.SIGUSR1 or not dumps_stacks()]
        self.previous = self.handlers.enter_context(handled(self._on_signal, free))
        self.installed = signal.getsignal(signal.SIGTERM)

    @classmethod
    @contextlib.contextmanager
    def joined(cls, function: Callable[[int], None]) -> Iterator[dict[int, object]]:
        """Calls `function` at each signal. Yields the handlers that hold when this context ends."""
        previous: dict[int, object] = {}
        if threading.current_thread() is not threading.main_thread():
            yield previous
            return
        if cls.current is None or cls.current.installed is not signal.getsignal(signal.SIGTERM):
            cls.current = cls()
        listeners = cls.current
        listeners.functions.append(function)
        try:
            yield previous
        finally:
            listeners.functions.remove(function)
            if not listeners.functions:
                listeners.handlers.close()
                previous.update(listeners.previous)

    def _on_signal(self, number: int) -> None:
        if has_loader_workers():
            self.handlers.enter_context(_dead_workers_end_only_a_fetch())
        for function in list(self.functions):
            function(number)


@contextlib.contextmanager
def _dead_workers_end_only_a_fetch() -> Iterator[None]:
    """Delays PyTorch's error for a dead worker until the loop waits for a batch.

    A scheduler signals the workers of a DataLoader too, and a step needs no worker to finish. But
    a fetch needs an error: it would wait forever for the rest of a batch that was half written.
    PyTorch's own check misses the workers of a fork server, which are no children of this process.
    """
    main_thread = threading.get_ident()

    def on_child(number: int, frame: FrameType | None) -> None:
        if any(worker.exitcode for worker in _awaited_workers(frame)):
            raise RuntimeError("a worker of the DataLoader has died")

    def interrupt_fetches() -> None:  # a worker may have died before the fetch
        if _awaited_workers(sys._current_frames().get(main_thread)):
            signal.pthread_kill(main_thread, signal.SIGCHLD)

    check_workers = signal.getsignal(signal.SIGCHLD)
    signal.signal(signal.SIGCHLD, on_child)
    is_over = threading.Event()
    try:
        with _repeating(interrupt_fetches, WORKER_CHECK_SECONDS, "loader workers", is_over):
            yield
    finally:
        signal.signal(signal.SIGCHLD, check_workers)


@contextlib.contextmanager
def _repeating(
    action: Callable[[], None], seconds: float, name: str, is_over: threading.Event
) -> Iterator[None]:
    """Calls `action` in a thread every few `seconds`, until the context ends or it `is_over`."""

    def repeat() -> None:
        while not is_over.wait(seconds):
            action()

    thread = threading.Thread(target=repeat, name=name, daemon=True)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()


def _awaited_workers(frame: FrameType | None) -> list[BaseProcess]:
    """Returns the workers of a DataLoader if the stack of a frame is within its `next`."""
    while frame is not None:
        is_of_loader = frame.f_globals.get("__name__") == "torch.utils.data.dataloader"
        if is_of_loader and frame.f_code.co_name == "__next__":
            return getattr(frame.f_locals["self"], "_workers", [])
        frame = frame.f_back
    return []


def has_loader_workers() -> bool:
    """Returns whether PyTorch watches the workers of a DataLoader."""
    handler = signal.getsignal(signal.SIGCHLD)
    return getattr(handler, "__module__", "").startswith("torch.")


class StopRequest:
    """A request to save and stop (a signal in any process), at the same step in all.

        with StopRequest() as stop:
            for step in range(start, steps):
                state = train_step(state, step)
                if stop.reached(step):
                    save(state, step)
                    break

    The first signal requests a stop after the current step, if possible. A later SIGINT raises
    KeyboardInterrupt at once. All processes enter the context, and call `reached` with the same
    increasing steps. With a single process, the request is just a flag. With several processes:

    1. In each process, a thread waits until the key `reason` appears in the coordination service.
       This costs a step nothing: `reached` takes a lock and compares two numbers.
    2. A process that gets a signal writes `reason` at once, since it may be waiting for a dead one.
    3. All threads wake and *hold the lock*. Each publishes the last step or `stop_point` after
       which its process continued. Process 0 publishes the latest of these points, and all stop at
       the next one. Then the threads release the lock.

    So no process has passed that one before the agreement, and none can pass it meanwhile. In step
    3, the threads wait only for each other, never for the training loops. So they finish even if
    one host has dispatched more steps than the others, and waits for them in a collective.

    A process that finishes without a stop writes `over` to `reason`. Later signals have no effect,
    because the run is ending anyway.
    """

    def __init__(self, on_request: Callable[[], None] = lambda: None) -> None:
        """Process 0 calls `on_request` at the first request. It may run in a signal handler."""
        self._on_request = on_request
        self.signal_name: str | None = None
        """Reason of the stop, such as "SIGTERM", as soon as this process knows it."""
        self._reason: str | None = None  # of a request in this process
        self._announced = False
        self.signals: list[int] = []
        """The signals that this process has received."""
        self._agreement: _Agreement | None = None
        self._handlers = contextlib.ExitStack()
        self._batches = itertools.count(1)
        self._signaled_at = math.inf
        self._check_stuck: Callable[[], None] = lambda: None

    def __enter__(self) -> "StopRequest":
        if processes.count() > 1:
            processes.barrier("stop request")  # a process that is still loading cannot answer
            self._agreement = _Agreement(self)
        self._previous = self._handlers.enter_context(_Listeners.joined(self._on_signal))
        reasons_to_give_up.append(self.is_overdue)
        self._handlers.callback(reasons_to_give_up.remove, self.is_overdue)
        return self

    def __exit__(self, *exception: object) -> None:
        self._handlers.close()
        if self._agreement is not None:
            self._agreement.propose("over")
        # The handler of submitit requeues the job. Now its state is saved.
        for number in dict.fromkeys(self.signals):
            if number in WARNINGS and callable(handler := self._previous.get(number)):
                handler(number, None)

    @property
    def is_end(self) -> bool:
        """Whether the run has reached its aim, so that nothing should start it again."""
        return (self.signal_name or "").startswith((BY_CALLBACK, BY_BREAK))

    def ask(self, reason: str) -> None:
        """Requests a stop without a signal, for example at a time limit. Returns immediately."""
        if self._reason is None:
            self._reason = reason
            self.announce(reason)

    def reached(self, step: int) -> bool:
        """Returns whether to stop after this step. The answer is the same on every process.

        Raises RunError if a process did not answer in time.
        """
        return self._reason_at(_Point(step)) is not None

    def is_agreed(self) -> bool:
        """Returns whether the processes have agreed to stop. Any thread may ask, at any time."""
        if self._agreement is None:
            return self._reason is not None
        self._agreement.propose(self._reason)
        return self._agreement.reason is not None

    def reason_after(self, step: int) -> str | None:
        """Returns why all processes stop at this point of their work after `step`, or None."""
        return self._reason_at(_Point(step, next(self._batches)))

    @contextlib.contextmanager
    def interrupting(self, step: int) -> Iterator[None]:
        """Lets a signal end the work after `step` at its next `stop_point`."""

        def check() -> None:
            reason = self.reason_after(step)
            # Nothing kills a run after these two requests, so its phase can finish.
            if reason is not None and not reason.startswith((BY_CALLBACK, GROWTH)):
                raise PhaseStopped

        with _checking(check):
            yield

    def is_overdue(self) -> bool:
        """Returns whether a signal has come so long ago that a step must no longer wait. One of
        several processes could not save without the others, and so waits on."""
        return processes.count() == 1 and time.monotonic() - self._signaled_at > WAITING_SECONDS

    def abandoning(self) -> contextlib.AbstractContextManager[None]:
        """Lets a step end at a `stop_point` once it `is_overdue`, as a round without its sites."""

        def check() -> None:
            if self.is_overdue():
                raise PhaseStopped

        return _checking(check)

    @contextlib.contextmanager
    def ending_if_stuck(self, is_stuck: Callable[[float], bool]) -> Iterator[None]:
        """Raises Preempted in the user's code if that does not return after a signal.

        `is_stuck` gets the seconds since the first signal, in any thread. One of several processes
        exits instead: it can save only with the others, and may wait for them in a collective.
        """
        if threading.current_thread() is not threading.main_thread():
            yield
            return
        is_over = threading.Event()
        main_thread = threading.get_ident()

        def is_due() -> bool:
            return self._signaled_at < math.inf and is_stuck(time.monotonic() - self._signaled_at)

        def check() -> None:
            if processes.count() == 1 and not is_over.is_set() and is_due():
                is_over.set()  # the user's `finally` clauses may take their time
                kind = Interrupted if self.signal_name == "SIGINT" else Preempted
                raise kind(f"{self.signal_name} has ended a loop that was stuck")

        def wake() -> None:
            if not is_due():
                return
            if processes.count() > 1:
                with contextlib.suppress(OSError):
                    os.write(2, f"{self.signal_name} has ended a loop that was stuck\n".encode())
                os._exit(1)  # a failure, since the last steps are not saved
            else:  # only a signal wakes a thread that waits for a lock or a pipe
                signal.pthread_kill(main_thread, signal.SIGTERM)

        self._check_stuck = check
        with _repeating(wake, STUCK_CHECK_SECONDS, "stuck loop", is_over):
            yield

    def _reason_at(self, point: _Point) -> str | None:
        if self._agreement is None:
            return self._reason
        return self._agreement.reason_at(point, self._reason)

    def announce(self, reason: str) -> None:
        """Stores the reason. Process 0 also prints it."""
        self.signal_name = reason
        if reason in signal.Signals.__members__:  # which another process may have received
            self._signaled_at = min(self._signaled_at, time.monotonic())
        if not self._announced and processes.is_first():
            self._announced = True
            # Not print(): the signal may have interrupted another print().
            erase = "\r\x1b[2K" if os.isatty(2) else ""  # a spinner or a live bar
            with contextlib.suppress(OSError):
                os.write(2, f"{erase}{reason}: stopping after this step\n".encode())
            self._on_request()

    def _on_signal(self, number: int) -> None:
        if self._reason is not None and number == signal.SIGINT:
            raise KeyboardInterrupt
        self._signaled_at = min(self._signaled_at, time.monotonic())
        self.signals.append(number)
        self.ask(signal.Signals(number).name)
        if self._agreement is not None:
            in_background(self.is_agreed)
        self._check_stuck()


class _Agreement:
    """The agreement between several processes, see `StopRequest`."""

    _numbers = itertools.count()  # equal on all processes, because they enter equally often

    def __init__(self, request: StopRequest) -> None:
        self.request = request
        self.client = processes.rendezvous().client
        self.prefix = f"research/stop/{next(self._numbers)}"
        self.lock = threading.Lock()
        self.passed = _Point(-1)  # last point after which this process continued
        self.stop_after: _Point | None = None
        self.reason: str | None = None  # the same on all processes
        self.thread = threading.Thread(target=self._wait, name="stop request", daemon=True)
        self.thread.start()

    def propose(self, reason: str | None) -> None:
        """Publishes a `reason`, if there is one, and waits for the agreement."""
        if reason is None or not self.thread.is_alive():
            return
        with contextlib.suppress(RuntimeError):  # another process was faster, or has gone
            self.client.key_value_set(f"{self.prefix}/reason", reason)
        self.thread.join(AGREEMENT_SECONDS)  # otherwise this process would pass the step

    def reason_at(self, point: _Point, reason: str | None) -> str | None:
        self.propose(reason)
        with self.lock:
            failures.check()
            if self.stop_after is not None and point > self.stop_after:
                return self.reason
            self.passed = point
            return None

    def _get(self, key: str, seconds: float) -> str:
        return self.client.blocking_key_value_get(f"{self.prefix}/{key}", round(seconds * 1000))

    def _get_point(self, key: str) -> _Point:
        return _Point(*json.loads(self._get(key, AGREEMENT_SECONDS)))

    def _wait(self) -> None:
        try:
            reason = self._get("reason", seconds=10 * 365 * 86400)
        except RuntimeError:  # the processes have disconnected
            return
        if reason == "over":
            return
        self.request.announce(reason)
        with self.lock:
            try:
                self.stop_after = self._latest_point()
                self.reason = reason
            except RuntimeError:
                failures.fail_in_background(
                    f"another process has ended or hangs, so the run cannot save at {reason}: "
                    "look at that process's output, and continue from the last checkpoint"
                )

    def _latest_point(self) -> _Point:
        """Returns the latest point that any process has passed."""
        key = f"{self.prefix}/passed/{processes.index()}"
        self.client.key_value_set(key, json.dumps(self.passed))
        if processes.is_first():
            last = max(self._get_point(f"passed/{other}") for other in range(processes.count()))
            self.client.key_value_set(f"{self.prefix}/stop_after", json.dumps(last))
        return self._get_point("stop_after")
