"""A crash or a signal in an evaluation loses neither the steps before it nor their record."""

import os
import signal
import threading
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest

import research
from research.algorithms.training import Training
from research.errors import Preempted
from research.hosts.group.stopping import StopRequest
from research.run_folder.storage.folder import complete_steps
from research.run_folder.storage.outcomes import Outcome
from research.runs.train import resume
from tests.releases.stored import unpack, use_one_device, with_run


@pytest.mark.exhaustive
@pytest.mark.parametrize("step", [4, 5], ids=["middle", "last"])
def test_a_resume_repeats_only_the_evaluation(step, tmp_path, monkeypatch, metrics, capsys):
    use_one_device(monkeypatch)
    expected, run = unpack("3891d6e", tmp_path)["csv"]["losses"], tmp_path / "runs/csv"

    def crash(*_):
        assert complete_steps(run / "checkpoints") == [2, step]  # so SIGKILL would lose nothing
        raise MemoryError

    with monkeypatch.context() as patch, pytest.raises(MemoryError):
        patch.setattr(Training, "evaluate", crash)
        resume(run, with_run(steps=5, evaluate_every=step, checkpoint_every=step))
    resume(run)
    assert f"restored step {step}" in capsys.readouterr().out
    records = metrics(run)
    assert [record["loss"] for record in records] == pytest.approx(expected, rel=1e-4)  # rounding
    assert {record["step"] for record in records if "validation_loss" in record} == {2, step, 5}
    assert not (run / "unlogged.json").exists()


X = np.arange(64, dtype=np.float32)[:, None] / 64
Y = np.arange(64) % 2
SMALL = research.Experiment(
    model=research.LinearConfig(),
    data=research.ArraysConfig(train=(X, Y), validation=(X + 1, Y), batch=4),
    optimizer=research.SGD(learning_rate=0.1, schedule="constant"),
    run=research.RunConfig(steps=4, log_every=1, evaluate_every=2, tensorboard=False),
    mesh=research.MeshConfig(data=1),
)


@pytest.fixture
def countdown(monkeypatch):
    """Sends SIGTERM when evaluations have read `countdown.batches` batches, and counts on."""
    left = SimpleNamespace(batches=0)

    def counted(*arguments, read=Training.evaluation_batches):
        for batch in read(*arguments):
            left.batches -= 1
            if left.batches == 0:
                signal.raise_signal(signal.SIGTERM)
            yield batch

    monkeypatch.setattr(Training, "evaluation_batches", counted)
    return left


@pytest.mark.exhaustive
def test_a_signal_ends_an_evaluation_and_a_resume_repeats_it(countdown, tmp_path):
    """An evaluation has 16 batches. Signals end the first one, its repetition, and the last one."""
    run = tmp_path / "run"
    for batches, step in [(3, 2), (3, 2), (16 + 3, 4)]:
        countdown.batches = batches
        with pytest.raises(Preempted, match=f"SIGTERM stopped this run at step {step} of 4"):
            research.train(SMALL, directory=run, if_exists="resume")
        assert countdown.batches == 0
        assert complete_steps(run / "checkpoints")[-1] == step
        assert Outcome.read(run) == Outcome("stopped", step, 4)
    found = research.train(SMALL, directory=run, if_exists="resume").metrics
    expected = research.train(SMALL, directory=tmp_path / "undisturbed").metrics
    for name in ("step", "loss", "validation_loss"):
        np.testing.assert_array_equal(found[name], expected[name])


def test_a_run_that_ends_with_its_stream_finishes_after_a_signal(countdown, tmp_path):
    data = replace(SMALL.data, train=lambda: zip(X[:8], Y[:8], strict=True))
    countdown.batches = 3
    with pytest.raises(Preempted, match="stopped this run at step 2"):
        research.train(SMALL, directory=tmp_path, data=data)
    assert resume(tmp_path, data=data).metrics["step"].tolist() == [1, 2]
    assert Outcome.read(tmp_path) == Outcome("finished", 2, 4)


def sample(model, context):
    for batch in range(3):
        context.stop_point()
        print(f"sampling batch {batch}")
        if os.environ.pop("SIGNAL_WHILE_SAMPLING", None):
            signal.raise_signal(signal.SIGTERM)
    return {"batches": 3}


@pytest.mark.exhaustive
def test_a_signal_ends_a_function_at_its_stop_point(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("SIGNAL_WHILE_SAMPLING", "1")
    with pytest.raises(Preempted, match="stopped this run at step 2"):
        research.train(SMALL, directory=tmp_path, on_evaluation=sample)
    assert capsys.readouterr().out.count("sampling batch") == 1
    assert resume(tmp_path, data=SMALL.data).metrics["validation_batches"][1] == 3


@pytest.mark.exhaustive
def test_a_signal_ends_the_reading_up_to_the_position_of_a_stream(tmp_path):
    requests, read = [], []

    def examples():
        is_replay = requests and threading.current_thread() is not threading.main_thread()
        for index, example in enumerate(zip(X, Y, strict=True)):
            if is_replay:
                read.append(index)
                requests[0].ask("SIGTERM")
            yield example

    def enter(stop, enter=StopRequest.__enter__):
        requests.append(stop)
        return enter(stop)

    experiment = SMALL.replace(data=replace(SMALL.data, train=examples))
    run = research.train(experiment, directory=tmp_path / "run")
    with pytest.MonkeyPatch.context() as patch, pytest.raises(Preempted, match="at step 4 of 6"):
        patch.setattr(StopRequest, "__enter__", enter)
        resume(run, data=experiment.data, steps=6)
    assert read == [0]
    requests.clear()
    expected = research.train(experiment, directory=tmp_path / "undisturbed", steps=6).metrics
    np.testing.assert_array_equal(
        resume(run, data=experiment.data).metrics["loss"], expected["loss"]
    )
