"""The lines before the first step name all data, and only facts that a user can understand."""

import json
from pathlib import Path

import numpy as np
import pytest

from research import ArraysConfig, ChatConfig, LinearConfig, TextConfig, TransformerConfig
from research.data.tokenizers.tokenizer import ByteTokenizer, write_tokenizer
from research.errors import UserError
from research.experiment import Experiment
from research.losses import CrossEntropy
from research.runs.opening import new_setup
from research.runs.preparation.prepare import prepare
from research.runs.preparation.summary import describe_data, print_inferred

TINY = TransformerConfig(layers=1, width=16, heads=2)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """Returns a folder with a tokenizer, and three files of conversations in `chats`."""
    write_tokenizer(ByteTokenizer(), tmp_path)
    (tmp_path / "chats").mkdir()
    for site in "abc":
        rows = [{"prompt": f"{number}?", "completion": site * 20} for number in range(40)]
        (tmp_path / "chats" / f"{site}.jsonl").write_text("\n".join(map(json.dumps, rows)))
    return tmp_path


def chats(folder: Path, source: str) -> ChatConfig:
    return ChatConfig(str(folder / source), str(folder), context=64, batch=8)


@pytest.mark.parametrize(
    ("source", "name"),
    [
        ("chats/a.jsonl", "a.jsonl"),
        ("chats", "{folder}/chats (3 files)"),
        ("chats/[ab].jsonl", "{folder}/chats/[ab].jsonl (2 files)"),
    ],
)
def test_conversations_are_named_after_all_their_files(source: str, name: str, folder: Path):
    line = describe_data(chats(folder, source).load())
    assert line.startswith(f"{name.format(folder=folder)}, ")


def lines_about_loss(experiment: Experiment, capsys: pytest.CaptureFixture[str]) -> list[str]:
    print_inferred(prepare(experiment))
    lines = capsys.readouterr().out.splitlines()
    return [line.removeprefix("loss").strip() for line in lines if line.startswith("loss ")]


def test_a_run_on_conversations_says_that_only_answers_count(folder: Path, capsys):
    experiment = Experiment(model=TINY, data=chats(folder, "chats"))
    assert lines_about_loss(experiment, capsys) == ["counts only the assistant's answers"]


def test_the_label_that_pads_a_text_is_not_mentioned(folder: Path, capsys):
    source = folder / "lines.txt"
    source.write_text("".join(f"This is line {number}.\n" for number in range(200)))
    data = TextConfig(source=str(source), context=32, batch=8, unit="line")
    assert data.load().specification.ignored == -1
    assert lines_about_loss(Experiment(model=TINY, data=data), capsys) == []


def test_an_ignored_label_of_the_user_is_mentioned(capsys):
    labels = np.where(np.arange(100) % 5, np.arange(100) % 3, -100)
    data = ArraysConfig(train=(np.eye(100, 4, dtype=np.float32), labels), batch=8)
    lines = lines_about_loss(Experiment(model=LinearConfig(), data=data), capsys)
    assert lines == ["targets with the label -100 do not count"]


def test_the_label_minus_one_of_whole_examples_must_be_explained():
    data = ArraysConfig(train=(np.eye(100, dtype=np.float32), np.arange(100) % 3 - 1), batch=8)
    experiment = Experiment(model=LinearConfig(), data=data)
    with pytest.raises(UserError, match="label -1, which may be a class"):
        new_setup(experiment, prepare)
    new_setup(experiment.replace(loss=CrossEntropy(ignore=-1)), prepare)
