"""What an engine needs of one model's step.

`research.value_and_grad` cuts a step into the part before the gradient and the part after it. A run
states the roles of its arrays, and a user's step gets them by proof. An engine does not know which
of the two it has.
"""

from collections.abc import Callable
from typing import Protocol

import jax
from jax.sharding import Mesh

from research.base import Tree
from research.methods.state import Batch, Begun, Hooks, OfReplicas, StepMetrics, Sums, TrainState
from research.parallel.compiling.program_inputs import ProgramInputs
from research.parallel.layer_stacks.paths import StackedLists

SHARED = "shared"
"""The entry of a batch that has no examples, if there is one. Every model gets all of it."""


class LocalUpdate(Protocol):
    """The pure functions of one model. Only the implementation knows what its results are."""

    mesh: Mesh
    abstract_state: TrainState
    """The shapes and shardings of its state."""
    shardings: Tree
    """Only the shardings."""
    shards: Tree
    """The shapes and shardings of a gradient."""
    lists: StackedLists
    """The layers that the state keeps as stacks."""
    inputs: ProgramInputs
    skips: bool
    """Whether its optimizer is known to skip a gradient that is not finite."""

    def initial(self, weights: Tree = None) -> TrainState:
        """Returns the state before the first step, with any given `weights`."""

    def key(self, step: jax.Array) -> jax.Array:
        """Returns the random key of a `step`."""

    def as_stored(self, state: Tree) -> Tree:
        """Returns the shapes of an engine's `state` between two steps."""

    def as_shards(self, parameters: Tree) -> Tree:
        """Returns `parameters` with the shardings of a gradient."""

    def trained(self, state: Tree) -> Tree:
        """Returns the parameters of an engine's `state` that count as the result, such as their
        moving average."""

    def with_statistics(self, buffers: Tree, changed: Callable[..., Tree], *others: Tree) -> Tree:
        """Returns `buffers` with `changed(buffer, *others)` in place of those that steps change."""

    def with_metrics(self, results: Tree, metrics: Callable[[], StepMetrics]) -> Tree:
        """Returns the `results` of a step, with an engine's `metrics` if they have room."""

    def update(self, state: TrainState, batch: Batch, hooks: Hooks) -> tuple[TrainState, Tree]:
        """Returns the state after one update, and its results."""

    # The same update in two parts, between which replicas wait for each other ---------------------

    def begin(
        self, state: TrainState, batch: Batch, number: jax.Array, changes_gradients: bool
    ) -> Begun:
        """Computes as much of the update as replica `number` can without the others."""

    def finish(
        self, state: TrainState, batch: Batch, number: jax.Array, begun: Begun, hooks: Hooks
    ) -> tuple[TrainState, Tree]:
        """Returns the replica's state after the update, and its share of the results."""

    def of_replicas(self, before: TrainState, batch: Batch, replicas: OfReplicas) -> Tree:
        """Returns the results of the whole `batch`. The state `before` is [replicas, ...]."""

    # The same update with a private gradient ------------------------------------------------------

    @property
    def gathers_once(self) -> bool:
        """Whether it computes with `gathered` parameters, and then scatters the gradient."""

    def gathered(self, parameters: Tree) -> Tree:
        """Returns the `parameters` as all microbatches of a step read them."""

    def beside_weights(self, state: TrainState, batch: Batch) -> Tree:
        """Returns all else that the gradient of a single example reads."""

    def with_gradients(
        self, state: TrainState, batch: Batch, gradients: Tree, sums: Sums, is_empty: jax.Array
    ) -> tuple[TrainState, Tree]:
        """Is `update`, given the `gradients` and the `sums` of a sample that may be empty. Only the
        `gradients` reach the state."""
