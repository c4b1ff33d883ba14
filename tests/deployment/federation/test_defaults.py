"""A new federation hides single updates, and refuses an ε that does not hold."""

import json
from dataclasses import replace

import jax
import numpy as np
import pytest

pytest.importorskip("grpc", reason="gRPC is not installed: make setup EXTRA=federate")

from safetensors.numpy import save_file

from research.aggregation import Clip, SecureSum
from research.aggregation.robust import Median
from research.algorithms import FedAvg, FedAvgDPSGD, Scaffold
from research.algorithms.federated.engine.base import ClientPrivacy
from research.data import Natural
from research.deployment.federation.at_site.join import UPDATES, Site
from research.deployment.federation.deployable import deployable
from research.deployment.federation.secure_sums import (
    from_wide_integers,
    to_wide_integers,
    with_secure_sum,
)
from research.errors import RunError, UserError
from research.experiment import Experiment
from research.run_folder.storage.risk_records import read_risks
from research.runs.preparation.prepare import prepare
from tests.deployment.federation.running import NAMES, Federation, command, experiment_of
from tests.deployment.federation.test_equality import deploy, run
from tests.ports import free_port

WIDE = SecureSum(bits=None)
ACCEPT = "--run.accept simulated-privacy"


@pytest.mark.parametrize(
    ("settings", "chain"),
    [
        ({}, (WIDE,)),
        ({"aggregate": (Clip(),)}, (Clip(), WIDE)),
        ({"aggregate": (Clip(), SecureSum())}, (Clip(), SecureSum())),
        ({"aggregate": (Median(),)}, (Median(),)),
        ({"clients_per_round": 2}, ()),
        ({"sampling": "poisson"}, ()),
    ],
)
def test_a_secure_sum_is_added_where_it_can_work(settings, chain):
    algorithm = FedAvg(**{"clients_per_round": 3} | settings)
    assert with_secure_sum(Experiment(algorithm=algorithm)).algorithm.aggregate == chain


@pytest.mark.parametrize(("sites", "chain"), [(2, ()), (5, (WIDE,))])
def test_the_default_round_has_all_of_a_few_sites(sites, chain, tables):
    experiment = experiment_of(tables).replace({"algorithm": FedAvg()})
    algorithm = deployable(with_secure_sum(experiment, sites), sites).algorithm
    assert (algorithm.clients_per_round, algorithm.aggregate) == (sites, chain)


@pytest.mark.parametrize("sites", [3, 4, 100])
def test_wide_integers_add_up_to_the_weighted_sum(sites):
    random = np.random.default_rng(0)
    updates = np.float32(random.normal(size=(sites, 3, 4)) * [1e-6, 1e-3, 1, 10])
    weights = random.integers(1, 10**5, sites)
    parts = [to_wide_integers({"w": x}, w, sites) for x, w in zip(updates, weights, strict=True)]
    total = from_wide_integers(np.sum(parts, 0, np.uint32), {"w": updates[0]}, sites)
    np.testing.assert_allclose(total["w"], np.tensordot(weights, updates, 1), rtol=1e-6)  # float32
    with pytest.raises(RunError, match="too large for a secure sum"):
        to_wide_integers(np.float32([1e6]), 10**5, sites)


@pytest.mark.parametrize("kind", [FedAvg, Scaffold])
def test_the_added_sum_keeps_the_result_of_the_simulation(kind, tables, tmp_path):
    algorithm = kind(partition=Natural(), clients_per_round=3)
    experiment = replace(Experiment.load(tables.config), algorithm=algorithm)
    simulated = prepare(experiment, experiment.mesh.build(jax.devices()[:1]))
    training, sites, mesh = deploy(with_secure_sum(experiment), tables, NAMES, tmp_path)
    found, expected = run(training, mesh)[0], run(simulated.training, simulated.mesh)[0]
    assert not [name for each in sites.received for name in each.arrays if name.startswith(UPDATES)]
    for part in ("parameters", "server"):
        leaves = (jax.tree.leaves(getattr(state, part)) for state in (found, expected))
        for ours, theirs in zip(*leaves, strict=True):
            np.testing.assert_allclose(ours, theirs, atol=1e-6)  # sums in another order


def test_prepare_hides_updates_unless_it_is_told_not_to(tables, tmp_path, capsys):
    for name, options in (("secure", []), ("plain", ["--plain-updates"])):
        command("prepare", tables.config, "--sites", *NAMES, "--to", tmp_path / name, *options)
        config = json.loads((tmp_path / name / "sites/east/config.json").read_text())
        assert len(config["algorithm"]["aggregate"]) == (name == "secure")
        assert ("will see the change" in capsys.readouterr().out) == (name == "plain")


def test_a_large_model_crosses_the_network_in_a_secure_sum(tables, tmp_path):
    experiment = Experiment.load(tables.config).replace({"model.widths": (200, 200)}, steps=2)
    federation = Federation(tables, tmp_path, with_secure_sum(experiment), NAMES[:3])
    for name in NAMES[:3]:
        federation.start(name)
    federation.serve(absent_seconds=30)
    federation.wait()
    assert federation.rounds == [sorted(NAMES[:3])] * 2 and not federation.errors


def test_prepare_refuses_a_public_seed(tables, tmp_path, mistake):
    words = ["--algorithm", "fedavg-dp-sgd", "--algorithm.epsilon", "50", "--algorithm.seed", "1"]
    words += ["--to", tmp_path / "new", "--address", f"localhost:{free_port()}"]
    assert ACCEPT in mistake("federate", "prepare", tables.config, "--sites", *NAMES, *words)
    assert not (tmp_path / "new").exists()


def test_the_server_refuses_a_public_seed_before_any_site_joins(tables, tmp_path):
    privacy = ClientPrivacy(epsilon=1000.0, delta=0.01, noise_multiplier=0.5, seed=1)
    experiment = experiment_of(tables, sampling="poisson", weighting="uniform", privacy=privacy)
    with pytest.raises(UserError, match=ACCEPT):
        Federation(tables, tmp_path, experiment, NAMES[:2]).serve()


def test_a_site_refuses_a_public_seed_unless_its_owner_accepts_it(tables, tmp_path):
    algorithm = FedAvgDPSGD(partition=Natural(), clients_per_round=2, epsilon=50.0, seed=1)
    experiment = replace(experiment_of(tables), algorithm=algorithm)
    folder = Federation(tables, tmp_path, experiment, NAMES[:2]).folder("east")
    with pytest.raises(UserError, match=ACCEPT):
        Site(folder, tables.files[0])
    assert not read_risks(folder.run.path)
    Site(replace(folder, accept=("simulated-privacy",)), tables.files[0])
    assert [risk.name for risk in read_risks(folder.run.path)] == ["simulated-privacy"]


def test_initial_weights_that_lack_a_layer_need_its_name(tables, tmp_path):
    save_file({"output/bias": np.zeros(2, np.float32)}, file := tmp_path / "part.safetensors")
    experiment = experiment_of(tables, run={"initialize_from": str(file)})
    with pytest.raises(UserError, match="lacks output.kernel: name the layers that start new"):
        Federation(tables, tmp_path / "refused", experiment, NAMES[:2])
    Federation(tables, tmp_path / "named", experiment.replace(new_layers=("output",)), NAMES[:2])
