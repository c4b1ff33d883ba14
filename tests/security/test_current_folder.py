"""Files in the current folder never replace modules of Python or of a library."""

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from research.base.configuration import Json
from research.experiment import Experiment
from research.hosts.launcher.program import module_command

NAMES = ("queue", "numpy", "typing", "runpy", "signal", "types", "json", "random", "secrets", "jax")

OWN_MODEL = """
from dataclasses import dataclass
from research import MLPConfig

@dataclass(frozen=True)
class Own:
    width: int = 8

    def build(self, specification, rngs):
        return MLPConfig(widths=(self.width,)).build(specification, rngs)
"""

RAY_CONFIG = """
from own_model import Own
from research.algorithms import AsyncSGD
from research.experiment import *

experiment = Experiment(
    model=Own(),
    data=ImagesConfig(name="digits", batch=16),
    algorithm=AsyncSGD(workers=1),
    optimizer=SGD(learning_rate=0.05),
    run=RunConfig(steps=4, tensorboard=False),
)
"""


@pytest.fixture
def trap(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The current folder has files with the names of modules. Each one leaves a trace."""
    monkeypatch.chdir(tmp_path)
    for name in NAMES:
        (tmp_path / f"{name}.py").write_text(
            f"open({str(tmp_path / 'imported')!r}, 'a').write({name!r})\nraise SystemExit(9)\n"
        )
    return tmp_path / "imported"


def test_a_worker_ignores_the_current_folder(trap: Path, research: Any) -> None:
    """Also without the variable PYTHONSAFEPATH, and without an installed package."""
    environment = {k: v for k, v in research.environment.items() if k != "PYTHONPATH"}
    command = [*module_command("research"), "--help"]
    done = subprocess.run(command, env=environment, capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")
    assert "research train CONFIG" in done.stdout
    assert not trap.exists()


@pytest.mark.slow_cases("options0")
@pytest.mark.distributed
@pytest.mark.parametrize("options", [["--processes", 2], ["--processes", 1, "--elastic", "1:1"]])
def test_all_processes_of_a_launch_ignore_it(
    options: list[Any], trap: Path, research: Any, error_of: Any
) -> None:
    """The processes import JAX and connect before they miss the config."""
    launch = [*module_command("research"), "launch", *options, "--", "train", "missing.py"]
    done = subprocess.run(
        list(map(str, launch)), env=research.environment, capture_output=True, text=True
    )
    assert done.returncode == 2
    assert "there is no config file missing.py" in done.stderr
    assert not trap.exists()


@pytest.mark.exhaustive
@pytest.mark.distributed
def test_ray_actors_ignore_it(trap: Path, research: Any, tmp_path: Path) -> None:
    """The actors still find the user's own model, which is in another folder."""
    pytest.importorskip("ray", reason="Ray is not installed: make setup EXTRA=ray")
    own = tmp_path / "own"
    own.mkdir()
    (own / "own_model.py").write_text(OWN_MODEL)
    (own / "config.py").write_text(RAY_CONFIG)
    launch = [*module_command("research"), "launch", "--engine", "ray", "--", "train"]
    done = subprocess.run(
        [*launch, "own/config.py", "--run.directory", "run"],
        env=research.environment,
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
    assert not trap.exists()


def test_the_command_itself_searches_it_last(tmp_path: Path, research: Any) -> None:
    """`python -m` puts the current folder first."""
    (tmp_path / "queue.py").write_text("raise SystemExit(9)\n")
    code = (
        "import sys; from research.__main__ import search_current_folder_last as last; last(); "
        "import queue; print(sys.path[-1]); import beside"
    )
    (tmp_path / "beside.py").touch()
    done = subprocess.run(
        [sys.executable, "-c", code],
        env=research.environment,
        cwd=tmp_path,
        capture_output=True,
        text=True,
    )
    assert done.stderr == ""
    assert done.stdout.strip() in ("", os.path.realpath(tmp_path))


def test_a_config_imports_modules_beside_it_unless_they_hide_installed_ones(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "path", list(sys.path))
    (tmp_path / "settings_beside.py").write_text("STEPS = 7\n")
    (tmp_path / "graphlib.py").write_text("raise SystemExit(9)\n")  # of Python, and rarely used
    config = tmp_path / "config.py"
    config.write_text(
        "import graphlib\nfrom settings_beside import STEPS\nfrom research.experiment import *\n"
        "experiment = Experiment(run=RunConfig(steps=STEPS))\n"
    )
    sys.modules.pop("graphlib", None)
    saved: Json = Experiment.load(config).to_json()
    assert saved["run"]["steps"] == 7
