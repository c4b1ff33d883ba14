"""Base classes of federated algorithms, and the settings that several algorithms share.

`FederatedAlgorithm` is the base of all of them. It checks a `FederatedMethod`, and builds its
training. An algorithm also inherits the classes of the settings that it needs:

    LocalEpochSettings        local_epochs, stragglers, partial_work
    LocalStepSettings         the same, and local_steps
    AggregationSettings       aggregate
    ClientStorageSettings     client_storage
    PoissonSamplingSettings   sampling, with poisson as another choice
    UpdateOnlySettings        the last three, privacy and client_momentum

The classes also implement their settings, by methods of `FederatedAlgorithm`.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any, ClassVar, Literal, Self

import jax
import numpy as np

from research.aggregation import Clip, Stage
from research.aggregation.attacks import Mimic
from research.aggregation.robust import RobustRule
from research.aggregation.stages import Senders, StageFunctions, check_chain
from research.algorithms.algorithm import Algorithm
from research.algorithms.federated.engine.aggregation import build_chain
from research.algorithms.federated.engine.client_privacy import ClientPrivacy, PrivateRounds
from research.algorithms.federated.engine.client_storage import HostStorageRound, fits_on_device
from research.algorithms.federated.engine.method import (
    Client,
    ClientUpdate,
    nearest_to_ten,
    zeros_like,
)
from research.algorithms.federated.engine.run_round import MethodOfRun, RoundOfRun
from research.algorithms.federated.engine.step import FederatedStep
from research.algorithms.federated.engine.training import FederatedTraining
from research.algorithms.setup import Setup
from research.algorithms.training import Training
from research.base import Tree
from research.base.configuration import Decay, PositiveInt, Share, divisors, option_name
from research.data import Dataset, check_cohort, federate
from research.data.federated.cohorts import LocalWork, Sampling
from research.data.sampling.poisson import padded_batch_size
from research.errors import UserError
from research.hosts.group.processes import count
from research.methods.method import PrivacyNeeds
from research.methods.stack import check_divides
from research.optimizers import SGD, Optimizer
from research.parallel.spmd.mesh import MeshConfig
from research.parallel.steps.jit import Jit
from research.privacy import Account, StepKeys
from research.privacy.release import expected_mean


@dataclass(frozen=True)
class FederatedAlgorithm(MethodOfRun, Algorithm):
    """Base of algorithms that train on the data of clients. A step of the run is a round."""

    needs_data: ClassVar[bool] = True
    splits_batch: ClassVar[bool] = False
    allows_turns: ClassVar[bool] = False
    allows_streams: ClassVar[bool] = False
    shares_data: ClassVar[bool] = False

    def engine(self, setup: Setup) -> RoundOfRun:
        """Returns the engine of a run."""
        return RoundOfRun(self, setup)

    # The interface of all algorithms --------------------------------------------------------------

    def check(self, mesh: MeshConfig, optimizer: Optimizer, batch_size: int) -> None:
        super().check(mesh, optimizer, batch_size)
        if self.width is not None and self.schedule not in ("chunk", "auto"):
            raise UserError(
                f"--algorithm.width {self.width} needs --algorithm.schedule chunk: use that "
                "schedule, or --algorithm.width None"
            )
        self.check_min_clients(self.clients_per_round)
        if self.local_statistics and (self.simulates_arrivals or str(self.sampling) == "poisson"):
            raise UserError(
                "--algorithm.local-statistics True needs rounds with a fixed number of clients "
                "that start together: use --algorithm fedavg with another --algorithm.sampling"
            )
        if self.only_averages and isinstance(self.attack, Mimic):
            raise UserError(
                "--algorithm.attack mimic compares updates, and clients of this algorithm send "
                "other numbers beside them: use --algorithm.attack alie, or --algorithm fedavg"
            )

    def check_min_clients(self, answers: int) -> None:
        """Raises UserError if `min_clients` exceeds the number of possible `answers`."""
        if self.min_clients > answers:
            fix = f"--algorithm.min-clients {answers} or less" if answers else "fewer stragglers"
            raise UserError(
                f"--algorithm.min-clients {self.min_clients} is more than the {answers} clients of "
                f"a round that can answer: use {fix}"
            )

    def prepare_data(self, data: Dataset, seed: int) -> Dataset:
        federated = federate(data, self.partition)
        if self.attack is None:
            return federated
        return self.attack.poison(
            federated, self.attack.choose_byzantine(federated.num_clients, seed)
        )

    def resolve(self, setup: Setup) -> Self:
        algorithm = self.for_clients(setup.data.num_clients)
        if algorithm is not self:  # a robust rule, for example, may need more clients
            algorithm.check(MeshConfig(), setup.optimizer, setup.batch_size)
        devices = setup.mesh.shape["replica"]
        per_device = max(algorithm.rows_per_round(setup.data.num_clients, devices) // devices, 1)
        return algorithm.with_schedule(setup.workload(), per_device, setup.batch_size)

    def build(self, setup: Setup) -> Training:
        check_cohort(self.clients_per_round, setup.data.num_clients)
        if (count := self.num_models()) is not None:
            check_divides(count, setup.mesh, "clients a round", "--algorithm.clients-per-round")
        return FederatedTraining(self, setup, self.engine(setup))

    def around(self, step: Jit) -> FederatedStep:
        return FederatedStep(step, self)

    def num_models(self) -> int | None:
        return self.clients_per_round

    def examples_per_step(self, batch_size: int, client_examples: Callable[[], int]) -> int:
        work = self.local_work(batch_size)
        examples = client_examples() * work.epochs
        if work.max_steps is not None:
            examples = min(examples, work.max_steps * batch_size)
        return self.clients_per_round * examples

    def schedules(self, per_device: int) -> dict[str, Algorithm]:
        if self.schedule != "auto" or per_device == 1:
            return {}
        schedules: dict[str, Algorithm] = {"scan": replace(self, schedule="scan", width=None)}
        if widths := divisors(per_device)[1:-1]:
            width = self.width or nearest_to_ten(widths)
            name = f"chunk --algorithm.width {width}"
            schedules[name] = replace(self, schedule="chunk", width=width)
        return schedules | {"vmap": replace(self, schedule="vmap", width=None)}


@dataclass(frozen=True)
class LocalEpochSettings(FederatedAlgorithm):
    """Settings of algorithms whose clients train for some epochs in batches of --data.batch."""

    local_epochs: PositiveInt = 1
    """Number of passes through a client's examples in a round."""

    stragglers: Share = 0.0
    """Fraction of a round's clients that finish a random number of their epochs, from 1 to all."""

    partial_work: Literal["accept", "drop"] = "accept"
    """Whether the server accepts the updates of stragglers, as FedProx does, or drops them."""

    def local_work(self, batch_size: int) -> LocalWork:
        accepted = self.partial_work == "accept"
        return LocalWork(batch_size, self.local_epochs, None, self.stragglers, accepted)

    def check(self, mesh: MeshConfig, optimizer: Optimizer, batch_size: int) -> None:
        super().check(mesh, optimizer, batch_size)
        if self.partial_work == "drop":
            dropped = round(self.stragglers * self.clients_per_round)
            self.check_min_clients(self.clients_per_round - dropped)


@dataclass(frozen=True)
class LocalStepSettings(LocalEpochSettings):
    """Settings of algorithms whose clients may also stop within an epoch."""

    local_steps: PositiveInt | None = None
    """Largest number of local steps of a client in a round (None: all steps of its epochs)."""

    def local_work(self, batch_size: int) -> LocalWork:
        return super().local_work(batch_size)._replace(max_steps=self.local_steps)


@dataclass(frozen=True)
class AggregationSettings(FederatedAlgorithm):
    """Settings of algorithms whose updates may go through any chain of aggregation stages."""

    only_averages: ClassVar[bool] = False

    aggregate: tuple[Stage, ...] = ()
    """Aggregation stages, in the order in which they are applied to the updates. Unless the last
    one is a robust rule, the mean follows."""

    def stages(
        self, attack: Sequence[StageFunctions], num_clients: int
    ) -> tuple[StageFunctions, ...]:
        return build_chain(self.aggregate, attack)

    def takes_complex_weights(self) -> bool:
        return super().takes_complex_weights() and not self.aggregate

    def check(self, mesh: MeshConfig, optimizer: Optimizer, batch_size: int) -> None:
        super().check(mesh, optimizer, batch_size)
        senders = Senders(self.clients_per_round)
        for number, stage in enumerate(self.aggregate):
            senders = stage.check_senders(senders, self.aggregate[:number])
        check_chain(build_chain(self.aggregate), self.sampling, self.weighting)


@dataclass(frozen=True)
class ClientStorageSettings(FederatedAlgorithm):
    """Settings of algorithms whose clients keep a state between rounds."""

    client_storage: Literal["device", "host", "auto"] = "auto"
    """Memory for the states of the clients: device (split over --mesh.replica), host, or auto (host
    if they take more than a quarter of a device's free memory)."""

    def engine(self, setup: Setup) -> RoundOfRun:
        storage = self.client_storage
        if storage != "host":
            engine = super().engine(setup)
            if storage == "device" or fits_on_device(engine.abstract_state):
                return engine
        if count() > 1:
            raise UserError(
                f"--algorithm.client-storage {storage} uses the memory of one process, and there "
                f"are {count()}: use --algorithm.client-storage device, which splits it over "
                "--mesh.replica"
            )
        return HostStorageRound(self, setup)


@dataclass(frozen=True)
class PoissonSamplingSettings(FederatedAlgorithm):
    """Settings of algorithms whose rounds may have any number of clients, even none."""

    sampling: Sampling = "uniform"  # type: ignore[assignment]
    """How the clients of a round are chosen: uniform (at random), weighted (at random, by their
    number of examples), cyclic, fixed (always the first ones), or poisson (each client
    independently with the same probability)."""

    def rows_per_round(self, num_clients: int, devices: int) -> int:
        if self.sampling != "poisson":
            return super().rows_per_round(num_clients, devices)
        max_clients = padded_batch_size(num_clients, min(self.clients_per_round / num_clients, 1.0))
        return -(-max_clients // devices) * devices

    def num_models(self) -> int | None:
        return None if self.sampling == "poisson" else super().num_models()


@dataclass(frozen=True)
class UpdateOnlySettings(AggregationSettings, PoissonSamplingSettings, ClientStorageSettings):
    """Settings of FedSGD, FedAvg and FedProx, whose clients send nothing but their update."""

    privacy: ClientPrivacy | None = None
    """Differential privacy for clients (None: no privacy)."""

    client_momentum: Decay = 0.0
    """β: decay of the momentum that clients send instead of their updates, for a robust rule (0:
    clients send their updates)."""

    def privacy_needs(self) -> PrivacyNeeds:
        return super().privacy_needs() if self.privacy is None else "clients"

    def around(self, step: Jit) -> FederatedStep:
        if self.privacy is None:
            return super().around(step)
        return PrivateRounds(step, self.privacy, lambda privacy: replace(self, privacy=privacy))

    def client_state(self, parameters: Tree) -> Tree:
        return zeros_like(parameters) if self.client_momentum else ()

    def client_round(self, client: Client) -> ClientUpdate:
        """Returns the update, or with `client_momentum` β the momentum m_k of client k:

            m_k ← β·m_k + (1 - β)·Δ_k

        Karimireddy, He and Jaggi 2021, *Learning from History for Byzantine Robust Optimization*,
        arXiv:2012.10333, Alg. 2. The momenta of honest clients differ less than their updates, so a
        robust rule finds attackers more easily. In the paper, all workers take part in every round.
        Here the momentum of a client that rarely takes part is out of date.
        """
        update, beta = self.client_update(client), self.client_momentum
        if not beta:
            return update
        m = jax.tree.map(lambda m, delta: beta * m + (1 - beta) * delta, client.state, update.delta)
        return update._replace(delta=m, state=m)

    def stages(
        self, attack: Sequence[StageFunctions], num_clients: int
    ) -> tuple[StageFunctions, ...]:
        if self.privacy is None:
            return super().stages(attack, num_clients)
        release = self.privacy.release(num_clients, self.clients_per_round)
        mean = expected_mean(release.expected)
        return build_chain(self.aggregate, attack, release.stages(), mean)

    def keys(self, setup: Setup) -> StepKeys | None:
        return None if self.privacy is None else StepKeys.of(setup.keys, self.privacy.seed)

    def noise_input(self, key: bytes, update: Any, num_clients: int) -> np.ndarray:
        if self.privacy is None or not self.privacy.exact_noise:
            return super().noise_input(key, update, num_clients)
        release = self.privacy.release(num_clients, self.clients_per_round)
        return release.grid(update).sample(key)

    def check(self, mesh: MeshConfig, optimizer: Optimizer, batch_size: int) -> None:
        if self.privacy is not None:
            self._check_privacy()
        super().check(mesh, optimizer, batch_size)
        if self.client_momentum and self.sampling == "poisson":
            raise UserError(
                f"--algorithm.client-momentum {self.client_momentum} does not work with "
                "--algorithm.sampling poisson: use another sampling, or no client momentum"
            )
        robust = any(isinstance(stage, RobustRule) for stage in self.aggregate)
        if self.client_momentum and not robust:
            raise UserError(
                f"--algorithm.client-momentum {self.client_momentum} is for a robust rule, and "
                "--algorithm.aggregate has none: add one such as median, or use "
                f"--algorithm.server-optimizer.momentum {self.client_momentum}"
            )

    def _check_privacy(self) -> None:
        """Raises UserError unless a round releases a single clipped sum of independently sampled
        clients. Other rounds have no known privacy analysis."""
        if self.sampling != "poisson" or self.weighting != "uniform":
            raise UserError(
                "--algorithm.privacy client needs clients that are sampled independently and have "
                "equal weights: use --algorithm.sampling poisson --algorithm.weighting uniform"
            )
        others = [option_name(stage) for stage in self.aggregate if not isinstance(stage, Clip)]
        if others:
            raise UserError(
                "--algorithm.privacy client adds noise to the sum of clipped updates, and there is "
                f"no privacy analysis for {others[0]}: leave it out of --algorithm.aggregate"
            )
        if (
            self.privacy is not None
            and self.privacy.exact_noise
            and self.schedule not in ("scan", None)
        ):
            raise UserError(
                "--algorithm.privacy.exact-noise True needs updates that do not depend on other "
                f"clients, but --algorithm.schedule {self.schedule} computes several side by side: "
                "use scan"
            )
        if self.min_clients > 1:
            raise UserError(
                f"--algorithm.min-clients {self.min_clients} would end the run if few clients take "
                "part, but their number is private: use --algorithm.min-clients 1"
            )

    def resolve(self, setup: Setup) -> Self:
        resolved = super().resolve(setup)
        if self.privacy is None:
            return resolved
        clients, schema = setup.data.num_clients, setup.data.schema
        privacy = self.privacy.resolve(clients, resolved.clients_per_round, setup.steps, schema)
        return replace(resolved, privacy=privacy)

    def build(self, setup: Setup) -> Training:
        training = super().build(setup)
        if self.privacy is not None:
            engine = training.engine
            assert isinstance(engine, RoundOfRun)
            release = self.privacy.release(setup.data.num_clients, self.clients_per_round)
            training.account = Account(
                self.privacy.budget_for(setup.data.schema),
                release.event,
                engine.ledger,
                engine.with_ledger,
                is_simulation=self.privacy.seed is not None,
                violations=setup.data.privacy_violations(self.privacy.budget.unit),
            )
        return training


def check_sgd(optimizer: Optimizer, algorithm: str, reason: str) -> None:
    """Raises UserError if clients do not train by SGD. `reason` says why `algorithm` needs it."""
    if not isinstance(optimizer, SGD):
        raise UserError(
            f"--algorithm {algorithm} {reason}, and --optimizer is {option_name(optimizer)}: use "
            "--optimizer sgd, or --algorithm fedavg"
        )


def check_plain_sgd(optimizer: Optimizer, algorithm: str, reason: str) -> None:
    """Raises UserError if clients do not train by SGD without momentum."""
    check_sgd(optimizer, algorithm, reason)
    if getattr(optimizer, "momentum", 0):
        raise UserError(
            f"--algorithm {algorithm} {reason}, which --optimizer.momentum would change: use "
            "--optimizer.momentum 0"
        )
