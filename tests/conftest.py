"""Shared fixtures. This process has 8 virtual devices, and fixtures start the `research` command.

Tests run on the CPU by default. With `JAX_PLATFORMS=cuda,cpu`, tests that select no device run on
the GPU, and tests on several virtual devices still run on the CPU.
"""

import gc
import itertools
import json
import os
import random
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

os.environ.setdefault("JAX_PLATFORMS", "cpu")
# The TPU plugin and the clients of object stores would ask a cloud's metadata service.
os.environ.setdefault("TPU_SKIP_MDS_QUERY", "1")
os.environ.setdefault("AWS_EC2_METADATA_DISABLED", "true")
os.environ.setdefault("NO_GCE_CHECK", "true")
# Without a driver, JAX's check of CUDA crashes in the CUPTI that PyTorch has installed.
os.environ.setdefault("JAX_SKIP_CUDA_CONSTRAINTS_CHECK", "1")
# Tests stop processes and cut connections, and then wait until the others notice it.
os.environ.setdefault("RESEARCH_HEARTBEAT_SECONDS", "10")
# Half of a test is compilation. With these settings it takes a sixth of the time, here and in the
# commands that tests start. The programs are slower, and the partitioner works as usual.
os.environ.setdefault("JAX_DISABLE_MOST_OPTIMIZATIONS", "1")
os.environ.setdefault("JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS", "0")
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    # In the background of a script, processes ignore Ctrl-C. The commands that tests start would
    # inherit this, but some tests interrupt them.
    signal.signal(signal.SIGINT, signal.default_int_handler)
if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
    signal.signal(signal.SIGHUP, lambda *_: None)  # under `nohup`, runs would ignore it too

import hypothesis
import jax
from hypothesis.internal.conjecture import providers

from research.__main__ import collect_garbage_rarely
from research.base.cache import cache_folder
from research.base.paths import PACKAGE
from research.hosts.group.log import forget_printed
from research.hosts.system.cpu import create_virtual_devices
from research.models.wrapping import concrete_values
from research.parallel.spmd.compilation import optimizations
from research.parallel.weight_rules import hooks
from research.runs.storage.metric_names import metric

ROOT = Path(__file__).parents[1]
TESTS = ROOT / "tests"

# Failing asserts in helpers show values, too. Besides, a run copies all modules of its model's
# package that Python itself has loaded, and checks them at each load. Those would be all helpers.
pytest.register_assert_rewrite(*(f"tests.{path.stem}" for path in TESTS.glob("*")))

# Each trace of a model searches the user's modules and their caches. In a checkout, our package and
# hundreds of tests would count among them.
USUAL_INSTALLED = hooks.INSTALLED
hooks.INSTALLED = concrete_values.INSTALLED = (*USUAL_INSTALLED, str(PACKAGE), str(TESTS))

collect_garbage_rarely()
create_virtual_devices(8)
# Tests compile hundreds of small programs. They are cached for the next run of the tests, and for
# the commands that tests start.
jax.config.update("jax_compilation_cache_dir", str(cache_folder() / "xla"))
jax.config.update("jax_persistent_cache_min_entry_size_bytes", -1)


def pytest_configure(config: pytest.Config) -> None:
    """Gives Hypothesis fixed seeds, except in `make test-all`, which searches for new examples."""
    is_fixed = bool(config.getoption("-m"))
    if is_fixed:  # it would also draw the constants of modules that earlier tests have imported
        providers._get_local_constants = providers.Constants
    # Examples have no time limit, because other programs can slow down the machine.
    hypothesis.settings.register_profile(
        "ours",
        deadline=None,
        suppress_health_check=[hypothesis.HealthCheck.too_slow],
        derandomize=is_fixed,
    )
    hypothesis.settings.load_profile("ours")


def pytest_collection_finish() -> None:
    """Spares each later search for garbage the objects of all imported libraries and tests."""
    gc.freeze()


MODULES_BETWEEN_FULL_SEARCHES = 100
_started_modules = itertools.count(1)


@pytest.fixture(scope="module", autouse=True)
def _frozen_survivors() -> None:
    """Spares each search for garbage the objects that earlier modules have left in JAX's caches.

    After an hour of tests, they make one search take seconds, and a test can cause many.
    """
    if next(_started_modules) % MODULES_BETWEEN_FULL_SEARCHES == 0:
        gc.unfreeze()  # cycles that have become garbage may hold compiled programs
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True)
def _unprinted_warnings() -> None:
    """Lets a test see the lines that appear only once, whichever tests have run before it."""
    forget_printed()


CONFIG = """
from research.experiment import *

experiment = Experiment(
    model=TransformerConfig(layers=2, width=32, heads=4),
    data=TextConfig(source={text!r}, tokenizer="character", context=16, batch=8),
    optimizer=AdamW(learning_rate=1e-3, schedule="constant"),
    run=RunConfig(
        steps=12, log_every=1, checkpoint_every=3, evaluate_batches=2, sample_tokens=0,
        tensorboard=False
    ),
)
"""


@pytest.fixture
def config(tmp_path: Path) -> Path:
    """The config of a language model with 30,000 parameters, trained on this project's license."""
    path = tmp_path / "tiny.py"
    path.write_text(CONFIG.format(text=str(ROOT / "LICENSE")))
    return path


@pytest.fixture
def fixed_secrets(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """Gives the private runs of a test the same secret keys each time, without making them
    simulations. Returns what stands in for the module `secrets`."""
    draw = random.Random(0).randbytes
    secrets = SimpleNamespace(token_bytes=draw, token_hex=lambda count: draw(count).hex())
    monkeypatch.setattr("research.privacy.keys.secrets", secrets)
    return secrets


class Research:
    """Runs the `research` command in a new process, as a user does."""

    def __init__(self) -> None:
        self.environment = os.environ | {"PYTHONPATH": str(ROOT), "COLUMNS": "200"}
        # Otherwise, every command would compile a thousand Python modules.
        self.environment.pop("PYTHONDONTWRITEBYTECODE", None)
        if "PYTHONDONTWRITEBYTECODE" in os.environ:
            self.environment.setdefault("PYTHONPYCACHEPREFIX", str(cache_folder() / "bytecode"))
        self.started: list[subprocess.Popen[str]] = []

    def start(self, *words: object, prefix: tuple[str, ...] = (), **environment: str) -> Any:
        """Starts the command. `prefix` is a program that starts Python, such as `strace`. Keywords
        are environment variables."""
        process = subprocess.Popen(
            [*prefix, sys.executable, "-m", "research", *map(str, words)],
            env=self.environment | environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        self.started.append(process)
        return process

    def __call__(
        self, *words: object, status: int = 0, prefix: tuple[str, ...] = (), **environment: str
    ) -> subprocess.CompletedProcess[str]:
        """Runs the command, and checks its exit status."""
        return self.end(self.start(*words, prefix=prefix, **environment), status)

    def end(self, process: Any, status: int = 0) -> subprocess.CompletedProcess[str]:
        """Waits for a started command, and checks its exit status."""
        output, errors = process.communicate(timeout=300)
        assert process.returncode == status, f"status {process.returncode}\n{output}\n{errors}"
        return subprocess.CompletedProcess(process.args, status, output, errors)


@pytest.fixture
def research() -> Iterator[Research]:
    """The command. Its processes are killed at the end of the test."""
    command = Research()
    yield command
    for process in command.started:
        if process.poll() is None:
            process.send_signal(signal.SIGKILL)
        process.communicate()


@pytest.fixture
def until() -> Callable[..., Any]:
    """Waits for a condition: `until(lambda: ..., process)`. Fails if the process ends first."""

    def wait(condition: Callable[[], Any], process: Any = None, seconds: float = 120) -> Any:
        deadline = time.monotonic() + seconds
        while not (value := condition()):
            if process is not None and process.poll() is not None:
                pytest.fail(f"ended with {process.returncode}: {process.communicate()}")
            assert time.monotonic() < deadline, f"waited {seconds} s"
            time.sleep(0.002)
        return value

    return wait


def read_metrics(folder: Path) -> list[dict[str, Any]]:
    """Returns the logged records of a run, without a line that is still being written.

    Fails if the documentation lacks a metric.
    """
    path = folder / "metrics.jsonl"
    lines = path.read_text().splitlines(keepends=True) if path.exists() else []
    records = [json.loads(line) for line in lines if line.endswith("\n")]
    undocumented = {name for record in records for name in record if metric(name) is None}
    assert not undocumented, "describe it in research/runs/storage/metric_names.py"
    return records


@pytest.fixture
def metrics() -> Callable[[Path], list[dict[str, Any]]]:
    return read_metrics


@pytest.fixture
def resumed(tmp_path: Path, research: "Research", until: Any) -> Callable[..., tuple[Path, Path]]:
    """`resumed(config, *words)` returns the folders of two equal runs.

    The first was killed after some steps and resumed on 4 devices. The second was not interrupted.
    """

    def run(config: Path, *words: Any) -> tuple[Path, Path]:
        uninterrupted, folder = tmp_path / "whole", tmp_path / "run"
        research("train", config, *words, "--run.directory", uninterrupted)
        process = research.start("train", config, *words, "--run.directory", folder)
        until(lambda: read_metrics(folder)[3:], process)
        process.kill()
        process.wait()
        research("resume", folder, "--cpu-devices", 4)
        return folder, uninterrupted

    return run


@pytest.fixture(scope="module")
def optimized() -> Iterator[None]:
    """Compiles as for users: for tests that compare the bits of two different programs."""
    with optimizations(True):
        yield


@pytest.fixture
def losses() -> Callable[[Path], dict[int, float]]:
    """Returns the losses of a run by step. Checks that every step is logged once, in order."""

    def read(folder: Path) -> dict[int, float]:
        records = read_metrics(folder)
        steps = [record["step"] for record in records]
        assert steps == list(range(1, len(steps) + 1))
        return {record["step"]: record["loss"] for record in records}

    return read


@pytest.fixture
def mistake(research: Research, capfd: pytest.CaptureFixture[str]) -> Callable[..., str]:
    """Runs the command on 8 devices, and returns its error, which must be a single line.

    `mistake("train", config, "--run.steps", "x", status=2)` also checks the exit status. The
    command runs in this process if it has 8 devices, which is faster.
    """
    from research.tools.cli.main import main

    def run(*words: object, status: int = 2) -> str:
        if len(jax.devices()) != 8:
            return one_error(research(*words, "--cpu-devices", 8, status=status).stderr)
        capfd.readouterr()
        with pytest.raises(SystemExit) as end:
            main([str(word) for word in words])
        assert end.value.code == status
        return one_error(capfd.readouterr().err)

    return run


@pytest.fixture
def error_of() -> Callable[[Any], str]:
    """Returns the one-line error of a finished command."""
    return lambda done: one_error(done.stderr)


def one_error(errors: str) -> str:
    """Returns the single line in stderr, without its `error: `."""
    assert "Traceback" not in errors
    # XLA logs notices about the machine.
    notice = r"[WIE]\d{4} |WARNING: All log"
    lines = [line for line in errors.splitlines() if not re.match(notice, line)]
    assert len(lines) == 1 and lines[0].startswith("error: "), errors
    return lines[0].removeprefix("error: ")
