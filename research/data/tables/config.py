"""Tables in a user's files: CSV and Parquet."""

import hashlib
import json
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Literal

import numpy as np

from research.configuration import Decay, InnerShare, PositiveInt, nearest
from research.data.array_examples import specification_of
from research.data.coupling import SCALING, SPLIT
from research.data.dataset import Dataset, LabeledArrays, NaturalClients
from research.data.splits import draw_splits, number_clients
from research.data.tables.by_client import check_own_preparation, encode_client
from research.data.tables.encoding import (
    Feature,
    Problem,
    check_texts,
    couplings_of,
    encode_table,
    encode_targets,
)
from research.data.tables.numbers import Decimal
from research.data.tables.read import read_table
from research.data.tables.table import MISSING_VALUES, ReadOptions, Table
from research.errors import UserError
from research.json_settings import to_json
from research.paths import FilePath

if TYPE_CHECKING:
    from research.models.specification import Specification


@dataclass(frozen=True)
class TableFile:
    """A table in a file of your own. Its columns have names."""

    path: FilePath = ""
    """Path of the file. This option is required."""

    target: str | tuple[str, ...] = ()
    """Column to predict, or several columns of numbers. This option is required."""

    problem: Problem = "auto"
    """Whether the target has classes or numbers. auto: classes, if it has texts, or at most 10
    different whole numbers."""

    classes: tuple[str, ...] = ()
    """Classes of the target, in the order of their numbers (empty: those that the table has)."""

    inputs: tuple[str, ...] = ()
    """Columns that the model sees (empty: all others)."""

    ignore: tuple[str, ...] = ()
    """Columns to leave out, such as names and dates."""

    client: str = ""
    """Column that says which client owns a row, such as `hospital`, for federated algorithms with
    --algorithm.partition natural."""

    categories: tuple[str, ...] = ()
    """Columns of numbers that are no quantities, such as postal codes, or texts with more than 100
    different values."""

    scaling: Literal["all", "client"] = "all"
    """Training rows whose mean and deviation standardize the numbers: all, or those of the same
    client. With client, no owner has to know the rows of others, and each one splits its own."""

    missing: Literal["refuse", "drop", "fill"] = "refuse"
    """What to do with missing values. drop: leaves out these rows. fill: uses the mean of a column
    of numbers, and no category for texts."""

    validation: InnerShare = 0.1
    """Share of the rows that is held out for validation."""

    test: Decay = 0.1
    """Share of the rows that is held out for the test."""

    batch: PositiveInt = 32
    """Number of rows per step, over all devices."""

    def read(self) -> Table:
        """Returns the table in the file."""
        raise NotImplementedError

    def load(self) -> Dataset:
        """Returns the table as a data set. A fixed shuffle splits the rows.

        Raises UserError, with the column and line, for missing values and unknown columns.
        """
        if not self.path:
            raise UserError("--data.path is empty: add the path of your table")
        if Path(self.path).is_dir():
            raise UserError(f"{self.path} is no file: give the table with your examples")
        table = self.read()
        targets = self._targets()
        inputs = [name for name in table.columns if name not in (*targets, self.client)]
        table = self._without_missing_values(table, targets, inputs)
        check_texts(table, inputs, self.categories)
        client_names: tuple[str, ...] = ()
        owners = None
        if self.client:
            column = table.columns[self.client].as_text()
            client_names, owners = number_clients(column.values, len(table))
        if self.scaling == "client":
            data = self._load_by_client(table, client_names, owners)
            return replace(data, couplings=(SCALING.within_clients(), SPLIT.within_clients()))
        splits = draw_splits(len(table), owners, self.validation, self.test)

        train = table.select(splits[0])
        features = [Feature.of(name, train.columns[name]) for name in inputs]
        input_rows = encode_table(table, features)
        target_rows, classes = encode_targets(table, targets, self.problem, splits[0], self.classes)
        parts = [LabeledArrays(input_rows[rows], target_rows[rows]) for rows in splits]
        clients = None if owners is None else [owners[rows] for rows in splits]
        columns = [name for feature in features for name in feature.names]
        data = self._dataset(parts, classes, columns, client_names, clients)
        return replace(data, couplings=(*couplings_of(features, classes, self.classes), SPLIT))

    def of_client(self, path: str) -> "TableFile":
        """Returns the settings of a single client, whose table is in `path`."""
        return replace(self, path=path, client="")

    def specification_of_clients(self) -> "Specification":
        """Returns the shapes that all clients have. Raises UserError if a client needs the rows of
        others to prepare its own."""
        if self.scaling != "client":
            raise UserError(
                "--data.scaling all uses the mean of all rows, which no site may see: use "
                "--data.scaling client, also in the simulation"
            )
        check_own_preparation(self)
        example = {
            "inputs": np.zeros(len(self.inputs), np.float32),
            "targets": np.zeros((), np.int32 if self.classes else np.float32),
        }
        return specification_of(example, len(self.classes) or None)

    def _load_by_client(
        self, table: Table, names: tuple[str, ...], owners: np.ndarray | None
    ) -> Dataset:
        """Returns the data set in which each client has prepared its rows alone."""
        if owners is None:  # the file of a single client
            parts = encode_client(table, self)
            return self._dataset(parts, len(self.classes) or None, self.inputs, (), None)
        by_client = [
            encode_client(table.select(np.flatnonzero(owners == number)), self)
            for number in range(len(names))
        ]
        parts, clients = [], []
        for split in zip(*by_client, strict=True):
            parts.append(
                LabeledArrays(
                    np.concatenate([part.inputs for part in split]),
                    np.concatenate([part.targets for part in split]),
                )
            )
            clients.append(np.repeat(np.arange(len(names)), [len(part) for part in split]))
        return self._dataset(parts, len(self.classes) or None, self.inputs, names, clients)

    def _dataset(
        self,
        parts: Sequence[LabeledArrays],
        classes: int | None,
        columns: Sequence[str],
        names: tuple[str, ...],
        owners: list[np.ndarray] | None,
    ) -> Dataset:
        """Returns the data set with these training, validation and test rows, and their owners."""
        has_test = len(parts[2]) > 0
        clients = None
        if owners is not None:
            clients = NaturalClients(names, *(owners if has_test else (*owners[:2], owners[1])))
        return Dataset(
            name=Path(self.path).name,
            train=parts[0],
            validation=parts[1],
            test=parts[2] if has_test else parts[1],
            test_is_validation=not has_test,
            specification=specification_of(parts[0][0], classes),
            unit="examples",
            tokenizer=None,
            digest=self._digest(),
            columns=tuple(columns),
            labels=self.classes,
            clients=clients,
        )

    def _targets(self) -> list[str]:
        return [self.target] if isinstance(self.target, str) else list(self.target)

    def _choose_columns(self, names: list[str]) -> list[str]:
        """Returns the names of the columns to read, given those of all columns.

        Raises UserError if a setting names an unknown column, or if there is no target or input.
        """
        targets = self._targets()
        if not targets:
            raise UserError(
                f"--data.target is missing: choose a column of {self.path} to predict, among "
                f"{', '.join(names)}"
            )
        client = [self.client] if self.client else []
        options = {
            "target": targets,
            "inputs": self.inputs,
            "ignore": self.ignore,
            "client": client,
            "categories": self.categories,
        }
        for option, chosen in options.items():
            for name in chosen:
                if name not in names:
                    hint = nearest(name, names)
                    raise UserError(f"--data.{option}: {self.path} has no column `{name}`: {hint}")
        others = {*targets, *client, *self.ignore}
        if repeated := others & set(self.inputs):
            raise UserError(
                f"--data.inputs has `{min(repeated)}`, which is the target, the client or ignored: "
                "leave it out"
            )
        inputs = set(self.inputs or names) - others
        if not inputs:
            raise UserError(f"{self.path} has no column for the inputs beside {', '.join(names)}")
        return [name for name in names if name in {*inputs, *targets, *client}]

    def _without_missing_values(self, table: Table, targets: list[str], inputs: list[str]) -> Table:
        """Returns the table without the rows that `missing` says to leave out.

        Raises UserError for the first missing value that it does not allow.
        """
        required = [*targets, *([self.client] if self.client else [])]
        if self.missing != "fill":
            required += inputs
        missing = {name: table.columns[name].missing for name in required}
        incomplete = np.any(list(missing.values()), axis=0)
        if not incomplete.any():
            return table
        if self.missing == "drop":
            return table.select(~incomplete)
        name = next(name for name, rows in missing.items() if rows.any())
        fixes = "drop" if name not in inputs else "drop or fill"
        raise UserError(
            f"{table.file}, line {table.lines[missing[name]][0]}: column `{name}` has no value "
            f"({incomplete.sum()} of {len(table)} rows lack one): complete the table, or add "
            f"--data.missing {fixes}"
        )

    def _digest(self) -> str:
        """Returns the SHA-256 of the file and of the settings that change the examples."""
        settings = to_json(self)
        del settings["path"], settings["batch"]
        for name, default in (("scaling", "all"), ("classes", [])):
            if settings[name] == default:  # runs of earlier versions did not have it
                del settings[name]
        content = Path(self.path).read_bytes() + json.dumps(settings, sort_keys=True).encode()
        return hashlib.sha256(content).hexdigest()


@dataclass(frozen=True)
class CSVConfig(TableFile):
    """A CSV file of your own, with the names of its columns in the first line."""

    separator: str | None = None
    """Character between two values (None: the comma, semicolon, tab or bar that fits the first
    lines)."""

    decimal: Decimal | None = None
    """Decimal separator (None: what the numbers show)."""

    encoding: str | None = None
    """Encoding of the text, such as cp1252 (None: UTF-8, or what its first bytes say)."""

    missing_values: tuple[str, ...] = MISSING_VALUES
    """Texts that stand for a missing value."""

    def read(self) -> Table:
        """Returns the table in the file."""
        dialect = self.separator, self.decimal, self.encoding
        options = ReadOptions(*dialect, missing_values=self.missing_values, texts=self.categories)
        return read_table(self.path, options, self._choose_columns)


@dataclass(frozen=True)
class ParquetConfig(TableFile):
    """A Parquet file of your own."""

    def read(self) -> Table:
        """Returns the table in the file."""
        options = ReadOptions(texts=self.categories, kind="parquet")
        return read_table(self.path, options, self._choose_columns)
