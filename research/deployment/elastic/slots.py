"""The worker processes of a host, and the slots that hold them.

Each slot has room for a worker that trains, and a standby worker for the next generation. A worker
waits as a standby, trains in one generation, and ends with it.
"""

import contextlib
import json
import signal
import sys
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import Any

from research.deployment.elastic.messages import Requirements, WorkerEnded, WorkerState
from research.deployment.elastic.options import Options
from research.hosts.launcher.child import Child, PutEvent
from research.hosts.launcher.signals import blocked_signals

LINES_REPORTED = 30
"""Number of output lines in the report of a failure."""


class Worker(Child):
    """A process of this host."""

    def __init__(
        self,
        command: list[str],
        slot: int,
        lifeline: int,
        put: PutEvent,
        environment: dict[str, str] | None = None,
    ):
        """`lifeline` is the reading end of a pipe that closes when the supervisor dies."""
        self.slot = slot
        self.generation: int | None = None
        self.rank: int | None = None
        self.requirements: Requirements | None = None
        """Requirements of its config, once the worker is ready."""
        self.state = WorkerState(phase="starting")
        """Everything that it has reported."""
        self.killed_by_us = False
        with blocked_signals():
            super().__init__(command, environment or {}, lifeline, put)

    def join_generation(self, generation: int, rank: int, assignment: dict[str, Any]) -> None:
        """Assigns the worker to a generation. `assignment` has its environment and arguments."""
        self.generation, self.rank = generation, rank
        if rank == 0:
            for line in self.tail():  # the output from before it became rank 0
                print(line, file=sys.stderr, flush=True)
        self.send_order(assignment)

    def is_shown(self) -> bool:
        return self.rank == 0

    def kill(self) -> None:
        self.killed_by_us = True
        self.signal(signal.SIGKILL)

    def last_lines(self) -> list[str]:
        """Returns the last lines of its output."""
        return self.tail()[-LINES_REPORTED:]

    def final_report(self, host: str) -> WorkerEnded:
        """Returns what the controller needs to know after the worker has ended."""
        assert self.rank is not None and self.generation is not None and self.status is not None
        lines = tuple(self.last_lines()) if self.status else ()
        return WorkerEnded(
            self.rank, self.generation, self.status, host, self.pid, self.state, lines
        )


MAX_FAILURES = 5
"""Number of standby workers of a slot that may fail in a row."""


@dataclass
class Slot:
    """Room for one worker that trains, and one standby worker."""

    number: int
    active: Worker | None = None
    standby: Worker | None = None
    rank: int | None = None
    """Rank of its worker in the current or last generation."""
    paused_until: float = 0.0
    """Time until which it has no standby worker (monotonic seconds)."""
    pauses: int = 0
    """Number of pauses since a worker of this slot last succeeded."""
    failures: int = 0
    """Number of standby workers that have failed in a row."""
    requirements: Requirements | None = None
    """What its first worker has found. Later ones must not touch devices that are in use."""


class Slots:
    """All slots of a host."""

    def __init__(
        self,
        options: Options,
        program: list[str],
        lifeline: int,
        put: PutEvent,
        gpus: Sequence[dict[str, str]] = (),
    ):
        """`program` is the command that runs `research`. `lifeline` and `put` are for `Worker`.
        `gpus` has the variables that select the GPUs of each slot."""
        self._options, self._gpus = options, gpus
        self._command = [*program, "stand-by", *options.command]
        self._lifeline, self._put = lifeline, put
        self._slots = [Slot(number) for number in range(options.processes)]
        self._closed = False

    def start_standbys(self, while_training: bool) -> None:
        """Starts missing standby workers. With `while_training`, also starts them beside workers
        that train, one at a time."""
        now = time.monotonic()
        for slot in self._slots:
            if self._closed or slot.standby is not None or now < slot.paused_until:
                continue
            if slot.active is not None and not (self._options.standby and while_training):
                continue
            variables = dict(self._gpus[slot.number]) if self._gpus else {}
            if slot.requirements is not None:
                variables["RESEARCH_REQUIREMENTS"] = json.dumps(asdict(slot.requirements))
            slot.standby = Worker(self._command, slot.number, self._lifeline, self._put, variables)
            if slot.active is not None:
                return  # the training workers need the processors

    def close(self) -> None:
        """Ends all standby workers and starts no others, because the host leaves."""
        self._closed = True
        for slot in self._slots:
            if slot.standby is not None:
                slot.standby.kill()

    def kill_stopped_standbys(self) -> None:
        """Kills standby workers that a signal such as SIGSTOP has stopped. Others replace them."""
        for slot in self._slots:
            if slot.standby is not None and slot.standby.is_stopped():
                slot.standby.kill()

    def available(self) -> list[Worker]:
        """Returns the standby workers for the next generation, also those that are still
        starting."""
        now = time.monotonic()
        return [
            slot.standby
            for slot in self._slots
            if slot.standby is not None and now >= slot.paused_until and not self._closed
        ]

    def requirements(self) -> list[Requirements]:
        """Returns what the workers of the slots have found."""
        return [slot.requirements for slot in self._slots if slot.requirements is not None]

    def active(self) -> list[Worker]:
        """Returns the workers of the current generation."""
        return [slot.active for slot in self._slots if slot.active is not None]

    def start(
        self, generation: int, ranks: list[int], arguments: list[str], environment: dict[str, str]
    ) -> list[int]:
        """Assigns a standby worker to each rank. Returns the ranks for which there is none."""
        available = self.available()
        for slot in self._slots:
            slot.rank = None
        for worker, rank in zip(available, ranks, strict=False):
            slot = self._slots[worker.slot]
            slot.active, slot.standby, slot.rank = worker, None, rank
            assignment = {
                "environment": environment | {"RESEARCH_PROCESS": str(rank)},
                "arguments": arguments,
            }
            worker.join_generation(generation, rank, assignment)
        return ranks[len(available) :]

    def request_stop(self, reason: str) -> None:
        """Asks the workers to stop at a common step."""
        for worker in self.active():
            worker.send_order({"do": "leave", "reason": reason})

    def kill(self) -> None:
        """Kills the workers of the current generation."""
        for worker in self.active():
            worker.kill()

    def pause(self, rank: int) -> None:
        """Pauses the slot of this rank, twice as long as the last time."""
        for slot in self._slots:
            if slot.rank == rank:
                slot.paused_until = time.monotonic() + (
                    self._options.return_seconds * 2 ** min(slot.pauses, 5)
                )
                slot.pauses += 1

    def stopped(self) -> tuple[int, ...]:
        """Returns the ranks whose processes a signal has stopped."""
        return tuple(w.rank for w in self.active() if w.is_stopped() and w.rank is not None)

    def write_stacks(self) -> None:
        """Asks the workers to write their stacks and to report their collectives."""
        for worker in self.active():
            if not worker.is_stopped():
                worker.write_stacks()

    def set_ready(self, worker: Worker, requirements: Requirements) -> None:
        """Records that a standby worker is ready, and what its config requires."""
        worker.requirements = self._slots[worker.slot].requirements = requirements
        self._slots[worker.slot].failures = 0

    def remove(self, worker: Worker) -> str | None:
        """Removes a worker that has ended. Returns a sentence if the workers of its slot fail to
        start."""
        slot = self._slots[worker.slot]
        if worker is slot.active:
            slot.active = None
            if worker.status == 0:
                slot.pauses = slot.failures = 0
            return None
        slot.standby = None
        if worker.state.failed is not None or self._closed:
            return None
        # Only counts errors of the program. A worker that was killed may start the next time.
        slot.failures += (worker.status or 0) > 0 and worker.requirements is None
        if slot.failures <= MAX_FAILURES:
            return None
        return "workers fail before they can train:\n" + "\n".join(worker.last_lines())

    def end(self) -> None:
        """Kills all workers, and waits until they have ended."""
        self._closed = True
        workers = self.active() + [s.standby for s in self._slots if s.standby is not None]
        for worker in workers:
            worker.kill()
        for worker in workers:
            with contextlib.suppress(Exception):
                worker.process.wait(10)
