"""A private run keeps all that ε leaves uncovered in a folder that only the user can open."""

import gc
import json
import os
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

import research
from research.base.risks import Risk
from research.errors import UserError
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.logs.metrics import WeightsAndBiases
from research.run_folder.storage.risk_records import record_risks
from research.runs.pages.index_page import write_index
from research.tools.cli.main import main
from tests.run_folder.storage.test_wandb_ids import wandb  # noqa: F401


@pytest.fixture(autouse=True)
def usual_umask() -> Iterator[None]:
    before = os.umask(0o022)
    yield
    os.umask(before)


def records() -> research.ArraysConfig:
    x = np.random.default_rng(0).normal(size=(200, 4)).astype("float32")
    return research.ArraysConfig(train=(x, (x[:, 0] > 0).astype(int)), classes=2, batch=20)


def train_privately(directory: Path | str) -> research.Run:
    algorithm = research.algorithms.DPSGD(epsilon=9.0, noise_multiplier=2.0)
    experiment = research.Experiment(research.LinearConfig(), records(), algorithm=algorithm)
    return research.train(experiment, steps=2, directory=str(directory))


def is_open(path: Path) -> bool:
    return bool(path.stat().st_mode & 0o077)


def test_a_private_run_is_closed_and_has_no_records(tmp_path: Path) -> None:
    run = train_privately(tmp_path / "run")
    gc.collect()
    assert research.evaluate(run)["guarantee"]["holds"]  # the `Run` has the arrays
    branch = research.branch(run, steps=3, directory=str(tmp_path / "branch"))
    assert not any(map(is_open, (run.path, branch.path, write_index(tmp_path))))
    assert not [*tmp_path.rglob("*.npz")]
    del run, branch
    gc.collect()
    (tmp_path / "run").chmod(0o755)  # as an earlier version has left it
    assert research.resume(tmp_path / "run", steps=3, data=records()).model.step == 3
    assert not is_open(tmp_path / "run")


def test_another_program_has_to_give_the_records(tmp_path, monkeypatch) -> None:
    run = train_privately(tmp_path / "run")
    gc.collect()
    assert "loss" in research.evaluate(run.path)  # this one has them, although its config is gone
    monkeypatch.setattr("research.data.arrays._in_this_process", {})
    with pytest.raises(UserError, match=r"evaluate\(folder, data=\.\.\.\)"):
        research.evaluate(run.path)


@pytest.mark.usefixtures("wandb")
def test_wandb_gets_only_the_budget(tmp_path: Path) -> None:
    (tmp_path / ".private").touch()
    tracker = WeightsAndBiases("project", tmp_path, {"data": {"digest": "of-the-records"}})
    tracker.log({"step": 1, "epsilon": 0.5, "validation_loss": 0.25})
    tracker.show(1, "sample", "a-private-text")
    tracker.close()
    files = [file for file in (tmp_path / "wandb").rglob("*") if file.is_file()]
    sent = b"".join(file.read_bytes() for file in files)
    assert b"epsilon" in sent
    for secret in (b"validation_loss", b"of-the-records", b"a-private-text"):
        assert secret not in sent


def simulation(directory: Path, **settings: object) -> research.Experiment:
    algorithm = research.algorithms.DPSGD(epsilon=9.0, noise_multiplier=2.0, seed=0)
    experiment = research.Experiment(research.LinearConfig(), records(), algorithm=algorithm)
    return experiment.replace(steps=2, directory=str(directory), tensorboard=False, **settings)


REFUSAL = "ε does not hold, because .*seed.*: .* --run.accept simulated-privacy"


def test_a_run_trains_only_if_its_epsilon_holds(tmp_path: Path) -> None:
    with pytest.raises(UserError, match=REFUSAL):
        research.train(simulation(tmp_path / "run"))
    assert not (tmp_path / "run").exists()
    with pytest.raises(UserError, match=REFUSAL):
        research.Stepper(simulation(tmp_path / "run")).step()
    run = train_privately(tmp_path / "run")
    for continued in (research.resume, research.branch):
        with pytest.raises(UserError, match=REFUSAL):
            continued(run, {"algorithm.seed": 0}, steps=3, directory=str(tmp_path / "next"))
    with pytest.raises(UserError, match=REFUSAL):
        research.resume(run, {"algorithm.seed": 0}, steps=3)
    assert not (tmp_path / "next").exists()
    assert research.evaluate(run)["guarantee"]["holds"]  # the refusals have changed nothing


def test_reports_repeat_an_accepted_simulation(tmp_path: Path, capsys) -> None:
    run = research.train(simulation(tmp_path / "run", accept="simulated-privacy"))
    research.resume(run, steps=3)
    [risk] = research.evaluate(run)["risks"]
    assert (risk["name"], risk["step"]) == ("simulated-privacy", 0)
    assert "simulated-privacy at step 0: ε does not hold" in capsys.readouterr().out
    exported = research.export(run, tmp_path / "model")
    assert json.loads((exported / "risks.json").read_text()) == {"risks": [risk]}
    record_risks(RunFolder(run.path), [Risk("changed-examples", "their digest is 3f9a")], 1)
    published = (research.export(run, tmp_path / "model") / "risks.json").read_text()
    assert "changed-examples" in published and "3f9a" not in published
    table = research.compare_runs(tmp_path)
    for text in (repr(table), table.to_markdown(), table.to_latex(), table.to_csv()):
        assert "has accepted the risk changed-examples, simulated-privacy" in text


def test_a_model_is_exported_only_if_its_epsilon_holds(tmp_path: Path, mistake) -> None:
    algorithm = research.algorithms.DPSGD(epsilon=9.0, noise_multiplier=2.0)
    run = research.train(simulation(tmp_path / "run", algorithm=algorithm, keep_best="loss"))
    command = "export", run, "--to", tmp_path / "model", "--step", "best"
    assert "--run.accept simulated-privacy" in mistake(*command)
    assert not (tmp_path / "model").exists()
    assert main([*map(str, command), "--run.accept", "simulated-privacy"]) == 0
    assert (tmp_path / "model" / "risks.json").exists()
    table = np.random.default_rng(0).normal(size=2)
    with pytest.raises(UserError, match="ε may not hold"):
        research.export(run, tmp_path / "other", function=lambda module, x: module(x) + table)
    assert not [*(tmp_path / "other").iterdir()]


@pytest.mark.parametrize("kind", ["table", "arrays"])
def test_no_record_is_dropped_for_its_rare_class(kind: str, tmp_path: Path, fixed_secrets) -> None:
    x = np.random.default_rng(0).normal(size=(4000, 1)).astype("float32")
    y = np.append(np.arange(3997) % 2, [2, 2, 2])
    data = research.ArraysConfig(train=(x, y))
    if kind == "table":
        rows = [f"{value[0]},{'abc'[label]}" for value, label in zip(x, y, strict=True)]
        (tmp_path / "t.csv").write_text("\n".join(["x,y", *rows]))
        data = research.CSVConfig(str(tmp_path / "t.csv"), target="y")
    algorithm = research.algorithms.DPSGD(epsilon=3.0, noise_multiplier=2.0)
    experiment = research.Experiment(research.LinearConfig(), data, algorithm=algorithm)
    with pytest.raises(UserError, match=r"3 \w+ have classes that are too rare .*--data.classes"):
        research.train(experiment, steps=1, directory=str(tmp_path / "run"))


def test_an_export_has_no_scales_of_a_client(tmp_path: Path) -> None:
    rows = [f"{1000 * (i % 3) + i},{'ab'[i % 2]},site-{i % 3}" for i in range(120)]
    (tmp_path / "t.csv").write_text("\n".join(["x,y,site", *rows]))
    table = {"target": "y", "classes": ("a", "b"), "client": "site", "scaling": "client"}
    algorithm = research.algorithms.FedAvg(
        partition=research.data.Natural(),
        clients_per_round=3,
        sampling="poisson",
        weighting="uniform",
        privacy=research.algorithms.ClientPrivacy(delta=0.01),
    )
    data = research.CSVConfig(str(tmp_path / "t.csv"), inputs=("x",), batch=8, **table)
    experiment = research.Experiment(research.LinearConfig(), data, algorithm=algorithm)
    run = research.train(experiment, steps=1, directory=str(tmp_path / "run"))
    assert "site-0" in (run / "schema.json").read_text()
    published = (research.export(run, tmp_path / "model") / "schema.json").read_text()
    assert "site-0" not in published and "mean" not in published
