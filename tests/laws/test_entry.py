"""Every entry point refuses the same mistakes, leaves the same folder, and loses no saved step."""

import errno
import json
import os
import signal
from pathlib import Path

import numpy as np
import pytest

import research
from research.deployment.elastic.run import generation_command
from research.errors import Preempted, RunError, UserError
from research.run_folder.storage.folder import RunFolder
from research.runs.branches import Fork
from research.runs.loop import run_to_end
from research.runs.storage.parent import Parent
from tests.laws.entries import EXPERIMENT, X, Y, by_hand, check_sequence, with_ray
from tests.laws.run_folders import complete

STARTS = (research.train, by_hand, with_ray)


@pytest.fixture(scope="module")
def parent(tmp_path_factory):
    return research.train(EXPERIMENT, directory=tmp_path_factory.mktemp("entry") / "run")


@pytest.mark.parametrize("start", STARTS)
@pytest.mark.parametrize(
    ("settings", "hint"), [({"keep_best": "luck"}, "low or high"), ({"batch": 128}, "batch")]
)
def test_a_mistake_is_refused_before_there_is_a_run(start, settings, hint, tmp_path):
    with pytest.raises(UserError, match=hint):
        start(EXPERIMENT, directory=tmp_path / "run", **settings)
    assert not (tmp_path / "run/config.json").exists()


def test_all_leave_the_same_folder(parent, tmp_path):
    def content(start):
        path = start(EXPERIMENT, directory=tmp_path / start.__name__, initialize_from=str(parent))
        names = {file.name for file in path.iterdir()} - {"server", "pushes.jsonl"}
        files = [RunFolder(path).read(name) for name in ("parent", "outcome", "step", "data")]
        return names, files, research.load(path).metrics["loss"].tolist()

    assert content(research.train) == content(by_hand) == content(with_ray)


@pytest.mark.exhaustive
def test_workers_continue_at_the_example_of_a_branch(parent, tmp_path):
    settings = {"steps": 4, "batch": 16}
    plain = research.branch(parent, skip_batches=1, directory=tmp_path / "plain", **settings)
    found = research.load(with_ray(parent, Fork(2, 1), directory=tmp_path / "ray", **settings))
    assert found.metrics["loss"].tolist() == plain.metrics["loss"].tolist()


@pytest.mark.exhaustive
def test_a_stepper_takes_the_settings_of_its_parents_next_step(tmp_path):
    run = research.resume(research.train(EXPERIMENT, directory=tmp_path), steps=4, learning_rate=1)
    stepper = research.Stepper(research.load(run, step=2))
    assert [stepper.step()["loss"] for _ in range(2)] == run.metrics["loss"][2:].tolist()


@pytest.mark.exhaustive
def test_a_stepper_takes_the_position_of_a_stream(tmp_path):
    data = research.ArraysConfig(lambda: zip(X, Y, strict=True), validation=(X + 1, Y), batch=8)
    first = research.Stepper(EXPERIMENT, algorithm="synchronous", data=data)
    start, _ = first.state, first.step()
    second = research.Stepper(first.save(tmp_path / "first"))
    position = second.save(tmp_path / "second") / "checkpoints/1/stream.json"
    assert json.loads(position.read_text())["examples"] == 8
    np.testing.assert_array_equal(second.next_batch()["inputs"], X[8:16])
    second.state = start
    np.testing.assert_array_equal(second.next_batch()["inputs"], X[:8])


def test_a_failed_read_of_the_settings_is_repeated_and_no_mistake(parent, monkeypatch):
    def read_bytes(path, read=Path.read_bytes):
        if path.name == "config.json" and next(failures, False):
            raise OSError(errno.ESTALE, "Stale file handle")
        return read(path)

    monkeypatch.setattr(Path, "read_bytes", read_bytes)
    failures = iter([True])
    assert RunFolder(parent).read("config")["run"]["steps"] == 2
    failures = iter([True] * 99)
    with pytest.raises(RunError, match="try again"):
        research.resume(parent)


def test_a_signal_after_the_last_step_still_stops_the_program(tmp_path, monkeypatch):
    monkeypatch.setattr(run_to_end, "print_result", lambda *_: signal.raise_signal(signal.SIGTERM))
    with pytest.raises(Preempted, match="had finished before SIGTERM"):
        research.train(EXPERIMENT, directory=tmp_path)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("seed", "count"), [(0, 8), pytest.param(1, None, marks=pytest.mark.exhaustive)]
)
def test_no_saved_step_is_lost(seed, count, tmp_path, capfd):
    check_sequence(tmp_path, seed, slice(count), lambda place: complete(Path(place)), capfd)


def test_later_generations_resume_a_branch():
    words = ["branch", "old", "--step", "2", "--skip-batches=1", "--run.steps", "9"]
    assert generation_command(words, "new", True, None) == ["resume", "new", "--run.steps", "9"]


@pytest.mark.exhaustive
@pytest.mark.distributed
def test_an_elastic_launch_begins_a_branch(parent, research, tmp_path):
    words = "branch", parent, "--step", 2, "--run.steps", 4, "--run.directory", tmp_path / "new"
    research("launch", "--processes", 1, "--elastic", "1:1", "--", *words, "--cpu-devices", 1)
    assert Parent.read(tmp_path / "new").fork == 2 and complete(tmp_path / "new")[-1] == 4


@pytest.mark.exhaustive
def test_a_signal_to_the_process_group_spares_the_data_workers(research, until, tmp_path):
    words = "--run.steps", 10**6, "--run.data-processes", 2, "--run.directory", tmp_path
    process = research.start("train", "digits", *words, prefix=("setsid",))
    until(lambda: (file := tmp_path / "metrics.jsonl").exists() and file.read_text(), process)
    os.killpg(process.pid, signal.SIGUSR1)
    done = research.end(process, status=75)
    assert "SIGUSR1: saved" in done.stdout and "Traceback" not in done.stderr
