"""Features compose: random combinations are right, and few are refused."""

import contextlib
import tempfile
from collections import defaultdict
from pathlib import Path

import pytest

import research
from research.algorithms import DPSGD, FedAvgDPSGD
from research.errors import UserError
from research.models import ResNetConfig
from tests.laws.combinations import (
    ALGORITHMS,
    check,
    describe,
    draw,
    experiment_of,
    placement,
    refusal,
)

PAGE, MARK = Path(__file__).parents[2] / "docs" / "combinations.md", "<!-- refused pairs -->\n"
ACCEPTED = (22, 97)
"""Draws on stages: turns with split logits, and an ensemble with ZeRO."""


def is_mathematical(d, message):
    """Returns whether no implementation could avoid a refusal."""
    reasons = "are a stream", "BatchNorm mixes", "may compare them", "its ε must count"
    return d["algorithm"] == "dp-sgd" and any(reason in message for reason in reasons)


def refused(d):
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        return refusal(d)


@pytest.mark.exhaustive
def test_an_objective_evaluates_adapters_on_stages_and_two_axes_of_examples(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    d = draw(0, 85) | {"model": "lora-blocks", "goal": "objective"}
    plain = experiment_of(d := d | {"mesh": ["data", "fsdp", "stage"]})
    alone, found = (research.Stepper(e).evaluate() for e in (plain, plain.replace(**placement(d))))
    assert found == pytest.approx(alone, rel=1e-5)


@pytest.mark.exhaustive
@pytest.mark.fuzz(seeds=ACCEPTED)
def test_a_draw_is_right_or_refused(seed, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    print(describe(d := draw(0, seed)))
    try:
        check(d)
    except UserError as error:
        assert seed not in ACCEPTED
        assert is_mathematical(d, str(error)) or str(error) == refused(d)  # before any training


@pytest.mark.exhaustive
def test_few_draws_are_refused_only_because_we_lack_them():
    draws = [draw(0, index) for index in range(100)]
    lacking = [d for d in draws if (message := refused(d)) and not is_mathematical(d, message)]
    assert len(lacking) <= 12, [*map(describe, lacking)]


PLAIN = draw(0, 0) | {"model": "blocks", "goal": "default", "data": "arrays", "optimizer": "sgd"}
PLAIN |= dict.fromkeys(("frozen", "average", "microbatches", "bf16", "zero", "schedule"))
FEATURES = {
    "a stream": {"data": "stream"},
    "objectives in turns": {"goal": "turns"},
    "`after_step`, frozen layers, a weight average and ZeRO-1": {
        "goal": "after_step",
        "frozen": True,
        "average": True,
        "mesh": ["fsdp"],
        "zero": 1,
    },
    "BatchNorm": {"model": "batchnorm"},
    "`stage`": {"mesh": ["stage"], "schedule": "1f1b"},
    "`context`": {"mesh": ["context"]},
    "`expert`": {"mesh": ["expert"], "model": "moe"},
}
NAMES = {"async": "async-sgd", "ensemble": "deep-ensemble", "streaming": "streaming-diloco"}


@pytest.mark.exhaustive
@pytest.mark.parametrize("algorithm", ["diloco", "async", "fedavg", "ensemble"])
def test_stages_with_zero_1_are_accepted_by_algorithms_with_several_models(algorithm):
    d = PLAIN | {"algorithm": algorithm, "mesh": ["stage", "fsdp"], "schedule": "1f1b", "zero": 1}
    assert not refused({name: d[name] for name in d if not name.endswith("2")})


@pytest.mark.parametrize("algorithm", ["async", "fedavg", "dp-sgd"])
def test_turns_are_refused_before_data_are_read(algorithm):
    experiment = experiment_of(PLAIN | {"goal": "turns", "algorithm": algorithm})
    with pytest.raises(UserError, match="take turns are not implemented"):
        research.prepare(experiment.replace(data=research.TextConfig("missing.txt")))


@pytest.mark.parametrize("algorithm", ["fedavg", "dp-sgd", "deep-ensemble", "batch-ensemble"])
def test_a_stream_is_refused_before_it_is_opened(algorithm):
    data = research.ArraysConfig(lambda: pytest.fail("the stream was opened"))
    with pytest.raises(UserError, match="are a stream"):
        research.prepare(research.Experiment(data=data).replace(algorithm=algorithm))


@pytest.mark.parametrize("algorithm", [DPSGD(), FedAvgDPSGD()], ids=type)
def test_batchnorm_is_refused_before_data_are_read(algorithm):
    model, data = ResNetConfig(normalization="batch"), research.ImageFolderConfig("missing")
    with pytest.raises(UserError, match="BatchNorm mixes"):
        research.prepare(research.Experiment(model=model, data=data, algorithm=algorithm))


@pytest.mark.exhaustive
def test_the_documentation_lists_the_pairs_that_the_checks_refuse():
    """Rewrites the table if it is out of date, and then fails once."""
    rows = defaultdict(list)
    for feature, choices in FEATURES.items():
        for algorithm in ALGORITHMS:
            d = PLAIN | {"mesh": [], "algorithm": algorithm} | choices
            if message := refused({name: d[name] for name in d if not name.endswith("2")}):
                why = "mathematics forbids it" if is_mathematical(d, message) else "not implemented"
                rows[feature, why].append(f"`{NAMES.get(algorithm, algorithm)}`")
    table = "| feature | refused with | why |\n|---|---|---|\n"
    table += "".join(f"| {row[0]} | {', '.join(rows[row])} | {row[1]} |\n" for row in rows)
    before, old, after = PAGE.read_text().split(MARK)
    PAGE.write_text(MARK.join([before, f"{table}\n", after]))
    assert old == f"{table}\n"
