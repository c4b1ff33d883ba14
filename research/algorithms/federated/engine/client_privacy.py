"""Differential privacy for clients (DP-FedAvg): its settings, and its rounds around a user's step.

McMahan et al. 2018, *Learning Differentially Private Recurrent Language Models*, arXiv:1710.06963,
Alg. 1. Each of N clients is in the random subset S of a round with probability q. The server adds
noise to the sum of the clipped updates Δ_k, and divides by the expected number of clients:

    Δ̄ = 1/(q·N) · (Σ_{k ∈ S} Δ_k · min(1, C / ‖Δ_k‖₂) + N(0, (z·C)²·I))

The code is in `research.privacy.release`.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Self

import jax

from research.algorithms.federated.engine.method import FederatedMethod
from research.algorithms.federated.engine.step import FederatedStep, size_of
from research.base import Tree
from research.base.configuration import InnerShare, PositiveFloat, choices
from research.base.spelling import spelled_as_arguments
from research.base.step_calls import SecretInputs
from research.data.sampling.random_streams import poisson_sample
from research.data.schema import Schema
from research.errors import BudgetReached, RunError, UserError
from research.methods.step_state import Inputs, State
from research.parallel.local_steps.local_step import LocalStep
from research.parallel.steps.jit import Jit
from research.privacy import Account, Budget, Event, SimulationSeed, StepKeys
from research.privacy.keys import NOISE
from research.privacy.release import Release
from research.run_folder.own_loop import OwnLoop


@dataclass(frozen=True)
class ClientPrivacy:
    """Hides whether a client took part, including all its examples."""

    epsilon: PositiveFloat = 8.0
    """ε: privacy budget for one client. The run ends before the round that would exceed it."""

    delta: InnerShare = 1e-5
    """δ: probability with which the guarantee may fail, below 1 / number of clients."""

    clip: PositiveFloat = 1.0
    """C: largest norm of a client's update."""

    noise_multiplier: PositiveFloat | None = None
    """z: standard deviation of the noise, in units of C (None: the smallest with which the budget
    lasts for --run.steps)."""

    exact_noise: bool = False
    """Whether sums and noise are exact integers. Otherwise, the low bits of floats reveal a little
    to attackers who know nearly all clients."""

    seed: SimulationSeed | None = None
    """Makes noise and sampling repeatable, for simulations. The run then protects nobody, because
    config.json has the seed (None: secret random keys)."""

    @property
    def budget(self) -> Budget:
        """The privacy budget for one client."""
        return Budget(self.epsilon, self.delta, "client")

    def budget_for(self, schema: Schema | None) -> Budget:
        """Returns the budget with the releases that a `schema` has made about the clients."""
        releases = schema.releases if schema is not None and schema.protects_clients else ()
        return replace(self.budget, before=tuple((Event(noise, 1.0), 1) for noise in releases))

    def resolve(
        self, clients: int, clients_per_round: int, rounds: int, schema: Schema | None = None
    ) -> Self:
        """Returns the record with its noise multiplier. Raises UserError for an impossible
        budget."""
        plan = self.budget_for(schema).plan(
            clients, clients_per_round, rounds, self.noise_multiplier
        )
        if self.noise_multiplier is not None:
            return self
        return replace(self, noise_multiplier=plan.event.noise_multiplier)

    def release(self, clients: int, clients_per_round: int) -> Release:
        """Returns the noisy sum of a round, as the privacy analysis describes it. The record must
        be resolved."""
        assert self.noise_multiplier is not None, "resolve comes first"
        plan = self.budget.plan(clients, clients_per_round, 0, self.noise_multiplier)
        exact_summands = plan.most if self.exact_noise else None
        return Release(self.clip, plan.event, plan.expected, exact_summands)


choices(ClientPrivacy, {"client": ClientPrivacy})


@dataclass(eq=False)
class DrawnRound:
    """A round of `PrivateRounds.batches`. Its clients and its noise are secret, and serve once."""

    number: int
    """The number of rounds that the state must have taken."""


class _DrawnInputs(Inputs, SecretInputs):
    """The inputs of a `DrawnRound`."""


class PrivateRounds(FederatedStep):
    """A step of `research.jit` with privacy for clients. It takes only its own `batches`."""

    _is_private = True

    def __init__(
        self,
        step: Jit,
        privacy: ClientPrivacy,
        with_privacy: Callable[[ClientPrivacy], FederatedMethod],
    ):
        # Only `batches` knows the number of clients and the noise. The state depends on neither.
        super().__init__(step, with_privacy(replace(privacy, noise_multiplier=1.0)))
        self._around = with_privacy(privacy).around
        self._num_clients = self._algorithm.clients_per_round
        self._privacy = privacy
        self._with_privacy = with_privacy
        self._account = self._account_for(Event(1.0, 1.0), violations=())
        self._drawn: DrawnRound | None = None
        """The only round that the step takes."""

    def _start(self, local: LocalStep, arrays: list[jax.Array]) -> State:
        for number in local.model.weights:
            if (array := local.roles.arrays[number]).dtype.itemsize < 4:
                raise UserError(
                    f"{array.name} is {array.dtype}, whose rounding could let an update exceed "
                    "the bound of privacy: keep the weights in float32, and cast them in the loss"
                )
        return super()._start(local, arrays)

    def _account_for(self, event: Event, violations: tuple[str, ...]) -> Account:
        return Account(
            self._privacy.budget,
            event,
            ledger_of=lambda own: own.stages["noise"],
            with_ledger=lambda own, ledger: own._replace(stages=own.stages | {"noise": ledger}),
            violations=violations,
        )

    def batches(
        self,
        state: Tree,
        *clients: Tree,
        steps: int,
        public_weights: bool | Sequence[str] = False,
        accept: str | Sequence[str] = (),
    ) -> Iterator[Tree]:
        """Returns an iterator over Poisson samples of your clients, for the rounds that remain.

        On average, a sample has `clients_per_round` clients. Unless you have stated the noise, it
        is the least with which all `steps` keep the budget.

        Args:
            state: the step's state, or a tuple of its arguments. It tells how many rounds are done.
            *clients: all clients, as in `{0: examples, 7: examples}`. If the step's batch has
                several arguments, give such a dict for each, and get tuples.
            steps: the number of rounds of the whole training.
            public_weights: the names of the arrays that `create` and the step bring along, such
                as pretrained weights, and that have never seen your data. True stands for all.
            accept: `simulated-privacy`, to train although ε does not hold, as with a `seed`.

        Raises:
            UserError: if ε may not hold, if no noise keeps the budget, or if the budget is spent.
            BudgetReached: from the iterator, before the round that would exceed the budget.
        """
        own = self._whole(state).algorithm
        violations = self._privacy_violations(self._privacy.seed, public_weights, accept)
        everyone = self._clients_in(clients or [None], "give `batches` all clients")
        expected = self._with_privacy(self._privacy).for_clients(len(everyone)).clients_per_round
        first = int(own.step)
        with spelled_as_arguments():
            privacy = self._privacy.resolve(len(everyone), expected, steps)
            account = self._account_for(privacy.release(len(everyone), expected).event, violations)
            last = account.end_of_loop(own, first, steps)

        self._clients = everyone
        self._num_clients = len(everyone)
        self._algorithm = replace(self._with_privacy(privacy), clients_per_round=expected)
        self._account = account
        self._keys = keys = StepKeys.of(None, privacy.seed)  # no noise may meet two different sums
        self._drawn = None
        self._engine.cache_clear()  # rounds and programs have the noise of earlier batches
        self._programs.cache_clear()

        def drawn() -> Iterator[Tree]:
            for number in range(first, last):
                batch = DrawnRound(number)
                self._drawn = batch if keys is self._keys else None
                yield batch if len(clients) == 1 else (batch,) * len(clients)
            if last < steps:
                raise BudgetReached(
                    f"round {last + 1} would exceed the budget of ε = {privacy.epsilon:g}: use "
                    f"steps={last}, or more noise"
                )

        return drawn()

    def _inputs(self, others: tuple[Tree, ...], named: dict[str, Tree]) -> tuple[LocalStep, Inputs]:
        local, _, given = self._beside_batch(others, named)
        drawn = self._drawn
        if drawn is None or any(each is not drawn for each in given):
            raise UserError(
                "ε holds only for clients that the step has drawn, each sample used once: write "
                "`for sample in step.batches(state, clients, steps=...)`"
            )
        for loop in OwnLoop.open_loops:
            loop.keep_private()
        numbers = [*self._clients]
        probability = self._account.event.sampling_probability
        rows = self._round(local).population.cohort
        chosen = poisson_sample(len(numbers), probability, self._keys.sampling(drawn.number), rows)
        members = [numbers[n] for n in sorted(chosen) if size_of(self._clients[numbers[n]])]
        # Any client with examples stands in for an empty sample, and takes no part.
        stand_in = next(number for number in numbers if size_of(self._clients[number]))
        sample = {number: self._clients[number] for number in members or [stand_in]}

        update = self._algorithm.upload(local.weights.of(local.state_shapes), ())
        key = self._keys.at(drawn.number, NOISE)
        secret = self._algorithm.noise_input(key, update, len(numbers))
        local, inputs = self._round_of(local, others, named, sample, secret)
        for name in () if members else ("present", "sampled", "steps"):
            inputs.batch.info[name][:] = 0
        return local, _DrawnInputs(*inputs)

    def _used(self, arguments: tuple[Tree, ...], state: State, inputs: Inputs) -> Inputs:
        assert self._drawn is not None
        rounds = int(state.algorithm.step)
        if self._drawn.number != rounds:
            raise UserError(
                f"these clients were drawn for round {self._drawn.number + 1}, but the state is at "
                f"round {rounds + 1}: call `step.batches` with the state that you train, after "
                "`restore_or`, and skip none of them"
            )
        if reason := self._round(self._first).too_many_faults(int(state.algorithm.dropped), rounds):
            raise RunError(reason)
        self._drawn = None  # two rounds with one noise reveal their difference
        return inputs

    def _metrics(self, state: State) -> dict[str, Tree]:
        return super()._metrics(state) | self._account.observe(state.algorithm)
