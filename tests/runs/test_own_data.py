"""Runs on a user's own data can be resumed and evaluated, also if the data were only in memory."""

import gc
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any
from weakref import WeakValueDictionary

import grain
import numpy as np
import pytest

from research import ArraysConfig, Experiment, MLPConfig, RunConfig, evaluate, resume, train
from research.data import arrays
from research.errors import UserError

X = np.random.default_rng(0).normal(size=(80, 3))
Y = (X[:, 0] > 0).astype(np.int64)


def experiment(folder: Path, data: Any) -> Experiment:
    run = RunConfig(
        steps=2, log_every=1, checkpoint_every=1, tensorboard=False, directory=str(folder)
    )
    return Experiment(model=MLPConfig(widths=(4,)), data=data, run=run)


def longer(experiment: Experiment) -> Experiment:
    return replace(experiment, run=replace(experiment.run, steps=3))


@pytest.mark.exhaustive
def test_a_run_finds_its_arrays_in_its_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The folder may have moved since, and the process is another one."""
    train(experiment(tmp_path / "first", ArraysConfig(train=(X, Y), batch=8)))
    monkeypatch.setattr(arrays, "_in_this_process", WeakValueDictionary())
    folder = Path(shutil.move(tmp_path / "first", tmp_path / "moved"))
    resume(folder, longer)
    metrics = evaluate(folder)
    assert metrics["step"] == 3 and metrics["examples"] == 8


@pytest.mark.exhaustive
def test_a_run_asks_for_data_that_its_folder_does_not_keep(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    examples = grain.MapDataset.range(80).map(lambda i: (X[i], Y[i]))
    same = ArraysConfig(train=examples, batch=8)
    train(experiment(tmp_path, same))
    assert "does not keep the data in `train`" in capsys.readouterr().out
    monkeypatch.setattr(arrays, "_in_this_process", WeakValueDictionary())
    with pytest.raises(UserError, match=r"research.resume\(folder, data=...\)"):
        resume(tmp_path, longer)
    with pytest.raises(UserError, match="changed since"):
        resume(tmp_path, longer, data=ArraysConfig(train=examples[1:], batch=8))
    resume(tmp_path, longer, data=same)
    assert evaluate(tmp_path, data=same)["step"] == 3


def test_a_private_run_finds_its_arrays_after_an_equal_config_is_gone():
    data = ArraysConfig(train=(X + 7, Y))
    ArraysConfig(train=(X + 7, Y))
    gc.collect()
    arrays.hold_arrays(data)
    inputs, _ = arrays.InMemory.from_json(data.train.to_json()).value
    np.testing.assert_array_equal(inputs, X + 7)
