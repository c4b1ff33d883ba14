"""Losses per byte and per word do not depend on the tokenizer."""

import math
from pathlib import Path

import pytest

from research.data import TextConfig
from research.recipe.evaluation.totals import text_metrics

TEXT = "the cat sat on the m\u00e1t\n" * 200


@pytest.mark.parametrize("tokenizer", ["byte", "character", "bpe"])
def test_the_same_probability_of_a_text_gives_the_same_metrics(
    tokenizer: str, tmp_path: Path
) -> None:
    path = tmp_path / "text.txt"
    path.write_text(TEXT, encoding="utf-8")
    config = TextConfig(
        str(path), tokenizer=tokenizer, vocabulary_size=280, context=4, validation_fraction=0.5
    )
    data = config.load()
    tokens = 4 * len(data.test)
    # The probability of every line is exp(-30). A line has 24 bytes and 6 words.
    lines = tokens / len(data.tokenizer.encode(TEXT)) * 200  # type: ignore[union-attr]
    metrics = text_metrics(30 * lines / tokens, data, batch=8, limit=0)
    assert metrics["bits_per_byte"] == pytest.approx(30 / 24 / math.log(2), rel=0.02)
    assert metrics["byte_perplexity"] == pytest.approx(math.exp(30 / 24), rel=0.02)
    assert math.log(metrics["word_perplexity"]) == pytest.approx(30 / 6, rel=0.02)
