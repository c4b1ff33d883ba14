"""Verdicts of the three kinds of evidence, and the summary that follows from the result files."""

import json
import math
from collections import Counter
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from scipy.stats import ttest_ind

from research.errors import UserError
from research.tools.reproduction.catalog import (
    VERDICTS,
    names,
    read_findings,
    summary,
    with_summary,
)
from research.tools.reproduction.measurements import (
    Measurement,
    Provenance,
    compare,
    read_rows,
    write_rows,
)
from research.tools.reproduction.paper import Claim, Number, Paper, load_paper
from research.tools.reproduction.report import markdown
from research.tools.reproduction.verdicts import CLAIM, NUMBERS, PROGRAM, difference_interval, judge

ROOT = Path(__file__).parents[3]
EXPERIMENTS = ROOT / "experiments"
ABOUT = {"title": "", "authors": "", "year": 2020, "url": "", "numbers": []}


def rows_of(numbers=(), **values):
    measured = [Measurement(name, each, "%", limit=50) for name, each in values.items()]
    seeds = range(max(map(np.size, values.values())))
    return compare(numbers, measured, seeds, Provenance("", "", {}, "abc"))


@pytest.mark.parametrize("factor", [1, 0.5])
def test_the_interval_of_a_claim_is_scipys_of_welchs_test(factor):
    a, b = [3.0, 4.5, 8.0], [1.0, 1.5, 1.75]
    expected = ttest_ind(a, factor * np.array(b), equal_var=False).confidence_interval(0.9)
    assert difference_interval(*rows_of(a=a, b=b), factor) == pytest.approx(tuple(expected))


def test_runs_that_miss_their_goal_count_as_the_limit_and_bound_one_side():
    a, b = [40.0, math.inf, 44.0], [10.0, 11.0, 15.0]
    low, _ = ttest_ind([40, 50, 44], b, equal_var=False).confidence_interval(0.9)
    assert difference_interval(*rows_of(a=a, b=b)) == pytest.approx((low, math.inf))
    assert difference_interval(*rows_of(b=b, a=a)) == pytest.approx((-math.inf, -low))


@pytest.mark.parametrize(
    ("a", "test", "verdict"),
    [
        ([20, 21, 22], {"above": "b"}, "holds"),
        ([20, 21, 22], {"below": "b"}, "fails"),
        ([2, 21, 22], {"above": "b"}, "undecided"),
        ([20, 21, 22], {"above": "b", "factor": 3}, "fails"),
        ([20, 21, 22], {"above": "b", "margin": 15}, "fails"),
        ([20, 21, 22], {"below": 30, "margin": 5}, "holds"),
        ([20, 21, 22], {"near": "b", "factor": 2, "margin": 5}, "holds"),
        ([20, 21, 22], {"near": "b", "factor": 2, "margin": 1}, "undecided"),
        ([20, 21, 22], {"near": "b", "margin": 5}, "fails"),
        ([math.inf] * 3, {"above": "b"}, "holds"),
        ([math.inf] * 3, {"below": 70}, "undecided"),
        (5.0, {"above": 5}, "fails"),
        ([], {"above": "b"}, "not run"),
    ],
)
def test_a_claim_holds_fails_or_is_undecided(a, test, verdict):
    paper = Paper(claims=[Claim("A claim", "abstract", "a", **test)])
    assert [each.verdict for each in judge(rows_of(a=a, b=[10, 11, 12]), paper)] == [verdict]


@pytest.mark.parametrize("change", [{"seeds": [0]}, {"diverged": [1]}, {"commit": "other"}])
def test_one_seed_a_diverged_run_or_other_code_decide_no_claim(change):
    a, b = rows_of(a=[20, 21, 22], b=[10, 11, 12])
    [finding] = judge([replace(a, **change), b], Paper(claims=[Claim("", "", "a", above="b")]))
    assert finding.verdict == "undecided"


def test_a_number_is_compared_only_in_a_setting_that_its_source_states():
    def finding(same_setting=True, values=(30, 32), **fields):
        numbers = [Number("a", 87, "%", "table 1", **fields)]
        rows = rows_of(numbers, a=values, b=[70, 72], c=[math.inf] * 2)
        return judge(rows, Paper(numbers, same_setting=same_setting))[0]

    assert [finding(values=(84, 86), tolerance=t).verdict for t in (1, 2)] == ["misses", "agrees"]
    assert finding(False, tolerance=56).verdict == "other setting"
    assert finding(False, 87.0).verdict == "agrees"  # computed without training
    left_open = finding(open="the initial weights", varied=["b"], tolerance=56)
    assert left_open.verdict == "undetermined" and left_open.ours.endswith("give 31 % to 71 %")
    assert finding(open="the rate", varied=["c"]).ours.endswith("give 31 % to over 50 %")


@pytest.mark.parametrize(
    ("source", "ours", "our_test", "verdict"),
    [
        ({"value": 78.93, "tolerance": 32.1}, 75.58, "equal", "undetermined"),
        ({"value": 78.93, "tolerance": 32.1}, 40, "equal", "misses"),
        ({"value": -80, "tolerance": 8}, -75, "equal", "agrees"),
        ({"value": -80, "tolerance": 8.1}, -75, "equal", "undetermined"),
        ({"value": 0, "tolerance": 0.5}, 0.1, "equal", "agrees"),
        ({"value": 31.4}, 15.23, "at most", "undetermined"),
        ({"value": 31.4}, 40, "at least", "undetermined"),
        ({"value": 31.4}, 40, "at most", "misses"),
        ({"value": 31.4, "holds": "equal"}, 15.23, "at most", "misses"),
        ({"value": 80, "holds": "at most"}, 50.76, "equal", "agrees"),
    ],
)
def test_a_number_agrees_only_if_it_could_have_missed(source, ours, our_test, verdict):
    numbers = [Number("a", unit="", source="table 1", **source)]
    measured = [Measurement("a", ours, "", holds=our_test)]
    [finding] = judge(compare(numbers, measured, [], Provenance("", "", {}, "")), Paper(numbers))
    assert finding.verdict == verdict
    assert bool(finding.note) == (verdict == "undetermined")
    assert ("≤" in finding.expected) == (source.get("holds") == "at most")


def test_an_unknown_relation_of_a_number_is_an_error(tmp_path):
    number = {"name": "a", "value": 1, "unit": "", "source": "", "holds": "below"}
    (tmp_path / "paper.json").write_text(json.dumps(ABOUT | {"numbers": [number]}))
    with pytest.raises(UserError, match="`holds` is 'below', but must be .*'at most'"):
        load_paper(tmp_path / "paper.json")


@pytest.mark.parametrize(
    ("claim", "mistake"),
    [
        ({"result": "a"}, "needs a `result`, and one of"),
        ({"result": "a", "above": 1, "below": 2}, "needs a `result`, and one of"),
        ({"result": "a", "near": 1}, "with a `margin`"),
        ({"result": "a", "abov": 1}, "did you mean `above`"),
        ({"result": "a", "above": 1, "factor": "2"}, "must be a number"),
        ({"result": "a", "near": 1, "margin": float("inf")}, "must be a finite number"),
        ({"result": "a", "above": [1]}, "must be a string or a number"),
        ({"result": "a", "above": "c"}, "names 'c', which is not measured"),
    ],
)
def test_a_malformed_claim_is_an_error(claim, mistake, tmp_path):
    claims = [{"text": "only a note", "source": ""}, {"text": "", "source": ""} | claim]
    (tmp_path / "paper.json").write_text(json.dumps(ABOUT | {"claims": claims}))
    with pytest.raises(UserError, match=mistake):
        judge(rows_of(a=[1, 2]), load_paper(tmp_path / "paper.json"))


def test_the_summary_keeps_the_kinds_apart_with_a_row_for_each_paper(tmp_path):
    def number(name):
        return {"name": name, "value": 95, "unit": "%", "source": "table 1", "tolerance": 2}

    claim = {"text": "Far is less", "source": "", "result": "far", "below": "near"}
    claim |= {"after_runs": True}
    paper = ABOUT | {"numbers": [*map(number, ("far", "near", "skipped"))], "claims": [claim]}
    program = {"method": "m", "experiments": ["a"], "repository": "o/r", "commit": "c"}
    program |= {"by_authors": True, "compared": "steps", "difference": 2e-7, "tolerance": 1e-6}
    files = {"a/paper.json": paper, "same_program/m.json": program}
    for name, content in (files | {"a/experiment.py": "", "a/full.py": ""}).items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(json.dumps(content))
    rows = rows_of(far=[31, 33], near=[94, 94], skipped=[])
    write_rows(tmp_path / "a/results.json", rows)
    papers, totals = (table.splitlines()[2:] for table in summary(tmp_path).split("\n\n"))
    assert papers == [
        "| [a](../experiments/a) | agrees: 1, **misses**: 1 | agrees: 1 | holds: 1 "
        "| 1 of its results, `--full` | of unknown version | **none** |"
    ]
    assert totals == [
        "| Same numbers, trained | agrees: 1, **misses**: 1 |",
        "| Same program | agrees: 1 |",
        "| Same claim, test written after the runs | holds: 1 |",
        "| Stored results at their last check | not run: 2 |",
    ]
    page = markdown(rows, load_paper(tmp_path / "a/paper.json"))
    assert "| `m`: steps | [o/r](https://github.com/o/r/tree/c), the authors' | 2e-07 (" in page
    assert "| 32.0 ± 1.4 % against 94 ± 0 % (2 seeds) | holds |" in page
    assert "± is the standard deviation over seeds" in page


def test_the_published_summary_follows_from_the_result_files():
    page = (ROOT / "docs/reproductions.md").read_text()
    assert page == with_summary(page, EXPERIMENTS), "run scripts/write_result_pages.py"


def test_the_readme_has_the_counts_of_the_result_files():
    findings = [each for name in names(EXPERIMENTS) for each in read_findings(EXPERIMENTS / name)]
    findings = [each for each in findings if each.verdict != "not run"]
    numbers, claims = (
        Counter(each.verdict for each in findings if each.kind == kind) for kind in (NUMBERS, CLAIM)
    )
    late = sum("after" in each.basis for each in findings)
    assert (
        f"Of {numbers.total()} published numbers, {numbers['misses']} miss and "
        f"{numbers['undetermined']} are undetermined. Of {claims.total()} claims, "
        f"{claims['fails']} fail and {claims['undecided']} are undecided. We wrote {late} of"
    ) in " ".join((ROOT / "README.md").read_text().split())


def test_every_stored_row_with_a_number_of_its_paper_could_agree():
    """A mean over seeds never equals the paper's number, so it needs a tolerance or a bound."""
    rows = [row for path in EXPERIMENTS.glob("*/results*.json") for row in read_rows(path)]
    means = [row for row in rows if row.paper is not None and row.seeds and row.holds == "equal"]
    assert means and not [row.name for row in means if not row.tolerance]


def test_a_page_admits_runs_with_uncommitted_changes():
    [row] = rows_of(a=[1, 2])
    assert "uncommitted" not in markdown([row])
    assert "uncommitted" in markdown([replace(row, commit="abc; abc+changes")])


every_experiment = pytest.mark.parametrize("name", list(names(EXPERIMENTS)))


@every_experiment
def test_an_experiment_has_a_claim_or_a_number_and_more_than_claims(name):
    findings = read_findings(EXPERIMENTS / name)
    kinds = {each.kind for each in findings if each.verdict in VERDICTS[each.kind]}
    assert kinds & {NUMBERS, CLAIM}
    assert kinds & {NUMBERS, PROGRAM}


@every_experiment
def test_every_miss_and_failed_claim_has_a_cause(name):
    findings = read_findings(EXPERIMENTS / name)
    assert not [each.name for each in findings if each.is_negative and not each.cause]


@every_experiment
def test_a_number_has_its_sources_setting_and_the_origin_of_its_tolerance(name):
    for finding in read_findings(EXPERIMENTS / name):
        assert finding.verdict != "other setting", finding.name
        assert "(tolerance" not in finding.expected or finding.note, finding.name


@every_experiment
def test_a_page_leads_with_its_figure(name):
    _, first, *_ = (EXPERIMENTS / name / "README.md").read_text().split("\n\n")
    assert first.endswith("(figure.svg)") and (EXPERIMENTS / name / "figure.svg").is_file()
