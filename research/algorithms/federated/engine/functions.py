"""The compiled functions of federated learning, and their interface to the training loop.

A step of the run is a round. The batch of a round is [clients,...], split over the mesh axis
`replica`. It has every example of the clients once. Each device computes its clients one after
another, and adds up their updates. Then the sums are reduced over `replica`. A client's model may
be split over all other axes of the mesh.

`round.py` has the round itself. This file compiles it, and stores the states of the clients.

Communication over `replica`: an all-reduce of the sums. If a stage of the aggregation needs all
updates side by side, there is an all-gather of the updates instead. If clients keep a state, it is
sent to the device that computes the client, and back.

`expected_messages` returns this communication by theory. `FederatedTraining` gives the functions to
the training loop, with evaluations by client.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from research.algorithms.federated.engine.aggregation import Aggregation
from research.algorithms.federated.engine.local_optimizer import local_optimizer, with_inputs
from research.algorithms.federated.engine.method import FederatedMethod, LocalBatches
from research.algorithms.federated.engine.round import (
    ClientResults,
    FederatedState,
    Population,
    RoundOfRun,
    WithStatistics,
    joined,
    shardings,
    states_of,
)
from research.algorithms.functions import Functions, State, with_model_at
from research.algorithms.setup import Setup
from research.algorithms.training import Training
from research.base import Tree
from research.base.configuration import option_name
from research.communication.collective import DEVICE, on_devices
from research.communication.message import Expected, expected_sum
from research.data import FederatedDataset, HeldOut, Source
from research.errors import UserError
from research.learner import Batch, StepMetrics
from research.learner.evaluation.totals import (
    MAX_LISTED,
    Sums,
    describe_spreads,
    evaluate_by_client,
    means,
    results_by_client,
    spread,
    sums_by_client,
    sums_of_personal_models,
)
from research.learner.placed_model import shardings_of
from research.learner.stack import stack_copies
from research.losses import Totals
from research.losses.loss import divisor
from research.parallel.compiling.collectives import wire_share
from research.parallel.spmd.layout import BatchLayout, batch_sharding, bytes_per_device
from research.privacy import Ledger
from research.privacy.keys import NOISE
from research.privacy.noise import KEY

NOT_FINITE = "clients_not_finite"
"""The metric that tells such clients from absent ones, in a run that has both."""
HELD_OUT = "held_"
"""Prefix of the names of held-out examples in a batch (see `HeldOut`)."""
CLIENT_INFO = (
    *("client", "present", "sampled", "steps", "examples", "order", "pieces", HELD_OUT + "order"),
    *("place", "staleness", "rank"),
)
"""Names of the arrays of a batch that describe a client. All others are examples."""


class FederatedFunctions(Functions):
    """Functions of a server and its clients, compiled for one mesh.

    `evaluate`, `model` and `parameters` use the server's model. If the server has several models,
    they use their mean.
    """

    own_batches = True
    takes_inputs = True
    theory_covers_models = False
    client_states_cross_devices = True
    """Whether the state of a client is sent over `replica` to the device that computes the client,
    and back."""

    def __init__(self, algorithm: FederatedMethod, setup: Setup):
        """Raises UserError for a model with BatchNorm, if the aggregation is not a plain mean."""
        single = setup.learner()
        super().__init__(single)
        algorithm = algorithm.for_stacks(single.lists)
        self.algorithm, self._keys = algorithm, algorithm.keys(setup)
        # The audits of privacy are for the program as it is written.
        self.takes_inputs = self._keys is None
        data, num_clients = setup.data, setup.data.num_clients
        self._devices = single.mesh.shape[DEVICE]
        cohort = algorithm.rows_per_round(num_clients, self._devices)
        self.models_per_device = cohort // self._devices
        byzantine, attack = None, []
        if algorithm.attack is not None:
            byzantine = algorithm.attack.choose_byzantine(num_clients, setup.seed)
            if update_attack := algorithm.attack.update_attack():
                attack = [update_attack.stage(byzantine)]
        stages = (each.unstacking(single.lists) for each in algorithm.stages(attack, num_clients))
        self.aggregation = Aggregation(tuple(stages), setup.seed)
        server = replace(algorithm.server_optimizer, average_decay=setup.optimizer.average_decay)
        least = self.aggregation.min_clients(algorithm.min_clients)
        self.population = Population(num_clients, cohort, least)
        self.copies = algorithm.num_server_models()
        self.round = RoundOfRun(
            algorithm,
            single,
            algorithm.clients_side_by_side(self.models_per_device),
            self.aggregation,
            single.fitted(with_inputs(server, single, setup.steps), is_outer=True),
            self.population,
            byzantine,
            len(data.train_clients.indexes) if isinstance(data, FederatedDataset) else None,
            local=local_optimizer(setup.optimizer, single, setup.steps),
        )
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
        self._compile()

    def _compile(self) -> None:
        shapes = jax.eval_shape(self._initial)
        divides = self.num_client_states % self._devices == 0
        has_several_models = self.copies is not None
        # Only a client in training needs the whole parameters of ZeRO's stage 1.
        model = self.single.shardings._replace(parameters=shardings_of(self.single.shards))
        self.define(shapes, shardings(shapes, model, has_several_models, divides))
        self.evaluate_personal: Any = self.jit(
            self._evaluate_personal, out_shardings=self.replicated
        )
        """`evaluate_personal(state, batch)`: the totals of each client's own model on its held-out
        examples in `batch` (see `HeldOut`), [cohort] each."""

    # The common interface -------------------------------------------------------------------------

    @property
    def personalizes(self) -> bool:
        """Whether each client is also evaluated with its own model."""
        return self._keeps_own_models or self.algorithm.fine_tuning_steps > 0

    @property
    def _keeps_own_models(self) -> bool:
        return self.algorithm.has_personal_models or self.algorithm.local_statistics

    def model(self, state: FederatedState) -> Any:
        return self.single.model(self._one_model(state))

    def parameters(self, state: FederatedState) -> Tree:
        return self.single.parameters(self._one_model(state))

    def _evaluated(self, state: FederatedState) -> tuple[Tree, Tree]:
        return self._one_model(state).parameters, state.buffers

    def extra_inputs(self, step: int) -> dict[str, np.ndarray]:
        """Returns the key of the noise, if the algorithm has client-level privacy."""
        if self._keys is None:
            return {}
        state, num_clients = self.abstract_state, self.population.clients
        update = self.algorithm.upload(state.parameters, state.server)
        key = self._keys.at(step, NOISE)
        return {KEY: self.algorithm.noise_input(key, update, num_clients)}

    def extra_metrics(self, step: int, state: FederatedState) -> dict[str, Any]:
        return self.round.traffic(state.parameters, state.server, step)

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
        if not self.round.tolerates_faults:
            return (
                f"the update of {missing:.0f} of this round's clients is not finite, so the model "
                "cannot learn from their data: look for NaN in these, lower the learning rate, or "
                "skip such batches with --optimizer.skip-non-finite True"
            )
        if self._simulates_absence or self.algorithm.attack:
            return None
        return self.round.too_many_faults(metrics["clients_dropped"], metrics.get("step", 0))

    def lack_of_answers(self, metrics: dict[str, float]) -> str | None:
        """Returns an explanation if too few clients answered, or None."""
        min_updates, min_clients = self.aggregation.min_updates, self.population.min_clients
        fix = "use more --algorithm.clients-per-round, or"
        if metrics["clients"] < min_clients:
            answered = f"{metrics['clients']:.0f} of {self.population.cohort} clients answered, and"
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
        state, cross = self.state_on_devices, self.client_states_cross_devices
        return expected_messages(self.round, state, cross)

    def ledger(self, state: FederatedState) -> Ledger:
        """Returns the record of the privacy budget spent so far."""
        return state.stages["noise"]

    def with_ledger(self, state: FederatedState, ledger: Ledger) -> FederatedState:
        """Returns the state with another record of the privacy budget."""
        return state._replace(stages={**state.stages, "noise": ledger})

    # A round --------------------------------------------------------------------------------------

    def _initial(self, weights: Tree = None) -> FederatedState:
        algorithm, count = self.algorithm, self.copies
        one_model, buffers = self.single.start(weights)
        parameters = one_model
        if count is not None:
            models = [self.single.start(weights, number)[0] for number in range(count)]
            parameters = jax.tree.map(lambda *leaves: jnp.stack(leaves), *models)
        server = algorithm.server_state(one_model, self.population.clients)
        of_client = algorithm.client_state(one_model)
        if algorithm.local_statistics:
            changed = self.single.changed_buffers
            statistics = jax.tree.map(lambda changes, x: x if changes else None, changed, buffers)
            of_client = WithStatistics(of_client, statistics)
        clients = stack_copies(of_client, self.num_client_states)
        return self.round.initial(parameters, buffers, server, clients)

    @property
    def num_client_states(self) -> int:
        """Number of client states on the devices."""
        return self.population.clients

    def _load(self, state: FederatedState, info: Batch) -> Tree:
        """Returns the states of the clients of a round, [cohort, ...]."""
        return states_of(state.clients, info)

    def _store(
        self, state: FederatedState, info: Batch, client_states: Tree, parameters: Tree
    ) -> Tree:
        """Returns the states of all clients after a round. `client_states` [cohort, ...] are the
        new ones of the round's clients, and `parameters` the new parameters of the server."""
        return with_model_at(state.clients, info["client"], client_states)

    def _one_model(self, state: FederatedState) -> Any:
        """Returns the state with the model to evaluate: the mean, if the server has several."""
        state = state._replace(parameters=self.single.trained(state), optimizer=())
        if self.copies is None:
            return state
        mean = jax.tree.map(lambda models: jnp.mean(models, axis=0), state.parameters)
        return state._replace(parameters=mean)

    def _step(self, state: FederatedState, batch: Batch) -> tuple[FederatedState, StepMetrics]:
        info, client_states, examples = self._clients_of(state, batch)
        result, client_states = self.run_clients(state, info, client_states, examples)
        after, metrics = self.run_server(state, info, result, batch.get(KEY))
        if not self.round.tolerates_faults and (self._simulates_absence or "sampled" in info):
            metrics[NOT_FINITE] = jnp.sum(info["present"]) - metrics["clients"]
        clients = self._store(state, info, client_states, after.parameters)
        return after._replace(clients=clients), metrics

    def _clients_of(self, state: FederatedState, batch: Batch) -> tuple[Batch, Tree, Batch]:
        """Returns the descriptions, the states and the examples of the clients of a round."""
        info, examples = split_client_info(batch)
        return info, self._load(state, info), examples

    def run_clients(
        self, state: FederatedState, info: Batch, client_states: Tree, examples: Batch
    ) -> tuple[ClientResults, Tree]:
        """Returns what the clients of a round send, and their new states [clients, ...].

        A client uses the server's parameters, buffers, `server`, step, and the states of the
        stages that it applies itself. Arrays are [clients, ...].
        """
        return self.round.run_clients(state, info, client_states, examples)

    def run_server(
        self,
        state: FederatedState,
        info: Batch,
        results: ClientResults,
        secret: jax.Array | None = None,
    ) -> tuple[FederatedState, StepMetrics]:
        """Returns the state after a round, with the old states of the clients, and the metrics.

        `secret` is the key of the round's noise, if the algorithm has client-level privacy.
        """
        with jax.named_scope("server"):
            return self.round.run_server(state, info, results, secret, self.shardings)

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
            client = self.round.client(state, own[0], own[1], examples)
            return self.algorithm.client_round(client).result.parameters

        models = _of_each_client(trained, (info, client_states), examples, state)
        return jnp.where(info["present"], info["client"], -1), models

    # Personal models ------------------------------------------------------------------------------

    def _evaluate_personal(self, state: FederatedState, batch: Batch) -> Totals:
        info, examples = split_client_info(batch)
        held_out = {
            name.removeprefix(HELD_OUT): examples.pop(name)
            for name in list(examples)
            if name.startswith(HELD_OUT)
        }
        client_states = self._load(state, info) if self._keeps_own_models else ()

        def on_device(
            state: FederatedState, info: Batch, client_states: Tree, own: Batch, held_out: Batch
        ) -> Totals:
            def evaluate(inputs: Any) -> Totals:
                info, client_state = inputs
                client = self.round.client(state, info, client_state, joined(own))
                client = self.round.personalized(client)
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


def expected_messages(
    round_: RoundOfRun, state: FederatedState, client_states_cross_devices: bool
) -> list[Expected]:
    """Returns the expected messages of a round. `state` has the shapes of what is on the devices.

    Each of n devices sends the sum of its clients' updates (P bytes) in an all-reduce. If a stage
    needs all updates side by side, it sends each update in an all-gather. If a client keeps a state
    of R bytes, the state is sent to the device that computes the client, and back.
    """
    mesh, algorithm = dict(round_.model.mesh.shape), round_.algorithm
    devices, cohort = mesh[DEVICE], round_.population.cohort
    delta = algorithm.upload(state.parameters, state.server)
    has_several_models = algorithm.num_server_models() is not None  # all of them are averaged
    buffers = () if algorithm.local_statistics else state.buffers
    update = round_.sent.take(state.parameters if has_several_models else delta)
    size = bytes_per_device((update, buffers))
    gather = wire_share("all-gather", devices) if devices > 1 else 0.0
    if round_.aggregation.stacks:
        purpose, formula = "updates side by side", "C P (n-1)/n, of C clients"
        messages = [Expected("all-gather", (DEVICE,), purpose, formula, cohort * size * gather)]
    else:
        messages = [expected_sum(mesh, (DEVICE,), "updates", "2 P (n-1)/n", size)]
    state_size = bytes_per_device(state.clients)
    if state_size == 0 or devices == 1 or not client_states_cross_devices:
        return messages
    num_client_states = jax.tree.leaves(state.clients)[0].shape[0]
    is_split = num_client_states % devices == 0
    per_device = num_client_states // (devices if is_split else 1)
    sent, formula = cohort * state_size / per_device * gather, "C R (n-1)/n, of C clients"
    if is_split:
        messages.append(Expected("reduce-scatter", (DEVICE,), "client states", formula, sent))
    return [*messages, Expected("all-gather", (DEVICE,), "new client states", formula, sent)]


EVALUATION_BATCH_SIZE = 512
"""Number of examples that --run.evaluate-batches counts as one batch, rounded up to a multiple of
the number of devices. (`--data.batch` is the batch size of a client.)"""


class ClientSums(NamedTuple):
    """The results of an evaluation, before they are divided by the number of targets."""

    total: Sums
    """Parts that add up to the sums over all clients."""
    by_client: Sums  # [clients] each
    personal: Sums | None = None  # the same for the clients' own models, if there are any


class FederatedTraining(Training):
    """Evaluates the server's model on the examples of each client, and the clients' own models if
    there are any."""

    functions: FederatedFunctions

    def __init__(self, algorithm: FederatedMethod, setup: Setup, functions: FederatedFunctions):
        mesh, cohort = setup.mesh, functions.population.cohort
        batch_size = -(-EVALUATION_BATCH_SIZE // mesh.size) * mesh.size
        super().__init__(
            setup,
            functions,
            lambda: algorithm.cohorts(setup),
            BatchLayout.of(NamedSharding(mesh, P("replica")), cohort),
            BatchLayout.of(batch_sharding(mesh, batch_size), batch_size),
            setup.batch_size // setup.optimizer.microbatches * mesh.shape["replica"],
        )
        self.algorithm = algorithm
        self._last_sums: tuple[Sums, Sums | None, tuple[str, ...]] | None = None
        """The last evaluation: the arguments of `results_by_client`."""

    @property
    def mean_client_steps(self) -> float | None:  # type: ignore[override]
        """Local steps in a round, averaged over all clients."""
        return self.batches.mean_steps

    def check_new_run(self) -> None:
        """Raises UserError if the clients' optimizer would end a round with unused batches, or
        would fine-tune at a rate of 0."""
        steps = self.algorithm.optimizer_steps(self.batches)
        if not steps.any():
            return
        schedule = self.functions.round.local.schedule
        if self.algorithm.fine_tuning_steps and schedule(self.setup.steps) == 0:
            raise UserError(
                "the learning rate is 0 after the last round, so --algorithm.fine-tuning-steps "
                "would change nothing in the last evaluation: set --optimizer.final-learning-rate"
            )
        unused = self.functions.round.local.unused_batches(self.functions.single.shards, steps)
        if unused.any():
            raise UserError(
                "the optimizer starts anew in each round, so optax.MultiSteps would lose "
                f"{unused.sum():,} of the clients' {steps.sum():,} local batches: use a larger "
                "batch with --optimizer.microbatches instead"
            )

    def _describe_rounds(self) -> str:
        return self.batches.summary()

    def summary(self) -> str:
        parts, attack = [self._describe_rounds()], self.algorithm.attack
        if self._reason_for_sums:
            parts.append(
                f"{self._reason_for_sums} evaluates all clients together, without the mean, the "
                "deviation and the worst tenth of the clients."
            )
        if self.functions.averages_statistics:
            parts.append("The server averages the clients' statistics of BatchNorm.")
        elif self.algorithm.local_statistics:
            parts.append(
                "Clients keep their statistics of BatchNorm. The server's model has the initial "
                "ones, so judge the run by the metrics personal_..."
            )
        if attack is not None:
            clients = self.data.num_clients
            name = option_name(attack)
            parts.append(
                f"{attack.num_byzantine(clients)} of {clients} clients are Byzantine: {name}."
            )
        return " ".join(parts)

    @property
    def _reason_for_sums(self) -> str:
        """The option for which evaluations return only sums over examples, or an empty text."""
        if self.setup.mesh.shape["stage"] > 1:
            return f"--mesh.stage {self.setup.mesh.shape['stage']}"
        loss = self.setup.loss
        return f"--loss {loss.name}" if loss.needs_whole_batch else ""

    def evaluate(self, state: State, split: str, limit: int = 0) -> dict[str, float]:
        """Returns the metrics over a split, and their spread over clients. If there is a backdoor
        attack, `backdoor_success` is its rate of success."""
        source, attack = getattr(self.data, split), self.algorithm.attack
        if self._reason_for_sums:
            metrics = self.evaluate_source(state, source, limit)
        else:
            metrics = self._evaluate_by_client(state, source, split, limit)
        with_trigger = None if attack is None else attack.trigger(source, self.data)
        if with_trigger is not None:
            attacked = self.evaluate_source(state, with_trigger, limit)
            metrics["backdoor_success"] = attacked["accuracy"]
        return metrics

    def _evaluate_by_client(
        self, state: State, source: Source, split: str, limit: int
    ) -> dict[str, float]:
        assert isinstance(self.data, FederatedDataset)
        sums = self.client_sums(state, source, split, limit)
        metrics = means(sums.total, self.has_perplexity) | evaluate_by_client(sums.by_client)
        if sums.personal is not None:
            metrics |= spread(sums.personal, "personal")
        self._last_sums = (sums.by_client, sums.personal, self.data.clients_of(split).names)
        return metrics

    def client_sums(self, state: State, source: Source, split: str, limit: int) -> ClientSums:
        """Evaluates the server's model on the examples of a split, and the clients' own models."""
        assert isinstance(self.data, FederatedDataset)
        clients = self.data.clients_of(split)
        of_examples, chosen = self.sums_of_examples(state, source, limit)
        sums = sums_by_client(of_examples, clients.owners[chosen], len(clients))
        if not self.functions.personalizes:
            return ClientSums(of_examples, sums)
        rows = self.batches.rows_per_device
        held_out = HeldOut(self.scored(source), clients, np.asarray(chosen), rows)
        of_personal_models = sums_of_personal_models(
            self.call("evaluate_personal"),
            state,
            held_out,
            self.batches,
            self.batch_layout.local_rows,
            self.batch_layout.place,
        )
        personal = sums_by_client(of_personal_models, held_out.clients, len(clients))
        return ClientSums(of_examples, sums, personal)

    def final_evaluation(
        self, state: State, metrics: dict[str, Any], limit: int = 0
    ) -> tuple[dict[str, Any], list[str]]:
        """Returns the results of each client, unless there are very many, and their spread."""
        lines = describe_spreads(metrics)
        if self._last_sums is None or metrics["clients_evaluated"] > MAX_LISTED:
            return {}, lines
        return {"clients": results_by_client(*self._last_sums)}, lines
