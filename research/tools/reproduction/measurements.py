"""Our measurements beside a paper's numbers: the rows of `results.json`.

`research reproduce` writes that file.
"""

import json
import math
import statistics
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import NamedTuple

import numpy as np

from research.base import formats
from research.base.configuration import nearest
from research.base.durable_files import write_atomically
from research.errors import UserError
from research.run_folder.storage.json_files import read_json
from research.tools.reproduction.paper import Holds, Number


class Measurement(NamedTuple):
    """A measurement, and how close it must be to the paper's number."""

    name: str  # the same as that of the paper's number, if there is one
    values: float | Sequence[float]  # one per seed; a float if nothing is random; empty if not run
    unit: str
    tolerance: float = 0.0  # largest difference that counts as agreement, in `unit`
    holds: Holds = "equal"  # the expected relation of our number to the paper's
    because: str = ""  # difference in the setup that explains why the numbers differ
    diverged: Sequence[int] = ()  # seeds whose run diverged; their values are left out
    limit: float | None = None  # length of the runs, in `unit`; a value of inf: goal not reached


class Provenance(NamedTuple):
    """How and where the results were measured."""

    command: str
    hardware: str
    versions: dict[str, str]  # of the packages
    commit: str  # of the code, with "+changes" if there were uncommitted changes


@dataclass(frozen=True)
class Row:
    """A result in `results.json`."""

    name: str
    paper: float | None
    """The paper's number (None: the paper does not report it)."""
    ours: float | None
    """Our mean over all seeds except those in `diverged` and `missed` (None: there are none)."""
    unit: str
    source: str | None
    """Table, figure or section of the paper's number."""
    spread: float | None
    """Standard deviation over the seeds of `ours` (None: fewer than two seeds)."""
    tolerance: float
    holds: Holds
    because: str
    seeds: list[int]
    """Empty if nothing is random, or if nothing was run."""
    command: str
    hardware: str
    versions: dict[str, str]
    commit: str
    diverged: list[int] = field(default_factory=list)
    """Seeds whose run diverged."""
    limit: float | None = None
    """Length of the runs, in `unit`, for results such as the rounds to an accuracy (None: no
    limit)."""
    missed: list[int] = field(default_factory=list)
    """Seeds that did not reach the goal within the limit."""

    @property
    def was_run(self) -> bool:
        """Whether the variant was run. Some variants need other machines."""
        return self.ours is not None or len(self.seeds) > 0

    @property
    def misses(self) -> bool:
        """Whether our number differs from the paper's, or lies on the wrong side of its bound.

        The tolerance does not excuse the latter. It also misses if a seed diverged or missed the
        limit.
        """
        if self.paper is None or not self.was_run:
            return False
        if self.diverged or self.missed or self.ours is None:
            return True
        wrong_side = {"at least": self.ours < self.paper, "at most": self.ours > self.paper}
        return wrong_side.get(self.holds, abs(self.ours - self.paper) > self.tolerance)


def compare(
    numbers: Sequence[Number],
    measurements: Sequence[Measurement],
    seeds: Sequence[int],
    provenance: Provenance,
) -> list[Row]:
    """Returns a row for every measurement, with the paper's number of the same name.

    Raises UserError if a number of the paper is not measured, if units differ, or if a name occurs
    twice. Also raises it for values that are not finite, unless the run diverged or missed the
    limit.
    """
    measured = [measurement.name for measurement in measurements]
    if repeated := {name for name in measured if measured.count(name) > 1}:
        raise UserError(f"{repeated.pop()!r} is measured twice: use different names")
    for number in numbers:
        if number.name not in measured:
            hint = nearest(number.name, measured)
            raise UserError(f"the paper's number {number.name!r} is not measured: {hint}")
    rows = [_row(measurement, list(seeds), provenance) for measurement in measurements]
    return with_numbers(rows, numbers)


def with_numbers(rows: Sequence[Row], numbers: Sequence[Number]) -> list[Row]:
    """Returns `rows` with the paper's `numbers` and tolerances. Our measurements stay the same."""
    by_name = {number.name: number for number in numbers}

    def joined(row: Row) -> Row:
        if (number := by_name.get(row.name)) is None:
            return replace(row, paper=None, source=None)
        if number.unit != row.unit:
            raise UserError(
                f"the units of {row.name!r} differ: {number.unit!r} in paper.json, and "
                f"{row.unit!r} in the measurement"
            )
        tolerance = row.tolerance if number.tolerance is None else number.tolerance
        row = replace(row, tolerance=tolerance, holds=number.holds or row.holds)
        return replace(row, paper=number.value, source=number.source)

    return [joined(row) for row in rows]


def _row(ours: Measurement, seeds: list[int], provenance: Provenance) -> Row:
    is_random = np.ndim(ours.values) > 0 and np.size(ours.values) > 0
    values = np.atleast_1d(np.asarray(ours.values, np.float64)).tolist()
    if is_random and len(values) != len(seeds):
        raise UserError(
            f"{ours.name!r} has {len(values)} values for {len(seeds)} seeds: measure one for each "
            "of `results.seeds`"
        )
    missed: list[int] = []
    if is_random:
        completed = [
            (value, seed)
            for value, seed in zip(values, seeds, strict=True)
            if seed not in ours.diverged
        ]
        if ours.limit is not None:
            missed = [seed for value, seed in completed if value == math.inf]
        values = [value for value, seed in completed if seed not in missed]
    if not all(map(math.isfinite, values)):
        raise UserError(f"{ours.name!r} is not finite: {values}")
    return Row(
        name=ours.name,
        paper=None,
        ours=statistics.fmean(values) if values else None,
        unit=ours.unit,
        source=None,
        spread=statistics.stdev(values) if len(values) > 1 else None,
        tolerance=ours.tolerance,
        holds=ours.holds,
        because=ours.because,
        seeds=seeds if is_random else [],
        **provenance._asdict(),
        diverged=list(ours.diverged),
        limit=ours.limit,
        missed=missed,
    )


def write_rows(path: Path, rows: Iterable[Row]) -> None:
    """Writes `results.json` atomically."""
    contents = [formats.REPRODUCTION.numbered(asdict(row)) for row in rows]
    write_atomically(path, json.dumps(contents, indent=1, ensure_ascii=False) + "\n")


def read_rows(path: Path) -> list[Row]:
    """Returns the rows that `write_rows` has written. Raises UserError if they are damaged."""
    try:
        contents = read_json(path, list, "remove it, or restore a copy")
        return [Row(**formats.REPRODUCTION.read(content, path)) for content in contents]
    except (ValueError, TypeError) as error:
        raise UserError(f"{path} is damaged ({error}): remove it, or restore a copy") from None
