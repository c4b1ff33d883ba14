"""Synchronous data parallelism: gradients are averaged in every step, by any exchange.

    g = average of g_r                  by `exchange`: exact, compressed, or robust
    w_r ← w_r + update(g)               equal on all replicas r, so they stay identical

Except in a robust rule, the average weighs each replica by its number of targets, such as unmasked
tokens.

With B bytes of parameters and the exact mean, a replica sends 2·(n-1)/n·B bytes per step. Robust
rules can be combined with worker momentum, as in Karimireddy, He and Jaggi 2021, *Learning from
History for Byzantine Robust Optimization*, arXiv:2012.10333.

With `combines` steps, each replica runs its own optimizer, and the exchange follows it:

    w_r ← w_r + average of update_r(g_r)

Error feedback then includes momentum and learning rate, as in EF-signSGD (Karimireddy et al. 2019,
arXiv:1901.09847, Alg. 1), and Adam sees uncompressed gradients.

Checked against the mean of gradients, EF-signSGD, and deep gradient compression with local clipping
and warm-up, all in NumPy. Other code: epfml/ChocoSGD, `optim/sgd.py` (run, for the exact mean), and
epfml/error-feedback-SGD, `ErrorFeedbackSGD.py` (run), which compresses the steps of one worker.
Departures: the local bound of the clip does not depend on the number of replicas. Each exchange
states its own departures.
"""

from dataclasses import dataclass, field, replace
from typing import Literal

from research.aggregation.robust import RobustRule
from research.algorithms.replicated.engine.base import AveragingAlgorithm
from research.algorithms.replicated.engine.rule import (
    Rule,
    ScheduledMessages,
    When,
    always,
    at,
    unchanged,
)
from research.algorithms.setup import Setup
from research.base import Tree
from research.base.configuration import Decay, NonNegativeInt, option_name
from research.communication import Collective, Replicas, StepContext, TopK
from research.errors import UserError

WARMUP_STAGES = 4
"""Stages of top-k's warm-up. With a ratio of 0.1 %, they send 25, 6.3, 1.6 and 0.4 %."""


@dataclass(frozen=True)
class GradientAveraging(AveragingAlgorithm):
    """Averages gradients in every step."""

    worker_momentum: Decay = 0.0
    """β: momentum that every replica applies before a robust rule (0: none). If it is not 0, use an
    optimizer without momentum."""

    combines: Literal["gradients", "steps"] = field(default="gradients", kw_only=True)
    """What is averaged: the gradients, or the steps of the replicas' own optimizers. Use steps for
    sign and top-k with Adam."""

    clipping: Literal["auto", "before", "after"] = field(default="auto", kw_only=True)
    """Whether --optimizer.clip acts before or after the exchange of gradients (auto: before top-k,
    sign and power-sgd, and after all others)."""

    sparsity_warmup_steps: NonNegativeInt = field(default=0, kw_only=True)
    """Number of steps in which the share that top-k sends falls exponentially to its ratio."""

    def clips_before_exchange(self) -> bool:
        is_before = self.exchange.delays if self.clipping == "auto" else self.clipping == "before"
        return is_before and self.combines == "gradients"

    def rule(self, setup: Setup, replicas: Replicas) -> Rule:
        if self.worker_momentum and not isinstance(self.exchange, RobustRule):
            raise UserError(
                f"--algorithm.worker-momentum {self.worker_momentum} needs a robust rule, and "
                f"--algorithm.exchange is {option_name(self.exchange)}: use 0, or a rule such as "
                "median"
            )
        if self.combines == "steps" and self.clipping == "after":
            raise UserError(
                "--algorithm.clipping after needs averaged gradients, and --algorithm.combines is "
                "steps: leave one of them out"
            )
        average = self.average(replicas, self.worker_momentum)
        stages = self._warmup(replicas) if self.sparsity_warmup_steps else [(always, average)]

        def exchange(tree: Tree, state: Tree, context: StepContext) -> tuple[Tree, Tree]:
            for when, stage in stages:
                apply = stage.apply if when is always else at(when, stage.apply)
                tree, state = apply(tree, state, context)
            return tree, state

        # A robust rule must not let a faulty replica choose its own weight.
        is_mean = self.combines == "gradients" and not isinstance(self.exchange, RobustRule)
        return Rule(
            is_synchronous=always if is_mean else None,
            init=average.init,
            on_gradients=exchange if self.combines == "gradients" else unchanged,
            on_updates=exchange if self.combines == "steps" else unchanged,
            on_parameters=unchanged,
            scheduled_messages=lambda shapes, replicas: [
                ScheduledMessages(when, stage.messages(shapes, replicas)) for when, stage in stages
            ],
        )

    def _warmup(self, replicas: Replicas) -> list[tuple[When, Collective]]:
        """Returns top-k for each stage of its warm-up, and for all later steps."""
        final, steps = self.exchange, self.sparsity_warmup_steps
        if not isinstance(final, TopK):
            raise UserError(
                f"--algorithm.sparsity-warmup-steps {steps} needs --algorithm.exchange top-k, and "
                f"it is {option_name(final)}: use top-k, or 0 steps"
            )
        count = min(WARMUP_STAGES, steps)

        def stage(number: int) -> tuple[When, Collective]:
            first, end = number * steps // count, (number + 1) * steps // count
            exchange = replace(final, ratio=final.ratio ** ((number + 1) / (count + 1)))
            return lambda step: (step >= first) & (step < end), exchange.collective(replicas)

        return [*map(stage, range(count)), (lambda step: step >= steps, final.collective(replicas))]
