"""The life cycle of an elastic run, as a state machine. The states are

    gathering    until the maximum of processes is available, or the minimum for some time
    starting     hosts fetch missing files of the newest snapshot
    running      until all workers have finished, or the generation must end:
                 a worker died or hangs, a host is silent          kills the other workers
                 more processes are available, a host must leave   all save at the same step
    ending       until every agent reports that its workers have ended; those that are asked to
                 save are killed if one of them dies or hangs meanwhile

After `ending`, the run is over, or the hosts gather for the next generation.
"""

import time

from research.deployment.elastic.coordination import CoordinationService
from research.deployment.elastic.generation import EndReason, Generation, History
from research.deployment.elastic.hosts import Host, Hosts
from research.deployment.elastic.layout import Layout, count_processes
from research.deployment.elastic.messages import (
    Exit,
    Kill,
    Pause,
    Start,
    Stop,
    WorkerState,
    WriteStacks,
)
from research.deployment.elastic.options import Options
from research.deployment.elastic.run import Run, mark_finished
from research.errors import Preempted, RunError, UserError
from research.hosts.launcher.supervision import GROWTH
from research.run_folder.storage.remote_runs import working_folder

SAVE_SECONDS = 120.0
"""Time after a request to stop at which workers are killed if they have nothing to save yet.
Others have the time of a step and of a save."""

FETCH_SECONDS = 300.0
"""Maximum time for the hosts to fetch a snapshot."""

MAX_PROGRAM_ERRORS, MAX_FAILURES = 3, 20
"""Numbers of generations without a new step after which the run ends: those with an error of the
program, and all that failed."""

MIN_GENERATION_SECONDS = 5.0
"""Minimum time before a generation is ended for a larger one."""

SILENT_SECONDS = 2.0
"""Silence after which a host may be about to get lost."""


class Lifecycle:
    """Decides when generations start and end. Sends the commands for it to the hosts' agents."""

    def __init__(self, options: Options, address: str, hosts: Hosts, run: Run):
        """`address` is where the controller listens, which may be every address of this host."""
        self.state = "gathering"
        self.generation: Generation | None = None
        """The current generation, or the last one."""
        self.number = 0
        """Number of this generation."""
        self.snapshot: int | None = None
        """Step of the snapshot from which it starts (None: from a checkpoint, or the start)."""
        self.history = History()
        self.over = False
        """Whether the run has ended."""
        self._options, self._address, self._hosts, self._run = options, address, hosts, run
        self._multi_host = options.rendezvous is not None
        self._state_since = time.monotonic()
        self._program_errors = self._failures = 0
        self._awaited_processes = options.max_processes  # by the next generation
        self._min_seconds = MIN_GENERATION_SECONDS
        self._coordination = CoordinationService()

    @property
    def is_steady(self) -> bool:
        """Whether all workers of a running generation have completed a step."""
        current = self.generation
        return self.state == "running" and current is not None and current.watchdog.step() >= 0

    def tick(self, now: float) -> None:
        """Changes the state if it is time. The controller calls this all the time."""
        getattr(self, f"_while_{self.state}")(now)

    def reset_failures(self) -> None:
        """Forgets earlier failures, because there is a new step."""
        self._program_errors = self._failures = 0

    def remove_host(self, host: Host) -> None:
        """Removes a host that has gone. Ends the generation if some of its workers ran there."""
        self._hosts.remove(host)
        current = self.generation
        is_active = self.state in ("starting", "running") or not host.all_ended
        if current and not current.killed and host.ranks and is_active:
            self._kill_generation(EndReason(f"host {host.name} fell silent"))
        elif self._multi_host:
            self._hosts.log(f"host {host.name} has gone")

    def close(self) -> None:
        """Ends the coordination service."""
        self._coordination.close()

    def _set_state(self, state: str) -> None:
        self.state, self._state_since = state, time.monotonic()

    # Gathering ------------------------------------------------------------------------------

    def _while_gathering(self, now: float) -> None:
        seconds, free = now - self._state_since, self._hosts.free()
        min_processes = self._options.min_processes
        problem = (
            f"{free} of at least {count_processes(min_processes)} "
            f"{'are' if min_processes > 1 else 'is'} available after {seconds:.0f} s "
            f"(hosts: {self._hosts.summary()})"
        )
        unknown = [host.name for host in self._hosts if host.free and not host.is_known]
        if unknown and self.generation is None and free >= min_processes:
            if seconds > 60:  # without a limit, because a config may load data
                self._hosts.log(f"waiting for {', '.join(unknown)} to read the config", once=True)
            return
        has_ready_worker = self.generation is None or any(host.ready for host in self._hosts)
        if self._run.has_requirements and free >= min_processes and has_ready_worker:
            try:
                layout = self._run.fit(free)
                largest = self._run.fit(self._options.max_processes)
                # Processes that come later join the next generation.
                enough = min(self._awaited_processes, largest.processes)
                if layout.processes >= enough or seconds > self._options.gather_seconds:
                    self._start_generation(layout)
                    return
            except UserError as error:
                problem = str(error)
                if self.generation is not None or seconds > 10:  # at first, more are on their way
                    self._hosts.log(f"waiting for more processes, because {problem}", once=True)
        if seconds > self._options.give_up_seconds:
            hint = (
                f"; saved steps are safe: {self._run.resume_hint()}" if self._run.location else ""
            )
            self.end_run(Preempted.STATUS, f"error: {problem}{hint}")
        elif seconds > 10 and free < min_processes:
            self._hosts.log(
                f"waiting for {min_processes - free} more of at least "
                f"{count_processes(min_processes)} (hosts: {self._hosts.summary()})",
                once=True,
            )

    # Starting -------------------------------------------------------------------------------

    def _start_generation(self, layout: Layout) -> None:
        """Assigns ranks to the hosts, and prepares the snapshot and the coordination service."""
        # Generation numbers must be new, also among snapshots of earlier launches.
        earlier = [file.generation for host in self._hosts for file in host.snapshots]
        self.number = max([self.number, *earlier]) + 1
        if layout.processes >= self._awaited_processes:
            self._min_seconds = MIN_GENERATION_SECONDS
        self._awaited_processes = 0
        self.generation = Generation(
            self.number, layout, self._options.hang_seconds, self._multi_host
        )
        rank = 0
        for host in self._hosts:
            count = min(host.free, layout.processes - rank)
            host.ranks = list(range(rank, rank + count))
            host.fetched = False
            rank += count
        self.snapshot = self._hosts.request_newest_snapshot(self.number)
        address = self._hosts.own_address() if self._address == "0.0.0.0" else self._address
        self._coordination.start(address if self._multi_host else None, layout.processes)
        self._set_state("starting")

    def _while_starting(self, now: float) -> None:
        try:
            coordinator = self._coordination.address()
        except RunError as error:
            self.end_run(1, f"error: {error}")
            return
        participants = self._hosts.participants()
        fetched = self.snapshot is None or all(host.fetched for host in participants)
        if coordinator is None or (not fetched and now - self._state_since < FETCH_SECONDS):
            return
        assert self.generation is not None
        layout = self.generation.layout
        host_of_rank = [host.name for host in participants for _ in host.ranks]
        names = sorted(set(host_of_rank))
        on_hosts = f" on {', '.join(names)}" if self._multi_host else ""
        self.history.start(self.number, layout.processes, str(layout), names)
        self._hosts.log(
            f"generation {self.number}: {count_processes(layout.processes)}{on_hosts}, "
            f"mesh {layout}"
        )
        if warning := self._run.why_it_cannot_shrink(layout):
            self._hosts.log(f"warning: {warning}", once=True)
        for host in participants:
            host.all_ended = False
            host.connection.send(
                Start(
                    self.number,
                    tuple(host.ranks),
                    tuple(host_of_rank),
                    self._run.mesh(layout),
                    coordinator,
                    -1 if self.snapshot is None or not fetched else self.snapshot,
                    self._run.location,
                    self._run.has_config,
                    self._hosts.address(host) if self._multi_host else "",
                )
            )
        self._set_state("running")

    # Running --------------------------------------------------------------------------------

    def _while_running(self, now: float) -> None:
        current = self.generation
        assert current is not None
        if current.done:
            self._finish_generation()
            return
        reason = self._reason_to_kill(current, now)
        if reason is not None:
            self._kill_generation(reason)
        elif now - self._state_since > self._min_seconds and current.watchdog.step() >= 0:
            self._grow_if_possible(current)

    def _reason_to_kill(self, current: Generation, now: float) -> EndReason | None:
        """Returns why the workers cannot continue, or None."""
        current.watchdog.stopped = [rank for host in self._hosts for rank in host.stopped]
        return current.end_reason(
            now,
            self._coordination.is_alive(),
            any(now - host.last_heard > SILENT_SECONDS for host in self._hosts),
            lambda: self._hosts.send(WriteStacks()),
        )

    def _grow_if_possible(self, current: Generation) -> None:
        """Ends the generation if a larger one is possible and its workers are ready."""
        added = sum(min(host.ready, host.slots - len(host.ranks)) for host in self._hosts)
        available = min(current.layout.processes + added, self._options.max_processes)
        if available <= current.layout.processes:
            return
        larger = self._run.fit(available).processes
        ready = sum(host.ready for host in self._hosts)
        if larger > current.layout.processes and (ready >= larger or not self._options.standby):
            self._awaited_processes = larger
            self._min_seconds *= 2  # reset when there is a larger generation
            self.stop_generation(GROWTH)

    def stop_generation(self, reason: str) -> None:
        """Asks all workers to save and stop at a common step."""
        if self.state == "running":
            self._hosts.send(Stop(reason))
            self.history.end(reason)
            self._set_state("ending")
        elif self.state == "gathering":
            self._end_run_if_all_leave()

    def _kill_generation(self, reason: EndReason) -> None:
        """Kills the workers of the generation. Ends the run if it would fail again in the same
        way."""
        current = self.generation
        assert current is not None
        current.killed = True
        if reason.final and reason.status == 2 and current.watchdog.step() < 0:
            has_trained = any(record.step for record in self.history.generations)
            if self._run.avoids(current.layout, reason.text, has_trained):
                reason = EndReason(reason.text)
        if reason.final:
            self.end_run(reason.status, f"error: {reason.text}")
            return
        host = None if reason.pause is None else self._hosts.with_rank(reason.pause)
        place = self._run.folder
        stacks = f"{working_folder(place)}/stacks" if place else "no folder yet"
        text = reason.text.replace("{host}", host.name if host else "?").replace("{folder}", stacks)
        if host is not None and reason.pause is not None:
            host.connection.send(Pause(reason.pause))
        self.history.end(text)
        self._hosts.log(f"{text}: ending generation {current.number}")
        self._hosts.send(Kill())
        self._set_state("ending")
        self._failures += 1
        self._program_errors += reason.program_error
        if self._program_errors > MAX_PROGRAM_ERRORS or self._failures > MAX_FAILURES:
            for line in reason.last_lines:
                self._hosts.log(line)
            self.end_run(1, f"error: {self._failures} generations ended without a new step: {text}")

    # Ending ---------------------------------------------------------------------------------

    def _while_ending(self, now: float) -> None:
        current = self.generation
        assert current is not None
        if all(host.all_ended for host in self._hosts):
            self._finish_generation()
        elif not current.killed:
            reason = self._reason_to_kill(current, now)
            is_late = now - self._state_since > SAVE_SECONDS and not current.watchdog.can_save()
            if reason is None and is_late:
                reason = EndReason("the workers did not save in time")
            if reason is not None:
                self._kill_generation(reason)

    def _finish_generation(self) -> None:
        """Gathers hosts for another generation or ends the run, after all workers have ended."""
        current = self.generation
        assert current is not None
        self._coordination.end()
        for host in self._hosts:
            host.ranks = []
        has_outcome = current.done and not current.killed
        outcome = next(iter(current.outcomes.values())) if has_outcome else WorkerState()
        reason, is_finished = outcome.reason or "", outcome.phase == "finished"
        self.history.end("finished" if is_finished else reason)
        self.history.write(self._run.folder)
        if is_finished:
            self.history.store.submit(
                self._run.folder, lambda: mark_finished(self._options.command)
            )
            text = f"elastic: {self.history.summary(self._run.snapshot_every)}"
            self.end_run(0, text, clean=True)
            return
        leaving = [host for host in self._hosts if host.leaving]
        if has_outcome and reason != GROWTH and len(leaving) in (0, len(self._hosts)):
            is_local = any(each.lacks_upload for each in current.outcomes.values())
            result = ", but not uploaded; on the same hosts," if is_local else " and saved;"
            text = f"elastic: stopped by {reason}{result} {self._run.resume_hint()}"
            self.end_run(1 if is_local else Preempted.STATUS, text, clean=True)
            return
        self._set_state("gathering")
        self._end_run_if_all_leave()
        for host in leaving if not self.over else []:
            host.connection.send(Exit(Preempted.STATUS))
            self._hosts.remove(host)

    def _end_run_if_all_leave(self) -> None:
        reasons = [host.leaving for host in self._hosts if host.leaving]
        if reasons and len(reasons) == len(self._hosts):
            hint = (
                f": {self._run.resume_hint()}"
                if self._run.location
                else " before the run could be saved"
            )
            self.end_run(Preempted.STATUS, f"elastic: stopped by {reasons[0]}{hint}")

    def end_run(self, status: int, text: str, clean: bool = False) -> None:
        """Ends the launch on all hosts, with this exit status and message. With `clean`, they also
        delete their snapshots."""
        self.history.end(text)
        self.history.write(self._run.folder)
        self.over = True
        self._hosts.send(Exit(status, text, clean))
