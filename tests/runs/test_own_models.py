"""Models, data and losses of a user train in every way, and their runs can be used like others."""

from dataclasses import replace
from pathlib import Path

import pytest

from research import MeshConfig, evaluate, resume, train
from research.algorithms import Algorithm, DiLoCo, FedAvg, Synchronous
from research.data.federated.partition import IID
from research.experiment import Experiment
from research.run_folder.storage.logs.metrics import read
from research.runs.planning.inspect import inspect_experiment

EXAMPLES = Path(__file__).parents[1] / "own_models"
METRICS = {
    "gru": {"absolute_error"},
    "two_tower": {"found"},
    "prices": {"absolute_error"},
    "unet": {"accuracy"},
}
WAYS: dict[str, tuple[Algorithm, MeshConfig]] = {
    "plain": (Synchronous(), MeshConfig()),
    "fsdp": (Synchronous(), MeshConfig(fsdp=2)),
    "diloco": (DiLoCo(period=2), MeshConfig(replica=4)),
    "fedavg": (
        FedAvg(partition=IID(num_clients=4), clients_per_round=2, local_steps=2),
        MeshConfig(),
    ),
}


@pytest.mark.exhaustive
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("name", METRICS)
def test_own_parts_train_in_every_way(name: str, way: str, tmp_path: Path) -> None:
    """The run can be evaluated, resumed and inspected."""
    algorithm, mesh = WAYS[way]
    experiment = Experiment.load(EXAMPLES / f"{name}.py")
    settings = replace(experiment.run, directory=str(tmp_path / "run"), log_every=1)
    experiment = replace(experiment, algorithm=algorithm, mesh=mesh, run=settings)
    run = train(experiment)
    metrics = evaluate(run)
    assert {*METRICS[name]} <= set(metrics)
    assert ("accuracy" in metrics) == ("accuracy" in METRICS[name])
    resume(run, lambda saved: replace(saved, run=replace(saved.run, steps=6)))
    records = read(run / "metrics.jsonl")
    assert [record["step"] for record in records if "gradient_norm" in record] == [*range(1, 7)]
    assert inspect_experiment(experiment).memory
