"""The server treats its folder like any run. It runs in this process, to save the start of Ray."""

import shutil
import signal

import pytest

from research import SGD, ArraysConfig, train
from research.algorithms.training import Training
from research.deployment.actors import run as launcher
from research.deployment.actors.ray_engine import Options
from research.errors import Preempted, RunError, UserError
from research.run_folder.storage.folder import RunFolder, complete_steps
from tests.runs.test_history import X, Y, experiment_in, files_of


class InThisProcess:
    lost, excluded = 0, ()

    def __init__(self, options, workers, make_server, make_worker, show):
        self.make_server, self.worker = make_server, make_worker(0)()
        self.server = make_server()

    def ask(self, name, *arguments):
        if name == "push" and self.make_server and self.server.tick(300)["step"] == 7:
            self.server.stop()  # the server is replaced once
            self.server, self.make_server = self.make_server(), None
        return getattr(self.server, name)(*arguments)

    def run(self, display, must_stop):
        if not self.server.tick(300)["ended"]:
            self.worker.work(self.ask)
        return self.server.tick(300)

    def close(self): ...


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    """The validation labels are inverted, so the first evaluation is the best one."""
    return train(
        experiment_in(tmp_path_factory.mktemp("server") / "run", evaluate_every=2),
        data=ArraysConfig(train=(X, Y), validation=(X, 1 - Y), batch=32),
        optimizer=SGD(learning_rate=0.5, schedule="constant"),
        algorithm="async-sgd",
        workers=1,
    )


@pytest.fixture
def folder(trained, tmp_path, monkeypatch):
    monkeypatch.setattr(launcher, "Engine", InThisProcess)
    monkeypatch.setattr(launcher, "import_ray", lambda: None)
    return RunFolder(shutil.copytree(trained, tmp_path / "run"))


def resume(folder, **settings):
    launcher.resume(folder.path, lambda saved: saved.replace(steps=10, **settings), Options(), None)


@pytest.mark.slow_cases("False")
@pytest.mark.parametrize("has_begun", [False, True])
def test_the_server_leaves_a_folder_that_has_taken_its_path(has_begun, folder, monkeypatch):
    run, before = InThisProcess.run, {}

    def replace_folder(engine, *arguments):
        if has_begun:
            engine.server.tick(300)
        shutil.copytree(folder.path.rename(folder.path.with_name("old")), folder.path)
        before.update(files_of(folder.path))
        return run(engine, *arguments)

    monkeypatch.setattr(InThisProcess, "run", replace_folder)
    with pytest.raises(RunError, match="no longer the folder that this run has locked"):
        resume(folder)
    assert files_of(folder.path) == before


@pytest.mark.exhaustive
def test_a_resume_keeps_the_best_step_saves_by_time_and_stores_its_changes_once(folder):
    resume(folder, checkpoint_minutes=1e-9)
    assert complete_steps(folder.checkpoints) == [2, 4, 9, 10]  # 4 was its first end
    assert folder.read("config")["run"]["steps"] == 10
    assert [(e["before"], e["config"]["run"]["steps"]) for e in folder.earlier_configs()] == [
        (5, 4)
    ]


@pytest.mark.parametrize("settings", [{"widths": (9,)}, {"keep_best": "unknown"}])
def test_a_refused_change_is_not_stored(folder, settings):
    before = {file.name: file.read_text() for file in folder.path.glob("*.json")}
    with pytest.raises(UserError, match="another model|low or high"):
        resume(folder, **settings)
    assert {file.name: file.read_text() for file in folder.path.glob("*.json")} == before


@pytest.mark.exhaustive
def test_a_signal_to_the_launcher_ends_an_evaluation_of_the_server(folder, monkeypatch, metrics):
    """Signals end an evaluation and its repetition, in the middle of the run and at its end."""

    def evaluate(training, state, *arguments, evaluate=Training.evaluate):
        if state.step == step:
            signal.raise_signal(signal.SIGTERM)
        return evaluate(training, state, *arguments)

    def evaluated():
        return [record["step"] for record in metrics(folder.path) if "validation_loss" in record]

    with monkeypatch.context() as patch:
        patch.setattr(Training, "evaluate", evaluate)
        for step in (6, 6, 10, 10):
            with pytest.raises(Preempted, match=f"stopped at step {step} of 10"):
                resume(folder)
            assert complete_steps(folder.checkpoints)[-1] == step
            assert evaluated()[-1] == step - 2
    resume(folder)
    assert evaluated() == [2, 4, 6, 8, 10]
