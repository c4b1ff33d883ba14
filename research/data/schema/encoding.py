"""Encodes the rows of a table by a schema, and decodes the outputs of a model.

The result for a row depends on that row alone. Texts become the padded tokens that a classifier
reads. Outputs become probabilities, or values in their units.
"""

import functools
import itertools
import re
import unicodedata
from collections import Counter
from collections.abc import Sequence
from itertools import repeat
from types import ModuleType
from typing import Any

import numpy as np

from research.data.readers.table import Column, NumberFormat, Table, Texts
from research.data.schema.dates import cycle_features
from research.data.schema.record import (
    Category,
    Classes,
    Labels,
    Number,
    TableInputs,
    Targets,
    TextInputs,
    Values,
)
from research.data.tokenizers.tokenizer import SubwordTokenizer, tokenizer_from_json
from research.errors import UserError

UNKNOWN = -1
"""Number of a text that is missing, or is none of the known ones."""

ALL = slice(None)
BLOCK = 2**18
"""Number of features that are encoded together, so that they stay in the processor's cache."""


def encode_rows(table: Table, inputs: TableInputs, rows: Any = ALL) -> np.ndarray:
    """Returns the features of some `rows`, float32 `[rows, features]`."""
    rows = np.arange(len(table))[rows]
    features = np.zeros((len(rows), len(inputs.features)), np.float32)
    positions = {
        part.name: _positions(table.columns[part.name].texts, part.categories or ())
        for part in inputs.columns
        if isinstance(part, Category)
    }
    size = max(BLOCK // max(features.shape[1], 1), 2048)
    for first in range(0, len(rows), size):
        block, chosen, start = features[first : first + size], rows[first : first + size], 0
        starts = np.arange(len(block)) * block.shape[1]
        for part in inputs.columns:
            if isinstance(part, Number):
                values = table.columns[part.name].values.take(chosen)
                block[:, start] = scaled(values, part)
                start += 1
                if part.cycles:
                    cycles = cycle_features(values, part.cycles)
                    block[:, start : start + cycles.shape[1]] = cycles
                    start += cycles.shape[1]
            else:
                of_texts, codes = positions[part.name]
                numbers = of_texts.take(codes.take(chosen))
                block.reshape(-1)[(starts + start + numbers)[numbers != UNKNOWN]] = 1.0
                start += len(part.categories or ())
    return features


def scaled(values: np.ndarray, number: Number) -> np.ndarray:
    """Returns the feature of each of the `values`, float64 `[rows]`."""
    assert number.mean is not None and number.deviation is not None
    # Computed in float64, because a mean may be a thousand times its deviation.
    features = measured(values, number) - number.mean
    features /= number.deviation
    fill = 0.0 if number.fill is None else (number.fill - number.mean) / number.deviation
    features[np.isnan(features)] = fill
    return features


def measured(values: np.ndarray, number: Number) -> np.ndarray:
    """Returns `values` between their limits, with NaN for numbers that stand for missing ones."""
    if number.missing_numbers:
        values = np.where(np.isin(values, number.missing_numbers), np.nan, values)
    if number.low is not None or number.high is not None:
        values = np.clip(values, number.low, number.high)
    return values


def is_missing(column: Column, part: Number | Category) -> np.ndarray:
    """Returns whether each row lacks its value, bool `[rows]`."""
    return np.isnan(measured(column.values, part)) if isinstance(part, Number) else column.missing


def is_unknown(column: Column, part: Category) -> np.ndarray:
    """Returns whether each row has a text that is none of the categories, bool `[rows]`."""
    return (numbers_of(column, part.categories or ()) == UNKNOWN) & ~column.missing


def texts_of(column: Column) -> np.ndarray:
    """Returns the values of a column as the file has written them, objects `[rows]`."""
    return column.texts.values()


def numbers_of(column: Column, names: Sequence[str]) -> np.ndarray:
    """Returns the position of each value among `names`, or UNKNOWN: int64 `[rows]`.

    Programs write one value in several ways, so `1.0` and `TRUE` are found as `1`, and `Yes` as
    `yes`, if that is clear.
    """
    positions, codes = _positions(column.texts, names)
    return positions.take(codes)


def _positions(texts: Texts, names: Sequence[str]) -> tuple[np.ndarray, np.ndarray]:
    """Returns the position of each known text among `names`, and the code of each row's text."""
    known = texts.known.tolist()
    position = {name: number for number, name in enumerate(names)}
    if others := set(known) - position.keys() - {None}:
        keys = [_plain(name) for name in names]
        counts = Counter(keys)
        by_key = {key: number for number, key in enumerate(keys) if counts[key] == 1}
        position |= {text: by_key.get(_plain(text), UNKNOWN) for text in others}
    return np.fromiter(map(position.get, known, repeat(UNKNOWN)), np.int64), texts.codes


def without_zero_fraction(text: str) -> str:
    """Returns `1` for `1.0`, and other texts as they are."""
    whole = re.fullmatch(r"(-?\d+)[.,]0{1,2}", text)
    return whole[1] if whole else text


def _plain(text: str) -> str:
    text = unicodedata.normalize("NFC", text).strip().casefold()
    return {"true": "1", "false": "0"}.get(text) or without_zero_fraction(text)


def encode_targets(table: Table, targets: Classes | Values) -> np.ndarray:
    """Returns the classes, int32 `[rows]`, or the scaled values, float32 `[rows]` for one column
    and `[rows, columns]` for several. Raises UserError, with the line, for an unknown class."""
    if isinstance(targets, Values):
        values = [scaled(table.columns[part.name].values, part) for part in targets.columns]
        return (values[0] if len(values) == 1 else np.stack(values, axis=1)).astype(np.float32)
    column, names = table.columns[targets.column], targets.names or ()
    numbers = numbers_of(column, names)
    if len(unknown := np.flatnonzero(numbers == UNKNOWN)):
        known = "--data.classes" if targets.origin == "stated" else "the classes"
        raise UserError(
            f"{table.file}, line {table.lines[unknown[0]]}: column `{targets.column}` has "
            f"{texts_of(column)[unknown[0]]!r}, which is none of {known} {' '.join(names):.200}: "
            "correct the line, or add the class"
        )
    return numbers.astype(np.int32)


def target_columns(targets: Classes | Values) -> list[str]:
    """Returns the names of the columns to predict."""
    if isinstance(targets, Classes):
        return [targets.column]
    return [column.name for column in targets.columns]


def number_formats(columns: Sequence[Number | Category]) -> dict[str, NumberFormat]:
    """Returns how the columns of numbers are written, for a reader."""
    return {
        column.name: NumberFormat(column.decimal, column.unit)
        for column in columns
        if isinstance(column, Number) and not column.date
    }


def text_columns(columns: Sequence[Number | Category]) -> tuple[str, ...]:
    """Returns the columns that a reader leaves as texts: those of categories and of dates."""
    return tuple(column.name for column in columns if isinstance(column, Category) or column.date)


class Replaced:
    """Counts the values that the encoding replaces: missing, unknown, or beyond their limits."""

    def __init__(self) -> None:
        self._counts: Counter[tuple[str, str]] = Counter()
        self._examples: dict[str, str] = {}

    def add(self, table: Table, inputs: TableInputs) -> None:
        """Counts those in the rows of `table`."""
        for part in inputs.columns:
            column = table.columns[part.name]
            missing = is_missing(column, part)
            self._counts[part.name, "missing"] += int(np.count_nonzero(missing))
            if isinstance(part, Category):
                unknown = is_unknown(column, part)
                if unknown.any():
                    self._counts[part.name, "unknown"] += int(unknown.sum())
                    self._examples.setdefault(part.name, texts_of(column.select(unknown))[0])
            elif part.low is not None or part.high is not None:
                is_cut = (measured(column.values, part) != column.values) & ~missing
                self._counts[part.name, "cut"] += int(is_cut.sum())

    def sentences(self) -> list[str]:
        """Returns a sentence for each way in which values were replaced."""
        reasons = {
            "missing": "missing values are filled in",
            "unknown": "texts are no known category and count as missing",
            "cut": "numbers are cut to the limits of the schema",
        }
        sentences = []
        for kind, reason in reasons.items():
            counts = {name: n for (name, each), n in self._counts.items() if each == kind and n}
            if kind == "unknown" and counts:
                reason += f", such as {self._examples[next(iter(counts))]!r:.60}"
            if counts:
                sentences.append(f"{reason}: {counts_text(counts)}")
        return sentences


def counts_text(counts: dict[str, int]) -> str:
    """Returns the counts of columns, the largest first: 687 in `Cabin`, 177 in `Age`."""
    return ", ".join(f"{count:,} in `{name}`" for name, count in Counter(counts).most_common())


GROUP_CHARACTERS = 2**20
"""Number of characters that are tokenized together, with more than 100 bytes of memory for each."""


@functools.lru_cache(maxsize=1)
def tokenizer_of(inputs: TextInputs) -> SubwordTokenizer:
    """Returns the tokenizer of these inputs. Raises UserError if it cannot pad."""
    tokenizer = tokenizer_from_json(inputs.tokenizer)
    if isinstance(tokenizer, SubwordTokenizer) and tokenizer.special("pad_token") is None:
        tokenizer.settings["pad_token"] = tokenizer.special_text("eos_token")
    if not isinstance(tokenizer, SubwordTokenizer) or tokenizer.special("pad_token") is None:
        raise UserError(
            "labeled texts need a tokenizer with a token for padding, or else an end token: name a "
            "`pad_token` in its tokenizer_config.json"
        )
    return tokenizer


def encode_texts(table: Table, inputs: TextInputs) -> tuple[np.ndarray, np.ndarray]:
    """Returns the tokens of each row, int32 `[rows, context]`, and their number before cutting."""
    columns = [[text or "" for text in table.columns[name].values] for name in inputs.columns]
    texts: list[Any] = columns[0] if len(columns) == 1 else list(zip(*columns, strict=True))
    sizes = np.sum([[*map(len, column)] for column in columns], axis=0)
    starts = np.flatnonzero(np.diff(np.cumsum(sizes) // GROUP_CHARACTERS)) + 1
    parts = [
        tokenizer_of(inputs).encode_padded(texts[start:end], inputs.context)
        for start, end in itertools.pairwise([0, *starts, len(texts)])
    ]
    tokens, lengths = zip(*parts, strict=True)
    return np.concatenate(tokens), np.concatenate(lengths)


def context_for(tokens: int) -> int:
    """Returns a context that holds so many `tokens`, and that meshes and kernels can divide."""
    return -(-tokens // 128) * 128


def cut_sentence(lengths: np.ndarray | Counter[int], context: int) -> list[str]:
    """Returns a sentence about the texts that are longer than `context`, if there are any."""
    counts = lengths if isinstance(lengths, Counter) else Counter(lengths.tolist())
    if not (count := sum(texts for length, texts in counts.items() if length > context)):
        return []
    return [
        f"{count:,} of {counts.total():,} texts are cut at --data.context {context}: the longest "
        f"has {max(counts):,} tokens"
    ]


def decoded(
    outputs: Any, targets: Targets | None, are_logits: bool = False, xp: ModuleType = np
) -> dict[str, Any]:
    """Returns `probabilities` `[records, classes or labels]`, or `values` `[records, columns]`.

    Outputs that do not fit the `targets` stay as they are, under `outputs`. `are_logits` says that
    numbers were trained as probabilities. `xp` is numpy or jax.numpy.
    """
    if targets is None or getattr(outputs, "ndim", 0) not in (1, 2):
        return {"outputs": outputs}
    rows = (outputs[:, None] if outputs.ndim == 1 else outputs).astype(float)
    width = rows.shape[1]
    if isinstance(targets, Classes):
        classes = len(targets.names or ())
        if width == 1 and classes == 2:  # the logit of the second class
            rows = xp.concatenate([xp.zeros_like(rows), rows], axis=1)
        if rows.shape[1] >= classes:
            exponentials = xp.exp(rows[:, :classes] - rows[:, :classes].max(1, keepdims=True))
            return {"probabilities": exponentials / exponentials.sum(1, keepdims=True)}
    elif isinstance(targets, Labels) and width == len(targets.names):
        return {"probabilities": xp.exp(-xp.logaddexp(0.0, -rows))}
    elif isinstance(targets, Values) and width == len(targets.columns):
        rows = xp.exp(-xp.logaddexp(0.0, -rows)) if are_logits else rows
        return {"values": in_units(rows, targets, xp)}
    return {"outputs": outputs}


def in_units(scaled: Any, targets: Values, xp: ModuleType = np) -> Any:
    """Returns `scaled` values `[records, columns]` in the units of their columns."""
    means = xp.array([column.mean for column in targets.columns])
    return scaled * xp.array([column.deviation for column in targets.columns]) + means


def uncertainty(members: list[dict[str, Any]], targets: Any, xp: ModuleType = np) -> dict[str, Any]:
    """Returns how unsure an ensemble is, from the `decoded` outputs of its members.

    For classes, `entropy` `[records]` is that of the mean probabilities, in nats. `disagreement` is
    the part of it that comes from differences between members (the mutual information). For values
    and labels, `deviation` `[records, columns]` is the standard deviation over members.
    """
    [name] = members[0]
    if name == "outputs":
        return {}
    stacked = xp.stack([member[name] for member in members])  # [members, records, columns]
    if not isinstance(targets, Classes):
        return {"deviation": stacked.std(0)}

    def entropy(probabilities: Any) -> Any:
        return -(probabilities * xp.log(xp.maximum(probabilities, 1e-30))).sum(-1)

    total = entropy(stacked.mean(0))
    return {"entropy": total, "disagreement": xp.maximum(total - entropy(stacked).mean(0), 0.0)}
