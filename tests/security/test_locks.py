"""A run folder is free soon after the death of a launch, but not before its state is saved."""

import contextlib
import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest

from research.hosts.launcher import supervision
from research.hosts.launcher.watchdog import Watchdog
from research.run_folder.storage.folder import RunFolder
from tests.security.launched import children

pytestmark = pytest.mark.flaky(reruns=1)

SAVE = """
import sys, time
from pathlib import Path
from research.run_folder.storage.folder import RunFolder

folder = RunFolder(Path(sys.argv[1]))
with folder.locked():
    folder.announce_end()
    print("locked", flush=True)
    time.sleep(1.5)
    (folder.path / "saved").touch()
"""


def test_a_process_that_saves_is_awaited(
    tmp_path: Path, research: Any, capsys: pytest.CaptureFixture[str]
) -> None:
    command = [sys.executable, "-c", SAVE, str(tmp_path)]
    with subprocess.Popen(
        command, env=research.environment, stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout is not None and process.stdout.readline() == "locked\n"
        with RunFolder(tmp_path).locked():
            assert (tmp_path / "saved").exists()
    said = f"waiting for process {process.pid}, which saves this run and ends\n"
    assert capsys.readouterr().out == said


def test_only_a_process_with_a_state_to_save_outlives_its_launcher(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def can_save(phase: str, seconds: float) -> bool:
        """Returns the answer in a `phase` that began so many seconds ago."""
        progress = Watchdog(min_limit=5.0, started=0.0)
        progress.report(0, time.monotonic() - seconds, phase=phase)
        monkeypatch.setattr(supervision, "_own_progress", progress)
        return supervision.can_save()

    assert not can_save("restoring", 0) and not can_save("compiling", 0)
    assert can_save("training", 0) and not can_save("training", 6)
    assert can_save("saving", 25) and can_save("ending", 25)


@pytest.mark.exhaustive
@pytest.mark.distributed
def test_a_run_continues_soon_after_a_hung_launch_was_killed(
    research: Any, config: Path, tmp_path: Path, until: Any, metrics: Any, losses: Any
) -> None:
    """A worker is stopped, so that the other one waits in a collective and cannot save."""
    folder = tmp_path / "run"
    words = ["train", config, "--run.directory", folder, "--run.steps", 10_000]
    words += ["--run.checkpoint-every", 0]  # or it may wait in a save, for which it has 30 s
    launch = research.start("launch", "--processes", 2, "--", *words, "--cpu-devices", 1)
    until(lambda: metrics(folder)[5:], launch)
    workers = children(launch.pid)
    os.kill(workers[1], signal.SIGSTOP)
    try:
        time.sleep(0.5)
        launch.kill()
        launch.wait()
        until(lambda: not RunFolder(folder).is_in_use(), seconds=15)
        last = len(metrics(folder))
        research("resume", folder, "--run.steps", last + 5, "--cpu-devices", 2)
    finally:
        for worker in workers:
            with contextlib.suppress(ProcessLookupError):
                os.kill(worker, signal.SIGKILL)
    assert len(losses(folder)) == last + 5
