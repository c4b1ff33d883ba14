"""Local SGD: replicas train independently, and average their parameters periodically.

Stich 2018, *Local SGD Converges Fast and Communicates Little*, arXiv:1805.09767, Alg. 1:

    w_r ← average of w_r                every H-th step

Optimizer states are not averaged. With B bytes of parameters, a replica sends 2·(n-1)/n·B bytes
every H-th step. Compressed and robust exchanges average the changes of the last H steps instead,
like DiLoCo with an outer learning rate of 1.

Checked against this rule in NumPy. Other code: `local_sgd.py` of epfml/LocalSGD-Code (run) and of
pytorch/torchft (read). Departures: the result is the last mean of the replicas. The paper's theory
is about a weighted mean over all steps. LocalSGD-Code averages after steps 1, H + 1, ..., and ours
after steps H, 2·H, ...
"""

from dataclasses import dataclass

from research.algorithms.replicated.diloco import outer_rule
from research.algorithms.replicated.engine.base import AveragingAlgorithm
from research.algorithms.replicated.engine.rule import Rule, ScheduledMessages, at, every, unchanged
from research.algorithms.setup import Setup
from research.base.configuration import PositiveInt
from research.communication import Replicas


@dataclass(frozen=True)
class LocalSGD(AveragingAlgorithm):
    """Takes local steps, and then averages parameters."""

    period: PositiveInt = 50
    """H: number of local steps between averages."""

    def rule(self, setup: Setup, replicas: Replicas) -> Rule:
        average, when = self.average(replicas), every(self.period)
        if not self.averages_parameters:
            return outer_rule(average, self.period, learning_rate=1.0, momentum=0.0)
        return Rule(
            init=average.init,
            on_gradients=unchanged,
            on_parameters=at(when, average.apply),
            scheduled_messages=lambda shapes, replicas: [
                ScheduledMessages(when, average.messages(shapes, replicas))
            ],
        )
