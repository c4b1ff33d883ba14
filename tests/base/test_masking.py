"""Passwords and tokens stay out of a run's stored command and of its patch."""

import sys

import pytest

from research.base.masking import masked_command, masked_text
from research.run_folder.storage.environment import environment


@pytest.mark.parametrize(
    "command",
    [
        "--hf-token hunter2 --steps 3",
        "--token=hunter2 --steps 3",
        "logger.api_key=hunter2 --steps 3",
        "--database postgres://me:hunter2@host/data --steps 3",
        "--login hf_hunter2hunter2hunter2 --steps 3",
    ],
)
def test_the_stored_command_has_no_secret(command: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "argv", ["train.py", *command.split()])
    stored = " ".join(environment(seed=0)["command"])
    assert "hunter2" not in stored and stored.endswith(" --steps 3")


def test_ordinary_words_stay() -> None:
    words = "--run.tokens 2e9 --data.tokenizer bpe --eos-token </s> --run.directory s3://b/a@500"
    assert masked_command(words.split()) == words.split()
    code = 'eos_token = "</s>"\nmodel = hf_checkpoint_to_flax_module(token=token)\n'
    assert masked_text(code) == code


@pytest.mark.parametrize(
    "line",
    ['os.environ["HF_TOKEN"] = "hunter2"', "login(token='hunter2')", 'password: str = "hunter2"'],
)
def test_code_loses_its_secrets(line: str) -> None:
    assert masked_text(line) == line.replace("hunter2", "(secret)")
