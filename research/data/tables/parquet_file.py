"""Reads Parquet files with pyarrow, an optional dependency."""

from pathlib import Path
from typing import Any

import numpy as np

from research.data.tables.table import Choose, Column, Table
from research.errors import UserError
from research.extras import install_command


def read_parquet(path: Path, categories: tuple[str, ...], choose: Choose) -> Table:
    """Returns the columns of a Parquet file that `choose` names.

    The columns `categories` have texts, even if all are numbers. Raises UserError for another file,
    and for columns that have neither numbers nor texts.
    """
    try:
        import pyarrow.parquet
    except ImportError as error:
        raise UserError(
            f"--data parquet needs pyarrow: run `{install_command('parquet')}`, or "
            "save the table as CSV"
        ) from error
    try:
        file = pyarrow.parquet.ParquetFile(path)
        table = file.read(columns=list(choose(file.schema_arrow.names)))
    except pyarrow.ArrowException as error:
        raise UserError(f"{path} is no Parquet file: {str(error).splitlines()[0]}") from error
    columns = {name: _to_column(path, name, table[name]) for name in table.column_names}
    for name in set(categories) & set(columns):
        columns[name] = columns[name].as_text()
    return Table(str(path), columns, np.arange(1, len(table) + 1))


def _to_column(path: Path, name: str, values: Any) -> Column:
    """Returns a column of numbers or texts. Dictionary-encoded texts are texts."""
    from pyarrow import types

    kind = values.type.value_type if types.is_dictionary(values.type) else values.type
    if types.is_string(kind) or types.is_large_string(kind):
        return Column(np.array(values.to_pylist(), object))
    if types.is_boolean(kind) or types.is_integer(kind) or types.is_floating(kind):
        return Column(values.cast("float64").to_numpy())
    if types.is_decimal(kind) or types.is_null(kind):
        return Column(values.cast("float64").to_numpy())
    raise UserError(
        f"{path}: column `{name}` has the type {kind}, which is neither a number nor a text: leave "
        "it out with --data.ignore"
    )
