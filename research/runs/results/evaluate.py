"""Evaluates a trained model on the test split, or on the labeled records of a new file."""

import os
import re
import sys
from functools import partial
from pathlib import Path
from typing import Any

import jax
import numpy as np

from research.base.file_status import exists
from research.base.plain_text import printable
from research.base.risks import refuse_unless_accepted
from research.data import DataConfig, Source, evaluated_examples, read_rows
from research.data.new_records import Chunk, NewRecords
from research.data.schema import Classes, Values
from research.data.schema.encoding import decoded, in_units
from research.data.source import map_arrays
from research.errors import UserError, is_interactive
from research.experiment import Change
from research.hosts.group.log import errors_as_warnings, inform, log, spinner
from research.hosts.group.processes import is_first
from research.losses import Loss
from research.recipe.evaluation.scores import (
    describe_scores,
    scores_of,
)
from research.recipe.evaluation.totals import is_by_client, joined, means, text_metrics
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.json_files import read_json
from research.run_folder.storage.logs.kept_steps import Step
from research.run_folder.storage.logs.metrics import MEDIA, MediaFiles
from research.run_folder.storage.risk_records import accepting_in, report_risks, risks_of_model
from research.runs.loop.hooks import results_of
from research.runs.migrations.changed_examples import why_other_examples, with_stored_encoding
from research.runs.migrations.data_digest import read_with_digest
from research.runs.migrations.earlier_behavior import report_retired
from research.runs.origins.gathering import complete_origins
from research.runs.pages.run_page import write_run_page
from research.runs.plots.run_pictures import draw_evaluation
from research.runs.preparation.prepare import prepare
from research.runs.preparation.privacy_guarantee import (
    guarantee_in,
    guarantee_of,
    is_best_step,
    print_guarantee,
    report_guarantee,
)
from research.runs.preparation.privacy_releases import lost_releases
from research.runs.preparation.refused_changes import check_held_out
from research.runs.preparation.restore import LoadedRun
from research.runs.preparation.saved_experiment import (
    SCHEMA,
    check_data,
    stored_schema,
    with_data,
    with_lost_data,
    with_own_source,
)
from research.runs.preparation.setup import RunSetup
from research.runs.results.load import chosen_step, on_mesh
from research.runs.results.predictions import ShortDict, batch_rows, in_batches
from research.runs.results.trained_model import TrainedModel


@with_own_source
def evaluate(
    path: Path | str,
    change: Change = lambda e: e,
    data: DataConfig | None = None,
    file: Any = None,
    step: Step = None,
    **reading: Any,
) -> dict[str, Any]:
    """Evaluates a checkpoint of a run on the test split, and prints the metrics.

    Args:
        path: the run folder.
        change: other settings as in `resume`, such as `{"mesh.data": 2}`.
        data: data of the run, if its folder does not keep them.
        file: other labeled records to evaluate instead: a table, a data frame, a folder with one
            folder of images for each class, or a pair of arrays. It needs no training data.
        step: checkpoint to use: its step, or "best" (None: the newest).
        **reading: options for reading `file`, as in `Run.predict`.

    Returns:
        The metrics by name, such as `loss` and `accuracy`. For a private run, `guarantee` has ε, δ,
        the unit, and whether ε `holds` for this checkpoint.

    Example:
        >>> import research
        >>> experiment = research.Experiment(
        ...     model=research.LinearConfig(),
        ...     data=research.ImagesConfig(name="digits"),
        ...     run=research.RunConfig(steps=20),
        ... )
        >>> metrics = research.evaluate(research.train(experiment))
        >>> metrics["loss"] < 2.3  # the loss of guessing one of 10 digits
        True
    """
    check_data(data)
    folder, step = RunFolder.existing(path), chosen_step(path, step)
    if reading and file is None:
        raise UserError(
            f"--{min(reading)} says how to read a new file: add the file, or leave it out"
        )
    with spinner("restoring"):
        placed = on_mesh(path)
        loaded = LoadedRun(folder, lambda e: with_data(placed(e).replace(change), data), step, True)
    complete_origins(folder)
    if file is not None:
        model = TrainedModel.of(loaded, lambda: stored_schema(folder, loaded.step))
        return evaluate_file(model, file, reading, folder, guarantee_of(folder, loaded, step))
    with accepting_in(folder.path, loaded.experiment.run.accept) as met:
        run = _setup_with_same_data(loaded, folder)
    training, dataset, limit = run.training, run.data, run.experiment.run.evaluate_batches
    split = dataset.final_split
    schema: Any = dataset.schema
    with jax.set_mesh(run.mesh):
        with spinner("evaluating"):
            metrics: dict[str, Any] = training.evaluate(loaded.state, "test", limit)
            if dataset.tokenizer is not None and isinstance(training.setup.loss, Loss):
                batch = run.experiment.data.batch
                scored = training.scored(dataset.test)
                metrics |= text_metrics(metrics["loss"], dataset, batch, limit, scored)
            model = TrainedModel.of(loaded, lambda: schema)
            chosen = evaluated_examples(len(dataset.test), training.evaluation_layout.count, limit)
            scores = _scores(model, results_of_split(model, dataset.test, np.asarray(chosen)))
        if (function := run.experiment.on_evaluation) is not None:
            found = results_of(function, run, loaded.state, loaded.step, taken=metrics)
            metrics |= _with_media_stored(found, folder, loaded.step)
        log(f"step {loaded.step}, {split} split of {dataset.name}: {metrics_text(metrics)}")
        for line in describe_scores(scores):
            log(line)
        if training.account is not None:
            is_best = is_best_step(folder, loaded, step)
            report_guarantee(training.account, folder, run.experiment, loaded.step, is_best)
            training.account.lost = lost_releases(folder)
            metrics |= training.account.observe(loaded.state)
            log(training.account.summary(loaded.state))
        with spinner("evaluating"):
            final_metrics, lines = training.final_evaluation(loaded.state, metrics, limit)
        if training.account is not None:
            metrics["guarantee"] = guarantee_in(training.account, loaded)
        elif guarantee := guarantee_of(folder, loaded, step):  # of noisy labels
            print_guarantee(guarantee)
            metrics["guarantee"] = guarantee
    for line in lines:
        log(line)
    result = {
        "step": loaded.step,
        "split": split,
        "examples": len(dataset.test),
        **metrics,
        **{name: score for name, score in scores.items() if name not in metrics},
        **final_metrics,
        **report_risks(risks_of_model(folder.path, loaded.step, met)),
    }
    if is_first():
        folder.write_scores("evaluation", result)
        with errors_as_warnings("the figures were not stored in the run folder"):
            draw_evaluation(result, folder.path, log)
        with errors_as_warnings("the page of this run was not written"):
            if not exists(folder.path / SCHEMA):  # an earlier version began the run
                folder.write("schema", schema.to_json())
            write_run_page(folder)
    return _shown_short(result)


def _setup_with_same_data(loaded: LoadedRun, folder: RunFolder) -> RunSetup:
    """Returns the setup of a loaded run. Raises UserError if its data have changed."""
    report_retired(folder, loaded.step)
    with spinner("reading data"):
        experiment = with_lost_data(loaded.experiment, folder)
        run = prepare(experiment, loaded.mesh)
        if cause := why_other_examples(folder, loaded.saved, run):
            refuse_unless_accepted("changed-examples", cause, "evaluate a file of new records")
            return with_stored_encoding(
                folder, loaded.saved, experiment, lambda kept: prepare(kept, loaded.mesh)
            )
    try:
        run.data.check_unchanged(partial(read_with_digest, folder), str(folder.path))
    except UserError as error:
        if run.data.tokenizer is not None:
            raise
        raise UserError(f"{error}; `research evaluate RUN FILE` evaluates other records") from None
    check_held_out(loaded.saved.data, run.experiment.data, run.data, folder)
    return run


def _shown_short(result: dict[str, Any]) -> dict[str, Any]:
    """Returns the results for IPython. Programs get a plain dict, which YAML and JAX need."""
    return ShortDict(result) if is_interactive() else result


def _with_media_stored(results: dict[str, Any], folder: RunFolder, step: int) -> dict[str, float]:
    """Returns the numbers among `results`. Images and texts go into the run's folder."""
    for name, value in results.items():
        if not isinstance(value, float) and is_first():
            MediaFiles(folder.path, sys.maxsize).show(step, name, value)  # it keeps later steps
            log(f"{name} of step {step} is in {folder.path / MEDIA / name}")
    return {name: value for name, value in results.items() if isinstance(value, float)}


def evaluate_file(
    model: TrainedModel,
    file: Any,
    reading: dict[str, Any],
    folder: RunFolder | None = None,
    guarantee: dict[str, Any] | None = None,
) -> dict[str, Any]:
    """Evaluates new records. The results of a file are stored in the `folder` of a run. They
    include the `guarantee` of a private model."""
    records = model.records(with_targets=True, **reading)
    with spinner("evaluating"):
        metrics = evaluate_records(model, records, file)
    is_file = isinstance(file, str | os.PathLike)
    name = _name_among_scores(Path(file).absolute(), folder) if is_file else "new records"
    for note in records.notes:
        inform(printable(note))
    shown: dict[str, Any] = {key: metrics[key] for key in ("loss", "accuracy") if key in metrics}
    examples = f"{metrics['examples']:,} examples of {printable(name)}"
    for line in [
        f"step {model.step}, {examples}: {metrics_text(shown)}",
        *describe_scores(metrics),
    ]:
        log(line)
    print_guarantee(guarantee)
    result = {"step": model.step, "split": name, **metrics}
    if guarantee is not None:
        result |= {"epsilon": guarantee["epsilon"], "delta": guarantee["delta"]}
        result |= {} if guarantee["holds"] else {"epsilon_holds": 0.0}
        result["guarantee"] = guarantee
    if folder is not None:
        result |= report_risks(risks_of_model(folder.path, model.step))
    if is_file and folder is not None and is_first():
        folder.write_scores(_scores_of(name), result | {"path": str(Path(file).absolute())})
        with errors_as_warnings("the page of this run was not written"):
            write_run_page(folder)
    return _shown_short(result)


def _scores_of(name: str) -> str:
    """Returns the name of the JSON file with the scores of a file."""
    return "evaluation-" + re.sub(r"[^\w.-]", "_", name)[:50]


def _name_among_scores(file: Path, folder: RunFolder | None) -> str:
    """Returns the name of a `file`, or `2-new.csv` if the run has scored another `new.csv`."""
    name = file.name
    number = 1
    while folder is not None:
        stored = read_json(folder.path / f"{_scores_of(name)}.json")
        if stored.get("path", str(file)) == str(file):
            break
        number += 1
        name = f"{number}-{file.name}"
    return name


def metrics_text(metrics: dict[str, Any]) -> str:
    """Returns the metrics in one line, without those of clients."""
    return "  ".join(
        f"{name} {value:.4f}" for name, value in metrics.items() if not is_by_client(name)
    )


CHUNK = 256
"""Number of examples of a split that are read together."""


Results = tuple[np.ndarray, np.ndarray]
"""Probabilities or values in their own units, and the targets."""


def results_of_split(model: TrainedModel, source: Source, indexes: np.ndarray) -> Results | None:
    """Returns what the scores of a split are computed from. Text and unnamed outputs have none,
    and neither has a module that only an objective can call."""
    if model.schema.targets is None or not isinstance(model.loss, Loss):
        return None
    parts = []
    for start in range(0, len(indexes), CHUNK):
        rows = read_rows(source, indexes[start : start + CHUNK])
        if (part := _results(model, Chunk(rows["inputs"], rows["targets"]))) is None:
            return None
        parts.append(part)
    return _joined(model, parts)


def evaluate_records(model: TrainedModel, records: NewRecords, source: Any) -> dict[str, Any]:
    """Returns the number of labeled records in `source`, their loss, and their scores."""
    if model.schema.targets is None:
        raise UserError(
            "a new file can be evaluated if each example has a class, labels or values, and this "
            "model has other targets: leave the file out"
        )
    examples, totals, parts = 0, [], []
    for chunk in records.chunks(source):
        if chunk.targets is None or not len(chunk.targets):
            continue
        examples += len(chunk.targets)
        arrays = {"inputs": chunk.inputs, "targets": chunk.targets}
        for rows, used in batch_rows(chunk.inputs):
            # Without padding, which a loss of the whole batch could not leave out.
            batch = map_arrays(lambda array, rows=rows[:used]: array[rows], arrays)
            totals.append(model.totals(batch))
        parts.append(_results(model, chunk) if isinstance(model.loss, Loss) else None)
    if not examples:
        raise UserError("there is no complete record with a target: give at least one")
    scores = {} if parts[0] is None else _scores(model, _joined(model, parts))
    metrics = means(joined(totals), perplexity=False)
    return {"examples": examples, **scores, **metrics}


def _results(model: TrainedModel, chunk: Chunk) -> tuple[np.ndarray, Any] | None:
    """Returns the probabilities or values, and the targets. None if the outputs are others."""
    outputs = in_batches(model.outputs, chunk.inputs)
    [(name, results)] = decoded(outputs, model.schema.targets, model.has_logits).items()
    return None if name == "outputs" else (results, chunk.targets)


def _joined(model: TrainedModel, parts: list[Any]) -> Results | None:
    kind = model.schema.targets
    results, targets = map(np.concatenate, zip(*parts, strict=True))
    if isinstance(kind, Classes):
        counts = (targets >= 0) & (targets < results.shape[1])
        counts &= targets != getattr(model.loss, "ignore", None)
        results, targets = results[counts], targets[counts]
    if not len(targets) or not np.isfinite(results).all():  # the loss shows such a model
        return None
    if not isinstance(kind, Classes):
        targets = targets.reshape(len(targets), -1)
    return results, in_units(targets, kind) if isinstance(kind, Values) else targets


def _scores(model: TrainedModel, results: Results | None) -> dict[str, Any]:
    kind = model.schema.targets
    return {} if results is None or kind is None else scores_of(kind, *results)
