"""A run that has no folder yet. It begins as in `train`, or from a checkpoint as in `branch`."""

from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Self

import jax
import numpy as np

from research.algorithms.own_loss import TreeLoss
from research.base import Tree
from research.base.risks import Risk, accepting, met_risks
from research.data.stream_batches import StreamBatches
from research.errors import BudgetReached, UserError
from research.experiment import Experiment
from research.hosts.group.log import inform
from research.hosts.group.processes import is_first
from research.privacy.keys import RunSecret
from research.privacy.origins import Origin
from research.run_folder.storage.arrays.state_checks import StateGuard
from research.run_folder.storage.arrays.translation import by_path
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.logs.metrics import Record, read
from research.run_folder.storage.risk_records import read_risks
from research.run_folder.storage.saving.checkpoint_reader import CheckpointReader
from research.runs.branches import Fork, parent_of_branch, parent_of_weights
from research.runs.opening import Continued, check_same_experiment, new_setup, opened
from research.runs.origins.gathering import gather_origins, origins_of_branch, with_next_steps
from research.runs.preparation.consumed import Consumed
from research.runs.preparation.initial_state import new_state
from research.runs.preparation.prepare import prepare
from research.runs.preparation.privacy_guarantee import (
    check_guarantee,
    draft_folder,
    report_guarantee,
    violations_of_new_run,
)
from research.runs.preparation.privacy_releases import begin
from research.runs.preparation.restore import restore_state
from research.runs.preparation.setup import RunSetup
from research.runs.results.load import chosen_step
from research.runs.storage.parent import Parent


@dataclass
class UnsavedRun:
    """The state of a run, and the records that `train` would have written by now."""

    given: Experiment
    """The settings as the user gave them. Those of `setup` are resolved."""
    setup: RunSetup
    risks: list[Risk]
    state: Tree = None
    step: int = 0
    records: list[Record] = field(default_factory=list)
    """The metrics of the steps that `train` would log."""
    guard: StateGuard = field(default_factory=StateGuard)
    parent: Parent = field(default_factory=Parent)
    origins: list[Origin] = field(default_factory=list)
    """The data that the run has learned from. Only process 0 needs them, and the `parent`."""
    parent_folder: RunFolder | None = None
    consumed: Consumed | None = None
    violations: list[str] = field(default_factory=list)
    """The reasons why the ε does not hold, until the first step has checked them."""
    first_history: np.ndarray | None = None
    """The history in the privacy ledger before `begin`, which a new folder has to start from."""
    has_lost_epsilon: bool = False

    @classmethod
    def new(cls, experiment: Experiment) -> Self:
        """Returns a run before its first step."""
        check_same_experiment(experiment)
        with accepting(experiment.run.accept) as risks:
            setup = new_setup(experiment, prepare)
        run = cls(experiment, setup, risks)
        if is_first():
            run.parent = parent_of_weights(setup)
            run.origins = gather_origins(experiment, setup)
        run.violations = violations_of_new_run(setup, run.origins)
        with jax.set_mesh(setup.mesh):
            run.state = new_state(setup)
            if (account := setup.training.account) is not None:
                run.first_history = account.history(run.state)
                with draft_folder(setup, run.origins) as folder:
                    run.state, _ = begin(setup, folder, run.state, 0)
                    report_guarantee(account, folder, setup.experiment)
                if not isinstance(experiment.objective, TreeLoss):  # own batches need no budget
                    _ = run._last_private_step  # raises BudgetSpent now, as `train` does
        run.guard.accept_first(by_path(run.state), 0)
        return run

    @classmethod
    def continued(cls, path: Path | str, settings: dict[str, object]) -> Self:
        """Returns the stored run at `path` with other `settings`. It only reads that folder."""
        given: list[Experiment] = []

        def prepare_without_secret(experiment: Experiment, secret: RunSecret | None) -> RunSetup:
            setup = prepare(experiment, secret=secret)
            if setup.needs_secret:
                raise UserError(
                    f"{path} is private, and its ε must count all further steps: use "
                    "research.resume, or give the Stepper an experiment"
                )
            given.append(experiment)  # the last one has the data and the budget of the folder
            return setup

        fork = Fork(chosen_step(path), is_best=chosen_step(path) == "best")
        request = Continued(path, lambda e: e.replace(**settings), fork=fork, only_reads=True)
        with opened(request) as opening:
            setup = opening.prepare(prepare_without_secret)
            folder = opening.folder
            risks = [record.risk for record in read_risks(folder.path)] + met_risks()
        checkpoints = CheckpointReader(folder.checkpoints, folder.known_identity())
        step, state = restore_state(setup, checkpoints, opening.step)
        run = cls(given[-1], setup, risks, state, step, parent_folder=folder)
        run.guard.allow_inherited(by_path(state))
        run.records = [record for record in read(folder.metrics) if record["step"] <= step]
        run.consumed = opening.move_data(setup, step)
        run.parent = parent_of_branch(folder, step, fork)
        run.origins = with_next_steps(origins_of_branch(folder, step, fork.is_best), folder, setup)
        position = checkpoints.saved_position(step)
        if position and isinstance(setup.training.batches, StreamBatches):
            setup.training.batches.restore(position, step)
        return run

    @property
    def is_private(self) -> bool:
        """Whether its steps clip and add noise, with or without an ε."""
        return self.setup.training.account is not None or self.has_lost_epsilon

    @cached_property
    def _last_private_step(self) -> int:
        """The last step that the privacy budget allows. It is first read before step 1."""
        account = self.setup.training.account
        assert account is not None
        return account.last_step(self.state, 0, self.given.run.steps)

    def check_next_step(self) -> None:
        """Raises UserError if the ε does not hold, and BudgetReached if it is spent."""
        if self.violations and not self.has_lost_epsilon:
            with accepting(self.setup.experiment.run.accept) as risks:
                check_guarantee(self.violations, self.setup.experiment)
            self.risks += risks
            self.violations = []
        if self.setup.training.account is not None and self.step >= self._last_private_step:
            raise BudgetReached(
                f"the privacy budget is planned for {self._last_private_step} steps: save the run"
            )

    def note_unknown_data(self) -> None:
        """Records that the user has supplied a batch or a state, for which no ε holds."""
        if self.setup.training.account is not None:
            self.setup.training.account = None
            self.has_lost_epsilon = True
            inform(
                "the steps still clip and add noise, but have no ε and no budget, since Reigen has "
                "not drawn all their batches: for an ε, call only `step()`, without a batch"
            )
        unknown = Origin("weights", "the batches or states that a Stepper got", "unknown")
        if unknown not in self.origins:
            self.origins.append(unknown)
