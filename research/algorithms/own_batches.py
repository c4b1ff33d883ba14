"""A user's own batch or clients, in the form that the step of each family takes.

one model, replicas, workers    a tree of arrays [batch, ...]
an ensemble                     the same for all members, or a list with a batch for each
private training                the same with any number of rows, which are padded
clients                         {number of a client: its examples}, or a list of all
"""

from collections.abc import Mapping

import jax
import numpy as np

from research.algorithms.training import Training
from research.base import Tree
from research.base.plain_text import listed
from research.base.risks import refuse_unless_accepted
from research.data import PoissonBatches
from research.data.federated.cohorts import Cohorts
from research.data.source import Example
from research.data.trees import as_examples, form_of
from research.data.user_examples import count
from research.errors import UserError


def check_short_batches(training: Training, sizes: np.ndarray) -> None:
    """Raises UserError if clients with these `sizes` would repeat examples to fill a batch."""
    batch, loss = training.batches.batch, training.setup.loss
    if loss.repeats_examples(training=True) and (sizes % batch).any():
        refuse_unless_accepted(
            "uneven-examples",
            f"{loss.name} may mix examples or changes a state, so a client would fill its last "
            f"batch of {batch} by repeating examples",
            "state independent_examples=True if it does neither, or choose a batch size that "
            "divides the size of each client",
        )


class OwnBatches:
    """Converts what a user gives to the steps of a `training`, whose examples have this `form`."""

    def __init__(self, training: Training, form: str):
        self._training = training
        self._form = form
        self._like = training.data.specification.batch(1)
        self._usual = training.batches.rows(0, [0])

    def __call__(self, given: Tree, step: int) -> Example:
        """Returns all inputs of `step` (from 0) on the devices. Raises UserError for a misfit."""
        batches = self._training.batches
        layout = self._training.layouts.at(step)
        if isinstance(batches, Cohorts):
            rows = batches.of_given(self._clients(given, batches.clients.names))
            check_short_batches(self._training, rows["examples"][rows["present"]])
        elif isinstance(batches, PoissonBatches):
            if self._training.data.units is not None:
                raise UserError(
                    "your own batch does not say which persons it has: call `step()` without "
                    "one, or leave out `persons`"
                )
            rows = batches.of_given(self._examples(given, "this batch"))
        elif self._usual.keys() == self._like.keys():
            rows = self._fixed_rows(given, layout.count)
        else:  # a user's algorithm may draw further arrays
            raise UserError(
                "this algorithm has to choose the examples of its steps itself: give `from_loss` "
                "all examples, and call `step()` without any"
            )
        if len(layout.local_rows) < layout.count:
            rows = jax.tree.map(lambda array: array[layout.local_rows], rows)
        return layout.place(rows) | self._training.engine.extra_inputs(step)

    def _examples(self, tree: Tree, where: str, rows: int | None = None) -> Example:
        examples = as_examples(tree, self._form, where, self._like)
        if rows is not None and count(examples) != rows:
            raise UserError(
                f"{where} has {count(examples)} examples, but the step is compiled for {rows}: "
                "pad or drop a short batch, or state another batch="
            )
        return examples

    def _fixed_rows(self, given: Tree, rows: int) -> Example:
        usual, example = (jax.tree.leaves(x["inputs"])[0] for x in (self._usual, self._like))
        if usual.ndim == example.ndim:
            return self._examples(given, "this batch", rows)
        # Each row is the batch of one member.
        is_shared = not isinstance(given, list) or form_of(given) == self._form
        trees = [given] * rows if is_shared else given
        if len(trees) != rows:
            raise UserError(
                f"this step has {len(trees)} batches for {rows} members: give a list with one for "
                "each, or one batch for all"
            )
        parts = [self._examples(tree, "this batch", usual.shape[1]) for tree in trees]
        return jax.tree.map(lambda *arrays: np.stack(arrays), *parts)

    def _clients(self, given: Tree, names: tuple[str, ...]) -> dict[int, Example]:
        """Returns the `given` clients that have examples, by their positions among the `names`.
        These are the user's numbers, without the clients that the partition has left out."""
        positions = {int(name): position for position, name in enumerate(names)}
        # A shorter list would not say whose states its clients have.
        if isinstance(given, list) and len(given) > max(positions):
            given = dict(enumerate(given))
        found = f"a {type(given).__name__}"
        if isinstance(given, Mapping):
            clients = {key: self._examples(tree, f"client {key}") for key, tree in given.items()}
            present = [key for key in clients if count(clients[key])]
            if all(key in positions for key in present):
                return {positions[key]: clients[key] for key in present}
            found = f"the keys {listed([*map(repr, given)], 5)}"
        raise UserError(
            f"a round got {found}, but needs clients with the numbers {listed([*names], 5)}: pass "
            "{number: examples, ...}, or a list with the examples of all clients"
        )
