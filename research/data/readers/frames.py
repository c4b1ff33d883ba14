"""Reads tables that are in memory: data frames, Arrow tables, and dicts and lists."""

import contextlib
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import pyarrow as pa
from pyarrow import types

from research.data.readers.interface import BATCH_ROWS, Batch, Cells, Reading, batch_rows
from research.errors import UserError


def frame_batches(frame: Any, reading: Reading) -> Iterator[Batch]:
    """Yields the rows of a table in memory."""
    if hasattr(frame, "iloc"):
        yield from _pandas_batches(frame if frame.ndim == 2 else frame.to_frame().T, reading)
    elif hasattr(frame, "__arrow_c_stream__"):
        table = pa.table(frame)
        chosen = reading.choose(table.column_names)
        for start in range(0, len(table), BATCH_ROWS):
            part = table.slice(start, BATCH_ROWS)
            columns = {name: arrow_cells(name, part[name], reading) for name in chosen}
            yield Batch(columns, start + 1 + np.arange(len(part)))
    else:
        yield from python_batches(frame, reading)


def python_batches(table: Any, reading: Reading) -> Iterator[Batch]:
    """Yields the rows of a list of dicts, a dict of columns, or a dict that is a single row."""
    if isinstance(table, np.ndarray) and table.dtype.names:
        table = {name: table[name] for name in table.dtype.names}
    if isinstance(table, Mapping) and not all(map(_is_column, table.values())):
        table = [table]
    if isinstance(table, list | tuple) and all(isinstance(row, Mapping) for row in table):
        names = dict.fromkeys(name for row in table for name in row)
        table = {name: [row.get(name) for row in table] for name in names}
    if not isinstance(table, Mapping):
        raise UserError(
            f"{reading.name} is a {type(table).__name__} without names of columns: give a data "
            'frame, rows such as [{"age": 50}], or columns such as {"age": [50]}'
        )
    columns = {
        str(name): values if isinstance(values, list | np.ndarray) else list(values)
        for name, values in table.items()
    }
    lengths = sorted({len(values) for values in columns.values()})
    if len(lengths) > 1:
        raise UserError(
            f"{reading.name} has columns of {lengths[0]} and {lengths[-1]} values: give each "
            "column a value for every row"
        )
    if columns:
        chosen = reading.choose(list(columns))
        for start in range(0, lengths[0], rows := batch_rows(len(chosen))):
            lines = 1 + np.arange(start, min(start + rows, lengths[0]))
            parts = {name: columns[name][start : start + rows] for name in chosen}
            yield Batch({name: reading.cells(name, parts[name], lines) for name in chosen}, lines)


def arrow_cells(name: str, values: Any, reading: Reading) -> Cells:
    """Returns an Arrow array as texts, numbers or booleans. Dates become texts."""
    if isinstance(values, pa.ChunkedArray):
        values = values.combine_chunks()
    if types.is_dictionary(values.type):
        values = values.dictionary_decode()
    if values.type in (pa.binary(), pa.large_binary(), pa.binary_view()):
        with contextlib.suppress(pa.ArrowInvalid):  # Hive and Impala store texts without their type
            values = values.cast(pa.string())
    kind = values.type
    is_text = types.is_string(kind) or types.is_large_string(kind) or types.is_string_view(kind)
    if is_text or types.is_date(kind) or types.is_time(kind) or types.is_timestamp(kind):
        values = values.cast(pa.string())
        values.validate(full=True)
    elif types.is_float32(kind) and name in reading.stated:
        if name not in reading.options.numbers:  # the class 0.1, and not 0.100000001490116
            values = values.cast(pa.string()).cast(pa.float64())
    elif types.is_decimal(kind) and kind.scale == 0 and name in reading.options.names:
        values = values.cast(pa.string())
    elif types.is_decimal(kind) or types.is_null(kind) or types.is_floating(kind):
        values = values.cast(pa.float64())
    elif not (types.is_integer(kind) or types.is_boolean(kind)):
        reading.refuse_type(name, str(kind))
        values = pa.nulls(len(values), pa.float64())
    return Cells(values, is_typed=True)


def _is_column(values: Any) -> bool:
    return isinstance(values, list | tuple | range) or getattr(values, "ndim", 0) > 0


def _pandas_batches(frame: Any, reading: Reading) -> Iterator[Batch]:
    names = [name if name in reading.stated else str(name).strip() for name in frame.columns]
    columns = {name: frame.iloc[:, i] for i, name in enumerate(names)}
    index = {
        str(name): frame.index.get_level_values(name).to_series()
        for name in frame.index.names
        if name is not None and str(name) not in columns
    }
    hidden = dict.fromkeys(index, "it is the index of the data frame")
    chosen = reading.choose([*names, *index], hidden)
    columns |= index
    for start in range(0, len(frame), BATCH_ROWS):
        lines = 1 + np.arange(start, min(start + BATCH_ROWS, len(frame)))
        cells = {}
        for name in chosen:
            part = columns[name].iloc[start : start + BATCH_ROWS]
            try:
                cells[name] = arrow_cells(name, pa.array(part, from_pandas=True), reading)
            except pa.ArrowException, OverflowError, UnicodeError:  # values of several types
                objects = part.astype(object).where(part.notna(), None)
                cells[name] = reading.cells(name, objects, lines)
        yield Batch(cells, lines)
