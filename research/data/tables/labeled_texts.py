"""Texts with a label each, in a user's table: for text classification with BERT and its kin."""

import hashlib
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Literal

import numpy as np

from research.base.configuration import Decay, InnerShare, PositiveInt
from research.base.meanings import ENCODING, HELD_OUT_SHARE, LOCATION, SCHEMA, TRAINING, declare
from research.base.paths import FilePath, PretrainedModel
from research.data.dataset import Dataset, NaturalClients, dataset_of_splits
from research.data.files.file_digests import with_file_digests
from research.data.files.finder import Found, hash_of_bytes
from research.data.privacy_units import SPLIT, numbered
from research.data.readers.read import find_table, read_with_splits
from research.data.readers.table import (
    MISSING_VALUES,
    Column,
    Fix,
    NeedsOptions,
    ReadOptions,
    Table,
    parse_number,
)
from research.data.schema import Classes, Schema, TextInputs
from research.data.schema.dates import Order, has_dates
from research.data.schema.encoding import (
    context_for,
    cut_sentence,
    encode_targets,
    encode_texts,
)
from research.data.schema.private import Noise
from research.data.schema.stated import stated_schema, with_schema
from research.data.splits import draw_with_copies, split_by_files, split_by_unit
from research.data.tables.examples import (
    check_columns,
    clients_of,
    comparable_columns,
    complete_rows,
    contents_of,
    keys_of_split,
    persons_of,
    private_target,
    sampled_rows,
    split_by_keys,
    splits_of_files,
    units_of,
    without_rare_classes,
    without_shared_persons,
)
from research.data.tables.inference import Problem, infer_targets, open_targets, with_all_options
from research.data.tables.related_rows import (
    doubts_about_persons,
    doubts_about_split,
    is_identifier,
    with_unread_columns,
)
from research.data.texts.text import pretrained_tokenizer
from research.data.user_examples import ArrayExamples, specification_of
from research.errors import UserError


@dataclass(frozen=True)
class LabeledTextConfig:
    """A table of your own with a column of texts, and a column to predict from them."""

    path: FilePath = field(default="", metadata=declare(LOCATION))
    """Path of the table: CSV, JSON Lines, Parquet or a workbook. This option is required."""
    target: str = ""
    """Column to predict. This option is required."""
    inputs: tuple[str, ...] = field(default=(), metadata=declare(ENCODING))
    """Column with the texts, or two columns for pairs of texts (empty: the only other column of
    texts)."""
    problem: Problem = field(default="auto", metadata=declare(ENCODING))
    """Whether the target has classes or numbers. auto: classes, if it has texts, or at most 10
    different whole numbers."""
    classes: tuple[str, ...] = field(default=(), metadata=declare(ENCODING))
    """Classes of the target, in the order of their numbers (empty: those that the table has)."""
    client: str = ""
    """Column that says which client owns a row, for federated algorithms."""
    missing: Literal["refuse", "drop", "fill"] = "refuse"
    """Treatment of a row that lacks a value. fill: reads a missing text as an empty one."""
    tokenizer: PretrainedModel | None = field(default=None, metadata=declare(ENCODING))
    """Tokenizer: a Hugging Face folder, or a name on its Hub (None: that of --model hf:NAME)."""
    context: PositiveInt | None = None
    """Number of tokens per example. Longer texts are cut, and counted (None: enough for all texts,
    and at least 128; in a private run, 128)."""
    validation: InnerShare = field(default=0.1, metadata=declare(HELD_OUT_SHARE))
    """Share of the rows that is held out for validation."""
    test: Decay = field(default=0.1, metadata=declare(HELD_OUT_SHARE))
    """Share of the rows that is held out for the test."""
    batch: PositiveInt = field(default=32, metadata=declare(TRAINING))
    """Global batch size: the number of rows in one step, on all devices together."""
    separator: str | None = None
    """Character between two values of a CSV file (None: the one that fits the first lines)."""
    encoding: str | None = None
    """Encoding of a CSV file, such as cp1252 (None: UTF-8, or what its first bytes say)."""
    person: str = field(default="", kw_only=True)
    """Column that names the person of a row. All rows of a person are in one split, and are the
    unit of privacy."""
    schema_text: str = field(default="", kw_only=True, repr=False, metadata=declare(SCHEMA))
    """The split and the estimated targets of a private run, which sets this itself."""
    file_splits: bool = field(default=True, kw_only=True)
    """Whether files with names such as `test-0.parquet` or `validation/a.txt` are that split, in
    place of its share of the training data."""
    time: str = field(default="", kw_only=True)
    """Column of dates or numbers that splits the rows: the latest ones are for the test, and those
    before them for validation."""
    group: str = field(default="", kw_only=True)
    """Column whose rows with one value are all in one split. Values such as `train` and `test` name
    the split."""
    date_order: Order | None = field(default=None, kw_only=True)
    """Order of day, month and year in dates such as 01/02/2024 (None: what the dates show)."""
    missing_values: tuple[str, ...] = field(default=MISSING_VALUES, kw_only=True)
    """Texts and numbers that stand for a missing value."""
    valid_numbers: tuple[float, ...] = field(default=(), kw_only=True)
    """Numbers such as 999 that are true values, although they look like codes for missing ones."""

    @property
    def length(self) -> int:
        """The `context`, or else the least one."""
        return self.context or 128

    def load(self) -> Dataset:
        """Returns the tokens and targets. A fixed shuffle splits the rows.

        Raises UserError, with the column and line, for missing values and unknown columns.
        """
        table, columns, dropped = with_all_options(self, LabeledTextConfig._rows)
        stated, notes = stated_schema(self), list(table.notes)
        if isinstance(known := stated.targets, Classes) and known.names:
            table = without_rare_classes(table, known, dropped)
        tokenizer = pretrained_tokenizer(self.tokenizer or "")
        inputs = TextInputs(columns, self.length, tokenizer.to_json(), self.missing)
        tokens, lengths = encode_texts(table, inputs)
        if self.context is None and lengths.max() > self.length:
            return replace(self, context=context_for(int(lengths.max()))).load()
        names, owners = clients_of(table, self.client)
        splits = self._split(table, tokens, owners, stated, notes)
        units = units_of(table, self.client, self.person, stated, splits[0])
        targets: Any = known or open_targets(table, [self.target], self.problem, self.classes)
        targets = infer_targets(table, targets, splits[0])
        schema = replace(stated, inputs=inputs, targets=targets, client_column=self.client)
        couplings = stated.couplings_of_persons(self.person, self.client)
        couplings = couplings if units and not self.time else (SPLIT,)
        labels = encode_targets(table, targets)
        sources = [ArrayExamples({"inputs": tokens[own], "targets": labels[own]}) for own in splits]
        classes = targets.names or () if isinstance(targets, Classes) else ()
        used = [*splits[:2], splits[2 if len(splits[2]) else 1]]
        order = np.concatenate([[len(split) for split in used], *used])
        found = self._found()
        content = b"".join(x.tobytes() for x in (tokens, labels, order))
        return dataset_of_splits(
            Path(self.path).name,
            sources,
            specification_of(sources[0][0], len(classes) or None),
            hashlib.sha256(content + (b"" if units is None else units.digest.encode())).hexdigest(),
            raw_digest=with_file_digests(
                hash_of_bytes(found.files).hexdigest(), found.splits(self.file_splits).by_split()
            ),
            labels=classes,
            clients=NaturalClients.of(names, owners, splits),
            couplings=(*schema.couplings(), *couplings),
            schema=schema,
            dropped=(*dropped, *cut_sentence(lengths, self.length)),
            notes=tuple(notes),
            units=units,
            account=table.counts(),
        )

    def private_schema(self, noise: Noise) -> Schema:
        """Returns a split by content, and the targets with differential privacy for each unit."""
        schema = Schema(split="record")
        if self.classes:
            return schema
        table = with_all_options(with_schema(self, schema), LabeledTextConfig._rows)[0]
        splits = self._split(table, None, None, schema, [])
        rows = sampled_rows(table, splits, self.person, self.client, noise)
        column = table.columns[self.target]
        kind = open_targets(table, [self.target], self.problem)
        is_guessed = self.problem == "auto" and not column.is_text
        targets = private_target(self.target, column.select(rows), kind, is_guessed, noise)
        return noise.recorded(replace(schema, targets=targets), self.person, self.client)

    def _split(
        self,
        table: Table,
        tokens: np.ndarray | None,
        owners: np.ndarray | None,
        stated: Schema,
        notes: list[str],
    ) -> list[np.ndarray]:
        """Returns the training, validation and test rows. A split by record needs no `tokens`."""
        table, keys = keys_of_split(table, self.time, self.group, self.person, self.date_order)

        def draw(own: np.ndarray, validation: float, test: float) -> list[np.ndarray]:
            if keys is not None:
                is_private = stated.split == "record"
                return split_by_keys(keys[own], self.time, is_private, validation, test, notes)
            if self.person:
                return split_by_unit(persons_of(table, self.person)[own], validation, test, notes)
            if stated.split == "record":
                return split_by_unit(numbered(contents_of(table, "")[own]), validation, test, notes)
            assert tokens is not None
            # As one value of a column, a text would seem to equal its copy by chance.
            target = replace(table, columns={self.target: table.columns[self.target]})
            columns = [tokens[own], *comparable_columns(target, own, self.client)]
            clients = None if owners is None else owners[own]
            return draw_with_copies(columns, clients, validation, test, notes)

        return split_by_files(splits_of_files(table), self.validation, self.test, draw)

    def _rows(self) -> tuple[Table, tuple[str, ...], list[str]]:
        """Returns the usable rows, the columns of texts, and sentences about the other rows."""
        table, texts = self._read()
        required = [self.target, self.client, self.person, self.group, self.time]
        names = [*required, *(texts if self.missing != "fill" else ())]
        missing = {name: table.columns[name].missing for name in names if name}
        is_private = stated_schema(self).split == "record"
        table, dropped = complete_rows(table, missing, self.missing, names, is_private)
        table = without_shared_persons(table, self.person, dropped)
        keys_of_split(table, self.time, self.group, self.person, self.date_order)  # for its errors
        return table, texts, dropped

    def _read_options(self) -> ReadOptions:
        return ReadOptions(
            self.separator,
            encoding=self.encoding,
            names=tuple(filter(None, (*self.inputs, self.client, self.person, self.group))),
            labels=tuple(name for name in (self.target, self.time) if name),
            only_texts=True,
            missing_values=self.missing_values,
            valid_numbers=self.valid_numbers,
        )

    def _found(self) -> Found:
        return find_table(self.path, self._read_options(), [self.target])

    def _read(self) -> tuple[Table, tuple[str, ...]]:
        """Returns the table, and its columns of texts."""
        for name in ("path", "target", "tokenizer"):
            if not getattr(self, name):
                raise UserError(f"--data labeled-text needs --data.{name}: add it")
        owners = (self.client, self.person, self.group, self.time)

        def choose(present: list[str]) -> list[str]:
            options = "target", "inputs", "client", "person", "group", "time"
            check_columns(self, options, self.path, present)
            used = (self.target, *owners, *self.inputs)
            return [name for name in present if name in used or not self.inputs]

        if len(self.inputs) > 2 or self.target in self.inputs:
            raise UserError("--data.inputs must name one or two columns, and not --data.target")
        table = read_with_splits(self._found(), self._read_options(), choose, self.file_splits)
        others = [name for name in table.columns if name not in (self.target, *owners)]
        texts = self.inputs or tuple(
            n for n in others if len(others) == 1 or _has_words(table.columns[n])
        )
        if not self.inputs:
            texts = tuple(name for name in texts if not is_identifier(table, name)) or texts
        if not self.inputs and len(texts) != 1:
            longest = sorted(texts, key=lambda n: -len("".join(table.columns[n].texts.different())))
            raise NeedsOptions(
                f"{self.path} has {len(texts)} columns of texts beside the target: choose one, or "
                f"two for pairs, with --data.inputs among {', '.join(others):.200}",
                [Fix("inputs", (name,)) for name in longest[:1]],
            )
        unread = {name: "are not in --data.inputs" for name in others if name not in texts}
        about = tuple(f"column `{name}` " for name in unread)
        notes = [note for note in table.notes if not note.startswith(about)]
        if unread:
            notes.append(
                f"the model reads the column `{texts[0]}`, and not {', '.join(unread):.200}"
            )
        if table.splits is None and not any(owners[1:]):
            first = with_unread_columns(table, self._found().files[0], self._read_options())
            examined = [name for name in first.columns if name in unread or name in table.unread]
            notes += doubts_about_split({name: first.columns[name] for name in examined})
            has_classes = {self.target: self.problem == "classification"}
            notes += doubts_about_persons(first, examined, has_classes, "--data.person")
        columns = {name: column for name, column in table.columns.items() if name not in unread}
        unread |= table.unread
        return replace(table, columns=columns, notes=tuple(notes), unread=unread), texts


def _has_words(column: Column) -> bool:
    """Returns whether most cells of a column are neither numbers nor dates."""
    sample = column.texts[:: len(column.texts) // 1000 + 1].values()
    cells = [cell for cell in sample if cell and cell not in MISSING_VALUES]
    words = [cell for cell in cells if not parse_number(cell) and cell not in ("True", "False")]
    return 2 * len(words) > len(cells) and not has_dates(column)
