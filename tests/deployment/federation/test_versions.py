"""The members of a federation need the same version."""

import pytest

import research
from research.algorithms import FedAvg
from research.data import Natural

pytest.importorskip("grpc", reason="gRPC is not installed: make setup EXTRA=federate")

from research.deployment.federation.at_server.admit_or_refuse import Gate, introduction
from research.deployment.federation.at_server.sites import RefusedSite, Sites
from research.deployment.federation.folders import FederationFolder, prepare


def site_of(folder):
    experiment = research.Experiment(
        model=research.TransformerConfig(layers=1, width=8, heads=1),
        data=research.TextConfig(context=8, batch=2),
        algorithm=FedAvg(partition=Natural(), clients_per_round=2),
        optimizer=research.SGD(0.1, "constant"),
    )
    _, site, _ = prepare(experiment, ("a", "b"), folder / "federation", "127.0.0.1:7443", 1)
    return FederationFolder.read(site)


def test_the_server_refuses_a_site_of_another_release(tmp_path):
    site = site_of(tmp_path)
    server = FederationFolder.read(tmp_path / "federation", is_server=True)
    gate = Gate(server, Sites(server.sites))
    metadata = introduction(site, {"train": 8, "validation": 1, "test": 1})
    gate.check(metadata)
    metadata["versions"]["reigen"] = "0.10.0"
    with pytest.raises(RefusedSite, match="it has the versions.*0.10.0"):
        gate.check(metadata)
