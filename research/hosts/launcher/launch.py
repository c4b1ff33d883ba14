"""Runs a command in several processes on this machine: `research launch -- train ...`.

The processes work together like several hosts. All run the same command, and environment variables
say how they connect (see `research.hosts.group.processes`). The launcher forwards signals, reports
the first process that fails or hangs with the reason, and stops the others. It does not import JAX.

`check_command` and `resumed_folder` read the `research` command that any launcher starts.
"""

import itertools
import os
import re
import shlex
import signal
import sys
import time
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any

from research.base.paths import expand_home
from research.errors import INTERRUPTED, Preempted, UserError
from research.hosts.launcher.child import Child
from research.hosts.launcher.program import module_command
from research.hosts.launcher.signals import handled
from research.hosts.launcher.watchdog import (
    HANG_SECONDS,
    HEARTBEAT_VARIABLE,
    MAX_HEARTBEAT_SECONDS,
    SAVING_PHASES,
    TRAINING,
    Watchdog,
    heartbeat_seconds,
)
from research.hosts.system.accelerators import process_environments
from research.hosts.system.cpu import heap_environment
from research.hosts.system.network import PrivateSocket

SCRIPT = "python"
"""The command that runs a user's script, with the interpreter of the launcher."""

COMMANDS = ("train", "resume", "branch", "evaluate", "sample", "export", "doctor", SCRIPT)
"""Commands that can run in several processes."""


def check_command(command: list[str]) -> None:
    """Raises UserError if `command` cannot run in several processes."""
    known = f"{', '.join(COMMANDS[:-1])} or `{SCRIPT} SCRIPT`"
    if not command:
        raise UserError(
            f"there is no command to launch: add {known} after --, "
            "as in `research launch --processes 4 -- train CONFIG`"
        )
    if command[0] not in COMMANDS:
        raise UserError(f"cannot launch {command[0]!r} in several processes: use {known}")
    if command[0] == SCRIPT and not (command[1:] and os.path.isfile(command[1])):
        raise UserError(
            f"`{shlex.join(command[:2])}` names no file: give the path of your script, as in "
            "`-- python train.py`"
        )


def resumed_folder(command: list[str]) -> Path | None:
    """Returns the run folder of `resume RUN` or `train ... --resume`, and None for other commands.

    Raises UserError if --resume has no folder.
    """
    if command[0] == "resume":
        return Path(expand_home(command[1]))
    if command[0] != "train" or "--resume" not in command:
        return None
    words = [part for word in command for part in word.split("=", word.startswith("--"))]
    folders = [value for flag, value in itertools.pairwise(words) if flag == "--run.directory"]
    if not folders or not folders[-1] or folders[-1].startswith("--"):
        raise UserError("--resume needs the folder of the run: add --run.directory RUN")
    return Path(expand_home(folders[-1]))


SETTLE_SECONDS = 1.0
"""Time after a failure in which other processes may fail too. Then the launcher finds the cause."""

TICK_SECONDS = 1.0
"""Time between two checks for hung processes."""

SAVED_PHASES = ("finished", "stopped")
"""Phases after the last save."""

Events = SimpleQueue[tuple[Any, ...]]
"""("signal", number), ("report", child, report), ("ended", child). A signal handler may put items
into a SimpleQueue, but not into other queues."""


class _Process(Child):
    def __init__(
        self,
        index: int,
        command: list[str],
        environment: Mapping[str, str],
        lifeline: int,
        events: Events,
    ):
        self.index = index
        self.reports: dict[str, Any] = {}
        """The newest value of everything that it has reported."""
        super().__init__(command, environment, lifeline, events.put, inherits_output=index == 0)


def launch(
    processes: int,
    command: list[str],
    grace: float = 5.0,
    program: list[str] | None = None,
    hang_seconds: float = HANG_SECONDS,
) -> int:
    """Runs `research` with the arguments `command` in several processes, and waits for them.

    SIGINT is forwarded, and so are the other `SIGNALS` as SIGTERM. The processes have unlimited
    time to save. SIGINT kills them if there is nothing to save yet, or if it is the second signal.
    The output of process 0 is shown. Of another process only the end is shown, if it is the first
    to fail.

    Args:
        grace: seconds between the request to stop after a failure and SIGKILL.
        program: replaces `python -m research`.
        hang_seconds: maximum time of a step, unless 20 × the median is longer.

    Returns:
        0 if all processes returned 0, `Preempted.STATUS` if they saved and want to be started
        again, `INTERRUPTED` after SIGINT, 2 after a user's mistake (status 2), else 1.

    Raises:
        UserError: the command is missing or cannot run in several processes, or GPUs are too few.
    """
    if processes < 1:
        raise UserError(f"--processes must be 1 or more, but is {processes}")
    if program is None:
        check_command(command)
        program = module_command("research")
    devices = process_environments(processes, command)
    events: Events = SimpleQueue()
    coordinator = PrivateSocket()
    signals = ExitStack()
    signals.enter_context(handled(lambda number: events.put(("signal", number))))
    lifeline, launcher_end = os.pipe()
    run = _Run(events, grace, Watchdog(hang_seconds, 0.0), command[:1] == [SCRIPT])
    try:
        for index in range(processes):
            environment = devices[index] | heap_environment(processes)
            environment |= {
                "RESEARCH_COORDINATOR": coordinator.address,
                "RESEARCH_PROCESSES": str(processes),
                "RESEARCH_PROCESS": str(index),
                # We see a dead process ourselves. JAX would take a suspended job for dead ones.
                HEARTBEAT_VARIABLE: str(MAX_HEARTBEAT_SECONDS),
            }
            run.children.append(
                _Process(index, [*program, *command], environment, lifeline, events)
            )
        return run.wait()
    finally:
        for child in run.children:
            child.signal(signal.SIGKILL)
        os.close(lifeline)
        os.close(launcher_end)
        coordinator.close()
        signals.close()


class _Run:
    """The processes of a launch."""

    def __init__(self, events: Events, grace: float, watchdog: Watchdog, is_script: bool = False):
        self._is_script = is_script
        self.children: list[_Process] = []
        self._events, self._grace, self._watchdog = events, grace, watchdog
        self._ended: list[_Process] = []  # in order of time
        self._seconds, self._looked = 0.0, time.monotonic()
        self._patience = heartbeat_seconds()
        self._partly_stopped: float | None = None  # since when we see some stopped, but not all
        self._switches: list[list[str]] = []  # of those, which may run between two of our looks

    def _now(self) -> float:
        """Returns the seconds of this launch, without those for which it was suspended."""
        before, self._looked = self._looked, time.monotonic()
        self._seconds += min(self._looked - before, 2 * TICK_SECONDS)
        return self._seconds

    def wait(self) -> int:
        """Forwards signals until all processes have ended, or one fails or hangs. Returns our exit
        status."""
        received: list[int] = []
        deadline = float("inf")
        while len(self._ended) < len(self.children):
            event = self._next(min(deadline, time.monotonic() + TICK_SECONDS))
            if event is None:
                if time.monotonic() >= deadline:
                    self._signal(signal.SIGKILL)
                    deadline = float("inf")
                elif (hang := self._find_hang()) is not None:
                    _print_error(f"error: {hang}")
                    self._kill()
                    return 1
            elif event[0] == "ended":
                status = event[1].status
                succeeded = _has_ended_in_order(event[1])
                if not succeeded and not _ended_by_signals(status, received):
                    return self._stop_others()
                if not succeeded:  # it ended without saving, and the others cannot continue
                    deadline = min(deadline, time.monotonic() + self._grace)
            elif event[0] == "signal":
                received.append(signal.SIGINT if event[1] == signal.SIGINT else signal.SIGTERM)
                phases = {child.reports.get("phase") for child in self.children}
                can_save = phases <= {TRAINING, *SAVING_PHASES}
                if received[-1] == signal.SIGINT and (len(received) > 1 or not can_save):
                    self._kill()
                else:
                    self._signal(received[-1])
        is_saved = all(
            child.status in (0, Preempted.STATUS) or child.reports.get("phase") in SAVED_PHASES
            for child in self.children
        )
        if not is_saved:
            name = signal.Signals(received[0]).name
            _print_error(f"stopped by {name} before the run could be saved")
        if signal.SIGINT in received:
            return INTERRUPTED
        return max(child.status or 0 for child in self.children) if is_saved else 1

    def _kill(self) -> None:
        """Kills all processes, and waits for their end."""
        self._signal(signal.SIGKILL)
        deadline = time.monotonic() + self._grace
        while len(self._ended) < len(self.children) and self._next(deadline):
            pass

    def _signal(self, number: int) -> None:
        for child in self.children:
            child.signal(number)

    def _next(self, deadline: float) -> tuple[Any, ...] | None:
        """Returns the next signal or end of a process, or None at `deadline` (monotonic clock).
        Handles reports."""
        while True:
            try:
                event = self._events.get(timeout=max(0.0, deadline - time.monotonic()))
            except Empty:
                return None
            if event[0] != "report":
                if event[0] == "ended":
                    self._ended.append(event[1])
                    self._watchdog.workers.pop(event[1].index, None)
                return event
            child, report = event[1:]
            child.reports |= report
            self._watchdog.collectives = report.get("collectives", self._watchdog.collectives)
            progress = {key: report[key] for key in report.keys() & {"step", "phase", "slow_until"}}
            if progress:
                self._watchdog.report(child.index, self._now(), **progress)

    def _find_hang(self) -> str | None:
        """Returns a sentence about a process that hangs, or None. A process is watched from its
        first report on."""
        now, stopped = self._now(), self._stopped()
        before, self._switches = self._switches, [self.children[n].switches() for n in stopped]
        if len(stopped) in (0, len(self.children)):
            self._partly_stopped = None
        elif self._partly_stopped is None or self._switches != before:
            self._partly_stopped = now
        elif now - self._partly_stopped > self._patience:
            return (
                f"process {stopped[0]} of {len(self.children)} was stopped by a signal, so that "
                f"the others could not continue{self._how_to_resume()}"
            )
        rank = self._watchdog.find_hang(now, self._write_stacks)
        if rank is None:
            return None
        text = self._watchdog.describe_hang(rank, f"{self._reported('folder')}/stacks")
        return text + self._how_to_resume()

    def _reported(self, key: str) -> str:
        return next(filter(None, (child.reports.get(key) for child in self.children)), "")

    def _how_to_resume(self) -> str:
        place = self._reported("address") or self._reported("folder")
        if place and self._is_script:
            return "; continue with the same command"
        return f"; continue with `research resume {shlex.quote(place)}`" if place else ""

    def _write_stacks(self) -> None:
        self._watchdog.stopped += self._stopped()
        for child in self.children:
            if child.reports and child.index not in self._watchdog.stopped:
                child.write_stacks()

    def _stopped(self) -> list[int]:
        """Returns the processes that a signal has stopped."""
        return [child.index for child in self.children if child.is_stopped()]

    def _stop_others(self) -> int:
        """Stops the other processes after a failure and reports its cause. Returns our exit
        status."""
        # A mistake in the command ends all processes: give process 0 time to print it. The same
        # holds for an error on which they agree (see `failures`). After a crash, the others either
        # fail within milliseconds or wait for the dead process.
        first = self._ended[-1]
        is_common = first.status == 2 or first.reports.keys() & {"failed", "follows"}
        steps = [
            (self._grace if is_common else SETTLE_SECONDS, signal.SIGTERM),
            (self._grace, signal.SIGKILL),
            (self._grace, None),
        ]
        ended_before_signal = list(self._ended)
        for seconds, number in steps:
            deadline = time.monotonic() + seconds
            while len(self._ended) < len(self.children):
                event = self._next(deadline)
                if event is None:
                    break
                if event[0] == "ended" and number == signal.SIGTERM:  # sent after this wait
                    ended_before_signal.append(event[1])
            if len(self._ended) == len(self.children):
                break
            if number is not None:
                self._signal(number)
        cause = self._find_cause([child for child in ended_before_signal if child.status != 0])
        self._report(cause)
        return 2 if cause.status == 2 else 1

    def _find_cause(self, failed: list[_Process]) -> _Process:
        """Returns the process whose failure caused the others. `failed` is in order of time.

        A process that was killed by a signal is always the cause, except for SIGABRT: JAX aborts a
        process when another one no longer responds.
        """
        for child in failed:
            if child.status is not None and child.status < 0 and child.status != -signal.SIGABRT:
                return child
        for child in failed:
            if "follows" in child.reports:
                return self.children[child.reports["follows"]]
        if failed[0].status == 2:
            return min((child for child in failed if child.status == 2), key=lambda c: c.index)
        return failed[0]

    def _report(self, failed: _Process) -> None:
        status, first = failed.status or 0, self.children[0]
        if status == 2 and failed.index == 0:
            return  # it has already printed the mistake
        if "failed" in failed.reports and first.reports.keys() & {"failed", "follows"}:
            return  # the processes have agreed on a sentence, and process 0 has printed it
        if failed.index != 0 and status != 2:
            for line in failed.tail():
                if not line.startswith("[Gloo] Rank"):  # it announces every connection
                    _print_error(f"[{failed.index}] {line}")
        name = f"process {failed.index} of {len(self.children)} (pid {failed.pid})"
        if status < 0:
            _print_error(
                f"error: {name} was killed by {signal.Signals(-status).name}; the others were "
                f"stopped{self._how_to_resume()}"
            )
            return
        reason = "its error is above" if failed.index == 0 else last_error(failed.tail())
        _print_error(f"error: {name} ended with status {status}: {reason}")


def _has_ended_in_order(child: _Process) -> bool:
    """Returns whether a process has finished, or has saved after a signal."""
    if child.status == INTERRUPTED:  # a second Ctrl-C gives the same status, without a save
        return child.reports.get("phase") in SAVED_PHASES
    return child.status in (0, Preempted.STATUS)


def _ended_by_signals(status: int, received: list[int]) -> bool:
    """Returns whether the signals that we forwarded explain this exit status."""
    sent = [*received, signal.SIGKILL] if received else []
    return (
        -status in sent  # killed by the signal
        or status - 128 in sent  # the same, reported as shells do
    )


def last_error(lines: list[str]) -> str:
    """Returns the last of `lines` that looks like an exception, else the last one with text."""
    printed = [line for line in lines if line.strip()]
    errors = [
        line for line in printed if re.match(r"[\w.]*(Error|Exception|Interrupt)\b|error: ", line)
    ]
    return (errors or printed or ["it printed nothing"])[-1].removeprefix("error: ")


def _print_error(line: str) -> None:
    print(line, file=sys.stderr, flush=True)
