"""Clients around a user's own step, with the round and the aggregation that runs have.

The step is the clients' local step. Its state has three parts:

    trained weights       the server's parameters
    optimizer and keys    begin anew for each client in each round
    all else it changes   is averaged over the clients, as the statistics of BatchNorm are
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, fields
from functools import cache, cached_property, partial
from typing import NamedTuple, NoReturn

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from research.algorithms.around_step import (
    AlgorithmStep,
    CheckedBatches,
    Inputs,
    State,
    arrays_in,
    is_schedule,
    key_of_step,
)
from research.algorithms.federated.engine.aggregation import Aggregation
from research.algorithms.federated.engine.method import ChangeGradient, FederatedMethod
from research.algorithms.federated.engine.parts import fill
from research.algorithms.federated.engine.round import FederatedState, Population, Round, shardings
from research.algorithms.functions import with_model_at
from research.base import Tree
from research.communication.collective import DEVICE
from research.errors import RunError, UserError, in_one_line, place_of_error
from research.hosts.group.log import warn_of_cost
from research.learner import Batch, StepMetrics, Sums, TrainState
from research.learner.stack import check_divides, stack_copies
from research.losses import Totals
from research.models.model import Extras
from research.parallel.jaxprs.surroundings import OUTERMOST, Padding
from research.parallel.local_steps.local_step import LocalStep
from research.parallel.steps.jit import Jit

OF_RUNS = (
    *("sampling", "failure_rate", "stragglers", "attack", "privacy"),
    *("fine_tuning_steps", "local_statistics"),
)
"""The settings for which a run chooses or evaluates the clients itself."""
MANY_SIZES = 3
"""Number of different short batches above which their compilation is worth a warning."""
TINY_GRADIENT = 2.0**-20
"""The entries of a gradient that no optimizer clips."""


@jax.tree_util.register_static
class _ShortSizes(frozenset[int]):
    """The sizes of the clients' short last batches. The round has a copy of the step for each."""


class _Answers(NamedTuple):
    """The clients of a round, and whether each has sent a finite update."""

    clients: np.ndarray
    is_finite: jax.Array


class FederatedStep(AlgorithmStep):
    """A step of `research.jit` whose calls are rounds. Each takes `{number: examples}`."""

    def __init__(self, step: Jit, algorithm: FederatedMethod):
        _check_settings(algorithm)
        super().__init__(step, algorithm, algorithm.clients_per_round)
        self._algorithm = algorithm
        self._num_clients: int = getattr(algorithm.partition, "num_clients", 0)
        self._sizes: set[int] = set()
        """The numbers of examples that clients have had so far."""
        self._round = cache(self._new_round)
        self._last_round: _Answers | None = None

    def _new_round(self, local: LocalStep) -> "_RoundOfStep":
        algorithm = self._algorithm
        cohort = algorithm.clients_per_round
        check_divides(cohort, local.mesh, "clients", "clients_per_round =")
        local.results.check_counts()
        model = _ModelOfStep(local)
        aggregation = Aggregation(algorithm.stages([], self._num_clients))
        if not aggregation.is_mean:
            _check_nothing_bypasses(local, jax.tree.leaves(model.buffers.numbers))
        least = aggregation.min_clients(algorithm.min_clients)
        return _RoundOfStep(
            algorithm=algorithm,
            model=model,
            width=algorithm.clients_side_by_side(cohort // local.mesh.shape[DEVICE]),
            aggregation=aggregation,
            optimizer=_server_optimizer(algorithm),
            population=Population(max(self._num_clients, cohort), cohort, least),
            byzantine=None,
        )

    def _with_roles(self, local: LocalStep) -> LocalStep:
        return local.with_copies

    def _num_examples(self, local: LocalStep) -> None:
        return None

    def _start(self, local: LocalStep, arrays: list[jax.Array]) -> State:
        round_ = self._round(local)
        weights = local.weights.of(arrays)
        server = self._algorithm.server_state(weights, self._num_clients)
        of_client = self._algorithm.client_state(weights)
        is_default = self._algorithm.partition is FederatedMethod.partition
        if jax.tree.leaves(of_client) and (is_default or not self._num_clients):
            raise UserError(
                f"{self._method} keeps a state for each client, so it needs the number of all "
                "clients: give it as partition=research.data.IID(num_clients=...)"
            )
        own = round_.initial(weights, (), server, stack_copies(of_client, self._num_clients))
        return State(arrays, own._replace(parameters=()))

    def _shardings(self, local: LocalStep, shapes: State) -> State:
        own = self._of_server(local, shapes.algorithm)
        return State(local.state_shardings, own._replace(parameters=()))

    def _of_server(self, local: LocalStep, shapes: FederatedState) -> FederatedState:
        """Returns the shardings of the algorithm's state, with those of the weights."""
        whole: Tree = NamedSharding(local.mesh, P())
        model = TrainState(whole, local.weights.of(local.state_shardings), (), ())
        shapes = shapes._replace(parameters=local.weights.of(local.state_shapes))
        divides = self._num_clients % local.mesh.shape[DEVICE] == 0
        return shardings(shapes, model, has_several_models=False, divides=divides)

    # A round ------------------------------------------------------------------------------------

    def _inputs(self, others: tuple[Tree, ...], named: dict[str, Tree]) -> tuple[LocalStep, Inputs]:
        local, shared, given = self._beside_batch(others, named)
        cohort = self._algorithm.clients_per_round
        if not all(
            isinstance(x, Mapping) and x.keys() == given[0].keys() for x in given
        ) or not all(isinstance(number, int | np.integer) and number >= 0 for number in given[0]):
            raise UserError(
                f"with {self._method}, a call is a round: pass its clients in the place of the "
                "batch, as in {0: examples, 7: examples}"
            )
        numbers = [*given[0]]
        if len(numbers) != cohort:
            raise UserError(
                f"this round has {len(numbers)} clients, but clients_per_round is {cohort}: give "
                "so many, or change that setting"
            )
        clients = [self._examples([each[number] for each in given]) for number in numbers]
        sizes = [len(jax.tree.leaves(examples)[0]) for examples in clients]
        self._check_clients(numbers, sizes)
        # The sizes of earlier rounds stay, so that the programs stop changing.
        short = _ShortSizes({size % local.rows for size in self._sizes} - {0})
        if len(short) > MANY_SIZES:
            warn_of_cost(
                "each new size of a client's last batch compiles the round again, with one more "
                f"copy of the step: give each client a multiple of {local.rows} examples"
            )
        return local, Inputs(shared, (*self._cohort(local, numbers, clients, sizes), short))

    def _check_clients(self, numbers: Sequence[int], sizes: Sequence[int]) -> None:
        algorithm = self._algorithm
        if jax.tree.leaves(self._shapes.algorithm.clients) and max(numbers) >= self._num_clients:
            raise UserError(
                f"client {max(numbers)} is not among the {self._num_clients} clients of the "
                "algorithm's partition: number them from 0, or raise its num_clients"
            )
        weighs_all = algorithm.weighs_participation and algorithm.weighting == "examples"
        if weighs_all and len(numbers) < self._num_clients and len({*self._sizes, *sizes}) > 1:
            raise UserError(
                f"{self._method} weighs a round against all clients, whose unequal sizes a step "
                'does not know: use weighting="uniform"'
            )
        self._sizes.update(sizes)

    def _cohort(
        self, local: LocalStep, numbers: Sequence[int], clients: list[Batch], sizes: Sequence[int]
    ) -> tuple[Batch, Batch]:
        """Returns the descriptions and the examples of the clients, as `Cohorts.rows` does."""
        work = self._algorithm.local_work(local.rows)
        most = -(-max(sizes) // local.rows)
        room = 1 << (most - 1).bit_length()  # batches; a power of two, so that few programs suffice
        steps = min(room * work.epochs, work.max_steps or room * work.epochs)
        share = 1 + min(room, steps) * local.rows  # position 0 stands for padding
        per_device = len(clients) // local.mesh.shape[DEVICE]

        order = np.zeros((len(clients), steps * local.rows), np.int32)
        for row, size in enumerate(sizes):
            first = row % per_device * share + 1
            epoch = np.pad(np.arange(first, first + size), (0, -size % local.rows))
            positions = np.tile(epoch, work.epochs)[: order.shape[1]]
            order[row, : len(positions)] = positions
        order = order.reshape(len(clients), steps, local.rows)
        info = {
            "client": np.array(numbers, np.int32),
            "present": np.ones(len(clients), bool),
            "steps": order.any(axis=2).sum(axis=1, dtype=np.int32),
            "examples": np.array(sizes, np.float32),
            "order": order,
        }

        def stacked(*arrays: np.ndarray) -> np.ndarray:  # [clients, share, ...]
            return np.stack([array[np.arange(-1, share - 1) % len(array)] for array in arrays])

        return info, jax.tree.map(stacked, *clients)

    def _advance(self, local: LocalStep, state: State, inputs: Inputs) -> tuple[State, list[Tree]]:
        round_ = self._round(local)
        model = round_.model
        info, examples, short = inputs.batch
        before: FederatedState = state.algorithm._replace(
            parameters=local.weights.of(state.arrays), buffers=model.buffers.of(state.arrays)
        )
        # Clients do not read the server's optimizer. They get the step's other arrays in its place.
        sent = before._replace(optimizer=(state.arrays, inputs.shared, short), clients=())
        kept = jax.tree.map(lambda table: jnp.take(table, info["client"], axis=0), before.clients)
        results, kept = round_.run_clients(sent, info, kept, examples)
        placed = self._of_server(local, self._shapes.algorithm)
        after, metrics = round_.run_server(before, info, results, None, placed)
        clients = with_model_at(before.clients, info["client"], kept)

        arrays = model.buffers.put(after.buffers, local.weights.put(after.parameters, state.arrays))
        own = after._replace(parameters=(), buffers=(), clients=clients)
        outputs = _outputs(round_, state.arrays, inputs.shared, metrics)
        # An algorithm may also give the weight 0 to a client that has answered.
        is_finite = (results.separate.weight != 0) | (results.sums.answered == len(info["client"]))
        return State(arrays, own), [*outputs, jax.lax.with_sharding_constraint(is_finite, P())]

    def _check_step(self, state: State, inputs: Inputs, outputs: list[Tree]) -> None:
        # The host checks the round before, so that it need not wait for this one.
        info, _, _ = inputs.batch
        answers = _Answers(info["client"], outputs.pop())
        self._check_last_step()
        if not self._round(self._first).tolerates_faults:
            self._last_round = answers

    def _check_last_step(self) -> None:
        answers = self._last_round
        self._last_round = None
        if answers is not None and (failed := answers.clients[~np.asarray(answers.is_finite)]).size:
            raise RunError(
                f"the update of client {failed[0]} is not finite, so the model cannot learn from "
                "it: look for NaN in its examples, lower the learning rate, or let a robust rule "
                "in `aggregate` leave out such clients"
            )

    def _may_skip_padding(self, local: LocalStep) -> bool:
        return self._round(local).width == 1

    def _first_local(self, local: LocalStep, state: State, inputs: Inputs) -> tuple[Tree, Tree]:
        _, examples, _ = inputs.batch
        positions = np.arange(local.rows)
        clients = positions % self._algorithm.clients_per_round
        batch = {int(number): rows[clients, 1 + positions] for number, rows in examples.items()}
        return state.arrays, batch

    def _checked_batches(self, local: LocalStep, state: State, inputs: Inputs) -> CheckedBatches:
        _, examples, _ = inputs.batch
        batches = {
            int(number): rows[:, 1:].reshape(-1, local.rows, *rows.shape[2:])  # 0 is padding
            for number, rows in examples.items()
        }
        return CheckedBatches(state.arrays, batches)

    def _metrics(self, state: State) -> dict[str, Tree]:
        own: FederatedState = state.algorithm
        weights = self._first.weights.of(state.arrays)
        traffic = self._round(self._first).traffic(weights, own.server, int(own.step))
        return traffic | {"clients_dropped": own.dropped}


class _ModelOfStep:
    """Is the `ServerModel` of a step."""

    def __init__(self, local: LocalStep):
        self.local = local
        self.mesh = local.mesh
        self.fixed = jax.tree.map(lambda _: False, local.weights.numbers)
        self.buffers = local.select({*jax.tree.leaves(local.buffers.numbers)} - local.roles.keys)
        optimizer = jax.tree.leaves(local.optimizer.numbers)
        self.renewed = local.select({*optimizer, *local.roles.keys} & {*local.roles.state})
        self.metrics_of_steps = [*filter(local.results.is_metric, range(len(local.roles.outputs)))]
        """The positions of the outputs that are added or averaged over all local steps."""

    def key(self, step: jax.Array) -> jax.Array:
        return key_of_step(step)

    def with_statistics(self, buffers: Tree, changed: Callable[..., Tree], *others: Tree) -> Tree:
        return jax.tree.map(changed, buffers, *others)

    def metrics(
        self, step: jax.Array, sums: Sums, gradient_norm: jax.Array, parameter_norm: jax.Array
    ) -> StepMetrics:
        totals = sums.totals
        return {
            name: total if self.local.results.is_total(int(name)) else total / totals.targets
            for name, total in totals.metrics.items()
        }

    def sums_of(self, outputs: Sequence[jax.Array], rows: jax.Array) -> Sums:
        """Returns what a local step with so many `rows` adds to the results of the round."""
        count = rows.astype(jnp.float32)
        metrics = {}
        for position in self.metrics_of_steps:
            output = outputs[position]
            if not self.local.results.is_total(position):
                output = count * output
            is_float = jnp.issubdtype(output.dtype, jnp.floating)
            metrics[str(position)] = output.astype(jnp.float32) if is_float else output
        return Sums(Totals(loss=jnp.zeros(()), metrics=metrics, targets=count), Extras({}, {}))


@dataclass(frozen=True)
class _RoundOfStep(Round):
    model: _ModelOfStep

    @property
    def tolerates_faults(self) -> bool:
        """Whether a robust rule expects updates that are not finite. Without one, they are bugs."""
        return self.aggregation.has_rule

    def training(self, state: FederatedState, client: jax.Array) -> "_TrainingOfStep":
        return _TrainingOfStep(self, _Visit(state.step, client), *state.optimizer)


class _Visit(NamedTuple):
    """The numbers that a client folds into the step's keys."""

    round: jax.Array
    client: jax.Array


class _TrainingOfStep:
    """Is the `ClientTraining` of a step, for the server's `arrays` and the `shared` inputs."""

    def __init__(
        self,
        round_: _RoundOfStep,
        visit: _Visit,
        arrays: list[Tree],
        shared: list[Tree],
        short: _ShortSizes,
    ):
        self._model = round_.model
        self._local = local = round_.model.local
        self._visit = visit
        self._shared = shared
        self._sizes = [local.rows, *sorted(short)]
        self._method = type(round_.algorithm).__name__
        self.is_split = local.mesh.size > local.mesh.shape[DEVICE]
        # As in a run, a schedule counts rounds.
        self._counters = dict.fromkeys(arrays_in(local, is_schedule), visit.round)
        self._arrays = local.state_with_keys(arrays, *visit)

    def start(self, parameters: Tree) -> Tree:
        return self._model.renewed.of(self._arrays)

    def step(
        self, before: TrainState, batch: Batch, key: jax.Array, change: ChangeGradient | None
    ) -> tuple[TrainState, Sums]:
        local = self._local
        parts = local.weights, self._model.buffers, self._model.renewed
        arrays = self._arrays
        for part, tree in zip(parts, before[1:], strict=True):
            arrays = part.put(tree, arrays)

        def on_gradients(gradients: Tree, weights: Tree) -> Tree:
            assert change is not None
            return fill(change(gradients, weights), jax.tree.map(jnp.zeros_like, gradients))

        def of_first(rows: int) -> tuple[list[jax.Array], list[jax.Array]]:
            examples = {number: batch[str(number)][:rows] for number in local.batch_axes}
            inputs = local.inputs_with(self._shared, examples, *self._visit, before.step)
            return local(self._in_round(arrays), inputs, on_gradients if change else None)

        rows = jnp.sum(~batch["padding"])
        after, outputs = self._for_size(of_first, rows)
        sums = self._model.sums_of(outputs, rows)
        return TrainState(before.step + 1, *(part.of(after) for part in parts)), sums

    def _for_size(self, of_first: Callable[[int], Tree], rows: jax.Array) -> Tree:
        """Returns `of_first(rows)`. A user's loss has no mask, so it must not get any padding."""
        full, *others = self._sizes
        if not others:
            return of_first(full)
        shapes = jax.eval_shape(lambda: of_first(full)[1])

        def branch(size: int) -> Tree:
            # A short batch is too rare to be compiled for several lengths.
            padding = OUTERMOST.value.padding if size == full else Padding.COMPUTED
            try:
                with OUTERMOST(OUTERMOST.value._replace(padding=padding)):
                    after, outputs = of_first(size)
            except (TypeError, ValueError) as error:
                raise UserError(
                    f"the step fails for a last batch of {size} examples ({in_one_line(error)}): "
                    f"give each client a multiple of {full} examples"
                ).at(place_of_error(error)) from error
            # An output with a row for each example, such as logits, repeats its rows.
            pairs = zip(outputs, shapes, strict=True)
            return after, [x if x.shape == to.shape else jnp.resize(x, to.shape) for x, to in pairs]

        index = jnp.argmax(jnp.array(self._sizes) == rows)
        if self.is_split and self._local.mesh.shape[DEVICE] > 1:  # for the reason in `Client.loop`
            return jax.tree.map(partial(jax.lax.select_n, index), *map(branch, self._sizes))
        return jax.lax.switch(index, [partial(branch, size) for size in self._sizes])

    def _in_round(self, arrays: Sequence[jax.Array]) -> list[jax.Array]:
        counters = self._counters
        return [jnp.full_like(x, counters[n]) if n in counters else x for n, x in enumerate(arrays)]

    def sums(self, parameters: Tree, buffers: Tree, batch: Batch, key: jax.Array) -> Sums:
        before = TrainState(jnp.int32(0), parameters, buffers, self.start(parameters))
        return self.step(before, batch, key, None)[1]

    @cached_property
    def learning_rate(self) -> jax.Array:
        """The rate of the step's SGD, which its answer to a known gradient shows. It is NaN if the
        weights have different rates."""
        self._check_plain_sgd()
        local = self._local
        zeros = jax.tree.map(jnp.zeros_like, local.weights.of(self._arrays))
        tiny = jax.tree.map(lambda zero: zero + TINY_GRADIENT, zeros)
        arrays = self._in_round(local.weights.put(zeros, self._arrays))
        after, _ = local.on_one_device()(
            arrays, _without_examples(local, self._shared), lambda *_: tiny
        )
        moves = jnp.stack([x.ravel()[0] for x in jax.tree.leaves(local.weights.of(after))])
        rates = -moves.astype(jnp.float32) / TINY_GRADIENT
        return jnp.where(jnp.allclose(rates, rates[0], rtol=0.01, atol=0), rates[0], jnp.nan)

    @property
    def momentum(self) -> float:
        self._check_plain_sgd()
        return 0.0

    def _check_plain_sgd(self) -> None:
        local = self._local
        roles = local.roles
        model = local.model
        differentiated = {model.views.get(n, n) for n in local.trained.differentiated.weights}
        others = [*jax.tree.leaves(local.optimizer.numbers), *{*model.weights} - differentiated]
        if moments := [*filter(roles.follows_gradient, others)]:
            raise UserError(
                f"{self._method} computes with local steps of plain SGD, but the step's optimizer "
                f"keeps {roles.arrays[moments[0]].name}: use SGD without momentum, or FedAvg"
            )

    @property
    def model(self) -> NoReturn:
        raise UserError(
            f"{self._method} calls the loss outside of a local step: give your loss to "
            "`research.Experiment.from_loss`"
        )


def _without_examples(local: LocalStep, shared: list[Tree]) -> list[Tree]:
    """Returns the inputs of a step of which only results without the batch are used."""
    pairs = zip(shared, local.input_shapes, strict=True)
    return [jnp.zeros(like.shape, like.dtype) if array is None else array for array, like in pairs]


def _outputs(
    round_: _RoundOfStep, arrays: list[Tree], shared: list[Tree], metrics: StepMetrics
) -> list[Tree]:
    """Returns the outputs of a round. Its floats are NaN if it had too few finite updates."""
    local = round_.model.local
    population = round_.population
    least = population.min_clients if round_.tolerates_faults else population.cohort
    has_enough = metrics["clients"] >= least
    has_enough &= metrics.get("groups", jnp.inf) >= round_.aggregation.min_updates
    outputs = {}
    for position in round_.model.metrics_of_steps:
        output = metrics[str(position)]
        is_float = jnp.issubdtype(output.dtype, jnp.floating)
        outputs[position] = jnp.where(has_enough, output, jnp.nan) if is_float else output
    if len(outputs) < len(local.roles.outputs):  # such as the next key
        _, of_one_step = local.on_one_device()(arrays, _without_examples(local, shared))
        outputs = dict(enumerate(of_one_step)) | outputs
    return [outputs[number] for number in sorted(outputs)]


def _check_settings(algorithm: FederatedMethod) -> None:
    """Raises UserError for an algorithm that needs more than the clients of a call."""
    name = type(algorithm).__name__
    fix = "give your loss to `research.Experiment.from_loss`"
    for field in fields(algorithm):
        if field.name in OF_RUNS and getattr(algorithm, field.name) != field.default:
            raise UserError(
                f"{name} cannot apply `{field.name}` to the clients of your own loop: leave that "
                f"setting out, or {fix}"
            )
    needs_run = (
        algorithm.has_personal_models
        or algorithm.simulates_arrivals
        or algorithm.num_server_models() is not None
        or algorithm.privacy_needs() != "none"
        or algorithm.local_work(batch_size=1).batch_size is None
    )
    if needs_run:
        raise UserError(f"{name} needs more than one model that takes local steps: {fix}")


def _check_nothing_bypasses(local: LocalStep, averaged: Sequence[int]) -> None:
    """Raises UserError for an array that would reach the server beside a secure or robust sum."""
    for number in averaged:
        if local.reads_data(local.roles.successors[number]):
            raise UserError(
                f"the server averages {local.roles.arrays[number].name}, which would bypass "
                "`aggregate`: compute it outside of the step, or leave `aggregate` out"
            )


def _server_optimizer(algorithm: FederatedMethod) -> optax.GradientTransformation:
    settings = algorithm.server_optimizer
    if isinstance(settings, optax.GradientTransformation):
        return settings
    if getattr(settings, "schedule", None) != "constant" and not getattr(
        settings, "decay_steps", 0
    ):
        raise UserError(
            "the schedule of server_optimizer needs the number of rounds, which a step does not "
            'tell: give it schedule="constant" or `decay_steps`, or pass an Optax optimizer'
        )
    return settings.build(1)
