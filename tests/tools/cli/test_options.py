"""Command-line options: records that are chosen by name, their settings, and hints for mistakes."""

import re
from pathlib import Path
from typing import Any

import pytest

from research.aggregation import STAGES, Clip
from research.aggregation.robust import Krum
from research.algorithms import DiLoCo, FedAvg, StreamingDiLoCo
from research.base.configuration import record_to_text
from research.communication import PowerSGD
from research.errors import UserError
from research.experiment import SGD, AdamW, Experiment, MLPConfig
from research.tools.cli.options import override, record_from_text


def options(words: str, experiment: Experiment | None = None) -> Any:
    return override(experiment or Experiment(), words.split(), "research train CONFIG")


@pytest.mark.parametrize(
    "words",
    [
        "--algorithm diloco --algorithm.exchange power-sgd --algorithm.exchange.rank 2",
        "--algorithm.exchange.rank 2 --algorithm.exchange power-sgd --algorithm diloco",
        "--algorithm=diloco --algorithm.exchange=power-sgd --algorithm.exchange.rank=2",
    ],
)
def test_the_order_of_the_options_does_not_matter(words: str) -> None:
    assert options(words).algorithm == DiLoCo(exchange=PowerSGD(rank=2))


@pytest.mark.parametrize(
    ("optimizer", "field", "old", "new"),
    [
        ("adamw", "rate_factors", 0.0, 0.5),
        ("muon", "matrices", "io", "oi"),
        ("optax", "arguments", 0.9, 0.5),
    ],
)
def test_an_option_replaces_a_dict_that_has_entries(optimizer, field, old, new):
    flag = f"--optimizer.{field}"
    stored = options(f"--optimizer {optimizer} {flag} b1 {old} b2 {old}")
    assert getattr(options("--run.steps 900", stored).optimizer, field) == {"b1": old, "b2": old}
    assert getattr(options(f"{flag} b1 {new}", stored).optimizer, field) == {"b1": new}
    assert getattr(options(flag, stored).optimizer, field) == {}


OWN = """
from dataclasses import dataclass

from research.algorithms import DiLoCo


@dataclass(frozen=True)
class Gentle(DiLoCo):
    strength: float = 0.5


@dataclass(frozen=True)
class Layers:
    width: int

    def build(self, specification, rngs): ...


def my_loss(outputs, batch): ...


def stop(record): ...


def adam(steps): ...
"""


def test_parts_can_come_from_a_file_of_the_user(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "own_parts_of_options.py").write_text(OWN)
    monkeypatch.chdir(tmp_path)
    place = "own_parts_of_options.py"
    chosen = options(
        f"--model {place}:Layers --model.width 8 --loss {place}:my_loss "
        f"--callbacks {place}:stop --optimizer {place}:adam "
        f"--algorithm {place}:Gentle --algorithm.strength 0.3 --algorithm.period 7"
    )
    assert chosen.model.width == 8 and chosen.algorithm.strength == 0.3
    assert chosen.algorithm.period == 7 and chosen.loss.__name__ == "my_loss"
    assert [callback.__name__ for callback in chosen.callbacks] == ["stop"]
    for words, sentence in {
        f"--model {place}:Layer": "did you mean `Layers`?",
        f"--model {place}:Layers": "width",
        f"--loss {place}": "names no part of a file: write its path and the name",
        "--callbacks stop": "names no part of a file",
        f"--algorithm {place}:Layers --algorithm.width 2": "must be an Algorithm",
    }.items():
        with pytest.raises(UserError, match=re.escape(sentence)):
            options(words)


def test_another_record_keeps_the_settings_of_a_common_base() -> None:
    """An optimizer keeps its learning rate, and an algorithm its number of replicas."""
    before = Experiment(
        algorithm=DiLoCo(replicas=4, period=7),
        optimizer=AdamW(learning_rate=0.5, clip=None, weight_decay=0.1),
    )
    after = options("--algorithm streaming-diloco --optimizer sgd --model mlp", before)
    assert after.algorithm == StreamingDiLoCo(replicas=4)
    assert after.optimizer == SGD(learning_rate=0.5, clip=None)
    assert after.model == MLPConfig()


def test_a_setting_with_a_single_value_is_not_kept():
    before = Experiment(algorithm=FedAvg(weighting="examples"))
    words = "--algorithm secure-dp-sgd --algorithm.min-survivors 10"
    assert options(words, before).algorithm.weighting == "uniform"


def test_a_list_of_records_is_written_as_calls() -> None:
    words = "--algorithm fedavg --algorithm.weighting uniform --algorithm.aggregate"
    experiment = options(f"{words} clip(0.5) krum(byzantine=2)")
    chain = (Clip(0.5), Krum(byzantine=2))
    assert experiment.algorithm == FedAvg(weighting="uniform", aggregate=chain)


@pytest.mark.parametrize("name", STAGES)
def test_a_record_as_text_comes_back(name: str) -> None:
    record = STAGES[name]()
    assert record_from_text(record_to_text(record), STAGES) == record


@pytest.mark.parametrize(
    ("words", "hint"),
    [
        ("--run.learning-rate 1", "did you mean `--optimizer.learning-rate`?"),
        ("--algorithm diloco --algorithm.perod 5", "did you mean `--algorithm.period`?"),
        ("--algorithm diloco --algorithm.exchange.rank 2", "`rank` is a setting of --algorithm.ex"),
        ("--optimizer sgd --optimizer.beta2 0.9", "`beta2` is a setting of --optimizer adamw, so"),
        ("--model mlp --model.heads 2", "`heads` is a setting of --model transformer"),
        ("--optimizer.rate-factors hidden", "--optimizer.rate-factors takes pairs: give each name"),
        ("--algorithm", "--algorithm needs a name: use one of synchronous, gradient-averaging"),
        ("--algorithm None", "there is no --algorithm `None`: it has synchronous, "),
        ("--algorithm diloco --algorithm.attack aliee", "did you mean `alie`?"),
    ],
)
def test_a_mistake_has_a_hint(words: str, hint: str) -> None:
    with pytest.raises(UserError) as error:
        options(words)
    assert hint in str(error.value)
