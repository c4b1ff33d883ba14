"""The server: merges, and messages that arrive twice, late, out of order or never."""

from collections.abc import Callable
from typing import Any

import jax
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from research.algorithms import DelayCompensatedSGD
from research.algorithms.asynchronous.engine.virtual_time import MergePolicy
from research.deployment.actors.server import Push, SequentialStepQueue

EACH = MergePolicy("each")


def push(server: Any, worker: int, lease: Any, now: float = 0.0, update: float = 1.0) -> Any:
    return server.push(worker, lease.epoch, lease.sequence, Push(update, (), {}), now)


def test_a_push_counts_once(counting: Callable[..., Any]) -> None:
    model, server = counting(10, 2, EACH)
    first = server.pull(0, 0.0).lease
    assert server.pull(0, 1.0).lease == first  # a pull may arrive twice, too
    answer = push(server, 0, first)
    assert (answer.outcome, answer.lease.steps) == ("applied", (1,))
    again = push(server, 0, first)
    assert (again.outcome, again.lease) == ("duplicate", answer.lease)
    assert model.applied == [(0, (0,))] and server.step == 1
    assert push(server, 0, answer.lease).outcome == "applied"
    assert push(server, 0, first).outcome == "duplicate"
    assert server.metrics()["pushes_duplicate"] == 2


def test_the_steps_of_a_lost_worker_go_to_the_next(counting: Callable[..., Any]) -> None:
    model, server = counting(3, 2, EACH)
    lost, other = server.pull(0, 0.0).lease, server.pull(1, 0.0).lease
    server.worker_lost(0, 1.0)
    answer = push(server, 1, other)
    assert answer.lease.steps == (0,)
    late = push(server, 0, lost)  # the worker was only slow
    assert (late.outcome, late.lease) == ("revoked", None)
    new = server.pull(0, 2.0).lease
    assert new.steps == (2,) and new.sequence > lost.sequence
    assert push(server, 1, answer.lease).lease is None  # no steps are left, but not all are done
    assert push(server, 0, new).finished and server.finished
    assert sorted(steps for _, steps in model.applied) == [(0,), (1,), (2,)]
    assert server.metrics()["workers_lost"] == 1


def test_a_push_that_is_too_stale_is_refused_and_its_steps_are_repeated(
    counting: Callable[..., Any],
) -> None:
    _, server = counting(6, 2, EACH, maximum_staleness=1)
    slow = server.pull(0, 0.0).lease
    lease = server.pull(1, 0.0).lease
    for _ in range(2):
        lease = push(server, 1, lease).lease
    answer = push(server, 0, slow)
    assert answer.outcome == "stale" and answer.lease.steps == slow.steps
    assert answer.lease.version == 2
    assert push(server, 0, slow).outcome == "duplicate"
    assert push(server, 0, answer.lease).outcome == "applied"
    metrics = server.metrics()
    assert metrics["pushes_refused"] == 1 and metrics["staleness_maximum"] == 0
    assert (metrics["staleness_0"], server.step) == (3, 3)
    assert metrics["messages_sent_total"] == 2 * 4  # also the refused push has an answer


def test_a_worker_with_an_old_lease_is_overdue(counting: Callable[..., Any]) -> None:
    _, server = counting(100, 2, EACH)
    server.pull(0, 0.0)
    now, lease = 0.0, server.pull(1, 0.0).lease
    assert server.tick(29.0, hang_seconds=30.0) == []
    assert server.tick(31.0, hang_seconds=30.0) == [0, 1]
    for _ in range(10):  # leases of 2 s: 20 times that is longer
        now += 2.0
        lease = push(server, 1, lease, now).lease
    assert server.tick(39.0, hang_seconds=30.0) == []
    assert server.tick(41.0, hang_seconds=30.0) == [0]


def test_a_quorum_waits_for_its_grace_period_and_not_for_dead_workers(
    counting: Callable[..., Any],
) -> None:
    model, server = counting(100, 4, MergePolicy("quorum", 2, 5.0), period=2)
    leases = [server.pull(worker, 0.0).lease for worker in range(4)]
    assert push(server, 0, leases[0], 1.0).lease is None
    assert push(server, 1, leases[1], 2.0).lease is None
    assert (
        server.pull(0, 7.0).lease is None and not model.merged
    )  # the grace period ends after 2 + 5 s
    assert push(server, 2, leases[2], 7.0).lease is None
    assert server.pull(0, 7.1).lease.version == 1 and model.merged == [3]
    late = push(server, 3, leases[3], 8.0)  # too late for its merge, so it is in the next
    assert (late.outcome, late.lease) == ("applied", None)
    again = [server.pull(worker, 8.0).lease for worker in (0, 1, 2)]
    push(server, 0, again[0], 9.0)
    server.worker_lost(1, 9.0)
    server.worker_lost(2, 9.5)  # all remaining workers wait for a merge
    assert model.merged == [3, 2]
    assert server.metrics()["staleness_maximum"] == 1
    lease = server.pull(0, 10.0).lease
    server.worker_lost(3, 10.0)
    assert push(server, 0, lease, 11.0).lease is not None  # the last worker is a quorum
    assert model.merged == [3, 2, 1]


def test_a_restored_server_does_not_wait_for_absent_workers(counting: Callable[..., Any]) -> None:
    """Otherwise a quorum of all workers would never be complete."""
    model, server = counting(100, 3, MergePolicy("quorum", 3))
    server.worker_absent(2, 0.0)
    for worker in (0, 1):
        push(server, worker, server.pull(worker, 0.0).lease, 1.0)
    assert model.merged == [2] and server.connected == {0, 1}
    assert server.metrics()["workers_lost"] == 0


def test_the_last_updates_are_merged_when_no_others_can_arrive(
    counting: Callable[..., Any],
) -> None:
    for policy in (MergePolicy("quorum", 3), MergePolicy("buffer", 2)):
        model, server = counting(6, 4, policy, period=2)
        leases = [server.pull(worker, 0.0).lease for worker in range(3)]
        for worker, lease in enumerate(leases):
            push(server, worker, lease, 1.0)
        assert server.pull(3, 1.0).lease is None and server.finished
        assert sum(model.merged) == 3


def test_a_restored_server_revokes_its_earlier_leases(
    counting: Callable[..., Any],
) -> None:
    _, old_server = counting(20, 3, EACH, period=2)
    leases = [old_server.pull(worker, 0.0).lease for worker in range(3)]
    second = push(old_server, 0, leases[0]).lease
    saved = old_server.to_json()
    third = push(old_server, 0, second).lease  # after the checkpoint
    assert saved["queue"] == {"first": 8, "returned": [(2, 3), (4, 5), (6, 7)]}

    model, server = counting(
        20, 3, EACH, epoch=2, queue=SequentialStepQueue(20, 2, **saved["queue"])
    )
    server.restore(saved)
    assert server.step == 2
    for worker, lease in [(0, leases[0]), (0, second), (0, third), (1, leases[1])]:
        assert push(server, worker, lease).outcome == "revoked"
    lease = server.pull(0, 0.0).lease
    assert (lease.sequence, lease.epoch) == (third.sequence, 2)
    assert push(server, 0, third).outcome == "revoked"  # the same number, but another epoch
    while not server.finished:
        for worker in range(3):
            if (lease := server.pull(worker, 0.0).lease) is not None:
                push(server, worker, lease)
    done = sorted(step for _, steps in model.applied for step in steps)
    assert done == list(range(2, 20))
    assert server.metrics()["staleness_0"] >= 1 and server.metrics()["pushes_revoked"] == 5


ACTIONS = st.lists(
    st.tuples(
        st.sampled_from(["pull", "push", "push", "push", "again", "older", "lose", "restart"]),
        st.integers(0, 3),
        st.integers(0, 30),
    ),
    max_size=120,
)


@settings(max_examples=150, deadline=None)
@given(
    actions=ACTIONS,
    period=st.integers(1, 3),
    maximum_staleness=st.sampled_from([None, 0, 2]),
    policy=st.sampled_from([EACH, MergePolicy("buffer", 3), MergePolicy("quorum", 2, 3.0)]),
)
def test_every_step_counts_once_if_messages_arrive_twice_late_or_never(
    actions: Any, period: int, maximum_staleness: int | None, policy: MergePolicy
) -> None:
    """Messages arrive in any order, with lost workers and restarts from a checkpoint between them.
    Then the run ends without failures. Step s adds 2^s, so the server's sum shows that each step
    counts once."""
    from research.deployment.actors.server import ParameterServer
    from tests.deployment.actors.conftest import Counting

    total = 25
    settings: dict[str, Any] = {
        "total_steps": total,
        "workers": 4,
        "policy": policy,
        "maximum_staleness": maximum_staleness,
    }
    server = ParameterServer(Counting(), SequentialStepQueue(total, period), **settings)
    saved: Any = (server.to_json(), 0.0, [])
    sent: list[Any] = []
    now, epoch = 0.0, 1

    def send(worker: int, lease: Any) -> None:
        update = float(sum(2.0**step for step in lease.steps))
        server.push(worker, lease.epoch, lease.sequence, Push(update, (), {}), now)

    for action, worker, number in actions:
        now += number / 10
        if action == "pull":
            server.pull(worker, now)
        elif action == "push":
            if (lease := server.pull(worker, now).lease) is not None:
                sent.append((worker, lease))
                send(worker, lease)
                if number % 3 == 0:
                    model = server.model
                    saved = (server.to_json(), model.parameters, list(model.merged))
        elif action == "again" and sent:
            send(*sent[-1])
        elif action == "older" and sent:
            send(*sent[number % len(sent)])
        elif action == "lose":
            server.worker_lost(worker, now)
        elif action == "restart":
            epoch += 1
            content, parameters, merged = saved
            queue = SequentialStepQueue(total, period, **content["queue"])
            model = Counting()
            model.parameters, model.merged = parameters, list(merged)
            server = ParameterServer(model, queue, epoch=epoch, **settings)
            server.restore(content)
    for _ in range(20 * total):
        if server.finished:
            break
        now += 1.0
        for worker in range(4):
            if (lease := server.pull(worker, now).lease) is not None:
                send(worker, lease)
    assert server.finished and server.step == total
    assert server.model.parameters == 2.0**total - 1
    if policy != EACH:  # each update was in one merge
        assert sum(server.model.merged) == server.counts["applied"]


@pytest.mark.exhaustive
def test_a_restored_server_continues_with_the_saved_arrays(bench: Any) -> None:
    """Two halves with a checkpoint between them equal one run with the same leases."""
    algorithm = DelayCompensatedSGD(workers=2, compensation_decay=0.9)
    worker = bench.worker(algorithm)

    def run_until(server: Any, end: int) -> None:
        while server.step < end:
            number = server.step % 2
            lease = server.pull(number, 0.0).lease
            result = worker.work(lease)
            answer = server.push(number, lease.epoch, lease.sequence, result, 0.0)
            assert answer.outcome == "applied"

    with jax.set_mesh(bench.mesh):
        server = bench.server(algorithm)
        run_until(server, 11)
        server.worker_lost(0, 0.0), server.worker_lost(1, 0.0)
        saved, state = server.to_json(), jax.device_get(server.model.state(11))
        run_until(server, 24)
        queue = SequentialStepQueue(24, 1, **saved["queue"])
        restored = jax.device_put(state, bench.engine(algorithm).shardings)
        new_server = bench.server(algorithm, queue, restored, epoch=2)
        new_server.restore(saved)
        run_until(new_server, 24)
        expected, result = jax.device_get((server.model.state(24), new_server.model.state(24)))
    for leaf, expected_leaf in zip(*map(jax.tree.leaves, (result, expected)), strict=True):
        np.testing.assert_array_equal(leaf, expected_leaf)
