"""Labels by a teacher, which is an earlier run: its predictions, or a vote of its members.

Predictions as labels: Hinton, Vinyals and Dean 2015, *Distilling the Knowledge in a Neural
Network*, arXiv:1503.02531. Noisy votes of an ensemble: PATE (Papernot et al. 2018,
arXiv:1802.08908).
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, cast

import jax
import numpy as np

from research.base.configuration import to_json
from research.data import Dataset, DistillationData, Source, evaluation_batches
from research.data.distillation import PATE, Distillation
from research.data.privacy_units import SHARED_EXAMPLES
from research.data.source import Example
from research.data.splits import NONE_HELD_OUT
from research.errors import UserError
from research.hosts.group.log import log
from research.parallel.spmd.compilation import compiler_options
from research.parallel.spmd.layout import BatchLayout
from research.privacy import pld_epsilon
from research.privacy.accounting import NEIGHBORS
from research.privacy.votes import count_votes, events_of_labels, noisy_labels
from research.recipe.evaluation.ensembles import MembersEvaluator
from research.recipe.evaluation.one_model import evaluator_of
from research.run_folder.storage.folder import RunFolder
from research.runs.preparation.privacy_guarantee import report_votes
from research.runs.preparation.restore import LoadedRun
from research.runs.storage.guarantee import unit_of_votes

BATCH = 512
"""Batch size of the teacher."""


def label_data(dataset: Dataset, distillation: Distillation | None, key: bytes) -> Dataset:
    """Returns `dataset` with the teacher's labels, or unchanged without a distillation.

    The noise of votes depends on the secret `key`.

    Raises UserError for text: the labels of a token would be one probability for each token of the
    vocabulary.
    """
    if distillation is None:
        return dataset
    if dataset.unit == "tokens":
        raise UserError(
            "--distillation does not work for text, because a label would have the size of the "
            "vocabulary: leave it out"
        )
    run = Path(distillation.teacher)
    if not isinstance(distillation, PATE):
        labels = partial(soft_labels, run, dataset)
        return replace(dataset, train=DistillationData(dataset.train, labels))
    if any(note.startswith(NONE_HELD_OUT) for note in dataset.notes):
        dataset = replace(dataset, couplings=(*dataset.couplings, SHARED_EXAMPLES))
    votes = partial(voted_labels, run, dataset, distillation, key)
    return replace(
        dataset,
        train=DistillationData(dataset.validation, votes),
        validation=dataset.test,
        test_is_validation=True,
        units=None,
    )


def soft_labels(run: Path, dataset: Dataset) -> Example:
    """Returns `soft` float32 [examples, classes]: the teacher's probabilities for the training
    examples. Raises UserError if the teacher was trained on other shapes."""
    teacher = load_teacher(run, dataset)
    model = evaluator_of(teacher.engine).model
    soft = predict_all(
        teacher, dataset.train, lambda state, batch: jax.nn.softmax(model(state)(batch["inputs"]))
    )
    return {"soft": soft}


def voted_labels(run: Path, dataset: Dataset, distillation: PATE, key: bytes) -> Example:
    """Returns `targets` int32 [examples]: a noisy majority vote for each validation example.

    The members of `run` vote. Prints the privacy loss of their training examples. Raises UserError
    if the members had examples in common, or were trained on other shapes.
    """
    teacher = load_teacher(run, dataset)
    members = teacher.experiment.algorithm.disjoint_members()
    if not members:
        raise UserError(
            f"the members of {run} had training examples in common, so one example could change "
            "many votes: train the teacher with --algorithm deep-ensemble and "
            "--algorithm.member-data disjoint"
        )
    public, noise = dataset.validation, distillation.noise
    predict = cast(MembersEvaluator, evaluator_of(teacher.engine)).predict

    votes = predict_all(
        teacher, public, lambda state, batch: count_votes(predict(state, batch).log_probabilities)
    )
    targets = noisy_labels(votes, noise, key)
    unit, delta = unit_of_votes(to_json(teacher.experiment.data), teacher.data["examples"]["train"])
    epsilon = pld_epsilon(events_of_labels(noise, len(public)), delta)
    log(
        f"{len(public):,} labels by noisy votes of {members} members (standard deviation "
        f"{noise:g}): ε = {epsilon:.3f} at δ = {delta:.2g} for one of their training {unit}s "
        f"({NEIGHBORS}, PLD accountant)"
    )
    report_votes(dataset, teacher.data, teacher.experiment)
    return {"targets": targets}


def load_teacher(run: Path, dataset: Dataset) -> LoadedRun:
    """Returns the model or ensemble that was trained in `run`.

    Raises UserError if `dataset` has other shapes than the data of the teacher.
    """
    teacher = LoadedRun(RunFolder.existing(run), only_weights=True)
    if teacher.specification != dataset.specification:
        raise UserError(
            f"--distillation.teacher {run} was trained on {teacher.data['name']} with "
            f"{teacher.specification}, but {dataset.name} has {dataset.specification}: use a "
            "teacher that was trained on data of the same shapes"
        )
    return teacher


def predict_all(
    teacher: LoadedRun,
    source: Source,
    function: Callable[[Any, dict[str, jax.Array]], jax.Array],
) -> np.ndarray:
    """Returns `function(state, batch)` for all examples of `source`, [examples, ...]."""
    predictions: list[np.ndarray] = []
    replicated = jax.sharding.NamedSharding(teacher.mesh, jax.sharding.PartitionSpec())
    layout = BatchLayout.of(replicated, BATCH)
    with jax.set_mesh(teacher.mesh):
        options = compiler_options(deterministic=True)  # a resumed run repeats the noise of votes
        predict = teacher.engine.single.jit(
            function, out_shardings=replicated, compiler_options=options
        )
        for batch in evaluation_batches(source, BATCH, layout.local_rows):
            predictions.append(jax.device_get(predict(teacher.state, layout.place(batch))))
    return np.concatenate(predictions)[: len(source)]
