"""Scores the predictions of a trained model for a split, or for new labeled records."""

from collections.abc import Iterable
from typing import Any

import jax
import numpy as np

from research.data import Source, read_rows
from research.data.schema import Classes, Labels, Values
from research.data.schema.new_records import Chunk, NewRecords
from research.data.schema.outputs import decoded, in_units
from research.errors import UserError
from research.evaluation.scores import classification_scores, label_scores, regression_scores
from research.evaluation.totals import joined, means
from research.runs.load import TrainedModel
from research.runs.predict import in_batches

CHUNK = 256
"""Number of examples of a split that are read together."""


def scores_of_split(model: TrainedModel, source: Source, indexes: np.ndarray) -> dict[str, Any]:
    """Returns the scores for the examples at `indexes`. Text and unnamed outputs have none."""
    if model.schema.targets is None:
        return {}
    parts = (read_rows(source, indexes[i : i + CHUNK]) for i in range(0, len(indexes), CHUNK))
    outputs, targets = _outputs(model, (Chunk(part["inputs"], part["targets"]) for part in parts))
    if (ignored := getattr(model.loss, "ignore", None)) is not None:
        outputs, targets = outputs[targets != ignored], targets[targets != ignored]
    return _scores(model, outputs, targets)


def evaluate_records(model: TrainedModel, records: NewRecords, source: Any) -> dict[str, Any]:
    """Returns the number of labeled records in `source`, their loss, and their scores."""
    if model.schema.targets is None:
        raise UserError(
            "a new file can be evaluated if each example has a class, labels or values, and this "
            "model has other targets: leave the file out"
        )
    outputs, targets = _outputs(model, records.chunks(source))
    totals = jax.jit(model.loss.totals)(outputs, {"targets": targets})
    metrics = means(joined([totals]), perplexity=False)
    return {"examples": len(targets), **metrics, **_scores(model, outputs, targets)}


def _outputs(model: TrainedModel, chunks: Iterable[Chunk]) -> tuple[Any, np.ndarray]:
    parts = [
        (in_batches(model, chunk.inputs), chunk.targets)
        for chunk in chunks
        if chunk.targets is not None and len(chunk.targets)
    ]
    if not parts:
        raise UserError("there is no complete record with a target: give at least one")
    return jax.tree.map(lambda *arrays: np.concatenate(arrays), *parts)


def _scores(model: TrainedModel, outputs: Any, targets: np.ndarray) -> dict[str, Any]:
    kind = model.schema.targets
    [(name, results)] = decoded(outputs, kind, model.has_logits).items()
    if name == "outputs" or not np.isfinite(results).all():  # the loss shows such a model
        return {}
    if isinstance(kind, Classes):
        return classification_scores(results, targets, kind.names or ())
    columns = targets.reshape(len(targets), -1)
    if isinstance(kind, Labels):
        return label_scores(results, columns, kind.names)
    assert isinstance(kind, Values)
    return regression_scores(results, in_units(columns, kind), [c.name for c in kind.columns])
