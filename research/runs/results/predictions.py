"""Turns a model's outputs into a table of predictions, batch by batch, and writes it as CSV."""

import csv
import functools
import types
from collections.abc import Iterable, Iterator
from typing import Any, TextIO

import jax
import numpy as np

from research.base.plain_text import csv_cell, listed, printable
from research.data.new_records import Chunk
from research.data.schema import Classes, Labels, Values
from research.data.source import map_arrays
from research.data.user_examples import count
from research.errors import UserError

BATCH_VALUES = 2**18
"""Number of input values that the model gets at a time, which bounds its activations."""


MAX_BATCH = 4096


MAX_LINES = 30
"""Number of entries of a result that IPython shows."""


class ShortDict(dict[str, Any]):
    """A dict that IPython shows with one short line for each of its first entries."""

    def _repr_pretty_(self, printer: Any, cycle: bool) -> None:
        lines = [f"{name!r:.60}: {_short(value)}" for name, value in [*self.items()][:MAX_LINES]]
        lines += [f"... and {len(self) - MAX_LINES:,} more"] * (len(self) > MAX_LINES)
        printer.text("{" + ",\n ".join(lines) + "}")


def _short(value: Any) -> str:
    with np.printoptions(threshold=6, precision=4):
        text = f"{value:.6g}" if isinstance(value, float) else " ".join(repr(value).split())
    if len(text) <= 120:
        return text
    if isinstance(value, dict):
        return f"<dict with {listed([*map(str, value)], 6):.200}>"
    return f"<list of {len(value):,}>" if isinstance(value, list) else f"{text[:100]}..."


class Predictions(ShortDict):
    """Columns with a row for each record. `pandas.DataFrame(predictions)` converts them.

    prediction          the name of the likeliest class, or the value in its own unit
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


def prediction_columns(results: dict[str, Any], targets: Any, chunk: Chunk) -> Predictions:
    """Returns the decoded `results` of a chunk of records as columns with the targets' names."""
    columns, classes = {}, ()
    if "outputs" in results:
        if not jax.tree.leaves(results["outputs"]):
            raise UserError("this model has no output for each record: return one from its call")
        for path, array in jax.tree_util.tree_leaves_with_path(results["outputs"]):
            columns[
                "_".join(["output", *(jax.tree_util.keystr((k,), simple=True) for k in path)])
            ] = array
    elif isinstance(targets, Values):
        names = [column.name for column in targets.columns]
        columns |= _named("prediction", results["values"], names)
    else:
        names, probabilities = targets.names, results["probabilities"]
        classes = names
        if isinstance(targets, Classes):
            columns["prediction"] = np.array(names, object)[probabilities.argmax(axis=1)]
            columns["prediction"][np.isnan(probabilities).any(axis=1)] = None
        elif isinstance(targets, Labels):
            columns |= _named("prediction", probabilities > 0.5, names)
        columns |= {f"probability_{n}": p for n, p in zip(names, probabilities.T, strict=True)}
    if "deviation" in results:
        columns |= _named("deviation", results["deviation"], names)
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


def _named(prefix: str, values: np.ndarray, names: Any) -> dict[str, np.ndarray]:
    if len(names) == 1:
        return {prefix: values[:, 0]}
    return {f"{prefix}_{name}": column for name, column in zip(names, values.T, strict=True)}


def in_batches(function: Any, inputs: Any) -> Any:
    """Returns `function(inputs)`, computed in batches. An output without a row for each record,
    such as a penalty, becomes None."""
    parts = []
    for rows, used in batch_rows(inputs):
        outputs = function(map_arrays(lambda array, rows=rows: array[rows], inputs))
        shape = rows.shape
        parts.append(
            jax.tree.map(lambda x, n=used, s=shape: x[:n] if x.shape[:1] == s else None, outputs)
        )
    return jax.tree.map(lambda *arrays: np.concatenate(arrays), *parts)


def batch_rows(inputs: Any) -> Iterator[tuple[np.ndarray, int]]:
    """Yields the rows of each batch of `inputs`, and how many of them are no padding.

    The size of the batches is a power of 2, so that few programs are compiled.
    """
    records = count({"inputs": inputs})
    values = sum(array[:1].size for array in jax.tree.leaves(inputs))
    most = np.clip(BATCH_VALUES // max(values, 1), 8, MAX_BATCH)
    size = min(2 ** int(np.log2(most)), max(2 ** (records - 1).bit_length(), 8))
    for start in range(0, records, size):
        yield np.minimum(np.arange(start, start + size), records - 1), min(size, records - start)


def write_csv(parts: Iterable[Predictions], file: TextIO, kept: Iterable[str] = ()) -> int:
    """Writes the predictions as CSV, and returns their number. The columns `kept` are not rounded.

    Texts cannot act as formulas in a spreadsheet, or as commands in a terminal.
    """
    # Python quotes a text with a carriage return only if the rows end with one.
    line_feeds = types.SimpleNamespace(write=lambda row: file.write(row[:-2] + "\n"))
    writer, records = csv.writer(line_feeds, lineterminator="\r\n"), 0

    def text(value: Any) -> Any:
        return csv_cell(printable(value) if file.isatty() and isinstance(value, str) else value)

    def cells(name: str, values: np.ndarray) -> list[Any]:
        if values.dtype.kind in "Obiu":
            return list(map(functools.cache(text), values.tolist()))
        digits = "%.15g" if name in kept else "%.9g" if name.startswith("prediction") else "%.6g"
        return ["" if value != value else digits % value for value in values.astype(float).tolist()]

    for part in parts:
        columns: dict[str, Any] = {}
        for name, values in part.items():
            flat = values.reshape(len(values), -1).T
            names = [name] if values.ndim == 1 else [f"{name}_{i}" for i in range(len(flat))]
            columns |= {each: cells(name, column) for each, column in zip(names, flat, strict=True)}
        if not records:
            writer.writerow(map(text, columns))
        writer.writerows(zip(*columns.values(), strict=True))
        records += len(next(iter(columns.values())))
    return records
