"""Experiments are stored as JSON and restored, and errors name the field that is wrong."""

import json
from dataclasses import dataclass, replace
from typing import Any, Literal

import pytest

from research.aggregation.attacks import ALIE
from research.aggregation.robust import Krum
from research.algorithms import DiLoCo, GradientAveraging, StreamingDiLoCo
from research.base.configuration import (
    Decay,
    PositiveInt,
    check,
    check_type,
    choices_of,
    from_json,
    nearest,
    option_name,
    to_json,
)
from research.communication import PowerSGD
from research.data.distillation import SoftLabels
from research.errors import UserError
from research.experiment import (
    SGD,
    CNNConfig,
    Experiment,
    ImagesConfig,
    LinearConfig,
    LSTMConfig,
    MeshConfig,
    MLPConfig,
    Optax,
    ResNetConfig,
    RunConfig,
    SyntheticConfig,
    TableConfig,
    TextConfig,
    TransformerConfig,
)

pytestmark = pytest.mark.quick_cases

EXPERIMENTS = [
    Experiment(),
    Experiment(
        model=TransformerConfig(key_value_heads=2, remat="dots", dtype="bfloat16"),
        data=TextConfig(source="books/**/*.txt", tokenizer="bpe"),
        optimizer=SGD(clip=None, nesterov=True),
        mesh=MeshConfig(data=2, fsdp=-1),
        run=RunConfig(directory="runs/ü", keep_every=7),
    ),
    Experiment(model=MLPConfig(widths=()), data=TableConfig()),
    Experiment(model=MLPConfig(widths=(20, 13)), data=ImagesConfig(name="mnist")),
    Experiment(model=CNNConfig(kind="lenet"), data=ImagesConfig()),
    Experiment(model=ResNetConfig(normalization="batch"), data=ImagesConfig(name="cifar10_5k")),
    Experiment(model=LinearConfig(), data=TableConfig()),
    Experiment(model=LinearConfig(), data=SyntheticConfig(alpha=0.5)),
    Experiment(model=LSTMConfig(width=64), data=TextConfig(tokenizer="character")),
    Experiment(optimizer=Optax(name="adafactor", arguments={"decay_rate": 0.9})),
    Experiment(algorithm=StreamingDiLoCo(replicas=4, exchange=PowerSGD(rank=2))),
    Experiment(
        algorithm=GradientAveraging(exchange=Krum(byzantine=2), attack=ALIE(share=0.3)),
        distillation=SoftLabels(teacher="runs/teacher"),
    ),
]


@pytest.mark.parametrize("experiment", EXPERIMENTS)
def test_an_experiment_comes_back_from_a_run_folder_as_it_was(experiment: Experiment) -> None:
    written = json.dumps(experiment.to_json())
    assert Experiment.from_json(json.loads(written)) == experiment


def test_a_field_that_a_newer_version_added_has_its_default() -> None:
    content = Experiment().to_json()
    del content["run"]["seed"]
    assert Experiment.from_json(content) == Experiment()


def change(content: dict[str, Any], path: str, value: Any) -> dict[str, Any]:
    *parents, name = path.split(".")
    inner = content
    for parent in parents:
        inner = inner[parent]
    inner[name] = value
    return content


@pytest.mark.parametrize(
    ("path", "value", "sentence"),
    [
        ("run.stepz", 3, "experiment.run has no field `stepz`: did you mean `steps`?"),
        ("run.steps", "3", "experiment.run.steps is '3', but must be a whole number"),
        ("run.steps", True, "experiment.run.steps is True, but must be a whole number"),
        ("run.tensorboard", 1, "experiment.run.tensorboard is 1, but must be True or False"),
        ("optimizer.clip", "no", "must be a number or None"),
        ("optimizer.momentum", 0.9, "experiment.optimizer has no field `momentum`"),
        ("model.type", "GRUConfig", "experiment.model: GRUConfig is none of TransformerConfig, "),
        ("model.positions", "learnd", "did you mean 'learned'?"),
        ("model.heads", None, "experiment.model.heads is None, but must be a whole number"),
        ("mesh", 8, "experiment.mesh is 8, but must be a MeshConfig"),
        ("algorithm.type", "FedAvgg", "experiment.algorithm: FedAvgg is none of Synchronous, "),
        ("algorithm.period", 5, "experiment.algorithm has no field `period`"),
    ],
)
def test_errors_name_the_field(path: str, value: Any, sentence: str) -> None:
    with pytest.raises(UserError) as error:
        Experiment.from_json(change(Experiment().to_json(), path, value))
    assert sentence in str(error.value)


def test_types_of_values_are_checked() -> None:
    check_type(float, 3, "rate")  # a whole number is a number
    check_type(tuple[int, ...], (), "widths")
    check_type(Literal[18] | None, None, "depth")
    for annotation, value in [
        (int, 3.0),
        (float, True),
        (float, "3"),
        (tuple[int, ...], [3]),
        (tuple[int, ...], (3, "4")),
        (Literal[18], 34),
        (str | None, 3),
    ]:
        with pytest.raises(UserError, match="field is .*, but must be"):
            check_type(annotation, value, "field")


@dataclass(frozen=True)
class Bounds:
    count: PositiveInt | None = 1
    share: Decay = 0.5


@pytest.mark.parametrize(
    ("record", "sentence"),
    [
        (Bounds(count=0), "--bounds.count must be 1 or more (or None), but is 0"),
        (Bounds(share=1), "--bounds.share must be 0 or more, and below 1, but is 1"),
        (Bounds(share=float("nan")), "--bounds.share must be 0 or more, and below 1, but is nan"),
        (Bounds(share="half"), "experiment.bounds.share is 'half', but must be a number"),  # type: ignore[arg-type]
    ],
)
def test_numbers_out_of_range_are_errors(record: Bounds, sentence: str) -> None:
    check(Bounds(), "experiment.bounds")
    check(Bounds(count=None), "experiment.bounds")
    with pytest.raises(UserError) as error:
        check(record, "experiment.bounds")
    assert str(error.value) == sentence


def test_records_have_names() -> None:
    assert option_name(DiLoCo()) == "diloco"
    field = GradientAveraging.__dataclass_fields__["exchange"]
    assert choices_of(field.type)["power-sgd"] is PowerSGD
    assert choices_of(int | None) == {}


@dataclass(frozen=True)
class Pair:
    first: tuple[int, ...] = (1,)
    second: "str | None" = None


def test_tuples_come_back_as_tuples() -> None:
    pair = Pair(first=(3, 4), second="x")
    assert from_json(Pair, json.loads(json.dumps(to_json(pair)))) == pair
    assert replace(pair, first=()) == from_json(Pair, to_json(replace(pair, first=())))


def test_a_hint_has_the_nearest_name_or_all_names() -> None:
    assert nearest("widht", ["width", "heads"]) == "did you mean `width`?"
    assert nearest("zzz", ["width", "heads"]) == "it has width, heads"
