"""A run from Python: settings, metrics, picture and model."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import research
from research.algorithms import Algorithm, DeepEnsemble, DiLoCo, Synchronous
from research.errors import UserError
from research.experiment import Experiment
from research.runs.results.load import Metrics

UNET = Path(__file__).parents[2] / "own_models/unet.py"


@pytest.mark.exhaustive
@pytest.mark.parametrize("algorithm", [Synchronous(), DiLoCo(replicas=2), DeepEnsemble(members=2)])
def test_the_model_of_a_run_answers_any_number_of_examples(
    algorithm: Algorithm, tmp_path: Path
) -> None:
    experiment = Experiment.load(UNET)
    settings = replace(experiment.run, directory=str(tmp_path / "run"))
    run = research.load(str(research.train(replace(experiment, algorithm=algorithm, run=settings))))
    assert run.experiment.model.width == 4  # the class is that of the copy in the run folder
    assert run.metrics["step"][-1] == 4 == run.model.step
    batch: Any = run.experiment.data.load().test.rows(np.arange(5))
    outputs = run.model(batch)
    assert outputs.shape == (5, 8, 8, 1)
    first = {name: array[:1] for name, array in batch["inputs"].items()}
    np.testing.assert_allclose(run.model(first), outputs[:1], rtol=1e-4, atol=1e-5)


def test_metrics_are_a_table() -> None:
    table = Metrics([{"step": 1, "loss": 2.5}, {"step": 2, "loss": 2.0, "<b>": 1}])
    np.testing.assert_array_equal(table["<b>"], [np.nan, 1])
    assert repr(table) == "<2 records with step, loss, <b>>"
    shown = "".join(table._repr_html_().split())
    assert "<td>2</td><td>2.0</td><td>1.0</td>" in shown and "<b>" not in shown


def test_a_run_that_does_not_exist_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="does not exist: give the folder that"):
        research.load(tmp_path / "none")
