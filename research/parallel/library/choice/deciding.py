"""Decides among the plans of a `Choice` by building them. Runs and steps both decide here."""

from collections.abc import Callable
from typing import NamedTuple

from research.hosts.group.log import log
from research.parallel.library.choice.choosing import Choice
from research.parallel.library.choice.plans import Plan
from research.parallel.library.choice.timing import TIMED, Start, Times, describe_times, time_steps


class Trials(NamedTuple):
    """A front end tries a plan with these calls, and raises UserError if its loss refuses it."""

    name: Callable[[Plan], str]
    """Returns the plan in the front end's spelling."""
    build: Callable[[Plan], object]
    start: Callable[[Plan], Start | None]
    """Compiles a step to time, or returns None if that does not fit."""
    fits: Callable[[Plan], bool] = lambda plan: True
    """Whether the compiled step fits. A user's step is not known yet, so its first call decides."""


class Decision(NamedTuple):
    """A plan, and the reason for it."""

    plan: Plan
    reason: str


def time_plans(choice: Choice, trials: Trials) -> Times:
    """Returns the times of the best few plans whose compiled steps fit."""

    def start(plan: Plan) -> Start | None:
        log(f"compiling {trials.name(plan)}, as one of at most {TIMED} plans to time")
        return trials.start(plan)

    built = choice.built(start, choice.shortlist(TIMED))
    return time_steps({estimate.plan: start for estimate, start in built if start is not None})


def decide(choice: Choice, trials: Trials, times: Times) -> Decision | None:
    """Returns the fastest of the timed plans, or else the best one that fits, if there is one."""
    fastest = next(iter(times), None)
    if fastest is not None and any(estimate.plan == fastest for estimate in choice.ranking):
        return Decision(fastest, describe_times(times))
    for estimate, _ in choice.built(trials.build, choice.ever_smaller()):
        if trials.fits(estimate.plan):
            return Decision(estimate.plan, choice.reason_for(estimate))
        log(f"the compiled step needs too much memory with {trials.name(estimate.plan)}")
    return None
