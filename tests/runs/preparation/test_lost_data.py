"""The printed commands work for a run whose data are only in its config."""

import pytest

from research.tools.cli.main import main

CONFIG = """
import numpy as np
from research import ArraysConfig, Experiment, LinearConfig, RunConfig

class Rows:
    def __len__(self):
        return 40

    def __getitem__(self, number):
        return np.full(4, number % 3, "float32"), number % 2

experiment = Experiment(
    model=LinearConfig(),
    data=ArraysConfig(train=Rows(), batch=8),
    run=RunConfig(steps=2, tensorboard=False),
)
"""


@pytest.mark.exhaustive
def test_resume_and_evaluate_take_a_data_source_from_the_config(tmp_path, capsys, monkeypatch):
    config, run = tmp_path / "own_source.py", tmp_path / "run"
    config.write_text(CONFIG)

    def command(*words):
        monkeypatch.setattr("research.data.arrays._in_this_process", {})  # as in a new process
        try:
            status = main(list(map(str, words)))
        except SystemExit as end:
            status = end.code
        return status, "".join(capsys.readouterr())

    assert f"research evaluate {run}" in command("train", config, "--run.directory", run)[1]
    assert command("resume", run, "--run.steps", 3)[0] == 0
    assert "step 3, " in command("evaluate", run)[1]
    config.write_text(CONFIG.replace("% 3", "% 5"))
    assert "changed since" in command("evaluate", run)[1]
    config.unlink()
    assert f"come from {config}, which is missing" in command("evaluate", run)[1]
    (run / "source").chmod(0o777)
    assert "add --trust" in command("evaluate", run)[1]
