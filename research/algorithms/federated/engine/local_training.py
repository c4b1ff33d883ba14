"""The local steps of a client with the model and the optimizer of a run."""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from research.algorithms.federated.engine.method import ChangeGradient, Client
from research.base import Tree
from research.losses import Totals
from research.losses.loss import mean_loss
from research.methods.state import Batch, Sums, TrainState
from research.parallel.rewrites.sparse_update import FEWEST_ENTRIES
from research.recipe import RunStep
from research.recipe.evaluation.one_model import evaluated_totals


class LocalTraining(NamedTuple):
    """The model and the optimizer that all clients of a run use in a round."""

    model: RunStep
    optimizer: optax.GradientTransformation  # its updates still need `learning_rate_factor`
    learning_rate: jax.Array  # [] float32: learning rate of this round
    learning_rate_factor: jax.Array  # [] float32: learning_rate / peak learning rate
    momentum: float = 0.0  # of SGD
    is_split: bool = False  # whether a client's model is split over several devices

    def start(self, parameters: Tree) -> Tree:
        return self.optimizer.init(parameters)

    def step(
        self, before: TrainState, batch: Batch, key: jax.Array, change: ChangeGradient | None
    ) -> tuple[TrainState, Sums]:
        gradient, sums, buffers = self.model.gradients(
            before.parameters, before.buffers, batch, key
        )
        if change is not None:
            gradient = change(gradient, before.parameters)
        factor = self._learning_rate_factor_after(gradient)
        after, _ = self.model.apply_update(
            before._replace(buffers=buffers),
            gradient,
            key,
            mean_loss(sums.totals),
            self.optimizer,
            lambda updates: jax.tree.map(lambda u: factor * u, updates),
            with_norms=False,
        )
        return after, sums

    def gradient(
        self, parameters: Tree, buffers: Tree, batch: Batch, key: jax.Array
    ) -> tuple[Tree, jax.Array]:
        gradient, sums, _ = self.model.gradients(parameters, buffers, batch, key)
        targets = sums.totals.targets
        if self.model.skips:
            gradient = jax.tree.map(lambda g: jnp.where(targets > 0, g, 0), gradient)
        return gradient, targets

    def totals(self, parameters: Tree, buffers: Tree, batch: Batch) -> Totals:
        return evaluated_totals(self.model, parameters, buffers, batch)

    def sums(self, parameters: Tree, buffers: Tree, batch: Batch, key: jax.Array) -> Sums:
        return self.model.gradients(parameters, buffers, batch, key)[1]

    def last_step(self, client: Client) -> None:
        return None

    def _learning_rate_factor_after(self, gradient: Tree) -> jax.Array:
        """Returns `learning_rate_factor`, made to depend on the whole `gradient`.

        If an update could begin before the backward pass ends, XLA would copy each matrix that this
        pass reads, in every step: a tenth of a small model's round on a CPU. If the model is split,
        the factor is returned as it is: the dependence would need communication.
        """
        factor = self.learning_rate_factor
        if self.is_split or self.model.skips:  # a skipped gradient is NaN
            return factor
        # A reader of a large table's gradient would rule out its sparse update.
        small = [leaf for leaf in jax.tree.leaves(gradient) if leaf.size < FEWEST_ENTRIES]
        return factor + 0 * sum(leaf.ravel()[0] for leaf in small)


def training_of(client: Client) -> LocalTraining:
    """Returns the local training of a `client`, for an algorithm that only a run can have."""
    assert isinstance(client.training, LocalTraining)
    return client.training
