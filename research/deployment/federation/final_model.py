"""The trained model, `model.safetensors`: the server delivers it, and a site stores and loads it.

The server hands out the model with the receipt: at the end, and at every later start.

    from research.deployment.federation.final_model import load_model

    model = load_model("hospitals/sites/a")
    predictions = model.predict("new_patients.csv")
"""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import jax
import numpy as np

from research.algorithms.programs import Programs
from research.algorithms.synchronous.synchronous import SynchronousEngine
from research.base.file_status import exists
from research.base.private_folders import write_private
from research.data import Dataset
from research.data.schema import Classes, Schema
from research.deployment.federation.at_server.sites import RETURN_SECONDS, Sites
from research.deployment.federation.at_site.policy import Policy
from research.deployment.federation.deployable import MODEL, PERSONAL, federated
from research.deployment.federation.folders import FederationFolder
from research.deployment.federation.messages import SiteMessage, encode, read_file, to_tree
from research.deployment.federation.receipt import (
    RECEIPT,
    changed_files,
    check_file_of_model,
    guarantee_of_member,
    read_receipt,
    seal,
)
from research.deployment.federation.server_setup import setup_of_server
from research.deployment.federation.submissions import read_declined
from research.errors import UserError
from research.hosts.group.log import log, warn_of_failure
from research.recipe.evaluation.scores import describe_scores, score_sums, scores_of
from research.run_folder.storage.folder import write_atomically
from research.run_folder.storage.json_files import read_json
from research.runs.preparation.saved_experiment import SCHEMA, own_source
from research.runs.results.evaluate import metrics_text, results_of_split
from research.runs.results.trained_model import TrainedModel


def write_model(path: Path, arrays: Mapping[str, np.ndarray]) -> None:
    """Writes the parameters, the buffers and the step of a model."""
    write_private(path, encode(SiteMessage("model", {}, arrays)))


def load_model(path: Path | str, personal: bool = False) -> TrainedModel:
    """Returns the trained model in the folder of a site: the server's, or its `personal` one.

    Raises UserError if there is none, or if it differs from the model in the receipt.
    """
    folder = FederationFolder.read(Path(path), is_server=False, connects=False)
    Policy.read(folder.path).check_code(folder)
    with own_source(folder.run):
        experiment = folder.experiment()
    personal |= federated(experiment).local_statistics and not folder.evaluates
    file = folder.path / (PERSONAL if personal else MODEL)
    if not exists(file):
        condition = ", if the algorithm has personal models" if personal else ""
        raise UserError(f"there is no {file}: it is written at the end of the run{condition}")
    for name in changed_files(folder.path):
        if name == file.name:
            raise UserError(f"{file} is damaged, or is not what this site has trained: restore it")
        if name == SCHEMA and exists(folder.path / SCHEMA):
            raise UserError(
                f"{folder.path / SCHEMA} is not what this site has trained with: restore it"
            )
    with own_source(folder.run):
        setup = setup_of_server(experiment, folder.sites)
    engine: Any = setup.training.engine
    if personal:  # a single model, also if the server has several
        engine = SynchronousEngine(engine.single)
    with jax.set_mesh(setup.mesh):
        state = Programs(engine).init()
        like = state.parameters, state.buffers, state.step
        try:
            parameters, buffers, step = to_tree(read_file(file).arrays, like)
        except ValueError as error:
            raise UserError(
                f"{file} is damaged ({error}): delete it, and run `research federate join` while "
                "the server runs again"
            ) from None
    if not personal and exists(folder.path / RECEIPT):
        check_file_of_model(file, read_receipt(folder))
    state = state._replace(parameters=parameters, buffers=buffers)
    return TrainedModel(engine, setup.mesh, state, int(step), lambda: _schema_in(folder.path))


def guarantee_of_site(path: Path, step: int, personal: bool = False) -> dict[str, Any] | None:
    """Returns ε, δ, the unit and the verdict for the model of a site, or None without privacy."""
    folder = FederationFolder.read(path, is_server=False, connects=False)
    return guarantee_of_member(folder, folder.experiment(), step, personal)


def write_schema(folder: FederationFolder, data: Dataset) -> None:
    """Keeps the schema of a site's `data`, with which its models predict. It stays at the site."""
    assert data.schema is not None
    folder.run.write("schema", data.schema.to_json())
    seal(folder.path, SCHEMA)


def score_site(
    folder: FederationFolder,
    data: Dataset,
    model: TrainedModel | None = None,
    personal: TrainedModel | None = None,
    metrics: Mapping[str, float] = {},
) -> dict[str, np.ndarray]:
    """Scores a `model` (None: the stored one) on the site's test split, or else on its validation
    split, as pooled runs do.

    Prints the results beside the known `metrics`, and stores them in the site's folder. Returns the
    `score_sums`, which a server can add up.
    """
    model, indexes = model or load_model(folder.path), np.arange(len(data.test))
    kind: Any = model.schema.targets
    results = results_of_split(model, data.test, indexes)
    scores = {} if results is None else scores_of(kind, *results)
    if results is not None and isinstance(kind, Classes):
        metrics = {"accuracy": float(np.mean(results[0].argmax(axis=1) == results[1])), **metrics}
    title = f"{data.final_split} split of {folder.owner}, {len(indexes)} examples"
    lines = [f"{title}: {metrics_text({**metrics})}"]
    lines += describe_scores(scores)
    if personal is not None and (own := results_of_split(personal, data.test, indexes)):
        scores["personal"] = scores_of(kind, *own)
        lines += ["with its personal model:", *describe_scores(scores["personal"])]
    log("\n".join(lines))
    header = {"step": model.step, "split": data.final_split, "examples": len(indexes)}
    folder.run.write("evaluation", {**header, **scores, **metrics})
    return {} if results is None else score_sums(kind, *results)


def has_scores(folder: FederationFolder) -> bool:
    """Returns whether `score_site` has stored its results in the folder of a site."""
    return "examples" in read_json(folder.path / "evaluation.json", fix="delete it")


def _schema_in(path: Path) -> Schema:
    if not exists(path / SCHEMA):
        raise UserError(
            f"{path} has no {SCHEMA}, because an earlier version took part with it: `research "
            f"federate join {path} --data FILE` rebuilds it from the site's training data"
        )
    return Schema.read(path / SCHEMA)


DELIVERED = "delivered.json"
STALLED_SECONDS = 120.0
"""Shortest time after which a transfer without progress has ended. A site needs a while to notice
that its link has failed, and to connect again."""


def read_delivered(folder: FederationFolder) -> list[str]:
    """Returns the names of the sites that have confirmed the arrival of the model."""
    return read_json(folder.path / DELIVERED, list, "delete it, and the model is sent again")


def deliver(folder: FederationFolder, sites: Sites, seconds: float, stalled_seconds: float) -> None:
    """Offers the model to all sites, and waits for some `seconds` for those that lack it.

    A transfer takes as long as it needs, unless it makes no progress for `stalled_seconds`.
    """
    delivered, sites.is_over = read_delivered(folder), True

    def confirm(site: int, answer: SiteMessage) -> None:
        delivered.append(sites.names[site])
        write_atomically(folder.path / DELIVERED, json.dumps(sorted(set(delivered))) + "\n")

    receipt = (folder.path / RECEIPT).read_text().removesuffix("\n")
    message = SiteMessage("receipt", {"receipt": receipt}, read_file(folder.path / MODEL).arrays)
    patience = {
        site: RETURN_SECONDS if name in delivered else max(seconds, RETURN_SECONDS)
        for site, name in enumerate(sites.names)
    }
    sites.hand_out(message, confirm, patience, max(stalled_seconds, STALLED_SECONDS))
    sites.close()
    delivered += read_declined(folder.path)
    if missing := [name for name in folder.reread().active if name not in delivered]:
        warn_of_failure(
            f"the model has not reached {', '.join(missing)}: `research federate server "
            f"{folder.path}` hands it out at any later time"
        )
