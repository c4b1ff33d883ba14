"""Prepares the data of a run with differential privacy, so that no unit changes another one.

Texts get their unit. What a schema leaves open is estimated with noise, once, and the account of
the run includes that release. config.json then states the results. For PATE, the estimates come
from the validation examples, which are public.
"""

import contextlib
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from research.base.configuration import type_name
from research.base.paths import map_paths
from research.data import Dataset, Natural, load_data
from research.data.class_weights import balanced_weights
from research.data.distillation import PATE
from research.data.files.download import local_data
from research.data.schema import Classes, Number
from research.data.schema.private import TOO_RARE, Noise
from research.data.schema.stated import (
    stated_schema,
    takes_schema,
    with_schema,
    with_split_by_record,
)
from research.data.tokenizers.tokenizer import ByteTokenizer
from research.errors import UserError
from research.experiment import Experiment
from research.hosts.group.log import inform
from research.privacy.keys import RunSecret, derive
from research.run_folder.storage.json_files import read_json
from research.runs.storage.guarantee import is_prepared_for_votes

SHARE_OF_EPSILON = 0.3
"""Share of ε that the estimates would cost alone. Composed with the steps of training, they raise
the noise of these by about 5 %."""
SHARE_OF_WEIGHTS = 0.1
"""Share of ε that the counts behind balanced class weights would cost alone."""

Release = Callable[[bytes, float], Noise]
"""Returns the noise of the release with a name and a share of ε."""


def with_private_schema(experiment: Experiment, secret: RunSecret) -> Experiment:
    """Returns `experiment` with a stated unit and schema, if it protects each unit of a user's
    data or each client, or if it is a teacher or a student of PATE."""
    algorithm: Any = experiment.algorithm
    data: Any = experiment.data
    needs = experiment.algorithm.privacy_needs()
    if isinstance(experiment.distillation, PATE):
        data = _for_student(data, experiment.distillation.teacher)
    elif needs == "votes":
        data = _estimated(data, _no_noise)
    elif needs == "clients":
        data = _for_clients(experiment, secret)
    elif needs != "none":
        has_clients = needs == "units of clients"
        if hasattr(data, "private_settings"):
            data = replace(data, **_settings_of_text(experiment, has_clients))
        elif has_clients:  # who cannot estimate together
            data = with_split_by_record(data)
        else:
            data = _estimated(data, partial(_noise, algorithm, secret, "units"))
    return replace(experiment, data=data)


def _settings_of_text(experiment: Experiment, has_clients: bool) -> dict[str, Any]:
    """Returns the unit of a text, and a tokenizer that is not learned from it."""
    settings: dict[str, Any] = _local(experiment.data).private_settings(has_clients)
    size = getattr(experiment.model, "vocabulary_size", None) or ByteTokenizer.size
    if experiment.run.initialize_from is not None or size < ByteTokenizer.size:
        settings.pop("tokenizer", None)  # the model needs it, and its origin is judged
    return settings


def _for_clients(experiment: Experiment, secret: RunSecret) -> Any:
    """Returns the data, in which no client changes the examples of another one.

    Clients that prepare their own examples stay as they are, like the sites of a federation.
    Clients that a partition draws do not exist yet, so they get only what costs nothing.
    """
    algorithm: Any = experiment.algorithm
    data: Any = experiment.data
    is_natural = isinstance(algorithm.partition, Natural)
    if hasattr(data, "private_settings"):
        settings = _settings_of_text(experiment, True)
        if is_natural:
            settings.pop("unit", None)
        return replace(data, **settings)
    if not is_natural:
        return with_split_by_record(data)
    noise = partial(_noise, algorithm.privacy, secret, "clients")
    if not takes_schema(data):
        return data
    if getattr(data, "scaling", "") == "client" or getattr(data, "folders_are_clients", False):
        return _with_private_weights(data, noise)
    if stated_schema(data).is_complete:  # a shuffle within each client would need ten records of it
        return _with_private_weights(with_split_by_record(data), noise)
    data = _with_estimates(data, noise)
    if any(isinstance(part, Number) and part.is_open for part in stated_schema(data).parts()):
        with contextlib.suppress(UserError):  # the run says why its ε then does not hold
            replace(data, scaling="client").specification_of_clients()
            data = replace(data, scaling="client")
            inform(
                "there are too few clients to estimate all scales privately, so each client uses "
                "its own (--data.scaling client): --data.schema states the same ones for all"
            )
    return _with_private_weights(data, noise)


def _for_student(data: Any, teacher: str) -> Any:
    """Returns `data` with the schema and the split of a teacher that was prepared for PATE."""
    config = read_json(Path(teacher, "config.json"))  # a teacher is checked when it votes
    if not takes_schema(data) or not is_prepared_for_votes(config):
        return data
    text = config["data"].get("schema_text")
    is_same_kind = config["data"]["type"] == type_name(type(data))
    if is_same_kind and text and stated_schema(data).split != "record":
        data = replace(data, schema_text=text)
    return _with_private_weights(data, _no_noise)


def _noise(privacy: Any, secret: RunSecret, sample: Any, name: bytes, share: float) -> Noise:
    """Returns the noise of a release that alone would cost a `share` of the budget."""
    from dp_accounting import get_sigma_gaussian

    seed = secret.labels if privacy.seed is None else privacy.seed.to_bytes(32, "little")
    multiplier = get_sigma_gaussian(share * privacy.epsilon, privacy.delta)
    return Noise(derive(seed, name), float(f"{multiplier:.4g}"), sample)


def _no_noise(name: bytes, share: float) -> Noise:
    return Noise(name, 0.0, "validation")


def _estimated(data: Any, noise: Release) -> Any:
    """Returns `data` with estimates of everything that its schema and its weights leave open."""
    if not hasattr(data, "private_schema"):
        return data
    return _with_private_weights(_with_estimates(data, noise), noise)


def _with_estimates(data: Any, noise: Release) -> Any:
    if stated_schema(data).split == "record":  # an earlier start of the run has made them
        return data
    return with_schema(data, _local(data).private_schema(noise(b"schema", SHARE_OF_EPSILON)))


def _with_private_weights(config: Any, release: Release) -> Any:
    """Returns `config` with balanced class weights from noisy counts, to which each unit or client
    adds 1 in all."""
    if getattr(config, "class_weights", "none") != "balanced":
        return config
    noise = release(b"class weights", SHARE_OF_WEIGHTS)
    data: Any = load_data(replace(config, class_weights="none"))
    known = data.clients if noise.sample == "clients" else data.units
    if known is None or not isinstance(data.schema.targets, Classes):
        return config
    labels = np.asarray((data.train, data.validation)[noise.split].targets)
    classes, shares = data.specification.classes, np.ones(len(labels))
    if noise.sample == "clients" or (noise.sample == "units" and known.name != "example"):
        owners = known.train if noise.sample == "clients" else known.hashes
        _, units, sizes = np.unique(owners, return_inverse=True, return_counts=True)
        shares /= sizes[units]
    is_class = (labels >= 0) & (labels < classes)
    counts = noise.added(np.bincount(labels[is_class], shares[is_class], classes))
    weights = balanced_weights(np.maximum(counts, max(noise.multiplier, 1.0)))
    columns = (getattr(config, name, "") for name in ("person", "client"))
    schema = noise.recorded(stated_schema(config), *columns)
    rounded = tuple(float(f"{weight:.2g}") for weight in weights)  # hides the low bits of the noise
    return replace(with_schema(config, schema), class_weights=rounded)


def check_no_rare_classes(data: Dataset) -> None:
    """Raises UserError if the estimated classes leave out some records."""
    for sentence in (*data.dropped, *data.notes):
        if TOO_RARE in sentence:
            raise UserError(sentence)


def report_choices(given: Any, experiment: Experiment) -> None:
    """Says what a private run has chosen for a text, if the `given` settings suggest more."""
    chosen: Any = experiment.data
    if not hasattr(given, "private_settings"):
        return
    if given.tokenizer != chosen.tokenizer:
        inform(
            f"--data.tokenizer {given.tokenizer} would publish pieces of the private text, so this "
            "run uses bytes: give the tokenizer of a pretrained model to have longer tokens"
        )
    is_small = given.unit is None and chosen.unit in ("paragraph", "line", "block")
    if is_small and getattr(experiment.algorithm, "privacy", None) is None:
        inform(
            f"ε covers one {chosen.unit}, because there are too few documents for a batch: give a "
            "document for each person, or choose with --data.unit"
        )


def _local(config: Any) -> Any:
    """Returns `config` with local copies of the files at addresses."""
    return map_paths(config, lambda path, may_be_other: local_data(path))
