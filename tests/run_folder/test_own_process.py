"""The process of a user's own loop is theirs: its children, its current folder and its Python."""

import multiprocessing
import os
import re
import shlex
import signal
import subprocess
import sys
import tempfile
import threading
import time
from functools import partial
from pathlib import Path

import pytest

import research
from research.errors import Preempted, UserError
from research.run_folder import own_loop
from research.run_folder.storage.folder import RunFolder, complete_steps

open_run = partial(research.open_run, tensorboard=False)


def train(folder, steps, step=lambda number: None):
    with open_run(folder, steps) as run:
        count = run.restore_or(lambda: 0)
        for number in run:
            step(number)
            count += 1
            run.record(count)
    return count


@pytest.mark.filterwarnings("ignore:.*fork")
def test_a_forked_child_can_be_terminated_at_once(tmp_path):
    def start_and_terminate(number):
        child = multiprocessing.get_context("fork").Process(target=time.sleep, args=[5])
        child.start()
        child.terminate()
        child.join()
        assert child.exitcode == -signal.SIGTERM

    assert train(tmp_path, 2, start_and_terminate) == 2
    assert not signal.pthread_sigmask(signal.SIG_BLOCK, ())


def test_a_signal_ends_a_loop_that_is_stuck(tmp_path, monkeypatch):
    def wait_for_nothing(number):
        if number == 2:
            signal.raise_signal(signal.SIGTERM)
            threading.Event().wait(20)

    monkeypatch.setattr(own_loop, "STUCK_SECONDS", 0.1)
    with pytest.raises(Preempted) as stopped:
        train(tmp_path, 5, wait_for_nothing)
    assert stopped.value.code == 75 and complete_steps(tmp_path / "checkpoints") == [2]


STUCK_IN_A_COLLECTIVE = """
import signal, time
import jax, research
from jax.experimental.multihost_utils import sync_global_devices
from research.run_folder import own_loop

own_loop.STUCK_SECONDS = 0.1
with research.open_run("run", 5, tensorboard=False) as run:
    run.restore_or(lambda: 0)
    for number in run:
        if jax.process_index() == 1:
            time.sleep(90)
        signal.raise_signal(signal.SIGTERM)
        sync_global_devices("step")
"""


@pytest.mark.exhaustive
@pytest.mark.distributed
def test_a_signal_ends_several_processes_that_are_stuck(tmp_path):
    (tmp_path / "stuck.py").write_text(STUCK_IN_A_COLLECTIVE)
    command = "-m", "research", "launch", "--processes", "2", "--", sys.executable, "stuck.py"
    done = subprocess.run(
        [sys.executable, *command], cwd=tmp_path, capture_output=True, text=True, timeout=80
    )
    assert "SIGTERM has ended a loop that was stuck" in done.stdout + done.stderr
    assert done.returncode == 1  # its last steps are not saved


def test_the_loop_may_change_the_current_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (other := tmp_path / "other").mkdir()
    train("run", 2, lambda number: os.chdir(other))
    assert research.load(tmp_path / "run").restore() == 2 and not os.listdir(other)


def test_a_finished_run_may_be_read_only():
    user = os.geteuid()
    with tempfile.TemporaryDirectory() as root:  # other users cannot enter `tmp_path`
        train(folder := Path(root, "run"), 2)
        train(folder, 2)  # imports all that a resume needs
        for path in (Path(root), *Path(root).rglob("*")):
            path.chmod(0o555 if path.is_dir() else 0o444)
        os.seteuid(user or 65534)  # permissions do not hold for root
        try:
            assert train(folder, 2) == 2
            with pytest.raises(UserError, match="is read-only, but its run has steps left"):
                train(folder, 3)
        finally:
            os.seteuid(user)


def test_a_printed_command_is_quoted(tmp_path):
    (folder := tmp_path / "lr 0.1 (v2); echo").mkdir()
    (folder / "config.json").write_text("{}")
    with pytest.raises(UserError) as refused:
        train(folder, 1)
    for message in (str(refused.value), RunFolder(folder).how_to_continue()):
        [command] = re.findall("`(research .*?)`", message)
        assert shlex.split(command) == ["research", "resume", str(folder)]


def test_launch_takes_any_path_of_python(tmp_path, research, mistake):
    other = tmp_path / "python3"
    other.write_text(f'#!/bin/sh\necho "the other one"\nexec {shlex.quote(sys.executable)} "$@"\n')
    other.chmod(0o755)
    (script := tmp_path / "hello.py").write_text("print('hello')")
    done = research("launch", "--processes", 1, "--", other, script)
    assert done.stdout.splitlines() == ["the other one", "hello"]
    assert "names no file" in mistake("launch", "--processes", 1, "--", sys.executable, "none.py")
    assert "is no program" in mistake("launch", "--processes", 1, "--", "none/python", script)
