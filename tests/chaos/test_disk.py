"""Disk failures: the disk is full during a save, or saved files are incomplete or damaged."""

import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

pytestmark = [pytest.mark.distributed, pytest.mark.long]


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A disk of 3 MB."""
    folder = tmp_path / "disk"
    folder.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", "size=3m", "tmpfs", str(folder)]
    if os.geteuid() != 0 or subprocess.run(mount, check=False).returncode:
        pytest.skip("mounting a small disk needs root")
    yield folder
    subprocess.run(["umount", "-l", str(folder)], check=True)


@pytest.mark.exhaustive
def test_a_full_disk_ends_the_run_without_losing_steps(
    elastic: Any, small_disk: Path, undisturbed: list[float]
) -> None:
    run = elastic(run="disk/run")
    run.reaches(30)
    large_file = small_disk / "filling"
    with open(large_file, "wb", buffering=0) as file:
        try:
            while True:
                file.write(bytes(4096))
        except OSError:
            pass
    assert "no space left on the disk" in run.end(status=1)
    steps = len(run.losses())
    large_file.unlink()
    resumed = elastic(run="disk/run", resume=True)
    assert "from memory" in resumed.end()
    assert resumed.losses() == undisturbed
    assert steps >= 30


@pytest.mark.exhaustive
def test_a_kill_during_a_save_does_not_change_losses(
    elastic: Any, undisturbed: list[float]
) -> None:
    """Kills a worker as soon as the folder of the second checkpoint appears."""
    run = elastic("--return-seconds", 0)
    pids = run.reaches(150)
    folder = run.folder / "checkpoints"
    run.wait(
        lambda: [p for p in folder.glob("200*") if p.name != "200"] or (folder / "200").exists()
    )
    os.kill(pids[0], signal.SIGKILL)
    run.end()
    assert run.losses() == undisturbed
    assert len(run.generations()) == 2


@pytest.mark.exhaustive
@pytest.mark.parametrize("damaged", ["checkpoint", "snapshot"])
def test_damaged_files_are_skipped_with_a_warning(
    elastic: Any, undisturbed: list[float], damaged: str
) -> None:
    """Kills the supervisor and all workers at once, damages the files, and resumes the run."""
    run = elastic()
    workers = run.reaches(250)
    for pid in [run.process.pid, *workers.values()]:
        os.kill(pid, signal.SIGKILL)
    run.process.wait()
    if damaged == "checkpoint":
        shutil.rmtree(run.memory())
        for path in sorted((run.folder / "checkpoints" / "200").rglob("d/*")):
            path.unlink()
    else:
        for path in run.memory().glob("*.snapshot"):
            path.write_bytes(path.read_bytes()[:-4])
    resumed = elastic(resume=True)
    output = resumed.end()
    if damaged == "checkpoint":
        assert "warning: checkpoint 200 cannot be read" in output and "restored step 100" in output
    else:
        assert "cannot be read" in output and "cut short" in output
        assert "restored step 200" in output
    assert resumed.losses() == undisturbed
