"""Turns a model's outputs into a table of predictions, batch by batch, and writes it as CSV."""

import csv
import functools
import json
import math
import re
import types
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import Protocol, TextIO

import jax
import numpy as np

from research.base import Tree
from research.base.plain_text import csv_cell, listed, printable
from research.data.new_records import Chunk
from research.data.schema import Classes, Labels, Values
from research.data.schema.record import Targets
from research.data.source import map_arrays
from research.data.user_examples import count
from research.errors import UserError

BATCH_VALUES = 2**18
"""Number of input values that the model gets at a time, which bounds its activations."""

MIN_BATCH = 8
MAX_BATCH = 4096

MAX_LINES = 30
"""Number of entries of a result that IPython shows."""


class _Printer(Protocol):
    """The part of IPython's printer that a result uses."""

    def text(self, text: str) -> None: ...


class ShortDict(dict[str, Tree]):
    """A dict that IPython shows with one short line for each of its first entries."""

    def _repr_pretty_(self, printer: _Printer, cycle: bool) -> None:
        shown = list(self.items())[:MAX_LINES]
        lines = [f"{name!r:.60}: {_short(value)}" for name, value in shown]
        if len(self) > MAX_LINES:
            lines.append(f"... and {len(self) - MAX_LINES:,} more")
        printer.text("{" + ",\n ".join(lines) + "}")


def _short(value: object) -> str:
    with np.printoptions(threshold=6, precision=4):
        text = f"{value:.6g}" if isinstance(value, float) else " ".join(repr(value).split())
    if len(text) <= 120:
        return text
    if isinstance(value, dict):
        return f"<dict with {listed([*map(str, value)], 6):.200}>"
    return f"<list of {len(value):,}>" if isinstance(value, list) else f"{text[:100]}..."


class Predictions(ShortDict):
    """Columns with a row for each record. `pandas.DataFrame(predictions)` converts them.

    prediction          the name or number of the likeliest class, or the value in its own unit
    probability_NAME    the probability of each class
    entropy             ensembles: the uncertainty about the class (nats)
    disagreement        ensembles: the part of it that comes from differences between members
    deviation           ensembles: the standard deviation of the members' values
    file                the file of an image

    Several values or labels have `prediction_NAME` and `deviation_NAME`.
    """

    classes: tuple[str, ...] = ()
    """Names of the classes or labels, in the order of the model."""
    notes: tuple[str, ...] = ()
    """Sentences about the values that were replaced, and the rows without a prediction."""

    @property
    def probabilities(self) -> np.ndarray:
        """The probabilities of all `classes`, `[records, classes]`."""
        if not self.classes:
            raise UserError(f"this model predicts no classes: use the columns {', '.join(self)}")
        return np.stack([self[f"probability_{name}"] for name in self.classes], axis=1)


Columns = dict[str, np.ndarray]


def prediction_columns(
    results: dict[str, Tree], targets: Targets | None, chunk: Chunk
) -> Predictions:
    """Returns the decoded `results` of a chunk of records as columns with the targets' names."""
    classes: tuple[str, ...] = ()
    if targets is None or "outputs" in results:
        columns = _output_columns(results["outputs"])
    elif isinstance(targets, Values):
        names = [column.name for column in targets.columns]
        columns = _named("prediction", results["values"], names)
        if "deviation" in results:
            columns |= _named("deviation", results["deviation"], names)
    else:
        classes = targets.names or ()
        columns = _class_columns(results["probabilities"], targets, classes)
        if "deviation" in results:
            columns |= _named("deviation", results["deviation"], classes)
    columns |= {name: results[name] for name in ("entropy", "disagreement") if name in results}
    if chunk.is_usable is not None and not chunk.is_usable.all():
        for name, values in columns.items():
            columns[name] = values.copy()
            columns[name][~chunk.is_usable] = None if values.dtype == object else np.nan
    for name in chunk.names.keys() & columns.keys():
        raise UserError(f"--keep {name} has the name of a predicted column: rename it in the table")
    predictions = Predictions(chunk.names | columns)
    predictions.classes = classes
    return predictions


_NUMBER = re.compile(r"-?(0|[1-9][0-9]{0,14})(\.[0-9]*[1-9])?")
"""A name that loses nothing as a number, unlike the codes `01` and `1.10`."""


def as_labels(predicted: np.ndarray, classes: Sequence[str]) -> np.ndarray:
    """Returns `predicted` classes as numbers if all `classes` are numbers. As texts, they would
    equal none of the user's labels. A row without a prediction keeps its None."""
    if not all(_NUMBER.fullmatch(name) for name in classes):
        return predicted
    numbers = {name: json.loads(name) for name in classes}
    return np.array([numbers.get(name) for name in predicted])


def _output_columns(outputs: Tree) -> Columns:
    """Returns a column for each array of a model whose outputs the schema does not explain."""
    columns = {}
    for path, array in jax.tree.leaves_with_path(outputs):
        keys = [jax.tree_util.keystr((key,), simple=True) for key in path]
        columns["_".join(["output", *keys])] = array
    if not columns:
        raise UserError("this model has no output for each record: return one from its call")
    return columns


def _class_columns(
    probabilities: np.ndarray, targets: Classes | Labels, names: Sequence[str]
) -> Columns:
    """Returns the predicted class or labels, and each of the `probabilities` [records, names]."""
    if isinstance(targets, Classes):
        likeliest = np.array(names, object)[probabilities.argmax(axis=1)]
        likeliest[np.isnan(probabilities).any(axis=1)] = None
        columns = {"prediction": likeliest}
    else:
        columns = _named("prediction", probabilities > 0.5, names)
    for name, column in zip(names, probabilities.T, strict=True):
        columns[f"probability_{name}"] = column
    return columns


def _named(prefix: str, values: np.ndarray, names: Sequence[str]) -> Columns:
    if len(names) == 1:
        return {prefix: values[:, 0]}
    return {f"{prefix}_{name}": column for name, column in zip(names, values.T, strict=True)}


def in_batches(function: Callable[[Tree], Tree], inputs: Tree) -> Tree:
    """Returns `function(inputs)`, computed in batches. An output without a row for each record,
    such as a penalty, becomes None."""

    def outputs_for(rows: np.ndarray, used: int) -> Tree:
        outputs = function(map_arrays(lambda array: array[rows], inputs))
        return jax.tree.map(lambda x: x[:used] if x.shape[:1] == rows.shape else None, outputs)

    parts = [outputs_for(rows, used) for rows, used in batch_rows(inputs)]
    return jax.tree.map(lambda *arrays: np.concatenate(arrays), *parts)


def batch_rows(inputs: Tree) -> Iterator[tuple[np.ndarray, int]]:
    """Yields the rows of each batch of `inputs`, and how many of them are no padding.

    The size of the batches is a power of 2, so that few programs are compiled.
    """
    records = count({"inputs": inputs})
    values_per_record = sum(array[:1].size for array in jax.tree.leaves(inputs))
    limit = np.clip(BATCH_VALUES // max(values_per_record, 1), MIN_BATCH, MAX_BATCH)
    size_that_fits = 2 ** int(np.log2(limit))
    size_for_all = max(2 ** (records - 1).bit_length(), MIN_BATCH)
    size = min(size_that_fits, size_for_all)
    for start in range(0, records, size):
        rows = np.minimum(np.arange(start, start + size), records - 1)  # the last record pads
        yield rows, min(size, records - start)


def write_csv(parts: Iterable[Predictions], file: TextIO, kept: Collection[str] = ()) -> int:
    """Writes the predictions as CSV, and returns their number. The columns `kept` are not rounded.

    Texts cannot act as formulas in a spreadsheet, or as commands in a terminal.
    """
    # Python quotes a text with a carriage return only if the rows end with one.
    line_feeds = types.SimpleNamespace(write=lambda row: file.write(row[:-2] + "\n"))
    writer = csv.writer(line_feeds, lineterminator="\r\n")

    def text(value: object) -> object:
        if isinstance(value, str) and file.isatty():
            value = printable(value)
        return csv_cell(value)

    def cells(name: str, values: np.ndarray) -> list[object]:
        if values.dtype.kind in "Obiu":  # texts, flags and whole numbers
            return list(map(functools.cache(text), values.tolist()))
        pattern = _number_format(name, kept)
        numbers = values.astype(float).tolist()
        return ["" if math.isnan(number) else pattern % number for number in numbers]

    records = 0
    for part in parts:
        columns = {}
        for name, values in part.items():
            for heading, column in _flat_columns(name, values).items():
                columns[heading] = cells(name, column)
        if not records:
            writer.writerow(map(text, columns))
        writer.writerows(zip(*columns.values(), strict=True))
        records += len(next(iter(columns.values())))
    return records


def _flat_columns(name: str, values: np.ndarray) -> Columns:
    """Returns `values` [records, ...] as columns with one value for each record."""
    if values.ndim == 1:
        return {name: values}
    flat = values.reshape(len(values), -1)
    return {f"{name}_{number}": column for number, column in enumerate(flat.T)}


def _number_format(name: str, kept: Collection[str]) -> str:
    if name in kept:
        return "%.15g"
    if name.startswith("prediction"):
        return "%.9g"  # all digits of a float32
    return "%.6g"
