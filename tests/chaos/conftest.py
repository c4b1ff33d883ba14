"""Fixtures that start elastic launches, in which the tests then cause failures."""

import json
import os
import platform
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.memory.snapshot_files import snapshot_folder

ROOT = Path(__file__).parents[2]

CONFIG = """
from research.experiment import *

experiment = Experiment(
    model=MLPConfig(widths=(48,)),
    data=ImagesConfig(name="digits", batch=48),
    optimizer=AdamW(learning_rate=1e-3, schedule="constant"),
    run=RunConfig(
        steps=400, log_every=1, checkpoint_every=100, snapshot_every=10, evaluate_batches=2,
        tensorboard=False,
    ),
)
"""

MAX_SECONDS = 300
"""Maximum time to wait for a condition, long enough for a busy machine."""


@pytest.fixture(scope="session")
def small_config(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("chaos") / "small.py"
    path.write_text(CONFIG)
    return path


class Elastic:
    """A launch with three processes, which can continue with two."""

    def __init__(self, folder: Path, words: list[object], options: list[object]):
        self.folder = folder
        self.log = folder.with_suffix(".log")
        launch = ["launch", "--processes", 3, "--elastic", "2:3", *options, "--", *words]
        environment = os.environ | {"PYTHONPATH": str(ROOT)}
        environment.pop("XLA_FLAGS", None)
        with open(self.log, "a") as log:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "research", *map(str, launch)],
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
            )

    def generations(self) -> list[dict[str, Any]]:
        return _lines(self.folder / "generations.jsonl")

    def metrics(self) -> list[dict[str, Any]]:
        return _lines(self.folder / "metrics.jsonl")

    def children(self) -> list[int]:
        """Returns the child processes of the launch: workers, standby workers and services."""
        pid = self.process.pid
        tasks = Path(f"/proc/{pid}/task").glob("*/children")
        return [int(child) for path in tasks for child in path.read_text().split()]

    def memory(self) -> Path:
        """Returns the folder of its snapshots in memory."""
        return snapshot_folder(RunFolder(self.folder).identity(), self.folder, platform.node())

    def losses(self) -> list[float]:
        """Returns the losses, and checks that every step is logged once and in order."""
        records = self.metrics()
        assert [record["step"] for record in records] == list(range(1, len(records) + 1))
        return [record["loss"] for record in records]

    def wait(self, condition: Callable[[], Any]) -> Any:
        deadline = time.monotonic() + MAX_SECONDS
        while not (value := condition()):
            assert time.monotonic() < deadline, self.log.read_text()
            time.sleep(0.005)
        return value

    def reaches(self, step: int, generation: int = 1) -> dict[int, int]:
        """Waits until this generation or a later one has logged `step`. Returns the process IDs of
        its workers, by rank."""

        def has_reached() -> Any:
            assert self.process.poll() is None, self.log.read_text()
            records = _lines(self.folder / "metrics.jsonl")
            generations = self.generations()
            if len(generations) < generation or not records or records[-1]["step"] < step:
                return None
            return generations[-1]

        pids = self.wait(has_reached)["pids"]
        return {int(rank): pid for rank, pid in pids.items()}

    def end(self, status: int = 0, max_seconds: float = MAX_SECONDS) -> str:
        """Waits for the end of the launch. Returns its output."""
        try:
            assert self.process.wait(max_seconds) == status, self.log.read_text()
        except subprocess.TimeoutExpired:
            self.process.kill()
            pytest.fail(self.log.read_text())
        return self.log.read_text()


@pytest.fixture
def elastic(small_config: Path, tmp_path: Path) -> Iterator[Callable[..., Elastic]]:
    """`elastic(*options, run="name")` starts a launch. With `resume=True`, it resumes that run."""
    started: list[Elastic] = []

    def start(
        *options: object, run: str = "run", resume: bool = False, more: Sequence[object] = ()
    ) -> Elastic:
        folder = tmp_path / run
        words: list[object] = ["train", small_config, "--run.directory", folder]
        if resume:
            words = ["resume", folder]
        started.append(Elastic(folder, [*words, "--cpu-devices", 1, *more], list(options)))
        return started[-1]

    yield start
    for process in [launch.process for launch in started]:
        if process.poll() is None:
            process.send_signal(signal.SIGTERM)
            try:
                process.wait(20)
            except subprocess.TimeoutExpired:
                process.kill()


@pytest.fixture(scope="session")
def undisturbed(small_config: Path, tmp_path_factory: pytest.TempPathFactory) -> list[float]:
    """The losses of the same run without failures."""
    folder = tmp_path_factory.mktemp("undisturbed") / "run"
    words = ["train", small_config, "--run.directory", folder, "--cpu-devices", 1]
    run = Elastic(folder, words, ["--no-standby"])
    assert "1 generation, no step was lost" in run.end()
    return run.losses()


def _lines(path: Path) -> list[dict[str, Any]]:
    text = path.read_text() if path.exists() else ""
    return [json.loads(line) for line in text.splitlines(keepends=True) if line.endswith("\n")]
