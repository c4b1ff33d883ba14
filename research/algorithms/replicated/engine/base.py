"""Base classes of algorithms that train several replicas of a model.

Each replica is a complete model and trains on its part of the batch. The method `rule` of a
subclass defines how replicas exchange gradients and parameters. `replicas.py` runs it.

**Local clipping** moves the optimizer's gradient clipping in front of an exchange. An exchange with
error feedback delivers the gradients of many steps at once, and then forgets them. Clipping its
result would discard most of them. So each replica clips its own gradient instead (Lin et al. 2018,
*Deep Gradient Compression*, arXiv:1712.01887, §3.2).

The bound of a replica is --optimizer.clip, so that the mean gradient has this bound too. The paper
also scales the bound with the number of replicas.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from typing import ClassVar, Literal, Self, cast

import optax

from research.aggregation.attacks import UpdateAttack
from research.aggregation.robust import PlainMean, RobustRule, combine_gathered
from research.algorithms.algorithm import Algorithm
from research.algorithms.replicated.engine.replicas import ReplicaEngine
from research.algorithms.replicated.engine.rule import Rule, on_part
from research.algorithms.replicated.engine.step import ReplicatedStep, SetupOfStep
from research.algorithms.setup import Setup
from research.algorithms.training import Training, on_shared_batches
from research.base import Tree
from research.base.configuration import PositiveInt, option_name
from research.base.meanings import STATE, declare
from research.communication import Collective, Exchange, Mean, Replicas, StepContext
from research.data import Partition, federate
from research.data.federated.partition import Division
from research.data.federated.replica_batches import ReplicaBatches
from research.errors import UserError
from research.methods.stack import Schedule, check_divides, schedule_for
from research.models.parameters import without_model
from research.optimizers import Optimizer, ScheduledOptimizer
from research.optimizers.groups import with_rate_factors
from research.optimizers.mup.running import clipped_by_mup
from research.optimizers.optimizer import with_other_numbers
from research.parallel.layer_stacks.stored_parameters import Parameter
from research.parallel.rewrites.offload import Offload
from research.parallel.steps.jit import Jit
from research.recipe import RunStep


@dataclass(frozen=True)
class ReplicatedAlgorithm(Algorithm):
    """Base class of algorithms that train several replicas, whose parameters may differ."""

    offloads: ClassVar[tuple[Offload, ...]] = ("optimizer",)

    replicas: PositiveInt | None = field(default=None, metadata=declare(STATE))
    """Number of replicas, a multiple of --mesh.replica (None: one per device along that axis)."""

    schedule: Literal["scan", "vmap", "auto"] | None = None
    """How a device computes its replicas: one after another (scan), or as one batch (vmap). auto
    times both before the run and keeps the faster one. The last digits of the loss may depend on
    this choice (None: vmap for small models on an accelerator, and otherwise scan)."""

    not_finite: Literal["stop", "drop"] = "stop"
    """What happens if a gradient is not finite: stop the run, or drop its replica from the step."""

    partition: Partition | None = field(default=None, kw_only=True, metadata=declare(STATE))
    """How the training examples are divided among the replicas, such as dirichlet or natural. Each
    replica draws its part of a batch from its own ones (None: all draw from all examples)."""

    @property
    def needs_data(self) -> bool:  # type: ignore[override]
        return isinstance(self.partition, Partition)

    @property
    def allows_streams(self) -> bool:  # type: ignore[override]
        return not isinstance(self.partition, Partition)

    def rule(self, setup: Setup, replicas: Replicas) -> Rule:
        """Returns how replicas exchange gradients and parameters."""
        raise NotImplementedError

    def num_models(self) -> int | None:
        return self.replicas

    def schedules(self, per_device: int) -> dict[str, Algorithm]:
        if self.schedule != "auto" or per_device == 1:
            return {}
        return {"scan": replace(self, schedule="scan"), "vmap": replace(self, schedule="vmap")}

    def resolve(self, setup: Setup) -> Self:
        count = self.replicas or setup.mesh.shape["replica"]
        schedule = self.schedule
        if schedule is None:
            per_device = count // setup.mesh.shape["replica"]
            schedule = schedule_for(setup.workload(), per_device, setup.batch_size // count)
        partition = self.partition
        # With the default of 100 clients, each replica would get a mixture of many.
        if isinstance(partition, Division) and partition.num_clients == Division.num_clients:
            partition = replace(partition, num_clients=count)
        return replace(self, replicas=count, schedule=schedule, partition=partition)

    def build(self, setup: Setup) -> Training:
        count = self.replicas
        assert count is not None, "call resolve before build"
        check_divides(count, setup.mesh, "replicas", "--algorithm.replicas")
        devices = setup.mesh.shape["replica"]
        clips = self.clips_before_exchange()
        single = (_without_clipping(setup) if clips else setup).run_step()
        replicas = Replicas(
            devices,
            count // devices,
            describe=partial(_described, single),
            lists=single.lists,
            shapes=single.shards,
            build_optimizer=partial(_fitted_optimizer, single),
        )
        rule = self.rule(setup, replicas)
        if not self._sends_everything():
            rule = on_part(rule, single.sent)
        if clips:
            rule = _with_local_clipping(setup, rule, single)
        schedule: Schedule = "vmap" if self.schedule == "vmap" else "scan"
        engine = ReplicaEngine(single, rule, replicas, schedule, self.drops_replicas())
        if not isinstance(self.partition, Partition):
            return on_shared_batches(setup, engine, replicas.per_device)
        training = on_shared_batches(setup, engine, replicas.per_device, PartitionedTraining)
        cast(PartitionedTraining, training).partition = self.partition
        return training

    def around(self, step: Jit) -> ReplicatedStep:
        if isinstance(self.partition, Partition):
            raise UserError(
                "a step draws no batches, so it cannot apply a partition: leave that out, and give "
                "each replica its own consecutive rows of your batches"
            )
        if type(self).build is not ReplicatedAlgorithm.build:  # that may change the training
            super().around(step)
        schedule = None if self.schedule == "auto" else self.schedule  # a step times nothing

        def rule(setup: SetupOfStep, replicas: Replicas) -> Rule:
            return self.rule(cast(Setup, setup), replicas)

        return ReplicatedStep(step, self, rule, schedule, self.drops_replicas())

    def _sends_everything(self) -> bool:
        return False

    def clips_before_exchange(self) -> bool:
        """Returns whether --optimizer.clip acts before the rule's `on_gradients`."""
        return False

    def drops_replicas(self) -> bool:
        """Returns whether a replica is dropped from a step if its gradient is not finite."""
        return self.not_finite == "drop"


@dataclass(frozen=True)
class AveragingAlgorithm(ReplicatedAlgorithm):
    """Base class of algorithms that average gradients or updates by a configurable exchange."""

    exchange: Exchange = Mean()
    """Method of averaging: mean, int8, top-k, power-sgd, ... or a robust rule."""

    attack: UpdateAttack | None = None
    """Simulated attack: the last replicas send manipulated updates (None: all are honest)."""

    def average(self, replicas: Replicas, worker_momentum: float = 0.0) -> Collective:
        """Returns the collective that averages over `replicas`.

        Raises UserError if the exchange does not support the simulated attack.
        """
        rule, attack = self.exchange, self.attack
        if attack is not None and rule == Mean():
            rule = PlainMean()  # gathers all updates, so that the attack can replace some of them
        if isinstance(rule, RobustRule):
            rule.check_count(replicas.count, "replicas", "--algorithm.replicas")
            num_byzantine = attack.num_byzantine(replicas.count) if attack else 0
            return combine_gathered(rule, worker_momentum, attack, num_byzantine, replicas.lists)
        if attack is not None:
            raise UserError(
                f"--algorithm.attack {option_name(attack)} needs all single updates, and "
                f"--algorithm.exchange {option_name(rule)} only returns their average: use "
                "--algorithm.exchange mean, or a robust rule such as median"
            )
        return rule.collective(replicas)

    def takes_complex_weights(self) -> bool:
        return self.averages_parameters

    def _sends_everything(self) -> bool:
        # An attack draws its noise for the whole model, so that stacked layers get the same noise.
        return self.attack is not None

    @property
    def averages_parameters(self) -> bool:
        """Whether parameters are averaged directly. Otherwise their changes since the last exchange
        are averaged."""
        return self.exchange.exact and self.attack is None

    def drops_replicas(self) -> bool:
        return super().drops_replicas() or isinstance(self.exchange, RobustRule)


class PartitionedTraining(Training):
    """Trains replicas of which each has its own examples. Evaluations use those of all."""

    partition: Partition

    @cached_property
    def batches(self) -> ReplicaBatches:
        data = federate(self.data, self.partition)
        sizes = self.layouts.map(lambda layout: layout.count)
        count = self.engine.copies or 1
        return ReplicaBatches(data.train, sizes, self.setup.seed, data.train_clients, count)

    def summary(self) -> str:
        sizes = [len(shard) for shard in self.batches.shards]
        return f"Each replica has its own examples, between {min(sizes):,} and {max(sizes):,}."


def _described(single: RunStep, name: str) -> Parameter:
    # A user's rule may also exchange a tree of its own.
    return single.descriptions.get(name) or without_model(name)


def _fitted_optimizer(
    single: RunStep, settings: Optimizer, steps: int
) -> optax.GradientTransformation:
    """Returns an outer optimizer for `single`, whose numbers are inputs of the step."""

    def update(own: Optimizer) -> Callable[..., Tree]:
        return optax.with_extra_args_support(own.build(steps)).update

    shared = single.inputs.found_in(update, settings, with_other_numbers)
    optimizer = optax.GradientTransformationExtraArgs(settings.build(steps).init, shared)
    return single.fitted(optimizer, is_outer=True)


def _with_local_clipping(setup: Setup, rule: Rule, single: RunStep) -> Rule:
    """Returns a rule that clips before its exchange."""
    optimizer = setup.optimizer
    if not isinstance(optimizer, ScheduledOptimizer) or optimizer.clip is None:
        return rule
    clip = clipped_by_mup(optax.clip_by_global_norm(optimizer.clip))
    if factors := optimizer.rate_factors:  # frozen parameters do not count in the norm
        clip = with_rate_factors(clip, {name: float(f != 0) for name, f in factors.items()})
    if factors or setup.mup.parametrization:
        clip = single.fitted(clip)

    def on_gradients(gradients: Tree, state: Tree, context: StepContext) -> tuple[Tree, Tree]:
        clipped, _ = clip.update(gradients, clip.init(gradients))
        return rule.on_gradients(clipped, state, context)

    return rule._replace(on_gradients=on_gradients)


def _without_clipping(setup: Setup) -> Setup:
    if not isinstance(setup.optimizer, ScheduledOptimizer) or setup.optimizer.clip is None:
        return setup
    # Unlike None, an infinite bound keeps the tree of the optimizer's state in checkpoints.
    return setup._replace(optimizer=replace(setup.optimizer, clip=math.inf))
