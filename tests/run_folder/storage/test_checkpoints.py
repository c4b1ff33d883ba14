"""Checkpoints are restored on any mesh. Damaged ones are skipped, and other models are errors."""

import asyncio
import contextlib
import errno
import gc
import json
import subprocess
import threading
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import orbax.checkpoint as ocp
import pytest
import tensorstore
from jax.sharding import NamedSharding, PartitionSpec

from research.errors import RunError, UserError
from research.parallel.layer_stacks.stored_parameters import Parameter
from research.parallel.spmd.mesh import MeshConfig
from research.run_folder.storage import digests
from research.run_folder.storage.arrays import stored_arrays
from research.run_folder.storage.digests import Damaged, check
from research.run_folder.storage.ledger import Entry, Ledger, Reason, Score
from research.run_folder.storage.saving import checkpoint_writer
from research.run_folder.storage.saving.checkpoints import Checkpoints
from research.runs.preparation.pretrained import orbax_weights

VALUES = np.arange(64, dtype=np.float32).reshape(8, 8)


WHOLE = PartitionSpec()


def state(spec: PartitionSpec = WHOLE, **mesh: int) -> dict[str, Any]:
    devices = MeshConfig(**mesh).build(jax.devices("cpu")[: int(np.prod(list(mesh.values())))])
    sharding = NamedSharding(devices, spec)
    return {
        "kernel": jax.device_put(VALUES, sharding),
        "step": jax.device_put(jnp.int32(3), NamedSharding(devices, WHOLE)),
    }


def abstract(tree: Any) -> Any:
    return jax.tree.map(
        lambda leaf: jax.ShapeDtypeStruct(leaf.shape, leaf.dtype, sharding=leaf.sharding), tree
    )


def save(folder: Path, *steps: int, keep: int = 5) -> None:
    checkpoints = Checkpoints(folder, Ledger(keep))
    for step in steps:
        checkpoints.save(step, state(PartitionSpec("fsdp"), data=1, fsdp=8))
    checkpoints.wait()
    checkpoints.close()


def test_a_checkpoint_is_restored_on_any_mesh(tmp_path: Path) -> None:
    save(tmp_path, 4)
    for expected in (
        state(data=1),
        state(PartitionSpec(None, "tensor"), data=2, tensor=4),
        state(PartitionSpec(("data", "fsdp")), data=2, fsdp=2),
    ):
        checkpoints = Checkpoints(tmp_path)
        step, restored = checkpoints.restore(abstract(expected))
        checkpoints.close()
        assert step == 4
        assert restored["kernel"].sharding == expected["kernel"].sharding
        np.testing.assert_array_equal(restored["kernel"], VALUES)
        assert restored["step"].dtype == jnp.int32 and int(restored["step"]) == 3


@pytest.mark.parametrize("name", ["widths=[64]", "a**b ?#%20|é"])
def test_a_folder_can_have_any_name(name: str, tmp_path: Path) -> None:
    save(tmp_path / name, 4)
    assert (tmp_path / name / "4" / "default" / "manifest.ocdbt").exists()
    with contextlib.closing(Checkpoints(tmp_path / name)) as checkpoints:
        _, restored = checkpoints.restore(abstract(state(data=1)))
    np.testing.assert_array_equal(restored["kernel"], VALUES)


def test_a_checkpoint_that_was_never_merged_is_read_and_stays_as_it_is(tmp_path: Path) -> None:
    """Version 0.7 saved as Orbax does by itself, which finds no files below brackets."""
    folder, wanted = tmp_path / "widths=[64]", abstract(state(data=1))
    with ocp.CheckpointManager(folder) as manager:
        manager.save(4, args=ocp.args.PyTreeSave(state(data=1)))
    (folder / "4" / "default" / "manifest.ocdbt").unlink(missing_ok=True)  # if Orbax is fixed
    digests.write(folder / "4", "", 4)
    before = sorted(folder.rglob("*"))
    with contextlib.closing(Checkpoints(folder)) as checkpoints:
        np.testing.assert_array_equal(checkpoints.restore(wanted)[1]["kernel"], VALUES)
    np.testing.assert_array_equal(orbax_weights(folder / "4").read(wanted)["kernel"], VALUES)
    assert sorted(folder.rglob("*")) == before


def test_the_newest_checkpoints_and_those_at_multiples_are_kept(tmp_path: Path) -> None:
    checkpoints = Checkpoints(tmp_path, Ledger(2, every=4))
    for step in range(1, 8):
        checkpoints.save(step, state(data=1))
    checkpoints.wait()
    checkpoints.close()
    assert sorted(int(path.name) for path in tmp_path.iterdir()) == [4, 6, 7]


def test_damaged_checkpoints_are_skipped_and_later_replaced(tmp_path: Path) -> None:
    save(tmp_path, 2, 4, 6)
    for step in (4, 6):
        for path in [path for path in (tmp_path / str(step)).rglob("*") if path.is_file()]:
            path.write_bytes(path.read_bytes()[:10])
    told: list[str] = []
    checkpoints = Checkpoints(tmp_path, Ledger(5))
    target = abstract(state(data=1))
    step, _ = checkpoints.restore(target, told.append)
    assert step == 2
    assert [line.split()[1] for line in told] == ["6", "4"]
    assert (tmp_path / "6").exists()  # restoring deletes nothing
    # No step is saved before the newest checkpoint, so the damaged ones have to go.
    checkpoints.save(3, state(data=1))
    checkpoints.save(4, state(data=1))
    checkpoints.wait()
    checkpoints.close()
    reopened = Checkpoints(tmp_path)
    assert reopened.restore(target, told.append)[0] == 4
    reopened.close()
    assert len(told) == 2


def test_a_step_that_is_saved_only_as_the_best_is_not_among_the_newest(tmp_path: Path) -> None:
    with contextlib.closing(Checkpoints(tmp_path, Ledger(2))) as checkpoints:
        for step in (2, 4, 5, 6):
            if step == 5:
                checkpoints.keep(Entry(5, Reason.BEST, Score("loss", 1, None, 0.0)), is_extra=True)
            checkpoints.save(step, state(data=1))
    assert sorted(int(path.name) for path in tmp_path.iterdir()) == [4, 5, 6]


@pytest.mark.parametrize("number", [errno.ESTALE, errno.ENOENT])
def test_a_failed_read_is_repeated(number, tmp_path, monkeypatch):
    def fail_once(path, mode):
        if errors and path.name == "_METADATA":
            raise OSError(errors.pop(), "no answer", str(path))
        return open(path, mode)

    errors = [number]
    save(tmp_path, 2, 4)
    monkeypatch.setattr("research.run_folder.storage.digests.open", fail_once, raising=False)
    with contextlib.closing(Checkpoints(tmp_path)) as checkpoints:
        assert checkpoints.restore(abstract(state(data=1)))[0] == 4 and not errors


@pytest.mark.parametrize("failing", ["digests.json", "default/_METADATA", "memory"])
def test_a_failure_that_proves_no_damage_deletes_nothing(failing, tmp_path, monkeypatch):
    save(tmp_path, 2, 4)
    if failing == "memory":
        monkeypatch.setattr(stored_arrays, "restore_arguments", lambda *_: bytearray(2**62))
    else:
        (file := tmp_path / "4" / failing).unlink()
        file.symlink_to(file)  # not even root can read this
    with contextlib.closing(Checkpoints(tmp_path)) as checkpoints:
        with pytest.raises(RunError, match="4 cannot be read .* may be intact"):
            checkpoints.restore(abstract(state(data=1)))
        checkpoints.save(5, state(data=1))
    assert (tmp_path / "4").exists()


def test_an_unreadable_checkpoint_without_digests_is_set_aside(tmp_path: Path) -> None:
    save(tmp_path, 2, 4)
    (tmp_path / "4/digests.json").unlink()
    (tmp_path / "4/default/_METADATA").write_text("{")
    for expected in (2, 3):
        with contextlib.closing(Checkpoints(tmp_path)) as checkpoints:
            assert checkpoints.restore(abstract(state(data=1)))[0] == expected
            checkpoints.save(3, state(data=1))
    assert any(tmp_path.glob("unreadable-4-*/default"))


@pytest.mark.parametrize("text", ["", "{"])
def test_a_restore_needs_only_the_files_that_have_digests(text: str, tmp_path: Path) -> None:
    save(tmp_path, 2, 4)
    (tmp_path / "4/_CHECKPOINT_METADATA").write_text(text)
    with contextlib.closing(Checkpoints(tmp_path)) as checkpoints:
        assert checkpoints.restore(abstract(state(data=1)))[0] == 4


def files_of(folder: Path) -> list[Path]:
    return sorted(path for path in (folder / "default").rglob("*") if path.is_file())


@pytest.mark.exhaustive
def test_digests_cover_all_files_of_the_arrays(tmp_path: Path) -> None:
    """Compares them with the output of `sha256sum`."""
    save(tmp_path, 4)
    told = json.loads((tmp_path / "4" / "digests.json").read_text())["sha256"]
    files = files_of(tmp_path / "4")
    assert {tmp_path / "4" / name for name in told} == set(files) and len(files) > 3
    listed = subprocess.run(["sha256sum", *files], capture_output=True, text=True, check=True)
    by_name = {Path(line[66:]): line[:64] for line in listed.stdout.splitlines()}
    assert by_name == {tmp_path / "4" / name: digest for name, digest in told.items()}
    # Several processes divide the files among them: each file is read by one process.
    for parts in (1, 3):
        counts = [0] * len(files)
        for part in range(parts):
            for number, path in enumerate(files):
                whole = path.read_bytes()
                path.write_bytes(whole + b"!")
                with contextlib.suppress(Damaged):
                    assert check(tmp_path / "4", part, parts)
                    counts[number] += 1
                path.write_bytes(whole)
        assert counts == [parts - 1] * len(files)


def test_a_changed_bit_in_any_file_is_detected(tmp_path: Path) -> None:
    save(tmp_path, 2, 4)
    checkpoints = Checkpoints(tmp_path)
    wanted = abstract(state(data=1))
    for path in files_of(tmp_path / "4"):
        whole = path.read_bytes()
        middle = len(whole) // 2
        path.write_bytes(whole[:middle] + bytes([whole[middle] ^ 1]) + whole[middle + 1 :])
        told: list[str] = []
        step, restored = checkpoints.restore(wanted, told.append)
        assert step == 2 and "using the previous one" in told[0]
        name = path.relative_to(tmp_path / "4")
        assert (
            f"checkpoint 4 cannot be read (Damaged: {name} has changed since it was saved"
            in told[0]
        )
        np.testing.assert_array_equal(restored["kernel"], VALUES)
        path.write_bytes(whole)
    assert checkpoints.restore(wanted)[0] == 4
    checkpoints.close()


def test_files_and_digests_that_are_missing(tmp_path: Path) -> None:
    save(tmp_path, 2, 4)
    checkpoints, wanted = Checkpoints(tmp_path), abstract(state(data=1))
    told: list[str] = []
    files_of(tmp_path / "4")[-1].unlink()
    assert checkpoints.restore(wanted, told.append)[0] == 2
    digests = tmp_path / "2" / "digests.json"
    digests.write_text(digests.read_text()[:-9])
    with pytest.raises(UserError, match="none of the checkpoints 4, 2 .* can be read"):
        checkpoints.restore(wanted, told.append)
    digests.unlink()  # early versions wrote no digests
    assert checkpoints.restore(wanted, told.append)[0] == 2
    checkpoints.close()
    missing, broken = (
        "4 cannot be read (Damaged: default/",
        "2 cannot be read (Damaged: its digests",
    )
    expected = [missing, missing, broken, missing, "2 has no digests.json"]
    assert all(words in line for words, line in zip(expected, told, strict=True))


def test_the_error_for_another_model_names_the_first_difference(tmp_path: Path) -> None:
    save(tmp_path, 4)
    checkpoints = Checkpoints(tmp_path)
    wanted = abstract(state(data=1))
    wanted["kernel"] = jax.ShapeDtypeStruct((8, 9), jnp.float32)
    with pytest.raises(
        UserError, match=r"kernel has shape \(8, 8\) in the checkpoint and has shape \(8, 9\)"
    ):
        checkpoints.restore(wanted)
    wanted = abstract(state(data=1))
    del wanted["kernel"]
    with pytest.raises(
        UserError, match=r"kernel has shape \(8, 8\) in the checkpoint and is missing in"
    ):
        checkpoints.restore(wanted)
    checkpoints.close()


def test_an_empty_folder_is_an_error(tmp_path: Path) -> None:
    checkpoints = Checkpoints(tmp_path)
    assert checkpoints.latest() is None
    with pytest.raises(UserError, match="holds no complete checkpoint"):
        checkpoints.restore(abstract(state(data=1)))
    checkpoints.close()


def test_layers_are_restored_with_another_number_of_pipeline_rounds(tmp_path: Path) -> None:
    """This also works with a leading axis for replicas."""
    mesh = MeshConfig(replica=2, stage=2, data=1).build(jax.devices("cpu")[:4])
    model = {"blocks.kernel": Parameter(1, paths=("blocks.kernel",), shape=(4, 3))}
    for name, before, spec, after in (
        ("one", (4, 3), PartitionSpec(None, "stage"), (2, 2, 3)),
        ("replicas", (2, 4, 3), PartitionSpec("replica", None, "stage"), (2, 2, 2, 3)),
        ("back", (2, 2, 2, 3), PartitionSpec("replica", "stage"), (2, 4, 3)),
    ):
        values = np.arange(np.prod(before), dtype=np.float32).reshape(before)
        checkpoints = Checkpoints(tmp_path / name)
        checkpoints.save(1, {"blocks": {"kernel": jnp.asarray(values)}})
        checkpoints.wait()
        like = jax.ShapeDtypeStruct(after, jnp.float32, sharding=NamedSharding(mesh, spec))
        _, restored = checkpoints.restore({"blocks": {"kernel": like}}, model=model.copy)
        checkpoints.close()
        assert restored["blocks"]["kernel"].sharding == like.sharding
        np.testing.assert_array_equal(restored["blocks"]["kernel"], values.reshape(after))


@pytest.mark.exhaustive
def test_checkpoints_can_be_listed_while_old_ones_are_deleted(tmp_path):
    """Private runs and callbacks do this after every logged step."""
    checkpoints, arrays = Checkpoints(tmp_path, Ledger(1)), state(data=1)
    for step in range(1, 31):
        checkpoints.save(step, arrays)
        while (steps := list(checkpoints.complete())) != [step]:
            assert set(steps) <= {step - 1, step}
    checkpoints.close()


@pytest.mark.parametrize("ending", ["wait", "close"])
@pytest.mark.parametrize("fails", [False, True])
def test_no_flush_outlives_its_save(fails, ending, tmp_path, monkeypatch):
    flushes = set()

    def sync(path):
        flushes.add(threading.current_thread())
        if fails:
            raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(checkpoint_writer, "sync", sync)
    checkpoints = Checkpoints(tmp_path)
    checkpoints.save(1, state(data=1))
    with pytest.raises(RunError, match="cannot write") if fails else contextlib.nullcontext():
        getattr(checkpoints, ending)()
    assert flushes and not any(thread.is_alive() for thread in flushes)


def errors_that_asyncio_logs(forget, folder, caplog):
    Checkpoints(folder).close()
    asyncio.run(forget())
    gc.collect()
    return [str(record.exc_info[1]) for record in caplog.records if record.name == "asyncio"]


@pytest.mark.parametrize("start", [asyncio.create_task, asyncio.gather])
def test_only_the_failed_tasks_of_orbax_stay_out_of_the_log(start, tmp_path, caplog):
    async def own():
        raise ValueError("of the user")

    async def forget():
        saving = ocp.PyTreeCheckpointHandler().async_save(tmp_path, args=ocp.args.PyTreeSave({}))
        await asyncio.wait(map(start, (saving, own())))

    assert errors_that_asyncio_logs(forget, tmp_path, caplog) == ["of the user"]


def test_only_the_failed_futures_of_orbax_stay_out_of_the_log(tmp_path, caplog):
    def write_below_a_file(name):
        (tmp_path / name).touch()
        store = tensorstore.KvStore.open(f"file://{tmp_path}/{name}/").result()
        future = asyncio.Future()  # as Tensorstore makes one for each `await`
        future.set_exception(store.write("array", b"1").exception())
        return future

    async def forget():
        await asyncio.wait(map(write_below_a_file, ("1.orbax-checkpoint-tmp", "of_the_user")))

    logged = errors_that_asyncio_logs(forget, tmp_path, caplog)
    assert len(logged) == 1
    assert "of_the_user" in logged[0]


def test_an_old_checkpoint_that_is_a_link_stays(tmp_path: Path) -> None:
    save(folder := tmp_path / "checkpoints", 1)
    (folder / "1").symlink_to((folder / "1").rename(tmp_path / "archived"))
    save(folder, 2, 3, keep=1)
    assert sorted(path.name for path in folder.iterdir()) == ["1", "3"]
    assert check(tmp_path / "archived")
