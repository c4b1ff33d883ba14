"""The base of the engines of ensembles.

Members are sharded over the mesh axis `replica`, and a device may have several.
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from research.base import Tree
from research.communication.collective import DEVICE, Replicas
from research.errors import UserError
from research.losses import CrossEntropy
from research.methods.engine import Engine
from research.methods.stack import Schedule, replica_at
from research.methods.state import Batch
from research.recipe import RunStep
from research.recipe.evaluation.combination import Combination

ACTIVE = -1
"""Value of `frozen_at` for a member that is not frozen."""


class Member(NamedTuple):
    """The state of one member. In the state of an ensemble, every array is [members, ...]."""

    parameters: Tree
    buffers: Tree
    optimizer: Tree
    frozen_at: jax.Array  # [] int32: number of updates before the member was frozen, or ACTIVE


class EnsembleEngine(Engine[RunStep]):
    """Trains and combines `count` members on one mesh.

    `single` has the functions of one model. A subclass defines in `split` which arrays all members
    share, and in `model_of` how to get the model of a member.
    """

    is_ensemble = True

    def __init__(
        self,
        single: RunStep,
        count: int,
        combination: Combination,
        schedule: Schedule = "scan",
    ):
        super().__init__(single)
        # Embeddings of different members have nothing in common, and their mean has no meaning.
        has_embeddings = single.built.loss.compares_examples and not single.built.has_own_objective
        if has_embeddings and len(outputs := jax.tree.leaves(single.built.outputs())) > 1:
            raise UserError(
                f"an ensemble combines the outputs of its members, but this model has "
                f"{len(outputs)} outputs: return one array, or choose another --algorithm"
            )
        devices = single.mesh.shape[DEVICE]
        self.replicas = Replicas(devices, count // devices)
        self.combination = combination
        self.schedule = schedule

    @property
    def classifies(self) -> bool:
        """Whether the members predict the probabilities of classes, rather than numbers."""
        return isinstance(self.single.built.loss, CrossEntropy)

    @property
    def count(self) -> int:
        """Number of members M."""
        return self.replicas.count

    def evaluated(self, state: Any) -> tuple[Tree, Tree]:
        return self.one_model(state)

    def one_model(self, state: Any) -> tuple[Tree, Tree]:
        """Returns the first member, since the mean of members has no meaning."""
        return self.first_model(state)

    def plain_batches(self, batch: Batch) -> Batch:
        return jax.tree.map(lambda leaf: leaf[:1], batch)  # that of the first member

    def local_models(self, state: Any, batch: Batch) -> tuple[Any, Tree]:
        shared, members = self.split(state)
        numbers = jnp.where(members.frozen_at == ACTIVE, jnp.arange(self.count), -1)
        return numbers, jax.vmap(lambda member: self.model_of(shared, member)[0])(members)

    def split(self, state: Any) -> tuple[Tree, Member]:
        """Returns the arrays that all members share, and the members [members, ...]."""
        members = state.members
        return (), members._replace(parameters=self.single.trained(members), optimizer=())

    def model_of(self, shared: Tree, member: Member) -> tuple[Tree, Tree]:
        """Returns the parameters and buffers of a member's model."""
        return member.parameters, member.buffers

    def first_model(self, state: Any) -> tuple[Tree, Tree]:
        """Returns the parameters and buffers of member 0's model."""
        shared, members = self.split(state)
        return self.model_of(shared, replica_at(members, 0))

    def _member_indexes(self) -> jax.Array:
        """Returns the indexes of all members, int32 [members]."""
        # An array instead of `axis_index`, which the partitioner of the other axes cannot handle.
        return jnp.arange(self.count, dtype=jnp.int32)
