"""No command replaces a file that it has not written, and every command can be repeated."""

from pathlib import Path

import numpy as np
import pytest

import research
from research.base.destinations import check_destination, writing
from research.errors import UserError
from research.tools.cli.main import main

TABLE = "x,ill\n" + "".join(f"{x:.3f},{x > 0}\n" for x in np.random.default_rng(0).normal(size=60))


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    folder = tmp_path_factory.mktemp("destinations")
    (folder / "table.csv").write_text(TABLE)
    data = research.CSVConfig(path=str(folder / "table.csv"), target="ill", batch=8)
    experiment = research.Experiment(research.LinearConfig(), data)
    research.train(experiment, steps=2, checkpoint_every=1, directory=folder / "run")
    return folder / "run"


@pytest.mark.parametrize(
    ("command", "file"),
    [
        ("predict {run} {run}/../table.csv --to out.csv", "out.csv"),
        ("data {run} --to out.json", "out.json"),
        ("runs {run} --to out.md", "out.md"),
        ("plot {run} --to out.svg", "out.svg"),
        ("export {run} --to out", "out/schema.json"),
    ],
)
def test_a_command_replaces_only_its_own_output(run, command, file, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    words = command.format(run=run).split()
    assert main(words) == main(words) == 0
    Path(file).write_text("edited")
    with pytest.raises(SystemExit, match="2"):
        main(words)
    assert f"{file} exists, and was not written by" in capsys.readouterr().err
    assert Path(file).read_text() == "edited"


def test_an_export_keeps_another_model_and_other_files(run, tmp_path):
    (tmp_path / "README.md").write_text("mine")
    weights = (research.export(run, tmp_path) / "weights.safetensors").read_bytes()
    with pytest.raises(UserError, match="not written by an export of step 1"):
        research.export(run, tmp_path, step=1)
    assert (tmp_path / "weights.safetensors").read_bytes() == weights
    assert (tmp_path / "README.md").read_text() == "mine"


def test_a_new_run_keeps_a_page_that_is_in_its_folder(tmp_path):
    (tmp_path / "index.html").write_text("mine")
    with pytest.raises(UserError, match="index.html exists, and was not written by a run"):
        research.open_run(tmp_path, steps=1).__enter__()
    assert [file.name for file in tmp_path.iterdir()] == ["index.html"]


def test_only_the_same_writer_completes_a_folder_after_a_kill(tmp_path):
    killed = writing(tmp_path, "one", ["*.bin"])
    killed.__enter__()
    (tmp_path / "first.bin").write_text("half")
    check_destination(tmp_path, "one", ["*.bin"])
    with pytest.raises(UserError, match="not written by another"):
        check_destination(tmp_path, "another", ["*.bin"])
