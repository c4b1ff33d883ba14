"""FedBuff, compared with its algorithm in NumPy with a queue of events."""

import heapq
from dataclasses import replace
from typing import Any

import jax
import numpy as np
import pytest

from research.algorithms import FedBuff
from research.base.configuration import check
from research.errors import UserError
from tests.algorithms.federated.tiny import (
    BASE,
    CLIENTS,
    FEDAVG,
    RATE,
    SEED,
    TOLERANCE,
    as_matrix,
    as_vector,
    batch,
    batches_of,
    gradient,
    initial_parameters,
    training,
)
from tests.algorithms.federated.tiny import run as run_rounds

FEDBUFF = FedBuff(**BASE, weighting="uniform", concurrent_clients=5)
ROUNDS = 6


def run(algorithm: FedBuff, rounds: int = ROUNDS, devices: int = 1) -> tuple[Any, list[int]]:
    """Returns the state after some rounds, and the staleness of all arrivals."""
    engine = training(algorithm, devices=devices).engine
    staleness = [
        number for step in range(rounds) for number in engine.extra_inputs(step)["staleness"]
    ]
    return run_rounds(algorithm, rounds, devices=devices)[0], staleness


def expected_run(algorithm: FedBuff, rounds: int = ROUNDS) -> tuple[np.ndarray, list[int]]:
    """Returns w after some rounds, and the staleness of all arrivals in the order of time."""
    federated: Any = training(algorithm)
    durations, slots = algorithm.durations, algorithm.concurrent_clients
    duration_iterators = [iter(durations.draw(SEED, slots, slot, 0)) for slot in range(slots)]
    w, version, staleness, updates = initial_parameters(), 0, [], []
    queue = [
        (next(slot_durations), slot, w, 0) for slot, slot_durations in enumerate(duration_iterators)
    ]
    heapq.heapify(queue)
    while version < rounds:
        now, slot, start, start_version = heapq.heappop(queue)
        staleness.append(version - start_version)
        round = batch(federated, version)
        client = np.sort(round["client"])[federated.engine.client_ranks(version)[len(updates)]]
        row = int(np.flatnonzero(np.equal(round["client"], client))[0])
        w_k = start.copy()
        for client_batch in batches_of(round, row):
            w_k = w_k - RATE * gradient(w_k, *client_batch)
        updates.append((start - w_k) / np.sqrt(1 + staleness[-1]))
        if len(updates) == algorithm.clients_per_round:
            w, version, updates = w - np.mean(updates, axis=0), version + 1, []
        heapq.heappush(queue, (now + next(duration_iterators[slot]), slot, w, version))
    return w, staleness


@pytest.mark.ci_cases("5-1")
@pytest.mark.parametrize("devices", [1, 3])
@pytest.mark.parametrize("slots", [2, 5, 9])
def test_rounds_equal_the_algorithm(slots: int, devices: int) -> None:
    """Also if a slot finishes twice before the server's next step, and on several devices."""
    algorithm = replace(FEDBUFF, concurrent_clients=slots)
    state, staleness = run(algorithm, devices=devices)
    w, expected_staleness = expected_run(algorithm)
    np.testing.assert_allclose(as_vector(state.parameters), w, **TOLERANCE)
    assert sorted(staleness) == sorted(expected_staleness)
    assert max(expected_staleness) > (0 if slots == 2 else 1)


@pytest.mark.exhaustive
def test_with_one_client_at_a_time_it_is_fedavg() -> None:
    """The staleness is always 0."""
    state, staleness = run(replace(FEDBUFF, clients_per_round=1, concurrent_clients=1))
    assert set(staleness) == {0}
    expected, _ = run_rounds(replace(FEDAVG, clients_per_round=1), ROUNDS)
    np.testing.assert_allclose(
        as_vector(state.parameters), as_vector(expected.parameters), **TOLERANCE
    )


def test_a_run_is_resumed_from_its_state() -> None:
    """The state has the parameters that each slot has received. Arrivals depend on the round
    only."""
    federated = training(FEDBUFF)
    whole, _ = run(FEDBUFF)
    after_two, _ = run(FEDBUFF, rounds=2)
    with jax.set_mesh(federated.setup.mesh):
        state = jax.device_put(after_two, federated.engine.shardings)
        for step in range(2, ROUNDS):
            state, _ = federated.programs.step(state, batch(federated, step))
    jax.tree.map(np.testing.assert_array_equal, jax.device_get(state), whole)


def test_virtual_time_and_staleness_are_logged() -> None:
    engine = training(FEDBUFF).engine
    metrics = [engine.extra_metrics(step, engine.abstract_state) for step in (1, 4, 40)]
    seconds = [row["virtual_seconds"] for row in metrics]
    assert seconds == sorted(seconds) and seconds[0] > 0
    # 5 slots with a mean duration of 1 s: 40 rounds of 3 arrivals take about 24 s.
    assert seconds[-1] == pytest.approx(40 * 3 / 5, rel=0.3)
    assert metrics[0]["staleness_maximum"] == 0 < metrics[2]["staleness_mean"]


@pytest.mark.exhaustive
def test_slots_whose_client_fails_continue() -> None:
    """A client that does not answer has no weight. Its slot receives parameters like the others."""
    settings = {"clients_per_round": CLIENTS, "concurrent_clients": CLIENTS}
    federated = training(replace(FEDBUFF, **settings, failure_rate=0.5))
    rows = batch(federated, 0)
    assert 0 < rows["present"].sum() < CLIENTS
    with jax.set_mesh(federated.setup.mesh):
        before = as_vector(federated.programs.init().parameters)
        state, metrics = federated.programs.step(federated.programs.init(), rows)
    table = as_matrix(state.clients, CLIENTS)
    last = rows["place"][-1]
    np.testing.assert_array_equal(table[last], as_vector(state.parameters).astype(np.float32))
    np.testing.assert_array_equal(np.delete(table, last, 0), np.tile(before, (CLIENTS - 1, 1)))
    assert metrics["clients"] == rows["present"].sum()


def test_an_error_names_the_option_and_a_fix() -> None:
    with pytest.raises(UserError, match="--concurrent-clients must be 1 or more, but is 0"):
        check(replace(FEDBUFF, concurrent_clients=0), "algorithm")
