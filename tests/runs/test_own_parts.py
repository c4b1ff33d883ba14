"""Runs with classes and functions from the user's own files can be resumed and evaluated."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from research import evaluate, resume, train
from research.errors import UserError
from research.experiment import Experiment
from research.run_folder.storage.folder import RunFolder
from research.runs.preparation.saved_experiment import save_experiment

CONFIG = """
from dataclasses import dataclass

from research.experiment import *
from own_widths import narrow


@dataclass(frozen=True)
class Pyramid:
    '''Fully connected layers, each half as wide as the one before.'''

    width: int = 16

    def build(self, specification, rngs):
        from own_layers.mlp import build

        return build(narrow(self.width), specification, rngs)


@dataclass(frozen=True)
class FewDigits(ImagesConfig):
    examples: int = 64

    def load(self):
        from dataclasses import replace

        data = super().load()
        return replace(data, train=[data.train[i] for i in range(self.examples)])


def slow(steps):
    import optax

    return optax.contrib.muon(optax.linear_schedule(0.01, 0.0, steps))


experiment = Experiment(
    model=Pyramid(width=8),
    data=FewDigits(name="digits", batch=8),
    optimizer=slow,
    run=RunConfig(
        steps=2, log_every=1, checkpoint_every=1, evaluate_batches=1, tensorboard=False
    ),
)
"""

FILES = {
    "own_config.py": CONFIG,
    "own_widths.py": "def narrow(width):\n    return (width, width // 2)\n",
    "own_layers/__init__.py": "",
    "own_layers/mlp.py": "from .types import MLPConfig\n\n\n"
    "def build(widths, specification, rngs):\n"
    "    return MLPConfig(widths=widths).build(specification, rngs)\n",
    "own_layers/types.py": "from research import MLPConfig\n",
    "own_unused.py": "",
}


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A folder with a config and the modules that it needs."""
    monkeypatch.setattr(sys, "path", [*sys.path])
    for name, text in FILES.items():
        path = tmp_path / "project" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    yield tmp_path / "project"
    for name in [name for name in sys.modules if name.startswith("own_")]:
        del sys.modules[name]


@pytest.fixture
def experiment(project: Path) -> Experiment:
    return Experiment.load(project / "own_config.py")


def with_run(experiment: Experiment, **changes: Any) -> Experiment:
    return replace(experiment, run=replace(experiment.run, **changes))


@pytest.mark.exhaustive
def test_a_run_keeps_the_source_of_its_parts(
    experiment: Experiment, project: Path, tmp_path: Path, capfd: Any
) -> None:
    """It continues with this copy after the files have changed, and after they are gone."""
    run = train(with_run(experiment, directory=str(tmp_path / "run")))
    content = json.loads((run / "config.json").read_text())
    assert content["model"] == {"type": "own_config:Pyramid", "width": 8}
    assert content["data"]["type"] == "own_config:FewDigits"
    assert content["optimizer"]["function"] == {"import": "own_config:slow"}
    copies = {str(path.relative_to(run / "source")) for path in (run / "source").rglob("*.py")}
    assert copies == {*FILES} - {"own_unused.py"}

    (project / "own_widths.py").write_text("raise SystemExit('the original was imported')\n")
    before = {name: module for name, module in sys.modules.items() if name.startswith("own_")}
    resume(run, lambda saved: with_run(saved, steps=3))
    assert f"{project / 'own_widths.py'} changed since this run began" in capfd.readouterr().out
    assert before.items() <= sys.modules.items()
    for path in project.rglob("*.py"):
        path.unlink()
    assert evaluate(run)["step"] == 3


@pytest.mark.parametrize("place", ["", "source", "source/own_config.py", "config.json"])
def test_source_that_others_can_change_needs_trust(
    experiment: Experiment, tmp_path: Path, place: str, mistake: Any
) -> None:
    run = RunFolder(tmp_path / "run")
    run.create()
    save_experiment(experiment, run)
    path = run.path / place
    path.chmod(path.stat().st_mode | 0o002)
    error = mistake("evaluate", run.path)
    assert error.startswith(f"{path} can be changed by other users, and this command would run")
    assert "add --trust" in error
    assert "data.json is missing" in mistake("evaluate", run.path, "--trust")


def test_a_run_without_own_parts_needs_no_trust(tmp_path: Path, mistake: Any) -> None:
    run = RunFolder(tmp_path / "run")
    run.create()
    save_experiment(Experiment(), run)
    run.path.chmod(0o777)
    assert not run.source.exists()
    assert "data.json is missing" in mistake("evaluate", run.path)


@pytest.mark.parametrize(
    ("field", "part", "sentence"),
    [
        ("model", "Pyramid", "is the class Pyramid: write Pyramid() to create a record"),
        ("model", "FewDigits()", "is a FewDigits, which has no method `build(specification, "),
        ("data", "Pyramid()", "is a Pyramid, which has no field `batch`: add one"),
        ("model", "Plain()", "is a Plain, which is no dataclass: write @dataclass(frozen=True)"),
        ("algorithm", "Pyramid()", "is Pyramid(width=16), but must be an Algorithm"),
    ],
)
def test_a_wrong_part_is_an_error(project: Path, field: str, part: str, sentence: str) -> None:
    config = project / "own_config.py"
    plain = "class Plain:\n    def build(self, specification, rngs): ...\n"
    config.write_text(f"{CONFIG}\n{plain}\nexperiment = Experiment({field}={part})\n")
    with pytest.raises(UserError) as error:
        Experiment.load(config)
    assert f"experiment.{field} {sentence}" in str(error.value)


SESSION = """
from dataclasses import dataclass, replace
from research import *

@dataclass(frozen=True)
class Cell:
    def build(self, specification, rngs):
        return LinearConfig().build(specification, rngs)

run = train(
    Experiment(
        model=Cell(), data=ImagesConfig("digits"), run=RunConfig(steps=1, tensorboard=False)
    )
)
resume(run, lambda saved: replace(saved, run=replace(saved.run, steps=2)))
assert load(run).model.step == evaluate(run)["step"] == 2
"""


@pytest.mark.exhaustive
def test_a_class_of_a_notebook_works_in_its_session(tmp_path: Path, mistake: Any) -> None:
    done = subprocess.run(
        [sys.executable, "-c", SESSION],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(Path(__file__).parents[2])},
        capture_output=True,
        text=True,
        check=False,
    )
    assert not done.returncode, done.stderr
    assert "`Cell` is defined in a notebook, so this run can only be resumed" in done.stdout
    (run,) = tmp_path.glob("runs/run-*")
    assert "notebook" in mistake("evaluate", run)


def test_a_lambda_cannot_be_found_again(
    experiment: Experiment, tmp_path: Path, mistake: Any, capfd: Any
) -> None:
    run = RunFolder(tmp_path / "run")
    run.create()
    save_experiment(replace(experiment, loss=lambda outputs, batch: (0, 1, {})), run)
    assert "define it at the top level of a file" in capfd.readouterr().out
    assert "as a lambda, where it cannot be found again" in mistake("evaluate", run.path)
