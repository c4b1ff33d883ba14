"""The rounds of a run: its clients train the run's model, and may be attacked, fail or personalize.

`round.py` has the round itself. `expected_messages` returns its communication by theory.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from research.algorithms.federated.engine.aggregation import Aggregation
from research.algorithms.federated.engine.local_optimizer import local_optimizer, with_inputs
from research.algorithms.federated.engine.local_training import LocalTraining, training_of
from research.algorithms.federated.engine.method import Client, FederatedMethod, LocalBatches
from research.algorithms.federated.engine.round import FederatedState, Round, WithStatistics, joined
from research.algorithms.setup import Setup
from research.base import Tree
from research.base.configuration import option_name
from research.communication.collective import DEVICE, on_devices
from research.communication.message import Expected, expected_sum
from research.data import Cohorts, FederatedDataset
from research.errors import UserError
from research.losses import Totals
from research.losses.loss import divisor
from research.methods.state import Batch, StepMetrics
from research.parallel.compiling.collectives import wire_share
from research.parallel.spmd.layout import bytes_per_device
from research.privacy import Ledger, StepKeys
from research.privacy.keys import NOISE
from research.privacy.noise import KEY
from research.recipe import RunStep

NOT_FINITE = "clients_not_finite"
"""The metric that tells such clients from absent ones, in a run that has both."""
HELD_OUT = "held_"
"""Prefix of the names of held-out examples in a batch (see `HeldOut`)."""
CLIENT_INFO = (
    *("client", "present", "sampled", "steps", "examples", "order", "pieces", HELD_OUT + "order"),
    *("place", "staleness", "rank"),
)
"""Names of the arrays of a batch that describe a client. All others are examples."""


@dataclass(frozen=True)
class MethodOfRun(FederatedMethod):
    """A method whose clients a run draws."""

    def keys(self, setup: Setup) -> StepKeys | None:
        """Returns the keys of private sampling and noise (None: nothing is private)."""
        return None

    def cohorts(self, setup: Setup) -> Cohorts:
        """Returns the clients and the batches of each round."""
        data = setup.data
        assert isinstance(data, FederatedDataset), "prepare_data comes first"
        devices = setup.mesh.shape["replica"]
        keys = self.keys(setup)
        return Cohorts(
            data.train,
            data.train_clients,
            self.clients_per_round,
            self.local_work(setup.batch_size),
            setup.seed,
            self.sampling,
            self.failure_rate,
            devices,
            self.rows_per_round(data.num_clients, devices),
            None if keys is None else keys.sampling,
        )


class RoundOfRun(Round[RunStep]):
    """A server and its clients. Evaluations use the server's model, or the mean of its models."""

    takes_inputs = True

    def __init__(self, algorithm: MethodOfRun, setup: Setup):
        """Raises UserError for a model with BatchNorm, if the aggregation is not a plain mean."""
        single = setup.run_step()
        algorithm = algorithm.for_stacks(single.lists)
        data = setup.data
        attack = []
        if algorithm.attack is not None:
            self.byzantine = algorithm.attack.choose_byzantine(data.num_clients, setup.seed)
            if update_attack := algorithm.attack.update_attack():
                attack = [update_attack.stage(self.byzantine)]
        stages = algorithm.stages(attack, data.num_clients)
        aggregation = Aggregation(
            tuple(each.unstacking(single.lists) for each in stages), setup.seed
        )
        server = replace(algorithm.server_optimizer, average_decay=setup.optimizer.average_decay)
        optimizer = single.fitted(with_inputs(server, single, setup.steps), is_outer=True)
        super().__init__(single, algorithm, aggregation, optimizer, data.num_clients)

        self.sent = single.sent
        self.local = local_optimizer(setup.optimizer, single, setup.steps)
        self.copies = algorithm.num_server_models()
        if isinstance(data, FederatedDataset):
            self.examples = len(data.train_clients.indexes)
        self._keys = algorithm.keys(setup)
        # The audits of privacy are for the program as it is written.
        self.takes_inputs = self._keys is None
        if algorithm.local_statistics and not single.keeps_statistics:
            raise UserError(
                "--algorithm.local-statistics True needs a model with BatchNorm, and this one "
                "keeps no statistics: leave the option out"
            )
        self.averages_statistics = single.keeps_statistics and not algorithm.local_statistics
        if self.averages_statistics and not self.aggregation.is_mean:
            raise UserError(
                "this model keeps statistics of its batches, which are averaged over clients and "
                "do not go through --algorithm.aggregate: use --model.normalization group, or "
                "--algorithm.local-statistics True"
            )

    # The common interface -------------------------------------------------------------------------

    @property
    def personalizes(self) -> bool:
        """Whether each client is also evaluated with its own model."""
        return self._keeps_own_models or self.algorithm.fine_tuning_steps > 0

    @property
    def _keeps_own_models(self) -> bool:
        return self.algorithm.has_personal_models or self.algorithm.local_statistics

    def evaluated(self, state: FederatedState) -> tuple[Tree, Tree]:
        parameters = self.single.trained(state)
        if self.copies is not None:
            parameters = jax.tree.map(lambda models: jnp.mean(models, axis=0), parameters)
        return parameters, state.buffers

    def extra_inputs(self, step: int) -> dict[str, np.ndarray]:
        """Returns the key of the noise, if the algorithm has client-level privacy."""
        if self._keys is None:
            return {}
        state, num_clients = self.abstract_state, self.population.clients
        update = self.algorithm.upload(state.parameters, state.server)
        key = self._keys.at(step, NOISE)
        return {KEY: self.algorithm.noise_input(key, update, num_clients)}

    def check_predicts(self) -> None:
        algorithm = self.algorithm
        if algorithm.local_statistics or not algorithm.trains_server_model:
            setting = " with --algorithm.local-statistics" * algorithm.local_statistics
            raise UserError(
                f"{option_name(algorithm)}{setting} trains only the clients' own models, so that "
                "of the server predicts nothing useful: read the `personal_` metrics of `evaluate "
                "RUN`, or add --personal for the folder of a site"
            )

    def stop_reason(self, metrics: dict[str, float]) -> str | None:
        return self.lack_of_answers(metrics) or self._not_finite(metrics)

    @property
    def _simulates_absence(self) -> bool:
        algorithm = self.algorithm
        stragglers = getattr(algorithm, "stragglers", 0)  # only algorithms with epochs have them
        return bool(algorithm.failure_rate or stragglers)

    def _not_finite(self, metrics: dict[str, float]) -> str | None:
        """Returns an explanation if the round has lost updates that it should have had."""
        missing = metrics.get(NOT_FINITE, self.population.cohort - metrics["clients"])
        if missing <= 0:
            return None
        if not self.tolerates_faults:
            return (
                f"the update of {missing:.0f} of this round's clients is not finite, so the model "
                "cannot learn from their data: look for NaN in these, lower the learning rate, or "
                "skip such batches with --optimizer.skip-non-finite True"
            )
        if self._simulates_absence or self.algorithm.attack:
            return None
        return self.too_many_faults(metrics["clients_dropped"], metrics.get("step", 0))

    def lack_of_answers(self, metrics: dict[str, float]) -> str | None:
        """Returns an explanation if too few clients answered, or None."""
        min_updates, min_clients = self.aggregation.min_updates, self.population.min_clients
        fix = "use more --algorithm.clients-per-round, or"
        if metrics["clients"] < min_clients:
            answered = f"{metrics['clients']:.0f} of {self.population.cohort} clients answered, and"
            if self.aggregation.has_secure_sum and min_clients > self.algorithm.min_clients:
                return f"{answered} a secure sum needs {min_clients}: {fix} fewer failures"
            if min_updates == min_clients > 1:
                return (
                    f"{answered} the robust rule in --algorithm.aggregate needs {min_clients}: "
                    f"{fix} a smaller `byzantine` in that rule"
                )
            return f"{answered} --algorithm.min-clients is {min_clients}: {fix} a smaller minimum"
        if metrics.get("groups", min_updates) < min_updates:
            return (
                f"{metrics['groups']:.0f} groups of clients had enough answers, and the robust "
                f"rule in --algorithm.aggregate needs {min_updates}: {fix} more groups"
            )
        return None

    def step_warning(self, metrics: dict[str, float]) -> str | None:
        """Returns a warning if the aggregated update of the clients is exactly zero."""
        has_answers = metrics["clients"] > 0 and not self.lack_of_answers(metrics)
        if metrics["gradient_norm"] != 0 or not has_answers:
            return None
        return (
            "the update of the clients is exactly zero: unless a warm-up begins here, check the "
            "learning rate and the loss, or give them more local steps, since their optimizer "
            "starts anew in each round"
        )

    def expected_messages(self) -> list[Expected]:
        """Each of n devices sends the sum of its clients' updates (P bytes) in an all-reduce. If a
        stage needs all updates side by side, it sends each update in an all-gather. If a client
        keeps a state of R bytes, that is sent to the device that computes the client, and back."""
        state = self.state_on_devices
        mesh, algorithm = dict(self.mesh.shape), self.algorithm
        devices, cohort = mesh[DEVICE], self.population.cohort
        delta = algorithm.upload(state.parameters, state.server)
        has_several_models = algorithm.num_server_models() is not None  # all of them are averaged
        buffers = () if algorithm.local_statistics else state.buffers
        update = self.sent.take(state.parameters if has_several_models else delta)
        size = bytes_per_device((update, buffers))
        gather = wire_share("all-gather", devices) if devices > 1 else 0.0
        if self.aggregation.stacks:
            purpose, formula = "updates side by side", "C P (n-1)/n, of C clients"
            messages = [Expected("all-gather", (DEVICE,), purpose, formula, cohort * size * gather)]
        else:
            messages = [expected_sum(mesh, (DEVICE,), "updates", "2 P (n-1)/n", size)]
        state_size = bytes_per_device(state.clients)
        if state_size == 0 or devices == 1 or self.keeps_state_on_host:
            return messages
        num_client_states = jax.tree.leaves(state.clients)[0].shape[0]
        is_split = num_client_states % devices == 0
        per_device = num_client_states // (devices if is_split else 1)
        sent, formula = cohort * state_size / per_device * gather, "C R (n-1)/n, of C clients"
        if is_split:
            messages.append(Expected("reduce-scatter", (DEVICE,), "client states", formula, sent))
        return [*messages, Expected("all-gather", (DEVICE,), "new client states", formula, sent)]

    def ledger(self, state: FederatedState) -> Ledger:
        """Returns the record of the privacy budget spent so far."""
        return state.stages["noise"]

    def with_ledger(self, state: FederatedState, ledger: Ledger) -> FederatedState:
        """Returns the state with another record of the privacy budget."""
        return state._replace(stages={**state.stages, "noise": ledger})

    # A round --------------------------------------------------------------------------------------

    def _server_models(self, first: Tree, weights: Tree) -> Tree:
        if self.copies is None:
            return first
        models = [self.single.start(weights, number)[0] for number in range(self.copies)]
        return jax.tree.map(lambda *leaves: jnp.stack(leaves), *models)

    def _new_client(self, parameters: Tree, buffers: Tree) -> Tree:
        state = super()._new_client(parameters, buffers)
        if not self.algorithm.local_statistics:
            return state
        changed = self.single.changed_buffers
        statistics = jax.tree.map(lambda changes, x: x if changes else None, changed, buffers)
        return WithStatistics(state, statistics)

    def learning_rate(self, step: jax.Array) -> jax.Array:
        """Returns the learning rate of the local steps in a round, [] float32."""
        return jnp.asarray(self.local.schedule(step), jnp.float32)

    def training(self, state: FederatedState, client: jax.Array) -> LocalTraining:
        local, learning_rate = self.local, self.learning_rate(state.step)
        factor = jnp.asarray(local.factor(state.step), jnp.float32)
        is_split = self.mesh.size > self.mesh.shape[DEVICE]
        optimizer = local.in_round(state.step)
        return LocalTraining(
            self.single, optimizer, learning_rate, factor, local.momentum, is_split
        )

    def personalized(self, client: Client) -> Client:
        """Returns a `client` with its own model, for an evaluation.

        Fine-tuning is no round, and often follows the last one. So a schedule inside the optimizer
        starts again, and counts the steps of the fine-tuning.
        """
        training = training_of(client)._replace(optimizer=self.local.transformation)
        return self.algorithm.personalized(client._replace(training=training))

    def advance(self, state: FederatedState, batch: Batch) -> tuple[FederatedState, StepMetrics]:
        info, client_states, examples = self._clients_of(state, batch)
        result, client_states = self.run_clients(state, info, client_states, examples)
        after, metrics = self.run_server(state, info, result, batch.get(KEY))
        if not self.tolerates_faults and (self._simulates_absence or "sampled" in info):
            metrics[NOT_FINITE] = jnp.sum(info["present"]) - metrics["clients"]
        clients = self.store(state, info, client_states, after.parameters)
        return after._replace(clients=clients), metrics

    def _clients_of(self, state: FederatedState, batch: Batch) -> tuple[Batch, Tree, Batch]:
        """Returns the descriptions, the states and the examples of the clients of a round."""
        info, examples = split_client_info(batch)
        return info, self.load(state, info), examples

    # A look inside --------------------------------------------------------------------------------

    def plain_batches(self, batch: Batch) -> Batch:
        """Returns the first local batch of each client."""
        info, examples = split_client_info(batch)

        def first(order: jax.Array, examples: Batch) -> Batch:
            return LocalBatches(examples, order).at(jnp.int32(0))

        return _of_each_client(first, info["order"], examples)

    def every_batch(self, batch: Batch) -> Batch:
        info, examples = split_client_info(batch)

        def of_client(client: Batch, examples: Batch) -> Batch:
            order = client["order"]
            numbers = jnp.arange(len(order)) % divisor(client["steps"])  # none has only padding
            return jax.lax.map(LocalBatches(examples, order).at, numbers)

        batches = _of_each_client(of_client, info, examples)  # [clients, batches, rows, ...]
        return jax.tree.map(lambda leaf: jax.lax.collapse(leaf, 0, 2), batches)

    def local_models(self, state: FederatedState, batch: Batch) -> tuple[Any, Tree]:
        """Returns the models of a round's clients after their local steps."""
        info, client_states, examples = self._clients_of(state, batch)

        def trained(own: Any, examples: Batch, state: FederatedState) -> Tree:
            client = self.client(state, own[0], own[1], examples)
            return self.algorithm.client_round(client).result.parameters

        models = _of_each_client(trained, (info, client_states), examples, state)
        return jnp.where(info["present"], info["client"], -1), models

    # Personal models ------------------------------------------------------------------------------

    def personal_totals(self, state: FederatedState, batch: Batch) -> Totals:
        """Returns the totals of each client's own model on its held-out examples in `batch` (see
        `HeldOut`), [cohort] each."""
        info, examples = split_client_info(batch)
        held_out = {
            name.removeprefix(HELD_OUT): examples.pop(name)
            for name in list(examples)
            if name.startswith(HELD_OUT)
        }
        client_states = self.load(state, info) if self._keeps_own_models else ()

        def on_device(
            state: FederatedState, info: Batch, client_states: Tree, own: Batch, held_out: Batch
        ) -> Totals:
            def evaluate(inputs: Any) -> Totals:
                info, client_state = inputs
                client = self.client(state, info, client_state, joined(own))
                client = self.personalized(client)
                pieces = LocalBatches(joined(held_out), info["held_order"])
                return client.totals(client.parameters, pieces, info["pieces"])

            return jax.lax.map(evaluate, (info, client_states))

        return on_devices(on_device, (state,), info, client_states, examples, held_out)


def _of_each_client(
    function: Callable[..., Tree], clients: Tree, examples: Batch, *shared: Tree
) -> Tree:
    """Returns `function(client, examples of its device, *shared)` for `clients` [clients, ...]."""

    def on_device(shared: Tree, clients: Tree, examples: Batch) -> Tree:
        return jax.lax.map(lambda each: function(each, joined(examples), *shared), clients)

    return on_devices(on_device, (shared,), clients, examples)


def split_client_info(batch: Batch) -> tuple[Batch, Batch]:
    """Splits a `batch` into the arrays that describe clients, and the examples of all clients."""
    info = {name: leaf for name, leaf in batch.items() if name in CLIENT_INFO}
    return info, {name: leaf for name, leaf in batch.items() if name not in (*CLIENT_INFO, KEY)}
