"""A snapshot in memory restores the state on any mesh, and an incomplete one is ignored."""

import json
import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import NamedSharding, PartitionSpec

from research.parallel.spmd.mesh import MeshConfig
from research.run_folder.storage.memory import snapshot_files, snapshots
from research.run_folder.storage.memory.snapshots import Snapshots, TimedSnapshots

IDENTITY = "of-this-run"


def state(mesh: jax.sharding.Mesh, scale: float = 1.0) -> dict[str, jax.Array]:
    """Returns arrays with different shardings and types. 24 is divisible by 3, 4 and 8 devices."""
    values: dict[str, tuple[Any, PartitionSpec]] = {
        "a": (scale * jnp.arange(24.0 * 6).reshape(24, 6), PartitionSpec("fsdp")),
        "b": (scale * jnp.arange(6.0), PartitionSpec()),
        "c": (scale * jnp.arange(24.0 * 2).reshape(2, 24), PartitionSpec(None, "data")),
        "step": (jnp.int32(7 * scale), PartitionSpec()),
        "half": (jnp.full((24,), scale, jnp.bfloat16), PartitionSpec(("data", "fsdp"))),
    }
    return {
        name: jax.device_put(value, NamedSharding(mesh, spec))
        for name, (value, spec) in values.items()
    }


def abstract(tree: Any) -> Any:
    return jax.tree.map(
        lambda leaf: jax.ShapeDtypeStruct(leaf.shape, leaf.dtype, sharding=leaf.sharding), tree
    )


@pytest.mark.slow_cases("new_mesh0")
@pytest.mark.parametrize("new_mesh", [MeshConfig(data=8), MeshConfig(data=1, fsdp=3)])
def test_a_snapshot_is_restored_on_any_mesh(tmp_path: Path, new_mesh: MeshConfig) -> None:
    saved = state(MeshConfig(data=2, fsdp=4).build(jax.devices()[:8]))
    Snapshots(tmp_path, IDENTITY, 5).save(10, saved)
    assert snapshots.newest(tmp_path, IDENTITY) == 10
    devices = jax.devices()[: 8 if new_mesh.data == 8 else 3]
    target = abstract(state(new_mesh.build(devices)))
    restored = snapshots.restore(tmp_path, IDENTITY, 10, target)
    for name, leaf in restored.items():
        np.testing.assert_array_equal(np.asarray(leaf), np.asarray(saved[name]))
        assert leaf.sharding == target[name].sharding


def test_old_files_are_overwritten_and_the_newest_snapshots_remain(tmp_path: Path) -> None:
    mesh = MeshConfig().build(jax.devices()[:1])
    writer = Snapshots(tmp_path, IDENTITY, 5)
    for step in (5, 10, 15, 20):
        writer.save(step, state(mesh, step))
    assert sorted(file.step for file in snapshot_files.list_files(tmp_path)) == [15, 20]
    restored = snapshots.restore(tmp_path, IDENTITY, 15, abstract(state(mesh)))
    assert float(restored["b"][1]) == 15
    assert snapshots.newest(tmp_path, "of-another-run") is None


def test_a_snapshot_of_another_model_is_an_error(tmp_path: Path) -> None:
    mesh = MeshConfig().build(jax.devices()[:1])
    Snapshots(tmp_path, IDENTITY, 5).save(5, state(mesh))
    other = abstract(state(mesh) | {"b": jnp.zeros(7)})
    with pytest.raises(
        ValueError, match=r"\['b'\] is float32\[6\] in the snapshot and float32\[7\]"
    ):
        snapshots.restore(tmp_path, IDENTITY, 5, other)


def test_a_truncated_snapshot_is_an_error(tmp_path: Path) -> None:
    mesh = MeshConfig().build(jax.devices()[:1])
    Snapshots(tmp_path, IDENTITY, 5).save(5, state(mesh))
    [file] = snapshot_files.list_files(tmp_path)
    file.path.write_bytes(file.path.read_bytes()[:-10])
    with pytest.raises(ValueError, match="cut short"):
        snapshots.restore(tmp_path, IDENTITY, 5, abstract(state(mesh)))


def test_only_snapshots_with_all_their_parts_count(tmp_path: Path) -> None:
    def write(generation: int, step: int, rank: int, part: str, parts: list[str]) -> None:
        header = {"identity": IDENTITY, "step": step, "part": part, "parts": parts, "leaves": []}
        content = json.dumps(header).encode()
        path = tmp_path / snapshot_files.file_name(generation, step, rank)
        path.write_bytes(len(content).to_bytes(8, "little") + content)

    write(1, 10, 0, "x", ["x", "y"])
    write(1, 10, 1, "y", ["x", "y"])
    write(1, 20, 0, "x", ["x", "y"])  # the other part was lost with its host
    write(2, 15, 2, "z", ["z"])  # a single part is enough
    (tmp_path / "g3-s30-r0.snapshot").write_bytes(b"torn")
    assert snapshot_files.complete_snapshots(snapshot_files.list_files(tmp_path)) == [
        (15, 2),
        (10, 1),
    ]
    assert snapshots.newest(tmp_path, IDENTITY) == 15


def test_a_host_without_a_complete_snapshot_keeps_only_recent_files(tmp_path: Path) -> None:
    for generation, step in [(1, 90), *((2, step) for step in range(1, 9))]:
        header = {"identity": IDENTITY, "step": step, "part": "x", "parts": ["x", "y", "z"]}
        content = json.dumps(header).encode()
        path = tmp_path / snapshot_files.file_name(generation, step, 1)
        path.write_bytes(len(content).to_bytes(8, "little") + content)
    snapshot_files.remove_old(tmp_path, 2)
    assert sorted(file.step for file in snapshot_files.list_files(tmp_path)) == [4, 5, 6, 7, 8]


def test_two_snapshots_replace_the_files_of_earlier_generations(tmp_path: Path) -> None:
    Snapshots(tmp_path, IDENTITY, 5, generation=1).save(5, np.ones(3))
    (tmp_path / ".g1-r0.part").touch()
    writer = Snapshots(tmp_path, IDENTITY, 5, generation=2)
    for step, files in [(10, 3), (15, 2)]:
        writer.save(step, np.ones(3))
        snapshot_files.remove_old(tmp_path, 2)
        assert len(list(tmp_path.iterdir())) == files


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """A clock that only the test moves."""
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now, thread_time=lambda: 0.0)
    monkeypatch.setattr(snapshots, "time", clock)
    return clock


def test_steps_overwrite_the_state_while_its_snapshot_is_written(tmp_path, monkeypatch, clock):
    mesh = MeshConfig(data=2, fsdp=4).build(jax.devices()[:8])
    current, clients = state(mesh), np.arange(4.0)  # the states of clients change in place
    expected = jax.tree.map(np.array, (current, clients))
    like = abstract(current), clients
    may_write, write = threading.Event(), snapshots._write
    monkeypatch.setattr(snapshots, "_write", lambda *both: may_write.wait(30) and write(*both))
    writer = TimedSnapshots(tmp_path, IDENTITY, 0, seconds=1, state=(current, clients), step=0)
    writer.save(1, (current, clients))
    step = jax.jit(lambda tree: jax.tree.map(lambda x: x + 1, tree), donate_argnums=0)
    for number in range(2, 6):
        before, current = current, jax.block_until_ready(step(current))
        assert before["a"].is_deleted()
        clients += 1
        clock.now += 10
        assert not writer.due(number)  # one copy at a time
    assert snapshots.newest(tmp_path, IDENTITY) is None
    may_write.set()
    writer.wait()
    assert writer.due(6)
    restored = snapshots.restore(tmp_path, IDENTITY, 1, like)
    jax.tree.map(np.testing.assert_array_equal, jax.device_get(restored), expected)


@pytest.mark.parametrize(
    ("step_seconds", "pause", "interval"), [(0.02, 0.0, 2), (0.02, 0.4, 40), (30, 0.1, 30)]
)
def test_timed_snapshots_cost_a_hundredth_and_few_exchanges(
    tmp_path, monkeypatch, clock, step_seconds, pause, interval
):
    copies, exchanges, times = snapshots._copies, [], []

    def slow_copies(pieces):
        clock.now += pause
        return copies(pieces)

    monkeypatch.setattr(snapshots, "_copies", slow_copies)
    monkeypatch.setattr(
        snapshots.processes, "broadcast_from_process_0", lambda _, x: exchanges.append(x) or x
    )
    writer = TimedSnapshots(tmp_path, IDENTITY, 0, seconds=2, state=np.ones(3), step=100)
    for step in range(101, 101 + round(20 * interval / step_seconds)):
        clock.now += step_seconds
        if writer.due(step):
            writer.save(step, np.ones(3))
            writer.wait()
            times.append(clock.now)
    assert len(times) >= 19
    assert np.diff(times) - pause == pytest.approx(interval, rel=0.02)  # rounded to whole steps
    assert len(exchanges) < 15 + 5 * len(times)
    assert len(snapshot_files.list_files(tmp_path)) == 2


def test_a_full_memory_skips_the_snapshot_with_one_warning(tmp_path, monkeypatch, clock, capsys):
    def fail(*_):
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(snapshots, "_write", fail)
    writer = TimedSnapshots(tmp_path, IDENTITY, 0, seconds=1, state=np.ones(3), step=0)
    for step in (1, 2):
        clock.now += 5
        assert writer.due(step)
        writer.save(step, np.ones(3))
        writer.wait()
    lines = capsys.readouterr().err.splitlines()
    assert len(lines) == 1 and "No space left" in lines[0] and not list(tmp_path.iterdir())
