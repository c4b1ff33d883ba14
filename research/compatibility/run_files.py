"""Translates the JSON files of a run of format 1, in memory. `base/formats.py` does the rest."""

import hashlib
import json
from dataclasses import fields, replace
from typing import Any

from research.base.configuration import Json, from_json, to_json
from research.compatibility.algorithms import parts_of
from research.compatibility.experiments import unused_privacy
from research.compatibility.sections import Sections
from research.data import FederatedDataset, load_data
from research.errors import UserError
from research.experiment import Experiment
from research.hosts.group.log import warn_once
from research.run_folder.storage.folder import RunFolder

SECRET_OPTIONS = ("--privacy.seed", "--ensemble.vote-seed")

SECTIONS = [field.name for field in fields(Sections)]


def sections_of(config: Json) -> Sections:
    """Returns the sections in the content of a config.json. Raises UserError if it is damaged."""
    content = {name: config[name] for name in SECTIONS if name in config}
    return from_json(Sections, content | {"type": "Sections"}, "experiment")


def translate_config(config: Json) -> Json:
    """Returns a config.json in today's form, without the secret seeds that it had."""
    sections = sections_of(config)
    if unused := unused_privacy(sections.privacy):
        warn_once(f"a run of version 0.1 is not private: {unused[0]} had no effect on it")
    federated = sections.federated
    if (federated.rule, federated.straggling) == ("fedsgd", "drop") and federated.stragglers:
        warn_once("fedsgd no longer drops stragglers: resume with --algorithm.failure-rate")
        federated = replace(federated, stragglers=0.0)
    sections = replace(sections, federated=federated, privacy=replace(sections.privacy, seed=None))
    others = {name: value for name, value in config.items() if name not in SECTIONS}
    if isinstance(data := others.get("data"), dict):
        others["data"] = {"tokenizer" if key == "vocabulary" else key: data[key] for key in data}
    parts = parts_of(sections)
    if sections.exchange.rule == "adasum":  # its optimizer has seen combined gradients
        parts["algorithm"] = replace(parts["algorithm"], combines="gradients")
    return others | to_json(parts)


def translate(folder: RunFolder, name: str, content: Json) -> Json:
    """Returns the `content` of `<name>.json` in today's form."""
    if name == "config":
        return translate_config(content)
    if name == "data":
        content["digest"] = _digest_today(folder, content["digest"])
    if name == "environment":
        for start in (content, *content.get("earlier", ())):
            start["command"] = _without_secrets(start.get("command", []))
    return content


def _without_secrets(command: list[str]) -> list[str]:
    """Returns a command for the page of a run, which can be published."""
    words = [word.replace("_", "-") for word in command]
    return [
        "SECRET"
        if before in SECRET_OPTIONS or ("=" in word and word.startswith(SECRET_OPTIONS))
        else original
        for before, word, original in zip(["", *words], words, command, strict=False)
    ]


def _digest_today(folder: RunFolder, stored: str) -> str:
    """Returns today's digest of the data that had the `stored` one.

    Those of shifted images and of flipped labels have changed, because they cover settings.
    """
    config = folder.read_as_stored("config")
    sections = sections_of(config)
    attack = sections.attack
    is_shifted = (sections.partition.kind, config["data"]["type"]) == ("feature", "ImagesConfig")
    if sections.federated.rule == "none" or not (is_shifted or attack.name == "label_flip"):
        return stored
    experiment: Any = Experiment.from_json(config)
    try:
        plain = load_data(experiment.data)
    except UserError:  # a model can be loaded without its data
        return stored
    data: FederatedDataset = experiment.algorithm.prepare_data(plain, experiment.run.seed)
    clients = (data.clients_of(split).digest for split in ("train", "validation", "test"))
    digest = plain.digest
    if is_shifted:
        digest = _sha256(digest, json.dumps(config["partition"]), *clients)
    if attack.name in ("label_flip", "backdoor"):
        members = experiment.algorithm.attack.choose_byzantine(
            data.num_clients, experiment.run.seed
        )
        digest = _sha256(digest, f"{attack.name} {attack.target} {members.nonzero()[0].tolist()}")
    return data.digest if digest == stored else stored


def _sha256(*texts: str) -> str:
    return hashlib.sha256("".join(texts).encode()).hexdigest()
