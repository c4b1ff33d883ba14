"""The round before the training, in which sites find the scales and categories of their tables.

It takes place if the experiment names the columns, but has neither their scales nor a table. The
server gets one secure sum over all sites, and sends the schema to everybody. If the run protects
each example, a site adds an estimate with noise, which its ledger counts.

For each open column of numbers, a site with the count n, mean m and deviation d adds

    n,    n·m,    n·(d² + m²)

as exact integers. It also adds the names of its categories, and how its numbers are written. The
sum gives the mean and deviation of the pooled rows, and all names.
"""

import hashlib
import math
import secrets
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import replace
from fractions import Fraction
from pathlib import Path
from typing import Any

import numpy as np

from research.aggregation.secure import MIN_CLIENTS
from research.aggregation.secure import integers as exact_sums
from research.base.file_status import exists
from research.base.private_folders import write_private
from research.data import Dataset
from research.data.schema import Category, Classes, Number, Schema, TableInputs, Values
from research.data.schema.dates import CYCLES
from research.data.schema.encoding import without_zero_fraction
from research.data.schema.private import LIMIT, Noise
from research.data.schema.stated import stated_schema, with_schema
from research.data.tables.config import TableFile
from research.data.tables.examples import private_schema
from research.deployment.federation.at_site.ledger import read_sent
from research.errors import UserError
from research.experiment import Experiment
from research.privacy.keys import KEY_BYTES
from research.runs.preparation.private_schema import SHARE_OF_EPSILON

Part = Number | Category
Names = dict[int, list[str]]
"""The names of a column, by what they are."""

SCALE = 2**400
"""Factor that turns the sums into integers. A table has no number above 2^128."""
CATEGORY, UNIT, DECIMAL = b"cud"
PREFIX_BYTES = 4
"""Bytes before a name: the number of its column, and what it is."""
NEW = "prepare a new federation"


def columns_of(schema: Schema) -> list[Part]:
    """Returns the inputs of a table, and then its targets that are numbers."""
    inputs: Any = schema.inputs
    return [*inputs.columns, *getattr(schema.targets, "columns", ())]


def with_columns(schema: Schema, columns: list[Any]) -> Schema:
    """Returns the schema with other parts in the places of `columns_of`."""
    inputs: Any = schema.inputs
    count = len(inputs.columns)
    targets = Values(tuple(columns[count:])) if columns[count:] else schema.targets
    return replace(schema, inputs=replace(inputs, columns=tuple(columns[:count])), targets=targets)


def size_of_sum(agreed: Schema) -> int:
    """Returns the number of values that each site adds for the open columns of a schema."""
    return exact_sums.TABLE + 3 * exact_sums.DIGITS * len(columns_of(agreed))


def summand(agreed: Schema, own: Schema, sites: int) -> np.ndarray:
    """Returns a site's part of the sum, uint32 [size_of_sum]. `own` is the schema of its table.

    Raises UserError for a name that is too long.
    """
    found = {part.name: part for part in columns_of(own)}
    integers, names = [], []
    for number, wanted in enumerate(columns_of(agreed)):
        part, sums = found[wanted.name], [0, 0, 0]
        if getattr(part, "date", None) and not getattr(wanted, "date", None):
            raise UserError(f"column `{part.name}` has dates: {NEW}, with it in --data.dates")
        if wanted.is_open and isinstance(part, Number) and part.count:
            mean = Fraction(part.mean or 0)
            deviation = Fraction(0 if part.is_constant else part.deviation or 0)
            sums = [round(SCALE * part.count * x) for x in (1, mean, deviation**2 + mean**2)]
        integers += sums
        for kind, text in _names_in(part) if wanted.is_open else ():
            names.append(number.to_bytes(3, "little") + bytes([kind]) + text.encode())
            if len(names[-1]) > exact_sums.NAME_BYTES:
                raise UserError(
                    f"column `{part.name}` has {text[:40]!r}..., which is longer than the "
                    f"{exact_sums.NAME_BYTES - PREFIX_BYTES} bytes of a category: shorten it"
                )
    parts = exact_sums.encode_names(names), exact_sums.encode_integers(integers, sites)
    return np.concatenate(parts)


def _names_in(part: Part) -> Iterator[tuple[int, str]]:
    if isinstance(part, Category):  # one site's program writes `1`, and another one's `1.0`
        yield from ((CATEGORY, without_zero_fraction(name)) for name in part.categories or ())
    elif part.count:
        yield from [(UNIT, part.unit)] if part.unit else ()
        yield from [(DECIMAL, part.decimal)] if part.decimal else ()


def pooled(agreed: Schema, total: np.ndarray, is_private: bool) -> Schema:
    """Returns the complete schema, given the `total` of all summands. If it `is_private`, they
    are estimates with noise.

    Raises UserError if the sites' columns do not fit together, or if a column has no values.
    """
    try:
        entries = exact_sums.decode_names(total[: exact_sums.TABLE])
    except ValueError:
        raise UserError(
            f"the sites have more than the {exact_sums.MAX_NAMES:,} categories that a first round "
            f"can find, or one has sent nonsense: {NEW}, with the categories in --data.schema"
        ) from None
    names: dict[int, Names] = defaultdict(lambda: defaultdict(list))
    for entry in sorted(entry for entry in entries if len(entry) >= PREFIX_BYTES):
        text = entry[PREFIX_BYTES:].decode(errors="replace")
        names[int.from_bytes(entry[:3], "little")][entry[3]].append(text)
    sums = [Fraction(x, SCALE) for x in exact_sums.decode_integers(total[exact_sums.TABLE :])]
    columns, targets = columns_of(agreed), getattr(agreed.targets, "columns", ())
    for number, part in enumerate(columns):
        if part.is_open:
            columns[number] = _column(part, sums[3 * number :][:3], names[number], is_private)
            if is_private and part not in targets:  # an error of a prediction must not be cut
                columns[number] = _with_limits(columns[number])
    return with_columns(agreed, columns)


def _column(part: Part, sums: list[Fraction], names: Names, is_private: bool) -> Part:
    count, first, second = sums
    origin: Any = "private" if is_private else "agreed"
    if count < 1 and not names[CATEGORY]:
        lack = "enough values for a private estimate" if is_private else "a value"
        raise UserError(
            f"no site has {lack} in column `{part.name}`: {NEW} without it, or with its scale or "
            "categories in --data.schema"
        )
    if count < 1:
        return Category(part.name, tuple(sorted(set(names[CATEGORY]))), origin)
    if names[CATEGORY] or isinstance(part, Category):
        raise UserError(
            f"column `{part.name}` has numbers at some sites, and texts at others: {NEW}, with it "
            "in --data.categories or with corrected tables"
        )
    if len(names[UNIT]) > 1:
        raise UserError(
            f"column `{part.name}` has the units {names[UNIT]!r:.80} at different sites: {NEW}, "
            "with tables that have one unit"
        )
    mean, variance = float(first / count), float(second / count - (first / count) ** 2)
    deviation = math.sqrt(max(variance, 0.0))
    decimal: Any = names[DECIMAL][0] if names[DECIMAL] in (["."], [","]) else part.decimal
    part = replace(part, decimal=decimal, unit=next(iter(names[UNIT]), part.unit), origin=origin)
    return replace(
        part, mean=mean, deviation=deviation or 1.0, is_constant=not deviation, count=int(count)
    )


def _with_limits(part: Any) -> Any:
    """Returns a column whose values are cut far from its mean, because an estimate may be wrong."""
    if isinstance(part, Category) or (part.low, part.high) != (None, None):
        return part
    radius = LIMIT * part.deviation
    return replace(part, low=part.mean - radius, high=part.mean + radius)


AGREED_SCHEMA, ESTIMATE = "agreed_schema.json", "estimate.json"
STEP = -1
"""Number of this round in secure sums. Users read it as round 0."""


def has_first_round(experiment: Experiment) -> bool:
    """Returns whether the sites have yet to find the schema of an experiment."""
    data = experiment.data
    if not isinstance(data, TableFile) or data.path or data.scaling == "client":
        return False
    return not stated_schema(data).is_complete


def for_first_round(experiment: Experiment, sites: int) -> Any:
    """Returns the settings of the data, as all sites agree to them.

    Raises UserError if so many `sites` cannot find their schema in this experiment.
    """
    data: Any = replace(experiment.data, client="")  # type: ignore[type-var]
    algorithm: Any = experiment.algorithm
    for is_refused, reason in (
        (sites < MIN_CLIENTS, f"needs {MIN_CLIENTS} sites for its secure sum"),
        (getattr(algorithm, "privacy", None), "is not covered by --algorithm.privacy client"),
        (experiment.run.initialize_from, "does not know the scales of --run.initialize-from"),
    ):
        if is_refused:
            raise UserError(
                f"the scales or categories of the table are unknown, and a first round that finds "
                f"them {reason}: state them with --data.schema"
            )
    schema = open_schema(data)
    if not getattr(algorithm, "protects_examples", False):
        return with_schema(data, stated_schema(data))
    return with_schema(data, schema.with_release(schema_noise(algorithm), data.person))


def schema_noise(algorithm: Any) -> float:
    """Returns the noise multiplier of a site's private estimate."""
    from dp_accounting import get_sigma_gaussian

    return float(f"{get_sigma_gaussian(SHARE_OF_EPSILON * algorithm.epsilon, algorithm.delta):.4g}")


def open_schema(data: Any) -> Schema:
    """Returns the stated schema with all columns and classes. Raises UserError if some are unknown.

    A column is one of numbers, unless the settings say otherwise.
    """
    stated, config = stated_schema(data), data._completed()
    has_problem = config.classes or config.problem == "regression"
    if not (config.inputs and config.targets and has_problem):
        raise UserError(
            "sites can find scales and categories in a first round, but need the same columns and "
            "classes: add --data.inputs, --data.target, and --data.classes or --data.problem "
            "regression"
        )
    names = dict.fromkeys(config.inputs)
    dates = {n: Number(n, date=config.date_order or "ymd", cycles=(*CYCLES,)) for n in config.dates}
    columns = (Category(n) if n in config.categories else dates.get(n, Number(n)) for n in names)
    inputs = stated.inputs or TableInputs(
        tuple(columns), config.missing, config.read_options(stated).missing_values
    )
    targets: Any = stated.targets or Values(tuple(map(Number, config.targets)))
    if config.classes and targets.is_open:
        targets = Classes(config.targets[0], config.classes)
    return replace(stated, inputs=inputs, targets=targets)


def with_any_schema(experiment: Experiment) -> Experiment:
    """Returns the experiment with invented scales and categories, for a rehearsal."""
    if not has_first_round(experiment):
        return experiment
    schema = open_schema(experiment.data)

    def invented(part: Number | Category) -> Number | Category:
        if isinstance(part, Category):
            return replace(part, categories=part.categories or ("a", "b"))
        return replace(part, mean=0.0, deviation=1.0)

    schema = with_columns(schema, list(map(invented, columns_of(schema))))
    return replace(experiment, data=with_schema(experiment.data, schema))


def with_agreed_schema(experiment: Experiment, path: Path) -> Experiment:
    """Returns the experiment with the result of its first round, if the folder `path` has it."""
    if not has_first_round(experiment) or not exists(path / AGREED_SCHEMA):
        return experiment
    return replace(experiment, data=with_schema(experiment.data, Schema.read(path / AGREED_SCHEMA)))


def digest_of_schema(path: Path) -> str | None:
    """Returns the SHA-256 of the result of the first round in a folder, or None."""
    file = path / AGREED_SCHEMA
    return hashlib.sha256(file.read_bytes()).hexdigest() if exists(file) else None


class FirstRound:
    """A site's part in the first round."""

    def __init__(self, experiment: Experiment, file: Path, path: Path, sites: int):
        """Reads the table in `file`. `path` is the site's folder, and `sites` their number."""
        if not exists(file):
            raise UserError(f"--data {file} does not exist: give the file with your examples")
        self._algorithm: Any = experiment.algorithm
        self._config: Any = replace(experiment.data, path=str(file))  # type: ignore[type-var]
        self._agreed, self._path = open_schema(experiment.data), path
        self.is_private = getattr(self._algorithm, "protects_examples", False)
        self.data: Dataset = self._config.load()
        """The examples with the site's own scales. They have the same splits as later."""
        assert self.data.schema is not None
        self.own = self.data.schema
        summand(self._agreed, self.own, sites)  # raises UserError before the site connects

    def summand(self, sites: int, examples: int) -> np.ndarray:
        """Returns this site's part of the sum over so many `sites`. A private estimate is weighted
        by the number of training `examples`, which the server knows."""
        own = self._estimate(examples) if self.is_private else self.own
        return summand(self._agreed, own, sites)

    def added(self) -> Schema | None:
        """Returns what this site has added to the sum, or None if it has joined later."""
        if not any(line["kind"] == "statistics" for line in read_sent(self._path)):
            return None
        return self._estimate(0) if self.is_private else self.own

    def _estimate(self, count: int) -> Schema:
        """Returns the site's private estimate. It is made once, and kept before it is used."""
        file, stated = self._path / ESTIMATE, stated_schema(self._config)
        if exists(file):
            return Schema.read(file)
        if any(line["kind"] == "statistics" for line in read_sent(self._path)):
            raise UserError(
                f"{file} is missing, and a second estimate would exceed the privacy budget: "
                "restore it from a copy"
            )
        if stated.inputs is None or schema_noise(self._algorithm) not in stated.releases:
            raise UserError(
                "the experiment has no budget for the first round: ask the coordinator for a "
                "folder that `research federate prepare` has written"
            )
        noise = Noise(secrets.token_bytes(KEY_BYTES), schema_noise(self._algorithm))
        schema = private_schema(self._config.rows(), self._config._completed(), stated, noise)
        columns = [
            replace(part, count=count) if isinstance(part, Number) and part.count != 0 else part
            for part in columns_of(schema)
        ]
        write_private(file, with_columns(schema, columns).to_text().encode())
        return Schema.read(file)

    def take(self, text: bytes) -> None:
        """Keeps the server's schema. Raises ValueError if it changes anything that was agreed."""
        file = self._path / AGREED_SCHEMA
        if exists(file):
            if file.read_bytes() != text:
                raise ValueError("it has sent another schema before")
            return
        schema = Schema.from_text(text, "the server's schema")
        if not isinstance(schema.inputs, TableInputs) or not schema.is_complete:
            raise ValueError("its schema is not complete")
        pairs = list(zip(columns_of(self._agreed), columns_of(schema), strict=True))
        if with_columns(schema, columns_of(self._agreed)) != self._agreed or not all(
            old.name == new.name if old.is_open else old == new for old, new in pairs
        ):
            raise ValueError("its schema changes what the experiment states")
        write_private(file, text)
