"""The parts of a federated algorithm: the update of a client, and the update of the server.

In each round (`round.py`), some of the clients train:

    delta_k, extra_k, state_k = client_update(client k)       for every client k of the round
    delta = Σ_k p_k·delta_k / Σ_k p_k                         p_k: number of examples, or 1
    extra = Σ_k p_k·extra_k / Σ_k p_k
    server = server_update(server, delta, extra)

An algorithm is a subclass of `FederatedAlgorithm` with its own `client_update`, and its own
`server_update` if the server does more than one step of its optimizer. Both are pure functions.
`client_state` and `server_state` return the initial arrays that a client or the server keeps
between rounds. Settings that only some algorithms have are in `base.py`.

`client_update` receives a `Client` and returns a `ClientUpdate`. `server_update` receives the
`Server` and a `MeanUpdate`.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar, Literal, NamedTuple, Protocol, Self

import jax
import jax.numpy as jnp
import numpy as np
import optax

from research.aggregation import Attack
from research.aggregation.stages import StageFunctions
from research.algorithms.federated.engine.aggregation import build_chain
from research.algorithms.federated.engine.parts import fill, join, select_like
from research.base import Tree
from research.base.configuration import Decay, NonNegativeInt, PositiveInt, divisors
from research.base.meanings import STATE, declare
from research.data import Cohorts, Partition
from research.data.federated.cohorts import LocalWork, Sampling
from research.data.federated.partition import Automatic
from research.data.source import weighted
from research.errors import UserError
from research.hosts.group.log import inform_once
from research.losses import Totals
from research.losses.loss import divisor, mean_loss
from research.methods.method import Method
from research.methods.stack import zeros_of
from research.methods.state import Batch, Sums, TrainState, apply_gradients
from research.optimizers import SGD, Optimizer
from research.parallel.layer_stacks.paths import StackedLists
from research.parallel.library.choice.widths import Workload
from research.parallel.spmd.layout import constrain
from research.privacy.noise import key_words

if TYPE_CHECKING:  # mypy takes a field from the first base class, also if another one widens it
    CohortSampling = Sampling
else:
    CohortSampling = Literal["uniform", "weighted", "cyclic", "fixed"]


class MeanUpdate(NamedTuple):
    """The mean of what the clients of a round have sent, or the result of a robust rule."""

    delta: Tree
    """Mean of `ClientUpdate.delta`."""
    extra: Tree
    """Mean of `ClientUpdate.extra`."""
    participation: jax.Array  # [] float32, |S|/N: share of all clients that answered
    """With the algorithm's `weighs_participation`, their share of the weights of all clients."""


@dataclass(frozen=True)
class Server:
    """The server before or after a round."""

    parameters: Tree
    """The weights of the global model."""
    state: Tree
    """Other arrays that the server keeps between rounds; () for none."""
    optimizer_state: Tree
    """The state of `optimizer`."""
    optimizer: optax.GradientTransformation
    """The server's optimizer, which `step` applies."""

    def step(self, gradient: Tree, state: Tree | None = None) -> "Server":
        """Returns the server after one step of its optimizer, and with a new `state` if one is
        given.

        Reddi et al. 2021, *Adaptive Federated Optimization*, arXiv:2003.00295, Alg. 1: the mean of
        the clients' updates is the `gradient` of any optimizer.

            w ← w + optimizer(gradient)            SGD: w - η_g·gradient

        An update is (parameters before) - (parameters after the local steps). So SGD with learning
        rate 1 averages the clients' parameters, and with momentum it is FedAvgM. Adam, Yogi and
        Adagrad are FedAdam, FedYogi and FedAdagrad. Parameters without an update have a gradient of
        zero.
        """
        gradient = fill(gradient, jax.tree.map(jnp.zeros_like, self.parameters))
        parameters, optimizer_state = apply_gradients(
            self.optimizer, gradient, self.parameters, self.optimizer_state
        )
        state = self.state if state is None else state
        return Server(parameters, state, optimizer_state, self.optimizer)


def difference(a: Tree, b: Tree) -> Tree:
    """Returns a - b, for all arrays of two trees."""
    return jax.tree.map(jnp.subtract, a, b)


def zeros_like(tree: Tree) -> Tree:
    """Returns zeros with the shapes of `tree`."""
    return jax.tree.map(jnp.zeros_like, tree)


class Largest(NamedTuple):
    """A maximum among the sums of a round. As for these, zeros stand for no local step."""

    value: jax.Array
    steps: jax.Array  # [] float32: the number of local steps that it covers

    @property
    def or_lowest(self) -> jax.Array:
        """The value, or without steps one that no other is below."""
        dtype = self.value.dtype
        lowest = np.array(-np.inf if dtype.kind == "f" else np.iinfo(dtype).min, dtype)
        return jnp.where(self.steps > 0, self.value, lowest)


def combine_sums(
    add: Callable[..., jax.Array], maximum: Callable[..., jax.Array], *trees: Tree
) -> Tree:
    """Maps `add` over the arrays of some `trees`, and `maximum` over their `Largest` values."""

    def combined(*nodes: Tree) -> Tree:
        if not isinstance(nodes[0], Largest):
            return add(*nodes)
        return Largest(maximum(*(x.or_lowest for x in nodes)), add(*(x.steps for x in nodes)))

    return jax.tree.map(combined, *trees, is_leaf=lambda node: isinstance(node, Largest))


add_sums = partial(combine_sums, jnp.add, jnp.maximum)

ChangeGradient = Callable[[Tree, Tree], Tree]
"""`change_gradient(gradient, parameters)`: the gradient that a local step uses instead."""


class LastStep(NamedTuple):
    """A client's last step, if the loop over its other steps is faster without it."""

    is_apart: jax.Array  # [] bool: whether this client needs it
    training: "ClientTraining"
    in_loop: "ClientTraining"


class ClientTraining(Protocol):
    """How a client takes local steps: by a run's step, or by a user's own step."""

    @property
    def learning_rate(self) -> jax.Array: ...

    @property
    def momentum(self) -> float: ...

    @property
    def is_split(self) -> bool: ...

    def start(self, parameters: Tree) -> Tree:
        """Returns the state with which the optimizer of some `parameters` begins a round."""

    def step(
        self, before: TrainState, batch: Batch, key: jax.Array, change: ChangeGradient | None
    ) -> tuple[TrainState, Sums]:
        """Returns the model after a local step, and the metrics of the `batch`. A parameter for
        which `change` returns None does not train."""

    def sums(self, parameters: Tree, buffers: Tree, batch: Batch, key: jax.Array) -> Sums:
        """Returns only these metrics."""

    def gradient(
        self, parameters: Tree, buffers: Tree, batch: Batch, key: jax.Array
    ) -> tuple[Tree, jax.Array]:
        """Returns the gradient of the mean loss, and the number of targets in the `batch`."""

    def totals(self, parameters: Tree, buffers: Tree, batch: Batch) -> Totals:
        """Returns the totals of an evaluation."""

    def last_step(self, client: "Client") -> LastStep | None:
        """Returns the step that follows the loop over the batches of a `client`, if any."""


class LocalResult(NamedTuple):
    """Result of a client's local steps."""

    parameters: Tree
    buffers: Tree  # statistics of BatchNorm
    metrics: Sums  # of the training batches, each before its step, summed over steps


class ClientUpdate(NamedTuple):
    """The arrays that a client sends to the server, and those that it keeps."""

    result: LocalResult  # its metrics are logged, and its buffers averaged over clients
    delta: Tree  # like the parameters; its mean over clients is the server's gradient
    extra: Tree = ()  # other arrays that are averaged over clients
    state: Tree = ()  # what the client keeps until it takes part again
    weight: Any = 1.0  # [] float32: multiplies the client's weight in all means


class LocalBatches(NamedTuple):
    """Batches of a client, whose examples are among those of its device."""

    examples: Batch  # of all clients of the device, [examples, ...]
    order: jax.Array  # [max batches, batch] int32: positions in `examples`; 0 for padding

    def at(self, i: jax.Array) -> Batch:
        """Returns batch i, [batch, ...]. Padding has `weights` of 0, and repeats the batch's own
        examples, so that a model never sees those of another client."""
        positions = jax.lax.dynamic_index_in_dim(self.order, i, 0, keepdims=False)
        # XLA's partitioner ends the process at a gather from split positions.
        positions = constrain(positions, None)
        is_present = positions > 0  # the examples come first
        own = constrain(jnp.arange(len(positions)) % divisor(jnp.sum(is_present)), None)
        positions = constrain(positions[own], None)
        batch = jax.tree.map(
            lambda rows: rows.at[positions].get(mode="promise_in_bounds"), self.examples
        )
        return weighted(batch, is_present.astype(jnp.float32)) | {"padding": ~is_present}


class Client(NamedTuple):
    """One client in one round: what the server has sent, what the client has kept, and its data."""

    training: ClientTraining
    parameters: Tree  # the server's parameters
    buffers: Tree  # the server's statistics of BatchNorm
    server_state: Tree  # other arrays that the server sends to all clients; () for none
    state: Tree  # what the client has kept; () for nothing
    batches: LocalBatches  # for all local steps of this round
    num_steps: jax.Array  # [] int32, K: local steps in this round
    num_examples: jax.Array  # [] float32: number of the client's examples
    key: jax.Array  # for random numbers, different in each round and client
    id: jax.Array  # [] int32: position among all clients, from 0
    staleness: Any = 0  # [] int32: server steps since the client received its parameters

    @property
    def learning_rate(self) -> jax.Array:
        """Learning rate of the local steps in this round, [] float32."""
        return self.training.learning_rate

    @property
    def momentum(self) -> float:
        """Momentum of the local optimizer, if it is SGD."""
        return self.training.momentum

    @property
    def steps_per_epoch(self) -> jax.Array:
        """Local steps in one pass through the client's examples, [] int32."""
        batch_size = self.batches.order.shape[1]
        return jnp.ceil(self.num_examples / batch_size).astype(jnp.int32)

    @property
    def max_steps(self) -> int:
        """Number of batches that `batches` has room for."""
        return self.batches.order.shape[0]

    def train(
        self,
        parameters: Tree,
        change_gradient: ChangeGradient | None = None,
        frozen: Tree = (),
        steps: jax.Array | int | None = None,
        batch_index: Callable[[jax.Array], jax.Array] | None = None,
    ) -> LocalResult:
        """Trains from `parameters` for K steps (or `steps`) with the local optimizer:

            g ← change_gradient(∇ℓ(w; batch i), w)        i = 0, ..., K - 1
            w ← w + optimizer(g)                          SGD: w - η·g

        The optimizer starts with a new state. Step i uses batch i, or `batch_index(i)`.
        `parameters` may be a part of the model's parameters, if the other part is `frozen`.
        """

        def change(gradient: Tree, weights: Tree) -> Tree:
            gradient, weights = (select_like(parameters, tree) for tree in (gradient, weights))
            return change_gradient(gradient, weights) if change_gradient else gradient

        is_plain = change_gradient is None and not jax.tree.leaves(frozen)

        def step(training: ClientTraining, i: jax.Array, state: tuple[Tree, ...]) -> Any:
            trained, buffers, optimizer_state, metrics = state
            before = TrainState(i, join(trained, frozen), buffers, optimizer_state)
            batch = self.batches.at(batch_index(i) if batch_index else i)
            key = jax.random.fold_in(self.key, i)
            after, sums = training.step(before, batch, key, None if is_plain else change)
            metrics = add_sums(metrics, sums)
            return select_like(trained, after.parameters), after.buffers, after.optimizer, metrics

        metrics = self.zero_metrics(join(parameters, frozen))
        state = (parameters, self.buffers, self.training.start(parameters), metrics)
        count = self.num_steps if steps is None else steps
        is_in_order = steps is None and batch_index is None
        last = self.training.last_step(self) if is_in_order else None
        if last is None:
            state = self.loop(count, self.max_steps, partial(step, self.training), state)
        else:
            count -= last.is_apart
            state = self.loop(count, self.max_steps, partial(step, last.in_loop), state)
            last_step = partial(step, last.training, count)
            state = jax.lax.cond(last.is_apart, last_step, lambda same: same, state)
        trained, buffers, _, metrics = state
        return LocalResult(trained, buffers, metrics)

    def full_gradient(self, parameters: Tree) -> Tree:
        """Returns the gradient of the mean loss at `parameters`, over all batches of this round.
        With complete epochs this is the gradient over all examples of the client."""

        def add(i: jax.Array, state: tuple[Tree, jax.Array]) -> Any:
            total, count = state
            key = jax.random.fold_in(self.key, i)
            batch = self.batches.at(i)
            gradient, targets = self.training.gradient(parameters, self.buffers, batch, key)
            total = jax.tree.map(lambda t, g: t + targets * g, total, gradient)
            return total, count + targets

        zeros = jax.tree.map(jnp.zeros_like, parameters)
        initial = (zeros, jnp.zeros(()))
        total, count = self.loop(self.num_steps, self.max_steps, add, initial)
        return jax.tree.map(lambda t: t / divisor(count), total)

    def loss(self, parameters: Tree) -> jax.Array:
        """Returns the mean loss over all examples of the client at `parameters`, without
        dropout."""
        totals = self.totals(parameters, self.batches, self.steps_per_epoch)
        return mean_loss(totals)

    def totals(self, parameters: Tree, batches: LocalBatches, count: jax.Array) -> Totals:
        """Returns the totals over the first `count` of `batches`."""

        def of_batch(i: jax.Array) -> Totals:
            return self.training.totals(parameters, self.buffers, batches.at(i))

        zeros = zeros_of(of_batch, jnp.int32(0))
        return self.loop(count, len(batches.order), lambda i, total: total.add(of_batch(i)), zeros)

    def loop(
        self,
        count: jax.Array | int,
        max_count: int,
        step: Callable[[jax.Array, Any], Any],
        initial: Any,
    ) -> Any:
        """Returns the state after `step(i, state)` for i = 0, ..., `count` - 1, from the `initial`
        state. `count` is at most `max_count`.

        If a client's model is split over devices, its collective operations may involve the whole
        mesh. So all clients take `max_count` steps, and those beyond `count` have no effect.
        """
        if isinstance(count, int) or not self.training.is_split:
            return jax.lax.fori_loop(0, count, step, initial)

        def masked(i: jax.Array, state: Any) -> Any:
            return jax.tree.map(
                lambda new, old: jnp.where(i < count, new, old), step(i, state), state
            )

        return jax.lax.fori_loop(0, max_count, masked, initial)

    def zero_metrics(self, parameters: Tree) -> Sums:
        """Returns the metrics of no steps: zeros."""
        batch = self.batches.at(jnp.int32(0))
        return zeros_of(lambda w: self.training.sums(w, self.buffers, batch, self.key), parameters)


AVERAGING = SGD(learning_rate=1.0, schedule="constant", clip=None)
"""The default optimizer of the server. It averages the clients' parameters."""


@dataclass(frozen=True)
class FederatedMethod(Method):
    """The settings and the functions that a round calls."""

    partition: Partition = field(default=Automatic(), metadata=declare(STATE))
    """How the examples are divided among clients: iid, shards, dirichlet, natural, ... (auto:
    natural if the data name clients, and otherwise iid)."""

    clients_per_round: PositiveInt = 10
    """Number of clients that take part in a round, a multiple of --mesh.replica. The default of 10
    stands for all clients if there are fewer."""

    sampling: CohortSampling = "uniform"
    """How the clients of a round are chosen: uniform (at random), weighted (at random, by their
    number of examples), cyclic, or fixed (always the first ones)."""

    weighting: Literal["examples", "uniform"] = "examples"
    """Weight of a client in the mean: its number of examples, or 1 (uniform)."""

    server_optimizer: Optimizer = AVERAGING
    """Optimizer of the server, which uses the mean update as its gradient: sgd with learning rate 1
    averages the clients' parameters, adam is FedAdam."""

    failure_rate: Decay = 0.0
    """Fraction of the clients that do not answer, chosen at random in each round."""

    min_clients: PositiveInt = 1
    """Smallest number of clients that must answer in a round. With fewer, the run ends."""

    attack: Attack | None = None
    """Simulated attack by some clients (None: all are honest)."""

    fine_tuning_steps: NonNegativeInt = 0
    """Steps for which each client fine-tunes its model before the model is evaluated (0: none)."""

    schedule: Literal["scan", "vmap", "chunk", "auto"] | None = None
    """How a device computes its clients: one after another (scan), all side by side (vmap), in
    groups side by side (chunk), or the fastest of these (auto). With None, an accelerator takes
    small models side by side, as many as an estimate asks for."""

    width: PositiveInt | None = None
    """Number of clients in a group with schedule chunk (None: about 10)."""

    local_statistics: bool = field(default=False, kw_only=True)
    """Whether each client keeps its own statistics of BatchNorm, and sends none, as in FedBN (Li et
    al. 2021, arXiv:2102.07623). Otherwise the server averages them with the weights of updates."""

    # The algorithm: what a subclass overrides -----------------------------------------------------

    only_averages: ClassVar[bool] = True
    """Whether updates can only be averaged, not combined by other aggregation stages."""
    trains_server_model: ClassVar[bool] = True
    """Whether the server's parameters are a whole trained model."""
    has_personal_models: ClassVar[bool] = False
    """Whether each client has its own model (see `personal_model`)."""
    simulates_arrivals: ClassVar[bool] = False
    """Whether the algorithm itself decides when the updates of clients arrive."""
    weighs_participation: ClassVar[bool] = False
    """Whether `MeanUpdate.participation` is the round's share of all weights, instead of all
    clients. A server state that tracks the weighted mean of all clients' states needs this."""

    def client_update(self, client: Client) -> ClientUpdate:
        """Trains one client, and returns what it sends and keeps."""
        raise NotImplementedError

    def server_update(self, server: Server, mean: MeanUpdate) -> Server:
        """Returns the server after a round, given the mean of what its clients have sent."""
        return server.step(mean.delta)

    def for_stacks(self, lists: StackedLists) -> Self:
        """Returns the algorithm with the stored names of the parameters that its settings name."""
        return self

    def client_state(self, parameters: Tree) -> Tree:
        """Returns the initial arrays that each client keeps between rounds; () for none."""
        return ()

    def server_state(self, parameters: Tree, num_clients: int) -> Tree:
        """Returns the initial arrays that the server keeps beside its parameters; () for none."""
        return ()

    def personal_model(self, client: Client) -> Tree:
        """Returns the parameters of a client's own model."""
        return client.parameters

    def download(self, parameters: Tree, server_state: Tree) -> Tree:
        """Returns arrays with the shapes of what a client receives."""
        return parameters, server_state

    def upload(self, parameters: Tree, server_state: Tree) -> tuple[Tree, Tree]:
        """Returns arrays with the shapes of the `delta` and the `extra` that a client sends."""
        return parameters, server_state

    def num_server_models(self) -> int | None:
        """Returns the number of the server's models, if its parameters are [models, ...]. None: the
        server has one model, without that axis."""
        return None

    # Overridden by the classes in base.py ---------------------------------------------------------

    def local_work(self, batch_size: int) -> LocalWork:
        """Returns how long a client trains in a round: here one step with all its examples."""
        return LocalWork(batch_size=None)

    def optimizer_steps(self, cohorts: Cohorts) -> np.ndarray:
        """Returns the number of steps of each client's optimizer in a round, [clients]."""
        return cohorts.client_steps

    def client_round(self, client: Client) -> ClientUpdate:
        """Returns the update that a client sends, after all settings that change it."""
        return self.client_update(client)

    def stages(
        self, attack: Sequence[StageFunctions], num_clients: int
    ) -> tuple[StageFunctions, ...]:
        """Returns the stages that combine the updates of a round: here their mean."""
        return build_chain((), attack)

    def rows_per_round(self, num_clients: int, devices: int) -> int:
        """Returns the number of clients that a round has room for, a multiple of `devices`."""
        return self.clients_per_round

    def noise_input(self, key: bytes, update: Tree, num_clients: int) -> np.ndarray:
        """Returns what the noise of a round is computed from, given its secret `key` and the shapes
        of an `update`."""
        return key_words(key)

    # For the compiled functions and their batches -------------------------------------------------

    def for_clients(self, num_clients: int) -> Self:
        """Returns the algorithm whose default round has at most all clients (0: unknown)."""
        default = type(self).clients_per_round
        if self.clients_per_round != default or not 0 < num_clients < default:
            return self
        inform_once(f"a round has all {num_clients} clients, since there are fewer than {default}")
        return replace(self, clients_per_round=num_clients)

    def with_schedule(self, workload: Workload, per_device: int, batch_size: int) -> Self:
        """Returns the algorithm with the best schedule by estimate, unless it states one."""
        if self.schedule is not None:
            return self
        rows = self.local_work(batch_size).batch_size
        # The size of a whole client is unknown, and private updates must not depend on each other.
        is_open = rows is not None and self.privacy_needs() == "none"
        width = workload.num_models(divisors(per_device), batch_size) if is_open else 1
        if width == 1:
            return replace(self, schedule="scan")
        return replace(self, schedule="chunk", width=width)

    def clients_side_by_side(self, per_device: int) -> int:
        """Returns the number of clients that a device computes side by side, of its `per_device`
        clients. With `auto` it is 1 until the schedule is decided.

        Raises UserError for a width that does not divide `per_device`.
        """
        if self.schedule != "chunk":
            return per_device if self.schedule == "vmap" else 1
        widths = divisors(per_device)
        width = min(self.width or nearest_to_ten(widths), per_device)
        if width not in widths:
            raise UserError(
                f"--algorithm.width {width} does not divide the {per_device} clients of a device: "
                f"use one of {', '.join(map(str, widths))}"
            )
        return width

    def personalized(self, client: Client) -> Client:
        """Returns the client with the parameters and buffers of its own model.

        With `fine_tuning_steps` the client first trains the model on its own examples, as in Yu et
        al. 2020, *Salvaging Federated Learning by Local Adaptation*, arXiv:2002.04758. The steps go
        through the client's batches in a cycle.
        """
        parameters = self.personal_model(client)
        if self.fine_tuning_steps:
            tuned: Any = client.train(
                parameters, steps=self.fine_tuning_steps, batch_index=lambda i: i % client.num_steps
            )
            parameters, client = tuned.parameters, client._replace(buffers=tuned.buffers)
        return client._replace(parameters=parameters)


def nearest_to_ten(widths: list[int]) -> int:
    """Returns the number of clients side by side, of the possible `widths`, if none is set."""
    return min(widths, key=lambda width: abs(width - 10))
