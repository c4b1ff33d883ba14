"""A generation that is ended on purpose: processes that hang or die meanwhile are noticed."""

import time
from typing import Any

import pytest

from research.deployment.elastic import lifecycle as module
from research.deployment.elastic.generation import Generation
from research.deployment.elastic.hosts import Hosts
from research.deployment.elastic.layout import Layout
from research.deployment.elastic.lifecycle import SAVE_SECONDS, Lifecycle
from research.deployment.elastic.messages import (
    Hello,
    Kill,
    Log,
    Requirements,
    Stop,
    WorkerEnded,
    WriteStacks,
)
from research.deployment.elastic.options import Options
from research.deployment.elastic.run import Run
from research.parallel.spmd.mesh import AXES
from research.run_folder.storage.memory.snapshot_files import SnapshotPart


class Service:
    """A coordination service that never fails."""

    def start(self, host: str | None, processes: int) -> None: ...

    def end(self) -> None: ...

    def is_alive(self) -> bool:
        return True


class Connection:
    """A connection to an agent, which records the messages."""

    peer = "127.0.0.1"

    def __init__(self) -> None:
        self.sent: list[Any] = []

    def send(self, message: Any) -> None:
        self.sent.append(message)

    def close(self) -> None: ...

    def count(self, kind: type) -> int:
        return sum(isinstance(message, kind) for message in self.sent)


@pytest.fixture
def ending(monkeypatch: pytest.MonkeyPatch) -> tuple[Lifecycle, Connection, float]:
    """A generation of two workers that train and were just asked to save. Also returns the time."""
    monkeypatch.setattr(module, "CoordinationService", Service)
    options = Options(["train", "config.py"], 2, 1, 2, hang_seconds=5.0)
    hosts, connection = Hosts(), Connection()
    hosts.add(connection, Hello("a", 2, {}, 1, None))  # type: ignore[arg-type]
    lifecycle = Lifecycle(options, "127.0.0.1", hosts, Run(options))
    lifecycle.generation = Generation(1, Layout(2, {"data": 2}), options.hang_seconds, False)
    for host in hosts:
        host.ranks, host.all_ended = [0, 1], False
    now = time.monotonic()
    for rank in (0, 1):
        lifecycle.generation.watchdog.report(rank, now, step=7, phase="training")
    lifecycle.state = "running"
    lifecycle.stop_generation("SIGTERM")
    assert lifecycle.state == "ending" and connection.count(Stop) == 1
    return lifecycle, connection, now


def test_a_hang_is_noticed_after_the_time_of_a_step(
    ending: tuple[Lifecycle, Connection, float],
) -> None:
    lifecycle, connection, now = ending
    lifecycle.tick(now + 4)
    assert connection.count(WriteStacks) == 0
    lifecycle.tick(now + 6)
    assert connection.count(WriteStacks) == 1
    lifecycle.tick(now + 17)  # the workers had time to explain themselves
    assert connection.count(Kill) == 1
    lifecycle.tick(now + 18)
    assert connection.count(Kill) == 1


def test_a_dead_worker_is_noticed_at_once(ending: tuple[Lifecycle, Connection, float]) -> None:
    lifecycle, connection, now = ending
    assert lifecycle.generation is not None
    lifecycle.generation.add_ended(WorkerEnded(1, 1, -9))
    lifecycle.tick(now + 2)
    assert connection.count(Kill) == 1


@pytest.mark.parametrize(("phase", "kills"), [("saving", 0), ("compiling", 1)])
def test_a_stop_waits_for_a_long_save_but_not_for_a_compilation(ending, phase, kills) -> None:
    lifecycle, connection, now = ending
    assert lifecycle.generation is not None
    for rank in (0, 1):
        lifecycle.generation.watchdog.report(rank, now, phase=phase)
    lifecycle.tick(now + SAVE_SECONDS - 1)
    assert connection.count(Kill) == 0
    lifecycle.tick(now + SAVE_SECONDS + 1)
    assert connection.count(Kill) == kills


def test_a_host_that_is_lost_before_the_start_does_not_hold_the_others(monkeypatch):
    """No worker has begun, so no agent will report the end of this generation."""
    monkeypatch.setattr(module, "CoordinationService", Service)
    options = Options(["python", "train.py"], 1, 1, 2, "127.0.0.1:1")
    hosts, run = Hosts(), Run(options)
    run.set_requirements(Requirements({}, None, 1))
    for name in "ab":
        hosts.add(Connection(), Hello(name, 1, {}, 1, None))
    for host in hosts:
        host.free, host.is_known = 1, True
    lifecycle = Lifecycle(options, "127.0.0.1", hosts, run)
    lifecycle.tick(time.monotonic())
    assert lifecycle.state == "starting"
    lifecycle.remove_host(host)
    lifecycle.tick(time.monotonic())
    assert lifecycle.state == "gathering"


def test_a_generation_continues_from_a_step_that_process_0_has_logged():
    hosts = Hosts()
    hosts.add(Connection(), Hello("b", 1, {}, 1, None))
    [host] = hosts
    files = [SnapshotPart(1, step, rank, "p", ("p",)) for step, rank in [(6, 1), (4, 1), (4, 0)]]
    host.snapshots = files
    assert hosts.request_newest_snapshot(2) == 4
    host.snapshots.pop()  # no copy of process 0 has arrived
    assert hosts.request_newest_snapshot(2) == 6


def test_a_launch_that_cannot_shrink_says_why(ending):
    lifecycle, connection, now = ending
    mesh = dict.fromkeys(AXES, 1) | {"data": -1, "fsdp": 2}
    run = lifecycle._run
    run.set_requirements(Requirements(mesh, None, 1, snapshot_every=10, digest="digest"))
    assert "fsdp 2 = 2 is fixed" in run.why_it_cannot_shrink(run.fit(2))
    [host] = lifecycle._hosts
    host.free = host.ready = 1
    host.ranks, lifecycle.state = [], "gathering"
    lifecycle.tick(now + 1)
    lifecycle.tick(now + 2)
    [line] = [message.text for message in connection.sent if isinstance(message, Log)]
    assert "waiting for more processes, because no layout of 1 process" in line
