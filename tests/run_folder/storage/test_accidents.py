"""Ordinary accidents lose no saved work: a second job, a moved folder, or a log without room."""

import contextlib
import errno
import io
import os
import resource
import shutil
import signal
import struct
import subprocess
import sys
import threading
from types import SimpleNamespace

import numpy as np
import pytest

from research import evaluate, resume, train
from research.errors import Preempted, RunError, UserError
from research.hosts.group import locks
from research.run_folder.storage.folder import RunFolder, complete_steps
from research.run_folder.storage.logs import metrics
from research.run_folder.storage.logs.metrics import JsonLines, TensorBoard, read
from research.run_folder.storage.saving.checkpoints import Checkpoints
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


@pytest.mark.slow_cases("Python", "command")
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


@pytest.mark.exhaustive
def test_a_job_that_has_waited_for_a_refused_one_trains(tmp_path, monkeypatch):
    with other_job(tmp_path / "run", RunFolder.remove_if_unused, monkeypatch):
        assert logged(train(experiment_in(tmp_path / "run"))) == [1, 2, 3, 4]


def test_a_new_run_is_refused_beside_the_checkpoints_of_another(run):
    (run / "config.json").unlink()
    with pytest.raises(UserError, match="already has checkpoints/6"):
        train(experiment_in(run))
    assert logged(run) == [1, 2, 3, 4, 5, 6]


def test_a_save_before_the_newest_checkpoint_is_an_error(tmp_path):
    with contextlib.closing(Checkpoints(tmp_path)) as checkpoints:
        checkpoints.save(5, {"weights": np.ones(2)})
        with pytest.raises(RunError, match="step 3 was not saved"):
            checkpoints.save(3, {"weights": np.ones(2)})


@pytest.mark.exhaustive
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


@pytest.mark.exhaustive
def test_steps_that_were_kept_for_good_survive_other_settings(run):
    resume(run, steps=10, keep_every=3, checkpoint_every=1)
    assert complete_steps(run / "checkpoints") == [2, 4, 6, 9, 10]
    train(experiment_in(run, steps=13, keep_checkpoints=1, keep_best=None), if_exists="resume")
    assert complete_steps(run / "checkpoints") == [2, 4, 6, 9, 10, 13]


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


@pytest.mark.exhaustive
@pytest.mark.parametrize("place", ["closed pipe", "full disk"])
def test_a_signal_saves_although_no_output_can_be_written(place, tmp_path, monkeypatch):
    """The reader ends before the signal arrives, and the user's callback prints too."""
    reader, writer = os.pipe()
    errors = os.dup(2)

    def stop(record):
        if record["step"] == 1:
            os.close(reader)
            with open("/dev/full", "w") as full:
                os.dup2(full.fileno() if place == "full disk" else writer, writer)
            os.dup2(writer, 2)
        print("the user's line", flush=True)
        if record["step"] == 2:
            signal.raise_signal(signal.SIGTERM)

    with open(writer, "w") as output, monkeypatch.context() as patch:  # closing must not fail
        patch.setattr(sys, "stdout", output)
        try:
            with pytest.raises(Preempted):
                train(experiment_in(tmp_path / "run", steps=50), callbacks=[stop])
        finally:
            os.dup2(errors, 2)
            os.close(errors)
        assert sys.stdout is output
    assert complete_steps(tmp_path / "run/checkpoints") == logged(tmp_path / "run")[-1:]


def events_in(folder):
    """Returns the events of a TFRecord file."""
    from tensorboardX.proto.event_pb2 import Event
    from tensorboardX.record_writer import masked_crc32c

    [file] = folder.iterdir()
    content, events = file.read_bytes(), []
    while content:
        size, of_size = struct.unpack_from("<QI", content)
        event, of_event = struct.unpack_from(f"<{size}sI", content, 12)
        assert (of_size, of_event) == (masked_crc32c(content[:8]), masked_crc32c(event))
        events.append(Event.FromString(event))
        content = content[16 + size :]
    return events


def test_logs_catch_up_after_a_full_disk_with_the_events_of_tensorboards_own_writer(tmp_path):
    from tensorboardX import SummaryWriter

    records = [{"step": step, "loss": 1 / step, "rate": 0.5} for step in range(4, 40)]
    image = np.arange(48, dtype=np.uint8).reshape(4, 4, 3)
    with SummaryWriter(str(tmp_path / "theirs"), purge_step=4) as theirs:
        for record in records:
            for name in ("loss", "rate"):
                theirs.add_scalar(name, record[name], record["step"])
        theirs.add_text("text", "words", 39)
        theirs.add_image("image", image, 39, dataformats="HWC")

    board, lines = TensorBoard(tmp_path / "ours", 3), JsonLines(tmp_path / "metrics.jsonl")
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (333, limits[1]))  # in the middle of an entry
    try:
        with contextlib.redirect_stderr(io.StringIO()) as warnings:
            for record in records:
                board.log(record)
                lines.log(record)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    board.show(39, "text", "words")
    board.show(39, "image", image)
    board.close()
    lines.close()
    assert warnings.getvalue().count("is behind") == 2
    assert read(tmp_path / "metrics.jsonl") == records

    def shown(name):
        events = events_in(tmp_path / name)
        starts = [(e.step, e.session_log) for e in events if e.HasField("session_log")]
        return (
            events[0].file_version,
            starts,
            [(e.step, v) for e in events for v in e.summary.value],
        )

    assert shown("ours") == shown("theirs")


def test_logs_without_room_cost_no_checkpoint(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(
        metrics, "io", SimpleNamespace(FileIO=lambda *_: io.FileIO("/dev/full", "a"))
    )
    run = tmp_path / "run"
    with pytest.raises(RunError, match="is saved, but .*metrics.jsonl is incomplete"):
        train(experiment_in(run, tensorboard=True))
    assert complete_steps(run / "checkpoints") == [4]
    assert "metrics.jsonl lacks its last 4 entries" in capsys.readouterr().err


@pytest.mark.parametrize("line", ["?", '{"step": 6, "totals": {}}'])
def test_a_damaged_tally_is_not_taken_for_an_empty_one(run, line):
    (run / "tallies.jsonl").write_text(f"{line}\n")
    with pytest.raises(UserError, match="tallies.jsonl"):
        resume(run, steps=7)


def test_what_a_crash_has_left_blocks_no_resume(run, monkeypatch):
    """The disk has room for another checkpoint only without the incomplete one."""

    def size():
        return sum(file.stat().st_size for file in run.rglob("*") if file.is_file())

    usage, room = shutil.disk_usage(run), size() + 10**6
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage._replace(free=room - size()))
    (run / "filling").write_bytes(bytes(10**6))
    with pytest.raises(RunError, match="free some space"):  # status 1: a scheduler tries again
        resume(run, steps=7)
    (incomplete := run / "checkpoints/7.orbax-checkpoint-tmp/default").mkdir(parents=True)
    (run / "filling").rename(incomplete / "array")
    shutil.rmtree(run / "checkpoints/2/default")  # a kill has interrupted its deletion
    resume(run, steps=7)
    assert logged(run) == [1, 2, 3, 4, 5, 6, 7] and not incomplete.parent.exists()


def test_an_evaluation_fails_if_a_full_disk_keeps_older_scores(run, monkeypatch):
    def full(path, text):
        raise OSError(errno.ENOSPC, "No space left on device")

    evaluate(run, step=2)
    monkeypatch.setattr("research.run_folder.storage.folder.write_atomically", full)
    with pytest.raises(RunError, match="evaluation.json does not have these scores.*No space"):
        evaluate(run)
    assert RunFolder(run).read("evaluation")["step"] == 2


def test_a_read_only_run_is_evaluated(run, tmp_path, capsys):
    (place := tmp_path / "read-only").mkdir()
    if os.geteuid() != 0 or subprocess.run(["mount", "--bind", "-o", "ro", run, place]).returncode:
        pytest.skip("mounting a read-only disk needs root")
    try:
        found = evaluate(place)
    finally:
        subprocess.run(["umount", "-l", place], check=True)
    assert "the results were not stored" in capsys.readouterr().err
    assert found == evaluate(run)
