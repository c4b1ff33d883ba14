"""Finds the tables whose rows are related, so that a shuffle would make held-out scores too good.

Rows are related if a column names their splits, orders them in time, or identifies their person.
"""

import re
from collections.abc import Iterable, Mapping
from shlex import quote

import numpy as np

from research.data.files.finder import Leak
from research.data.readers.table import Column, Table
from research.data.tables.examples import IDENTIFIER, contents_of, named_splits
from research.data.tables.inference import MAX_CLASSES, is_in_order_of_time

_PERSON = re.compile(
    r"(?i)(.*[ _.-])?(patient|pat|subject|subj|person|participant|user|customer|student|speaker"
    r"|animal|donor|mrn|pid)[ _.-]?(id|no|nr|num|number|code|name|key)?"
)
MIN_PERSONS = 10
"""Number of values below which a column has categories, and names no persons."""
SHARE_OF_PERSONS, SHARE_OF_OTHERS = 0.25, 0.9
"""Share of a target's variance that persons may explain, and that other identifiers may. A store
rightly tells much about its sales, so only a target that belongs to it is a fault."""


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
    values = target.texts.codes if target.is_text else target.values
    steps = np.diff(values)
    is_sorted_by_class = np.count_nonzero(steps) <= MAX_CLASSES
    return not is_sorted_by_class and bool(steps.var() < 2 * (1 - 0.9) * values.var())


def doubts_about_persons(
    table: Table, names: Iterable[str], targets: Mapping[str, bool], option: str
) -> list[str]:
    """Returns a sentence if one of the columns `names` identifies persons whose rows share their
    target. `targets` says whether each target has classes, and `option` splits by a column."""
    limits = {}
    for name in names:
        if _PERSON.fullmatch(name):
            limits[name] = SHARE_OF_PERSONS
        elif IDENTIFIER.fullmatch(name) or _has_serial_numbers(table.columns[name]):
            limits[name] = SHARE_OF_OTHERS
    if not limits:
        return []
    # Whole copies of a row stay in one split anyway.
    distinct = np.unique(contents_of(table, ""), return_index=True)[1]
    for name, limit in limits.items():
        column = table.columns[name]
        rows = distinct[~column.missing[distinct]]
        persons = column.texts.codes if column.is_text else column.values
        for target, has_classes in targets.items():
            values = table.columns[target]
            known = rows[~values.missing[rows]]
            if _explained(persons[known], values.select(known), has_classes) > limit:
                cause = f"a shuffle parts the rows of one `{name}`, whose targets are alike"
                return [Leak(f"{cause}, so scores are too good: use {option} {quote(name)}")]
    return []


def _has_serial_numbers(column: Column) -> bool:
    """Returns whether all texts are the same letters before a number, as P001 and P002 are."""
    texts = column.texts.different() if column.is_text else ()
    prefixes = {text.rstrip("0123456789") for text in texts}
    return len(prefixes) == 1 and prefixes.pop().strip(" _-").isalpha()


def _explained(persons: np.ndarray, target: Column, has_classes: bool) -> float:
    """Returns the share of a target's variance that `persons` explain, by a one-way analysis of
    variance of those with several rows. It is 0 if they are few, or if it may be chance."""
    _, persons, sizes = np.unique(persons, return_inverse=True, return_counts=True)
    is_repeated = sizes[persons] > 1
    num_rows, num_persons = int(is_repeated.sum()), int((sizes > 1).sum())
    if num_persons < MIN_PERSONS or num_rows < len(persons) / 10:
        return 0.0
    persons = persons[is_repeated]
    if has_classes or target.is_text:  # the sums of squares of one-hot vectors
        labels = target.texts.codes[is_repeated]
        cells, counts = np.unique(np.stack([persons, labels]), axis=1, return_counts=True)
        within = num_rows - (counts**2 / sizes[cells[0]]).sum()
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
