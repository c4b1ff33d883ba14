"""Tokenizers: decoding restores the text, and unknown characters are an error."""

import subprocess
import sys

import numpy as np
import pytest

from research.data.tokenizers import tokenizer
from research.data.tokenizers.tokenizer import (
    ByteTokenizer,
    CharacterTokenizer,
    SubwordTokenizer,
    tokenizer_from_json,
)
from research.errors import UserError

TEXT = "Naïve façade, 𝛼 and 日本.\n\n\n  def f(x):\n\treturn x\r\n" * 40


@pytest.fixture(autouse=True)
def cache(tmp_path, monkeypatch):
    monkeypatch.setenv("RESEARCH_CACHE", str(tmp_path))
    return tmp_path


def make(kind: str) -> tokenizer.Tokenizer:
    if kind == "byte":
        return ByteTokenizer()
    if kind == "character":
        return CharacterTokenizer.of_text(TEXT)
    return SubwordTokenizer.of_text(TEXT, 300)


@pytest.mark.parametrize("kind", ["byte", "character", "bpe"])
def test_decoding_restores_the_text_also_after_saving_the_vocabulary(kind):
    original = make(kind)
    tokens = original.encode(TEXT)
    assert tokens.max() < original.size
    assert original.decode(tokens) == TEXT
    restored = tokenizer_from_json(original.to_json())
    assert restored.size == original.size
    np.testing.assert_array_equal(restored.encode(TEXT), tokens)
    assert original.decode(original.encode("")) == ""


def test_bytes_are_their_own_tokens():
    np.testing.assert_array_equal(ByteTokenizer().encode("aé"), [0x61, 0xC3, 0xA9])
    assert ByteTokenizer().decode([0x61, 0xC3]) == "a\ufffd"


def test_characters_are_sorted():
    letters = CharacterTokenizer.of_text("banana\n")
    assert letters.characters == "\nabn"
    np.testing.assert_array_equal(letters.encode("nab"), [3, 1, 2])


@pytest.mark.parametrize("character", ["z", "\x00", "𝛽"])
def test_an_unknown_character_is_an_error(character):
    with pytest.raises(UserError, match="is not among the 3 characters") as raised:
        CharacterTokenizer.of_text("abc").encode(f"ab{character}c")
    assert repr(character) in str(raised.value)


def test_byte_pairs_can_encode_any_text():
    pairs = SubwordTokenizer.of_text("plain ascii text " * 50, 260)
    assert pairs.size == 260
    assert pairs.decode(pairs.encode(TEXT)) == TEXT


def test_a_byte_pair_vocabulary_includes_all_bytes():
    with pytest.raises(
        UserError, match="must be 256 or more for bpe, to include all bytes, but is 100"
    ):
        SubwordTokenizer.of_text(TEXT, 100)


@pytest.mark.exhaustive
def test_byte_pairs_are_the_same_in_every_process(tmp_path):
    # Each host may learn the byte pairs separately, so the results must be equal.
    program = (
        "import hashlib\n"
        "from research.data.texts.text import read_corpus\n"
        "from research.data.tokenizers.tokenizer import SubwordTokenizer\n"
        "made = SubwordTokenizer.of_text(read_corpus('python_stdlib')[:300_000], 1000)\n"
        "print(hashlib.sha256(made.to_json().encode()).hexdigest())\n"
    )
    digests = set()
    for process in range(3):
        environment = {"RESEARCH_CACHE": str(tmp_path / str(process)), "PYTHONPATH": "."}
        ran = subprocess.run(
            [sys.executable, "-c", program],
            env=environment, capture_output=True, text=True, check=True, timeout=90,
        )  # fmt: skip
        digests.add(ran.stdout)
    assert len(digests) == 1


def test_learned_byte_pairs_are_read_from_the_cache(cache, monkeypatch):
    first = SubwordTokenizer.of_text(TEXT, 300)
    monkeypatch.setattr(tokenizer, "_learn_byte_pairs", lambda *_: pytest.fail("learned again"))
    assert SubwordTokenizer.of_text(TEXT, 300).to_json() == first.to_json()
    assert len(list((cache / "tokenizers").iterdir())) == 1


@pytest.mark.parametrize("text", ["", "[]", '{"kind": "words"}', '{"kind": "character"}'])
def test_other_json_is_an_error(text):
    with pytest.raises(UserError, match="tokenizer"):
        tokenizer_from_json(text)
