"""Judges our measurements by a paper's numbers and claims, and by its authors' code.

In an experiment's folder, `paper.json` says what the paper reports, and is written by hand.
`results.json` has our measurements, and is written by `research reproduce`. Verdicts follow from
the two, for three kinds of evidence:

    same numbers   in the source's own setting: agrees, misses, or is undetermined
    same program   the largest difference from outside code on equal inputs
    same claim     an order or a ratio over seeds: holds, fails, or is undecided
"""

import json
import math
import os
import statistics
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any, Literal, NamedTuple, TypeVar, get_args

import numpy as np
from rich import box
from rich.console import Console
from rich.table import Table
from rich.text import Text

from research.base import formats
from research.base.configuration import check_names, nearest
from research.errors import UserError
from research.run_folder.storage.disk_errors import matching
from research.run_folder.storage.folder import read_json
from research.runs.plots.console import report_console

Holds = Literal["equal", "at most", "at least"]


class Number(NamedTuple):
    """A number that a paper reports."""

    name: str
    value: float
    unit: str
    source: str  # table, figure or section
    tolerance: float | None = None  # largest difference that agrees (None: the measurement's)
    tolerance_from: str = ""  # how the tolerance was chosen, and whether before the runs
    open: str = ""  # a setting that the source leaves open, which makes the number undetermined
    varied: Sequence[str] = ()  # measurements with other choices of that setting
    cause: str = ""  # of a miss, and how it was examined
    holds: Holds | None = None  # the relation that the source states (None: the measurement's)


class Claim(NamedTuple):
    """A statement of a paper. It is tested if it names a `result`."""

    text: str
    source: str
    result: str = ""  # name of a measurement
    above: str | float | None = None  # a measurement or a number; give one of these three
    below: str | float | None = None
    near: str | float | None = None
    factor: float = 1.0  # multiplies the right side, for a ratio
    margin: float = 0.0  # largest difference that is `near`, or smallest that is `above` or `below`
    after_runs: bool = False  # whether the test was written with the results in view
    cause: str = ""  # of a failure, and how it was examined


class OutsideComparison(NamedTuple):
    """A comparison with outside code on equal inputs: a file of `experiments/same_program/`."""

    method: str
    experiments: Sequence[str]
    repository: str
    commit: str
    by_authors: bool
    compared: str
    difference: float  # largest absolute one
    tolerance: float


class Paper(NamedTuple):
    """What a `paper.json` expects of one setting of its experiment."""

    numbers: Sequence[Number] = ()
    claims: Sequence[Claim] = ()
    same_setting: bool = True
    """Whether model, data and settings are the source's. If not, no trained number is compared."""
    programs: Sequence[OutsideComparison] = ()


def read_paper(path: Path, full: bool = False) -> list[Number]:
    """Returns the `numbers` in a `paper.json`, or with `full` its `full_numbers`."""
    return list(load_paper(path, full).numbers)


def load_paper(path: Path, full: bool = False) -> Paper:
    """Returns what a `paper.json` expects of `experiment.py`, or with `full` of `full.py`.

    The file needs `title`, `authors`, `year`, `url` and `numbers`. Its numbers and claims have the
    fields of `Number` and `Claim`. Raises UserError if one is missing or malformed.
    """
    content, prefix = _paper(path), "full_" * full
    numbers = [_record(Number, n, f"{path}, a number") for n in content.get(f"{prefix}numbers", ())]
    # A claim without a test is a note, which may have any form.
    notes = content.get(f"{prefix}claims", ())
    tested = [c for c in notes if isinstance(c, dict) and c.keys() & {"result", *RELATIONS}]
    claims = [_record(Claim, claim, f"{path}, a claim") for claim in tested]
    for claim in claims:
        sides = [side for name in RELATIONS if (side := getattr(claim, name)) is not None]
        if len(sides) != 1 or not claim.result or (claim.near is not None and claim.margin <= 0):
            raise UserError(
                f"{path}: the claim {claim.text!r} needs a `result`, and one of `above`, `below`, "
                "or `near` with a `margin` above 0"
            )
    if full:
        return Paper(numbers, claims)
    folder = path.absolute().parent
    programs = [p for p in read_programs(folder.parent) if folder.name in p.experiments]
    return Paper(numbers, claims, content.get("same_setting", True), programs)


def read_programs(experiments: Path) -> list[OutsideComparison]:
    """Returns all comparisons with outside code in a folder of experiments."""
    paths = sorted(matching(experiments / "same_program", "*.json"))
    return [
        _record(OutsideComparison, read_json(path, fix="correct it"), str(path)) for path in paths
    ]


def is_same_setting(path: Path) -> bool:
    """Returns whether a `paper.json` says that its `experiment.py` has the paper's own setting."""
    return bool(_paper(path).get("same_setting"))


def _paper(path: Path) -> dict[str, Any]:
    if not path.exists():
        raise UserError(f"{path} does not exist: create it with the paper's numbers")
    content = dict(read_json(path, fix="correct it"))
    optional = ("claims", "same_setting", "our_setup", "full_numbers", "full_claims", "full_setup")
    _check_keys(content, ("title", "authors", "year", "url", "numbers"), optional, str(path))
    return content


Entry = TypeVar("Entry", Number, Claim, OutsideComparison)
RELATIONS = ("above", "below", "near")


def _record(kind: type[Entry], entry: Any, where: str) -> Entry:
    if not isinstance(entry, dict):
        raise UserError(f"{where} is {entry!r}, but must be an object with {kind._fields[0]}")
    needed = [name for name in kind._fields if name not in kind._field_defaults]
    _check_keys(entry, needed, list(kind._field_defaults), where)
    for name in ("value", "tolerance", "factor", "margin", "difference"):
        if not isinstance(entry.get(name, 0), int | float):
            raise UserError(f"{where} has the {name} {entry[name]!r}, which must be a number")
    for name in RELATIONS:
        if not isinstance(entry.get(name, 0), str | int | float):
            raise UserError(f"{where}: `{name}` must be a name or a number")
    if (holds := entry.get("holds", "equal")) not in get_args(Holds):
        raise UserError(f"{where}: `holds` is {holds!r}, but must be one of {get_args(Holds)}")
    return kind(**entry)


def _check_keys(
    content: dict[str, Any], needed: Sequence[str], optional: Sequence[str], where: str
) -> None:
    check_names(content, [*needed, *optional], where)
    for name in needed:
        if name not in content:
            raise UserError(f"{where} has no `{name}`")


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
    def agrees(self) -> bool | None:
        """Whether our number agrees with the paper's, within the tolerance.

        None if one of the two numbers is missing. False if a seed diverged or missed the limit.
        """
        if self.paper is None or not self.was_run:
            return None
        if self.diverged or self.missed or self.ours is None:
            return False
        difference = self.ours - self.paper
        not_above = difference <= self.tolerance or self.holds == "at least"
        not_below = -difference <= self.tolerance or self.holds == "at most"
        return not_above and not_below

    @property
    def misses(self) -> bool:
        """Whether our number differs from the paper's, or lies on the wrong side of its bound.

        The tolerance does not excuse the latter.
        """
        if self.paper is None or self.ours is None or not self.agrees:
            return self.agrees is False
        wrong_side = {"at least": self.ours < self.paper, "at most": self.ours > self.paper}
        return wrong_side.get(self.holds, False)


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
    return with_numbers([_row(m, list(seeds), provenance) for m in measurements], numbers)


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
        raise UserError(f"{ours.name!r} has {len(values)} values for {len(seeds)} seeds")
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


# Verdicts ---------------------------------------------------------------------------------------

NUMBERS, PROGRAM, CLAIM = "Same numbers", "Same program", "Same claim"
HEADINGS = {
    NUMBERS: ("result", "source", "ours", "verdict"),
    PROGRAM: ("method", "outside code", "largest difference", "verdict"),
    CLAIM: ("claim", "test", "ours", "verdict"),
}
AFTER_RUNS = "The test was written after the runs."
CONFIDENCE = 0.95
"""Of the one-sided Welch test that decides a claim."""
MAX_TOLERANCE = 0.1
"""Largest tolerance within which a number agrees, as a share of the source's number."""
SPREAD = "After our mean, ± is the standard deviation over seeds."


class Finding(NamedTuple):
    """A result with its verdict. The four texts after `kind` stand under its `HEADINGS`."""

    kind: str
    name: str
    expected: str
    ours: str
    verdict: str
    source: str = ""
    note: str = ""  # how the tolerance or the test was chosen, or what the source leaves open
    cause: str = ""
    basis: str = ""  # separates stronger from weaker evidence of one kind

    @property
    def is_negative(self) -> bool:
        """Whether a number misses or a claim fails, which needs a `cause`."""
        return self.verdict in ("misses", "fails")

    @property
    def cells(self) -> tuple[str, ...]:
        """The texts of a line in Markdown."""
        verdict = f"**{self.verdict}**" if self.is_negative else self.verdict
        return self.name, self.expected, self.ours, verdict


def judge(rows: Sequence[Row], paper: Paper) -> list[Finding]:
    """Returns a finding for every number, program and claim of a paper.

    Raises UserError if the paper names a measurement that is not among the `rows`.
    """
    by_name, numbers = {row.name: row for row in rows}, {n.name: n for n in paper.numbers}
    compared = [
        _judge_number(row, numbers.get(row.name), by_name, paper.same_setting)
        for row in rows
        if row.paper is not None
    ]
    claims = [_judge_claim(claim, by_name) for claim in paper.claims]
    return [*compared, *map(judge_program, paper.programs), *claims]


def _named(name: str, rows: Mapping[str, Row]) -> Row:
    if name not in rows:
        hint = nearest(name, [*rows])
        raise UserError(f"paper.json names {name!r}, which is not measured: {hint}")
    return rows[name]


def _judge_number(
    row: Row, number: Number | None, rows: Mapping[str, Row], same_setting: bool
) -> Finding:
    assert row.paper is not None
    number = number or Number(row.name, row.paper, row.unit, row.source or "")
    varied = [row, *(_named(name, rows) for name in number.varied)]
    sign = {"equal": "", "at most": "≤ ", "at least": "≥ "}[number.holds or "equal"]
    expected = sign + _with_unit(row.paper, row)
    ours, note, cause = _with_seeds(row), number.tolerance_from, number.cause or row.because
    if not row.was_run:
        verdict = "not run"
    elif row.seeds and not same_setting:
        verdict, note = "other setting", "Numbers of another model or data set are not compared."
    elif number.open:
        verdict, note = "undetermined", f"The source leaves open: {number.open}"
        ours += _range(varied)
    else:
        verdict = "misses" if row.misses else "agrees"
        if row.holds == "equal" and row.tolerance:
            expected += f" (tolerance {_with_unit(row.tolerance, row)})"
        if not row.misses and (weakness := _weakness(row, number)):
            verdict, note = "undetermined", f"{weakness} {note}".strip()
    basis = "trained" if row.seeds else "computed or compiled"
    return Finding(NUMBERS, row.name, expected, ours, verdict, number.source, note, cause, basis)


def _weakness(row: Row, number: Number) -> str:
    """Returns why a wrong result could also have passed the comparison, or an empty text."""
    if row.holds != "equal":
        return "" if number.holds else f'The test "{row.holds}" is ours, and shows no agreement.'
    if number.value and row.tolerance > MAX_TOLERANCE * abs(number.value):
        return f"A tolerance above {100 * MAX_TOLERANCE:g} % of the number shows no agreement."
    return ""


def _range(choices: Sequence[Row]) -> str:
    """Returns the range of several means as text. A missed goal counts as over the limit."""
    ends = [(row.ours, "") for row in choices if row.ours is not None]
    ends += [
        (row.limit, "over ") for row in choices if row.ours is None and row.missed and row.limit
    ]
    texts = [word + _with_unit(value, choices[0]) for value, word in sorted(ends)]
    return f"; {len(texts)} choices give {texts[0]} to {texts[-1]}" if len(texts) > 1 else ""


def judge_program(program: OutsideComparison) -> Finding:
    """Returns the finding of a comparison with outside code."""
    address = f"https://github.com/{program.repository}/tree/{program.commit}"
    code = f"[{program.repository}]({address})" + ", the authors'" * program.by_authors
    difference = f"{program.difference:.2g} (allowed: {program.tolerance:.2g})"
    verdict = "agrees" if program.difference <= program.tolerance else "misses"
    return Finding(PROGRAM, f"`{program.method}`: {program.compared}", code, difference, verdict)


def _judge_claim(claim: Claim, rows: Mapping[str, Row]) -> Finding:
    relation = next(name for name in RELATIONS if getattr(claim, name) is not None)
    left, side = _named(claim.result, rows), getattr(claim, relation)
    if isinstance(side, str):
        right = _named(side, rows)
    else:
        right = replace(left, ours=side, spread=None, seeds=[], diverged=[], missed=[])
    if left.unit != right.unit:
        raise UserError(f"the claim {claim.text!r} compares {left.unit!r} with {right.unit!r}")
    other = f"{rounded(claim.factor)} × " * (claim.factor != 1)
    other += f"[{side}]" if isinstance(side, str) else _with_unit(side, left)
    margin = _with_unit(claim.margin, left)
    test = {
        "above": f"> {other}" + f" + {margin}" * bool(claim.margin),
        "below": f"< {other}" + f" − {margin}" * bool(claim.margin),
        "near": f"within {margin} of {other}",
    }[relation]
    start, end = {
        "above": (claim.margin, math.inf),
        "below": (-math.inf, -claim.margin),
        "near": (-claim.margin, claim.margin),
    }[relation]
    low, high = difference_interval(left, right, claim.factor)
    ours = _with_seeds(left)
    if isinstance(side, str):
        ours = f"{_mean(left, left.unit)} against {_with_seeds(right)}"
    if not (left.was_run and right.was_run):
        verdict, ours = "not run", "not run here"
    elif left.commit != right.commit:
        verdict, ours = "undecided", f"{ours}, from different code"
    elif (start < low or start == -math.inf) and (high < end or end == math.inf):
        verdict = "holds"
    else:
        verdict = "fails" if high <= start or end <= low else "undecided"
    note = AFTER_RUNS * claim.after_runs
    expected = f"[{claim.result}] {test}"
    basis = f"test written {'after' if claim.after_runs else 'before'} the runs"
    return Finding(
        CLAIM, claim.text, expected, ours, verdict, claim.source, note, claim.cause, basis
    )


def difference_interval(left: Row, right: Row, factor: float = 1.0) -> tuple[float, float]:
    """Returns the bounds of Welch's test for the mean of `left` minus `factor` × that of `right`.

    Each bound is one-sided, with `CONFIDENCE`. One seed or a diverged run bounds nothing. A run
    that missed its goal counts as the limit, and leaves the interval open on that side.
    """
    from scipy.stats import t

    means, variances, degrees = [], [], []
    for row, scale in ((left, 1.0), (right, factor)):
        if not row.was_run or row.diverged or len(row.seeds) == 1:
            return -math.inf, math.inf
        count, mean, limit = len(row.seeds) or 1, row.ours or 0.0, row.limit or 0.0
        reached = count - len(row.missed)
        squares = (row.spread or 0.0) ** 2 * max(reached - 1, 0)
        squares += (limit - mean) ** 2 * reached * len(row.missed) / count
        means.append(scale * (mean + (limit - mean) * len(row.missed) / count))
        degrees.append(max(count - 1, 1))
        variances.append(scale**2 * squares / degrees[-1] / count)
    difference, width = means[0] - means[1], 0.0
    if variance := sum(variances):
        freedom = 1 / sum((v / variance) ** 2 / d for v, d in zip(variances, degrees, strict=True))
        width = float(t.ppf(CONFIDENCE, freedom)) * math.sqrt(variance)
    low, high = difference - width, difference + width
    return -math.inf if right.missed else low, math.inf if left.missed else high


# Output -----------------------------------------------------------------------------------------

MEASURED = ("measurement", "ours", "unit", "seeds")
MAX_MEASUREMENTS = 16
"""Largest number of measurements without a verdict that a README lists."""


def print_rows(
    rows: Sequence[Row], title: str, console: Console | None = None, paper: Paper | None = None
) -> None:
    """Prints all measurements, then the verdicts, and the causes of misses."""
    console, findings = console or report_console(), judge(rows, paper or Paper())
    tables = [(title, MEASURED, [cells(row) for row in rows])]
    for kind in (NUMBERS, CLAIM):
        if lines := [finding[1:5] for finding in findings if finding.kind == kind]:
            tables.append((kind, HEADINGS[kind], lines))  # type: ignore[arg-type]
    for name, headings, texts in tables:
        table = Table(*headings, title=name, title_justify="left", box=box.SIMPLE_HEAD)
        for line in texts:
            table.add_row(*map(Text, line))
        console.print(table, highlight=False)
    for sentence in statement(rows, paper):
        console.print(sentence, highlight=False, soft_wrap=True, markup=False)


def cells(row: Row) -> tuple[str, ...]:
    """Returns the texts of a row under `MEASURED`."""
    return row.name, _mean(row), row.unit, str(len(row.seeds) or "")


def _with_seeds(row: Row) -> str:
    count = len(row.seeds)
    return _mean(row, row.unit) + f" ({count} seed{'s' * (count > 1)})" * bool(count)


def _with_unit(value: float, row: Row) -> str:
    return f"{rounded(value)} {row.unit}".strip()


def _mean(row: Row, unit: str = "") -> str:
    """Returns our mean and spread as text, and how many runs diverged or missed the limit."""
    if not row.was_run:
        return "not run here"
    failures = []
    if row.diverged:
        failures.append(f"{len(row.diverged)} of {len(row.seeds)} diverged")
    if row.missed:
        assert row.limit is not None
        limit = f"{rounded(row.limit)} {row.unit}"
        failures.append(f"{len(row.missed)} of {len(row.seeds)} not in {limit}")
    if row.ours is None:
        return ", ".join(failures)
    spread = "" if row.spread is None else f" ± {rounded(row.spread, row.spread)}"
    return ", ".join([f"{rounded(row.ours, row.spread)}{spread} {unit}".strip(), *failures])


def rounded(value: float, spread: float | None = None) -> str:
    """Returns `value` as text, with two significant digits of its spread.

    Without a spread, it has four significant digits.
    """
    size, digits = (abs(spread), 2) if spread else (abs(value), 4)
    places = digits - 1 - math.floor(math.log10(size)) if size else 0
    text = f"{value:,.{max(places, 0)}f}"
    return text.rstrip("0").rstrip(".") if "." in text and not spread else text


def statement(rows: Sequence[Row], paper: Paper | None = None) -> list[str]:
    """Returns sentences that count the verdicts, give the causes of misses, and say which runs
    the means exclude."""
    findings, lines = judge(rows, paper or Paper()), []
    for kind, good, counted in (
        (NUMBERS, "agrees", "numbers agree with the paper's"),
        (CLAIM, "holds", "claims hold"),
    ):
        verdicts = [finding.verdict for finding in findings if finding.kind == kind]
        decided = sum(verdict in (good, "misses", "fails") for verdict in verdicts)
        lines += [f"{verdicts.count(good)} of {decided} {counted}."] * bool(decided)
    lines += _notes(findings, "cause")
    averaged = [row for row in rows if row.ours is not None]
    lines += [SPREAD] * any(row.spread is not None for row in averaged)
    conditions = ["did not diverge"] if any(row.diverged for row in averaged) else []
    conditions += ["reached the goal"] if any(row.missed for row in averaged) else []
    lines += [f"Means are over the seeds that {' and '.join(conditions)}."] * bool(conditions)
    if not_run := sum(not row.was_run for row in rows):
        lines.append(f"{not_run} of {len(rows)} rows were not run here.")
    return lines


LONG_LIST = 8
"""Number of rows above which a note does not name them."""


def _notes(findings: Sequence[Finding], field: str) -> list[str]:
    """Returns each different text in a field of the findings once, after those that it is for."""
    groups: dict[str, list[str]] = {}
    for finding in findings:
        if field != "cause":
            groups.setdefault(getattr(finding, field), []).append(finding.name)
        elif finding.is_negative:
            groups.setdefault(finding.cause or "not examined", []).append(finding.name)
    most = max(groups, key=lambda text: len(groups[text]), default="")
    if (
        field != "cause"
        and "" not in groups
        and LONG_LIST < len(groups.get(most, ())) < len(findings)
    ):
        del groups[most]
        groups[most] = ["all other rows"]
    groups.pop("", None)
    title = {"cause": "Cause", "note": "Note", "source": "Source"}[field]
    return [
        f"{title}{f' ({_listed(names)})' * (field == 'cause' or len(names) < len(findings))}: "
        f"{text.rstrip('.')}."
        for text, names in groups.items()
    ]


def _listed(names: Sequence[str]) -> str:
    return "; ".join(dict.fromkeys(names))


def markdown(rows: Sequence[Row], paper: Paper | None = None) -> str:
    """Returns a table for each kind of evidence with its notes, and the other measurements."""
    paper = paper or Paper()
    findings, parts = judge(rows, paper), []
    for kind, headings in HEADINGS.items():
        if chosen := [finding for finding in findings if finding.kind == kind]:
            notes = [line for name in ("cause", "note", "source") for line in _notes(chosen, name)]
            parts += [f"**{kind}**", markdown_table(headings, [each.cells for each in chosen])]
            parts += ["\n".join(f"- {note}" for note in notes)] * bool(notes)
    shown = {name for c in paper.claims for name in (c.result, c.above, c.below, c.near)}
    others = [row for row in rows if row.paper is None and row.name not in shown]
    if len(others) > MAX_MEASUREMENTS:
        parts.append(f"The file of results has {len(others)} more measurements.")
    elif others:
        parts += ["**Without a verdict**", markdown_table(MEASURED, map(cells, others))]
    notes = [line for line in statement(rows) if line.startswith(("Means", SPREAD))]
    if len(commits := sorted({row.commit[:8] for row in rows if row.was_run})) > 1:
        notes.append(f"The rows come from separate commands, at the commits {', '.join(commits)}.")
    if any("+changes" in row.commit for row in rows if row.was_run):
        notes.append("Some runs were made in a checkout with uncommitted changes.")
    return "\n\n".join(parts + [" ".join(notes)] * bool(notes))


def markdown_table(headings: Sequence[str], lines: Iterable[Sequence[str]]) -> str:
    """Returns a table in Markdown."""
    texts = [[cell.replace("|", "\\|") for cell in line] for line in lines]
    rule = ["---"] * len(headings)
    return "\n".join(f"| {' | '.join(line)} |" for line in (headings, rule, *texts))


BEGIN, END = "<!-- results -->", "<!-- end of results -->"
"""Comments around the table in a README."""


def write_rows(path: Path, rows: Iterable[Row]) -> None:
    """Writes `results.json` atomically."""
    contents = [formats.REPRODUCTION.numbered(asdict(row)) for row in rows]
    _replace(path, json.dumps(contents, indent=1, ensure_ascii=False) + "\n")


def read_rows(path: Path) -> list[Row]:
    """Returns the rows that `write_rows` has written. Raises UserError if they are damaged."""
    try:
        contents = read_json(path, list, "remove it, or restore a copy")
        return [Row(**formats.REPRODUCTION.read(content, path)) for content in contents]
    except (ValueError, TypeError) as error:
        raise UserError(f"{path} is damaged ({error}): remove it, or restore a copy") from None


def write_table(
    readme: Path,
    rows: Sequence[Row],
    markers: tuple[str, str] = (BEGIN, END),
    paper: Paper | None = None,
) -> bool:
    """Replaces the text between two comments of a README. Returns False if it lacks them."""
    text = readme.read_text(encoding="utf-8") if readme.exists() else ""
    before, begin, rest = text.partition(markers[0])
    _, end, after = rest.partition(markers[1])
    if begin and end:
        _replace(readme, f"{before}{begin}\n{markdown(rows, paper)}\n{end}{after}")
    return bool(begin and end)


def _replace(path: Path, text: str) -> None:
    part = path.with_name(f".{path.name}.part")
    part.write_text(text, encoding="utf-8")
    os.replace(part, path)
