"""Ctrl-C ends a command at any moment with status 130, without a traceback."""

import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest

from research.deployment.elastic.agent import Agent
from research.deployment.elastic.options import Options
from research.deployment.elastic.supervisor import launch_elastic
from tests.security.launched import children, is_running

INTERRUPT = """
import os, signal, sys

class Interrupt:
    def find_spec(self, name, path=None, target=None):
        if name == {module!r}:
            os.kill(os.getpid(), signal.SIGINT)

from research.__main__ import main
sys.meta_path.insert(0, Interrupt())  # before the package's own finder
sys.argv = ["research", "train", "missing.py"]
sys.exit(main())
"""


@pytest.mark.parametrize(
    "module", ["research.tools.cli.main", "numpy", "jax._src.interpreters.mlir"]
)
def test_while_modules_are_imported(module: str, research: Any) -> None:
    """Some libraries catch every exception of an import, and continue without the module."""
    done = subprocess.run(
        [sys.executable, "-c", INTERRUPT.format(module=module)],
        env=research.environment,
        capture_output=True,
        text=True,
    )
    assert (done.returncode, done.stderr) == (130, "error: interrupted\n")


@pytest.mark.ci_cases("0-elastic")
@pytest.mark.flaky(reruns=1)
@pytest.mark.distributed
@pytest.mark.parametrize("options", [[], ["--elastic", "1:2"]], ids=["plain", "elastic"])
@pytest.mark.parametrize("signals", [0, 1, 2])
def test_a_launch_ends_with_all_its_processes(
    options: list[str],
    signals: int,
    research: Any,
    config: Path,
    tmp_path: Path,
    until: Any,
    metrics: Any,
) -> None:
    """Ctrl-C while the processes start, once during training, and twice."""
    folder = tmp_path / "run"
    words = ["train", config, "--run.directory", folder, "--run.steps", 100_000]
    launch = research.start("launch", "--processes", 2, *options, "--", *words, "--cpu-devices", 1)
    until(lambda: metrics(folder)[5:] if signals else len(children(launch.pid)) >= 2, launch)
    started = children(launch.pid)
    for _ in range(signals or 1):
        launch.send_signal(signal.SIGINT)
        time.sleep(0.05)  # the system merges two equal pending signals
    done = research.end(launch, 130)
    assert not any(map(is_running, started))
    assert "Traceback" not in done.stderr
    if signals == 0:
        [line] = done.stderr.splitlines()
        assert "stopped" in line
    if signals == 1:
        assert f"SIGINT: saved at step {len(metrics(folder))} of 100000" in done.stdout


def test_a_signal_just_before_the_connection_is_not_lost(monkeypatch, capfd, config):
    on_connected = Agent._on_connected

    def after_a_signal(agent, channel):
        agent._on_signal(signal.SIGINT)
        on_connected(agent, channel)

    monkeypatch.setattr(Agent, "_on_connected", after_a_signal)
    options = Options(["train", str(config)], 1, 1, 1, give_up_seconds=10)
    never_ready = [sys.executable, "-c", "import time; time.sleep(600)"]
    assert launch_elastic(options, program=never_ready) == 130
    assert "elastic: stopped by SIGINT before the run could be saved" in capfd.readouterr().err
