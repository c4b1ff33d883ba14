"""Base classes of asynchronous algorithms.

    AsynchronousAlgorithm        workers with given speeds, and the network
      ParameterServerAlgorithm   workers that communicate with a server one by one
        GradientAlgorithm        workers that send gradients
        LocalStepAlgorithm       workers that take local steps, and then send an update

An algorithm is a subclass of the first, or of one of the last two.
"""

from collections.abc import Callable
from dataclasses import dataclass, field, replace

import optax

from research.algorithms.algorithm import Algorithm
from research.algorithms.asynchronous.engine.functions import GradientFunctions, LocalStepFunctions
from research.algorithms.asynchronous.engine.parameter_server import GradientRule, UpdateRule
from research.algorithms.asynchronous.engine.simulation import (
    GradientWorkers,
    LocalStepWorkers,
    Simulation,
)
from research.algorithms.asynchronous.engine.step import ServerStep
from research.algorithms.asynchronous.engine.virtual_time import (
    Arrivals,
    ConstantDurations,
    Durations,
    LocalStepTimeline,
    MergePolicy,
)
from research.algorithms.functions import Functions
from research.algorithms.sent_part import SentPart
from research.algorithms.setup import Setup
from research.algorithms.training import Training, on_shared_batches
from research.base import Tree
from research.base.configuration import (
    NonNegativeFloat,
    NonNegativeInt,
    PositiveFloat,
    PositiveInt,
)
from research.base.meanings import STATE, declare
from research.learner.stack import check_divides
from research.optimizers import with_learning_rate
from research.parallel.steps.jit import Jit


@dataclass(frozen=True)
class AsynchronousAlgorithm(Algorithm):
    """Base class of algorithms whose workers have given speeds."""

    workers: PositiveInt = field(default=4, metadata=declare(STATE))
    """Number of workers, a multiple of --mesh.replica."""

    durations: Durations = ConstantDurations()
    """Distribution of the time to compute a gradient."""

    bandwidth: PositiveFloat | None = None
    """Bandwidth between each worker and the server (Gbit/s; None: unlimited)."""

    latency: NonNegativeFloat = 0.0
    """Latency between worker and server in each direction (virtual seconds)."""

    def functions(self, setup: Setup) -> Functions:
        """Returns the compiled functions of the algorithm."""
        raise NotImplementedError

    def build(self, setup: Setup) -> Training:
        check_divides(self.workers, setup.mesh, "workers", "--algorithm.workers")
        return on_shared_batches(setup, self.functions(setup))

    def num_models(self) -> int | None:
        return self.workers

    def round_trip_seconds(self, size: int) -> float:
        """Returns the time of a round trip to the server that transfers `size` bytes in total
        (virtual seconds)."""
        transfer = 0.0 if self.bandwidth is None else size * 8 / (self.bandwidth * 1e9)
        return 2 * self.latency + transfer


@dataclass(frozen=True)
class ParameterServerAlgorithm(AsynchronousAlgorithm):
    """Base class of algorithms whose workers communicate with a server one by one.

    Their functions are `ServerFunctions`, so that `research launch --engine ray` can run the
    workers as processes.
    """

    allows_turns = False

    maximum_staleness: NonNegativeInt | None = None
    """Maximum staleness that the server accepts (None: no limit). If it refuses an update, the
    worker fetches the server's parameters."""

    def workers_in_turn(self) -> int:
        return self.workers

    def simulation(self, size: int, seed: int = 0) -> Simulation:
        """Returns the workers in virtual time, for a model of which they send `size` bytes."""
        raise NotImplementedError

    def around(self, step: Jit) -> Callable[..., Tree]:
        return ServerStep(step, self, self.simulation)


@dataclass(frozen=True)
class GradientAlgorithm(ParameterServerAlgorithm):
    """Base class of algorithms whose workers send every gradient to the server."""

    def rule(self) -> GradientRule:
        """Returns how the server applies a gradient."""
        raise NotImplementedError

    def simulation(self, size: int, seed: int = 0) -> GradientWorkers:
        rule = self.rule()
        sent = rule.bytes_sent(size)
        round_trip = self.round_trip_seconds(sent)
        arrivals = Arrivals(self.durations, self.workers, seed, round_trip, self.maximum_staleness)
        return GradientWorkers(rule, arrivals, sent)

    def functions(self, setup: Setup) -> GradientFunctions:
        single = setup.learner()
        simulation = self.simulation(SentPart.of(single).size(single.shards), setup.seed)
        return GradientFunctions(single, replace(simulation, skips=single.skips))


@dataclass(frozen=True)
class LocalStepAlgorithm(ParameterServerAlgorithm):
    """Base class of algorithms whose workers take local steps between updates to the server."""

    period: PositiveInt = 10
    """H: number of local steps between updates to the server."""

    def rule(self) -> UpdateRule:
        """Returns how the server uses an update."""
        raise NotImplementedError

    def merge_policy(self) -> MergePolicy:
        """Returns when updates change the server's parameters."""
        raise NotImplementedError

    def simulation(self, size: int, seed: int = 0) -> LocalStepWorkers:
        timeline = LocalStepTimeline(
            self.durations,
            self.workers,
            seed,
            self.period,
            self.merge_policy(),
            self.round_trip_seconds(2 * size),
            self.maximum_staleness,
        )
        return LocalStepWorkers(self.rule(), timeline, 2 * size)

    def functions(self, setup: Setup) -> LocalStepFunctions:
        # The learning rate depends on the step of the run, but a worker only counts its own steps.
        rate = with_learning_rate(setup.optimizer).learning_rate_schedule(setup.steps)
        single = setup.learner(rate=optax.constant_schedule(1.0))
        simulation = self.simulation(SentPart.of(single).size(single.shards), setup.seed)
        return LocalStepFunctions(single, simulation, rate)
