"""The `research` command: its help, its errors and its exit status."""

import json
import subprocess
import sys
from collections.abc import Callable
from dataclasses import is_dataclass
from pathlib import Path
from typing import Any

import pytest

from research.experiment import Experiment
from research.tools.cli.fields import options_of
from research.tools.cli.main import COMMANDS, main

ROOT = Path(__file__).parents[3]


def test_a_command_that_has_imported_triton_ends_without_its_list_of_leaks():
    pytest.importorskip("triton")  # PyTorch imports it
    code = "import triton; from research.__main__ import main; main()"
    done = subprocess.run([sys.executable, "-c", code, "--help"], capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")


def test_help_does_not_import_jax() -> None:
    code = (
        "import sys; from research.tools.cli.main import main; status = main(['--help']); "
        "assert not {'jax', 'numpy', 'tyro'} & sys.modules.keys(); sys.exit(status)"
    )
    done = subprocess.run(
        [sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=True
    )
    lines = done.stdout.splitlines()
    assert max(map(len, lines)) <= 80
    for command in COMMANDS:
        assert any(line.startswith(f"  {command} ") for line in lines)


@pytest.mark.parametrize("command", list(COMMANDS))
def test_every_command_has_help(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as end:
        main([command, "--help"])
    assert not end.value.code
    assert f"research {command}" in capsys.readouterr().out


def help_of(config: Path, words: str, capsys: pytest.CaptureFixture[str]) -> tuple[str, set[str]]:
    """Returns the text of the help on one line, and the options that it explains."""
    with pytest.raises(SystemExit) as end, pytest.MonkeyPatch.context() as patch:
        patch.setenv("COLUMNS", "80")
        main(["train", str(config), *words.split()])
    assert not end.value.code
    lines = capsys.readouterr().out.splitlines()
    assert max(map(len, lines)) <= 80
    options = {line.split()[0] for line in lines if line.startswith("  --")}
    return " ".join(" ".join(lines).split()), options


def test_the_help_of_a_config_explains_common_options_with_their_values(
    config: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    text, options = help_of(config, "--help", capsys)
    assert "--run.steps 12 Number of training steps." in text  # 12 steps in this config
    assert "--algorithm synchronous Training algorithm. " in text
    assert 15 <= len(options) <= 30
    assert {"--run.directory", "--model.width", "--data.batch", "--mesh.fsdp"} < options


def test_help_can_show_a_section_a_word_or_everything(
    config: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    text, options = help_of(config, "--run.steps 7 --help run", capsys)
    assert "--run.steps 7 " in text and "--run.tensorboard" in options
    of_command = {"--cpu-devices", "--resume", "--trust"}
    assert all(option.startswith("--run.") for option in options - of_command)

    text, options = help_of(config, "--help rate", capsys)
    assert options == of_command | {
        "--optimizer.learning-rate",
        "--optimizer.final-learning-rate",
        "--optimizer.rate-factors",
    }
    every = options_of(Experiment.load(config)).values()
    flags = {option.flag for option in every if not is_dataclass(option.value)}
    assert flags < help_of(config, "--help all", capsys)[1]


def test_the_help_of_an_algorithm_explains_its_own_settings_only(
    config: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    text, options = help_of(config, "--algorithm diloco --help", capsys)
    assert "--algorithm diloco " in text
    assert "--algorithm.period 50 H: number of local steps between exchanges." in text
    assert "--algorithm.fragments" not in options
    text, _ = help_of(config, "--algorithm diloco --help algorithm.exchange", capsys)
    assert "--algorithm.exchange mean " in text and "Others: bfloat16, int8, " in text


def test_help_about_nothing_is_a_mistake(config: Path, mistake: Callable[..., str]) -> None:
    assert "no option has `optimiser` in its name: did you mean `optimizer`?" in mistake(
        "train", config, "--help", "optimiser"
    )


@pytest.mark.parametrize(
    ("words", "sentence"),
    [
        ([], "no command was given"),
        (["train"], "give the CONFIG right after `research train`"),
        (["train", "--run.steps", "3", "x.py"], "give the CONFIG right after `research train`"),
        (["resume", "--cpu-devices", "2"], "give the RUN right after `research resume`"),
        (["train", "x.py", "--cpu-devices", "many"], "--cpu-devices"),
        (["train", "x.py", "--cpu-devices", "0"], "--cpu-devices must be 1 or more, but is 0"),
        (["launch", "--", "train", "x.py"], "--processes"),
        (["launch", "--processes", "2"], "no command to launch"),
        (["export", "run"], "--to"),
    ],
)
def test_a_wrong_command_is_a_one_line_error_with_status_2(
    words: list[str], sentence: str, mistake: Callable[..., str]
) -> None:
    assert sentence in mistake(*words)


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("cli") / "run"


@pytest.mark.quick_cases
def test_a_run_is_trained_evaluated_and_sampled(
    config: Path, folder: Path, research: Any, metrics: Any, capsys: pytest.CaptureFixture[str]
) -> None:
    """The run folder has all files that docs/command_line.md lists."""
    words = ["--cpu-devices", 2, "--run.directory", folder, "--run.steps", 4]
    more = ["--run.log-every", 2, "--run.sample-tokens", 20, "--run.tensorboard", "True"]
    done = research("train", config, *words, *more, "--mesh.data", 2)
    lines = done.stdout.splitlines()
    assert lines[0] == f"run folder  {folder}"
    assert "devices     2 cpu devices, mesh data 2" in lines
    assert f"next        research sample {folder}" in lines
    assert not [character for character in "\r\x1b" if character in done.stdout]

    assert [record["step"] for record in metrics(folder)] == [1, 2, 4]
    for record in metrics(folder):
        assert {"step", "loss", "seconds", "tokens_per_second"} <= record.keys()
    assert "validation_loss" in metrics(folder)[-1]
    assert (folder / "checkpoints" / "4").is_dir()
    assert list((folder / "tensorboard").glob("events*"))
    assert len((folder / "sample.txt").read_text()) == 20

    content = json.loads((folder / "config.json").read_text())
    assert content["run"]["steps"] == 4 and content["run"]["directory"] == str(folder)
    assert content["mesh"]["data"] == 2 and content["model"]["type"] == "TransformerConfig"
    environment = json.loads((folder / "environment.json").read_text())
    assert environment["devices"] == 2 and environment["processes"] == 1
    assert environment["seed"] == 0 and "jax" in environment["versions"]
    assert environment["command"][1:3] == ["train", str(config)]

    done = research("evaluate", folder, "--cpu-devices", 1)  # fewer devices than its mesh has
    result = json.loads((folder / "evaluation.json").read_text())
    assert f"loss {result['loss']:.4f}" in done.stdout
    assert result["step"] == 4 and result["split"] == "validation"

    greedy = ["sample", str(folder), "--prompt", "Lic", "--tokens", "7", "--temperature", "0"]
    assert main(greedy) == 0
    text = capsys.readouterr().out
    assert text.startswith("Lic") and len(text) == len("Lic") + 7 + 1
    assert main([*greedy, "--seed", "9"]) == 0
    assert capsys.readouterr().out == text  # not random


@pytest.mark.exhaustive
def test_a_closed_output_causes_no_traceback(config: Path, tmp_path: Path, research: Any) -> None:
    process = research.start(
        "train", config, "--cpu-devices", 1, "--run.directory", tmp_path / "run"
    )
    process.stdout.close()
    errors = process.stderr.read()
    assert process.wait(timeout=120) == 1
    assert "Traceback" not in errors
