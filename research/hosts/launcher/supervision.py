"""Ties a process to the launcher that started it: reports, orders and a lifeline.

Messages go through two pipes:

    RESEARCH_BEATS    descriptor for reports of the process: one JSON object per line
    RESEARCH_ORDERS   descriptor for orders to the process, in the same form

A process reports finished steps, slow work, its current phase, its run folder and the reason of a
failure. The launcher can order it to explain itself, and the supervisor of an elastic launch can
order it to stop. Without a launcher, the functions here do nothing.

The lifeline is a third pipe, which ends a process soon after the death of its launcher. The
launcher has the writing end of a pipe open, and never writes. If a process reads the end of the
file, the launcher is dead, even after kill -9. (Linux can send a signal at the parent's death, but
macOS cannot.) The process then saves its state and ends, so that the run can be resumed. It ends at
once if it has nothing to save, or cannot save because another process of the run is missing.
"""

import contextlib
import faulthandler
import io
import json
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from queue import SimpleQueue
from typing import IO, Any

from research.hosts.launcher.watchdog import LOADING, SAVING_PHASES, TRAINING, Watchdog

EVERY_SECONDS = 0.05
"""Minimum time between two reports of steps: fast runs report only some steps, and the last one
before a new phase."""

STEPS_AHEAD = 3
"""Number of steps that the training loop may have started after the last finished one."""

LEAVE = "leave"
"""Order: stop at a step that all processes agree on. The order contains the reason."""

EXPLAIN = "explain"
"""Order: report what a step may be waiting for."""

BEGUN_VARIABLE = "RESEARCH_HAS_BEGUN"
"""Set for a worker whose launch has opened its run before. That launch has compared the config with
the run, so a later edit of the file must not end it."""

GROWTH = "more processes"
"""Reason to stop: the run continues with more processes, from the state in memory."""

MAX_EXPLANATION = 1000
"""Maximum length of an explanation, in characters. It has to fit into one line of `send_report`."""

_beats: int | None = None
_last_report = 0.0  # of a step, in monotonic seconds
_unreported_step: int | None = None  # finished since then
_slow_steps: list[int] = []  # that are still to be announced, in order
_slow_until = -1  # as last announced
_own_progress = Watchdog(min_limit=5.0, started=time.monotonic())  # of this process
_lock = threading.Lock()
_stop_reasons: list[str] = []
_on_leave: Callable[[str], None] | None = None
_explain: Callable[[], str] | None = None
_stacks: Any = None
_commands: SimpleQueue[list[str]] = SimpleQueue()


def take_pipes() -> int | None:
    """Removes both pipes from the environment, so that child processes do not find them.

    Returns the descriptor of the orders, or None without a launcher.
    """
    global _beats
    beats, orders = os.environ.pop("RESEARCH_BEATS", None), os.environ.pop("RESEARCH_ORDERS", None)
    if beats is None or orders is None:
        return None
    _beats = int(beats)
    faulthandler.register(signal.SIGUSR1, all_threads=True)  # or it would end this process
    return int(orders)


def follow_launcher() -> None:
    """Sends reports to the launcher, and carries out its orders, if there is one."""
    orders = take_pipes()
    if orders is not None:
        handle_orders(os.fdopen(orders, encoding="utf-8"))


def is_elastic() -> bool:
    """Returns whether this process trains in a generation of an elastic launch. Its supervisor
    replaces processes that fail."""
    return "RESEARCH_GENERATION" in os.environ


def send_report(**fields: Any) -> None:
    """Sends one report as a line. Up to 4096 bytes, lines from several threads are never mixed."""
    if _beats is None:
        return
    line = json.dumps(fields).encode() + b"\n"
    with contextlib.suppress(OSError):  # the supervisor is gone, and will end this process
        os.write(_beats, line)


def report_step(step: int) -> None:
    """Reports that `step` is finished, at most every `EVERY_SECONDS`."""
    global _last_report, _unreported_step
    now = time.monotonic()
    _own_progress.report(0, now, step=step)
    _unreported_step = step
    if _beats is not None and (now - _last_report >= EVERY_SECONDS or step <= _slow_until):
        _last_report, _unreported_step = now, None
        send_report(step=step)
    while _slow_steps and _slow_steps[0] <= step + STEPS_AHEAD:
        report_slow_work(_slow_steps.pop(0) - step)


def report_slow_work(steps: int = STEPS_AHEAD) -> None:
    """Announces that something runs for the first time, and may delay the next `steps` steps.

    Before the first step and outside of training, the launcher is patient anyway.
    """
    global _slow_until
    own = _own_progress.workers.get(0)
    if own is None or own.phase != TRAINING or own.step < 0 or own.step + steps <= _slow_until:
        return
    _slow_until = own.step + steps
    send_report(slow_until=_slow_until)


def expect_slow_steps(steps: Iterable[int]) -> None:
    """Names the steps (from 1) that will run something for the first time."""
    _slow_steps[:] = sorted(steps)


def report_compilations() -> None:
    """Announces every program that JAX traces or compiles from now on, if there is a launcher."""
    import jax

    def on_event(event: str, value: float, **details: Any) -> None:
        if event.startswith("/jax/core/compile/"):  # JAX records the start time
            report_slow_work()

    if _beats is not None:
        jax.monitoring.register_scalar_listener(on_event)


def report_phase(name: str, **fields: Any) -> None:
    """Reports the start of a phase, such as `compiling`, and the last step before it."""
    global _last_report, _unreported_step
    _own_progress.report(0, time.monotonic(), phase=name)
    if _unreported_step is not None:
        fields["step"] = _unreported_step
    _last_report, _unreported_step = 0.0, None  # report the next step without delay
    send_report(phase=name, **fields)


def is_loading() -> bool:
    """Returns whether the processes load their data, which may take one of them much longer."""
    own = _own_progress.workers.get(0)
    return own is not None and own.phase == LOADING


def can_save() -> bool:
    """Returns whether this process saves its state, or trains and will probably save it soon.

    A step that takes longer than 5 s and 20 times the median waits for a process that is missing.
    """
    own = _own_progress.workers.get(0)
    if own is None or own.phase != TRAINING:
        return own is not None and own.phase in SAVING_PHASES
    return time.monotonic() - own.last_report <= _own_progress.limit(TRAINING)


def handle_orders(orders: IO[str]) -> None:
    """Starts a thread that carries out the supervisor's orders."""

    def listen() -> None:
        with orders as lines:
            for line in lines:
                order = json.loads(line)
                if order.get("do") == LEAVE:
                    request_stop(order["reason"])
                elif "next_command" in order:
                    _commands.put(order["next_command"])
                elif order.get("do") == EXPLAIN and _explain is not None:
                    send_report(collectives=_explain()[:MAX_EXPLANATION])

    threading.Thread(target=listen, name="orders", daemon=True).start()


def next_command() -> list[str]:
    """Tells a sweep that this process is idle, and returns its next command (empty: none)."""
    send_report(is_idle=True)
    return [] if _beats is None else _commands.get()


def on_explain(call: Callable[[], str] | None) -> None:
    """Registers `call`, which returns a description of what a step may be waiting for.

    A separate thread calls it when a step seems to hang.
    """
    global _explain
    _explain = call


def on_stop_request(call: Callable[[str], None] | None) -> None:
    """Registers `call(reason)` for requests to stop. An earlier request calls it at once."""
    global _on_leave
    with _lock:
        _on_leave = call
        earlier_reasons = list(_stop_reasons) if call is not None else []
    if call is not None:
        for reason in earlier_reasons:
            call(reason)


def request_stop(reason: str) -> None:
    """Requests a stop of this process. Processes of elastic launches get this instead of a
    signal."""
    with _lock:
        _stop_reasons.append(reason)
        call = _on_leave
    if call is not None:
        call(reason)


def dumps_stacks() -> bool:
    """Returns whether a launcher uses SIGUSR1 to ask for the stacks of this process."""
    return _beats is not None


def dump_stacks_to(folder: Path) -> None:
    """Makes SIGUSR1 write the Python stacks of all threads to a file in `folder`.

    This also works while the interpreter is blocked.
    """
    global _stacks
    if _beats is None:
        return
    folder.mkdir(parents=True, exist_ok=True)
    name = f"process-{os.environ.get('RESEARCH_PROCESS', 0)}.txt"
    if is_elastic():
        name = f"generation-{os.environ['RESEARCH_GENERATION']}-{name}"
    path = folder / name
    _stacks = open(path, "w", encoding="utf-8")  # noqa: SIM115 - open until the process ends
    faulthandler.register(signal.SIGUSR1, file=_stacks, all_threads=True)


ORPHAN_SECONDS = 30
"""Maximum time that a process has to save its state after its launcher has died."""


def end_with_launcher() -> None:
    """Starts to watch the launcher, if there is one."""
    lifeline = os.environ.pop("RESEARCH_LIFELINE", None)  # not for processes that we start
    if lifeline is None:
        return

    # The launcher reads our output. Its death must not end a line that is printed just then.
    sys.stdout, sys.stderr = (
        io.TextIOWrapper(_Output(number, "w", closefd=False), "utf-8", write_through=True)
        for number in (1, 2)
    )

    def follow() -> None:
        os.read(int(lifeline), 1)
        deadline = time.monotonic() + ORPHAN_SECONDS
        request_stop("SIGTERM")
        while can_save() and time.monotonic() < deadline:
            time.sleep(0.1)
        os.killpg(os.getpgid(0), signal.SIGKILL)  # the launcher gave this process its own group

    threading.Thread(target=follow, name="launcher's lifeline", daemon=True).start()


class _Output(io.FileIO):
    """Standard output or error, which goes to /dev/null when nobody reads it any more."""

    def write(self, data: Any) -> int:
        try:
            return super().write(data) or 0
        except BrokenPipeError:
            os.dup2(os.open(os.devnull, os.O_WRONLY), self.fileno())
            return len(data)
