"""Hung steps, the failure that caused the others, and the history of generations."""

import signal
from typing import Any

import pytest

from research.deployment.elastic.agent import lease_seconds
from research.deployment.elastic.generation import History, find_root_cause
from research.deployment.elastic.hosts import difference, fingerprint
from research.deployment.elastic.messages import WorkerEnded, WorkerState
from research.errors import UserError
from research.hosts.launcher.watchdog import SLOW_PHASE_SECONDS, Watchdog, heartbeat_seconds


def trained(seconds: float, min_limit: float = 30.0) -> Watchdog:
    """Returns the watchdog of two workers that have completed steps 1 to 50, each in `seconds`."""
    watchdog = Watchdog(min_limit, 0.0)
    for rank in (0, 1):
        watchdog.report(rank, 0.0, phase="training")
        for step in range(1, 51):
            watchdog.report(rank, step * seconds, step=step)
    return watchdog


def test_a_step_may_take_thirty_seconds_or_twenty_times_the_median() -> None:
    fast, slow = trained(0.1), trained(4.0)
    assert fast.hung(5.0 + 29.0) is None
    assert fast.hung(5.0 + 31.0) is not None
    assert slow.hung(200.0 + 79.0) is None  # 20 × 4 s
    assert slow.hung(200.0 + 81.0) is not None


def test_the_slowest_worker_has_the_lowest_step() -> None:
    watchdog = trained(0.1)
    watchdog.report(0, 5.1, step=51)
    assert (watchdog.step(), watchdog.hung(40.0)) == (50, (1, 35.0))


def test_a_worker_that_was_only_slow_is_not_killed() -> None:
    watchdog, asked = trained(0.1), list[float]()
    assert watchdog.find_hang(40.0, lambda: asked.append(40.0)) is None and asked
    for rank in (0, 1):
        watchdog.report(rank, 41.0, step=51)
    assert watchdog.find_hang(60.0, lambda: asked.append(60.0)) is None
    assert watchdog.find_hang(72.0, lambda: asked.append(72.0)) is None
    assert watchdog.find_hang(83.0, lambda: None) == 0
    assert asked == [40.0, 72.0]


def test_a_phase_without_steps_may_take_longer() -> None:
    watchdog = trained(0.1)
    for rank in (0, 1):
        watchdog.report(rank, 6.0, phase="evaluating")
    assert watchdog.hung(6.0 + SLOW_PHASE_SECONDS - 1) is None
    assert watchdog.hung(6.0 + SLOW_PHASE_SECONDS + 1) == (0, SLOW_PHASE_SECONDS + 1)


@pytest.mark.parametrize("first", [1, 5001])  # of a new run, and of a resumed one
def test_the_first_steps_may_be_slow_and_later_ones_not(first: int) -> None:
    watchdog = Watchdog(30.0, 0.0)
    watchdog.report(0, 0.0, phase="training")
    assert watchdog.hung(SLOW_PHASE_SECONDS - 1) is None
    assert watchdog.hung(SLOW_PHASE_SECONDS + 1) is not None
    watchdog.report(0, 100.0, step=first)
    assert watchdog.hung(100.0 + 199) is None  # all steps may be as slow as the first
    assert watchdog.hung(100.0 + 201) is not None
    for later in (1, 2, 3):
        watchdog.report(0, 100.0 + later, step=first + later)
    assert watchdog.hung(103.0 + 31) is not None


def test_announced_work_may_be_slow_and_may_come_again() -> None:
    watchdog = trained(0.1)
    watchdog.report(0, 5.0, slow_until=51)
    assert watchdog.hung(105.0) is None
    for rank in (0, 1):
        watchdog.report(rank, 105.0, step=51)
    assert watchdog.hung(105.0 + 199) is None
    assert watchdog.hung(105.0 + 201) is not None


def test_a_worker_that_waits_for_the_save_of_another_does_not_hang() -> None:
    watchdog = trained(0.1)
    watchdog.report(0, 5.0, phase="saving")
    assert watchdog.hung(500.0) is None
    watchdog.report(0, 500.0, phase="training")
    assert watchdog.hung(529.0) is None
    assert watchdog.hung(531.0) == (1, 526.0)


def test_the_heartbeat_is_that_of_jax_unless_all_hosts_set_another(monkeypatch) -> None:
    monkeypatch.delenv("RESEARCH_HEARTBEAT_SECONDS")
    assert (heartbeat_seconds(), lease_seconds()) == (100, 50)
    default = fingerprint([])
    monkeypatch.setenv("RESEARCH_HEARTBEAT_SECONDS", "30")
    assert (heartbeat_seconds(), lease_seconds()) == (30, 15)
    assert "--heartbeat-seconds than host a (30 s and 100 s)" in str(
        difference("b", fingerprint([]), "a", default)
    )
    for text in ("0", "1.5", "soon", "9" * 5000):
        monkeypatch.setenv("RESEARCH_HEARTBEAT_SECONDS", text)
        with pytest.raises(UserError, match="whole number of seconds from 1 to 86400"):
            heartbeat_seconds()


def failure(rank: int, status: int, **state: Any) -> WorkerEnded:
    lines = ("ValueError: broken pipe",)
    return WorkerEnded(rank, 1, status, "b", 100 + rank, WorkerState(**state), lines)


def test_a_kill_from_outside_is_the_root_cause() -> None:
    """Also if a consequence was reported first. SIGABRT comes from JAX, and is a consequence."""
    failures = [failure(0, 1), failure(1, -signal.SIGABRT), failure(2, -signal.SIGKILL)]
    root, text, final = find_root_cause(failures, multi_host=True)
    assert (root.rank, final) == (2, False)
    assert text == "process 2 on host b (pid 102) was killed by SIGKILL"
    _, text, final = find_root_cause(failures[:1], multi_host=False)
    assert text == "process 0 (pid 100) ended with status 1: ValueError: broken pipe"


def test_a_reported_error_is_final() -> None:
    failures = [failure(1, -signal.SIGKILL), failure(0, 2, failed="no such file")]
    root, text, final = find_root_cause(failures, multi_host=False)
    assert (root.status, text, final) == (2, "no such file", True)


def test_history_counts_repeated_steps() -> None:
    history = History()
    history.start(1, 4, "data 4", ["a"])
    for step in range(1, 38):
        history.add_step(step)
    history.end("a fault")
    history.start(2, 3, "data 3", ["a"])
    history.set_restored(30, "snapshot")
    history.add_step(31)
    assert [g.lost for g in history.generations] == [0, 7]
    assert history.summary(10).startswith(
        "2 generations, 7 steps lost and repeated (a failure costs at most 10 steps)"
    )


def test_history_promises_no_bound_for_a_host_that_dies() -> None:
    history = History()
    history.start(1, 2, "fsdp 2", ["a", "b"])
    assert history.summary(10).endswith(
        "at most 10 steps, or more if a host dies before it has sent its copy"
    )
    assert history.summary(0).endswith("the steps since the last checkpoint")


def test_the_difference_between_two_hosts_is_explained() -> None:
    first = {"jax": "0.10.2", "code": "abc", "command": "train x.py"}
    assert difference("b", first, "a", first) is None
    assert difference("b", first | {"code": "def"}, "a", first) == (
        "host b has another code of research/ than host a (def and abc): make them the same on "
        "every host"
    )
    assert "host b has another jax than host a (0.9 and 0.10.2)" in str(
        difference("b", first | {"jax": "0.9"}, "a", first)
    )


def test_a_repeated_step_is_not_progress() -> None:
    history = History()
    history.start(1, 2, "data 2", ["a"])
    assert history.add_step(3) and history.add_step(4)
    history.end("process 1 was killed")
    history.start(2, 2, "data 2", ["a"])
    history.set_restored(2, "snapshot")
    assert not history.add_step(3) and not history.add_step(4)
    assert history.add_step(5)
