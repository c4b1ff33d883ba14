"""Ordinary accidents lose no saved work: a second job, a moved folder, or a log without room."""

import contextlib
import os
import shutil
import threading
from pathlib import Path

import numpy as np
import pytest

from research import resume, train
from research.errors import RunError, UserError
from research.hosts.group import locks
from research.runs.storage.checkpoints import Checkpoints
from research.runs.storage.folder import RunFolder, complete_steps
from research.runs.storage.metrics import read
from research.tools.cli.main import main
from tests.runs.test_history import experiment_in, files_of

CONFIG = "from tests.runs.test_history import experiment_in\nexperiment = experiment_in('run')\n"


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    """A run that has kept the steps 2, 4 and 6 for good."""
    folder = tmp_path_factory.mktemp("accidents") / "run"
    return train(
        experiment_in(folder, steps=6, keep_every=2, keep_checkpoints=1, keep_best=None)
    ).path


@pytest.fixture
def run(trained, tmp_path):
    return shutil.copytree(trained, tmp_path / "run")


def logged(run):
    return [record["step"] for record in read(run / "metrics.jsonl")]


@contextlib.contextmanager
def other_job(path, action, monkeypatch):
    """Holds the lock of a new folder until somebody waits for it, and calls `action` before it
    lets go."""
    monkeypatch.setenv("RESEARCH_WAIT_SECONDS", "60")
    (folder := RunFolder(path)).create()
    is_waiting, try_lock = threading.Event(), locks.try_lock
    (held := contextlib.ExitStack()).enter_context(folder.locked())
    monkeypatch.setattr(locks, "try_lock", lambda path: try_lock(path) or is_waiting.set())

    def end():
        with held:
            is_waiting.wait(60)
            action(folder)

    (thread := threading.Thread(target=end)).start()
    yield
    thread.join()
    assert is_waiting.is_set()


@pytest.mark.parametrize("entry", ["Python", "command", "without resume"])
def test_a_job_that_has_waited_for_the_lock_sees_the_run_of_the_other(
    entry, trained, tmp_path, monkeypatch
):
    run, ignore = tmp_path / "run", shutil.ignore_patterns(".lock")

    def begin(_):
        shutil.copytree(trained, run, dirs_exist_ok=True, ignore=ignore)

    (config := tmp_path / "twice.py").write_text(CONFIG)
    words = ["train", str(config), "--run.directory", str(run), "--run.steps", "7"]
    with other_job(run, begin, monkeypatch):
        if entry == "Python":
            train(experiment_in(run, steps=7), if_exists="resume")
        elif entry == "command":
            assert main([*words, "--resume"]) == 0
        else:
            with pytest.raises(SystemExit, match="2"):
                main(words)
    assert read(run / "metrics.jsonl")[:6] == read(trained / "metrics.jsonl")  # with their seconds
    assert logged(run)[-1] == complete_steps(run / "checkpoints")[-1]
    assert logged(run)[-1] == (6 if entry == "without resume" else 7)


def test_a_job_that_has_waited_for_a_refused_one_trains(tmp_path, monkeypatch):
    with other_job(tmp_path / "run", RunFolder.remove_if_unused, monkeypatch):
        assert logged(train(experiment_in(tmp_path / "run"))) == [1, 2, 3, 4]


def test_a_new_run_is_refused_beside_the_checkpoints_of_another(run):
    (run / "config.json").unlink()
    with pytest.raises(UserError, match="already has checkpoints/6"):
        train(experiment_in(run))
    assert logged(run) == [1, 2, 3, 4, 5, 6]


def test_a_save_that_orbax_declines_is_an_error(tmp_path):
    with contextlib.closing(Checkpoints(tmp_path)) as checkpoints:
        checkpoints.save(5, {"weights": np.ones(2)})
        with pytest.raises(RunError, match="step 3 was not saved"):
            checkpoints.save(3, {"weights": np.ones(2)})


@pytest.mark.parametrize(("accident", "step"), [("moved", 1), ("deleted", 1), ("link", 4)])
def test_a_run_changes_nothing_in_a_folder_that_has_taken_its_path(accident, step, run, tmp_path):
    path, before = tmp_path / "latest", {}
    if accident == "link":
        (tmp_path / "first").mkdir()
        path.symlink_to("first")

    def replace_folder(record):
        if record["step"] == step and not before:
            shutil.rmtree(path) if accident == "deleted" else path.rename(tmp_path / "old")
            path.symlink_to(run) if accident == "link" else shutil.copytree(run, path)
            before.update(files_of(path.resolve()))

    with pytest.raises(RunError, match="no longer the folder that this run has locked"):
        train(experiment_in(path, keep_checkpoints=1), callbacks=[replace_folder])
    assert files_of(path.resolve()) == before


def test_steps_that_were_kept_for_good_survive_other_settings(run):
    resume(run, steps=10, keep_every=3, checkpoint_every=1)
    assert complete_steps(run / "checkpoints") == [2, 4, 6, 9, 10]
    train(experiment_in(run, steps=13, keep_checkpoints=1, keep_best=None), if_exists="resume")
    assert complete_steps(run / "checkpoints") == [2, 4, 6, 9, 13]


def test_a_checkpoint_is_on_the_disk_before_it_has_its_name(tmp_path, monkeypatch):
    synced, fsync = [], os.fsync

    def note(descriptor):
        synced.append((os.fstat(descriptor).st_ino, (tmp_path / "1").exists()))
        fsync(descriptor)

    monkeypatch.setattr(os, "fsync", note)
    with contextlib.closing(Checkpoints(tmp_path)) as checkpoints:
        checkpoints.save(1, {"weights": np.ones(2)})
        checkpoints.wait()
    files = [tmp_path / "1/digests.json", *(tmp_path / "1/default").rglob("*")]
    assert {(file.stat().st_ino, False) for file in files} <= {*synced}
    assert (tmp_path.stat().st_ino, True) in synced
