"""The user's functions get each logged record and each checkpoint, and can stop the run."""

from pathlib import Path
from typing import Any

import pytest

from research import Experiment, ImagesConfig, LinearConfig, RunConfig, train
from research.errors import UserError


def experiment(folder: Path, *callbacks: Any) -> Experiment:
    run = RunConfig(
        steps=8,
        log_every=1,
        evaluate_every=3,
        evaluate_batches=1,
        checkpoint_every=2,
        tensorboard=False,
        directory=str(folder / "run"),
    )
    data = ImagesConfig(name="digits", batch=8)
    return Experiment(model=LinearConfig(), data=data, run=run, callbacks=callbacks)


def test_callbacks_get_records_and_checkpoints_and_stop_the_run(
    tmp_path: Path, metrics: Any, capfd: Any
) -> None:
    """The run is over: no scheduler starts it again."""
    records, checkpoints = [], {}

    def collect(record: dict[str, Any]) -> None:
        if "checkpoint" in record:
            checkpoints[record["step"]] = (Path(record["checkpoint"]) / "digests.json").exists()
        else:
            records.append(record)

    def stop_after_evaluation(record: dict[str, Any]) -> str | None:
        return "it was evaluated" if "validation_loss" in record else None

    run = train(experiment(tmp_path, collect, stop_after_evaluation))
    assert records == metrics(run)
    assert [record["step"] for record in records] == [1, 2, 3, 4]
    assert checkpoints == {2: True, 4: True}
    printed = capfd.readouterr().out
    assert "callback stop_after_evaluation: it was evaluated: saved at step 4 of 8" in printed


def test_an_error_in_a_callback_names_it(tmp_path: Path) -> None:
    def plot(record: dict[str, Any]) -> None:
        record["los"]

    with pytest.raises(UserError, match="the callback plot failed after step 1: KeyError: 'los'"):
        train(experiment(tmp_path, plot))
