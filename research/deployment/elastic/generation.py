"""Generations of workers as the controller sees them: their reports, their end and their history.

The workers' reports decide whether a generation must end. `find_root_cause` finds the failure that
caused the others, and whether it would happen again. `History` records the generations, for
`generations.jsonl` in the run folder and a summary at the end.
"""

import contextlib
import json
import signal
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass, field
from typing import Any

from research.base.cache import save_atomically
from research.base.object_store import Store
from research.base.paths import is_address
from research.deployment.elastic.layout import Layout
from research.deployment.elastic.messages import WorkerEnded, WorkerState
from research.deployment.elastic.run import StoreQueue
from research.errors import STOP_STATUSES
from research.hosts.group.log import errors_as_warnings
from research.hosts.launcher.launch import last_error
from research.hosts.launcher.watchdog import Watchdog
from research.run_folder.storage.folder import write_atomically
from research.run_folder.storage.json_files import read_lines
from research.run_folder.storage.remote_runs import GENERATIONS, working_folder


def find_root_cause(failures: list[WorkerEnded], multi_host: bool) -> tuple[WorkerEnded, str, bool]:
    """Returns the failure that caused the others, a sentence about it, and whether it is final,
    because the run would fail again in the same way. `failures` are in order of time.

    A signal from outside is never a consequence of another failure. SIGABRT may be one: JAX aborts
    a process when another one stops responding.
    """
    reported = [failure for failure in failures if failure.state.failed is not None]
    killed = [f for f in failures if f.status < 0 and f.status != -signal.SIGABRT]
    root = (reported or killed or failures)[0]
    on_host = f" on host {root.host}" if multi_host else ""
    if reported:
        first = min(reported, key=lambda failure: failure.rank)
        return first, str(first.state.failed), True
    name = f"process {root.rank}{on_host} (pid {root.pid})"
    if root.status < 0:
        return root, f"{name} was killed by {signal.Signals(-root.status).name}", False
    reason = last_error(list(root.last_lines))
    return root, f"{name} ended with status {root.status}: {reason}", False


SETTLE_SECONDS = 0.3
SETTLE_SECONDS_MULTI_HOST = 1.0
"""Time to wait after the first failure. A failure that is reported by then may be its cause."""


@dataclass
class EndReason:
    """Why a generation ends."""

    text: str
    """The reason for the log. `{host}` stands for the host of rank `pause`, and `{folder}` for the
    folder of the stacks."""
    final: bool = False
    """Whether the run would end in the same way again."""
    program_error: bool = False
    """Whether the program itself failed, so that the run may fail again."""
    status: int = 1
    """Exit status of the launch, if it ends."""
    pause: int | None = None
    """Rank whose slot is paused for a while."""
    last_lines: tuple[str, ...] = ()
    """The end of the output of the worker that caused it."""


class Generation:
    """Workers that train together until one of them fails."""

    def __init__(self, number: int, layout: Layout, hang_seconds: float, multi_host: bool):
        self.number, self.layout = number, layout
        started = time.monotonic()
        self.watchdog = Watchdog(hang_seconds, started)
        for rank in range(layout.processes):
            self.watchdog.report(rank, started)
        self.outcomes: dict[int, WorkerState] = {}
        """Last reports of the workers that finished or saved, by rank."""
        self.killed = False
        """Whether the workers are being killed, so that their exit statuses mean nothing."""
        self._multi_host = multi_host
        self._failures: list[WorkerEnded] = []
        self._failed_at = float("inf")  # time of the first one

    @property
    def done(self) -> bool:
        """Whether all workers have finished, or have saved at the same step."""
        return len(self.outcomes) == self.layout.processes

    def add_ended(self, worker: WorkerEnded) -> None:
        """Records that a worker has ended."""
        is_saved = worker.state.phase in ("finished", "stopped")
        if worker.status in (0, *STOP_STATUSES) and is_saved:
            self.outcomes[worker.rank] = worker.state
        elif not self.killed:
            self._failures.append(worker)
            self._failed_at = min(self._failed_at, time.monotonic())

    def end_reason(
        self,
        now: float,
        is_service_alive: bool,
        is_host_silent: bool,
        dump_stacks: Callable[[], None],
    ) -> EndReason | None:
        """Returns why the generation must end, or None. Calls `dump_stacks` once if a worker hangs.

        While a host is silent, a worker's failure may be a consequence. Then this method waits
        before it names a cause.
        """
        if not is_service_alive:
            return EndReason("the coordination service died")
        if self._failures:
            settle = SETTLE_SECONDS_MULTI_HOST if self._multi_host else SETTLE_SECONDS
            if now - self._failed_at < settle:
                return None
            if is_host_silent and self._may_be_consequence():
                return None
            return self._find_cause()
        rank = self.watchdog.find_hang(now, dump_stacks)
        if rank is None:
            return None
        on_host = " on host {host}" if self._multi_host else ""
        return EndReason(
            self.watchdog.describe_hang(rank, "{folder}", on_host),
            pause=rank if self.watchdog.stopped or self._multi_host else None,
        )

    def _may_be_consequence(self) -> bool:
        """Returns whether all failures may be consequences of a missing or silent process."""
        root, _, final = find_root_cause(self._failures, self._multi_host)
        return not final and (root.status > 0 or root.status == -signal.SIGABRT)

    def _find_cause(self) -> EndReason:
        root, text, final = find_root_cause(self._failures, self._multi_host)
        if self.watchdog.stopped and self._may_be_consequence():
            # The others failed, or JAX aborted them, because this one does not respond.
            rank = self.watchdog.stopped[0]
            return EndReason(f"process {rank} is stopped by a signal", pause=rank)
        status = 2 if root.status == 2 else 1
        return EndReason(text, final, root.status > 0, status, root.rank, root.last_lines)


TIMES = ("started", "first_step", "ended")


@dataclass
class GenerationRecord:
    """A line of `generations.jsonl`: processes that trained together."""

    number: int
    processes: int
    mesh: str
    hosts: list[str]
    started: float
    """Start time (seconds since the launch)."""
    restored: int | None = None
    """Step from which it continued (None: not known yet)."""
    source: str = "the start"
    """Source of the state: snapshot, checkpoint or the start."""
    first_step: float | None = None
    """Time at which its first step was complete (seconds since the launch)."""
    step: int = 0
    """Last completed step."""
    ended: float | None = None
    """End time (seconds since the launch)."""
    cause: str = ""
    """Why it ended."""
    lost: int = 0
    """Number of earlier steps that it had to repeat."""
    recovery: float | None = None
    """Seconds from the end of the previous generation to its first step."""
    pids: dict[str, int] = field(default_factory=dict)
    """Process IDs of its workers, by rank."""
    launch: int = 1
    """Number of its launch. In the file, the times of a launch follow those of the one before."""


class History:
    """The generations of one launch."""

    def __init__(self) -> None:
        self._launch_time = time.monotonic()
        self.generations: list[GenerationRecord] = []
        self._earlier: list[dict[str, Any]] | None = None  # generations of earlier launches
        self._uploaded = ""  # every worker causes a write
        self.store = StoreQueue()

    def seconds(self) -> float:
        """Returns the seconds since the launch."""
        return round(time.monotonic() - self._launch_time, 3)

    def start(self, number: int, processes: int, mesh: str, hosts: list[str]) -> GenerationRecord:
        """Adds a generation that starts now."""
        record = GenerationRecord(number, processes, mesh, hosts, self.seconds())
        self.generations.append(record)
        return record

    def set_restored(self, step: int, source: str) -> None:
        """Records the step from which the newest generation continues. It repeats all later
        steps."""
        last = self.generations[-1]
        last.restored, last.source = step, source
        latest_step = max((g.step for g in self.generations[:-1]), default=0)
        last.lost = max(latest_step - step, 0) if len(self.generations) > 1 else 0

    def add_step(self, step: int) -> bool:
        """Records a completed step. Returns whether no generation has completed it before."""
        latest_step = max(g.step for g in self.generations)
        last = self.generations[-1]
        if last.first_step is None:
            last.first_step = self.seconds()
            earlier = [g for g in self.generations[:-1] if g.ended is not None]
            if earlier:
                last.recovery = round(last.first_step - (earlier[-1].ended or 0), 3)
        last.step = max(last.step, step)
        return step > latest_step

    def end(self, cause: str) -> None:
        """Records the end of the newest generation, if there is one."""
        if not self.generations:
            return
        last = self.generations[-1]
        if last.ended is None:
            last.ended, last.cause = self.seconds(), cause

    def write(self, folder: str | None) -> None:
        """Writes all generations to the run folder, after those of earlier launches, if the folder
        is known and writable."""
        if folder is not None:
            records = [asdict(generation) for generation in self.generations]
            self.store.submit(folder, lambda: self._write(folder, records))

    def _write(self, place: str, records: list[dict[str, Any]]) -> None:
        path = working_folder(place) / GENERATIONS
        with errors_as_warnings("the generations were not recorded"), contextlib.suppress(OSError):
            store = Store(place) if is_address(place) else None
            if self._earlier is None:
                if store is not None:
                    save_atomically(path, store.read(GENERATIONS) or b"")
                self._earlier = read_lines(path)
            launch = 1 + max((line.get("launch", 1) for line in self._earlier), default=0)
            before = max(
                (line.get(name) or 0 for line in self._earlier for name in TIMES), default=0
            )
            lines = [record | {"launch": launch} for record in records]
            for line in lines:
                line |= {n: round(line[n] + before, 3) for n in TIMES if line[n] is not None}
            text = "".join(json.dumps(line) + "\n" for line in self._earlier + lines)
            if store is not None and text != self._uploaded:
                store.write(GENERATIONS, text.encode())
                self._uploaded = text
            write_atomically(path, text)

    def summary(self, snapshot_every: int | None) -> str:
        """Returns one line: number of generations, repeated steps, and the longest recovery."""
        has_several_hosts = any(len(g.hosts) > 1 for g in self.generations)
        cost = _max_lost_steps(snapshot_every, has_several_hosts)
        count = len(self.generations)
        if count <= 1:
            return f"1 generation, no step was lost; a failure would cost {cost}"
        lost = sum(g.lost for g in self.generations)
        times = [g.recovery for g in self.generations if g.recovery is not None]
        recovery = f", longest recovery {max(times):.1f} s" if times else ""
        return (
            f"{count} generations, {lost} step{'s' if lost != 1 else ''} lost and repeated "
            f"(a failure costs {cost}){recovery}"
        )


def _max_lost_steps(snapshot_every: int | None, has_several_hosts: bool) -> str:
    if snapshot_every is None:
        return "the steps since the last snapshot"
    if snapshot_every < 1:
        return "the steps since the last checkpoint"
    bound = f"at most {snapshot_every} step{'s' if snapshot_every > 1 else ''}"
    if has_several_hosts:
        return f"{bound}, or more if a host dies before it has sent its copy"
    return bound
