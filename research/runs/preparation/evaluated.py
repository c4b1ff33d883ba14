"""Identifies the examples on which a run evaluates. Scores of other examples are not comparable.

A resume refuses other data, but it can change how many of them are evaluated, and in which form.
"""

import hashlib
import json

from research.base.configuration import Json, to_json
from research.experiment import Experiment
from research.run_folder.storage.kept_steps import SPLIT
from research.runs.preparation.setup import RunSetup


def evaluated_digests(setup: RunSetup) -> dict[str, str]:
    """Returns the `digests` of `Evaluated`. They depend on no content of the run's own data."""
    count = len(setup.data.validation)
    if limit := setup.experiment.run.evaluate_batches:
        count = min(count, limit * setup.training.evaluation_layout.count)
    form = _form(setup.experiment)
    digests = {SPLIT: _digest(count, form)}
    for task in setup.tasks():
        digests |= dict.fromkeys(task.names, _digest(task.digest, form.get("context")))
    return digests


def evaluation_settings(experiment: Experiment) -> Json:
    """Returns the settings that choose the evaluated examples, for runs that have no digests."""
    run = experiment.run
    limit = run.evaluate_batches * experiment.data.batch
    return _form(experiment) | {"limit": limit, "task_examples": run.task_examples}


def _form(experiment: Experiment) -> Json:
    data = to_json(experiment.data)
    names = "context", "pack", "template_text", "evaluation_transform"
    return {name: data[name] for name in names if data.get(name)}


def _digest(*parts: object) -> str:
    return hashlib.sha256(json.dumps(parts, sort_keys=True).encode()).hexdigest()[:16]
