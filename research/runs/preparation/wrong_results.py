"""Refuses the settings with which a run would train another model, or report a wrong score."""

from contextlib import closing

import jax
import jax.numpy as jnp
import numpy as np

from research.algorithms.own_batches import check_short_batches
from research.base.plain_text import listed
from research.base.risks import refuse_unless_accepted
from research.data.federated.cohorts import Cohorts
from research.data.files.finder import Leak, refuse_leaks
from research.data.overlap import held_out_in_training
from research.data.schema import Category, Number
from research.data.streams import Stream
from research.data.texts.chat import Omission
from research.data.texts.client_texts import ClientWindows
from research.data.user_examples import sample
from research.errors import UserError
from research.hosts.group.processes import on_process_0
from research.losses import CrossEntropy, FunctionLoss
from research.runs.preparation.initial_state import new_state
from research.runs.preparation.setup import RunSetup


def check_evaluation(setup: RunSetup) -> None:
    """Raises UserError if the validation loss would be a wrong mean of the losses of batches."""
    training = setup.training
    if not (training.has_examples and setup.data.has_held_out):
        return
    limit = setup.experiment.run.evaluate_batches
    count = len(training.evaluated_at_once(setup.data.validation, limit))
    if count and count > training.most_at_once:
        raise UserError(
            f"nothing shows over how many targets {training.setup.loss.name} is a mean, and "
            f"{count:,} validation examples do not fit into one batch: return `mean, count` and "
            "give `from_loss` has_count=True, or evaluate fewer with --run.evaluate-batches"
        )


def check_repeated_examples(setup: RunSetup) -> None:
    """Raises UserError if an objective would count the copies that fill a batch or a window."""
    training, loss = setup.training, setup.training.setup.loss
    if isinstance(training.batches, Cohorts):
        check_short_batches(training, training.batches.clients.sizes)
    held_out = setup.data.validation, setup.data.test
    has_overlaps = any(isinstance(x, ClientWindows) and x.repeated_targets for x in held_out)
    if has_overlaps and loss.repeats_examples(training=False):
        refuse_unless_accepted(
            "uneven-examples",
            f"{loss.name} may mix examples, so an evaluation would score some targets twice where "
            "a client's text does not fill its last window",
            "state independent_examples=True if it does not",
        )


def check_ignored_label(setup: RunSetup) -> None:
    """Raises UserError if whole examples have the label -1, which may be a class or mean none."""
    loss, data = setup.training.setup.loss, setup.data
    is_stated = getattr(setup.experiment.loss, "ignore", None) is not None
    if is_stated or not isinstance(loss, CrossEntropy) or data.specification.ignored != -1:
        return
    # In a sequence or an image of labels, -1 is the usual padding.
    if data.tokenizer is None and np.ndim(sample(data.train)["targets"]) == 1:
        raise UserError(
            "some examples have the label -1, which may be a class: if it is one, number the "
            "classes from 0, and otherwise add --loss cross-entropy --loss.ignore -1"
        )


def check_weights_of_loss(setup: RunSetup) -> None:
    """Raises UserError if a parameter of the user's loss would get weights by a guess."""
    loss = setup.training.setup.loss
    if isinstance(loss, FunctionLoss) and loss.guess:
        raise UserError(loss.guess)


def check_stream(setup: RunSetup) -> None:
    """Raises UserError if the held-out share of a stream gives no true validation scores."""
    if isinstance(stream := setup.data.train, Stream) and stream.leak:
        cause, _, fix = stream.leak.rpartition(": ")
        refuse_unless_accepted("leaked-validation", cause, fix)


def check_held_out_copies(setup: RunSetup) -> None:
    """Raises UserError if training sees held-out examples, or hints at them. All processes call."""
    data = setup.data
    if not setup.training.has_examples:
        return
    # An export repeats the cause, and ε would not cover what a search finds in the examples.
    is_hidden = setup.needs_secret and "leaked-validation" in setup.experiment.run.accept
    hidden = [n for n in data.notes if is_hidden and isinstance(n, Leak) and n.risk == Leak.risk]
    if setup.needs_secret and Omission.risk in setup.experiment.run.accept:
        hidden += [note for note in data.notes if isinstance(note, Omission)]
        refuse_unless_accepted("omitted-text", "the chat template may leave out text", "")
    refuse_leaks(note for note in data.notes if note not in hidden)
    if is_hidden:
        refuse_unless_accepted("leaked-validation", "training may see held-out examples", "")
        return
    if setup.experiment.distillation is not None:  # a student can train on validation examples
        return
    for copies in on_process_0(lambda: held_out_in_training(data)):
        fix = "remove them from the training data, or hold out others"
        refuse_unless_accepted("leaked-validation", f"{copies}, so scores are too good", fix)


def check_members_differ(setup: RunSetup) -> None:
    """Raises UserError if all members of an ensemble would train alike. All processes call it."""
    algorithm = setup.experiment.algorithm
    training = setup.training
    if not algorithm.trains_members_alike() or setup.experiment.data.batch < len(setup.data.train):
        return
    # Only their first weights or random numbers can tell them apart, and one step shows both.
    with jax.set_mesh(setup.mesh), closing(training.feed(0)) as feed:  # type: ignore[type-var]
        state, metrics = training.compile()(new_state(setup), next(feed))
        arrays = jax.tree.leaves(state.parameters)  # each is [members, ...]
        has_same_weights = all(jnp.allclose(x.min(0), x.max(0), atol=1e-6) for x in arrays)
    if has_same_weights and np.isclose(metrics["loss_lowest"], metrics["loss_highest"]):
        raise UserError(
            f"all {len(arrays[0])} members start from the same weights, and each batch has all "
            "examples, so they would stay equal: use --algorithm.member-data bagging, a smaller "
            "--data.batch, or weights that are drawn from the key that your function gets"
        )


def check_private_estimates(setup: RunSetup) -> None:
    """Raises UserError if noise hides the scale or the categories of a column."""
    schema = setup.data.schema if setup.training.has_examples else None
    parts = [part for part in schema.parts() if part.origin == "private"] if schema else []
    if weak := [part.name for part in parts if _is_unknown(part)]:
        cause = f"there are too few records to estimate {listed(weak, 10)} under noise"
        fix = "state their scales or categories with --data.schema, or use --data.ignore"
        refuse_unless_accepted("weak-estimates", cause, fix)


def _is_unknown(part: object) -> bool:
    if isinstance(part, Category):
        return not part.categories
    return isinstance(part, Number) and part.count == 0
