"""A command executes the code of a run only if this user has written or approved it."""

import json
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

import research
from research.base.cache import cache_folder
from research.base.private_folders import Trust
from research.errors import UserError
from research.experiment import Experiment
from research.run_folder.storage.folder import RunFolder
from research.runs.opening import stored
from research.runs.preparation.saved_experiment import save_experiment, saved_experiment

CONFIG = """
import os
from dataclasses import dataclass
from flax import nnx
import research

@dataclass(frozen=True)
class Sent:
    width: int = 1

    def build(self, specification, rngs):
        os.environ["BUILT_IN"] = os.environ["HOME"]
        return nnx.Sequential(lambda x: x.reshape(len(x), -1), nnx.Linear(64, 10, rngs=rngs))

experiment = research.Experiment(Sent(), research.ImagesConfig(name="digits"))
"""

Login = Callable[[str], None]


@pytest.fixture
def login(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Login:
    monkeypatch.setenv("RESEARCH_CACHE", str(cache_folder()))
    monkeypatch.setenv("BUILT_IN", "")
    return lambda name: monkeypatch.setenv("HOME", str(tmp_path / name))


@pytest.fixture
def experiment(tmp_path: Path, login: Login) -> Experiment:
    login("author")
    (tmp_path / "sent.py").write_text(CONFIG)
    return Experiment.load(tmp_path / "sent.py")


@pytest.fixture
def run(experiment: Experiment, tmp_path: Path) -> Path:
    (folder := RunFolder(tmp_path / "run")).create()
    save_experiment(experiment, folder)
    return folder.path


def opens(run: Path) -> bool:
    try:
        with stored(run) as folder:
            saved_experiment(folder)
    except UserError as error:
        assert "add --trust" in str(error)
        return False
    return True


def unpacked(run: Path, to: Path) -> Path:
    shutil.unpack_archive(shutil.make_archive(f"{to}-sent", "zip", run), to)
    return to


def edit_config(run: Path, /, **parts: object) -> None:
    config = json.loads((run / "config.json").read_text())
    (run / "config.json").write_text(json.dumps(config | parts))


def test_ones_own_run_does_not_ask(run: Path, login: Login, tmp_path: Path) -> None:
    assert opens(unpacked(run, tmp_path / "copy"))
    login("a new container")
    assert opens(run.rename(tmp_path / "renamed"))


def test_a_received_run_asks_once(run, login, tmp_path, monkeypatch) -> None:
    login("reader")
    received = unpacked(run, tmp_path / "received")
    assert not opens(received)
    (received / ".address").write_text("s3://bucket/run")  # as in a working folder
    (received / ".writer").write_text("name")
    with pytest.raises(UserError, match="add --trust"):
        saved_experiment(RunFolder(received))
    (received / ".address").unlink()
    with monkeypatch.context() as command:
        command.setattr(Trust, "is_given", True)
        assert opens(received)
    assert opens(received)


@pytest.mark.parametrize("change", ["file", "argument", "function", "tasks", "config"])
def test_a_run_that_comes_back_changed_asks(run: Path, tmp_path: Path, change: str) -> None:
    back = unpacked(run, tmp_path / "back")
    config = json.loads((back / "config.json").read_text())
    if change == "file":
        (back / "source" / "sent.py").write_text(CONFIG + "\nprint()\n")
    elif change == "argument":
        edit_config(back, model=config["model"] | {"width": 2})
    elif change == "function":
        edit_config(back, loss={"type": "os:getcwd"})
    elif change == "tasks":
        edit_config(back, run=config["run"] | {"task_folder": str(back)})
    else:
        (back / "source" / "config_file.json").write_text('{"path": "other.py"}')
    assert not opens(back)
    assert not opens(unpacked(back, run))  # over the original


def test_weights_need_no_code(experiment, login, tmp_path, monkeypatch) -> None:
    run = research.train(experiment, steps=1, directory=str(tmp_path / "run"), tensorboard=False)
    branch = research.branch(run, steps=2, directory=str(tmp_path / "branch"))
    login("reader")
    assert opens(branch.path)
    received = unpacked(run.path, tmp_path / "received")
    with pytest.raises(UserError, match="add --trust"):
        research.evaluate(received)
    start = experiment.replace(initialize_from=str(received), steps=0)
    weights = research.prepare(start).given_weights()
    assert sorted(weights.shapes.values()) == [(10,), (64, 10)]
