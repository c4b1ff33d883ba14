"""Runs and sites of earlier versions rebuild their schema, and predict by their own encoding."""

import numpy as np
import pytest

import research
from research.data import load_data
from research.data.splits import draw_splits
from research.errors import UserError
from tests.releases.stored import unpack, use_one_device


def test_an_old_run_predicts_what_its_release_evaluated(tmp_path, monkeypatch):
    use_one_device(monkeypatch)
    expected, run = unpack("30fb2d6", tmp_path)["csv"]["evaluation"], tmp_path / "runs/csv"
    loaded = research.load(run)
    config = loaded.experiment.data
    probabilities = loaded.predict(config.path).probabilities
    rows = draw_splits(len(probabilities), None, config.validation, config.test)[2]
    loss = -np.log(probabilities[rows, load_data(config).test.targets]).mean()
    assert loss == pytest.approx(expected["loss"], rel=1e-4)  # float32

    (tmp_path / "table.csv").rename(tmp_path / "moved.csv")
    with pytest.raises(UserError, match="rebuilt from its training data"):
        research.load(run).predict(tmp_path / "moved.csv")
