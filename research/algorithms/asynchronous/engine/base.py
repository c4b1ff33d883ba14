"""Base classes of asynchronous algorithms.

    AsynchronousAlgorithm        workers with given speeds, and the network
      ParameterServerAlgorithm   workers that communicate with a server one by one
        GradientAlgorithm        workers that send gradients
        LocalStepAlgorithm       workers that take local steps, and then send an update

An algorithm is a subclass of the first, or of one of the last two.
"""

from dataclasses import dataclass, field

import optax

from research.algorithms.algorithm import Algorithm
from research.algorithms.asynchronous.engine.gradient_workers import GradientWorkers
from research.algorithms.asynchronous.engine.local_step_workers import LocalStepWorkers
from research.algorithms.asynchronous.engine.parameter_server import GradientRule, UpdateRule
from research.algorithms.asynchronous.engine.processes import GradientProcesses, LocalStepProcesses
from research.algorithms.asynchronous.engine.step import ServerStep
from research.algorithms.asynchronous.engine.virtual_time import (
    Arrivals,
    ConstantDurations,
    Durations,
    LocalStepTimeline,
    MergePolicy,
)
from research.algorithms.setup import Setup
from research.algorithms.training import Training, on_shared_batches
from research.base.configuration import NonNegativeFloat, NonNegativeInt, PositiveFloat, PositiveInt
from research.base.meanings import STATE, declare
from research.methods.engine import Engine
from research.methods.fixed_parameters import EVERYTHING
from research.methods.proven_update import ProvenUpdate
from research.methods.stack import check_divides
from research.optimizers import with_learning_rate
from research.parallel.steps.jit import Jit
from research.recipe import RunStep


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

    def engine(self, setup: Setup) -> Engine[RunStep]:
        """Returns the engine of a run."""
        raise NotImplementedError

    def build(self, setup: Setup) -> Training:
        check_divides(self.workers, setup.mesh, "workers", "--algorithm.workers")
        return on_shared_batches(setup, self.engine(setup))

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

    Their engine is a `ProcessEngine`, so that `research launch --engine ray` can run the workers as
    processes.
    """

    allows_turns = False

    maximum_staleness: NonNegativeInt | None = None
    """Maximum staleness that the server accepts (None: no limit). If it refuses an update, the
    worker fetches the server's parameters."""

    def workers_in_turn(self) -> int:
        return self.workers


@dataclass(frozen=True)
class GradientAlgorithm(ParameterServerAlgorithm):
    """Base class of algorithms whose workers send every gradient to the server."""

    def rule(self) -> GradientRule:
        """Returns how the server applies a gradient."""
        raise NotImplementedError

    def _arrivals(self, size: int, seed: int) -> Arrivals:
        """Returns the events for a model that sends so many bytes."""
        round_trip = self.round_trip_seconds(self.rule().bytes_sent(size))
        return Arrivals(self.durations, self.workers, seed, round_trip, self.maximum_staleness)

    def engine(self, setup: Setup) -> GradientProcesses:
        single = setup.run_step()
        arrivals = self._arrivals(single.sent.size(single.shards), setup.seed)
        return GradientProcesses(single, single.sent, self.rule(), arrivals, may_skip=single.skips)

    def around(self, step: Jit) -> ServerStep:
        def workers(single: ProvenUpdate) -> GradientWorkers[ProvenUpdate]:
            arrivals = self._arrivals(EVERYTHING.size(single.shards), seed=0)
            return GradientWorkers(single, EVERYTHING, self.rule(), arrivals, may_skip=True)

        return ServerStep(step, self, workers, self.rule())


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

    def _timeline(self, size: int, seed: int) -> LocalStepTimeline:
        """Returns the events for a model that sends so many bytes."""
        return LocalStepTimeline(
            self.durations,
            self.workers,
            seed,
            self.period,
            self.merge_policy(),
            self.round_trip_seconds(2 * size),
            self.maximum_staleness,
        )

    def engine(self, setup: Setup) -> LocalStepProcesses:
        # The learning rate depends on the step of the run, but a worker only counts its own steps.
        rate = with_learning_rate(setup.optimizer).learning_rate_schedule(setup.steps)
        single = setup.run_step(rate=optax.constant_schedule(1.0))
        timeline = self._timeline(single.sent.size(single.shards), setup.seed)
        return LocalStepProcesses(single, single.sent, self.rule(), timeline, rate)

    def around(self, step: Jit) -> ServerStep:
        def workers(single: ProvenUpdate) -> LocalStepWorkers[ProvenUpdate]:
            timeline = self._timeline(EVERYTHING.size(single.shards), seed=0)
            return LocalStepWorkers(single, EVERYTHING, self.rule(), timeline, rate=None)

        return ServerStep(step, self, workers, gradient_rule=None)
