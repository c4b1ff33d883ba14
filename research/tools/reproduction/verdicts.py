"""Judges our measurements by a paper's numbers and claims, and by its authors' code.

Verdicts follow from an experiment's `paper.json` and `results.json`, for three kinds of evidence:

    same numbers   in the source's own setting: agrees, misses, or is undetermined
    same program   the largest difference from outside code on equal inputs
    same claim     an order or a ratio over seeds: holds, fails, or is undecided
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from research.base.configuration import nearest
from research.errors import UserError
from research.tools.reproduction.measurements import Row
from research.tools.reproduction.paper import RELATIONS, Claim, Number, OutsideComparison, Paper

NUMBERS = "Same numbers"
PROGRAM = "Same program"
CLAIM = "Same claim"

AFTER_RUNS = "The test was written after the runs."
CONFIDENCE = 0.95
"""Of the one-sided Welch test that decides a claim."""
MAX_TOLERANCE = 0.1
"""Largest tolerance within which a number agrees, as a share of the source's number."""


class Finding(NamedTuple):
    """A result with its verdict. The four texts after `kind` are the columns of a table."""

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
    by_name = {row.name: row for row in rows}
    numbers = {number.name: number for number in paper.numbers}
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
    ours = _with_seeds(row)
    note = number.tolerance_from
    if not row.was_run:
        verdict = "not run"
    elif row.seeds and not same_setting:
        verdict = "other setting"
        note = "Numbers of another model or data set are not compared."
    elif number.open:
        verdict = "undetermined"
        note = f"The source leaves open: {number.open}"
        ours += _range(varied)
    else:
        verdict = "misses" if row.misses else "agrees"
        if row.holds == "equal" and row.tolerance:
            expected += f" (tolerance {_with_unit(row.tolerance, row)})"
        if not row.misses and (weakness := _weakness(row, number)):
            verdict = "undetermined"
            note = f"{weakness} {note}".strip()
    return Finding(
        kind=NUMBERS,
        name=row.name,
        expected=expected,
        ours=ours,
        verdict=verdict,
        source=number.source,
        note=note,
        cause=number.cause or row.because,
        basis="trained" if row.seeds else "computed or compiled",
    )


def _weakness(row: Row, number: Number) -> str:
    """Returns why a wrong result could also have passed the comparison, or an empty text."""
    if row.holds != "equal":
        return "" if number.holds else f'The test "{row.holds}" is ours, and shows no agreement.'
    if number.value and row.tolerance > MAX_TOLERANCE * abs(number.value):
        return f"A tolerance above {100 * MAX_TOLERANCE:g} % of the number shows no agreement."
    return ""


def _range(choices: Sequence[Row]) -> str:
    """Returns the range of several means as text. A missed goal counts as over the limit."""
    ends = []
    for row in choices:
        if row.ours is not None:
            ends.append((row.ours, ""))
        elif row.missed and row.limit:
            ends.append((row.limit, "over "))
    texts = [word + _with_unit(value, choices[0]) for value, word in sorted(ends)]
    return f"; {len(texts)} choices give {texts[0]} to {texts[-1]}" if len(texts) > 1 else ""


def judge_program(program: OutsideComparison) -> Finding:
    """Returns the finding of a comparison with outside code."""
    address = f"https://github.com/{program.repository}/tree/{program.commit}"
    code = f"[{program.repository}]({address})"
    if program.by_authors:
        code += ", the authors'"
    difference = f"{program.difference:.2g} (allowed: {program.tolerance:.2g})"
    verdict = "agrees" if program.difference <= program.tolerance else "misses"
    return Finding(PROGRAM, f"`{program.method}`: {program.compared}", code, difference, verdict)


class _Test(NamedTuple):
    """A claim's condition on the difference between its left and its right side."""

    text: str
    start: float
    end: float

    def verdict(self, low: float, high: float) -> str:
        """Returns the verdict on a difference that lies between `low` and `high`."""
        is_above_start = self.start < low or self.start == -math.inf
        is_below_end = high < self.end or self.end == math.inf
        if is_above_start and is_below_end:
            return "holds"
        if high <= self.start or self.end <= low:
            return "fails"
        return "undecided"


def _test_of(claim: Claim, right_side: str, margin: str) -> _Test:
    """Returns the test of a claim, given the texts of its right side and of its margin."""
    if claim.factor != 1:
        right_side = f"{rounded(claim.factor)} × {right_side}"
    if claim.above is not None:
        text = f"> {right_side} + {margin}" if claim.margin else f"> {right_side}"
        return _Test(text, claim.margin, math.inf)
    if claim.below is not None:
        text = f"< {right_side} − {margin}" if claim.margin else f"< {right_side}"
        return _Test(text, -math.inf, -claim.margin)
    return _Test(f"within {margin} of {right_side}", -claim.margin, claim.margin)


def _judge_claim(claim: Claim, rows: Mapping[str, Row]) -> Finding:
    relation = next(name for name in RELATIONS if getattr(claim, name) is not None)
    side = getattr(claim, relation)
    left = _named(claim.result, rows)
    if isinstance(side, str):
        right = _named(side, rows)
        right_side = f"[{side}]"
        ours = f"{mean_text(left, left.unit)} against {_with_seeds(right)}"
    else:
        right = replace(left, ours=side, spread=None, seeds=[], diverged=[], missed=[])
        right_side = _with_unit(side, left)
        ours = _with_seeds(left)
    if left.unit != right.unit:
        raise UserError(f"the claim {claim.text!r} compares {left.unit!r} with {right.unit!r}")
    test = _test_of(claim, right_side, margin=_with_unit(claim.margin, left))
    if not (left.was_run and right.was_run):
        verdict = "not run"
        ours = "not run here"
    elif left.commit != right.commit:
        verdict = "undecided"
        ours += ", from different code"
    else:
        verdict = test.verdict(*difference_interval(left, right, claim.factor))
    return Finding(
        kind=CLAIM,
        name=claim.text,
        expected=f"[{claim.result}] {test.text}",
        ours=ours,
        verdict=verdict,
        source=claim.source,
        note=AFTER_RUNS if claim.after_runs else "",
        cause=claim.cause,
        basis=f"test written {'after' if claim.after_runs else 'before'} the runs",
    )


class _Estimate(NamedTuple):
    """A mean over seeds, and how certain it is."""

    mean: float
    variance: float
    """The variance of that mean."""
    degrees: int
    """Number of degrees of freedom."""


def _estimate(row: Row, scale: float) -> _Estimate:
    """Returns `scale` × the mean over all seeds. A seed that missed its goal has the limit."""
    count = len(row.seeds) or 1
    missed = len(row.missed)
    reached = count - missed
    mean = row.ours or 0.0
    gap = (row.limit or 0.0) - mean
    # The sum of squares within the seeds that reached the goal, and between these and the others.
    squares = (row.spread or 0.0) ** 2 * max(reached - 1, 0)
    squares += gap**2 * reached * missed / count
    degrees = max(count - 1, 1)
    return _Estimate(
        mean=scale * (mean + gap * missed / count),
        variance=scale**2 * squares / degrees / count,
        degrees=degrees,
    )


def difference_interval(left: Row, right: Row, factor: float = 1.0) -> tuple[float, float]:
    """Returns the bounds of Welch's test for the mean of `left` minus `factor` × that of `right`.

    Each bound is one-sided, with `CONFIDENCE`. One seed or a diverged run bounds nothing. A run
    that missed its goal counts as the limit, and leaves the interval open on that side.
    """
    from scipy.stats import t

    if any(not row.was_run or row.diverged or len(row.seeds) == 1 for row in (left, right)):
        return -math.inf, math.inf
    first = _estimate(left, 1.0)
    second = _estimate(right, factor)
    difference = first.mean - second.mean
    variance = first.variance + second.variance
    width = 0.0
    if variance:
        # The equation of Welch and Satterthwaite.
        terms = [(side.variance / variance) ** 2 / side.degrees for side in (first, second)]
        width = float(t.ppf(CONFIDENCE, 1 / sum(terms))) * math.sqrt(variance)
    low = -math.inf if right.missed else difference - width
    high = math.inf if left.missed else difference + width
    return low, high


def _with_seeds(row: Row) -> str:
    text = mean_text(row, row.unit)
    if not row.seeds:
        return text
    noun = "seed" if len(row.seeds) == 1 else "seeds"
    return f"{text} ({len(row.seeds)} {noun})"


def _with_unit(value: float, row: Row) -> str:
    return f"{rounded(value)} {row.unit}".strip()


def mean_text(row: Row, unit: str = "") -> str:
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
    size = abs(spread or value)
    digits = 2 if spread else 4
    places = digits - 1 - math.floor(math.log10(size)) if size else 0
    text = f"{value:,.{max(places, 0)}f}"
    return text.rstrip("0").rstrip(".") if "." in text and not spread else text
