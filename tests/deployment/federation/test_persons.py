"""Sites whose unit of privacy is a patient with several rows, simulated and deployed."""

from dataclasses import replace
from types import SimpleNamespace

import jax
import numpy as np
import pandas as pd
import pytest

pytest.importorskip("grpc", reason="gRPC is not installed: make setup EXTRA=federate")

from research.algorithms import FedAvgDPSGD, SecureDPSGD
from research.algorithms.federated.secure_dp_sgd import STEPS
from research.data.privacy_units import SEVERAL_CLIENTS
from research.data.schema import Classes, Number, Schema, TableInputs
from research.deployment.federation.at_site.join import Site
from research.deployment.federation.folders import FederationFolder, prepare
from research.experiment import CSVConfig
from tests.deployment.federation.conftest import COLUMNS, NAMES
from tests.deployment.federation.test_equality import deploy, run
from tests.deployment.federation.test_example_privacy import (
    ALL,
    RATE,
    private,
    question_of,
    simulated,
    update_in,
)

SETTINGS = {**ALL, "noise_multiplier": 1.0, "epsilon": 50, "seed": 1, "examples_per_unit": 2}
ALGORITHMS = {
    "fedavg-dp-sgd": FedAvgDPSGD(**SETTINGS, local_steps=1, sampling_probability=1),
    "secure-dp-sgd": SecureDPSGD(**SETTINGS, sampling_probability=1),
}


def patients(tables, folder, algorithm, by_site=True):
    """Returns an experiment whose patients have up to 3 rows, and the files of the sites."""
    frame = pd.read_csv(tables.together)
    numbers = (frame.groupby("hospital").cumcount() // 3).astype(str)
    frame["patient"] = frame["hospital"] + numbers if by_site else numbers
    frame.to_csv(folder / "all.csv", index=False)
    files = [folder / f"{name}.csv" for name in NAMES]
    for name, file in zip(NAMES, files, strict=True):
        frame[frame["hospital"] == name].drop(columns="hospital").to_csv(file, index=False)
    columns = tuple(Number(name, 1.0, 2.0) for name in COLUMNS)
    Schema(TableInputs(columns), Classes("ill", ("no", "yes"))).write(folder / "schema.json")
    settings = {"client": "hospital", "person": "patient", "schema": str(folder / "schema.json")}
    data = CSVConfig(str(folder / "all.csv"), "ill", **settings)
    experiment = private(tables, algorithm, data=data).replace(
        accept="simulated-privacy"
    )  # the seed
    return experiment, SimpleNamespace(files=files)


@pytest.mark.slow_cases("secure-dp-sgd")
@pytest.mark.parametrize("name", ALGORITHMS)
def test_one_patient_moves_what_a_site_computes_by_one_clipping_norm(name, tables, tmp_path):
    """With the same noise. The patient has 50 rows, all outliers, and they come first."""
    experiment, own = patients(tables, tmp_path, ALGORITHMS[name])
    training, others, mesh = deploy(experiment, own, NAMES, tmp_path)
    header, rows = own.files[0].read_text().split("\n", 1)
    outliers = "".join(f"1e6,-3e6,{i}e5,{'no' if i % 2 else 'yes'},bert\n" for i in range(50))
    (tmp_path / "more.csv").write_text(f"{header}\n{outliers}{rows}")
    sums, counts, question = [], [], question_of(training, mesh, step=1)
    for file in (own.files[0], tmp_path / "more.csv"):
        site = Site(others._sites[0]._folder, file)
        assert not site._data.violations
        answer = site.answer(question)
        counts.append(site.examples["train"])
        if name == "fedavg-dp-sgd":
            sums.append(update_in(answer) * counts[-1] / RATE)
        else:
            sums.append(site._secure._kept[1].view(np.int32) / STEPS)
    assert counts[1] == counts[0] + 1 <= 15  # the server learns the number of patients
    assert np.linalg.norm(sums[1] - sums[0]) == pytest.approx(1, abs=1e-3)  # float32, and the grid


@pytest.mark.exhaustive
@pytest.mark.usefixtures("optimized")
@pytest.mark.parametrize("name", ALGORITHMS)
def test_sites_give_the_bits_of_the_simulation(name, tables, tmp_path):
    algorithm = replace(ALGORITHMS[name], sampling_probability=0.5)
    experiment, own = patients(tables, tmp_path, algorithm)
    setup = simulated(experiment)
    account = setup.training.account
    assert (account.budget.unit, account.violations) == ("person", ())
    wanted = run(setup.training, setup.mesh)[0].parameters
    training, _, mesh = deploy(experiment, own, NAMES, tmp_path)
    jax.tree.map(np.testing.assert_array_equal, run(training, mesh)[0].parameters, wanted)


@pytest.mark.exhaustive
def test_a_first_round_counts_and_protects_patients(tables, tmp_path):
    experiment, own = patients(tables, tmp_path, ALGORITHMS["fedavg-dp-sgd"])
    data = CSVConfig("", "ill", classes=("no", "yes"), inputs=COLUMNS, person="patient")
    prepare(replace(experiment, data=data), NAMES, tmp_path / "f", "localhost:7443", 1)
    site = Site(FederationFolder.read(tmp_path / "f/sites/east", False), own.files[0])
    assert site.examples["train"] <= 14 and "for each person" in site._ledger.summary()
    estimate = site._data.first_round._estimate(14)
    assert estimate.person_column == "patient" and not estimate.couplings_of_persons("patient")


def test_a_simulation_notices_a_patient_of_two_sites(tables, tmp_path):
    experiment, _ = patients(tables, tmp_path, ALGORITHMS["fedavg-dp-sgd"], by_site=False)
    assert simulated(experiment).training.account.violations == (SEVERAL_CLIENTS.reason,)
