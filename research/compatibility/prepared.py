"""`Prepared` of version 0.1, which is `prepare(experiment)` and its `training` today."""

import copy
from collections import namedtuple
from operator import attrgetter
from typing import Any

import numpy as np

from research.algorithms.auditing import AuditableTraining
from research.compatibility.adapters import Federation, Totals
from research.compatibility.learners import as_learner
from research.parallel.compiling.collectives import collectives, summary
from research.runs.preparation.prepare import prepare

Answered = namedtuple("Answered", "log_p labels")


class Prepared:
    """An experiment with its mesh, data and compiled functions."""

    experiment = property(attrgetter("_setup.experiment"))
    mesh = property(attrgetter("_setup.mesh"))
    dataset = property(attrgetter("_setup.data"))
    seats = property(attrgetter("_setup.training.functions.models_per_device"))
    rows = property(attrgetter("_setup.training.batch_layout"))
    evaluated = property(attrgetter("_setup.training.evaluation_layout"))
    account = property(attrgetter("_setup.training.account"))
    units_per_step = property(attrgetter("_setup.training.units_per_step"))
    compiling_seconds = property(attrgetter("_setup.training.compiling_seconds"))
    compile = property(attrgetter("_setup.training.compile"))
    feed = property(attrgetter("_setup.training.feed"))
    observe = property(attrgetter("_setup.training.extra_metrics"))
    batches = property(
        attrgetter("_setup.training.batches"),
        lambda self, batches: setattr(self._setup.training, "batches", batches),
    )

    def __init__(self, experiment: Any, mesh: Any = None):
        self._setup = prepare(experiment, mesh)
        has_clients = self.dataset.num_clients > 0
        self.federation = Federation.of(self.dataset, experiment.partition) if has_clients else None

    @property
    def learner(self) -> Any:
        """The compiled functions. The clients' own models are evaluated into the old `Totals`."""
        functions = as_learner(self._setup.training.functions)
        if not hasattr(functions, "evaluate_personal"):
            return functions

        def evaluate_personal(state: Any, rows: Any) -> Totals:
            # The old form of HeldOut counts examples within a row, and not within a device.
            order, (count, share) = rows["held_order"], rows["held_inputs"].shape[:2]
            starts = np.arange(count) % self.batches.rows_per_device * share
            order = order + (order > 0) * starts[:, None, None]
            totals = functions.evaluate_personal(state, rows | {"held_order": order})
            return Totals(totals.loss, totals.metrics["accuracy"], totals.targets)

        learner = copy.copy(functions)
        learner.evaluate_personal = evaluate_personal
        return learner

    def answers(self, state: Any, split: Any) -> Any:
        """Yields the predictions of an ensemble's active members, batch by batch."""
        training: Any = self._setup.training
        for batch in training._predictions(state, split, self.experiment.run.evaluate_batches):
            yield Answered(batch.log_p, batch.labels)

    def audit(self, state: Any) -> Any:
        """Returns the `Audit` of a state, or None without canaries."""
        training: Any = self._setup.training
        return training.audit(state) if isinstance(training, AuditableTraining) else None

    def clients(self, split: str) -> Any:
        """Returns the clients of a split, or None."""
        return getattr(self.federation, split, None)

    def collectives(self) -> str:
        """Returns the collectives of the compiled step in words."""
        return summary(collectives(self._setup.training.program_text(), self.mesh.shape))

    def evaluate(self, state: Any, split: Any, clients: Any = None) -> dict[str, float]:
        """Returns the metrics over the examples `split`, and their spread over its `clients`."""
        training, limit = self._setup.training, self.experiment.run.evaluate_batches
        for name in ("validation", "test", "train"):
            if clients is not None and split is getattr(self.dataset, name):
                return training.evaluate(state, name, limit)
        return training.evaluate_source(state, split, limit)

    def with_experiment(self, experiment: Any) -> "Prepared":
        """Returns another experiment with the same mesh and data."""
        other = copy.copy(self)
        other._setup = self._setup.with_experiment(experiment)
        return other
