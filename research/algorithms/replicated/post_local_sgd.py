"""Post-local SGD: synchronous SGD at first, and local SGD later.

Lin et al. 2020, *Don't Use Large Mini-Batches, Use Local SGD*, arXiv:1808.07217, Alg. 2:

    gradients are averaged in every step                before step t'
    w_r ← average of w_r in every H-th step             from step t' on

With B bytes of parameters, a replica sends 2·(n-1)/n·B bytes per step before t', and per H steps
after it.

Checked against this rule in NumPy. The authors' code: epfml/LocalSGD-Code, `local_sgd.py` (run,
without momentum). Departures: before t', that code averages parameters after every step, so each
replica has its own momentum. It counts periods from step 0, and ours from t'. Here, t' is the
middle of the run by default, and does not follow the schedule of the learning rate.
"""

from dataclasses import dataclass
from typing import Any

from research.algorithms.replicated.engine.base import ReplicatedAlgorithm
from research.algorithms.replicated.engine.rule import Rule, ScheduledMessages, at, before, every
from research.algorithms.setup import Setup
from research.base.configuration import NonNegativeInt, PositiveInt
from research.communication import Mean, Replicas


@dataclass(frozen=True)
class PostLocalSGD(ReplicatedAlgorithm):
    """Averages gradients at first, and later averages parameters after local steps."""

    period: PositiveInt = 50
    """H: number of local steps between averages of parameters."""

    first_local_step: NonNegativeInt | None = None
    """t': first step of local training (None: the middle of the run)."""

    groups: PositiveInt = 1
    """Number of groups. Replicas average inside their group first, then between groups (1: one
    all-reduce over all replicas)."""

    @classmethod
    def uses_length(cls, settings: dict[str, Any]) -> bool:
        return settings.get("first_local_step") is None

    def rule(self, setup: Setup, replicas: Replicas) -> Rule:
        first = setup.steps // 2 if self.first_local_step is None else self.first_local_step
        average = Mean(self.groups).collective(replicas)
        is_synchronous, is_exchange = before(first), every(self.period, first)

        def messages(shapes: Any, replicas: Replicas) -> list[ScheduledMessages]:
            sent = average.messages(shapes, replicas)
            return [ScheduledMessages(is_synchronous, sent), ScheduledMessages(is_exchange, sent)]

        return Rule(
            average.init,
            at(is_synchronous, average.apply),
            at(is_exchange, average.apply),
            messages,
            is_synchronous=is_synchronous,
        )
