"""Describes a data set and its schema in words, with counts."""

from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np

from research.base.plain_text import listed, printable
from research.data.dataset import SPLITS, Dataset
from research.data.files.finder import Count, Partial, Public
from research.data.privacy_units import UnitExamples
from research.data.schema.record import (
    Category,
    Classes,
    ImageInputs,
    Labels,
    Number,
    TableInputs,
    TextInputs,
    TokenInputs,
    Values,
)
from research.data.source import size_of
from research.data.user_examples import leaves

SHORT = 10
"""Number of names that the short form lists."""
LONG = 30
"""Number of names that the long form lists."""

ORIGINS = {
    "stated": "stated",
    "inferred": "inferred",
    "private": "estimated privately",
    "agreed": "agreed between sites",
    "validation": "inferred from the validation examples",
}

Fact = tuple[str, str]
"""Subject and text of a line."""

SHOWS_COUNTS = ": `research data RUN` does"


def short_form(data: Dataset, most: int = SHORT, is_private: bool = False) -> list[Fact]:
    """Returns the account, the inputs, the classes with their counts, the clients, and all that was
    dropped. If the run `is_private`, this is only what counts as public or is covered by its ε."""
    assert data.schema is not None
    if data.schema.inputs is None and not data.schema.by_client:  # only the sites know them
        return []
    targets = data.schema.targets
    lines = [*_account(data, is_private), ("inputs", _inputs_text(data, most))]
    if isinstance(targets, Classes):
        lines.append(("classes", _classes_text(data, targets, most, is_private)))
    elif isinstance(targets, Values) and isinstance(data.schema.any_inputs, TableInputs):
        lines.append(("targets", f"numbers: {listed([c.name for c in targets.columns], most)}"))
    elif isinstance(targets, Labels):
        lines.append(("targets", f"yes or no, for {len(targets.names):,} labels"))
    if data.clients is not None:
        names = data.clients.names
        counts = np.bincount(data.clients.train, minlength=len(names))
        own = ", each with its own scales" if data.schema.by_client else ""
        text = listed(names, most) if is_private else _counted(names, counts, most)
        lines.append(("clients", f"{len(names):,}{own}: {text}"))
    lines += [("dropped", sentence) for sentence in data.dropped if not is_private]
    lines += [("note", note) for note in data.notes if not is_private or isinstance(note, Public)]
    return [(name, printable(text)) for name, text in lines]


def _account(data: Dataset, is_private: bool) -> list[Fact]:
    """Returns the lines of the files, records and fields. Without counts of the loader, the records
    are the examples."""
    account = {name: str(count) for name, count in data.account.items()}
    sources = [getattr(data, split) for split in SPLITS[: 2 if data.test_is_validation else 3]]
    if is_private:
        account.pop("files", None)
        account["records"] = f"not counted here, as ε would not cover it{SHOWS_COUNTS}"
    elif "records" not in account and all(size_of(source) is not None for source in sources):
        used = sum({id(source): len(source) for source in sources}.values())  # splits may be one
        is_cut = any(isinstance(note, Partial) for note in data.notes)
        is_whole = not (is_cut or data.dropped or isinstance(data.train, UnitExamples))
        account["records"] = str(Count(used, "examples")) if is_whole else f"{used:,} used"
    return [(name, account[name]) for name in ("files", "records", "fields") if name in account]


def long_form(data: Dataset) -> list[Fact]:
    """Returns the short form with more names, the splits, and a line for each column."""
    assert data.schema is not None
    splits = SPLITS[:2] if data.test_is_validation else SPLITS
    numbers = {split: size_of(getattr(data, split)) for split in splits}
    sizes = ", ".join(
        f"{n:,} {split}" if n else f"a stream to {split}" for split, n in numbers.items()
    )
    details = [("data", f"{data.name}: {sizes}")]
    lines = short_form(data, LONG)
    if isinstance(targets := data.schema.targets, Classes):
        for split in splits[1:]:
            if (counts := _class_counts(getattr(data, split), targets)) is not None:
                details.append((split, _counted(targets.names or (), counts, LONG)))
    details += _columns(data)
    details = [(name, printable(text)) for name, text in details]
    return [details[0], *lines, *details[1:]]


def _inputs_text(data: Dataset, most: int) -> str:
    assert data.schema is not None
    inputs = data.schema.any_inputs
    if isinstance(inputs, TableInputs):
        names = [
            f"{c.name} ({len(c.features):,} categories)"
            if isinstance(c, Category)
            else c.name + (f" (date: {', '.join(['trend', *c.cycles])})" if c.date else "")
            for c in inputs.columns
        ]
        size = f"{len(inputs.features):,} features of {len(names):,} columns"
        origins = dict.fromkeys(ORIGINS[column.origin] for column in inputs.columns)
        return f"{size}, {' and '.join(origins)}: {listed(names, most)}"
    if isinstance(inputs, TextInputs):
        return f"up to {inputs.context:,} tokens of {listed(list(inputs.columns), most)}"
    if isinstance(inputs, TokenInputs):
        return f"{inputs.context:,} tokens of a vocabulary of {inputs.vocabulary:,}"
    scale = ""
    if inputs.mean is not None and not data.schema.by_client:
        mean, deviation = (
            listed([f"{value:.3g}" for value in values or ()], 3)
            for values in (inputs.mean, inputs.deviation)
        )
        scale = f"; mean {mean} and deviation {deviation}, {ORIGINS[inputs.origin]}"
    if isinstance(inputs, ImageInputs):
        crop = f", cropped from {inputs.resize}" if inputs.resize else ""
        return f"{inputs.color} images of {inputs.size} × {inputs.size} pixels{crop}{scale}"
    arrays: Any = leaves(data.specification.example_of(data.unit)["inputs"])
    return ", ".join(f"{name} {kind.dtype} {kind.shape}".strip() for name, kind in arrays) + scale


def _classes_text(data: Dataset, classes: Classes, most: int, is_private: bool) -> str:
    names, counts = classes.names or (), None if is_private else _class_counts(data.train, classes)
    text = listed(names, most) if counts is None else _counted(names, counts, most)
    column = f" of `{classes.column}`" if classes.column else ""
    if classes.weights is not None:
        text += f"; weights {listed([f'{weight:.3g}' for weight in classes.weights], most)}"
    return f"{len(names):,}{column}: {text}"


def _class_counts(source: Any, classes: Classes) -> np.ndarray | None:
    """Returns None for a source that would have to read all examples to know their classes."""
    targets = vars(source).get("targets") if hasattr(source, "__dict__") else None
    targets = getattr(source, "arrays", {}).get("targets", targets)
    if not isinstance(targets, np.ndarray) or targets.ndim != 1:
        return None
    return np.bincount(targets[targets >= 0], minlength=len(classes.names or ()))


def _columns(data: Dataset) -> Iterator[Fact]:
    """Yields a line for each column of a table. Categories have their counts in training."""
    assert data.schema is not None
    inputs, targets = data.schema.inputs, data.schema.targets
    if not isinstance(inputs, TableInputs):
        return
    features, start = getattr(data.train, "inputs", None), 0
    for column in inputs.columns:
        end = start + len(column.features)
        if isinstance(column, Number):
            text = _number_text(column)
        elif features is None:
            text = listed(column.categories or (), LONG)
        else:
            counts = np.count_nonzero(features[:, start:end], axis=0)
            text = _counted(column.categories or (), counts, LONG)
        yield column.kind, f"{column.name}, {ORIGINS[column.origin]}: {text}"
        start = end
    for column in targets.columns if isinstance(targets, Values) else ():
        yield "target", f"{column.name}, {ORIGINS[column.origin]}: {_number_text(column)}"


def _number_text(number: Number) -> str:
    values = {name: getattr(number, name) for name in ("mean", "deviation", "low", "high", "fill")}
    text = ", ".join(f"{name} {value:.6g}" for name, value in values.items() if value is not None)
    return text if number.count is None else f"{text} ({number.count:,} values)"


def _counted(names: Sequence[str], counts: np.ndarray, most: int) -> str:
    return listed([f"{name} ({n:,})" for name, n in zip(names, counts, strict=False)], most)
