"""Snapshots in shared memory: others' files are not believed, and unused ones are removed."""

import json
import os
import shutil
import time
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from research.deployment.elastic import host_snapshots
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.memory import snapshot_files, snapshots
from research.run_folder.storage.memory.snapshots import Snapshots
from research.tools.cli.main import main

STRANGER = 4321
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files to other users")


@pytest.fixture(autouse=True)
def memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder in place of `/dev/shm`, where other programs have files, and of `/tmp`."""
    folder = tmp_path / "memory"
    folder.mkdir()
    monkeypatch.setattr(snapshot_files, "memory_folder", lambda: folder)
    monkeypatch.setattr(snapshot_files, "memory_folder", lambda: folder)
    monkeypatch.setattr("tempfile.tempdir", str(folder))
    monkeypatch.setenv("RESEARCH_CACHE", str(tmp_path / "cache"))
    return folder


def new_run(path: Path, *checkpoints: int, snapshot: int = 10) -> tuple[RunFolder, Path]:
    """Returns the folder of a run, and that of its snapshots."""
    run = RunFolder(path)
    for step in checkpoints:
        (run.checkpoints / str(step)).mkdir(parents=True)
    path.mkdir(exist_ok=True)
    folder = snapshot_files.snapshot_folder(run.identity(), path, "host")
    Snapshots(folder, run.identity(), 5).save(snapshot, {"kernel": np.ones(8, np.float32)})
    return run, folder


# Files of others ------------------------------------------------------------------------------


@as_root
@pytest.mark.parametrize("place", ["folder", "file"])
def test_snapshots_of_another_user_are_ignored(tmp_path: Path, place: str) -> None:
    run, folder = new_run(tmp_path / "run")
    assert snapshots.newest(folder, run.identity()) == 10
    [file] = folder.iterdir()
    os.chown(folder if place == "folder" else file, STRANGER, STRANGER)
    assert snapshots.newest(folder, run.identity()) is None
    with pytest.raises(PermissionError):
        host_snapshots._read(file)


@pytest.mark.parametrize("place", ["folder", "file"])
def test_snapshots_that_others_could_change_are_ignored(tmp_path: Path, place: str) -> None:
    run, folder = new_run(tmp_path / "run")
    [file] = folder.iterdir()
    (folder if place == "folder" else file).chmod(0o777)
    assert snapshots.newest(folder, run.identity()) is None


@as_root
def test_nothing_is_written_into_a_folder_of_another_user(tmp_path, memory, capsys):
    """Also not through a link, with which a stranger could choose where files are replaced."""
    target = tmp_path / "home"
    target.mkdir()
    for name in ("folder", "link"):
        path = memory / name
        path.mkdir() if name == "folder" else path.symlink_to(target)
        os.chown(path, STRANGER, STRANGER, follow_symlinks=False)
        writer = Snapshots(path, "identity", 5)
        for step in (5, 10):
            writer.save(step, {"kernel": np.ones(8, np.float32)})
        assert not list(path.iterdir())
        assert capsys.readouterr().err.count("belongs to another user") == 1


def test_a_copied_run_folder_has_its_own_snapshots(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The copy has the same identity. The original still finds its snapshots, by any path."""
    run, folder = new_run(tmp_path / "run")
    shutil.copytree(run.path, tmp_path / "copy")
    copy, of_copy = new_run(tmp_path / "copy", snapshot=20)
    assert copy.identity() == run.identity()
    assert snapshots.newest(folder, run.identity()) == 10
    assert snapshots.newest(of_copy, copy.identity()) == 20
    (tmp_path / "link").symlink_to(run.path)
    monkeypatch.chdir(tmp_path)
    for path in ("run", "link", "copy/../run"):
        assert snapshot_files.snapshot_folder(run.identity(), path, "host") == folder


def test_a_snapshot_with_the_name_of_another_step_is_ignored(tmp_path: Path) -> None:
    run, folder = new_run(tmp_path / "run")
    [file] = folder.iterdir()
    file.rename(folder / snapshot_files.file_name(0, 20, 0))
    assert snapshots.newest(folder, run.identity()) is None


# What is left over ----------------------------------------------------------------------------


@pytest.fixture
def left(tmp_path: Path, memory: Path) -> dict[str, Path]:
    """Folders in memory, by what became of their runs."""
    found = {}
    for name, steps in (("dead", [5, 10]), ("useful", [5]), ("gone", []), ("training", [10])):
        run, found[name] = new_run(tmp_path / name, *steps)
        snapshot_files.claim(found[name], str(run.path)).close()
    shutil.rmtree(tmp_path / "gone")
    _, found["unknown"] = new_run(tmp_path / "unknown")
    _, found["old"] = new_run(tmp_path / "old")
    found["killed"] = memory / "reigen-reproduce-x"
    found["killed"].mkdir()
    found["of another program"] = memory / "research-notes-x"
    found["of another program"].mkdir()
    long_ago = time.time() - 2 * snapshot_files.RECENT_SECONDS
    for name in ("old", "killed", "of another program"):
        os.utime(found[name], (long_ago, long_ago))
    return found


def remaining(left: dict[str, Path]) -> set[str]:
    return {name for name, path in left.items() if path.exists()}


def test_clean_lists_and_removes_what_nobody_needs(
    left: dict[str, Path], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with snapshot_files.claim(left["training"], str(tmp_path / "training")):
        assert main(["clean"]) == 0
        lines = capsys.readouterr().out.splitlines()
        states = {
            name: line[:7].strip()
            for name, path in left.items()
            for line in lines
            if f" {path}: " in line
        }
        assert states == {
            "dead": "unused",
            "gone": "unused",
            "old": "unused",
            "killed": "unused",
            "useful": "useful",
            "training": "in use",
            "unknown": "in use",
        }
        assert lines[-1] == "to remove what is unused, run `research clean --remove`"
        assert remaining(left) == left.keys()
        assert main(["clean", "--remove"]) == 0
        kept = {"useful", "training", "unknown", "of another program"}
        assert remaining(left) == kept
        assert main(["clean", "--remove", "--all"]) == 0
        assert remaining(left) == kept - {"useful"}


def test_a_new_run_removes_only_what_is_certainly_dead(
    left: dict[str, Path], tmp_path: Path
) -> None:
    with snapshot_files.claim(left["training"], str(tmp_path / "training")):
        snapshot_files.remove_dead_snapshots()
    assert remaining(left) == left.keys() - {"dead"}


def test_all_needs_remove(mistake: Any) -> None:
    assert "--all needs --remove" in mistake("clean", "--all")


def test_a_claim_names_the_run_and_survives_a_second_one(tmp_path: Path) -> None:
    run, folder = new_run(tmp_path / "run")
    for _ in range(2):
        with snapshot_files.claim(folder, str(run.path)):
            content = json.loads((folder / snapshot_files.RECORD).read_text())
            assert content == {"run": str(run.path)}
            [leftover] = snapshot_files.snapshot_leftovers()
            leftover.remove()  # in vain
            assert leftover.is_used and folder.exists()


def test_a_snapshot_that_cannot_be_read_is_not_removed(tmp_path: Path) -> None:
    run, folder = new_run(tmp_path / "run", 5)
    snapshot_files.claim(folder, str(run.path)).close()
    [file] = folder.glob("*.snapshot")
    file.unlink()
    file.symlink_to(file)  # not even root can read this
    snapshot_files.remove_dead_snapshots()
    assert file.is_symlink()
