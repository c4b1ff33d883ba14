"""Records the data that a run has consumed. Only this file reads and writes `consumed.json`.

Settings say what later steps will take. What earlier steps have taken is recorded, by step, so it
holds for every checkpoint and snapshot. Budgets and the position in the data follow from both.
"""

import dataclasses
from typing import Any, NamedTuple

from research.base.piecewise import Piecewise
from research.data import load_data
from research.data.corpus.config import Mixture, TokensConfig
from research.experiment import Experiment
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.json_files import checking_types, read_json
from research.runs.migrations.consumed import without_record
from research.runs.preparation.setup import RunSetup

Parts = list[tuple[int, Any]]
"""Values, each with the step from which it holds."""


class Consumed(NamedTuple):
    """The past of a run's data, and its plan."""

    batch: Parts
    examples: Parts
    """Number of examples in a step, over all models. `tokens` is 0 for other data than texts."""
    tokens: Parts
    offset: int
    """Position at step 0. It is negative if the data have begun later."""
    skips: Parts
    """Number of examples that were left out after a step."""
    shares: Parts
    """Shares of the sources of a `Mixture`, by their names."""
    sources: dict[str, Any]
    """Shuffle of each source, and the number of examples that it had given at position 0."""

    @classmethod
    def planned(cls, experiment: Experiment, setup: RunSetup | None = None) -> "Consumed":
        """Returns the record of a run that has these settings from step 0."""
        average = setup.training.batches.examples if setup else 0  # of the rounds of clients
        examples = experiment.examples_per_step(lambda: 0).map(lambda count: count or average)
        tokens = examples.map(lambda count: count * _context(experiment))
        mixture = setup and setup.data.train
        mixed = (mixture.shares.after(0), mixture.starts) if type(mixture) is Mixture else ([], {})
        sizes = experiment.batch_sizes.after(0)
        return cls(sizes, examples.after(0), tokens.after(0), 0, [], *mixed)

    @classmethod
    def read(cls, folder: RunFolder, saved: Experiment) -> "Consumed":
        """Returns the record of a run whose settings are `saved`."""
        if stored := read_json(path := folder.path / "consumed.json"):
            with checking_types(path):
                found = cls(*(stored[name] for name in cls._fields))
                found.position(0), found.totals(0), dict(found.shares), dict(found.sources)
            return found
        planned = cls.planned(saved)._asdict()
        return cls(**without_record(folder, planned, _context(saved)))

    def write(self, folder: RunFolder) -> None:
        folder.write("consumed", self._asdict())

    def position(self, step: int) -> int:
        """Returns the place in the order of the data at which the batch after `step` begins."""
        skipped = sum(count for after, count in self.skips if after <= step)
        return self.offset + Piecewise(self.batch).before(step) + int(skipped)

    def totals(self, step: int) -> tuple[int, int, int]:
        """Returns `step`, and the numbers of examples and of tokens up to it."""
        return step, Piecewise(self.examples).before(step), Piecewise(self.tokens).before(step)

    def skipping(self, step: int, batches: int) -> "Consumed":
        """Returns the record in which so many further `batches` are left out after `step`."""
        count = Piecewise(self.batch).before(step + batches) - Piecewise(self.batch).before(step)
        return self._replace(skips=self.skips + [(step, count)] * (count > 0))

    def continued(
        self, setup: RunSetup, saved: Experiment, step: int, is_new_data: bool = False
    ) -> "Consumed":
        """Returns the record of a run that continues with `setup` after `step`. New data start at
        their beginning, except for the sources that the run has had before."""
        data, plan = setup.experiment.data, Consumed.planned(setup.experiment, setup)
        shares, sources = self.shares or plan.shares, plan.sources | self.sources
        if is_new_data:
            given = Mixture.given([self.position(step)], self._stages(step))
            sources |= {n: (sources[n][0], sources[n][1] + int(c[0])) for n, c in given.items()}
            past = Piecewise(self.batch).before(step)
            self, shares = self._replace(offset=-past, skips=[]), plan.shares
        elif not self.shares and plan.shares and isinstance(data, TokensConfig):  # up to 0.7
            old = {name: getattr(saved.data, name, ()) for name in ("weights", "weight_schedule")}
            mixture: Any = load_data(dataclasses.replace(data, **old)).train  # type: ignore[arg-type]
            shares, sources = mixture.shares.after(0), mixture.starts
        batch, examples, tokens, shares = (
            new and Piecewise(past).until(step, Piecewise(new)).after(0)
            for past, new in zip((*self[:3], shares), (*plan[:3], plan.shares), strict=True)
        )
        skips = [skip for skip in self.skips if skip[0] <= step]
        return Consumed(batch, examples, tokens, self.offset, skips, shares, sources)

    def move_data(self, setup: RunSetup, step: int) -> None:
        """Lets the batches of `setup` continue after `step`."""
        if hasattr(batches := setup.training.batches, "shift"):  # others sample anew in every step
            batches.shift(self.position(step) - setup.experiment.batch_sizes.before(step))
        if type(mixture := setup.data.train) is Mixture:
            mixture.stages, mixture.starts = self._stages(2**63), self.sources

    def _stages(self, end: int) -> Parts:
        """Returns the shares before step `end`, each with the position from which it holds."""
        return [(step and max(self.position(step), 0), s) for step, s in self.shares if step < end]


def _context(experiment: Experiment) -> int:
    return context if isinstance(context := getattr(experiment.data, "context", 0), int) else 0


def with_budget(changed: Experiment, saved: Experiment, folder: RunFolder, step: int) -> Experiment:
    """Returns the `changed` experiment of a run that continues after `step`. If its length is in
    tokens or examples, the steps so far count with those that they have really had."""
    ratio = changed.run.tokens_per_parameter
    if ratio and (size := read_json(folder.path / "step.json").get("parameters")):
        run = dataclasses.replace(changed.run, tokens=float(ratio * size))
        changed = dataclasses.replace(changed, run=run)
    if not (length := changed.run.tokens or changed.run.examples):
        return changed
    consumed = Consumed.read(folder, saved)
    counts = Piecewise(consumed.tokens if changed.run.tokens else consumed.examples)
    step = counts.steps_for(length) if counts.before(step) >= length else step
    counted = changed.replace({"run.consumed": consumed.totals(step)})
    is_same = counted.run.steps == changed.run.steps and saved.algorithm == changed.algorithm
    return changed if is_same else counted
