"""Several processes: they connect, stop at the same step, and end if one of them fails."""

import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from research.errors import UserError
from research.hosts.launcher.launch import launch
from tests.security import launched

ROOT = Path(__file__).parents[3]

CONNECT = """
import json, os, pathlib, random, signal, sys, time
from research.hosts.group import processes
from research.hosts.group.stopping import PhaseStopped, StopRequest, stop_point
from research.hosts.launcher.supervision import report_phase

folder = pathlib.Path(sys.argv[1])
processes.initialize(cpu_devices=1)
import jax, numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec as P

index = processes.index()
mesh = Mesh(np.array(jax.devices()), ("replica",))
sharding = NamedSharding(mesh, P("replica"))
numbers = jax.make_array_from_callback(
    (processes.count(),), sharding, lambda index: np.arange(10.0, dtype=np.float32)[index]
)
total = jax.jit(lambda x: x.sum(), out_shardings=NamedSharding(mesh, P()))

def write(name, value):
    (folder / "writing").with_suffix(f".{index}").write_text(json.dumps(value))
    (folder / "writing").with_suffix(f".{index}").rename(folder / f"{name}-{index}")
"""

AGREE = (
    CONNECT
    + """
assert float(total(numbers)) == sum(range(processes.count()))
processes.barrier("same name twice")
processes.barrier("same name twice")
for turn in "ab":
    expected = [f"{turn} {number}" for number in range(processes.count())]
    assert processes.gather_from_processes("same name twice", f"{turn} {index}") == expected

# No collective keeps the hosts together, so some run ahead, as with asynchronous dispatch.
rng = random.Random(index)
stops = []
for trial in range(20):
    requesting = {trial % processes.count(), random.Random(trial).randrange(processes.count())}
    offset = random.Random(trial).randrange(30)
    first = 10_000 * trial  # as after a resume
    with StopRequest() as stop:
        for step in range(first, first + 10_000):  # a requesting process may be far behind
            time.sleep(rng.random() * 0.004)
            if index in requesting and step == first + offset:
                os.kill(os.getpid(), signal.SIGTERM)
            if stop.reached(step):
                break
        else:
            step = None
        stops.append(step)
    assert step is not None and step >= first + offset, (trial, step, offset)
    assert stop.signal_name == "SIGTERM"
    processes.barrier("trial")

with StopRequest() as stop, stop.interrupting(7):  # all leave a long phase at the same batch
    try:
        for batch in range(10_000):
            time.sleep(rng.random() * 0.004)
            if index == 1 and batch == 20:
                os.kill(os.getpid(), signal.SIGTERM)
            stop_point()
    except PhaseStopped:
        pass
    assert 20 <= batch < 9_999
    assert set(processes.gather_from_processes("batch", str(batch))) == {str(batch)}

with StopRequest() as stop:  # without a request: measures the cost per step
    began = time.thread_time()
    for step in range(10_000):
        assert not stop.reached(step)
    seconds = (time.thread_time() - began) / 10_000
write("stops", stops)
write("seconds", seconds)
"""
)

LOOP = (
    CONNECT
    + """
report_phase("training")
with StopRequest() as stop:
    for step in range(100_000):
        total(numbers).block_until_ready()
        if step == 20:  # compiled and connected
            write("pid", os.getpid())
        time.sleep(0.005)
        if stop.reached(step):
            processes.barrier("save")
            write("stop", step)
            break
"""
)

ORPHAN = """
import os, pathlib, sys, time
from research.hosts.launcher.supervision import end_with_launcher
end_with_launcher()
index = os.environ["RESEARCH_PROCESS"]
path = pathlib.Path(sys.argv[1]) / f"pid-{index}"
path.with_name(f"writing-{index}").write_text(str(os.getpid()))
path.with_name(f"writing-{index}").rename(path)
time.sleep(600)
"""


@pytest.fixture(autouse=True)
def environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.delenv("XLA_FLAGS", raising=False)


def script(folder: Path, text: str) -> list[str]:
    (folder / "script.py").write_text(text)
    return [sys.executable, str(folder / "script.py")]


def read(folder: Path, name: str, processes: int = 4) -> list:
    """Waits for the results of all processes, and returns them."""
    deadline = time.monotonic() + 120
    paths = [folder / f"{name}-{index}" for index in range(processes)]
    while not all(path.exists() and path.stat().st_size for path in paths):
        assert time.monotonic() < deadline, f"no {name} from some of {processes} processes"
        time.sleep(0.02)
    return [json.loads(path.read_text()) for path in paths]


def is_running(pid: int) -> bool:
    try:
        os.kill(pid, 0)
        return sys.platform != "linux" or launched.is_running(pid)
    except ProcessLookupError:
        return False


def in_background(action: Callable[[], None]) -> threading.Thread:
    thread = threading.Thread(target=action)
    thread.start()
    return thread


@pytest.mark.exhaustive
@pytest.mark.distributed
def test_processes_connect_and_agree_on_the_step_to_stop_at(tmp_path: Path) -> None:
    assert launch(4, [str(tmp_path)], program=script(tmp_path, AGREE)) == 0
    stops = read(tmp_path, "stops")
    assert stops[1:] == stops[:1] * 3
    # 1 % of a step of 20 ms is 200 µs.
    assert max(read(tmp_path, "seconds")) < 200e-6


@pytest.mark.flaky(reruns=1)
@pytest.mark.distributed
def test_a_killed_process_is_reported_and_the_others_are_stopped(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    killed: list[float] = []

    def kill() -> None:
        pid = read(tmp_path, "pid")[2]
        time.sleep(0.5)
        killed.append(time.monotonic())
        os.kill(pid, signal.SIGKILL)

    thread = in_background(kill)
    status = launch(4, [str(tmp_path)], program=script(tmp_path, LOOP))
    seconds = time.monotonic() - killed[0]
    thread.join()
    pids = read(tmp_path, "pid")
    assert status == 1
    assert seconds < 10  # SETTLE_SECONDS, the grace period, and delays of a busy machine
    assert not any(is_running(pid) for pid in pids)
    assert f"process 2 of 4 (pid {pids[2]}) was killed by SIGKILL" in capfd.readouterr().err


@pytest.mark.slow_cases("2")
@pytest.mark.distributed
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_signal_to_the_launcher_stops_all_processes_at_one_step(
    tmp_path: Path, number: signal.Signals
) -> None:
    processes = 4 if number == signal.SIGTERM else 2
    code = (
        "import sys; from research.hosts.launcher.launch import launch;"
        f"sys.exit(launch({processes}, sys.argv[1:2], program=sys.argv[2:]))"
    )
    program = script(tmp_path, LOOP)
    launcher = subprocess.Popen(
        [sys.executable, "-c", code, str(tmp_path), *program], stderr=subprocess.PIPE, text=True
    )
    read(tmp_path, "pid", processes)
    time.sleep(0.5)
    launcher.send_signal(number)
    _, errors = launcher.communicate(timeout=60)
    assert launcher.returncode == (130 if number == signal.SIGINT else 0), errors
    stops = read(tmp_path, "stop", processes)
    assert stops == stops[:1] * processes
    assert errors.count(f"{number.name}: stopping after this step") == 1


@pytest.mark.flaky(reruns=1)
@pytest.mark.distributed
def test_all_processes_end_after_their_launcher_is_killed(tmp_path: Path) -> None:
    code = (
        "import sys; from research.hosts.launcher.launch import launch;"
        "launch(3, sys.argv[1:2], program=sys.argv[2:])"
    )
    launcher = subprocess.Popen(
        [sys.executable, "-c", code, str(tmp_path), *script(tmp_path, ORPHAN)]
    )
    pids = read(tmp_path, "pid", 3)
    launcher.kill()
    launcher.wait()
    deadline = time.monotonic() + 10
    while any(is_running(pid) for pid in pids):
        assert time.monotonic() < deadline
        time.sleep(0.02)


IGNORES_SIGINT = """
import os, pathlib, signal, sys, time
from research.hosts.launcher import supervision
folder = pathlib.Path(sys.argv[1])
signal.signal(signal.SIGINT, lambda *_: (folder / "interrupted").touch())
supervision.take_pipes()
supervision.report_phase(PHASE)
(folder / f"ready-{os.environ['RESEARCH_PROCESS']}").write_text("true")
time.sleep(600)
"""


@pytest.mark.parametrize("numbers", [[signal.SIGTERM], [signal.SIGINT, signal.SIGINT]])
def test_processes_that_cannot_save_are_stopped(
    tmp_path: Path, numbers: list[signal.Signals], until: Any
) -> None:
    """SIGTERM comes before there is anything to save, and a second Ctrl-C during a long step."""
    code = (
        "import sys; from research.hosts.launcher.launch import launch;"
        "sys.exit(launch(2, sys.argv[1:2], grace=0.5, program=sys.argv[2:]))"
    )
    text = IGNORES_SIGINT.replace(
        "PHASE", "'training'" if signal.SIGINT in numbers else "'starting'"
    )
    launcher = subprocess.Popen(
        [sys.executable, "-c", code, str(tmp_path), *script(tmp_path, text)],
        stderr=subprocess.PIPE,
        text=True,
    )
    read(tmp_path, "ready", 2)
    for number in numbers:
        launcher.send_signal(number)
        # The system merges two equal pending signals.
        until(lambda: (tmp_path / "interrupted").exists() or launcher.poll() is not None)
    _, errors = launcher.communicate(timeout=60)
    assert launcher.returncode == (130 if signal.SIGINT in numbers else 1)
    assert errors == f"stopped by {numbers[0].name} before the run could be saved\n"


FAILURE = """
import os, sys, time
if os.environ["RESEARCH_PROCESS"] == "{process}":
    print("working")
    {action}
time.sleep(600)
"""


def test_an_exception_of_one_process_is_shown_with_its_output(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    text = FAILURE.format(process=1, action="raise ValueError('loss is nan')")
    assert launch(3, [], program=script(tmp_path, text)) == 1
    errors = capfd.readouterr().err
    assert "[1] working\n" in errors
    assert "process 1 of 3 (pid " in errors
    assert "ended with status 1: ValueError: loss is nan" in errors


def test_child_processes_of_a_failed_process_are_killed(tmp_path: Path, until: Any) -> None:
    path = tmp_path / "worker"
    action = (
        "import pathlib, subprocess; worker = subprocess.Popen(['sleep', '600']); "
        f"pathlib.Path({str(path)!r}).write_text(str(worker.pid)); sys.exit(1)"
    )
    text = FAILURE.format(process=1, action=action)
    assert launch(2, [], program=script(tmp_path, text)) == 1
    until(lambda: not is_running(int(path.read_text())), seconds=30)  # it sleeps for 600 s


def test_a_process_that_ignores_sigterm_is_killed(tmp_path: Path) -> None:
    text = "import signal; signal.signal(signal.SIGTERM, signal.SIG_IGN)" + FAILURE.format(
        process=0, action="sys.exit(1)"
    )
    began = time.monotonic()
    assert launch(2, [], grace=0.5, program=script(tmp_path, text)) == 1
    assert time.monotonic() - began < 10


def test_a_mistake_that_all_processes_make_is_printed_once(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    text = "import sys, os, time; time.sleep(0.3 * (os.environ['RESEARCH_PROCESS'] == '0'))\n"
    text += "print('error: no such config', file=sys.stderr); sys.exit(2)"
    assert launch(3, [], program=script(tmp_path, text)) == 2
    assert capfd.readouterr().err == "error: no such config\n"


def test_a_mistake_of_one_process_is_printed_with_its_name(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    text = FAILURE.format(process=1, action="print('error: no data here'); sys.exit(2)")
    assert launch(2, [], grace=0.5, program=script(tmp_path, text)) == 2
    errors = capfd.readouterr().err
    assert errors.startswith("error: process 1 of 2 (pid ")
    assert errors.endswith("ended with status 2: no data here\n")


@pytest.mark.parametrize(
    ("processes", "command", "sentence"),
    [
        (0, ["train", "x.py"], "--processes must be 1 or more, but is 0"),
        (2, [], "no command to launch"),
        (2, ["plan", "x.py"], "cannot launch 'plan'"),
    ],
)
def test_mistakes_are_found_before_any_process_starts(
    processes: int, command: list[str], sentence: str
) -> None:
    with pytest.raises(UserError, match=sentence):
        launch(processes, command)


SUSPENDED = """
import sys
from research.hosts.launcher.launch import launch
sys.exit(launch(2, [sys.argv[2]], program=[sys.executable, sys.argv[1]]))
"""


@pytest.mark.exhaustive
@pytest.mark.distributed
def test_a_process_that_runs_between_its_stops_is_only_slow(tmp_path, monkeypatch):
    """`cpulimit` stops a process again and again, so the launcher may never see it run."""
    monkeypatch.setenv("RESEARCH_HEARTBEAT_SECONDS", "2")
    command = [sys.executable, "-c", SUSPENDED, script(tmp_path, LOOP)[1], tmp_path]
    with subprocess.Popen(command) as launcher:
        try:
            pids = read(tmp_path, "pid", 2)
            for _ in range(25):
                for number, seconds in ((signal.SIGCONT, 0.002), (signal.SIGSTOP, 0.2)):
                    os.kill(pids[1], number)
                    time.sleep(seconds)
            os.kill(pids[1], signal.SIGCONT)
            assert launcher.poll() is None and all(map(is_running, pids))
        finally:
            launcher.kill()


@pytest.mark.exhaustive
@pytest.mark.distributed
def test_a_suspended_job_continues_but_not_one_stopped_process(tmp_path, monkeypatch):
    """SLURM suspends a job with SIGSTOP for all its processes, and wakes one after another."""
    monkeypatch.setenv("RESEARCH_HEARTBEAT_SECONDS", "3")
    command = [sys.executable, "-c", SUSPENDED, script(tmp_path, LOOP)[1], tmp_path]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as launcher:
        try:
            pids = read(tmp_path, "pid", 2)
            for number, receivers, seconds in (
                (signal.SIGSTOP, (launcher.pid, *pids), 4),
                (signal.SIGCONT, (pids[0], launcher.pid), 1.3),
                (signal.SIGCONT, pids[1:], 3),
            ):
                for pid in receivers:
                    os.kill(pid, number)
                time.sleep(seconds)
            assert launcher.poll() is None and all(map(is_running, pids))
            os.kill(pids[1], signal.SIGSTOP)
            errors = launcher.communicate(timeout=60)[1]
        finally:
            launcher.kill()
    assert launcher.returncode == 1
    assert errors.splitlines()[-1].startswith("error: process 1 of 2 was stopped by a signal")
