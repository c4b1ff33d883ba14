"""A site may compute its local steps by a function of its own, such as one with PyTorch."""

import re
import runpy
from dataclasses import replace
from pathlib import Path
from typing import Any

import jax
import numpy as np
import pytest

from research.aggregation import Clip, SecureSum
from research.algorithms import FedAvg, FedProx, Scaffold
from research.data import Natural
from research.errors import UserError
from research.experiment import Experiment, LinearConfig

pytest.importorskip("grpc", reason="gRPC is not installed: make setup EXTRA=federate")

from research.deployment.federation.at_site.trainer import check_trainer
from tests.deployment.federation.test_equality import deploy, run

NAMES = ("east", "north", "south", "west")
ROOT = Path(__file__).parents[3]
PAGE = ROOT / "docs" / "federate.md"


def client_of_the_documentation(library: str) -> Any:
    """Returns the function `train` that the page shows or links for this library."""
    pytest.importorskip(library, reason=f"trains with {library}, which is not installed")
    if library == "sklearn":
        return runpy.run_path(str(ROOT / "scripts" / "sklearn_trainer.py"))["train"]
    blocks = re.findall(r"^```python\n(.*?)^```$", PAGE.read_text(), re.MULTILINE | re.DOTALL)
    [code] = [block for block in blocks if library in block]
    names: dict[str, Any] = {}
    exec(compile(code, str(PAGE), "exec"), names)
    return names["train"]


def experiment_of(tables: Any, **settings: Any) -> Experiment:
    algorithm = FedAvg(partition=Natural(), clients_per_round=4, local_epochs=2, **settings)
    return replace(Experiment.load(tables.config), model=LinearConfig(), algorithm=algorithm)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("library", "is_secure"),
    [("torch", False), ("sklearn", False), pytest.param("torch", True, marks=pytest.mark.long)],
    ids=["torch", "sklearn", "torch-secure-sum"],
)
def test_a_site_with_another_library_gives_the_model_of_jax(
    library: str, is_secure: bool, tables: Any, tmp_path: Path
) -> None:
    """Three sites train with JAX. The fourth one uses the client of the documentation."""
    settings: dict[str, Any] = {"weighting": "uniform", "aggregate": (Clip(1.0), SecureSum())}
    experiment = experiment_of(tables, **(settings if is_secure else {}))
    results = []
    for trainers in ({}, {"south": client_of_the_documentation(library)}):
        folder = tmp_path / str(len(trainers))
        folder.mkdir()
        training, _, mesh = deploy(experiment, tables, NAMES, folder, trainers=trainers)
        results.append(run(training, mesh))
    (wanted, records, evaluation), (found, its_records, its_evaluation) = results
    # Both use the same batches, and differ by the order of additions in float32.
    close = {"rtol": 1e-4, "atol": 1e-5}
    jax.tree.map(
        lambda a, b: np.testing.assert_allclose(a, b, **close), found.parameters, wanted.parameters
    )
    for record, its_record in zip(records, its_records, strict=True):
        for name in ("loss", "accuracy", "clients", "clients_dropped"):
            assert its_record[name] == pytest.approx(record[name], rel=1e-4), name
    assert its_evaluation["loss"] == pytest.approx(evaluation["loss"], rel=1e-4)
    assert evaluation["loss"] < 0.6 < records[0]["loss"]  # it has learned something


@pytest.mark.ci_cases("examples")
@pytest.mark.parametrize(
    ("answer", "reason"),
    [
        (lambda w: w, "expected 3"),
        (lambda w: ({}, 8, {"loss": 1.0, "accuracy": 0.5}), "array 'output/bias' is missing"),
        (lambda w: (w, 8, {"loss": 1.0}), "the metrics are"),
        (lambda w: (w, 0, {"loss": 1.0, "accuracy": 0.5}), "the number of examples is 0"),
    ],
    ids=["no-tuple", "arrays", "metrics", "examples"],
)
def test_a_wrong_result_is_explained(answer: Any, reason: str, tables: Any, tmp_path: Path) -> None:
    trainers = {"east": lambda parameters, round: answer(parameters)}
    training, _, mesh = deploy(experiment_of(tables), tables, NAMES, tmp_path, trainers=trainers)
    with pytest.raises(UserError, match=f"--trainer must return .*{reason}"):
        run(training, mesh, rounds=1)


def test_other_algorithms_are_refused(tables: Any) -> None:
    experiment = experiment_of(tables)
    check_trainer(experiment)
    for algorithm, name in (
        (Scaffold(), "--algorithm scaffold"),
        (FedProx(), "--algorithm fedprox"),
        (FedAvg(client_momentum=0.9), "--algorithm.client-momentum 0.9"),
    ):
        with pytest.raises(UserError, match=f"clients with {name} do more"):
            check_trainer(replace(experiment, algorithm=algorithm))
