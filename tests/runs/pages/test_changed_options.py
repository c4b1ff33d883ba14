"""The options on a page lead from the defaults to the experiment of the run."""

import shlex
from dataclasses import replace
from pathlib import Path

import pytest

from research.aggregation import EXCHANGES
from research.algorithms import ALGORITHMS, DiLoCo, FedAvg
from research.experiment import SGD, Experiment
from research.runs.pages.run_page import changed_options
from research.tools.cli.options import override

CONFIGS = sorted((Path(__file__).parents[3] / "configs").glob("*.py"))
WITH_OWN_CODE = "own_model", "plain_flax", "diffusion", "gan", "self_distillation"
WITH_OWN_CODE += "private_fine_tuning", "from_torch"
OWN_CODE = {path.stem: path for path in CONFIGS if path.stem in WITH_OWN_CODE}


def from_defaults(experiment: Experiment) -> Experiment:
    words = [word for each in changed_options(experiment) for word in _words(each)]
    return override(Experiment(), words, "research train")


def _words(changed: object) -> list[str]:
    option, value, _ = changed  # type: ignore[misc]
    return [option, *shlex.split(value)]


@pytest.mark.parametrize(
    "config", sorted({*CONFIGS} - {*OWN_CODE.values()}), ids=lambda path: path.stem
)
def test_the_options_of_a_config_repeat_it(config: Path) -> None:
    experiment = Experiment.load(config)
    assert from_defaults(experiment) == experiment


def test_a_model_of_the_user_is_an_option_too() -> None:
    first, *_ = changed_options(Experiment.load(OWN_CODE["own_model"]))
    assert first == ("--model", "Pyramid", "transformer")


@pytest.mark.parametrize(
    ("config", "name"), [("diffusion", "denoising"), ("gan", "generator_loss")]
)
def test_a_function_of_the_user_is_shown_by_its_name(config: str, name: str) -> None:
    options = {each.option: each[1] for each in changed_options(Experiment.load(OWN_CODE[config]))}
    assert name in options["--objective"]
    assert "<function" not in " ".join(options.values())


def test_defaults_have_no_options() -> None:
    assert changed_options(Experiment()) == []
    for algorithm in ALGORITHMS.values():
        (option, *_) = [*changed_options(Experiment(algorithm=algorithm())), None]
        assert option is None or option.option == "--algorithm"


def test_records_in_records_and_lists_of_records() -> None:
    exchange = EXCHANGES["top-k"](ratio=0.02)
    experiment = Experiment(algorithm=DiLoCo(exchange=exchange, period=7), optimizer=SGD())
    assert from_defaults(experiment) == experiment
    text = "--algorithm.aggregate clip(1.0) krum(byzantine=2) --algorithm.weighting uniform"
    chosen = override(Experiment(algorithm=FedAvg()), text.split(), "research train")
    assert from_defaults(chosen) == chosen
    assert from_defaults(replace(chosen, optimizer=SGD(learning_rate=0.3))).optimizer == SGD(
        learning_rate=0.3
    )
