"""Infers from a table what its schema leaves open, and the options without which it is refused."""

import re
from collections.abc import Callable, Collection
from dataclasses import fields, replace
from shlex import join, quote
from typing import Any, Literal

import numpy as np

from research.base.plain_text import quoted
from research.data.readers.table import Column, Fix, NeedsOptions, Table, parse_number
from research.data.schema import Category, Classes, Number, TableInputs, Values
from research.data.schema.dates import Order, cycles_of, has_dates, order_of, readings, with_days
from research.data.schema.encoding import measured, without_zero_fraction
from research.errors import UserError

Problem = Literal["auto", "classification", "regression"]

_TIME = re.compile(r"(?i)(?<![a-z])(date|datetime|timestamp|time|year|yr|week|day)$")

MIN_ROWS = 20
"""Number of rows below which an order may be chance."""
MAX_CATEGORIES = 100
"""Maximum number of different texts in a column that is not named in `categories`."""
MAX_NAMED_CATEGORIES = 10_000
"""Maximum number of categories of any column, and of classes."""
MAX_CATEGORY_BYTES = 8 * 2**30
"""Maximum size of the features of all categories, for all rows."""
MAX_CLASSES = 10
"""Maximum number of different whole numbers that are taken for classes."""


def open_column(name: str, column: Column) -> Number | Category:
    """Returns the part of a schema for a column, with its type alone."""
    return Category(name) if column.is_text else _open_number(name, column)


def open_dates(
    table: Table, names: list[str], named: Collection[str], order: Order | None
) -> tuple[Table, dict[str, Number]]:
    """Returns `table` with days in those of the columns `names` that are dates, and their parts.

    Those that are `named` must have dates.
    """
    parts = {}
    for name in names:
        if name not in named and not has_dates(table.columns[name]):
            continue
        part = Number(name, date=order_of(table, name, order))
        table = with_days(table, [part])
        parts[name] = replace(part, cycles=cycles_of(table.columns[name].values))
    return table, parts


def is_in_order_of_time(name: str, column: Column) -> bool:
    """Returns whether a column has dates, or numbers with a name such as `year`, that nearly always
    rise or fall. Several series may follow each other."""
    if has_dates(column):
        series = list(readings(column).values())
    elif _TIME.search(name):
        numbers = (
            [text and parse_number(text) for text in column.texts.known] if column.is_text else []
        )
        values = np.array([n.value if n else np.nan for n in numbers])
        series = [values[column.texts.codes] if column.is_text else column.values]
    else:
        return False
    for values in series:
        steps = np.diff(values[np.isfinite(values)])
        signs = np.sign(steps[steps != 0])
        if len(steps) >= MIN_ROWS and len(signs) > 1 and abs(signs.mean()) > 0.7:
            return True
    return False


def _open_number(name: str, column: Column) -> Number:
    decimal, unit = column.format or (None, "")
    return Number(name, decimal=decimal, unit=unit)


def open_targets(
    table: Table, names: list[str], problem: Problem, known: tuple[str, ...] = ()
) -> Classes | Values:
    """Returns whether the columns `names` have classes or values. `known` are stated classes.

    Raises UserError if their types do not fit the `problem`.
    """
    columns = [table.columns[name] for name in names]
    texts = [name for name, column in zip(names, columns, strict=True) if column.is_text]
    if len(names) > 1 and (texts or problem == "classification"):
        raise UserError(
            f"--data.target names {len(names)} columns, which works for numbers only"
            f"{f', but `{texts[0]}` has texts' if texts else ''}: name one column of classes"
        )
    if texts and problem == "regression":
        raise UserError(
            f"--data.problem regression needs numbers, but column `{names[0]}` has texts such as "
            f"{columns[0].values[0]!r}: leave it out"
        )
    if known:
        return Classes(names[0], known)
    if problem == "classification" or (problem == "auto" and _has_classes(columns)):
        return Classes(names[0])
    return Values(tuple(map(_open_number, names, columns)))


def _has_classes(columns: list[Column]) -> bool:
    """Returns whether a target has classes rather than values: texts, or few whole numbers."""
    if len(columns) > 1 or columns[0].is_text:
        return columns[0].is_text
    first = columns[0].values
    return bool((first == np.rint(first)).all()) and len(np.unique(first)) <= MAX_CLASSES


def infer_inputs(table: Table, inputs: TableInputs, train: np.ndarray) -> TableInputs:
    """Returns `inputs` with the scales and categories of the rows `train`, where they are open."""
    columns = tuple(_inferred(table, part, train) for part in inputs.columns)
    return replace(inputs, columns=columns)


def infer_targets(table: Table, targets: Classes | Values, train: np.ndarray) -> Classes | Values:
    """Returns `targets` with the scales of the rows `train`, or with the classes of all rows.

    Classes are in alphabetical order, or in ascending order if all are numbers.
    """
    if isinstance(targets, Values):
        return Values(tuple(_inferred(table, part, train) for part in targets.columns))
    if not targets.is_open:
        return targets
    column = table.columns[targets.column]
    if column.is_text:
        names = sorted(column.texts.different())
    else:
        texts = column.texts
        rows = np.full(len(texts.known), -1)  # one row of each text
        rows[texts.codes] = np.arange(len(texts))
        value_of = {texts.known[i]: column.values[rows[i]] for i in np.flatnonzero(rows >= 0)}
        value_of = {without_zero_fraction(text): value for text, value in value_of.items()}
        names = sorted(value_of, key=lambda name: (value_of[name], name))
    if len(names) > MAX_NAMED_CATEGORIES:
        raise UserError(
            f"{table.file}: column `{targets.column}` has {len(names):,} different classes, and at "
            f"most {MAX_NAMED_CATEGORIES:,} are possible: choose another --data.target"
        )
    return replace(targets, names=tuple(names), origin="inferred")


def _inferred(table: Table, part: Number | Category, train: np.ndarray) -> Any:
    if not part.is_open:
        return part
    column = table.columns[part.name].select(train)
    if isinstance(part, Category):
        categories = tuple(sorted(column.texts.different()))
        return replace(part, categories=categories, origin="inferred")
    values = measured(column.values, part)
    known = values[~is_missing] if (is_missing := np.isnan(values)).any() else values
    with np.errstate(over="ignore", invalid="ignore"):
        mean, deviation = (float(known.mean()), float(known.std())) if len(known) else (0.0, 1.0)
    if not np.isfinite([mean, deviation]).all():
        row = train[np.nanargmax(np.abs(values))]
        raise UserError(
            f"{table.file}, line {table.lines[row]}: column `{part.name}` has "
            f"{table.columns[part.name].values[row]:g}, which is too large to be scaled: correct it"
        )
    part = replace(part, count=len(known), is_constant=not deviation, origin="inferred")
    return replace(part, mean=mean, deviation=deviation or 1.0)


def check_texts(table: Table, names: list[str], categories: tuple[str, ...]) -> None:
    """Raises UserError if input columns have too many different texts, such as names.

    The columns `categories` may have them.
    """
    found = {
        name: texts
        for name in names
        if name not in categories and table.columns[name].is_text
        if len(texts := table.columns[name].texts.different()) > MAX_CATEGORIES
    }
    if found:
        cases = (
            f"column `{n}` has {len(own)} different texts, such as {quoted(min(own))}"
            for n, own in found.items()
        )
        columns = " ".join(map(quote, found))
        raise NeedsOptions(
            f"{table.file}: {', and '.join(cases)}: leave it out with --data.ignore {columns}, or "
            f"treat each text as a category with --data.categories {columns}",
            [Fix("categories" if are_categories(table, n) else "ignore", (n,)) for n in found],
        )


def are_categories(table: Table, name: str) -> bool:
    """Returns whether the texts of a column are few or frequent enough to learn from."""
    count = len(table.columns[name].texts.different())
    most = min(len(table) / 10, 1000, MAX_CATEGORY_BYTES / (64 * len(table)))
    return count <= max(most, min(MAX_CATEGORIES, len(table) / 2))


def check_size(table: Table, inputs: TableInputs) -> None:
    """Raises UserError if the features of the categories would take too much memory."""
    counts = {c.name: len(c.categories or ()) for c in inputs.columns if isinstance(c, Category)}
    size = 4 * len(table) * sum(counts.values())
    if counts and (max(counts.values()) > MAX_NAMED_CATEGORIES or size > MAX_CATEGORY_BYTES):
        name = max(counts, key=counts.__getitem__)
        raise UserError(
            f"{table.file}: column `{name}` has {counts[name]:,} categories, and all categories "
            f"would take {size / 2**30:.1f} GiB, but the limits are {MAX_NAMED_CATEGORIES:,} and "
            f"{MAX_CATEGORY_BYTES // 2**30} GiB: group rare ones, or add "
            f"--data.ignore {quote(name)}"
        )


MAX_ATTEMPTS = 12


def with_all_options[Result](config: Any, attempt: Callable[[Any], Result]) -> Result:
    """Returns `attempt(config)`, which reads a table.

    If that needs options, it is repeated with them until it works. Then one UserError has all
    problems, and the options with which the table was read.
    """
    try:
        return attempt(config)
    except NeedsOptions as error:
        first, fixes = error, error.fixes
    sentences, fixed = [str(first)], config
    for _ in range(MAX_ATTEMPTS):
        if (changed := _with_fixes(fixed, fixes)) == fixed:
            break
        fixed = changed
        try:
            table = getattr(attempt(fixed), "table", None)
        except UserError as error:
            sentences.append(str(error).removeprefix(config.path).lstrip(",: "))
            fixes = getattr(error, "fixes", ())
            continue
        added = [n for n in getattr(fixed, "categories", ()) if n not in config.categories]
        if fixes := [Fix("ignore", (n,)) for n in added if table and not are_categories(table, n)]:
            continue
        options = {
            f"--data.{each.name.replace('_', '-')}": [*value] if type(value) is tuple else [value]
            for each in fields(config)
            if (value := getattr(fixed, each.name)) != getattr(config, each.name)
        }
        words = join(word for option, values in options.items() for word in (option, *values))
        problems = "; also ".join(each.rstrip(".") for each in dict.fromkeys(sentences))
        message = f"{problems}. Check these options, which read the table: {words}"
        raise NeedsOptions(message, options=options)
    if len(sentences) == 1:
        raise first
    raise UserError("; also ".join(each.rstrip(".") for each in dict.fromkeys(sentences)))


def _with_fixes(config: Any, fixes: Collection[Fix]) -> Any:
    """Returns the settings with the `fixes`. A column is left out if its fix has not helped."""
    changed = config
    for option, value, column in fixes:
        old = getattr(config, option, None)
        is_tried = set(value) <= set(old) if isinstance(old, tuple) else old == value
        if column and (is_tried or not hasattr(config, option)):
            is_category = option == "missing_values" and column not in getattr(
                config, "categories", ()
            )
            option, value = "categories" if is_category else "ignore", (column,)
        if not hasattr(config, option) or (option == "ignore" and value[0] in config.targets):
            continue
        if option == "ignore":
            kept = {
                n: tuple(c for c in getattr(changed, n) if c not in value)
                for n in ("inputs", "categories", "dates")
            }
            if changed.inputs and not kept["inputs"]:
                continue
            changed = replace(changed, **kept)
            if changed.inputs:
                continue
        if isinstance(value, tuple):
            value = tuple(dict.fromkeys([*getattr(changed, option), *value]))
        changed = replace(changed, **{option: value})
    return changed
