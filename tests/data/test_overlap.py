"""Copies that are planted in held-out data are counted, for each kind of data."""

import itertools
import json

import grain
import numpy as np
import pytest

import research
from research.data import ByteTokenizer, overlap, own_dataset
from research.data.tokenizers.tokenizer import write_tokenizer
from tests.laws.test_sensitivity_from_files import tokenizer

X, Y = np.random.default_rng(0).normal(size=(100, 3)), np.arange(100) % 2
PAIRS = list(zip(X, Y, strict=True))


@pytest.fixture(autouse=True)
def enough_time(monkeypatch):
    monkeypatch.setattr(overlap, "SECONDS", 60)


def counts(data):
    return [text.partition(" also")[0] for text in overlap.held_out_in_training(data)]


@pytest.mark.parametrize("train", [(X[:80], Y[:80]), lambda: iter(PAIRS[:80])])
def test_arrays_and_streams(train):
    data = own_dataset(train, (X[77:], Y[77:]), (X[79:], Y[79:]))
    assert counts(data) == ["3 of 23 validation examples", "1 of 21 test examples"]
    assert not counts(own_dataset(train, 0.1, 0.1))


def test_our_split_keeps_the_copies_of_a_lazy_repeat_together():
    repeated = grain.MapDataset.source(PAIRS).shuffle(0).repeat(5)
    data = own_dataset(repeated)
    assert not counts(data) and len(data.validation) == 50  # 10 examples with their copies
    assert not counts(own_dataset(lambda: iter(PAIRS * 5)))  # training skips these copies


def test_our_split_keeps_the_copies_of_a_labeled_text_together(tmp_path):
    words = np.random.default_rng(0).choice(["good", "bad", "film", "plot", "slow"], (100, 8))
    rows = [f"{' '.join(text)},{label}" for text, label in zip(words, Y, strict=True)]
    (tmp_path / "a.csv").write_text("\n".join(["text,y", *rows, *rows]))
    config = research.LabeledTextConfig(f"{tmp_path}/a.csv", "y", tokenizer=tokenizer(tmp_path))
    data = config.load()
    assert not counts(data) and len(data.validation) == 20  # 10 texts with their copies


def test_endless_data_are_sampled(monkeypatch):
    monkeypatch.setattr(overlap, "SECONDS", 0.2)
    data = own_dataset(lambda: itertools.cycle(PAIRS), PAIRS[:20])
    assert counts(data) == ["20 of 20 validation examples"]


def test_the_sample_of_arrays_does_not_depend_on_the_clock(monkeypatch):
    monkeypatch.setattr(overlap, "SECONDS", 0)
    data = own_dataset((X, Y), (X[:10], Y[:10]))
    assert counts(data) == ["10 of 10 validation examples"]


def test_passages_are_found_at_any_position(tmp_path, monkeypatch):
    monkeypatch.setattr(overlap, "SECONDS", 0)
    write_tokenizer(ByteTokenizer(), tmp_path)
    tokens = np.random.default_rng(0).integers(97, 123, 100_000, np.uint8)
    tokens[90_000:96_400] = tokens[30_007:36_407]
    np.save(tmp_path / "a.npy", tokens)
    tokens.tofile(tmp_path / "a.txt")
    options = {"context": 64, "validation_fraction": 0.1}
    for config in (
        research.TextConfig(f"{tmp_path}/a.txt", **options),
        research.TokensConfig((f"{tmp_path}/a.npy",), tokenizer=str(tmp_path), **options),
    ):
        assert counts(config.load()) == ["100 of 156 validation passages of 64 tokens"]


def test_packed_conversations(tmp_path):
    write_tokenizer(ByteTokenizer(), tmp_path)
    rows = [{"prompt": "?", "completion": str(n % 98)} for n in range(100)]
    for name, own in (("train", rows[:95]), ("validation", rows[95:])):
        (tmp_path / f"{name}.jsonl").write_text("\n".join(map(json.dumps, own)))
    data = research.ChatConfig(f"{tmp_path}/*.jsonl", str(tmp_path), batch=1).load()
    assert counts(data) == ["2 of 5 validation examples"]


def test_examples_that_are_equal_by_chance_are_no_copies():
    x = np.random.default_rng(0).integers(0, 2, (1200, 8)).astype(np.float32)
    y = x[:, 0].astype(np.int32)
    assert not counts(own_dataset((x[:1000], y[:1000]), (x[1000:], y[1000:])))


def test_rows_whose_categories_are_equal_by_chance_are_no_copies(tmp_path):
    """Among 500 independent rows of 20³ · 2 possible ones, about 3 % equal another one."""
    codes = np.random.default_rng(0).integers([20, 20, 20, 2], size=(500, 4))
    rows = [",".join(f"v{code}" for code in row) for row in codes]
    (tmp_path / "a.csv").write_text("\n".join(["a,b,c,y", *rows]))
    assert not counts(research.CSVConfig(f"{tmp_path}/a.csv", "y").load())


def test_our_split_and_the_search_agree_on_rows_that_may_be_copies(tmp_path):
    """A row equals another one with a chance of about 1 %, which is the limit for copies."""
    codes = np.random.default_rng(0).integers([12, 12, 12, 12, 2], size=(500, 5))
    rows = [",".join(f"v{code}" for code in row) for row in [*codes, *codes[:300]]]
    (tmp_path / "a.csv").write_text("\n".join(["a,b,c,d,y", *rows]))
    assert not counts(research.CSVConfig(f"{tmp_path}/a.csv", "y").load())


def test_copies_are_found_among_one_hot_rows():
    x = np.eye(20)[np.random.default_rng(0).integers(20, size=(100, 6))].reshape(100, -1)
    assert counts(own_dataset((x[:80], Y[:80]), (x[77:], Y[77:]))) == [
        "3 of 23 validation examples"
    ]


def test_a_sample_of_a_large_sequence_shows_its_copies(monkeypatch):
    x = np.random.default_rng(0).normal(size=(50_000, 3))
    monkeypatch.setattr(overlap, "_limit", lambda source: 3000)
    data = own_dataset(grain.MapDataset.range(100_000).map(lambda i: (x[i // 2], 0.0)))
    # All have a copy, and 9 of 10 copies are trained on. The sample has about 4 % of these.
    [copies] = overlap._copied_examples([data.train, data.validation])
    assert counts(data) and 0.3 < (copies.found + copies.unseen) / copies.compared < 2
