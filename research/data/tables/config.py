"""Tables in a user's files: CSV, workbooks and Parquet."""

import json
from dataclasses import dataclass, field, fields, replace
from shlex import quote
from typing import TYPE_CHECKING, Any

import numpy as np

from research.base.configuration import to_json
from research.data.class_weights import with_class_weights
from research.data.dataset import Dataset
from research.data.files.file_digests import with_file_digests
from research.data.files.finder import Found, hash_of_bytes
from research.data.readers.read import find_table, read_with_splits
from research.data.readers.table import MISSING_VALUES, Decimal, ReadOptions, Table
from research.data.schema import Category, Classes, Schema, TableInputs, Values
from research.data.schema.encoding import target_columns
from research.data.schema.private import Noise
from research.data.schema.stated import (
    check_kind,
    for_digest,
    stated_schema,
    with_schema,
    with_stated_options,
)
from research.data.tables.examples import (
    Rows,
    TableSettings,
    check_columns,
    dataset_of,
    private_schema,
    usable_rows,
    with_leaks,
    with_open_questions,
    without_row_numbers,
)
from research.data.tables.inference import with_all_options
from research.data.tables.related_rows import (
    doubts_about_persons,
    doubts_about_split,
    with_unread_columns,
)
from research.data.user_examples import specification_of
from research.errors import UserError

if TYPE_CHECKING:
    from research.models.specification import Specification

LATER_OPTIONS = (
    *("scaling", "classes", "class_weights", "header", "sheet", "person"),
    *("time", "group", "dates", "date_order"),
)
"""Options that earlier versions lacked. With their defaults, they are not part of the digest."""
NOT_IN_DIGEST = ("path", "batch", "schema", "schema_text", "file_splits", "valid_numbers")
"""Options that change no example, or whose effect the digest has in another form."""


@dataclass(frozen=True)
class TableFile(TableSettings):
    """A table in a file of your own. Its columns have names."""

    def read(self) -> Table:
        """Returns the table in the file."""
        config = self._completed()
        options = config.read_options(stated_schema(self))
        table = read_with_splits(config._found(), options, config._choose_columns, self.file_splits)
        option = "schema" if config.inputs != self.inputs else "inputs" if self.inputs else "ignore"
        reason = "are in --data.ignore" if option == "ignore" else f"are not in --data.{option}"
        unread = {
            name: reason if why == "are not chosen" else why for name, why in table.unread.items()
        }
        return replace(table, unread=unread)

    def _found(self) -> Found:
        return find_table(self.path, self.read_options(stated_schema(self)), self.targets)

    def load(self) -> Dataset:
        """Returns the table as a data set. By default, a fixed shuffle splits the rows.

        Raises UserError, with the column and line, for missing values and unknown columns.
        """
        stated = stated_schema(self)
        rows = self.rows(is_private=stated.split == "record")
        # In a private run, one row must not decide which columns there are.
        if stated.inputs is None and stated.split != "record":
            rows = without_row_numbers(rows, {*self.inputs, *self.categories, self.time})
        if (stated.inputs is None or stated.split == "record") and not (self.inputs or self.time):
            rows = with_leaks(rows)
        rows = with_open_questions(rows, has_inputs=bool(self.inputs or stated.inputs))
        raw, digest = self._digests(stated)
        data = replace(dataset_of(rows, self._completed(), stated, digest), raw_digest=raw)
        if not (self.time or self.group or self.person):
            data = replace(data, notes=(*data.notes, *self._doubts_about_shuffle(rows, stated)))
        return with_class_weights(data, self.class_weights)

    def _doubts_about_shuffle(self, rows: Rows, stated: Schema) -> list[str]:
        """Returns a sentence for each column, read or not, that suggests another split."""
        table, targets = rows.table, self._completed().targets
        if table.splits is not None and (table.splits == 1).any():  # files give the validation rows
            return []
        options = self._completed().read_options(Schema())
        first = with_unread_columns(table, self._found().files[0], options)
        unread = [name for name in first.columns if name in table.unread]
        doubts = []
        if table.splits is None:
            columns = {n: c for n, c in table.columns.items() if n not in self.targets}
            for part in (part for part in rows.inputs.columns if getattr(part, "date", None)):
                columns[part.name] = columns[part.name].as_text()
            columns |= {name: first.columns[name] for name in unread}
            doubts += doubts_about_split(columns, [table.columns[name] for name in targets])
        has_classes = dict.fromkeys(targets, isinstance(rows.targets, Classes))
        option = "--data.person" if stated.split == "record" else "--data.group"
        inputs = [part.name for part in rows.inputs.columns]
        doubts += doubts_about_persons(table, inputs, has_classes, option, inputs)
        return doubts + doubts_about_persons(first, unread, has_classes, option, inputs)

    def rows(self, is_private: bool = False) -> Rows:
        """Returns the usable rows of the file, before anything is learned from them."""
        if not self.path:
            raise UserError("--data.path is empty: add the path of your table")
        stated = stated_schema(self)

        def attempt(config: TableFile) -> Rows:
            return usable_rows(config.read(), config._completed(), stated, is_private)

        return attempt(self) if stated.inputs else with_all_options(self, attempt)

    def private_schema(self, noise: Noise) -> Schema:
        """Returns the stated schema, completed with differential privacy for each row."""
        stated = stated_schema(self)
        if self.scaling == "client":
            return stated
        rows = self.rows(is_private=True)
        if stated.inputs is None:
            kept = without_row_numbers(rows, {*self.inputs, *self.categories, self.time})
            for name in sorted(rows.table.columns.keys() - kept.table.columns.keys()):
                raise UserError(
                    f"column `{name}` only numbers the rows, but a private run must not choose its "
                    f"columns by their values: add --data.ignore {quote(name)}, or --data.inputs"
                )
        return private_schema(rows, self._completed(), stated, noise)

    def _completed(self) -> "TableFile":
        """Returns the settings with the values that the stated schema has for them."""
        stated = stated_schema(self)
        check_kind(stated.inputs, TableInputs)
        check_kind(stated.targets, Classes, Values)
        options: dict[str, Any] = {}
        if isinstance(stated.inputs, TableInputs):
            names = tuple(column.name for column in stated.inputs.columns)
            options["inputs"] = self.inputs if set(self.inputs) == set(names) else names
            if self.missing == "refuse":
                options["missing"] = stated.inputs.missing
        if isinstance(stated.targets, Classes | Values):
            columns = target_columns(stated.targets)
            if self.targets != columns:
                options["target"] = columns[0] if len(columns) == 1 else tuple(columns)
            if isinstance(stated.targets, Values):
                options |= {"problem": "regression", "classes": ()}
            elif stated.targets.names:
                options["classes"] = stated.targets.names
        return with_stated_options(self, **options)

    # Sites of a federation ------------------------------------------------------------------------

    def of_client(self, path: str) -> "TableFile":
        """Returns the settings of a single client, whose table is in `path`."""
        return replace(with_schema(self, self._shared_schema()), path=path, client="")

    def specification_of_clients(self) -> "Specification":
        """Returns the shapes that all clients have. Raises UserError if a client needs the rows of
        others to prepare its own."""
        shared = self._shared_schema()
        config = with_schema(self, shared)._completed()
        if self.scaling == "client":
            config.check_own_scales()
        features = config.inputs
        if isinstance(shared.inputs, TableInputs):
            features = shared.inputs.features
            if any(isinstance(c, Category) and c.is_open for c in shared.inputs.columns):
                raise UserError("sites need the same categories: state all in --data.schema")
        shape = () if len(config.targets) == 1 else (len(config.targets),)
        example = {
            "inputs": np.zeros(len(features), np.float32),
            "targets": np.zeros(shape, np.int32 if config.classes else np.float32),
        }
        return specification_of(example, len(config.classes) or None)

    def _shared_schema(self) -> Schema:
        """Returns the schema that all sites get. It has only what the user has stated, because
        the table of a simulation has real records."""
        stated = stated_schema(self)
        if self.scaling == "client" or stated.is_complete:
            return stated
        raise UserError(
            f"every site could read the means and categories of {self.path or 'all rows'}: state "
            "them with --data.schema, which `research data CONFIG --to FILE` writes from public or "
            "invented records, or use --data.path '' for a first round of the sites"
        )

    def _choose_columns(self, names: list[str]) -> list[str]:
        """Returns the names of the columns to read, given those of all columns.

        Raises UserError if a setting names an unknown column, or if there is no target or input.
        """
        targets = self.targets
        if not targets:
            raise UserError(
                f"--data.target is missing: choose a column of {self.path} to predict, among "
                f"{', '.join(names)}"
            )
        options = "target", "inputs", "ignore", "client", "person", "group", "time"
        check_columns(self, (*options, "categories", "dates"), self.path, names)
        others = {*targets, self.client, self.person, self.group, *self.ignore}
        if repeated := others & set(self.inputs):
            raise UserError(
                f"--data.inputs has `{min(repeated)}`, which is the target, the client, the "
                "person, the group or ignored: leave it out"
            )
        inputs = set(self.inputs or names) - others
        if not inputs:
            raise UserError(
                f"{self.path} has no column for the inputs beside {', '.join(names)}: add one, or "
                "learn from free text with --data labeled-text"
            )
        read = {*inputs, *targets, self.client, self.person, self.group, self.time}
        return [name for name in names if name in read]

    def _digests(self, stated: Schema) -> tuple[str, str]:
        """Returns the digests of the files: alone, and with the settings that change examples."""
        settings = to_json(self)
        is_parquet = isinstance(self, ParquetConfig)
        for each in fields(self):
            is_default = getattr(self, each.name) == each.default
            is_place = each.name in NOT_IN_DIGEST
            is_later = each.name in LATER_OPTIONS or (is_parquet and each.name == "missing_values")
            if is_place or (is_default and is_later):
                del settings[each.name]
        found = self._completed()._found().splits(self.file_splits)
        if found.is_used:
            settings["file_splits"] = list(found.roles.values())
        digest = hash_of_bytes(found.names)
        raw = with_file_digests(digest.hexdigest(), found.by_split())
        digest.update(json.dumps(settings, sort_keys=True).encode() + for_digest(stated))
        return raw, digest.hexdigest()


@dataclass(frozen=True)
class CSVConfig(TableFile):
    """A CSV file of your own, with the names of its columns in the first line.

    Example:
        >>> import research
        >>> rows = [f"{age},{'ill' if age > 60 else 'well'}" for age in range(100)]
        >>> with open("patients.csv", "w") as file:
        ...     for row in ["age,diagnosis", *rows]:
        ...         print(row, file=file)
        >>> research.CSVConfig("patients.csv", target="diagnosis").load().labels
        ('ill', 'well')
    """

    separator: str | None = None
    """Character between two values (None: the comma, semicolon, tab or bar that fits the first
    lines)."""

    decimal: Decimal | None = None
    """Decimal separator (None: what the numbers show)."""

    encoding: str | None = None
    """Encoding of the text, such as cp1252 (None: UTF-8, or what its first bytes say)."""

    missing_values: tuple[str, ...] = MISSING_VALUES
    """Texts that stand for a missing value."""

    header: bool | None = None
    """Whether a line names the columns (None: what the first lines show). If not, they are
    column_1, column_2 and so on."""

    sheet: str | None = None
    """Sheet of a workbook (None: the only visible one that has the columns)."""

    def read_options(self, stated: Schema) -> ReadOptions:
        options = _with_missing_values(super().read_options(stated), self.missing_values)
        dialect = ("separator", "decimal", "encoding", "header", "sheet")
        return replace(options, kind="csv", **{name: getattr(self, name) for name in dialect})


@dataclass(frozen=True)
class ParquetConfig(TableFile):
    """A Parquet file of your own."""

    missing_values: tuple[str, ...] = field(default=MISSING_VALUES, kw_only=True)
    """Texts and numbers that stand for a missing value."""

    def read_options(self, stated: Schema) -> ReadOptions:
        options = _with_missing_values(super().read_options(stated), self.missing_values)
        return replace(options, kind="parquet")


def _with_missing_values(options: ReadOptions, values: tuple[str, ...]) -> ReadOptions:
    """Returns `options` with the `values` of a setting. Its default leaves those of a schema."""
    return options if values == MISSING_VALUES else replace(options, missing_values=values)
