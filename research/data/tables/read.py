"""Reads a table of raw columns from a file."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

from research.data.tables.csv_file import read_csv
from research.data.tables.parquet_file import read_parquet
from research.data.tables.table import Choose, ReadOptions, Table


def read_table(source: Any, options: ReadOptions | None = None, choose: Choose = iter) -> Table:
    """Returns the columns that `choose` names (default: all)."""
    options, path = options or ReadOptions(), Path(source)
    texts = (*options.texts, *options.names)
    if options.kind == "parquet" or path.suffix == ".parquet":
        return read_parquet(path, texts, choose)
    dialect = options.separator, options.decimal, options.encoding
    return read_csv(path, *dialect, options.missing_values, texts, choose)


def read_chunks(
    source: Any, options: ReadOptions | None = None, choose: Choose = iter, rows: int = 65_536
) -> Iterator[Table]:
    """Yields the table in parts of at most `rows` rows."""
    table = read_table(source, options, choose)
    for start in range(0, len(table), rows):
        yield table.select(slice(start, start + rows))
