"""Client states in the memory of the host: rounds stay the same, and devices need less memory."""

import contextlib
import os
from dataclasses import replace
from pathlib import Path
from typing import Any

import jax
import numpy as np
import pytest

from research.algorithms import Scaffold
from research.algorithms.federated.engine.client_storage import (
    HostStorageRound,
    fits_on_device,
    zeros,
)
from research.algorithms.federated.engine.run_round import RoundOfRun
from research.data import shapes_only
from research.errors import UserError
from research.run_folder.storage.memory.snapshots import Snapshots, restore
from research.run_folder.storage.saving.checkpoints import Checkpoints
from tests.algorithms.federated.test_personalization import (
    DITTO,
    FEDPER,
    PFEDME,
    name,
    train_and_evaluate,
)
from tests.algorithms.federated.tiny import (
    BASE,
    CLASSES,
    CLIENTS,
    FEATURES,
    TOLERANCE,
    batch,
    build,
    setup,
    training,
)
from tests.engines import programs_of, with_parameters
from tests.small_devices import report_memory

pytestmark = pytest.mark.usefixtures("optimized")

SCAFFOLD = Scaffold(**BASE, weighting="uniform")


def resident_memory() -> int:
    """Returns the memory that this process uses (bytes)."""
    pages = int(Path("/proc/self/statm").read_text().split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE")


def on_host(algorithm: Any) -> Any:
    return replace(algorithm, client_storage="host")


def engine_for(algorithm: Any, clients: int) -> Any:
    """Returns the functions for a number of clients, without their data."""
    run_setup = setup(algorithm)
    data = shapes_only(run_setup.data.specification, "examples", 100, clients)
    return algorithm.build(run_setup._replace(data=data)).engine


@pytest.mark.exhaustive
@pytest.mark.parametrize("devices", [1, 3])
@pytest.mark.parametrize("algorithm", [SCAFFOLD, FEDPER, DITTO, PFEDME], ids=name)
def test_rounds_with_host_storage_equal_those_with_device_storage(
    algorithm: Any, devices: int
) -> None:
    """Law 3, also for the clients' own models. The client states are NumPy arrays."""
    expected, expected_metrics = train_and_evaluate(algorithm, devices)
    state, metrics = train_and_evaluate(on_host(algorithm), devices)
    assert all(isinstance(leaf, np.ndarray) for leaf in jax.tree.leaves(state.clients))
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, **TOLERANCE), state, expected)
    assert metrics == pytest.approx(expected_metrics, rel=1e-5)
    assert bool(metrics) == (algorithm != SCAFFOLD)  # SCAFFOLD has no personal models


@pytest.mark.ci_cases("host-Scaffold")
@pytest.mark.parametrize("algorithm", [SCAFFOLD, DITTO], ids=name)
@pytest.mark.parametrize("later_storage", ["host", "device"])
def test_rounds_are_resumed_bit_for_bit(algorithm: Any, later_storage: Any, tmp_path: Path) -> None:
    """Law 2, also if the resumed run has another `client_storage`. A checkpoint has the client
    states of its step, although the next rounds change them while it is written."""
    federated = training(on_host(algorithm))
    engine = federated.engine
    later = training(replace(algorithm, client_storage=later_storage))
    with (
        jax.set_mesh(federated.setup.mesh),
        contextlib.closing(Checkpoints(tmp_path)) as checkpoints,
    ):
        state = programs_of(engine).init()
        for step in range(4):
            if step == 2:
                checkpoints.save(2, state)
            state, _ = programs_of(engine).step(state, batch(federated, step))
        checkpoints.wait()
        _, resumed = checkpoints.restore(later.engine.abstract_state)
        for step in (2, 3):
            resumed, _ = later.programs.step(resumed, batch(federated, step))
    jax.tree.map(np.testing.assert_array_equal, jax.device_get(resumed), jax.device_get(state))


@pytest.mark.exhaustive
def test_a_snapshot_in_memory_has_the_client_states(tmp_path: Path) -> None:
    federated = training(on_host(DITTO))
    engine = federated.engine
    with jax.set_mesh(federated.setup.mesh):
        state, _ = programs_of(engine).step(programs_of(engine).init(), batch(federated, 0))
        Snapshots(tmp_path, "run", 1).save(1, state)
        before = jax.device_get(jax.tree.map(np.array, state))
        programs_of(engine).step(state, batch(federated, 1))
        restored = restore(tmp_path, "run", 1, engine.abstract_state)
    assert all(isinstance(leaf, np.ndarray) for leaf in jax.tree.leaves(restored.clients))
    jax.tree.map(np.testing.assert_array_equal, jax.device_get(restored), before)


@pytest.mark.exhaustive
@pytest.mark.parametrize("storage", ["host", "device"])
def test_a_larger_population_needs_memory_for_its_client_states_only(storage: Any) -> None:
    """The compiled round needs more memory for the client states only, and with host storage
    none."""
    algorithm, memory = replace(SCAFFOLD, client_storage=storage), []
    rows = batch(training(SCAFFOLD), 0)
    for population in (100, 100_000):
        engine = engine_for(algorithm, population)
        with jax.set_mesh(engine.mesh):
            memory.append(
                programs_of(engine)
                .step.lower(engine.abstract_state, rows)
                .compile()
                .memory_analysis()
            )
    row = 4 * (FEATURES + 1) * CLASSES
    extra_bytes = memory[1].argument_size_in_bytes - memory[0].argument_size_in_bytes
    assert extra_bytes == (0 if storage == "host" else row * (100_000 - 100))
    assert memory[1].temp_size_in_bytes - memory[0].temp_size_in_bytes < 1024


@pytest.mark.exhaustive
@pytest.mark.skipif(
    not Path("/proc/self/statm").exists(), reason="reads memory from /proc, which only Linux has"
)
def test_client_states_of_zeros_take_no_memory() -> None:
    """A client's state takes memory only after its first round."""
    engine = engine_for(on_host(SCAFFOLD), 10**7)
    with jax.set_mesh(engine.mesh):
        before = resident_memory()
        state = programs_of(engine).init()
        table = jax.tree.leaves(state.clients)
        assert sum(leaf.nbytes for leaf in table) == 10**7 * 4 * (FEATURES + 1) * CLASSES
        assert resident_memory() - before < 3 * 10**8
        rows = batch(training(SCAFFOLD), 0)
        state, _ = programs_of(engine).step(state, rows)
        assert resident_memory() - before < 3 * 10**8
    changed = np.flatnonzero(table[0].reshape(10**7, -1)[:CLIENTS].any(axis=1))
    np.testing.assert_array_equal(changed, np.sort(rows["client"]))


@pytest.mark.skipif(
    not Path("/proc/self/statm").exists(), reason="reads memory from /proc, which only Linux has"
)
def test_a_client_state_takes_little_more_memory_than_its_size() -> None:
    """A client's state does not allocate a page of 2 MB."""
    before = resident_memory()
    table = zeros((4000, 128, 128), np.float32)
    table[::100] = 1
    assert 40 * 2**16 <= resident_memory() - before < 40 * 2**19
    assert table.sum() == 40 * 128 * 128


def test_client_states_start_with_given_parameters() -> None:
    engine = training(on_host(DITTO)).engine
    with jax.set_mesh(engine.mesh):
        state = programs_of(engine).init()
        other = jax.tree.map(lambda leaf: leaf + 1, state.parameters)
        changed = with_parameters(engine, other)
    for rows, leaf in zip(jax.tree.leaves(changed.clients), jax.tree.leaves(other), strict=True):
        np.testing.assert_array_equal(rows, np.broadcast_to(leaf, (CLIENTS, *leaf.shape)))


def test_auto_storage_depends_on_the_memory_of_a_device(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    state = training(SCAFFOLD).engine.abstract_state
    size = CLIENTS * 4 * 18
    assert fits_on_device(state)  # the memory of a CPU is not known
    for limit, kind in ((4 * size, RoundOfRun), (4 * size - 4, HostStorageRound)):
        report_memory(monkeypatch, limit)
        assert type(build(SCAFFOLD).engine) is kind
    # Other arrays leave too little of a large device.
    report_memory(monkeypatch, 10**9, lambda device: 10**9 - size)
    monkeypatch.setattr(jax, "live_arrays", list)  # the states of earlier tests
    assert type(build(SCAFFOLD).engine) is HostStorageRound


def test_an_error_names_the_option_and_a_fix(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("research.algorithms.federated.engine.base.count", lambda: 4)
    sentence = "one process, and there are 4: use --algorithm.client-storage device"
    with pytest.raises(UserError, match=sentence):
        build(on_host(SCAFFOLD))
