"""Ends all processes of a run with one sentence and one status, as soon as one of them fails.

Otherwise the others would wait in a collective operation until JAX aborts them, minutes later. A
process that fails writes the reason to the coordination service, where a thread of every process
looks for it twice a second. Then

1. `check` and `wait_for` raise the reason in the main thread, which closes its files and ends;
2. if the main thread waits for other processes or for a disk, and does not end within
   `UNWIND_SECONDS`, the thread prints the sentence and ends the process.

In an elastic launch, the supervisor ends the other processes, and the reason stays in this process.
"""

import atexit
import contextlib
import json
import os
import re
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import wait
from dataclasses import asdict, dataclass, field
from types import TracebackType
from typing import Any, NoReturn

from research.base.threads import in_background
from research.errors import RunError, UserError
from research.hosts.launcher.supervision import is_elastic, send_report

UNWIND_SECONDS = 3.0
"""Time that the main thread has to end after a failure."""

LEAVE_SECONDS = UNWIND_SECONDS + 2.0
"""Time that the process with the coordination service waits for the others to end."""

EXIT_SECONDS = 0.5
"""Time from a process's last message to its exit, on a busy machine."""

POLL_SECONDS = 0.5
"""Time between two looks at the coordination service."""

MAX_MESSAGE = 1000
"""Maximum length of a reason, in characters."""

_KEY = "research/failure"


@dataclass(frozen=True)
class Failure:
    """The reason why a process ends."""

    process: int
    message: str
    status: int
    """Exit status of all processes."""
    host: str = field(default_factory=socket.gethostname)

    def __str__(self) -> str:
        if self.process == _process():
            return self.message
        on_host = "" if self.host == socket.gethostname() else f" on host {self.host}"
        return f"process {self.process}{on_host}: {self.message}"


_connection: Any = None  # JAX's state of the connection, if there are several processes
_is_shared = False  # whether failures go to the coordination service
_first: Failure | None = None
_ending = threading.Lock()  # held by the thread that ends this process
_exiting = threading.Event()  # set when this process exits normally


def follow(connection: Any) -> None:
    """Starts to follow the failures of other processes. `connection` is JAX's state."""
    global _connection, _is_shared
    _connection, _is_shared = connection, not is_elastic()
    if _is_shared:
        thread = threading.Thread(target=_follow, name="failures", daemon=True)
        thread.start()
        atexit.register(_stop_following, thread)


def _stop_following(thread: threading.Thread) -> None:
    """Ends the thread before Python does: that would abort the process if the thread is in JAX's
    client."""
    _await_exit_of_others()
    _exiting.set()
    thread.join(LEAVE_SECONDS)


def _await_exit_of_others() -> None:
    """Waits some seconds until all processes exit, because one may still fail after the last
    collective. JAX's exit hook waits for them too, but would then abort this process."""
    client = _connection.client
    if client is None:  # the processes have disconnected
        return
    deadline = time.monotonic() + LEAVE_SECONDS
    with contextlib.suppress(RuntimeError):  # the time is over, or the service has gone
        if _process() == 0:
            _await_others("exiting", deadline)
        client.key_value_set(f"{_KEY}-exiting/{_process()}", "")
        client.blocking_key_value_get(f"{_KEY}-exiting/0", _milliseconds_until(deadline))


def _await_others(event: str, deadline: float) -> None:
    """Lets process 0 wait until all others have reported an `event`. Raises RuntimeError at the
    `deadline`."""
    for other in range(1, _connection.num_processes):
        key = f"{_KEY}-{event}/{other}"
        _connection.client.blocking_key_value_get(key, _milliseconds_until(deadline))


def _milliseconds_until(deadline: float) -> int:
    return max(1, round(1000 * (deadline - time.monotonic())))


def check() -> None:
    """Raises the failure of any process, if there is one: UserError or RunError."""
    if _first is not None:
        raise (UserError if _first.status == 2 else RunError)(str(_first))


def has_failed() -> bool:
    """Returns whether a process has failed, so that waiting for the others makes no sense."""
    return _first is not None


def wait_for[Result](action: Callable[[], Result]) -> Result:
    """Returns `action()`, which waits for other processes. Raises their failure meanwhile.

    With several processes, `action` runs in another thread. So the main thread still handles
    signals, which a call of JAX's client would delay until its end.
    """
    if _connection is None:
        return action()
    future = in_background(action)
    while not wait([future], 0.1).done:
        check()
    if future.exception() is not None:
        check()  # the cause comes before its consequence
    return future.result()


class LostConnection(RuntimeError):
    """The error of JAX's coordination service in a wait for other processes."""


_LOST_IN_COLLECTIVE = re.compile(r"Gloo .*?(Connection (?:reset|closed) by peer|Broken pipe)")


def explain_lost_process(error: BaseException) -> str | None:
    """Returns a sentence if `error` only shows that another process has gone."""
    if isinstance(error, LostConnection):
        cause = str(error)
    elif isinstance(error, RuntimeError | ValueError) and (
        lost := _LOST_IN_COLLECTIVE.search(str(error))
    ):
        cause = lost[1]
    else:
        return None
    return (
        f"another process has ended or cannot be reached ({cause}): look at its output, and "
        "continue from the last checkpoint"
    )


def fail_in_background(message: str) -> None:
    """Ends all processes because of a failure in another thread than the main one."""
    _announce(message, 1)
    if not _is_shared:
        threading.Thread(target=_end_late, name="failures", daemon=True).start()


def agree(message: str, status: int) -> tuple[str, int]:
    """Announces that this process ends with an error. Returns the sentence to print and the exit
    status, on which all processes agree: those of the process that failed first.

    Does not return if another thread is ending this process already.
    """
    if _connection is None:
        send_report(failed=message[:MAX_MESSAGE], status=status)
        return message, status
    _ending.acquire()
    first = _announce(message, status)
    _report(first)
    is_same = first.message in message or message in first.message
    return message if is_same else str(first), first.status


def exit_process(status: int) -> NoReturn:
    """Ends this process with `status`, after a failure of the command.

    If there are several processes, this one must not exit normally. JAX's exit hook would wait for
    the others, and they wait for this process in a collective.
    """
    if _connection is None:
        sys.exit(status)
    if _first is not None and _is_shared:
        _let_others_leave()
    exit_immediately(status)


def exit_immediately(status: int) -> NoReturn:
    """Ends this process at once, without Python's exit hooks.

    This is also necessary after a caught KeyboardInterrupt. If the signal came during an `exec` of
    source text, for example by a dataclass, a normal exit would ignore `status`.
    """
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(status)


def end_with_traceback(
    kind: type[BaseException], error: BaseException, traceback: TracebackType | None
) -> None:
    """Prints an error that nothing has caught, and ends this process. Replaces `sys.excepthook`.

    If another process failed before with another error, this error is a consequence. Then only the
    other one is printed.
    """
    if kind is KeyboardInterrupt or is_elastic():
        sys.__excepthook__(kind, error, traceback)
        exit_process(128 + signal.SIGINT if kind is KeyboardInterrupt else 1)
    _ending.acquire()
    lines = str(error).strip().splitlines()
    message = f"{kind.__name__}: {lines[0]}" if lines else kind.__name__
    lost = explain_lost_process(error)
    first = _announce(lost or message, 1)
    is_cause = first.process == _process() or first.message == message[:MAX_MESSAGE]
    is_from_background = str(error) == first.message  # `check` has raised it in any place
    if is_cause and not lost and not is_from_background:
        sys.__excepthook__(kind, error, traceback)
    else:
        print(f"error: {first}", file=sys.stderr, flush=True)
        _report(first)
    exit_process(first.status)


def _process() -> int:
    return 0 if _connection is None else _connection.process_id


def _announce(message: str, status: int) -> Failure:
    """Publishes a failure of this process. Returns the first failure of all processes."""
    global _first
    failure = Failure(_process(), message[:MAX_MESSAGE], status)
    if _first is None and _is_shared:
        client = _connection.client
        try:
            client.key_value_set(_KEY, json.dumps(asdict(failure)))
        except RuntimeError:  # another process was faster, or the service has gone
            with contextlib.suppress(RuntimeError):
                failure = Failure(**json.loads(client.blocking_key_value_get(_KEY, 1000)))
    _first = _first or failure
    return _first


def _report(first: Failure) -> None:
    """Tells the launcher why this process ends, so that it names the cause only once."""
    if first.process == _process():
        send_report(failed=first.message, status=first.status)
    else:
        send_report(follows=first.process)


def _follow() -> None:
    global _first
    text = None
    while text is None and not _exiting.wait(POLL_SECONDS):
        try:
            text = _connection.client.key_value_try_get(_KEY)
        except RuntimeError as error:
            if "NOT_FOUND" not in str(error):  # the processes have disconnected
                return
    if text is None:
        return
    _first = _first or Failure(**json.loads(text))
    _end_late()


def _end_late() -> None:
    """Ends this process if its main thread does not."""
    time.sleep(UNWIND_SECONDS)
    if _first is not None and _ending.acquire(blocking=False):
        _report(_first)
        with contextlib.suppress(OSError):  # nobody reads it any more
            os.write(2, f"error: {_first}\n".encode())  # the main thread may hold stderr's lock
        if _is_shared:
            _let_others_leave()
        os._exit(_first.status)


def _let_others_leave() -> None:
    """Waits for the others if the coordination service is in this process: without the service, JAX
    would abort them."""
    client, deadline = _connection.client, time.monotonic() + LEAVE_SECONDS
    if client is None:  # the processes have disconnected
        return
    try:
        if _connection.service is None:
            client.key_value_set(f"{_KEY}-seen/{_process()}", "")
            return
        _await_others("seen", deadline)
        time.sleep(EXIT_SECONDS)
    except RuntimeError:  # the time is over, or the service has gone
        return
