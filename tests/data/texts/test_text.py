"""Text: splits as in nanoGPT, windows that cover every token, and errors with numbers."""

import os

import numpy as np
import pytest

from research.data.overlap import held_out_in_training
from research.data.texts.passages import part_size, without_trained_passages
from research.data.texts.text import TextConfig, TokenWindows, read_corpus, without_copies
from research.data.tokenizers import tokenizer
from research.errors import UserError

needs_data = pytest.mark.skipif(
    "RESEARCH_DATA" not in os.environ, reason="RESEARCH_DATA is not set"
)


@pytest.fixture(autouse=True)
def cache(tmp_path, monkeypatch):
    monkeypatch.setenv("RESEARCH_CACHE", str(tmp_path / "cache"))


def test_training_windows_start_at_every_token_and_targets_are_the_next_tokens():
    source = TokenWindows(np.arange(10, dtype=np.uint8), context=4, stride=1)
    assert len(source) == 6
    np.testing.assert_array_equal(source[5]["inputs"], [5, 6, 7, 8])
    np.testing.assert_array_equal(source[5]["targets"], [6, 7, 8, 9])
    assert source[5]["inputs"].dtype == np.int32
    with pytest.raises(IndexError):
        source[6]
    with pytest.raises(IndexError):
        source[-1]


@pytest.mark.parametrize(("tokens", "windows"), [(4, 0), (5, 1), (8, 1), (9, 2), (10, 2)])
def test_held_out_windows_predict_each_token_at_most_once(tokens, windows):
    source = TokenWindows(np.arange(tokens), context=4, stride=4)
    assert len(source) == windows
    predicted = source.rows(np.arange(windows))["targets"].ravel()
    np.testing.assert_array_equal(predicted, np.arange(1, 4 * windows + 1))


@needs_data
def test_tiny_shakespeare_is_split_as_in_nanogpt():
    # nanoGPT, data/shakespeare_char/prepare.py: 65 characters, 1,003,854 and 111,540 tokens.
    dataset = TextConfig("tiny_shakespeare", tokenizer="character", context=64, batch=12).load()
    assert dataset.tokenizer is not None and dataset.tokenizer.size == 65
    assert dataset.specification.classes == 65 and dataset.specification.shape == (64,)
    assert len(dataset.train) == 1_003_854 - 64
    assert len(dataset.validation) == (111_540 - 1) // 64
    first = dataset.tokenizer.decode(dataset.train[0]["inputs"])
    assert first.startswith("First Citizen:\nBefore we proceed")
    assert dataset.test is dataset.validation and dataset.test_is_validation
    assert dataset.unit == "tokens"


def test_the_standard_library_needs_no_download_and_is_always_the_same(monkeypatch):
    monkeypatch.delenv("RESEARCH_DATA", raising=False)
    dataset = TextConfig().load()
    assert dataset.digest == TextConfig().load().digest
    assert len(dataset.train) > 5_000_000
    text = read_corpus("python_stdlib")
    assert "# asyncio/base_events.py\n" in text and "# json/decoder.py\n" in text
    assert "site-packages/" not in text.partition("\n")[0]
    # The validation text is a random sample of the files, not the last ones by name.
    held_out = [line for line in text[int(0.9 * len(text)) :].split("\n") if line.endswith(".py")]
    initials = {line[2] for line in held_out if line.startswith("# ") and " " not in line[2:]}
    assert len(initials) >= 8


@pytest.mark.parametrize("start", [0, part_size(50) - 1, 39_950])
def test_a_passage_is_left_out_wherever_training_has_it(start):
    trained, new = np.random.default_rng(0).integers(256, size=(2, 40_000))
    held_out = np.concatenate([new[:50], trained[start : start + 50], new[50:107]])
    np.testing.assert_array_equal(without_trained_passages(held_out, trained, 8), new[:107])


def test_the_clean_library_has_the_same_training_text_and_no_warning():
    usual, clean = TextConfig().load(), TextConfig("python_stdlib_clean").load()
    np.testing.assert_array_equal(clean.train.tokens, usual.train.tokens)
    assert not held_out_in_training(clean)
    passages = len(usual.validation) - len(clean.validation)
    assert held_out_in_training(usual)[0].startswith(f"{passages:,} of ")
    np.testing.assert_array_equal(without_copies(usual).validation.tokens, clean.validation.tokens)
    assert clean.notes[0].startswith(f"{128 * passages:,} of ")
    with pytest.raises(UserError, match="one continuous text"):
        TextConfig("python_stdlib_clean", unit="line").load()


def test_a_single_file_stays_unchanged(tmp_path):
    path = tmp_path / "one.txt"
    path.write_text("0123456789" * 10)
    dataset = TextConfig(str(path), context=4, validation_fraction=0.2, test_fraction=0.1).load()
    tokens = [source.tokens.tobytes().decode() for source in  # type: ignore[attr-defined]
              (dataset.train, dataset.validation, dataset.test)]  # fmt: skip
    assert [len(split) for split in tokens] == [70, 20, 10]
    assert "".join(tokens) == "0123456789" * 10
    assert not dataset.test_is_validation


def test_the_order_of_files_does_not_depend_on_the_location_of_the_folder(tmp_path):
    for root in ("here", "elsewhere/deeper"):
        for name in ("a.txt", "b.md", "sub/c.py", "ignored.bin"):
            path = tmp_path / root / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(f"text of {name}\n")
    here = read_corpus(str(tmp_path / "here"))
    assert here == read_corpus(str(tmp_path / "elsewhere/deeper"))
    assert "# sub/c.py\ntext of sub/c.py\n" in here and "ignored" not in here
    pattern = read_corpus(str(tmp_path / "here" / "*.txt"))
    assert pattern == "text of a.txt\n"


def test_byte_pair_tokens_are_cached(tmp_path, monkeypatch):
    path = tmp_path / "one.txt"
    path.write_text("the cat sat on the mat\n" * 100)
    config = TextConfig(str(path), tokenizer="bpe", vocabulary_size=262, context=4)
    first = config.load()
    assert first.specification.classes == 262
    monkeypatch.setattr(
        tokenizer.SubwordTokenizer, "encode", lambda *_: pytest.fail("encoded again")
    )
    again = config.load()
    np.testing.assert_array_equal(again.train[3]["inputs"], first.train[3]["inputs"])
    for file in (tmp_path / "cache/data/tokens").iterdir():
        file.write_bytes(file.read_bytes()[:20])  # as after a full disk
    monkeypatch.undo()
    monkeypatch.setenv("RESEARCH_CACHE", str(tmp_path / "cache"))
    np.testing.assert_array_equal(config.load().train[3]["inputs"], first.train[3]["inputs"])


def test_a_text_that_is_too_short_for_the_context_is_an_error(tmp_path):
    path = tmp_path / "short.txt"
    path.write_text("x" * 1000)
    message = r"validation split .* has 100 tokens \(100 of 1000 characters\).*128 needs 129"
    with pytest.raises(UserError, match=message):
        TextConfig(str(path)).load()
    path.write_text("")
    with pytest.raises(UserError, match="training split .* has 0 tokens"):
        TextConfig(str(path)).load()


def test_unreadable_sources_are_an_error(tmp_path):
    with pytest.raises(UserError, match="there is no text at 'tiny_shakespear'"):
        TextConfig("tiny_shakespear").load()
    with pytest.raises(UserError, match="has no .txt, .py, .md files"):
        TextConfig(str(tmp_path)).load()
    latin = tmp_path / "latin.txt"
    latin.write_bytes("façade".encode("latin-1"))
    with pytest.raises(UserError, match=r"latin\.txt is not UTF-8 text: byte 2 of 6 is 0xe7"):
        TextConfig(str(latin)).load()


def test_the_splits_must_leave_text_for_training():
    with pytest.raises(UserError, match=r"0\.5.*0\.5.*below 1"):
        TextConfig(validation_fraction=0.5, test_fraction=0.5).load()
