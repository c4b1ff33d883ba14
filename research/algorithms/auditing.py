"""Privacy auditing: canaries in the training set, and guesses about them.

Canaries are examples with wrong labels. Each one is in the training set with probability 1/2.
`research evaluate` compares the loss of each canary before and after training. A large decrease
suggests that the canary was in the training set. The number of correct guesses gives a lower bound
on ε (see `research.privacy.auditing`), for private algorithms and for others.
"""

from dataclasses import dataclass, field
from typing import Any, ClassVar

import numpy as np

from research.algorithms.algorithm import Algorithm
from research.algorithms.training import Training
from research.base.configuration import NonNegativeInt
from research.base.meanings import STATE, declare
from research.data import Canaries, Dataset, DistillationData, with_canaries
from research.errors import UserError
from research.methods.engine import State
from research.optimizers import Optimizer
from research.parallel.spmd.mesh import MeshConfig
from research.privacy import Audit, audit
from research.privacy.accounting import is_of_data

DELTA = 1e-5
"""δ of the lower bound on ε, for runs without a privacy budget."""


@dataclass(frozen=True)
class AuditableAlgorithm(Algorithm):
    """Base of algorithms that train one model, and can return the loss of each example."""

    canaries: NonNegativeInt = field(default=0, metadata=declare(STATE))
    """Number of canaries in the training set, each included with probability 1/2, for a privacy
    audit: `research evaluate` then reports a lower bound on ε."""

    smallest_audited_batch: ClassVar[int] = 16
    """Smallest batch size with canaries. Canaries that are not included have no weight, and a batch
    must not consist of them alone. They are at most a quarter of the examples, so this happens with
    probability 4^-16 for a batch of 16."""

    def check(self, mesh: MeshConfig, optimizer: Optimizer, batch_size: int) -> None:
        super().check(mesh, optimizer, batch_size)
        if not self.canaries:
            return
        if mesh.stage > 1:
            raise UserError(
                f"--algorithm.canaries {self.canaries} need the loss of each example, which "
                f"--mesh.stage {mesh.stage} does not compute: use --mesh.stage 1"
            )
        if batch_size < self.smallest_audited_batch:
            raise UserError(
                f"--data.batch {batch_size} is too small for --algorithm.canaries: a batch could "
                f"consist of canaries that are left out; use {self.smallest_audited_batch} or more"
            )

    def prepare_data(self, data: Dataset, seed: int) -> Dataset:
        if not self.canaries:
            return data
        if isinstance(data.train, DistillationData):
            raise UserError(
                f"--algorithm.canaries {self.canaries} need their wrong labels, and --distillation "
                "replaces all labels: leave out one of the two"
            )
        return with_canaries(data, self.canaries, seed)


class AuditableTraining(Training):
    """The training of one model. If there are canaries, `final_evaluation` audits its privacy."""

    def final_evaluation(
        self, state: State, metrics: dict[str, Any], limit: int = 0
    ) -> tuple[dict[str, Any], list[str]]:
        """Returns `epsilon_at_least`, a lower bound on ε, and a line that explains it."""
        result = self.audit(state)
        if result is None:
            return {}, []
        line = result.summary(metrics.get("epsilon"))
        if self.account is not None and any(map(is_of_data, self.account.violations)):
            line += "; the ledger's ε does not hold, and canaries do not test preprocessing"
        return {"epsilon_at_least": result.epsilon}, [line]

    def audit(self, state: State) -> Audit | None:
        """Returns what guesses about the canaries prove, or None if there are none."""
        train = self.data.train
        if not isinstance(train, Canaries):
            return None
        before = self._canary_losses(self.programs.init(), train)
        decrease = before - self._canary_losses(state, train)
        delta = DELTA if self.account is None else self.account.budget.delta
        return audit(decrease, train.included, delta)

    def _canary_losses(self, state: State, canaries: Canaries) -> np.ndarray:
        """Returns the loss of each canary, averaged over its targets, float64 [canaries]."""
        sums, _ = self.sums_of_examples(state, canaries.as_source())
        return sums["loss"] / sums["targets"]
