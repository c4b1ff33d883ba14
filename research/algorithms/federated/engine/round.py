"""One round of federated learning, in the order in which it happens, and the state that it changes.

    `client`        the server sends its parameters to each client k of the round
    `_run_client`   the client trains, and sends its update Δ_k with the weight p_k
    `run_clients`   devices add up Σ p_k·Δ_k, or keep the updates side by side for a robust rule
    `run_server`    the server aggregates the updates, and takes a step

The clients' part is written for one device of the mesh axis `replica`. The partitioner handles the
other axes. Clients that fail, or whose update is not finite, have weight 0. Random numbers depend
only on (seed, round, client), not on the other clients or on the device.

A step of a run is a round. Its batch is [clients, ...], split over the mesh axis `replica`, and has
every example of the clients once. A client's model may be split over all other axes.

Communication over `replica`: an all-reduce of the sums. If a stage of the aggregation needs all
updates side by side, there is an all-gather of the updates instead. If clients keep a state, it is
sent to the device that computes the client, and back.

A device computes its clients one after another, or in groups side by side (`vmap`). Each group's
updates are added to a sum, so that a device stores the updates of one group at most.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple, Protocol

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from research.aggregation.stages import size_of
from research.aggregation.updates import finite
from research.algorithms.federated.engine.aggregation import (
    AggregatedUpdate,
    Aggregation,
    SeparateUpdates,
    combine_separate,
)
from research.algorithms.federated.engine.method import (
    Client,
    ClientTraining,
    FederatedMethod,
    LocalBatches,
    MeanUpdate,
    Server,
    add_sums,
    combine_sums,
)
from research.algorithms.federated.engine.parts import fill, select_like
from research.base import Tree
from research.communication.collective import DEVICE, SPLIT, Replicas, on_devices
from research.methods.engine import Engine
from research.methods.fixed_parameters import EVERYTHING, where_fixed
from research.methods.integer_means import as_summand, from_mean
from research.methods.local_update import LocalUpdate
from research.methods.stack import (
    stack_copies,
    stacked_sharding,
    with_leading_axis,
    with_model_at,
    zeros_of,
)
from research.methods.state import Batch, StepMetrics, Sums
from research.models.wrapping.own_collectives import without_manual_axes
from research.parallel.spmd.fsdp import shardings_of
from research.parallel.spmd.layout import abstract
from research.parallel.spmd.side_by_side import side_by_side
from research.parallel.weight_rules.optimizer_sharding import state_shardings

ALL_EXAMPLES = "all_examples"
"""The entry in which a step's round has the number of examples of all clients, in each row."""


class FederatedState(NamedTuple):
    """The state of the server and of all clients between two rounds."""

    step: jax.Array  # [] int32: number of rounds so far
    parameters: Tree  # of the server; [models, ...] if it has several models
    buffers: Tree  # of the server: statistics of BatchNorm
    optimizer: Tree  # of the server
    server: Tree  # other arrays of the server, such as SCAFFOLD's c
    clients: Tree  # [population, ...]: client states, split over `replica` if it divides them
    dropped: jax.Array  # [] int32: clients that did not answer, summed over all rounds
    stages: Tree  # of the aggregation stages, by name


class WithStatistics(NamedTuple):
    """The state of a client that keeps its own statistics of BatchNorm."""

    state: Tree  # of the algorithm
    statistics: Tree  # buffers, with None in place of constants


class Population(NamedTuple):
    """Numbers of clients."""

    clients: int  # all clients
    cohort: int  # clients that a round has room for
    min_clients: int = 1  # clients that must answer; with fewer, a round has no effect


def _like_parameters(
    tree: Tree, parameters: Tree, change: Callable[[Any], Any] = lambda sharding: sharding
) -> Tree:
    """Returns the shardings of `tree`: for arrays with the name of a parameter, that parameter's
    sharding after `change`. Other arrays are replicated."""
    by_path = dict(jax.tree_util.tree_leaves_with_path(parameters))
    replicated = NamedSharding(jax.tree.leaves(parameters)[0].mesh, P())
    return jax.tree_util.tree_map_with_path(
        lambda path, _: change(by_path[path]) if path in by_path else replicated, tree
    )


class UpdateSums(NamedTuple):
    """Sums over the clients that answered."""

    weight: jax.Array  # Σ p_k
    updates: Tree  # Σ p_k·(delta, extra); () if updates are stored side by side
    buffers: Tree  # Σ p_k·as_summand(buffers); 0 for constants
    metrics: Sums  # of all local steps
    answered: jax.Array  # number of clients


def sum_over_clients(
    run_client: Callable[..., tuple[UpdateSums, Tree]], width: int, *clients: Tree
) -> tuple[UpdateSums, Tree]:
    """Calls `run_client` for the `clients` [clients, ...] of a device, `width` at a time.

    Returns the sum of its first results, and its second results as [clients, ...].
    """
    num_clients = len(jax.tree.leaves(clients)[0])
    width = min(width, num_clients)
    groups = jax.tree.map(
        lambda rows: rows.reshape(num_clients // width, width, *rows.shape[1:]), clients
    )
    zeros, _ = zeros_of(run_client, *jax.tree.map(lambda rows: rows[0, 0], groups))

    def run_group(total: UpdateSums, group: Any) -> tuple[UpdateSums, Tree]:
        if width == 1:
            sums, outputs = run_client(*jax.tree.map(lambda rows: rows[0], group))
            total = add_sums(total, sums)
            return total, jax.tree.map(lambda output: output[None], outputs)
        sums, outputs = side_by_side(run_client)(*group)
        sums = combine_sums(partial(jnp.sum, axis=0), partial(jnp.max, axis=0), sums)
        return add_sums(total, sums), outputs

    sums, outputs = jax.lax.scan(run_group, zeros, groups)
    return sums, jax.tree.map(lambda x: x.reshape(num_clients, *x.shape[2:]), outputs)


def joined(examples: Batch) -> Batch:
    """Returns the examples of a device [examples, ...], which are divided among its rows [clients,
    share, ...]."""
    return jax.tree.map(lambda rows: rows.reshape(-1, *rows.shape[2:]), examples)


class ClientResults(NamedTuple):
    """Results that the clients of a round send to the server."""

    sums: UpdateSums
    separate: SeparateUpdates  # [clients, ...]; its updates are () if their sum is enough


class ServerModel(LocalUpdate, Protocol):
    """What a round needs of the model beside its local steps."""

    fixed: Tree

    def start(self, weights: Tree = None) -> tuple[Tree, Tree]: ...

    def metrics(
        self, step: jax.Array, sums: Sums, gradient_norm: jax.Array, parameter_norm: jax.Array
    ) -> StepMetrics: ...


class Round[Single: ServerModel](Engine[Single]):
    """The engine of federated learning. A subclass says how its clients take local steps."""

    model_fields = "parameters", "buffers"  # the optimizer is the server's own
    own_batches = True
    theory_covers_models = False
    sent = EVERYTHING
    """The parameters that clients and server send. Frozen ones have an update of 0."""
    byzantine: np.ndarray | None = None
    """Whether each client of the population is an attacker, if there is an attack."""
    examples: int | None = None
    """Number of training examples of all clients (None: only their shapes are known)."""

    def __init__(
        self,
        single: Single,
        algorithm: FederatedMethod,
        aggregation: Aggregation,
        optimizer: optax.GradientTransformation,
        num_clients: int,
    ):
        """The `optimizer` is the server's. A step may not know its `num_clients`, and gives 0."""
        super().__init__(single)
        self.algorithm = algorithm
        self.aggregation = aggregation
        self.optimizer = optimizer
        self._num_clients = num_clients
        devices = single.mesh.shape[DEVICE]
        cohort = algorithm.rows_per_round(num_clients, devices)
        least = aggregation.min_clients(algorithm.min_clients)
        self.population = Population(max(num_clients, algorithm.clients_per_round), cohort, least)
        self.models_per_device = cohort // devices
        self.width = algorithm.clients_side_by_side(self.models_per_device)
        """Number of clients that a device computes side by side."""

    @property
    def tolerates_faults(self) -> bool:
        """Whether updates that are not finite are left out. A robust rule expects them, and with
        privacy an error would reveal a single client. Otherwise they are bugs."""
        is_private = self.algorithm.privacy_needs() != "none"
        return self.aggregation.has_rule or is_private or self.byzantine is not None

    def too_many_faults(self, dropped: float, rounds: float) -> str | None:
        """Returns an explanation if the `dropped` updates are 20 more than 1 % of all."""
        if dropped <= 20 + 0.01 * self.algorithm.clients_per_round * rounds:
            return None
        return (
            f"{dropped:.0f} updates of clients were not finite, so the model does not learn from "
            "their data: check these data, or lower the learning rate"
        )

    def training(self, state: FederatedState, client: jax.Array) -> ClientTraining:
        """Returns the local steps of the `client` with this number, in the round after `state`."""
        raise NotImplementedError

    # The state ------------------------------------------------------------------------------------

    def initial(self, weights: Tree = None) -> FederatedState:
        one_model, buffers = self.single.start(weights)
        parameters = self._server_models(one_model, weights)
        server = self.algorithm.server_state(one_model, self._num_clients)
        clients = stack_copies(self._new_client(one_model, buffers), self.num_client_states)
        zero = jnp.zeros((), jnp.int32)
        optimizer = self.optimizer.init(parameters)
        stages = self.aggregation.init(self.algorithm.upload(parameters, server))
        return FederatedState(zero, parameters, buffers, optimizer, server, clients, zero, stages)

    def _server_models(self, first: Tree, weights: Tree) -> Tree:
        """Returns the initial parameters of the server, given those of its `first` model."""
        return first

    def _new_client(self, parameters: Tree, buffers: Tree) -> Tree:
        """Returns the initial state of a client."""
        return self.algorithm.client_state(parameters)

    @property
    def num_client_states(self) -> int:
        """Number of client states on the devices."""
        return self._num_clients

    def _placed(self) -> FederatedState:
        shapes = jax.eval_shape(self.initial)
        replicated = self.replicated
        buffers = self.single.shardings.buffers
        # Only a client in training needs the whole parameters of ZeRO's stage 1.
        one_model = shardings_of(self.single.shards)
        parameters = (
            one_model if self.copies is None else jax.tree.map(with_leading_axis, one_model)
        )
        model_shapes = abstract(shapes.parameters, parameters)
        of_client = one_model
        if isinstance(shapes.clients, WithStatistics):
            of_client = WithStatistics(one_model, buffers)
        divides = self.num_client_states % self.mesh.shape[DEVICE] == 0
        by_client = stacked_sharding if divides else with_leading_axis
        shardings = FederatedState(
            step=replicated,
            parameters=parameters,
            buffers=buffers,
            optimizer=state_shardings(shapes.optimizer, model_shapes, replicated),
            server=_like_parameters(shapes.server, one_model),
            clients=_like_parameters(shapes.clients, of_client, by_client),
            dropped=replicated,
            stages=state_shardings(shapes.stages, model_shapes, replicated),
        )
        return abstract(shapes, shardings)

    def load(self, state: FederatedState, info: Batch) -> Tree:
        """Returns the states of the clients of a round, [cohort, ...]."""
        return jax.tree.map(lambda table: jnp.take(table, info["client"], axis=0), state.clients)

    def store(
        self, state: FederatedState, info: Batch, client_states: Tree, parameters: Tree
    ) -> Tree:
        """Returns the states of all clients after a round. `client_states` [cohort, ...] are the
        new ones of the round's clients, and `parameters` the new parameters of the server."""
        return with_model_at(state.clients, info["client"], client_states)

    def extra_metrics(self, step: int, state: FederatedState) -> dict[str, Any]:
        """Returns the bytes that the server and its clients send in one round, and in all. With
        Poisson sampling, that is a round of the expected size."""
        download = self.algorithm.download(state.parameters, state.server)
        upload = self.algorithm.upload(state.parameters, state.server)
        download, upload = self.sent.take((download, upload))
        of_client = size_of(download) + self.aggregation.bytes_sent(upload)
        size = self.algorithm.clients_per_round * of_client
        return {"bytes_sent": size, "bytes_sent_total": step * size}

    # A round --------------------------------------------------------------------------------------

    def client(
        self, state: FederatedState, info: Tree, client_state: Tree, examples: Batch
    ) -> Client:
        """Returns the input of the algorithm's `client_update`. The `examples` are those of all
        clients of the device."""
        buffers = state.buffers
        if isinstance(client_state, WithStatistics):
            client_state, buffers = client_state.state, fill(client_state.statistics, buffers)
        return Client(
            self.training(state, info["client"]),
            state.parameters,
            buffers,
            state.server,
            client_state,
            LocalBatches(examples, info["order"]),
            info["steps"],
            info["examples"],
            jax.random.fold_in(self.single.key(state.step), info["client"]),
            info["client"],
            info.get("staleness", 0),
        )

    def _run_client(
        self, state: FederatedState, examples: Batch, check: bool, info: Tree, client_state: Tree
    ) -> tuple[UpdateSums, tuple[Tree, SeparateUpdates]]:
        """Returns one client's contribution to the sums, its new state, and its update if a stage
        needs all updates side by side. With `check`, an update that is not finite is left out."""
        client = self.client(state, info, client_state, examples)
        update = self.algorithm.client_round(client)
        message = (update.delta, update.extra)
        answered = info["present"]
        if check:
            answered &= finite((message, update.state))
        uniform = self.algorithm.weighting == "uniform"
        weight = update.weight * (1.0 if uniform else client.num_examples)
        weight = jnp.where(answered, weight, 0.0)
        message = self.aggregation.prepare(message, state.stages, state.step, info["client"])
        message = self.sent.zeroed(message)
        stacks = self.aggregation.stacks

        def weighted(array: jax.Array) -> jax.Array:
            return jnp.where(answered, weight * array, 0)

        def summand(_: jax.Array, old: jax.Array, new: jax.Array) -> jax.Array:
            return weighted(as_summand(old, new))

        buffers, kept = update.result.buffers, update.state
        if isinstance(client_state, WithStatistics):
            buffers, kept = (), WithStatistics(kept, select_like(client_state.statistics, buffers))
        zeros = jax.tree.map(lambda x: jnp.zeros(x.shape, jnp.float32), buffers)
        sums = UpdateSums(
            weight,
            () if stacks else jax.tree.map(weighted, message),
            self.single.with_statistics(zeros, summand, state.buffers, buffers),
            jax.tree.map(lambda x: jnp.where(answered, x, 0), update.result.metrics),
            answered.astype(jnp.float32),
        )
        new_state = jax.tree.map(lambda new, old: jnp.where(answered, new, old), kept, client_state)
        separate = jax.tree.map(lambda x: jnp.where(answered, x, 0), message) if stacks else ()
        return sums, (new_state, SeparateUpdates(separate, weight))

    def run_clients(
        self, state: FederatedState, info: Batch, client_states: Tree, examples: Batch
    ) -> tuple[ClientResults, Tree]:
        """Returns what the clients of a round send, and their new states. Arrays are
        [clients, ...], and `examples` [clients, share, ...].

        If updates are sent unchanged, their sum shows whether all of them are finite. Only if it is
        not finite, the round is computed again with a check of each update. For small models this
        check takes a seventh of a round.
        """
        devices, is_mean = Replicas(self.mesh.shape[DEVICE]), self.aggregation.is_mean
        is_private = self.algorithm.privacy_needs() != "none"

        def on_device(state: FederatedState, info: Batch, old_states: Tree, examples: Batch) -> Any:
            def run(check: bool) -> Any:
                run_client = partial(self._run_client, state, joined(examples), check)
                summed = partial(sum_over_clients, run_client, self.width, info, old_states)
                # A collective over `replica` would let a client into the updates of the others.
                return without_manual_axes(summed) if is_private else summed()

            first = sums, (new_states, updates) = run(check=not is_mean)
            if is_mean:
                is_finite = finite((sums.updates, sums.buffers, new_states)).astype(jnp.float32)
                with jax.named_scope("runs_0_1_of_1"):  # so estimates leave out the second run
                    sums, (new_states, updates) = jax.lax.cond(
                        devices.sum(is_finite) == devices.count,  # all must take the same branch
                        lambda: first,
                        lambda: run(check=True),
                    )
            maximum = partial(jax.lax.pmax, axis_name=DEVICE)
            total = combine_sums(devices.sum, maximum, self.sent.take(sums))
            return self.sent.fill(total, sums), new_states, updates

        sums, client_states, updates = on_devices(
            on_device, (state,), info, client_states, examples, out_specs=(P(), SPLIT, SPLIT)
        )
        return ClientResults(sums, updates), client_states

    @jax.named_scope("server")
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
        sums, updates = results
        aggregation, replicated = self.aggregation, (state.stages, state.step, secret)
        if aggregation.stacks:
            of_update = self.shardings.parameters, self.shardings.server
            result = combine_separate(
                aggregation,
                updates,
                info["client"],
                replicated,
                of_update,
                self.mesh.shape[DEVICE],
                self.sent,
            )
        else:
            result = aggregation.combine(sums.updates, sums.weight, info["client"], *replicated)
        enough = sums.answered >= self.population.min_clients
        enough &= result.num_updates >= aggregation.min_updates
        delta, extra = jax.tree.map(lambda x: jnp.where(enough, x, 0), result.update)
        stages = jax.tree.map(
            lambda new, old: jnp.where(enough, new, old), result.stages, state.stages
        )
        participation = sums.answered / self.population.clients
        is_weighted = self.algorithm.weighs_participation and self.algorithm.weighting == "examples"
        if ALL_EXAMPLES in info:
            participation = sums.weight / info[ALL_EXAMPLES][0]
        elif is_weighted and self.examples is not None:
            participation = sums.weight / float(self.examples)
        before = (state.parameters, state.server, state.optimizer)
        server = self.algorithm.server_update(
            Server(*before, self.optimizer), MeanUpdate(delta, extra, participation)
        )
        after = (server.parameters, server.state, server.optimizer_state)
        parameters, server_state, optimizer = jax.tree.map(
            lambda new, old: jnp.where(enough, new, old), after, before
        )
        # Neither noise nor weight decay moves a fixed parameter.
        parameters = where_fixed(
            self.single.fixed, lambda _, old: old, parameters, state.parameters
        )
        buffers = state.buffers
        if not self.algorithm.local_statistics:
            buffers = self.single.with_statistics(
                buffers,
                lambda old, total: jnp.where(enough, from_mean(old, total / sums.weight), old),
                sums.buffers,
            )
        parameters = jax.lax.optimization_barrier(parameters)
        norms = optax.tree.norm(delta), optax.tree.norm(parameters)
        metrics = self._metrics(state, sums, result, info, norms)
        sampled = jnp.sum(info["sampled"]) if "sampled" in info else self.population.cohort
        dropped = state.dropped + sampled - sums.answered.astype(jnp.int32)
        metrics["clients_dropped"] = dropped.astype(jnp.float32)
        return state._replace(
            step=state.step + 1,
            parameters=parameters,
            buffers=buffers,
            optimizer=optimizer,
            server=server_state,
            dropped=dropped,
            stages=stages,
        ), metrics

    def _metrics(
        self,
        state: FederatedState,
        sums: UpdateSums,
        result: AggregatedUpdate,
        info: Batch,
        norms: tuple[jax.Array, jax.Array],
    ) -> StepMetrics:
        metrics = self.single.metrics(state.step, sums.metrics, *norms)
        metrics["clients"] = sums.answered
        if self.aggregation.is_grouped and self.aggregation.has_rule:
            metrics["groups"] = result.num_updates
        if self.byzantine is not None:
            byzantine = jnp.asarray(self.byzantine)[info["client"]]
            metrics["byzantine"] = jnp.sum(byzantine, dtype=jnp.float32)
        return metrics
