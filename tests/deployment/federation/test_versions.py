"""Folders of version 0.11 keep their meaning, and its sites never misread a newer experiment."""

import dataclasses
import json
import re
from pathlib import Path

import pytest

import research
from research.algorithms import FedAvg
from research.base.meanings import SINCE
from research.data import Natural, read_rows
from research.data.federated.one_site import read_site
from research.runs.storage.setting_changes import all_settings

pytest.importorskip("grpc", reason="gRPC is not installed: make setup EXTRA=federate")

from research.deployment.federation.at_server.admit_or_refuse import Gate, introduction
from research.deployment.federation.at_server.sites import RefusedSite, Sites
from research.deployment.federation.folders import FederationFolder, prepare

INTERFACE = (Path(__file__).parents[2] / "releases/095557ba/interface.txt").read_text()


def fields_in_release(class_name):
    """Returns the fields that a class has in version 0.11, or None if it has no public name."""
    signature = re.search(rf":{class_name} \((.*)", INTERFACE)
    return signature and {*re.findall(r"\w+", signature[1])}


def unknown_to_release(path):
    """Returns the names in a config for which version 0.11 refuses it."""
    unknown = set()

    def check(record):
        if "type" in record:
            unknown.update(record.keys() - fields_in_release(record["type"]) - {"type"})

    json.loads(path.read_text(), object_hook=check)
    return unknown


def site_of(folder, strip_cells):
    experiment = research.Experiment(
        model=research.TransformerConfig(layers=1, width=8, heads=1),
        data=research.TextConfig(context=8, batch=2, strip_cells=strip_cells),
        algorithm=FedAvg(partition=Natural(), clients_per_round=2),
        optimizer=research.SGD(0.1, "constant"),
    )
    _, site, _ = prepare(experiment, ("a", "b"), folder / "federation", "127.0.0.1:7443", 1)
    return FederationFolder.read(site)


def test_every_new_setting_names_its_release():
    for setting in all_settings():
        known = fields_in_release(setting.record.__name__)
        [field] = [each for each in dataclasses.fields(setting.record) if each.name == setting.name]
        if known and field.name not in known:
            assert field.metadata.get(SINCE), f"declare {setting.path} with a `since`"


@pytest.mark.parametrize(
    ("strip_cells", "unknown", "text"),
    [
        (True, set(), b"note\nnot"),  # the config that version 0.11 writes itself
        (False, {"strip_cells"}, b"  note\n "),  # that version would strip the cells all the same
    ],
)
def test_both_versions_read_the_same_text_or_the_old_one_refuses(
    strip_cells, unknown, text, tmp_path
):
    site = site_of(tmp_path, strip_cells)
    assert unknown_to_release(site.path / "config.json") == unknown
    (tmp_path / "notes.csv").write_text("text\n" + '"  note"\n' * 40)
    data = read_site(site.experiment().data, tmp_path / "notes.csv")
    assert bytes(read_rows(data.train, [0])["inputs"][0].tolist()) == text


def test_the_server_refuses_a_site_of_another_release(tmp_path):
    site = site_of(tmp_path, strip_cells=True)
    server = FederationFolder.read(tmp_path / "federation", is_server=True)
    gate = Gate(server, Sites(server.sites))
    metadata = introduction(site, {"train": 8, "validation": 1, "test": 1})
    gate.check(metadata)
    metadata["versions"]["reigen"] = "0.10.0"
    with pytest.raises(RefusedSite, match="it has the versions.*0.10.0"):
        gate.check(metadata)
