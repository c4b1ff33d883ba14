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

NUMBERS, PROGRAM, CLAIM = "Same numbers", "Same program", "Same claim"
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
        ours = f"{mean_text(left, left.unit)} against {_with_seeds(right)}"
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


def _with_seeds(row: Row) -> str:
    count = len(row.seeds)
    return mean_text(row, row.unit) + f" ({count} seed{'s' * (count > 1)})" * bool(count)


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
    size, digits = (abs(spread), 2) if spread else (abs(value), 4)
    places = digits - 1 - math.floor(math.log10(size)) if size else 0
    text = f"{value:,.{max(places, 0)}f}"
    return text.rstrip("0").rstrip(".") if "." in text and not spread else text
