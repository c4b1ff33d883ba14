"""One process fails, hangs or cannot write: all end with one sentence and the same status."""

import errno
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from research.hosts.launcher.launch import launch
from research.hosts.system.network import PREFIX, PrivateSocket, _remove_abandoned
from research.run_folder.storage import digests, disk_errors

pytestmark = pytest.mark.flaky(reruns=1)

ROOT = Path(__file__).parents[2]

MAX_SECONDS = 240
"""Maximum time of a test, long enough for a busy machine."""


def run_processes(command: list[str], count: int = 2) -> list[tuple[int, str, float]]:
    """Runs a command in several processes without a launcher, as `srun` does. Returns the exit
    status, the output and the end (seconds) of each."""
    coordinator = PrivateSocket()
    environment = os.environ | {
        "PYTHONPATH": str(ROOT),
        "JAX_PLATFORMS": "cpu",
        "RESEARCH_COORDINATOR": coordinator.address,
        "RESEARCH_PROCESSES": str(count),
    }
    environment.pop("XLA_FLAGS", None)
    processes = [
        subprocess.Popen(
            [sys.executable, *command],
            env=environment | {"RESEARCH_PROCESS": str(index)},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        for index in range(count)
    ]
    deadline, ends = time.monotonic() + MAX_SECONDS, [0.0] * count
    try:
        while not all(ends) and time.monotonic() < deadline:
            for index, process in enumerate(processes):
                if not ends[index] and process.poll() is not None:
                    ends[index] = time.monotonic()
            time.sleep(0.05)
    finally:
        for process in processes:
            process.kill()
        coordinator.close()
    outputs = [process.communicate()[0] for process in processes]
    return [
        (process.returncode, output, end)
        for process, output, end in zip(processes, outputs, ends, strict=True)
    ]


def errors(output: str) -> list[str]:
    """Returns the lines of an output that report an error. There must be no traceback."""
    assert "Traceback" not in output, output
    return [line for line in output.splitlines() if line.startswith("error: ")]


FAULTS = {
    # Files above 5000 bytes are an error for this process alone.
    "one process": "resource.setrlimit(resource.RLIMIT_FSIZE, (5000, 5000))",
    "full": """
    with contextlib.suppress(OSError), open(folder.parent / "filling", "wb", buffering=0) as file:
        while True:
            file.write(bytes(4096))
""",
    "lost": 'subprocess.run(["umount", "-l", folder.parent], check=True)',
}

FAULTY_DISK = """
import contextlib, os, pathlib, resource, subprocess, threading, time
from research.experiment import *

folder = pathlib.Path({folder!r})

def break_disk():
    while not (folder / "checkpoints" / "20").exists():
        time.sleep(0.01)
    {fault}

if os.environ.get("RESEARCH_PROCESS") == "1":
    threading.Thread(target=break_disk, daemon=True).start()

experiment = Experiment(
    model=MLPConfig(widths=(48,)),
    data=ImagesConfig(name="digits", batch=48),
    mesh=MeshConfig(data=1, fsdp=2),
    run=RunConfig(
        directory=str(folder), steps=1_000_000, log_every=1000, checkpoint_every=20,
        evaluate_batches=1, tensorboard=False
    ),
)
"""


def train_until_fault(folder: Path, config: Path, fault: str) -> list[str]:
    """Trains with two processes until their disk fails. Returns the one sentence of each."""
    config.write_text(FAULTY_DISK.format(folder=str(folder), fault=FAULTS[fault]))
    results = run_processes(["-m", "research", "train", str(config), "--cpu-devices", "1"])
    assert [status for status, _, _ in results] == [1, 1], results
    sentences = [errors(output) for _, output, _ in results]
    assert [len(lines) for lines in sentences] == [1, 1], results
    return [lines[0] for lines in sentences]


def newest_good_checkpoint(folder: Path) -> int:
    """Returns the step of the newest checkpoint, and checks its files."""
    paths = [path for path in (folder / "checkpoints").iterdir() if path.name.isdecimal()]
    newest = max(paths, key=lambda path: int(path.name))
    assert digests.check(newest)
    return int(newest.name)


@pytest.mark.distributed
def test_a_write_that_fails_on_one_process_ends_all_with_one_sentence(tmp_path: Path) -> None:
    folder = tmp_path / "run"
    first, second = train_until_fault(folder, tmp_path / "config.py", "one process")
    assert first == "error: process 1: " + second.removeprefix("error: ")
    assert f"cannot write to {folder}/checkpoints (File too large): the checkpoint of" in second
    assert f"the last complete one is step {newest_good_checkpoint(folder)};" in second
    assert f"continue with `research resume {folder}`" in second


@pytest.mark.exhaustive
@pytest.mark.distributed
def test_a_killed_process_leaves_the_command_to_resume_and_no_traceback(tmp_path, capfd):
    folder, config = tmp_path / "a run", tmp_path / "config.py"
    config.write_text(FAULTY_DISK.format(folder=str(folder), fault="os.kill(os.getpid(), 9)"))
    assert launch(2, ["train", str(config), "--cpu-devices", "1"]) == 1
    last = errors(capfd.readouterr().err)[-1]
    assert "process 1 of 2" in last and last.endswith(f"`research resume '{folder}'`")


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[tuple[Path, Path]]:
    """A disk of 3 MB, which is mounted at two places."""
    places = tmp_path / "disk", tmp_path / "mounted again"
    for place in places:
        place.mkdir()
    mounts = (
        ["mount", "-t", "tmpfs", "-o", "size=3m", "tmpfs", places[0]],
        ["mount", "--bind", *places],
    )
    if os.geteuid() != 0 or any(subprocess.run(m, check=False).returncode for m in mounts):
        pytest.skip("mounting a small disk needs root")
    yield places
    for place in reversed(places):
        subprocess.run(["umount", "-l", place], check=False, stderr=subprocess.DEVNULL)


@pytest.mark.exhaustive
@pytest.mark.distributed
@pytest.mark.long
@pytest.mark.parametrize(
    ("fault", "reason"), [("full", "no space left on the disk"), ("lost", "No such file")]
)
def test_processes_end_together_when_their_disk_fails(
    tmp_path: Path, small_disk: tuple[Path, Path], fault: str, reason: str
) -> None:
    kept, lost = small_disk
    for sentence in train_until_fault(lost / "run", tmp_path / "config.py", fault):
        assert reason in sentence and "research resume" in sentence
    assert newest_good_checkpoint(kept / "run") >= 20


ONE_FAILS = """
import sys, time
from research.tools.cli import main as command
from research.errors import RunError, UserError
from research.hosts.group import processes

def run(arguments):
    processes.initialize(cpu_devices=1)
    processes.barrier("all have started")
    if processes.index() == int(sys.argv[1]):
        {action}
    {others}

command._run = run
command.main()
"""


@pytest.mark.exhaustive
@pytest.mark.distributed
@pytest.mark.parametrize(
    ("failing", "action", "sentence", "status"),
    [
        (0, "raise UserError('--data.source: no such file')", "--data.source: no such file", 2),
        (1, "raise ValueError('wrong shape')", "ValueError: wrong shape", 1),
    ],
)
def test_processes_that_wait_for_a_failed_one_end_within_seconds(
    tmp_path: Path, failing: int, action: str, sentence: str, status: int
) -> None:
    """The coordination service is in process 0. So this process has to leave last."""
    script = tmp_path / "script.py"
    script.write_text(ONE_FAILS.format(action=action, others="processes.barrier('never')"))
    results = run_processes([str(script), str(failing)])
    assert [result[0] for result in results] == [status, status], results
    assert errors(results[1 - failing][1]) == [f"error: process {failing}: {sentence}"]
    assert sentence in results[failing][1]
    assert abs(results[0][2] - results[1][2]) < 10  # 3 s, on a busy machine


@pytest.mark.distributed
@pytest.mark.exhaustive
@pytest.mark.parametrize("failing", [0, 1])
def test_a_failure_after_the_last_collective_ends_a_process_that_is_exiting(tmp_path, failing):
    script = tmp_path / "script.py"
    action = "time.sleep(1); raise RunError('the disk failed')"
    script.write_text(ONE_FAILS.format(action=action, others="return 0"))
    results = run_processes([str(script), str(failing)])
    assert [result[0] for result in results] == [1, 1], results
    assert errors(results[1 - failing][1]) == [f"error: process {failing}: the disk failed"]


HANGS = """
import os, sys, time
from research.hosts.launcher import supervision

def wait_for_a_lock():
    time.sleep(600)

supervision.follow_launcher()
supervision.on_explain(lambda: "1 all-reduce")
supervision.send_report(folder=sys.argv[1])
from pathlib import Path
supervision.dump_stacks_to(Path(sys.argv[1]) / "stacks")
supervision.report_phase("training")
for step in range(1000):
    time.sleep(0.06)
    supervision.report_step(step)
    if step == 10 + int(os.environ["RESEARCH_PROCESS"] == "0"):  # process 0 waits a step later
        wait_for_a_lock()
"""


def test_a_plain_launch_names_a_process_that_hangs(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    (tmp_path / "script.py").write_text(HANGS)
    program = [sys.executable, str(tmp_path / "script.py")]
    assert launch(2, [str(tmp_path)], program=program, hang_seconds=3) == 1
    output = capfd.readouterr().err
    assert "after step 10: process 1 is training; a step waits for others in 1 all-reduce" in output
    assert f"the stacks of all processes are in {tmp_path}/stacks; continue with" in output
    for process in (0, 1):
        assert "wait_for_a_lock" in (tmp_path / "stacks" / f"process-{process}.txt").read_text()


def test_other_users_cannot_reach_the_coordinator(tmp_path: Path) -> None:
    coordinator = PrivateSocket()
    path = Path(coordinator.address.removeprefix("unix:"))
    try:
        assert path.parent.stat().st_mode & 0o777 == 0o700
        if os.geteuid() == 0:
            path.touch()
            nobody = subprocess.run(["stat", path], user=65534, capture_output=True, text=True)
            assert "Permission denied" in nobody.stderr
    finally:
        coordinator.close()
    assert not path.parent.exists()


def test_a_socket_has_a_short_path_and_never_stays(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    long_folder = tmp_path / ("a" * 100)
    long_folder.mkdir()
    monkeypatch.setattr("tempfile.tempdir", str(long_folder))
    coordinator = PrivateSocket()
    assert len(coordinator.address) < 90
    abandoned, used = tmp_path / f"{PREFIX}abandoned", Path(coordinator.address[5:]).parent
    abandoned.mkdir()
    (tmp_path / f"{PREFIX}link").symlink_to(long_folder)
    _remove_abandoned(tmp_path)
    _remove_abandoned(used.parent)
    assert not abandoned.exists() and long_folder.exists() and used.exists()
    coordinator.close()


def raised(action: Callable[[], object]) -> Exception:
    with pytest.raises(Exception) as caught:
        action()
    return caught.value


def test_errors_of_disks_have_a_short_reason() -> None:
    """Tensorstore raises ValueError, with the number of the system's error in its text."""
    full = ValueError("Failed to write 9 bytes to file 4: oh [os_error_code='28']")
    assert disk_errors.is_disk_full(full) and disk_errors.is_disk_full(OSError(errno.EDQUOT, ""))
    assert disk_errors.reason(full) == os.strerror(errno.ENOSPC)
    missing = raised(lambda: disk_errors.check_writing(Path("/does/not/exist")))
    assert disk_errors.reason(missing) == "No such file or directory"
    assert not disk_errors.is_disk_error(ValueError("a bug"))
