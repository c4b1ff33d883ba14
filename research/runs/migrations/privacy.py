"""Keeps the privacy guarantee of a run of version 0.1 when it continues.

Its noise followed from a seed in config.json, and now follows from new secret keys. So the steps
that it logged after its checkpoint count as releases of their own. Two things must not be drawn
again: the groups of DP-FTRL, since an example could return too early, and the noisy labels of PATE.
"""

import io
from pathlib import Path
from typing import Any, cast

import jax
import numpy as np

from research.base.configuration import Json
from research.base.file_status import exists
from research.data import CyclicBatches, load_data
from research.data.distillation import PATE
from research.data.sampling.poisson import GROUPS
from research.data.sampling.random_streams import RandomStreams
from research.errors import UserError
from research.privacy import Budget, Event
from research.privacy.votes import count_votes
from research.recipe.evaluation.ensembles import MembersEvaluator
from research.recipe.evaluation.one_model import evaluator_of
from research.run_folder.storage.folder import RunFolder
from research.runs.preparation.distillation import load_teacher, predict_all
from research.runs.preparation.setup import RunSetup

DRAWS = "draws.npz"
"""File of an upgraded run with its `groups`, or with its `labels` and their `noise`."""

NO_HISTORY = bytes(64).hex()
"""Name of the branch of releases that a checkpoint of format 1 belongs to."""


def releases_of(folder: RunFolder) -> Json:
    """Returns releases.json for a run of format 1. It is empty unless the run is private."""
    if (event := _event(folder)) is None:
        return {}
    branch = {"parent": "", "first": 0, "last": 0, "event": list(event)}
    return {"current": NO_HISTORY, "lost": [], "branches": {NO_HISTORY: branch}}


def _event(folder: RunFolder) -> Event | None:
    """Returns what each of the last steps of a run of format 1 has released."""
    config, data = folder.read_as_stored("config"), folder.read_as_stored("data")
    privacy = config["privacy"]
    if privacy["unit"] == "none":
        return None
    units, expected = data["examples"]["train"], config["data"]["batch"]
    if privacy["unit"] == "client":
        units, expected = data["clients"], config["federated"]["cohort"]
    budget = Budget(privacy["epsilon"], privacy["delta"], privacy["unit"])
    is_cyclic = privacy["mechanism"] == "dp_ftrl"
    return budget.plan(units, expected, 0, privacy["noise_multiplier"], is_cyclic).event


def draws_of(folder: RunFolder, run_setup: RunSetup) -> bytes:
    """Returns the content of DRAWS for a run of format 1. It is empty if the run needs none."""
    config = folder.read_as_stored("config")
    event = _event(folder)
    vote_noise = config["ensemble"]["vote_noise"]
    file = io.BytesIO()
    if event is not None and event.groups:
        random = RandomStreams(config["privacy"]["seed"] or 0).at(GROUPS, 0)
        np.savez(file, groups=random.integers(event.groups, size=len(run_setup.data.train)))
    elif vote_noise and isinstance(run_setup.experiment.distillation, PATE):
        seed = config["ensemble"]["vote_seed"] or 0
        labels = _noisy_labels(run_setup.experiment, vote_noise, seed)
        np.savez(file, labels=labels, noise=vote_noise)
    return file.getvalue()


def _noisy_labels(experiment: Any, deviation: float, seed: int) -> np.ndarray:
    """Returns the labels that the teachers gave in version 0.1, int32 [examples]."""
    data = load_data(experiment.data)
    teacher: Any = load_teacher(Path(experiment.distillation.teacher), data)
    predict = cast(MembersEvaluator, evaluator_of(teacher.engine)).predict
    votes = predict_all(
        teacher,
        data.validation,
        lambda state, batch: count_votes(predict(state, batch).log_probabilities),
    )

    def noise(example: Any) -> jax.Array:
        key = jax.random.fold_in(jax.random.key(seed), example)
        return jax.random.normal(key, votes.shape[1:])

    noises = np.asarray(jax.jit(jax.vmap(noise))(np.arange(len(votes))))
    return np.argmax(votes.astype(np.float32) + deviation * noises, axis=-1).astype(np.int32)


def use_draws(folder: RunFolder, run_setup: RunSetup) -> None:
    """Gives an upgraded run the groups or the labels that it had. Raises UserError for other noise
    of labels, which would be a second release."""
    if not exists(folder.path / DRAWS):
        return
    batches, distillation = run_setup.training.batches, run_setup.experiment.distillation
    with np.load(folder.path / DRAWS) as draws:
        if "groups" in draws and isinstance(batches, CyclicBatches):
            batches._group = draws["groups"]
        if "labels" in draws and isinstance(distillation, PATE):
            if distillation.noise != draws["noise"]:
                raise UserError(
                    f"this run keeps the labels that it got with noise {draws['noise']:g}: leave "
                    "out --distillation.noise, or start a new run"
                )
            vars(run_setup.data.train)["_labels"] = {"targets": draws["labels"]}
