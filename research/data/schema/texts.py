"""Turns the texts of a table's rows into the padded tokens that a classifier reads."""

import functools
from typing import Any

import numpy as np

from research.data.schema.parts import TextInputs
from research.data.tables.table import Table
from research.data.tokenizer import SubwordTokenizer, tokenizer_from_json
from research.errors import UserError


@functools.lru_cache(maxsize=1)
def tokenizer_of(inputs: TextInputs) -> SubwordTokenizer:
    """Returns the tokenizer of these inputs. Raises UserError if it cannot pad."""
    tokenizer = tokenizer_from_json(inputs.tokenizer)
    if not isinstance(tokenizer, SubwordTokenizer) or tokenizer.special("pad_token") is None:
        raise UserError(
            "labeled texts need a tokenizer with a token for padding: use a model such as "
            "--model hf:distilbert/distilbert-base-uncased"
        )
    return tokenizer


def encode_texts(table: Table, inputs: TextInputs) -> tuple[np.ndarray, np.ndarray]:
    """Returns the tokens of each row, int32 `[rows, context]`, and their number before cutting."""
    columns = [[text or "" for text in table.columns[name].values] for name in inputs.columns]
    texts: list[Any] = columns[0] if len(columns) == 1 else list(zip(*columns, strict=True))
    return tokenizer_of(inputs).encode_padded(texts, inputs.context)


def cut_sentence(lengths: np.ndarray, context: int) -> list[str]:
    """Returns a sentence about the texts that are longer than `context`, if there are any."""
    if not (count := int((lengths > context).sum())):
        return []
    return [
        f"{count:,} of {len(lengths):,} texts are cut at --data.context {context}: the longest "
        f"has {lengths.max():,} tokens"
    ]
