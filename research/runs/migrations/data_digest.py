"""Finds today's digest for the data of a run of format 1.

The digests of shifted images and of flipped labels have changed, because they cover settings.
"""

import hashlib
import json

from research.algorithms.federated.engine.base import FederatedAlgorithm
from research.base.formats import Json
from research.data import FederatedDataset, load_data
from research.errors import UserError
from research.experiment import Experiment
from research.run_folder.storage.folder import RunFolder


def read_with_digest(folder: RunFolder, name: str) -> Json:
    """Returns `folder.read(name)`. The digest in data.json can be compared with a data set's."""
    content = folder.read(name)
    if name == "data" and folder.format == 1:
        content["digest"] = _digest_today(folder, content["digest"])
    return content


def _digest_today(folder: RunFolder, stored: str) -> str:
    """Returns today's digest of the data that had the `stored` one."""
    config = folder.read_as_stored("config")
    attack = config["attack"]
    is_shifted = (
        config["partition"]["kind"] == "feature" and config["data"]["type"] == "ImagesConfig"
    )
    if not is_shifted and attack["name"] != "label_flip":
        return stored
    experiment = Experiment.from_json(folder.read("config"))
    algorithm = experiment.algorithm
    if not isinstance(algorithm, FederatedAlgorithm):
        return stored
    try:
        plain = load_data(experiment.data)
    except UserError:  # a model can be loaded without its data
        return stored
    data = algorithm.prepare_data(plain, experiment.run.seed)
    assert isinstance(data, FederatedDataset)
    digest = plain.digest
    if is_shifted:
        clients = [data.clients_of(split).digest for split in ("train", "validation", "test")]
        digest = _sha256(digest, json.dumps(config["partition"]), *clients)
    if algorithm.attack is not None and attack["name"] in ("label_flip", "backdoor"):
        is_attacker = algorithm.attack.choose_byzantine(data.num_clients, experiment.run.seed)
        attackers = is_attacker.nonzero()[0].tolist()
        digest = _sha256(digest, f"{attack['name']} {attack['target']} {attackers}")
    return data.digest if digest == stored else stored


def _sha256(*texts: str) -> str:
    return hashlib.sha256("".join(texts).encode()).hexdigest()
