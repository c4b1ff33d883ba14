"""Identifies the examples on which a run evaluates. Scores of other examples are not comparable.

A resume refuses other data, but it can change how many of them are evaluated, and in which form.
"""

import hashlib
import json

from research.algorithms.own_loss import has_count_of_kind
from research.base.configuration import Json, to_json
from research.experiment import Experiment
from research.losses.means import Count
from research.run_folder.storage.logs.kept_steps import SPLIT
from research.runs.preparation.setup import RunSetup


def evaluated_digests(setup: RunSetup) -> dict[str, str]:
    """Returns the `digests` of `Evaluated`. They depend on no content of the run's own data."""
    form = _form(setup.experiment)
    weighting = ["by targets"] if _counts_targets(setup) else []
    cleaning = ["without copies"] if setup.data.is_decontaminated else []
    digests = {SPLIT: _digest(_num_evaluated(setup), form, *weighting, *cleaning)}
    for task in setup.tasks():
        digests |= dict.fromkeys(task.names, _digest(task.digest, form.get("context")))
    return digests


def _counts_targets(setup: RunSetup) -> bool:
    return has_count_of_kind(setup.training.setup.loss, Count.COMPUTED)


def _num_evaluated(setup: RunSetup) -> int:
    count = len(setup.data.validation)
    limit = setup.experiment.run.evaluate_batches
    return min(count, limit * setup.training.evaluation_layout.count) if limit else count


def evaluation_settings(experiment: Experiment) -> Json:
    """Returns the settings that choose the evaluated examples, for runs that have no digests."""
    run = experiment.run
    limit = run.evaluate_batches * experiment.data.batch
    return _form(experiment) | {"limit": limit, "task_examples": run.task_examples}


def _form(experiment: Experiment) -> Json:
    data = to_json(experiment.data)
    names = "context", "pack", "template_text", "template_date", "evaluation_transform"
    return {name: data[name] for name in names if data.get(name)}


def _digest(*parts: object) -> str:
    return hashlib.sha256(json.dumps(parts, sort_keys=True).encode()).hexdigest()[:16]
