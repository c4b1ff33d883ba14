"""The schema that the settings of a run state, and the one that several sites agree to state.

A stated schema is in a file of the user, or is text in config.json.

`agreed` combines the schemas of several sites into one.
With counts n_s, means m_s and deviations d_s of the sites, the result is that of the pooled rows:

    m = Σ n_s·m_s / Σ n_s            d² = Σ n_s·(d_s² + (m_s - m)²) / Σ n_s
"""

from collections.abc import Mapping
from dataclasses import fields, replace
from typing import Any

import numpy as np

from research.data.files.download import local_data
from research.data.schema.encoding import without_zero_fraction
from research.data.schema.record import Category, Classes, Number, Schema, TableInputs, Values
from research.errors import UserError


def takes_schema(config: Any) -> bool:
    """Returns whether the settings of this kind of data keep a stated schema."""
    return hasattr(config, "schema_text")


def stated_schema(config: Any) -> Schema:
    """Returns the schema that `config` states. It is empty if there is none."""
    if getattr(config, "schema", ""):
        schema = Schema.read(local_data(config.schema))
        if schema.by_client:
            raise UserError(
                f"{config.schema} has the scales of each client, but clients infer these "
                "themselves: remove `by_client`, or state one scale for all in `inputs`"
            )
        return schema
    if config.schema_text:
        return Schema.from_text(config.schema_text, "--data.schema-text")
    return Schema()


def with_schema(config: Any, schema: Schema) -> Any:
    """Returns `config`, which states `schema` without a file."""
    file = {"schema": ""} if hasattr(config, "schema") else {}
    return replace(config, **file, schema_text="" if schema == Schema() else schema.to_text())


def without_schema_file(config: Any) -> Any:
    """Returns `config` with the content of its schema file, so that a run does not need it."""
    return with_schema(config, stated_schema(config)) if takes_schema(config) else config


def with_split_by_record(config: Any) -> Any:
    """Returns `config`, in which no record decides the split of another one, if it takes a
    schema."""
    if not takes_schema(config):
        return config
    stated = stated_schema(config)
    if hasattr(config, "public_schema") and stated.split != "record":
        return with_schema(config, config.public_schema())
    return with_schema(config, replace(stated, split="record"))


def for_digest(schema: Schema) -> bytes:
    """Returns what a stated schema adds to the digest of its data."""
    return b"" if schema == Schema() else schema.to_text().encode()


def with_stated_options(config: Any, **stated: Any) -> Any:
    """Returns `config` with the values that its schema has `stated` for some options.

    Raises UserError if the user has given such an option another value.
    """
    defaults = {field.name: field.default for field in fields(config)}
    for name, value in stated.items():
        if (given := getattr(config, name)) not in (defaults[name], value):
            raise UserError(
                f"--data.{name.replace('_', '-')} is {given!r:.80}, but the schema has "
                f"{value!r:.80}: leave the option out, or change the schema"
            )
    return replace(config, **stated)


def check_kind(part: Any, *kinds: type) -> None:
    """Raises UserError if a `part` of a stated schema is for another kind of data."""
    if part is not None and not isinstance(part, kinds):
        allowed = " or ".join(f"`{kind.kind}`" for kind in kinds)  # type: ignore[attr-defined]
        raise UserError(
            f"--data.schema has a part of the kind `{part.kind}`, but these data need {allowed}: "
            "`research data CONFIG --to FILE` writes a schema for them"
        )


def agreed(schemas: Mapping[str, Schema]) -> Schema:
    """Returns the pooled scales, and all categories and classes, of the schemas of tables by name.

    Raises UserError if they have different columns.
    """
    inputs: dict[str, Any] = {site: schema.inputs for site, schema in schemas.items()}
    targets: dict[str, Any] = {site: schema.targets for site, schema in schemas.items()}
    for site, schema in schemas.items():
        if not isinstance(schema.inputs, TableInputs) or not schema.is_complete:
            raise UserError(
                f"{site} is no complete schema of a table: write it with `research data CONFIG "
                "--to FILE`"
            )
    first: Any = next(iter(schemas.values()))
    kinds = {site: (part.kind, getattr(part, "column", "")) for site, part in targets.items()}
    _check_equal(kinds, "the target")
    if isinstance(first.targets, Values):
        pooled_targets: Any = Values(_columns(targets))
    else:
        pooled_targets = _classes(list(targets.values()))
    return Schema(replace(first.inputs, columns=_columns(inputs)), pooled_targets)


def _columns(parts: Mapping[str, Any]) -> tuple[Any, ...]:
    by_name = {site: {c.name: c for c in part.columns} for site, part in parts.items()}
    _check_equal({site: sorted(columns) for site, columns in by_name.items()}, "the columns")
    names = next(iter(by_name.values()))
    return tuple(_column({site: own[name] for site, own in by_name.items()}) for name in names)


def _column(sites: Mapping[str, Any]) -> Number | Category:
    # A site without any value in a column does not know its kind.
    sites = {s: c for s, c in sites.items() if getattr(c, "count", 1) != 0 and c.features} or sites
    columns = list(sites.values())
    first = columns[0]
    if all(column == first and column.origin == "stated" for column in columns):
        return first
    _check_equal({site: column.kind for site, column in sites.items()}, f"`{first.name}`")
    if isinstance(first, Category):
        # One site's program writes `1`, and another one's `1.0`.
        categories = sorted({without_zero_fraction(n) for c in columns for n in c.categories})
        return replace(first, categories=tuple(categories), origin="agreed")
    _check_equal({site: column.date for site, column in sites.items()}, f"dates of `{first.name}`")
    first = max(columns, key=lambda column: len(column.cycles)) if first.date else first
    counts = np.array([column.count or 1 for column in columns])
    means = np.array([column.mean for column in columns])
    deviations = np.array([0.0 if c.is_constant else c.deviation for c in columns])
    mean = np.average(means, weights=counts)
    deviation = np.sqrt(np.average(deviations**2 + (means - mean) ** 2, weights=counts))
    decimals = {column.decimal for column in columns} - {None}
    return replace(
        first,
        mean=float(mean),
        deviation=float(deviation) or 1.0,
        is_constant=not deviation,
        count=int(counts.sum()),
        origin="agreed",
        decimal=decimals.pop() if len(decimals) == 1 else None,
    )


def _classes(sites: list[Classes]) -> Classes:
    if all(each == sites[0] and each.origin == "stated" for each in sites):
        return sites[0]
    names = sorted({name for each in sites for name in each.names or ()})
    if all(name.removeprefix("-").isdecimal() for name in names):
        names.sort(key=int)
    return Classes(sites[0].column, tuple(names), "agreed")


def _check_equal(values: Mapping[str, Any], what: str) -> None:
    (first, expected), *others = values.items()
    for site, value in others:
        if value != expected:
            raise UserError(
                f"{first} has {expected!s:.200} as {what}, but {site} has {value!s:.200}: let all "
                "sites write their schemas with the same config"
            )
