"""Finds the tables whose rows are related, so that a shuffle would make held-out scores too good.

Rows are related if a column names their splits, orders them in time, or identifies their person.
"""

import re
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from shlex import quote

import numpy as np

from research.base.file_status import is_file
from research.data.files.finder import Leak
from research.data.readers.read import read_chunks
from research.data.readers.table import Column, ReadOptions, Table
from research.data.schema.dates import has_dates
from research.data.tables.examples import IDENTIFIER, contents_of, named_splits
from research.data.tables.inference import MAX_CLASSES, is_in_order_of_time
from research.errors import UserError

_PERSON = re.compile(
    r"(?i)(.*[ _.-])?(patient|pat|subject|subj|person|participant|user|customer|student|speaker"
    r"|animal|donor|mrn|pid)[ _.-]?(id|no|nr|num|number|code|name|key)?"
)
MIN_PERSONS = 10
"""Number of values below which a column has categories, and names no persons."""
SHARE_OF_PERSONS, SHARE_OF_OTHERS = 0.25, 0.9
"""Share of a target's variance that persons may explain, and that other identifiers may. A store
rightly tells much about its sales, so only a target that belongs to it is a fault."""
SHARE_OF_TRAITS = 0.99
"""Share of a trait's variance that its persons explain. An age may rise between two visits."""
EXAMINED_ROWS = 2**16
MAX_EXAMINED = 50
"""Number of the unread columns that are examined for an order of time, and for persons."""


def with_unread_columns(table: Table, file: Path, options: ReadOptions) -> Table:
    """Returns the first rows of the `file` as texts, also of the columns that `table` lacks. If
    there are none, or if they cannot be read, it returns `table`."""
    options = replace(options, only_texts=True)
    if table.unread and is_file(file):  # and no pipe
        with suppress(UserError):  # such columns may have anything
            names = [*list(table.unread)[:MAX_EXAMINED], *table.columns]
            return next(read_chunks(file, options, lambda own: [n for n in own if n in names]))
    return table


def doubts_about_split(columns: Mapping[str, Column], targets: Iterable[Column] = ()) -> list[str]:
    """Returns a sentence if one of the `columns` suggests another split than a shuffle."""
    for name, column in columns.items():
        if named_splits(column) is not None:
            cause = f"column `{name}` names splits, but a shuffle would train on rows of each"
            return [Leak(f"{cause}: use --data.group {quote(name)}")]
    for name, column in columns.items():
        if is_in_order_of_time(name, column):
            cause = f"the rows are in the order of `{name}`, and a shuffle splits them"
            fix = f"to score a forecast, hold out the latest rows with --data.time {quote(name)}"
            if any(map(_follows_neighbors, targets)):
                return [Leak(f"{cause}, so their neighbors give away held-out targets: {fix}")]
            return [f"{cause}: {fix}"]
    return []


def _follows_neighbors(target: Column) -> bool:
    """Returns whether the autocorrelation of a `target` exceeds 0.9, as that of a price does."""
    values = _keys(target)
    steps = np.diff(values)
    is_sorted_by_class = np.count_nonzero(steps) <= MAX_CLASSES
    return not is_sorted_by_class and bool(steps.var() < 2 * (1 - 0.9) * values.var())


def doubts_about_persons(
    table: Table,
    names: Iterable[str],
    targets: Mapping[str, bool],
    option: str,
    inputs: Collection[str] = (),
) -> list[str]:
    """Returns a sentence if one of the columns `names` identifies persons whose rows share their
    target. `targets` says whether each target has classes, and `option` splits by a column.
    The columns `inputs` may have traits of persons."""
    first = table.select(np.arange(min(len(table), EXAMINED_ROWS)))
    limits = {}
    for name in names:
        if _PERSON.fullmatch(name):
            limits[name] = SHARE_OF_PERSONS
        elif is_identifier(table, name) or _has_persons(first, name, targets, inputs):
            limits[name] = SHARE_OF_OTHERS
    if not limits:
        return []
    # Whole copies of a row stay in one split anyway.
    distinct = np.unique(contents_of(table, ""), return_index=True)[1]
    for name, limit in limits.items():
        for target, has_classes in targets.items():
            persons, values = (table.columns[n].select(distinct) for n in (name, target))
            if _explained(persons, values, has_classes) > limit:
                cause = f"a shuffle parts the rows of one `{name}`, whose targets are alike"
                return [Leak(f"{cause}, so scores are too good: use {option} {quote(name)}")]
    return []


def _has_persons(
    table: Table, name: str, targets: Mapping[str, bool], inputs: Collection[str]
) -> bool:
    """Returns whether the values of the column `name` behave like persons, whatever it is called.

    Persons are many, with few rows each. These rows repeat a target, and also a trait: a number
    among the `inputs`, such as the age. A diagnosis may decide the target too, but the ages of its
    rows differ. A city has a population, but seldom decides the target.
    """
    persons = _with_numbers(table.columns[name])
    has_fractions = not persons.is_text and (persons.values % 1 > 0).any()
    if has_fractions or has_dates(persons):
        return False
    first_rows = np.unique(_keys(persons), return_index=True)[1]  # in the order of the values
    if len(first_rows) ** 2 < len(table):
        return False
    shares = (_explained(persons, table.columns[target], targets[target]) for target in targets)
    if max(shares) <= SHARE_OF_OTHERS:
        return False
    for other in set(inputs).intersection(table.columns) - {name}:
        trait = _with_numbers(table.columns[other])
        if trait.is_text:  # a category can have a wider one, as a city has its country
            continue
        values = trait.values[first_rows]
        values = values[~np.isnan(values)]
        if len(np.unique(values)) < MIN_PERSONS:
            continue
        # A year is a quantity, which a price index follows. Persons 7 and 8 have unrelated ages.
        is_unrelated = persons.is_text or np.diff(values).var() > values.var()
        if is_unrelated and _explained(persons, trait, has_classes=False) > SHARE_OF_TRAITS:
            return True
    return False


def _with_numbers(column: Column) -> Column:
    """Returns a column of numbers for texts that are all numbers, as those of unread columns."""
    if column.is_text:
        with suppress(ValueError):
            numbers = np.array([text or "nan" for text in column.texts.known], float)
            return Column(np.where(np.isfinite(numbers), numbers, np.nan)[column.texts.codes])
    return column


def _keys(column: Column) -> np.ndarray:
    return column.texts.codes if column.is_text else column.values


def is_identifier(table: Table, name: str) -> bool:
    """Returns whether a column has a name such as `report_id`, or texts such as P001 and P002."""
    if IDENTIFIER.fullmatch(name):
        return True
    column = table.columns[name]
    texts = column.texts.different() if column.is_text else ()
    prefixes = {text.rstrip("0123456789") for text in texts}
    return len(prefixes) == 1 and prefixes.pop().strip(" _-").isalpha()


def _explained(column: Column, target: Column, has_classes: bool) -> float:
    """Returns the share of a target's variance that the persons in a `column` explain, by a one-way
    analysis of variance of those with several rows. It is 0 if they are few, or may be chance."""
    is_known = ~(column.missing | target.missing)
    target = target.select(is_known)
    _, persons, sizes = np.unique(_keys(column)[is_known], return_inverse=True, return_counts=True)
    is_repeated = sizes[persons] > 1
    num_rows, num_persons = int(is_repeated.sum()), int((sizes > 1).sum())
    if num_persons < MIN_PERSONS or num_rows < len(persons) / 10:
        return 0.0
    persons = persons[is_repeated]
    if has_classes or target.is_text:  # the sums of squares of one-hot vectors
        labels = target.texts.codes[is_repeated]
        if num_persons <= len(np.unique(labels)):  # as for a `breed_id` beside the breed
            return 0.0
        cells, counts = np.unique(labels.astype(int) * len(sizes) + persons, return_counts=True)
        within = num_rows - (counts**2 / sizes[cells % len(sizes)]).sum()
        total = num_rows - (np.bincount(labels) ** 2).sum() / num_rows
    else:
        values = target.values[is_repeated]
        means = np.bincount(persons, values, len(sizes)) / sizes
        within = ((values - means[persons]) ** 2).sum()
        total = num_rows * values.var()
    if not total:
        return 0.0
    share = 1 - (within / (num_rows - num_persons)) / (total / (num_rows - 1))
    return float(share) if share > 3 / np.sqrt(num_rows - num_persons) else 0.0
