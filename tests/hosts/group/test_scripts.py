"""A script that is started on several hosts trains one run, as the command does."""

import json
import os
import subprocess
import sys

import jax
import pytest

import research
from research.base.paths import PACKAGE
from research.errors import UserError
from research.hosts.group import processes
from tests.ports import free_port

SCRIPT = """
import os, signal, time, numpy as np, research
from jax.experimental.multihost_utils import reached_preemption_sync_point
research.join_processes()
signal.raise_signal(signal.SIGTERM)
step = 0
while not reached_preemption_sync_point(step):  # as Orbax asks in a user's own loop
    step += 1
    time.sleep(0.01)
data = research.ArraysConfig(train=(np.eye(40), np.arange(40) % 2), validation=0.2, batch=8)
experiment = research.Experiment(model=research.LinearConfig(), data=data)
try:
    research.train(experiment, steps=2, seed=int(os.environ["RESEARCH_PROCESS"]))
except research.errors.UserError as error:
    print(error)
research.resume(research.train(experiment, steps=2, tensorboard=False), steps=3)
"""
DIGITS = research.Experiment(
    model=research.LinearConfig(),
    data=research.ImagesConfig(name="digits"),
    run=research.RunConfig(steps=1, tensorboard=False),
)


@pytest.mark.exhaustive
@pytest.mark.distributed
def test_two_processes_train_one_run_and_refuse_different_ones(tmp_path, metrics):
    group = {"RESEARCH_COORDINATOR": f"127.0.0.1:{free_port()}", "RESEARCH_PROCESSES": "2"}
    environment = os.environ | group | {"PYTHONPATH": str(PACKAGE.parent)}
    children = [
        subprocess.Popen(
            [sys.executable, "-c", SCRIPT],
            env=environment | {"RESEARCH_PROCESS": number},
            cwd=tmp_path,
            stdout=subprocess.PIPE,
            text=True,
        )
        for number in "01"
    ]
    outputs = [child.communicate(timeout=300)[0] for child in children]
    assert [child.returncode for child in children] == [0, 0]
    assert all("process 1 has another seed" in output for output in outputs)
    [config] = tmp_path.glob("runs/*/config.json")
    assert json.loads(config.with_name("environment.json").read_text())["processes"] == 2
    assert metrics(config.parent)[-1]["step"] == 3


WAITING = """
import os, signal, threading
from research.hosts.group import processes
processes.initialize(cpu_devices=1)
processes.barrier("start")
if processes.is_first():
    signal.signal(signal.SIGTERM, lambda *_: os._exit(75))
    threading.Timer(0.5, os.kill, (os.getpid(), signal.SIGTERM)).start()
processes.barrier(f"only of process {processes.index()}")
"""


def ends_of_two_processes(script: str) -> list[tuple[int, str]]:
    """Runs a script in two processes. Returns the status and the error output of each."""
    group = {"RESEARCH_COORDINATOR": f"127.0.0.1:{free_port()}", "RESEARCH_PROCESSES": "2"}
    environment = os.environ | group | {"PYTHONPATH": str(PACKAGE.parent)}
    children = [
        subprocess.Popen(
            [sys.executable, "-c", script],
            env=environment | {"RESEARCH_PROCESS": number},
            stderr=subprocess.PIPE,
            text=True,
        )
        for number in "01"
    ]
    try:
        outputs = [child.communicate(timeout=60)[1] for child in children]
    finally:
        for child in children:
            child.kill()
    return [(child.returncode, output) for child, output in zip(children, outputs, strict=True)]


@pytest.mark.distributed
def test_a_wait_handles_a_signal_and_names_a_lost_process_in_one_sentence():
    (first_status, _), (second_status, output) = ends_of_two_processes(WAITING)
    assert (first_status, second_status) == (75, 1)
    assert "error: another process has ended" in output and "Traceback" not in output


WAITING_IN_A_RUN = """
import os, signal, time
from research.hosts.group import processes, stopping
stopping.AGREEMENT_SECONDS = 3
processes.initialize(cpu_devices=1)
with stopping.StopRequest() as stop:
    processes.barrier("start")
    if processes.is_first():
        time.sleep(1)
        signal.raise_signal(signal.SIGTERM)
    else:
        {other_process}
    processes.barrier("save")
    assert stop.reached(0)
"""


@pytest.mark.distributed
def test_a_signal_ends_the_wait_of_a_run_for_a_killed_process():
    script = WAITING_IN_A_RUN.format(other_process="signal.raise_signal(signal.SIGKILL)")
    # JAX's heartbeat must not be what ends the wait.
    heartbeat = "import os; os.environ['RESEARCH_HEARTBEAT_SECONDS'] = '600'"
    (status, output), _ = ends_of_two_processes(heartbeat + script)
    assert status == 1
    assert "error: another process has ended" in output and "Traceback" not in output


@pytest.mark.exhaustive
@pytest.mark.distributed
def test_a_run_that_got_a_signal_still_waits_for_a_slow_process():
    script = WAITING_IN_A_RUN.format(other_process="time.sleep(6)")
    assert [status for status, _ in ends_of_two_processes(script)] == [0, 0]


@pytest.fixture
def task_of_srun(monkeypatch, tmp_path):
    """Makes this process one of two, which has used JAX."""
    jax.devices()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(processes, "_is_alone", False)
    monkeypatch.setenv("SLURM_STEP_NUM_TASKS", "2")
    monkeypatch.setenv("SLURM_PROCID", "1")


@pytest.mark.parametrize("entry", ["train", "Stepper", "resume", "branch"])
def test_a_script_that_can_no_longer_join_is_refused(entry, task_of_srun):
    with pytest.raises(UserError, match=r"one of 2 processes.*research\.join_processes\(\)"):
        getattr(research, entry)(DIGITS if entry in ("train", "Stepper") else "run")


def test_a_process_can_be_told_to_stay_alone(task_of_srun, monkeypatch):
    monkeypatch.setenv("RESEARCH_PROCESSES", "1")
    assert research.Stepper(DIGITS).step()["step"] == 1


def test_the_processes_of_a_sweep_stay_alone(task_of_srun, tmp_path, metrics):
    research.sweep({"only": DIGITS}, "sweep")
    assert metrics(tmp_path / "sweep" / "only")[-1]["step"] == 1
