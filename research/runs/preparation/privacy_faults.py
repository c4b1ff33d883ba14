"""Finds what a user's model or loss does to the ε of a private run.

Each start tests the influence of one example, with synthetic examples on the run's mesh. A new run
that fails is refused. A stored run continues, and loses its verdict.
"""

import jax

from research.algorithms.sensitivity import excess_influence
from research.base.user_code.source import own_parts
from research.errors import UserError
from research.hosts.group.log import inform, spinner
from research.hosts.group.processes import on_process_0
from research.models.wrapping.any_module import batch_multiple
from research.parallel.jaxprs.rewriting import PACKAGE, caller_of, place_of
from research.parallel.local_steps.statistics import Statistics
from research.privacy.accounting import UNBOUNDED_INFLUENCE
from research.recipe import RunStep
from research.run_folder.storage.folder import RunFolder
from research.runs.migrations.unexamined_steps import faults_of_earlier_steps
from research.runs.preparation.setup import RunSetup
from research.runs.preparation.single_examples import (
    ROUNDING,
    change_by_exchange,
    change_by_single_examples,
    random_batches,
)


def check_influence(setup: RunSetup) -> None:
    """Raises UserError if one example of a new run would change a step by more than its bound."""
    if problem := _excess_influence(setup):
        raise UserError(
            f"{problem}, so ε would not hold: let the model and the loss compute each example "
            "alone, also in a `custom_vmap` or a callback"
        )
    engine = setup.training.engine
    if hasattr(engine, "clipping") and _mixes_examples(engine.single):
        cause = engine.single.built.may_mix_at(True)
        place = cause and place_of(cause)
        raise UserError(
            f"the model mixes the examples of a batch at {place or 'some line'}, but private "
            "training computes each example alone: remove what mixes them"
        )


def _mixes_examples(single: RunStep) -> bool:
    """Returns whether a model certainly mixes its examples. Where no proof keeps them apart, the
    analysis of private steps must show it, or else the gradients of random examples."""
    built = single.built
    if batch_multiple(built.shapes) > 1:
        return True
    if not built.may_mix(train=True):
        return False
    twin = built.traced(built.call, 2 * built.rows)
    outputs = Statistics(built.trace(True).program, twin.program, growth=2).outputs
    callers = (caller_of(equation) for output in outputs for equation in output.mixed_at)
    if not all(caller.startswith(PACKAGE) for caller in callers):  # the laws test our layers
        return True
    batches = random_batches(built.specification)
    with jax.set_mesh(single.mesh):
        if built.traits.draws:  # the noise of a batch differs from that of its single examples
            return change_by_exchange(single, batches) > ROUNDING
        return change_by_single_examples(single, batches[0]) > ROUNDING


def note_faults_of_model(setup: RunSetup, folder: RunFolder) -> None:
    """Tells the account of a resumed run why its model breaks ε. All processes call it."""
    account = setup.training.account
    if account is None or not _runs_own_code(setup):
        return
    faults = on_process_0(lambda: list(faults_of_earlier_steps(setup, folder)))
    if problem := _excess_influence(setup):
        inform(problem)
        faults.append(UNBOUNDED_INFLUENCE)
    account.violations = (*account.violations, *faults)


def _runs_own_code(setup: RunSetup) -> bool:
    """Returns whether this process differentiates a user's code. The laws test that of ours."""
    experiment = setup.experiment
    parts = experiment.model, experiment.loss, experiment.objective
    return setup.training.has_examples and any(own_parts(parts))


def _excess_influence(setup: RunSetup) -> str | None:
    if setup.training.account is None or not _runs_own_code(setup):
        return None
    with spinner("testing the influence of one example"):
        return excess_influence(setup.training)
