"""Reads Parquet and Arrow files, and folders of them from Spark, pandas, DuckDB or `datasets`."""

import contextlib
import functools
import json
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import numpy as np
import pyarrow as pa
import pyarrow.parquet

from research.data.files.file_contents import ARROW_STREAM, parse_json
from research.data.readers.frames import arrow_cells
from research.data.readers.interface import Batch, Cells, Reading, batch_rows
from research.errors import UserError


def parquet_batches(files: list[Path], folder: Path | None, reading: Reading) -> Iterator[Batch]:
    """Yields the rows of all files. Folders such as `city=Bonn` below `folder` add a column."""
    first: list[str] = []
    rows = 0
    for path in files:
        reading.file_rows.append(0)
        with opened(path) as (schema, read, _):
            keys = _partition(path, folder, schema.names)
            names = [*schema.names, *keys]
            hidden = _pandas_index(schema)
            if not first:
                first = [name for name in names if name not in hidden]
                chosen = reading.choose(names, hidden)
            elif different := (set(names) - set(hidden) ^ set(first)) | set(chosen) - set(names):
                raise UserError(
                    f"only one of {files[0]} and {path} has the column `{min(different)}`: give a "
                    "folder whose files all have the same columns"
                )
            stored = [name for name in chosen if name not in keys]
            for batch in read(batch_rows(len(stored)), columns=stored):
                columns = {
                    name: Cells(pa.repeat(pa.scalar(keys[name], pa.string()), len(batch)))
                    if name in keys
                    else arrow_cells(name, batch[name], reading)
                    for name in chosen
                }
                yield Batch(columns, rows + 1 + np.arange(len(batch)))
                rows += len(batch)
                reading.file_rows[-1] += len(batch)


def stored_rows(
    path: Path, column: str = "", groups: list[int] | None = None
) -> Iterator[dict[str, Any]]:
    """Yields the rows of a file, or of some row `groups`, as objects. If the file has the `column`,
    they have no other."""
    with opened(path, groups) as (schema, read, _):
        names = [column] if column and column in schema.names else schema.names
        types = {field.name: field.type for field in schema if field.name in names}
        for batch in read(256, columns=names):  # a row can be a book or a photo
            for row in batch.select(names).to_pylist(maps_as_pydicts="lossy"):
                yield {name: _plain(row[name], kind) for name, kind in types.items()}


def _plain(value: Any, kind: pa.DataType) -> Any:
    """Returns a value as it was before Arrow stored it. Arrow fills the keys that an object lacks
    with nulls, and `datasets` stores objects with differing keys as JSON text."""
    if isinstance(value, str) and isinstance(kind, pa.JsonType):
        with contextlib.suppress(ValueError):  # it stays a text
            return parse_json(value)
    if isinstance(value, dict) and pa.types.is_struct(kind):
        present = [field for field in kind if value[field.name] is not None]
        return {field.name: _plain(value[field.name], field.type) for field in present}
    if isinstance(value, dict) and pa.types.is_map(kind):
        return {key: _plain(item, kind.item_type) for key, item in value.items()}
    if isinstance(value, list) and hasattr(kind, "value_type"):
        return [_plain(item, kind.value_type) for item in value]
    return value


def image_columns(path: Path) -> tuple[str, dict[str, dict[int, str]]]:
    """Returns the column with images as `datasets` stores them, and the names of the classes in
    each column that has some. Raises UserError unless exactly one column has images."""
    with opened(path) as (schema, _, _):
        images = [each.name for each in schema if re.match("struct<.*bytes: ", str(each.type))]
    if len(images) != 1:
        raise UserError(
            f"{path} has {len(images)} columns of images with `bytes`, but needs one: remove the "
            "others, or read a table with --data parquet"
        )
    classes = {}
    with contextlib.suppress(TypeError, KeyError, ValueError):
        features = json.loads(schema.metadata[b"huggingface"])["info"]["features"]
        classes = {n: features[n]["names"] for n in schema.names if "names" in features.get(n, ())}
    return images[0], {n: dict(enumerate(c)) for n, c in classes.items() if len({*c}) == len(c)}


@contextlib.contextmanager
def opened(path: Path, groups: list[int] | None = None) -> Iterator[tuple[Any, Any, int]]:
    """Returns the schema of a file, a function that yields batches of a number of rows with some
    `columns`, and the number of row groups."""
    with path.open("rb") as file:
        try:
            start = file.read(6)
            file.seek(0)
            if start == b"ARROW1":
                reader = pa.ipc.open_file(file)
                stored = map(reader.get_batch, range(reader.num_record_batches))
                yield reader.schema, functools.partial(_arrow_batches, stored), 1
            elif start.startswith(ARROW_STREAM):
                reader = pa.ipc.open_stream(file)
                yield reader.schema, functools.partial(_arrow_batches, reader), 1
            else:
                parquet = pyarrow.parquet.ParquetFile(file, buffer_size=2**20, pre_buffer=False)
                read = functools.partial(parquet.iter_batches, row_groups=groups, use_threads=False)
                yield parquet.schema_arrow, read, parquet.num_row_groups
        except (pa.ArrowException, OSError, UnicodeError) as error:
            reason = str(error).partition("\n")[0]
            raise UserError(
                f"{path} is no Parquet file, or is cut off or damaged ({reason}): write it again"
            ) from error


def _arrow_batches(batches: Iterable[Any], rows: int, columns: list[str]) -> Iterator[Any]:
    for stored in batches:
        yield from (stored.slice(start, rows) for start in range(0, len(stored), rows))


def _partition(path: Path, folder: Path | None, stored: list[str]) -> dict[str, str | None]:
    parts = path.relative_to(folder).parts[:-1] if folder else ()
    pairs = [map(unquote, part.split("=", 1)) for part in parts if "=" in part]
    return {
        name: None if value == "__HIVE_DEFAULT_PARTITION__" else value
        for name, value in pairs
        if name not in stored
    }


def _pandas_index(schema: Any) -> dict[str, str]:
    """Returns the columns that pandas does not show as columns, with the reason."""
    try:
        index = list(json.loads(schema.metadata[b"pandas"])["index_columns"])
    except TypeError, KeyError, ValueError, RecursionError:
        index = []
    return {
        name: "it is the index that pandas stored"
        for name in schema.names
        if name in index or name.startswith(("__index_level_", "__null_dask_index__", "Unnamed: 0"))
    }
