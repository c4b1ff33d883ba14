"""Turns a user's table into a data set: chooses and splits the rows, and applies the schema.

The units of privacy are single rows, or all rows of a person. `private_schema` estimates what the
schema leaves open, with differential privacy for each row.
If the table has persons, the estimates use one row of each. The same holds for protected clients.
"""

import hashlib
import re
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Literal, NamedTuple

import numpy as np

from research.base.configuration import Decay, InnerShare, PositiveInt, nearest
from research.base.meanings import ENCODING, HELD_OUT_SHARE, LOCATION, SCHEMA, TRAINING, declare
from research.base.paths import FilePath
from research.base.plain_text import quoted, similar_names
from research.data.class_weights import ClassWeights
from research.data.dataset import SPLITS, Dataset, LabeledArrays, NaturalClients, dataset_of_splits
from research.data.files.finder import Leak, Undecided, split_of_name
from research.data.privacy_units import (
    SCALING,
    SPLIT,
    Coupling,
    Units,
    hashes_of,
    hashes_of_clients,
    hashes_of_persons,
    mixed,
    numbered,
    one_of_each,
)
from research.data.readers.read import OWN_SPLITS
from research.data.readers.table import (
    MISSING_VALUES,
    NAMES_ROWS,
    ONLY_LATE,
    SEEMS_TO_NUMBER,
    Column,
    Fix,
    NeedsOptions,
    ReadOptions,
    Table,
    parse_number,
)
from research.data.readers.totals import WITHOUT_TOTALS
from research.data.schema import Category, Classes, Number, Schema, TableInputs, Values
from research.data.schema.dates import Order, has_dates, instants_of, with_days
from research.data.schema.encoding import (
    UNKNOWN,
    Replaced,
    counts_text,
    encode_rows,
    encode_targets,
    is_missing,
    is_unknown,
    measured,
    number_formats,
    numbers_of,
    text_columns,
    texts_of,
    without_zero_fraction,
)
from research.data.schema.private import (
    RARE_CLASSES,
    SHARE_OF_CLASSES,
    Noise,
    private_classes,
    private_counts,
    private_scale,
)
from research.data.schema.record import ESTIMATED
from research.data.splits import (
    KEEPS_COPIES,
    draw_with_copies,
    shared_persons,
    split_by_content,
    split_by_files,
    split_by_unit,
    split_in_order,
)
from research.data.tables.inference import (
    MAX_CATEGORIES,
    MAX_CLASSES,
    Problem,
    check_size,
    check_texts,
    infer_inputs,
    infer_targets,
    open_column,
    open_dates,
    open_targets,
)
from research.data.user_examples import specification_of
from research.errors import UserError

OUT_OF_ORDER = 0.1
"""Share of a random order's changes below which targets count as sorted."""


@dataclass(frozen=True)
class TableSettings:
    """The settings that choose, split and scale the rows of a table."""

    path: FilePath = field(default="", metadata=declare(LOCATION))
    """Path of the file, or a folder or pattern of files. This option is required."""

    target: str | tuple[str, ...] = ()
    """Column to predict, or several columns of numbers. This option is required."""

    problem: Problem = field(default="auto", metadata=declare(ENCODING))
    """Whether the target has classes or numbers. auto: classes, if it has texts, or at most 10
    different whole numbers."""

    classes: tuple[str, ...] = field(default=(), metadata=declare(ENCODING))
    """Classes of the target, in the order of their numbers (empty: those that the table has)."""

    inputs: tuple[str, ...] = field(default=(), metadata=declare(ENCODING))
    """Columns that the model sees (empty: all others)."""

    ignore: tuple[str, ...] = field(default=(), metadata=declare(ENCODING))
    """Columns to leave out, such as names."""

    client: str = ""
    """Column that says which client owns a row, such as `hospital`, for federated algorithms."""

    categories: tuple[str, ...] = field(default=(), metadata=declare(ENCODING))
    """Columns of numbers that are no quantities, such as postal codes, or texts with more than 100
    different values."""

    scaling: Literal["all", "client"] = field(default="all", metadata=declare(ENCODING))
    """Training rows whose mean and deviation standardize the numbers: all, or those of the same
    client. With client, no owner has to know the rows of others, and each one splits its own."""

    missing: Literal["refuse", "drop", "fill"] = "refuse"
    """Treatment of missing values. drop: leaves out these rows. fill: uses the mean of a column
    of numbers, and no category for texts, and leaves out rows without a target."""

    validation: InnerShare = field(default=0.1, metadata=declare(HELD_OUT_SHARE))
    """Share of the rows that is held out for validation."""

    test: Decay = field(default=0.1, metadata=declare(HELD_OUT_SHARE))
    """Share of the rows that is held out for the test."""

    batch: PositiveInt = field(default=32, metadata=declare(TRAINING))
    """Global batch size: the number of rows in one step, on all devices together."""

    schema: FilePath = field(default="", kw_only=True, metadata=declare(LOCATION))
    """File that states columns, scales, categories and classes. `research data` writes one (empty:
    they are inferred from the training rows)."""

    schema_text: str = field(default="", kw_only=True, repr=False, metadata=declare(SCHEMA))
    """Content of such a file. A run keeps its stated schema here."""

    class_weights: ClassWeights = field(default="none", kw_only=True)
    """Weight of each class in the training loss. balanced: all classes count equally."""

    person: str = field(default="", kw_only=True)
    """Column that names the person of a row, such as `patient`. All rows of a person are in one
    split, and are the unit of privacy."""

    file_splits: bool = field(default=True, kw_only=True)
    """Whether files with names such as `test-0.parquet` or `validation/a.txt` are that split, in
    place of its share of the training data."""

    time: str = field(default="", kw_only=True)
    """Column of dates or numbers that splits the rows: the latest ones are for the test, and those
    before them for validation. It stays an input, unless it is ignored."""

    group: str = field(default="", kw_only=True)
    """Column whose rows with one value are all in one split, such as `store`. It is no input.
    Values such as `train` and `test` name the split."""

    dates: tuple[str, ...] = field(default=(), kw_only=True, metadata=declare(ENCODING))
    """Columns of dates that are not recognized by themselves, such as 20240131."""

    date_order: Order | None = field(default=None, kw_only=True)
    """Order of day, month and year in dates such as 01/02/2024 (None: what the dates show)."""

    valid_numbers: tuple[float, ...] = field(default=(), kw_only=True)
    """Numbers such as 999 that are true values, although they look like codes for missing ones."""

    @property
    def targets(self) -> list[str]:
        """Names of the columns to predict."""
        return [self.target] if isinstance(self.target, str) else list(self.target)

    def read_options(self, stated: Schema) -> ReadOptions:
        """Returns what the settings and a `stated` schema tell the reader."""
        inputs = stated.inputs.columns if isinstance(stated.inputs, TableInputs) else ()
        values = stated.targets.columns if isinstance(stated.targets, Values) else ()
        texts = [*text_columns(inputs), *self.dates]
        named = [name for name in self.categories if name not in self.targets]
        exact = {self.client, self.person, self.group, *self.categories} - {"", *named}
        # The classes 1, 2 and 3+ make their column one of names.
        if len({parse_number(name) is None for name in self.classes}) == 2:
            exact |= set(self.targets)
        return ReadOptions(
            missing_values=getattr(stated.inputs, "missing_values", None) or MISSING_VALUES,
            texts=tuple(dict.fromkeys([*named, *texts])),
            names=tuple(exact),
            labels=() if values else tuple(set(self.targets) - set(self.categories) - exact),
            numbers=number_formats([*inputs, *values]),
            valid_numbers=self.valid_numbers,
        )

    def check_own_scales(self) -> None:
        """Raises UserError if a client needs more than its own rows and the settings."""
        if not self.inputs:
            raise UserError(
                "--data.scaling client needs the names of the columns, so that all clients use the "
                "same ones in the same order: add --data.inputs"
            )
        if len(self.targets) != 1:
            raise UserError(
                f"--data.target names {len(self.targets)} columns, and --data.scaling client works "
                "with one: name one column"
            )
        if not self.classes and self.problem != "regression":
            raise UserError(
                "--data.scaling client needs the classes of the target, because a client may not "
                "have all of them: add --data.classes, or --data.problem regression"
            )


class Rows(NamedTuple):
    """The usable rows of a table, and its schema, whose scales and categories may be open."""

    table: Table
    inputs: TableInputs
    targets: Classes | Values
    dropped: list[str]
    """A sentence for everything that was left out."""
    keys: np.ndarray | None = None
    """Time of each row, or the hash of its group, if one of these decides the split."""


def check_columns(config: object, options: Iterable[str], path: str, present: list[str]) -> None:
    """Raises UserError if one of these `options` names a column that is not `present`."""
    for option in options:
        value = getattr(config, option)
        for name in filter(None, [value] if isinstance(value, str) else value):
            if name not in present:
                hint = nearest(name, present)
                raise UserError(f"--data.{option}: {path} has no column `{name}`: {hint}")


def without_rare_classes(table: Table, classes: Classes, dropped: list[str]) -> Table:
    """Returns the rows that have one of the estimated `classes`. `dropped` counts the others."""
    is_rare = numbers_of(table.columns[classes.column], classes.names or ()) == UNKNOWN
    if is_rare.any():
        dropped.append(f"{is_rare.sum():,} rows {RARE_CLASSES}")
    return table.without(is_rare, "have a rare class")


def usable_rows(
    table: Table, config: TableSettings, stated: Schema, is_private: bool = False
) -> Rows:
    """Returns the rows that `config` keeps. Raises UserError for values that it does not allow."""
    others = {*config.targets, config.client, config.person, config.group, *config.ignore}
    if config.inputs and config.time not in config.inputs:
        others.add(config.time)
    names = [name for name in table.columns if name not in others]
    if config.scaling == "client" and config.inputs:  # the same order in the files of all clients
        names = list(config.inputs)
    if isinstance(stated.inputs, TableInputs):
        columns = stated.inputs.columns
        table = with_days(table, columns)
    else:
        named = [n for n in (*config.dates, config.time) if n in names and table.columns[n].is_text]
        candidates = [name for name in names if name not in config.categories]
        table, dates = open_dates(table, candidates, named, config.date_order)
        columns = tuple(dates.get(n) or open_column(n, table.columns[n]) for n in names)
    inputs = TableInputs(columns, config.missing, config.read_options(stated).missing_values)
    table, dropped = _without_missing_values(table, config, inputs, is_private)
    table = without_shared_persons(table, config.person, dropped)
    if stated.inputs is None:
        # `without_row_numbers` leaves these out, unless the user or privacy fixes the columns.
        is_free = not config.inputs and stated.split != "record" and len(names) > 1
        kept = [name for name in names if not (is_free and _has_text_ids(table, name))]
        check_texts(table, kept, config.categories)
    targets: Any = stated.targets or open_targets(
        table, config.targets, config.problem, config.classes
    )
    if isinstance(targets, Classes) and targets.is_open and config.classes:
        targets = replace(targets, names=config.classes, origin="stated")
    if isinstance(targets, Classes) and targets.origin in ESTIMATED:
        table = without_rare_classes(table, targets, dropped)
    table, keys = keys_of_split(table, config.time, config.group, config.person, config.date_order)
    return Rows(table, inputs, targets, dropped, keys)


IN_UTC = "the times have several zones, so the split orders them in UTC"
NUMBERS_ROWS = "only number the rows"
WITHOUT_NUMBERS = "is left out, because it only numbers the rows: --data.inputs can name it"
MIN_NUMBERED = 20
"""Number of rows below which all values of a column may differ by chance."""

IDENTIFIER = re.compile(r"(?i:(.*[ _.-])?(id|index|idx)|row[ _]?(id|no|nr|number)?)|.*[a-z]I[dD]")


def _has_text_ids(table: Table, name: str) -> bool:
    """Returns whether a column such as `customer_id` has another text in each of many rows."""
    column = table.columns[name]
    if not (column.is_text and IDENTIFIER.fullmatch(name)):
        return False
    return len(column.texts.different()) == len(table) > MAX_CATEGORIES


def without_row_numbers(rows: Rows, named: Collection[str]) -> Rows:
    """Returns `rows` without the inputs that only number them, unless a setting has `named` these.

    In a table that is sorted by its target, such a column gives the target away.
    """
    table = rows.table

    def numbers_rows(part: Number | Category) -> bool:
        column = table.columns[part.name]
        if part.name in named or getattr(part, "date", None):
            return False
        if column.is_text:
            suspicion = f"column `{part.name}` {NAMES_ROWS}"
            is_suspected = any(note.startswith(suspicion) for note in table.notes)
            return is_suspected or _has_text_ids(table, part.name)
        values = np.sort(column.values)
        if len(values) < MIN_NUMBERED or (values % 1 != 0).any() or not np.diff(values).all():
            return False
        counts_up = column.values[0] in (0, 1) and (np.diff(column.values) == 1).all()
        return bool(counts_up or IDENTIFIER.fullmatch(part.name))

    names = [part.name for part in rows.inputs.columns if numbers_rows(part)]
    kept = tuple(part for part in rows.inputs.columns if part.name not in names)
    if not names or not kept:
        return rows
    # The reader has only suspected these columns.
    notes = [n for n in table.notes if not n.startswith(tuple(f"column `{x}` " for x in names))]
    notes += [f"column `{name}` {WITHOUT_NUMBERS}" for name in names]
    table = replace(
        table,
        columns={name: column for name, column in table.columns.items() if name not in names},
        unread={**table.unread, **dict.fromkeys(names, NUMBERS_ROWS)},
        notes=tuple(notes),
    )
    return rows._replace(table=table, inputs=replace(rows.inputs, columns=kept))


def with_leaks(rows: Rows) -> Rows:
    """Returns `rows`, whose note on a column of row numbers is a `Leak` if targets are sorted."""
    if not any(SEEMS_TO_NUMBER in note for note in rows.table.notes):
        return rows
    if isinstance(rows.targets, Classes):
        labels = texts_of(rows.table.columns[rows.targets.column])
        counts = np.array([*Counter(labels).values()])
        by_chance = len(labels) - (counts**2).sum() / len(labels)
        changes = np.count_nonzero(labels[1:] != labels[:-1])
        is_sorted = bool(changes < max(len(counts), OUT_OF_ORDER * by_chance))
    else:
        steps = (np.diff(rows.table.columns[part.name].values) for part in rows.targets.columns)
        is_curve = len(rows.inputs.columns) == 1  # such as y = 2x, for x = 1, 2, ...
        is_sorted = not is_curve and any(map(_go_one_way, steps))
    if not is_sorted:
        return rows
    notes = (Leak(note) if SEEMS_TO_NUMBER in note else note for note in rows.table.notes)
    return rows._replace(table=replace(rows.table, notes=tuple(notes)))


def _go_one_way(steps: np.ndarray) -> bool:
    rises, falls = np.count_nonzero(steps > 0), np.count_nonzero(steps < 0)
    return bool(min(rises, falls) <= OUT_OF_ORDER * (rises + falls) / 2)


def with_open_questions(rows: Rows, has_inputs: bool) -> Rows:
    """Returns `rows` with a refusal for each doubt that the stated inputs and classes leave."""
    questions = []
    if not has_inputs:
        late = [name for name, reason in rows.table.unread.items() if reason == ONLY_LATE]
        questions += [
            f"field `{name}` is only in late rows: move such a row to the top, or choose the "
            "fields with --data.inputs"
            for name in late
        ]
    if isinstance(rows.targets, Classes) and rows.targets.is_open:
        labels = {*texts_of(rows.table.columns[rows.targets.column])}
        questions += [
            f"the label {marker} may mean a missing value: empty these cells, or name all classes "
            "with --data.classes"
            for marker in MISSING_VALUES
            if marker in labels
        ]
        if sentence := similar_names(labels - {None}):
            questions.append(f"the labels have {sentence}, or name all with --data.classes")
    # A schema that lists a column's missing numbers has said what its codes mean.
    stated = [part.name for part in rows.inputs.columns if getattr(part, "missing_numbers", ())]
    answered = tuple(f"column `{name}` has " for name in stated)
    kept = [note for note in rows.table.notes if not note.startswith(answered)]
    notes = (*kept, *map(Undecided, questions))
    return rows._replace(table=replace(rows.table, notes=notes))


def keys_of_split(
    table: Table, time: str, group: str, person: str, order: Order | None = None
) -> tuple[Table, np.ndarray | None]:
    """Returns the table, and each row's `time` or the hash of its `group`, if one is a column.

    Groups with the names of splits become the table's `splits`.
    """
    if sum(map(bool, (time, group, person))) > 1:
        raise UserError(
            "--data.time, --data.group and --data.person each decide the split: use one"
        )
    if time:
        is_text = table.columns[time].is_text
        days = (open_dates(table, [time], [time], order)[0] if is_text else table).columns[time]
        if has_dates(days.as_text()):
            instants = instants_of(days)
            by_clock = np.argsort(days.values, kind="stable")
            if (np.diff(instants[by_clock]) < 0).any():
                return replace(table, notes=(*table.notes, IN_UTC)), instants
        return table, days.values
    if not group:
        return table, None
    if (splits := named_splits(table.columns[group])) is None:
        return table, persons_of(table, group)
    if table.splits is not None:
        splits = np.where(table.splits > 0, table.splits, splits)
    return replace(table, splits=splits), None


def named_splits(column: Column) -> np.ndarray | None:
    """Returns the number of each row's split, if all texts of a column name splits."""
    texts = column.texts.different() if column.is_text else set()
    splits = {text: split_of_name(text) for text in texts} if len(texts) < 10 else {}
    if "train" not in splits.values() or None in splits.values() or len(set(splits.values())) < 2:
        return None
    numbers = {text: SPLITS.index(str(split)) for text, split in splits.items()}
    return np.array([numbers.get(text, 0) for text in column.texts.known])[column.texts.codes]


def split_by_keys(
    keys: np.ndarray, time: str, is_private: bool, validation: float, test: float, notes: list[str]
) -> list[np.ndarray]:
    """Returns the splits by the `keys_of_split`. In a private run, a group's hash alone decides."""
    if is_private and not time:
        return split_by_unit(keys, validation, test, notes)
    if time and (note := f"the latest rows by `{time}` are held out") not in notes:
        notes.append(note)
    return split_in_order(keys, validation, test, "--data.time" if time else "--data.group")


def without_shared_persons(table: Table, person: str, dropped: list[str]) -> Table:
    """Returns `table` without the training rows of held-out persons. `dropped` gets their count."""
    if not person or table.splits is None:
        return table
    is_shared, sentences = shared_persons(table.splits, persons_of(table, person))
    dropped += sentences
    return table.without(is_shared, "have a held-out person")


def _without_missing_values(
    table: Table, config: TableSettings, inputs: TableInputs, is_private: bool
) -> tuple[Table, list[str]]:
    required = [*config.targets, config.client, config.person, config.group, config.time]
    missing = {name: table.columns[name].missing for name in required if name}
    if config.missing != "fill":
        missing |= {c.name: is_missing(table.columns[c.name], c) for c in inputs.columns}
    return complete_rows(table, missing, config.missing, required, is_private)


def complete_rows(
    table: Table,
    missing: Mapping[str, np.ndarray],
    policy: str,
    required: Collection[str],
    is_private: bool = False,
) -> tuple[Table, list[str]]:
    """Returns the rows that have no `missing` value, and a sentence about the others.

    Raises UserError if the `policy` refuses them. Nothing can fill the columns that are `required`.
    """
    incomplete = np.any(list(missing.values()), axis=0)
    if not incomplete.any():
        return table, []
    counts = {name: int(rows.sum()) for name, rows in missing.items() if rows.any()}
    if policy != "refuse":
        reason = f"{incomplete.sum():,} of {len(table):,} rows lack a value: {counts_text(counts)}"
        if incomplete.all():
            fix = "use --data.missing fill, or --data.ignore" if policy == "drop" else "complete it"
            raise NeedsOptions(f"{table.file}: {reason}: {fix}", [Fix("missing", "fill")])
        return table.without(incomplete, "lack a value"), [f"{reason} (--data.missing {policy})"]
    name = min(counts, key=lambda name: missing[name].argmax())
    can_fill = bool(counts.keys() - required)
    counted = f" ({incomplete.sum()} of {len(table)} rows lack one: {counts_text(counts)})"
    if is_private:  # a sweep stores the refusal in the run folder
        counted = ""
    raise NeedsOptions(
        f"{table.file}, line {table.lines[missing[name]][0]}: column `{name}` has no value{counted}"
        f": complete the table, or add --data.missing {'drop or fill' if can_fill else 'drop'}",
        [Fix("missing", "fill" if can_fill else "drop")],
    )


def dataset_of(rows: Rows, config: TableSettings, stated: Schema, digest: str) -> Dataset:
    """Returns the data set of a table, with its complete schema."""
    table, replaced = rows.table, Replaced()
    names, owners = clients_of(table, config.client)
    notes: list[str] = []
    splits, couplings = split_rows(rows, owners, config, stated, notes)
    schema = replace(stated, inputs=None, client_column=config.client)
    if config.scaling == "client":
        rows = _for_own_scales(rows, config)
    targets = infer_targets(table, rows.targets, splits[0])
    if config.scaling == "client" and owners is not None:
        by_client: dict[str, Any] = {}
        features = np.empty((len(table), len(rows.inputs.features)), np.float32)
        is_train = np.isin(np.arange(len(table)), splits[0])
        for name, own in zip(names, _rows_by_client(owners), strict=True):
            if (table.splits is not None or rows.keys is not None) and not is_train[own].any():
                raise UserError(
                    f"the client {quoted(name)} has no training rows for --data.scaling client: "
                    "use --data.scaling all, or --data.file-splits False"
                )
            by_client[name] = inputs = infer_inputs(table, rows.inputs, own[is_train[own]])
            features[own] = encode_rows(table, inputs, own)
        encoded = [features[split] for split in splits]
        schema = replace(schema, targets=targets, by_client=by_client)
    else:
        inputs = infer_inputs(table, rows.inputs, splits[0])
        check_size(table, inputs)
        encoded = [encode_rows(table, inputs, split) for split in splits]
        schema = replace(schema, inputs=inputs, targets=targets)
    replaced.add(table, inputs)
    if config.missing != "fill" and not schema.by_client:
        notes += _unknown_categories(table, inputs, splits[0])
    labels = encode_targets(table, targets)
    parts = [LabeledArrays(x, labels[split]) for x, split in zip(encoded, splits, strict=True)]
    # The digest covers files and settings. A resume must also notice what was found in the rows.
    changes = [KEEPS_COPIES] if KEEPS_COPIES in notes else []
    changes += [name for name, reason in table.unread.items() if reason == NUMBERS_ROWS]
    changes += [note for note in table.notes if note in (WITHOUT_TOTALS, IN_UTC, OWN_SPLITS)]
    if changes:
        digest = hashlib.sha256(ascii([digest, changes]).encode()).hexdigest()
    classes = targets.names if isinstance(targets, Classes) else None
    learned = schema.couplings()
    if config.scaling == "client":
        learned = tuple(c.within_clients() if c == SCALING else c for c in learned)
    return dataset_of_splits(
        Path(config.path).name,
        parts,
        specification_of(parts[0][0], len(classes) if classes else None),
        digest,
        columns=inputs.features,
        labels=classes or (),
        clients=NaturalClients.of(names, owners, splits),
        couplings=(
            *learned,
            *couplings,
            *stated.couplings_of_persons(config.person, config.client),
        ),
        schema=schema,
        dropped=tuple(rows.dropped),
        notes=(*table.notes, *replaced.sentences(), *notes),
        account=table.counts(),
        units=units_of(table, config.client, config.person, stated, splits[0]),
    )


def _unknown_categories(table: Table, inputs: TableInputs, train: np.ndarray) -> Iterator[str]:
    """Yields a refusal for each column whose rows `train` have a text that its schema lacks."""
    for part in inputs.columns:
        # Estimates and the agreement of sites leave out rare categories on purpose.
        if not isinstance(part, Category) or part.origin not in ("stated", "inferred"):
            continue
        column = table.columns[part.name]
        if len(unknown := train[is_unknown(column, part)[train]]):
            yield Undecided(
                f"column `{part.name}` has {quoted(texts_of(column)[unknown[0]])} in line "
                f"{table.lines[unknown[0]]}, which is no category of the schema: correct one of "
                "them, or read it as no category with --data.missing fill"
            )


def clients_of(table: Table, column: str) -> tuple[tuple[str, ...], np.ndarray | None]:
    """Returns the names of the clients in alphabetical order, and the number of each row's."""
    if not column:
        return (), None
    names = tuple(sorted(table.columns[column].texts.different()))
    return names, numbers_of(table.columns[column], names)


def _rows_by_client(owners: np.ndarray) -> list[np.ndarray]:
    return np.split(np.argsort(owners, kind="stable"), np.cumsum(np.bincount(owners))[:-1])


def split_rows(
    rows: Rows, owners: np.ndarray | None, config: TableSettings, stated: Schema, notes: list[str]
) -> tuple[list[np.ndarray], tuple[Coupling, ...]]:
    """Returns the training, validation and test rows, and how the split couples them.

    Clients that could be sites of a federation split their own rows, as those sites would.
    """
    table = rows.table
    is_by_client = config.scaling == "client" or (stated.is_complete and owners is not None)

    def draw(own: np.ndarray, validation: float, test: float) -> list[np.ndarray]:
        clients = None if owners is None else owners[own]
        if config.person:
            return split_by_unit(persons_of(table, config.person)[own], validation, test, notes)
        if (keys := rows.keys) is not None:
            shares = config.time, stated.split == "record", validation, test, notes
            by_client = clients if is_by_client and config.time else None
            return _split_each(own, by_client, lambda rows: split_by_keys(keys[rows], *shares))
        if stated.split == "record":
            contents = contents_of(table, config.client)[own]
            return split_by_content(contents, validation, test, clients)

        def shuffled(rows: np.ndarray) -> list[np.ndarray]:
            columns = comparable_columns(table, rows, config.client)
            mixed_clients = None if is_by_client else clients
            return draw_with_copies(columns, mixed_clients, validation, test, notes)

        return _split_each(own, clients if is_by_client else None, shuffled)

    splits = split_by_files(splits_of_files(table), config.validation, config.test, draw)
    if config.person or (stated.split == "record" and not config.time):
        return splits, ()
    is_by_client &= not config.group
    return splits, (SPLIT.within_clients() if is_by_client else SPLIT,)


def _split_each(
    rows: np.ndarray, owners: np.ndarray | None, split: Callable[[np.ndarray], list[np.ndarray]]
) -> list[np.ndarray]:
    """Returns the positions of each split among the `rows`, which each of their `owners` splits."""
    groups = [np.arange(len(rows))] if owners is None else filter(len, _rows_by_client(owners))
    by_client = [[group[part] for part in split(rows[group])] for group in groups]
    return [np.concatenate(parts) for parts in zip(*by_client, strict=True)]


def comparable_columns(table: Table, rows: np.ndarray, client: str) -> list[np.ndarray]:
    """Returns these `rows` of all columns but the `client`, with a number for each text."""
    columns = []
    for name in sorted(table.columns.keys() - {client}):
        column = table.columns[name]
        if not column.is_text:
            columns.append(column.values[rows])
            continue
        known = column.texts.known.tolist()
        numbers = {text: number for number, text in enumerate(known)}
        columns.append(np.array([numbers[text] for text in known])[column.texts.codes[rows]])
    return columns


def splits_of_files(table: Table) -> np.ndarray:
    """Returns the number of the split of each row's file, `[rows]`."""
    return np.zeros(len(table), np.int64) if table.splits is None else table.splits


def _for_own_scales(rows: Rows, config: TableSettings) -> Rows:
    """Returns `rows` for clients with their own scales. Numbers to predict keep their unit.

    Raises UserError for open categories, because other clients may have other texts.
    """
    config.check_own_scales()
    for column in rows.inputs.columns:
        if column.is_open and rows.table.columns[column.name].is_text:
            raise UserError(
                f"{rows.table.file}: column `{column.name}` has texts, and with --data.scaling "
                "client nobody knows those of all clients: state them with --data.schema, or "
                "leave it out of --data.inputs"
            )
    return rows._replace(targets=in_own_unit(rows.targets))


def in_own_unit(targets: Classes | Values) -> Classes | Values:
    """Returns `targets`, whose values are not scaled unless their scale is stated."""
    if isinstance(targets, Classes):
        return targets
    columns = (replace(c, mean=0.0, deviation=1.0) if c.is_open else c for c in targets.columns)
    return Values(tuple(columns))


def contents_of(table: Table, client: str) -> np.ndarray:
    """Returns a hash of each row's values without its `client`, uint64 `[rows]`."""
    hashes = np.zeros(len(table), np.uint64)
    for column in (table.columns[name] for name in sorted(table.columns.keys() - {client})):
        if column.is_text:
            numbers = {text: number for number, text in enumerate(dict.fromkeys(column.values))}
            known = hashes_of(ascii(text).encode() for text in numbers)
            bits = known[np.fromiter(map(numbers.__getitem__, column.values), np.int64)]
        else:
            bits = np.where(column.missing, np.inf, column.values + 0.0).view(np.uint64)
        hashes = mixed(hashes, bits)
    return hashes


def persons_of(table: Table, column: str) -> np.ndarray:
    """Returns the hash of each row's person, uint64 `[rows]`."""
    return hashes_of_persons(table.columns[column].as_text().values)


def units_of(
    table: Table, client: str, person: str, stated: Schema, train: np.ndarray
) -> Units | None:
    """Returns the units of the rows `train`, or None if a shuffle has chosen these rows."""
    if person:
        return Units.of_persons(person, persons_of(table, person)[train])
    if stated.split != "record":
        return None
    return Units("example", "a row", numbered(contents_of(table, client)[train]))


def sampled_rows(
    table: Table, splits: list[np.ndarray], person: str, client: str, noise: Noise
) -> np.ndarray:
    """Returns the rows from which a schema is estimated: the sample that the `noise` is for.

    `person` and `client` are columns, or empty.
    """
    rows = splits[noise.split]
    if noise.sample == "clients" and client:
        units = hashes_of_clients(*np.unique(table.columns[client].values, return_inverse=True))
    elif noise.sample == "units" and person:
        units = persons_of(table, person)
    else:
        return rows
    return rows[one_of_each(units[rows], contents_of(table, "")[rows])]


FRACTION = "."
"""Stands for all targets that are no whole numbers."""


def private_schema(rows: Rows, config: TableSettings, stated: Schema, noise: Noise) -> Schema:
    """Returns `stated` with estimates from the training rows.

    Targets stay open if too few rows have each class. So do scales for which there are too few
    clients, because each client can use its own.
    """
    schema = replace(stated, split="record")
    splits = split_rows(rows, clients_of(rows.table, config.client)[1], config, schema, [])[0]
    train = sampled_rows(rows.table, splits, config.person, config.client, noise)
    columns, targets = rows.table.columns, rows.targets
    # Whether numbers are classes must not be read off the rows, unless with noise.
    is_guessed = stated.targets is None and config.problem == "auto" and not config.classes
    is_guessed &= len(config.targets) == 1 and not columns[config.targets[0]].is_text
    parts = [part for part in rows.inputs.columns if part.is_open]
    if not parts and not targets.is_open:
        return schema
    queries, share = len(parts) + 1, 1.0
    known: Any = targets
    if is_guessed or (isinstance(targets, Classes) and targets.is_open):
        share = 1 - SHARE_OF_CLASSES
        of_classes = noise.part("classes", SHARE_OF_CLASSES if parts or is_guessed else 1.0)
        name = config.targets[0]
        known = _targets(name, columns[name].select(train), is_guessed, of_classes, queries)
    parts += [part for part in known.columns if part.is_open] if isinstance(known, Values) else []

    def estimated(part: Number | Category) -> Any:
        if not part.is_open:
            return part
        column = columns[part.name].select(train)
        own = noise.part(f"column {part.name}", share / len(parts))
        if isinstance(part, Category):
            names = (text for text in texts_of(column) if text is not None)
            categories = tuple(private_counts(names, own, queries))
            return replace(part, categories=categories, origin=noise.origin)
        number = private_scale(measured(column.values, part), part, own)
        return part if number.count == 0 and noise.sample == "clients" else number

    inputs = replace(rows.inputs, columns=tuple(map(estimated, rows.inputs.columns)))
    if isinstance(known, Values):  # an error of a prediction must not be cut
        values = [replace(estimated(c), low=c.low, high=c.high) for c in known.columns]
        known = Values(tuple(values))
    if not inputs.features:
        inputs = rows.inputs
    schema = noise.recorded(schema, config.person, config.client)
    return replace(schema, inputs=inputs, targets=known or stated.targets)


def private_target(
    name: str, column: Column, kind: Classes | Values, is_guessed: bool, noise: Noise
) -> Classes | Values | None:
    """Returns the classes or the scale of a single `column` of targets, or None if there are too
    few rows. `is_guessed` says that the rows have decided its `kind`."""
    known: Classes | Values | None = kind
    if is_guessed or isinstance(kind, Classes):
        share = 1.0 if not is_guessed else 0.5
        known = _targets(name, column, is_guessed, noise.part("classes", share), 1)
    if not isinstance(known, Values):
        return known
    own = noise.part("scale", 0.5 if is_guessed else 1.0)
    number = private_scale(column.values, known.columns[0], own)
    return Values((replace(number, low=None, high=None),))


def _targets(
    name: str, column: Column, is_guessed: bool, noise: Noise, queries: int
) -> Classes | Values | None:
    """Returns the classes, or open values, or None if the noisy counts show neither."""
    texts = texts_of(column)
    if not column.is_text:
        texts = np.array([without_zero_fraction(text) for text in texts], object)
    if is_guessed:
        texts = np.where(column.values % 1 == 0, texts, FRACTION)
    classes, names = private_classes(Classes(name), texts.tolist(), noise, queries)
    if is_guessed and (FRACTION in names or len(names) > MAX_CLASSES):
        decimal, unit = column.format or (None, "")
        return Values((Number(name, decimal=decimal, unit=unit),))
    return None if classes.is_open else classes
