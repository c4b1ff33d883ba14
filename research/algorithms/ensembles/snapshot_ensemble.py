"""Snapshot ensembles: the members are snapshots of one training run.

Huang, Li, Pleiss, Liu, Hopcroft and Weinberger 2017, *Snapshot Ensembles: Train 1, Get M for Free*,
arXiv:1704.00109, eq. 2. The T steps have M cycles, in which the learning rate α falls along half a
cosine. At the end of each cycle, the parameters are kept as a member, and the next member continues
from them:

    α(t) = α_0 / 2 · (cos(π · mod(t, ⌈T/M⌉) / ⌈T/M⌉) + 1)        t = 0, 1, ...

α_0 is the peak learning rate of the optimizer, whose own schedule is not used. Members that have
not started do not take part in predictions.

With B bytes of parameters and n devices along `replica`, a device sends 2·(n-1)/n·B bytes per step
to copy the parameters of the current member to all devices, and as many to average the gradients.

Checked against eq. 2, SGD and the mean of the members' probabilities in NumPy. The authors' code:
gaohuang/SnapshotEnsemble, `train.lua` and `test_ensemble.lua` (read). Departures: that code's
cycles are whole epochs.
"""

import math
from dataclasses import dataclass
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.sharding import NamedSharding

from research.algorithms.ensembles.base import EnsembleAlgorithm, EnsembleTraining
from research.algorithms.ensembles.engine import ACTIVE, EnsembleEngine, Member
from research.algorithms.setup import Setup
from research.algorithms.training import Training
from research.base import Tree
from research.communication.collective import SPLIT
from research.communication.message import Expected, expected_sum
from research.data import Batches
from research.methods.stack import model_at, stack_copies, stacked_sharding, with_model_at
from research.methods.state import Batch, StepMetrics, TrainState
from research.optimizers import with_learning_rate
from research.parallel.spmd.layout import abstract, bytes_per_device, shared_batch
from research.recipe import RunStep
from research.recipe.evaluation.combination import Combination

NOT_STARTED = 0
"""Value of `frozen_at` for a member that has not started."""


@dataclass(frozen=True)
class SnapshotEnsemble(EnsembleAlgorithm):
    """Trains one model with a cyclic learning rate, and keeps a snapshot of it after each cycle."""

    allows_turns = False

    @classmethod
    def uses_length(cls, settings: dict[str, Any]) -> bool:
        return True

    def build(self, setup: Setup) -> Training:
        count = self.num_members(setup.mesh)
        peak = with_learning_rate(setup.optimizer).learning_rate
        schedule = cyclic_learning_rate(peak, setup.steps, count)
        engine = SnapshotEnsembleEngine(
            setup.run_step(schedule), count, self.combination_for(setup.loss), setup.steps
        )
        return EnsembleTraining(
            setup,
            engine,
            lambda: Batches(setup.data.train, setup.batch_size, setup.seed),
            shared_batch(setup.mesh, setup.batch_size, setup.optimizer.microbatches),
            self.ood_data,
        )


def cyclic_learning_rate(peak: float, steps: int, count: int) -> optax.Schedule:
    """Returns the learning rate α(t) with α_0 = `peak`, T = `steps` and M = `count`."""
    cycle = steps_per_cycle(steps, count)

    def rate(step: Any) -> Any:
        return peak / 2 * (jnp.cos(jnp.pi * (step % cycle) / cycle) + 1)

    return rate


def steps_per_cycle(steps: int, count: int) -> int:
    """Returns the number of steps in a cycle, ⌈T/M⌉."""
    return max(math.ceil(steps / count), 1)


class SnapshotState(NamedTuple):
    """The training state."""

    step: jax.Array  # [] int32
    members: Member  # [members, ...] each, without optimizer states
    optimizer: Tree  # state of the current member's optimizer

    @property
    def parameters(self) -> Tree:
        """Parameters of all members, [members, ...]."""
        return self.members.parameters


class SnapshotEnsembleEngine(EnsembleEngine):
    """Trains `count` members in a run of so many `steps`.

    `single` has the functions of one model with the learning rate of `cyclic_learning_rate`.
    """

    evaluates_average = False  # a member is the end of a cycle

    def __init__(self, single: RunStep, count: int, combination: Combination, steps: int):
        super().__init__(single, count, combination)
        self._steps_per_cycle = steps_per_cycle(steps, count)
        self.copies = count

    def _placed(self) -> SnapshotState:
        placed = self.single.shardings
        shardings = SnapshotState(
            step=placed.step,
            members=Member(
                parameters=jax.tree.map(stacked_sharding, placed.parameters),
                buffers=jax.tree.map(stacked_sharding, placed.buffers),
                optimizer=(),
                frozen_at=NamedSharding(self.mesh, SPLIT),  # type: ignore[arg-type]
            ),
            optimizer=placed.optimizer,
        )
        return abstract(jax.eval_shape(self.initial), shardings)

    # A step ---------------------------------------------------------------------------------------

    def initial(self, weights: Tree = None) -> SnapshotState:
        first = self.single.initial(weights)
        frozen_at = jnp.full((self.count,), NOT_STARTED, jnp.int32).at[0].set(ACTIVE)
        parameters, buffers = stack_copies((first.parameters, first.buffers), self.count)
        return SnapshotState(
            first.step, Member(parameters, buffers, (), frozen_at), first.optimizer
        )

    def advance(self, state: SnapshotState, batch: Batch) -> tuple[SnapshotState, StepMetrics]:
        number = jnp.minimum(state.step // self._steps_per_cycle, self.count - 1)
        trained, metrics = self.single.update(self._current_member(state), batch)
        member = Member(trained.parameters, trained.buffers, (), jnp.int32(ACTIVE))
        members = with_model_at(state.members, number, member)
        return SnapshotState(trained.step, members, trained.optimizer), metrics

    def _current_member(self, state: SnapshotState) -> TrainState:
        """Returns the member that the previous step has trained. The next step continues from
        it."""
        number = jnp.maximum(state.step - 1, 0) // self._steps_per_cycle
        placed, members = self.single.shardings, state.members
        parameters = model_at(members.parameters, number, placed.parameters)
        buffers = model_at(members.buffers, number, placed.buffers)
        return TrainState(state.step, parameters, buffers, state.optimizer)

    # The common interface -------------------------------------------------------------------------

    def one_model(self, state: SnapshotState) -> tuple[Tree, Tree]:
        member = self._current_member(state)
        return member.parameters, member.buffers

    def plain_batches(self, batch: Batch) -> Batch:
        return stack_copies(batch, 1)

    def expected_messages(self) -> list[Expected]:
        size = bytes_per_device(self.single.abstract_state.parameters)
        purpose = "parameters of the current member"
        return [expected_sum(self.mesh.shape, ("replica",), purpose, "2 P (n-1)/n", size)]
