"""Checks of a user's own experiment: does it train the same on every number of devices?

Each check is a function in one of the files below. It gets a `Trial`, which runs a few steps of the
experiment, and yields a sentence for each problem. To add a check, write such a function, and add
it to `CHECKS`.
"""

from collections.abc import Callable, Iterator

from research.experiment import Experiment
from research.hosts.group.log import log
from research.runs.planning.inspect import inspect_experiment
from research.runs.plots.inspection import print_inspection
from research.runs.preparation.summary import print_inferred
from research.tools.checks.model import (
    arguments_of_loss_are_known,
    evaluation_is_fixed,
    examples_are_independent,
    examples_have_own_noise,
    flags_are_known,
    independence_is_true,
    loss_is_a_sum,
    seed_decides,
)
from research.tools.checks.topology import check_topology
from research.tools.checks.training import (
    data_are_equal_at_each_start,
    data_are_sound,
    examples_have_bounded_influence,
    losses_are_equal_on_all_meshes,
    microbatches_change_nothing,
    resuming_changes_nothing,
    step_sends_what_it_needs,
    updates_equal_plain_flax,
)
from research.tools.checks.trial import Trial

Check = Callable[[Trial], Iterator[str]]
"""A function that yields a sentence for each problem of a `Trial`."""

CHECKS: dict[str, Check] = {
    "data are equal at each start": data_are_equal_at_each_start,
    "data are sound": data_are_sound,
    "the model knows when it trains": flags_are_known,
    "the arguments of the loss are known": arguments_of_loss_are_known,
    "examples have their own dropout": examples_have_own_noise,
    "the loss is a sum": loss_is_a_sum,
    "the seed decides all random numbers": seed_decides,
    "evaluation has no random numbers": evaluation_is_fixed,
    "examples are independent in evaluation": examples_are_independent,
    "examples are as independent as stated": independence_is_true,
    "one example has a bounded influence": examples_have_bounded_influence,
    "losses are equal on all meshes": losses_are_equal_on_all_meshes,
    "microbatches do not change the loss": microbatches_change_nothing,
    "two updates equal those of plain Flax": updates_equal_plain_flax,
    "a step sends no more than it needs": step_sends_what_it_needs,
    "resuming changes no bit": resuming_changes_nothing,
}
"""The checks by what they prove, quick ones first."""

DECISIVE = (
    "data are equal at each start",
    "the loss is a sum",
    "the seed decides all random numbers",
)
"""Checks without which the later ones would find the same problem again."""


def check_experiment(experiment: Experiment) -> list[str]:
    """Checks that an experiment trains the same on every number of devices, and prints each result.

    A check that would fail because of an earlier problem is skipped.

    Args:
        experiment: the experiment, usually with a model, loss or data of your own.

    Returns:
        A sentence for each problem.

    Raises:
        UserError: if the experiment cannot be trained.

    Example:
        >>> import research
        >>> def mean_loss(outputs, batch):  # wrong: a loss must be a sum
        ...     return (outputs**2).mean(), len(outputs), {}
        >>> experiment = research.Experiment(
        ...     model=research.LinearConfig(), data=research.ImagesConfig(), loss=mean_loss
        ... )
        >>> len(research.checks.check_experiment(experiment))
        1
    """
    trial = Trial(experiment)
    print_inferred(trial.alone)
    problems: list[str] = []
    for name, check in CHECKS.items():
        log(f"{name} ...")
        found = list(check(trial))
        for problem in found:
            log(f"  PROBLEM: {problem}")
        problems += found
        if found and name in DECISIVE:
            log("the other checks need this one: correct it, and check again")
            break
    log("no problems" if not problems else f"problems: {len(problems)}")
    return problems


__all__ = [
    "CHECKS",
    "Check",
    "Trial",
    "check_experiment",
    "check_topology",
    "inspect_experiment",
    "print_inspection",
]
