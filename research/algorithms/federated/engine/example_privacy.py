"""The base of algorithms whose clients protect each of their examples by DP-SGD.

In a step, a client draws each of its examples with probability q, by a secret key of its own, and
adds up their clipped gradients (Abadi et al. 2016, arXiv:1607.00133, Alg. 1):

    s_k = Σ_{i ∈ B} g_i · min(1, C / ‖g_i‖₂)

An example is at one client only. So the run spends what a client spends that takes part in every
round. The numbers of the clients' examples count as public. If the data have persons or documents,
these take the place of examples everywhere (see `research.data.privacy_units`).
"""

from dataclasses import dataclass, field, replace
from math import ceil
from typing import Any, ClassVar, Self

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from research.algorithms.federated.engine.base import FederatedAlgorithm
from research.algorithms.federated.engine.local_training import training_of
from research.algorithms.federated.engine.method import Client, LocalBatches
from research.algorithms.federated.engine.round import ClientResults, FederatedState
from research.algorithms.federated.engine.run_round import RoundOfRun, split_client_info
from research.algorithms.private.engine.base import budget_of_units, check_separable, releases_of
from research.algorithms.private.engine.clipping import (
    ClippedSum,
    gradient_of_objective,
    per_example,
)
from research.algorithms.private.engine.mechanism import why_failed
from research.algorithms.setup import Setup
from research.algorithms.training import Training
from research.base import Tree
from research.base.configuration import InnerShare, PositiveFloat, PositiveInt, PositiveShare
from research.communication.collective import DEVICE
from research.data import IID, Dataset, FederatedDataset, Natural, Quantity
from research.data.dataset import by_unit
from research.errors import UserError
from research.methods.engine import Clipping
from research.methods.method import PrivacyNeeds
from research.methods.stack import zeros_of
from research.methods.state import Batch, StepMetrics, Sums
from research.parallel.spmd.layout import BatchLayout
from research.privacy import Account, Budget, Event, Groups, SimulationSeed, StepKeys, accounting
from research.privacy.accounting import Spent
from research.privacy.exact_noise import Grid
from research.privacy.keys import derive
from research.privacy.noise import KEY, KEY_WORDS, blocks, key_words

MICROBATCH = 16
"""Number of examples whose gradients are in memory at once."""
STEPS, SAMPLING, DROPOUT = 16, 17, 18
"""Purposes of the random numbers of a key. `research.privacy.noise` uses lower ones."""
NOT_FINITE = "examples_not_finite"
"""The metric that counts the examples which the clients of a round have dropped."""


@dataclass(frozen=True)
class ExamplePrivacy(FederatedAlgorithm):
    """Settings of algorithms that hide each example of a client, also from the server.

    The `state` of a client in `client_update` is its secret for this round, from `secret_of`.
    """

    epsilon: PositiveFloat = 3.0
    """ε: privacy budget for one example, or for one --data.person. Nobody spends more."""

    delta: InnerShare = 1e-5
    """δ: probability with which the guarantee may fail, below 1 / examples of a client."""

    clip_norm: PositiveFloat = 1.0
    """C: largest norm of the gradient of an example."""

    sampling_probability: PositiveShare = 0.1
    """q: probability with which a client draws each of its examples for a step."""

    noise_multiplier: PositiveFloat | None = None
    """z: standard deviation of the noise, in units of C (None: the smallest with which the budget
    lasts for --run.steps)."""

    seed: SimulationSeed | None = None
    """Makes noise and sampling repeatable, for simulations. The run then protects nobody, because
    config.json has the seed (None: secret random keys)."""

    examples_per_unit: PositiveInt | None = field(default=None, kw_only=True)
    """k: number of examples of a sampled person or document that are clipped together. A larger
    unit gives another sample in each step (None: 8, or 1 for sequences of tokens)."""

    protects_examples: ClassVar[bool] = True

    @property
    def steps_per_round(self) -> int:
        """Number of noisy sums that a client computes in a round."""
        return 1

    @property
    def budget(self) -> Budget:
        """The privacy budget for one example."""
        return Budget(self.epsilon, self.delta, "example")

    def privacy_needs(self) -> PrivacyNeeds:
        return "units of clients"

    def event(self, rounds: int = 1, before: Spent = ()) -> Event:
        """Returns the release of each step. Without a noise multiplier, it lasts for `rounds` after
        the releases `before`."""
        units = ceil(1 / self.sampling_probability)  # any number with one or more in a batch
        expected: Any = max(self.sampling_probability * units, 1)
        steps = rounds * self.steps_per_round
        budget = replace(self.budget, before=before)
        return budget.plan(units, expected, steps, self.noise_multiplier).event

    def check_delta(self, examples: int) -> None:
        """Raises UserError if δ allows publishing one of a client's `examples`."""
        self.budget.plan(examples, examples, 1, 1.0)

    def secret_of(self, key: bytes, client: int, size: int) -> np.ndarray:
        """Returns the secret of a `client` in the round with this `key`, uint32 [8 or more].
        The model has `size` parameters."""
        return key_words(derive(key, b"client", str(client).encode()))

    def noise_input(self, key: bytes, update: Tree, num_clients: int) -> np.ndarray:
        size = sum(leaf.size for leaf in jax.tree.leaves(update))
        return np.stack([self.secret_of(key, client, size) for client in range(num_clients)])

    def keys(self, setup: Setup) -> StepKeys:
        return StepKeys.of(setup.keys, self.seed)

    def clipped_sum(
        self, client: Client, parameters: Tree, key: jax.Array, grid: Grid | None = None
    ) -> ClippedSum:
        """Returns s_k for the step with this secret `key`. With a `grid`, it has integers."""
        model, positions = training_of(client).model, client.batches.order[0]  # all examples
        numbers = blocks(key, jnp.arange(len(positions), dtype=jnp.uint32), (0, SAMPLING, 0))[0]
        limit = min(int(self.event().sampling_probability * 2**32), 2**32 - 1)
        is_sampled = (numbers < np.uint32(limit)) & (positions > 0)
        # The batch has a secret random order, which the sensitivity of a `Grid` relies on.
        order = jnp.argsort(jnp.where(is_sampled, numbers, np.uint32(2**32 - 1)))
        sampled = jnp.pad(jnp.where(is_sampled, positions, 0)[order], (0, -len(order) % MICROBATCH))
        batches = LocalBatches(client.batches.examples, sampled.reshape(-1, MICROBATCH))
        dropout = jax.random.wrap_key_data(subkey(key, 0, DROPOUT)[:2], impl="threefry2x32")
        gradient = gradient_of_objective(model.objective, model.fixed)
        clip = per_example(gradient, Groups.of(parameters, False), grid, "per_example")
        parameters = model.gathered(parameters)

        def clipped(i: jax.Array) -> ClippedSum:
            keys = jax.random.split(jax.random.fold_in(dropout, i), MICROBATCH)
            rows = batches.at(i) | {"keys": keys}
            return clip((parameters, client.buffers), rows, jnp.full((1,), self.clip_norm))

        total: ClippedSum = client.loop(
            -(-jnp.sum(is_sampled) // MICROBATCH),
            len(batches.order),
            lambda i, total: jax.tree.map(jnp.add, total, clipped(i)),
            zeros_of(clipped, jnp.int32(0)),
        )
        counted = total.metrics.extras.statistics | {NOT_FINITE: total.dropped.astype(jnp.float32)}
        return total._replace(metrics=_with_statistics(total.metrics, counted))

    def prepare_data(self, data: Dataset, seed: int) -> Dataset:
        return super().prepare_data(self.by_unit(data), seed)

    def by_unit(self, data: Dataset) -> Dataset:
        """Returns `data` with a training row for each unit. Raises UserError for settings that need
        single examples."""
        units = by_unit(data, self.examples_per_unit, isinstance(self.partition, Natural))
        for option, is_used in {
            "attack": self.attack is not None,
            "fine-tuning-steps": self.fine_tuning_steps > 0,
            "partition": not isinstance(self.partition, Natural | IID | Quantity),
        }.items():
            if is_used and data.units is not None and units is not data:
                raise UserError(
                    f"this --algorithm.{option} needs single examples, and the unit of privacy is "
                    f"a {data.units.name}: leave it out"
                )
        return units

    def engine(self, setup: Setup) -> RoundOfRun:
        return PrivateClientRound(self, setup)

    def resolve(self, setup: Setup) -> Self:
        if isinstance(setup.data, FederatedDataset):
            self.check_delta(int(setup.data.train_clients.sizes.max()))
        if self.noise_multiplier is not None:
            return super().resolve(setup)
        event = self.event(max(setup.steps, 1), releases_of(setup.data.schema))
        return replace(super().resolve(setup), noise_multiplier=event.noise_multiplier)

    def build(self, setup: Setup) -> Training:
        if self.noise_multiplier is None:
            raise UserError("this algorithm has no noise multiplier yet: call `resolve` before")
        training = super().build(setup)
        engine: Any = training.engine
        training.account = Account(
            budget_of_units(self.budget, setup.data),
            self.event(),
            engine.ledger,
            engine.with_ledger,
            is_simulation=self.seed is not None,
            violations=setup.data.privacy_violations("example"),
        )
        training.account.steps_per_round = self.steps_per_round
        return training


def subkey(key: jax.Array, number: jax.Array | int, purpose: int = STEPS) -> jax.Array:
    """Returns one of many independent keys, uint32 [8], from the first 8 words of a secret."""
    counter = jnp.full((1,), number, jnp.uint32)
    return blocks(key[:KEY_WORDS], counter, (0, purpose, 0))[:KEY_WORDS, 0]


def _with_statistics(sums: Sums, statistics: dict[str, jax.Array]) -> Sums:
    return sums._replace(extras=sums.extras._replace(statistics=statistics))


def without_count(results: ClientResults) -> ClientResults:
    """Returns `results` without `NOT_FINITE`, which is not in the messages of real sites."""
    sums = results.sums.metrics
    others = {name: x for name, x in sums.extras.statistics.items() if name != NOT_FINITE}
    return results._replace(sums=results.sums._replace(metrics=_with_statistics(sums, others)))


class PrivateClientRound(RoundOfRun):
    """Gives each client its secret, and counts each round in the ledger."""

    algorithm: ExamplePrivacy
    _dropped = 0.0
    """Number of examples that were not finite in the `_rounds` of this start."""
    _rounds = 0

    def __init__(self, algorithm: ExamplePrivacy, setup: Setup):
        super().__init__(algorithm, setup)
        check_separable(self.single.built)

    def stop_reason(self, metrics: dict[str, float]) -> str | None:
        return super().stop_reason(metrics) or self._many_dropped(metrics)

    def _many_dropped(self, metrics: dict[str, float]) -> str | None:
        self._dropped += metrics.get(NOT_FINITE, 0.0)
        self._rounds += 1
        q, (clients, cohort, _) = self.algorithm.sampling_probability, self.population
        expected = q * (self.examples or 0) * cohort / clients
        return why_failed(self._dropped, self._rounds * self.algorithm.steps_per_round, expected, q)

    def clipping(self, rows: int) -> Clipping:
        """Returns how the clients of all devices clip a microbatch each, for `excess_influence`.
        Their microbatches have a fixed size, whatever the `rows` of a local batch are."""
        single = self.single

        def on_device(model: tuple[Tree, Tree], batch: Batch, bounds: jax.Array) -> Tree:
            parameters, buffers = model
            gradient = gradient_of_objective(single.objective, single.fixed)
            clip = per_example(gradient, Groups.of(parameters, False), None, "per_example")
            clipped = clip((single.gathered(parameters), buffers), batch, bounds)
            return jax.lax.psum(clipped.gradients, DEVICE)

        summed = jax.shard_map(
            on_device,
            in_specs=(P(), P(DEVICE), P()),
            out_specs=P(),
            axis_names={DEVICE},
            check_vma=False,
        )
        sharding = NamedSharding(self.mesh, P(DEVICE))
        return Clipping(summed, BatchLayout.of(sharding, MICROBATCH * self.mesh.shape[DEVICE]))

    def initial(self, weights: Tree = None) -> FederatedState:
        return self.with_ledger(super().initial(weights), accounting.empty())

    def advance(self, state: FederatedState, batch: Batch) -> tuple[FederatedState, StepMetrics]:
        info, secrets, examples = self._clients_of(state, batch)
        results, _ = self.run_clients(state, info, secrets, examples)
        after, metrics = self.run_server(state, info, results)
        return after, metrics | {NOT_FINITE: results.sums.metrics.extras.statistics[NOT_FINITE]}

    def _clients_of(self, state: FederatedState, batch: Batch) -> tuple[Batch, Tree, Batch]:
        info, examples = split_client_info(batch)
        return info, batch[KEY][info["client"]], examples  # the secrets are [population, ...]

    def run_server(
        self,
        state: FederatedState,
        info: Batch,
        results: ClientResults,
        secret: jax.Array | None = None,
    ) -> tuple[FederatedState, StepMetrics]:
        after, metrics = super().run_server(state, info, results)
        spent = accounting.add_event(self.ledger(state), self.algorithm.event())
        return self.with_ledger(after, spent), metrics
