"""No checkpoint or snapshot has a state that is not finite, or whose replicas differ."""

import json
import os
import subprocess
import sys
import time
from contextlib import closing
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import research
from research.base.paths import PACKAGE
from research.errors import Diverged, RunError
from research.run_folder.lifecycle import OpenRun
from research.run_folder.storage.arrays import state_checks
from research.run_folder.storage.arrays.state_checks import Worst, examine
from research.run_folder.storage.ledger import Ledger
from research.run_folder.storage.memory.snapshots import Snapshots, TimedSnapshots
from research.run_folder.storage.saving.checkpoints import Checkpoints
from tests.run_folder.test_own_run import open_run, saved


def record_all(folder, first, states, **options):
    """Runs a loop whose steps have these `states`, and returns the state with which it began."""
    with open_run(folder, len(states), **{"checkpoint_every": 1} | options) as run:
        restored = run.restore_or(lambda: first)
        for number in run:
            run.record(states[number], train_loss=1.0)
    return restored


def weights(value):
    return {"w": jnp.array([1.0, value])}


@pytest.fixture
def as_an_earlier_release(monkeypatch):
    """Returns `record_all` without the check."""

    def record(*arguments, **options):
        with monkeypatch.context() as patch:
            patch.setattr(OpenRun, "check_state", lambda run: None)
            record_all(*arguments, **options)

    return record


# Numbers that are not finite ----------------------------------------------------------------------


def test_a_diverged_state_replaces_no_checkpoint_and_the_run_goes_on_from_the_named_one(tmp_path):
    states = [weights(1), weights(np.inf)]
    sentence = "state.w has an infinity at step 2, and the last good checkpoint is 1"
    with pytest.raises(Diverged, match=sentence):
        record_all(tmp_path, weights(0), states, keep_checkpoints=1)
    assert os.listdir(tmp_path / "checkpoints") == ["1"]
    assert json.loads((tmp_path / "not_finite.json").read_text()) == {"step": 2, "array": "state.w"}
    assert research.run_table(tmp_path)["state"].tolist() == ["diverged"]

    assert record_all(tmp_path, weights(0), [weights(1), weights(2)])["w"].tolist() == [1, 1]
    assert research.run_table(tmp_path)["state"].tolist() == ["finished"]


@pytest.mark.parametrize("way", ["save", "break", "best"])
def test_each_way_to_save_is_checked(way, tmp_path):
    with pytest.raises(Diverged, match="NaN at step 1"), open_run(tmp_path, 9) as run:
        run.restore_or(lambda: 0)  # the notes of a checkpoint would have the float
        for _ in run:
            run.record(np.nan, validation_loss=1.0 if way == "best" else None)
            if way == "save":
                run.save()
            if way == "break":
                break
    assert not saved(tmp_path)


@pytest.mark.parametrize("error", [Diverged, KeyboardInterrupt])
def test_a_written_checkpoint_waits_for_its_check(error, tmp_path):
    def fail_late():
        time.sleep(0.3)  # the files of so small a state are written long before
        assert checkpoints.latest() == 1
        raise error("late")

    checkpoints = Checkpoints(tmp_path / "checkpoints", Ledger(1))
    checkpoints.save(1, weights(1))
    with pytest.raises(error, match="late"), closing(checkpoints):
        checkpoints.save(2, weights(2), check=fail_late)
    assert checkpoints.complete() == [1]


def test_a_diverged_state_gets_no_snapshot(tmp_path, monkeypatch):
    snapshots = Snapshots(tmp_path / "memory", "run", every=1)
    monkeypatch.setattr(TimedSnapshots, "from_environment", lambda *_, **__: snapshots)
    states = [weights(1), weights(np.nan), weights(3)]
    with pytest.raises(Diverged, match="NaN at step 2"):
        record_all(tmp_path / "run", weights(0), states, checkpoint_every=0)
    assert len(list(snapshots.folder.iterdir())) == 1


def test_a_snapshot_and_a_checkpoint_of_one_step_share_their_check(tmp_path, monkeypatch):
    snapshots = Snapshots(tmp_path / "memory", "run", every=1)
    monkeypatch.setattr(TimedSnapshots, "from_environment", lambda *_, **__: snapshots)
    examined = []

    def counting(arrays):
        examined.append(int(arrays["state"]))
        return examine(arrays)

    monkeypatch.setattr(state_checks, "examine", counting)
    record_all(tmp_path / "run", 0, [1, 2, 3, 4], checkpoint_every=2)
    assert examined == [0, 1, 2, 3, 4]


def test_an_array_may_hold_what_it_began_with_also_after_a_resume(tmp_path):
    first = {"best": -np.inf, "history": jnp.full(2, np.nan)}
    finite = {"best": 1.0, "history": jnp.ones(2)}
    record_all(tmp_path, first, [finite])
    record_all(tmp_path, first, [finite, first])
    with pytest.raises(Diverged, match=r"state.best has NaN at step 3, .* checkpoint is 2"):
        record_all(tmp_path, first, [finite, first, first | {"best": np.nan}])


def test_a_resume_skips_the_nan_of_an_earlier_release(tmp_path, as_an_earlier_release, capsys):
    states = [weights(1), weights(np.nan), weights(3)]
    as_an_earlier_release(tmp_path, weights(0), states[:2])
    with pytest.raises(Diverged, match="at step 2, and the last good checkpoint is 1"):
        record_all(tmp_path, weights(0), states)
    assert "checkpoint 2 is not used, because state.w has NaN" in capsys.readouterr().err

    assert record_all(tmp_path, weights(0), [weights(1), weights(2)])["w"].tolist() == [1, 1]
    assert research.load(tmp_path).restore(weights(0))["w"].tolist() == [1, 2]


def test_a_resume_says_if_no_checkpoint_is_finite(tmp_path, as_an_earlier_release):
    as_an_earlier_release(tmp_path, weights(0), [weights(np.nan)])
    with pytest.raises(Diverged, match=r"no checkpoint .* is finite \(state.w has NaN at step 1"):
        record_all(tmp_path, weights(0), [weights(1), weights(2)])
    assert saved(tmp_path) == [1]


# Replicas -----------------------------------------------------------------------------------------


def on_mesh(values, on_device_3=None):
    """Returns `values` in two shards with two replicas each. Device 3 may get other values."""
    mesh = jax.sharding.Mesh(np.reshape(jax.devices("cpu")[:4], (2, 2)), ("data", "fsdp"))
    sharding = jax.NamedSharding(mesh, jax.P("fsdp"))
    shards = []
    for device, rows in sharding.devices_indices_map(values.shape).items():
        source = on_device_3 if device.id == 3 and on_device_3 is not None else values
        shards.append(jax.device_put(source[rows], device))
    return jax.make_array_from_single_device_arrays(values.shape, sharding, shards)


def flipped(values):
    """Returns `values` with another lowest bit in the last number."""
    copy = values.copy()
    copy.view(np.uint8).flat[-values.itemsize] ^= 1
    return copy


DIFFERENCE = r"state has other values in process 0 \(device 3\) than in process 0 \(device 1\)"
ONES = np.ones(4, np.float32)


def test_replicas_are_compared_before_the_first_step_and_at_each_save(tmp_path):
    equal = on_mesh(ONES)
    split = on_mesh(ONES, on_device_3=flipped(ONES))
    with pytest.raises(RunError, match=f"{DIFFERENCE} before step 1"):
        record_all(tmp_path, split, [equal, equal])
    with pytest.raises(RunError, match=f"{DIFFERENCE} at step 2, .* checkpoint is 1"):
        record_all(tmp_path, equal, [equal, split])
    assert saved(tmp_path) == [1]


def test_replicas_on_gpus_may_differ_only_by_rounding(tmp_path, monkeypatch):
    rounded = on_mesh(ONES, on_device_3=flipped(ONES))
    apart = on_mesh(ONES, on_device_3=np.float32([1, 1, 1, 1.2]))
    with (
        pytest.raises(RunError, match=f"{DIFFERENCE} at step 2"),
        open_run(tmp_path, 2, checkpoint_every=1) as run,
    ):
        run.restore_or(partial(on_mesh, ONES))
        monkeypatch.setattr(jax, "default_backend", lambda: "gpu")
        for _, state in zip(run, (rounded, apart), strict=True):
            run.record(state)
    assert saved(tmp_path) == [1]


@pytest.fixture(params=["NumPy", "the program for accelerators"])
def each_reader(request, monkeypatch):
    monkeypatch.setattr(state_checks, "is_in_host_memory", lambda _: request.param == "NumPy")


def test_the_worst_value_of_each_kind_of_array_is_found(each_reader):
    arrays = {
        "large": on_mesh(np.full(4, np.finfo(np.float32).max)),
        "bfloat16": on_mesh(np.array([0, 0, 0, -np.inf], jnp.bfloat16)),
        "both": on_mesh(np.array([np.inf, 0, np.inf, np.nan], np.float32)),
        "complex": jnp.array(complex(0, np.inf)),
        "key": jax.random.key(0),
        "flag": jnp.array(True),
        "empty": jnp.zeros(0),
        "host": np.array([np.nan]),
    }
    with jax.set_mesh(jax.make_mesh((1,), ("other",))):  # as a user's script may have one
        findings = examine(arrays)
    assert findings.difference is None
    assert findings.worst == {
        "bfloat16": Worst.INFINITY,
        "both": Worst.NAN,
        "complex": Worst.INFINITY,
        "host": Worst.NAN,
    }


@pytest.mark.parametrize("dtype", [np.float32, jnp.bfloat16, np.int8])
def test_a_bit_two_signs_and_a_permutation_are_differences(dtype, each_reader):
    values = np.arange(8).reshape(4, 2).astype(dtype)
    assert examine({"x": on_mesh(values)}).difference is None
    for other in (flipped(values), -values, values[:, ::-1], values[[0, 1, 3, 2]]):
        assert "(device 3)" in examine({"x": on_mesh(values, on_device_3=other)}).difference


def test_the_host_finds_differences_in_shards_of_several_blocks():
    rows = 1400  # of a shard, which has two whole blocks and a shorter one
    values = np.random.default_rng(0).normal(size=(2 * rows, 512)).astype(np.float32)
    assert examine({"x": on_mesh(values)}).difference is None
    others = [-values, values[:, ::-1]]
    for row in (rows, rows + 600, rows + 1100, -2):
        with_bit = values.copy()
        with_bit[row] = flipped(values[row])
        swapped = values.copy()
        swapped[[row, row + 1]] = values[[row + 1, row]]
        others += [with_bit, swapped]
    for other in others:
        assert "(device 3)" in examine({"x": on_mesh(values, on_device_3=other)}).difference
    with_nan = values.copy()
    with_nan[rows + 600, 0] = np.nan
    assert examine({"x": on_mesh(values, on_device_3=with_nan)}).worst == {"x": Worst.NAN}


@pytest.mark.parametrize("dtype", [np.float16, jnp.bfloat16])
def test_each_16_bit_float_is_judged_as_numpy_does(dtype):
    for bits in range(0, 2**16, 32):  # has both infinities, and NaN of both signs
        values = np.array([1, bits, 2**15 + 1], np.uint16).view(dtype)
        wide = values.astype(np.float32)
        expected = 2 if np.isnan(wide).any() else np.isinf(wide).any()
        assert state_checks._worst_on_host(values) == expected


SCRIPT = """
import jax, numpy as np, research

rank = jax.process_index()
mesh = jax.sharding.Mesh(jax.devices(), "data")

def from_local(spec, value):
    sharding = jax.NamedSharding(mesh, spec)
    shards = [jax.device_put(np.float32([value]), device) for device in jax.local_devices()]
    size = mesh.size if spec else 1
    return jax.make_array_from_single_device_arrays((size,), sharding, shards)

for name, spec, first, last in [
    ("seeds", jax.P(), rank, 0),
    ("bit", jax.P(), 0, rank),
    ("shard", jax.P("data"), rank, [0, np.nan][rank]),
]:
    try:
        with research.open_run(name, 1, tensorboard=False) as run:
            run.restore_or(lambda: from_local(spec, first))
            for _ in run:
                run.record(from_local(spec, last))
    except research.errors.RunError as error:
        with open(f"errors of {rank}", "a") as file:
            print(error, file=file)
"""


@pytest.mark.exhaustive
@pytest.mark.distributed
def test_all_processes_stop_for_what_one_of_them_holds(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    launch = "-m", "research", "launch", "--processes", "2", "--", "python", "train.py"
    environment = os.environ | {"PYTHONPATH": str(PACKAGE.parent)}
    subprocess.run(
        [sys.executable, *launch], cwd=tmp_path, env=environment, check=True, timeout=120
    )
    errors = (tmp_path / "errors of 0").read_text()
    assert errors == (tmp_path / "errors of 1").read_text()
    seeds, bit, shard = errors.splitlines()
    assert seeds.startswith("state has other values in process 1") and "before step 1" in seeds
    assert bit.startswith("state has other values in process 1") and "at step 1" in bit
    assert shard.startswith("state has NaN at step 1")
    assert not list(tmp_path.glob("*/checkpoints/*"))
