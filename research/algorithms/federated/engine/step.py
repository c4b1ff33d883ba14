"""Clients around a user's own step, with the round and the aggregation that runs have.

The step is the clients' local step. Its state has three parts:

    trained weights       the server's parameters
    optimizer and keys    begin anew for each client in each round
    all else it changes   is averaged over the clients, as the statistics of BatchNorm are

A program serves all rounds that fit into its room, and takes examples of one shape. If the clients
need several such shapes, a round runs one program for each, and then the server's.
"""

import itertools
from collections import defaultdict
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, fields
from functools import cache
from typing import NamedTuple, cast

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import PartitionSpec as P

from research.aggregation import SecureSum
from research.aggregation.secure import MIN_CLIENTS
from research.algorithms.federated.engine.aggregation import GROUPING, Aggregation
from research.algorithms.federated.engine.method import FederatedMethod, add_sums
from research.algorithms.federated.engine.round import (
    ALL_EXAMPLES,
    ClientResults,
    FederatedState,
    joined,
)
from research.algorithms.federated.engine.step_clients import (
    ModelOfStep,
    RoundOfStep,
    takes_all_steps,
)
from research.algorithms.federated.engine.step_shapes import (
    WAY,
    BatchShape,
    Fit,
    Lengths,
    ShapesOfStep,
    Way,
    Ways,
)
from research.base import Tree
from research.communication.collective import DEVICE
from research.data.federated.cohorts import DeviceExamples, check_cohort, given_round
from research.errors import RunError, UserError, in_one_line, place_of_error
from research.hosts.group.log import warn_of_cost
from research.methods.batching_step import BatchingStep
from research.methods.stack import check_divides
from research.methods.state import Batch, StepMetrics
from research.methods.step_state import CheckedBatches, Inputs, State, StepCounter
from research.parallel.local_steps.local_step import LocalStep
from research.parallel.steps.jit import Jit

OF_RUNS = "failure_rate", "stragglers", "attack", "fine_tuning_steps", "local_statistics"
"""The settings for which a run chooses or evaluates the clients itself."""
SPARE_STEPS, SPARE_EXAMPLES = 256, 4096
"""The room that even a small round has, so that it can share its program with large ones."""
SPARE_BYTES = 2**21
"""Size up to which such room takes little time to copy."""
MANY_COPIES = 3
"""Number of copies of the step for short batches above which a round warns of their compilation."""
MANY_LENGTHS = 20
"""Number of lengths with their own programs at which it does so. Masked ones do not reach that."""


@jax.tree_util.register_static
class _OnlyClients:
    """Marks a program that returns what its clients send, and leaves the server as it is."""


ONLY_CLIENTS = _OnlyClients()


class _Cohort(NamedTuple):
    """The batch of a round's program."""

    info: Batch
    examples: Batch  # [clients, share, ...]
    ways: Ways
    secret: np.ndarray | None
    """The key of the round's noise, if it has privacy."""
    part: _OnlyClients | ClientResults | None = None
    """In a round of several programs, a mark for the clients', and their sum for the server's."""


@jax.tree_util.register_static
@dataclass(eq=False)
class _Parts:
    """The batch of a round whose clients have examples of several shapes."""

    calls: list[tuple[LocalStep, Inputs]]


class _Present(NamedTuple):
    """A client that a program trains."""

    examples: Batch
    size: int
    fit: Fit


class _Answers(NamedTuple):
    """The clients of a round, and whether each has sent a finite update."""

    clients: jax.Array
    is_finite: jax.Array


class _Senders(NamedTuple):
    """Numbers of clients that have had examples."""

    in_round: int
    so_far: int


class FederatedStep(BatchingStep):
    """A step of `research.jit` whose calls are rounds. Each takes `{number: examples}`."""

    def __init__(self, step: Jit, algorithm: FederatedMethod):
        _check_settings(algorithm)
        self._num_clients: int = getattr(algorithm.partition, "num_clients", 0)
        algorithm = algorithm.for_clients(self._num_clients)
        super().__init__(step, algorithm, algorithm.clients_per_round)
        self._algorithm = algorithm
        self._sizes: set[int] = set()
        """The numbers of examples that clients have had so far."""
        self._shapes_of = cache(ShapesOfStep)
        self._ways: dict[tuple[LocalStep, bool, bool], Ways] = {}
        """The ways that each local step has needed so far. The two flags say whether the round has
        padded its examples, and whether it has masked whole batches."""
        self._last_round: _Answers | None = None
        self._counter = StepCounter()
        self._senders: dict[int, _Senders] = {}
        """The senders of each round, from 1. The stored state has no place for them."""

    def _new_engine(self, local: LocalStep) -> RoundOfStep:
        algorithm = self._algorithm
        cohort = algorithm.rows_per_round(self._num_clients, local.mesh.shape[DEVICE])
        check_divides(cohort, local.mesh, "clients", "clients_per_round =")
        per_device = cohort // local.mesh.shape[DEVICE]
        algorithm = algorithm.with_schedule(local.workload(), per_device, local.rows)
        model = ModelOfStep(local)
        aggregation = Aggregation(algorithm.stages([], self._num_clients))
        if not aggregation.is_mean:
            setting = "privacy" if aggregation.is_private else "aggregate"
            _check_nothing_bypasses(local, jax.tree.leaves(model.buffers.numbers), setting)
        optimizer = _server_optimizer(algorithm)
        round_ = RoundOfStep(model, algorithm, aggregation, optimizer, self._num_clients)
        if jax.tree.leaves(round_.shardings.clients):
            if algorithm.partition is FederatedMethod.partition or not self._num_clients:
                raise UserError(
                    f"{self._method} keeps a state for each client, so it needs the number of all "
                    "clients: give it as partition=research.data.IID(num_clients=...)"
                )
            check_cohort(algorithm.clients_per_round, self._num_clients)
        return round_

    def _round(self, local: LocalStep) -> RoundOfStep:
        return cast(RoundOfStep, self._engine(local))

    def _with_roles(self, local: LocalStep) -> LocalStep:
        return local.with_copies

    def _num_examples(self, local: LocalStep) -> None:
        return None

    # A round ------------------------------------------------------------------------------------

    def _inputs(self, others: tuple[Tree, ...], named: dict[str, Tree]) -> tuple[LocalStep, Inputs]:
        usual, _, given = self._beside_batch(others, named)
        clients = self._clients_in(given, "a call is a round: pass its clients")
        cohort = self._algorithm.clients_per_round
        if len(clients) > cohort:
            raise UserError(
                f"this round has {len(clients)} clients, but clients_per_round is {cohort}: give "
                f"fewer, or give {self._method} the setting clients_per_round={len(clients)}"
            )
        stages = self._round(usual).aggregation.stages
        if len(clients) < cohort and any(x.name in GROUPING and x.output == "all" for x in stages):
            raise UserError(
                f"this round has {len(clients)} clients, but the groups of `aggregate` need all "
                f"{cohort}: give so many, or the setting clients_per_round={len(clients)}"
            )
        sizes = [*map(size_of, clients.values())]
        self._check_secure_groups(sum(size > 0 for size in sizes))
        self._check_clients([*clients], sizes)
        return self._round_of(usual, others, named, clients)

    def _check_secure_groups(self, senders: int) -> None:
        """Raises UserError if empty clients could leave a random group too small for its secure
        sum, which would lose the updates of its other clients."""
        cohort = self._algorithm.clients_per_round
        for stage in getattr(self._algorithm, "aggregate", ()):
            if not isinstance(stage, SecureSum):
                continue
            spare = cohort // stage.groups - MIN_CLIENTS  # in the smallest group
            if senders < cohort - spare:
                raise UserError(
                    f"{senders} of these clients have examples, but each of the {stage.groups} "
                    f"secure sums needs {MIN_CLIENTS}, and their groups are random: give "
                    f"{cohort - spare} clients that have some, or use fewer groups"
                )

    def _clients_in(self, given: Sequence[Tree], advice: str) -> dict[int, Batch]:
        """Returns the examples of each client, `given` a mapping for each argument of the batch."""
        are_alike = all(isinstance(x, Mapping) and x.keys() == given[0].keys() for x in given)
        if not are_alike or not all(isinstance(n, int | np.integer) and n >= 0 for n in given[0]):
            raise UserError(
                f"with {self._method}, {advice} in the place of the batch, each under an "
                "integer that stays its own, as in {0: examples, 7: examples}"
            )
        clients = {}
        for number in given[0]:
            data = [each[number] for each in given]
            clients[number] = {} if _is_empty(data) else self._examples(data, is_client=True)
        count = sum(size_of(examples) > 0 for examples in clients.values())
        least = max(self._round(self._first).population.min_clients, 1)
        if count < least:
            raise UserError(
                f"{count} of these clients have examples, but a round needs {least}: give more "
                "clients that have some"
            )
        return clients

    def _round_of(
        self,
        usual: LocalStep,
        others: tuple[Tree, ...],
        named: dict[str, Tree],
        clients: dict[int, Batch],
        secret: np.ndarray | None = None,
    ) -> tuple[LocalStep, Inputs]:
        """Returns the inputs for some `clients`. One without examples takes no part. The `usual`
        step has the batch of `init`."""
        sizes = {number: size_of(examples) for number, examples in clients.items()}
        batch_sizes = {size: self._batch_sizes(size) for size in sizes.values() if size}
        # Clients side by side compute all ways, so whole batches join the short ones in theirs.
        # But a private update must not depend on other clients, not even in its rounding.
        has_short = any(min(rows) < usual.rows for rows in batch_sizes.values())
        masks_all = has_short and self._round(usual).width > 1 and not self._is_private
        groups: dict[tuple[Lengths, bool], dict[int, _Present]] = defaultdict(dict)
        for number in filter(sizes.get, clients):
            examples = clients[number]
            lengths = tuple(array.shape[1:] for array in examples.values())
            fit = self._shapes_of(usual).fit(lengths, batch_sizes[sizes[number]], masks_all)
            groups[fit.room, fit.room != lengths][number] = _Present(examples, sizes[number], fit)
        calls = []
        for (room, is_padded), present in groups.items():
            local, shared = self._local_for(others, named, next(iter(present)), room)
            ways = self._ways_for(local, is_padded, masks_all, present)
            cohort = self._cohort(local, sizes, present, ways, secret)
            calls.append((local, Inputs(shared, cohort)))
        if len(calls) == 1:
            return calls[0]
        if len({_shapes_of_outputs(local) for local, _ in calls}) > 1:
            raise UserError(
                "the shapes of the step's results follow the length of the examples, which differs "
                "between these clients: return results of one shape, or pad all clients alike"
            )
        return local, Inputs(shared, _Parts(calls))

    def _batch_sizes(self, examples: int) -> tuple[int, ...]:
        """Returns the sizes of the batches that a client with so many `examples` gets to."""
        rows = self._first.rows
        most = self._algorithm.local_work(rows).max_steps
        read = min(examples, most * rows) if most else examples
        return tuple(dict.fromkeys([min(read, rows), read % rows or rows]))

    def _local_for(
        self, others: tuple[Tree, ...], named: dict[str, Tree], client: int, lengths: Lengths
    ) -> tuple[LocalStep, list[Tree]]:
        """Returns the local step for whole batches of such `lengths`, and its shared inputs."""
        first = self._first
        shapes = first.batch_like(BatchShape(first.rows, lengths).of_arrays())
        problem = f"the examples of client {client} are not like the batch of `init`"
        try:
            local, shared, _ = self._beside_batch(others, named, shapes)
        except UserError:
            raise
        except Exception as error:  # each library has its own for a wrong shape
            raise UserError(
                f"{problem} ({in_one_line(error)}): give arrays that the step takes"
            ).at(place_of_error(error)) from error
        if local.batch_axes != first.batch_axes or local.weights != first.weights:
            raise UserError(f"{problem}, and change the step's roles: pad them to that shape")
        return local, shared

    @property
    def _weighs_all(self) -> bool:
        return self._algorithm.weighs_participation and self._algorithm.weighting == "examples"

    def _check_clients(self, numbers: Sequence[int], sizes: Sequence[int]) -> None:
        if jax.tree.leaves(self._shapes.algorithm.clients) and max(numbers) >= self._num_clients:
            raise UserError(
                f"client {max(numbers)} is not among the {self._num_clients} clients of the "
                "algorithm's partition: number them from 0, or raise its num_clients"
            )
        are_unequal = len({*self._sizes, *sizes}) > 1
        if self._weighs_all and len(numbers) < self._num_clients and are_unequal:
            raise UserError(
                f"{self._method} weighs a round against all clients, whose unequal sizes a step "
                'does not know: use weighting="uniform"'
            )
        self._sizes.update(sizes)

    def _cohort(
        self,
        local: LocalStep,
        all_sizes: dict[int, int],
        present: dict[int, _Present],
        ways: Ways,
        secret: np.ndarray | None,
    ) -> _Cohort:
        """Returns the batch for the clients of a round, of which this program has the `present`."""
        # A spare row stores the old state of its client, so it must not repeat one of the round.
        absent = (number for number in itertools.count() if number not in all_sizes)
        cohort = self._round(local).population.cohort
        numbers = [*all_sizes, *itertools.islice(absent, cohort - len(all_sizes))]
        sizes = np.array([present[n].size if n in present else 0 for n in numbers])
        work = self._algorithm.local_work(local.rows)
        steps = np.minimum(-(-sizes // local.rows) * work.epochs, work.max_steps or np.inf)
        by_device = np.minimum(sizes, steps * local.rows).reshape(local.mesh.shape[DEVICE], -1)
        examples = _in_one_batch([*present.values()], ways, local.rows)
        # Few sizes give few programs. Room for steps costs only positions, unless all take them.
        if takes_all_steps(local):
            room = _next_power(2, steps.max())
        else:
            spare = min(SPARE_STEPS, SPARE_BYTES // (4 * len(sizes) * local.rows))
            room = _room(16, steps.max(), spare)
        work = work._replace(max_steps=min(room, work.max_steps or room))
        example_bytes = len(by_device) * sum(array[0].nbytes for array in examples.values())
        # The guards of a model would read the spare examples too.
        spare = 0 if local.plan.has_checks else min(SPARE_EXAMPLES, SPARE_BYTES // example_bytes)
        room = _room(4, by_device.sum(axis=1).max(initial=64), spare)
        on_device = DeviceExamples(np.array([room]), by_device.shape[1])

        info, examples = given_round(numbers, sizes, examples, work, on_device)
        info["sampled"] = np.array([all_sizes.get(number, 0) > 0 for number in numbers])
        if self._weighs_all:  # absent clients are as large as the others, by `_check_clients`
            total = sum(all_sizes.values()) * max(self._num_clients / len(all_sizes), 1)
            info[ALL_EXAMPLES] = np.full(cohort, total, np.float32)
        return _Cohort(info, examples, ways, secret)

    def _ways_for(
        self, local: LocalStep, is_padded: bool, masks_all: bool, present: dict[int, _Present]
    ) -> Ways:
        """Returns the ways for the batches of some clients. All ways of earlier rounds stay, so
        that the programs stop changing."""
        first = Ways() if is_padded or masks_all else Ways((Way(local.rows),))
        needed = [route.way for client in present.values() for route in client.fit.routes.values()]
        ways = self._ways.get((local, is_padded, masks_all), first).with_more(needed)
        if sum(way.rows < local.rows for way in ways.ways) > MANY_COPIES:
            warn_of_cost(
                "this step cannot be masked, so each new size of a last batch compiles the round "
                f"with one more copy of it: give each client a multiple of {local.rows} examples"
            )
        self._ways[local, is_padded, masks_all] = ways
        if len(self._ways) == MANY_LENGTHS:
            warn_of_cost(
                "this step cannot be masked along its sequences, so each new length compiles the "
                "round: pad your clients to a few lengths"
            )
        return ways

    def _used(self, arguments: tuple[Tree, ...], state: State, inputs: Inputs) -> Inputs:
        cohort = inputs.batch
        if isinstance(cohort, _Parts):
            _, part = cohort.calls[0]  # each part knows all clients of the round
            cohort = part.batch
        count = int(cohort.info["sampled"].sum())
        rounds = self._counter.read(state.algorithm.step)
        # After a resume, this round stands for the earlier ones.
        before = self._senders.get(rounds, _Senders(count, rounds * count))
        self._senders[rounds + 1] = _Senders(count, before.so_far + count)
        return inputs

    def _run(self, local: LocalStep, state: State, inputs: Inputs) -> tuple[State, list[Tree]]:
        if not isinstance(inputs.batch, _Parts):
            return super()._run(local, state, inputs)
        total = None
        for local, part in inputs.batch.calls:
            cohort = part.batch._replace(part=ONLY_CLIENTS)
            of_part = inputs._replace(shared=part.shared, batch=cohort)
            state, [results] = super()._run(local, state, of_part)
            total = results if total is None else _added(total, results)
        return super()._run(local, state, inputs._replace(batch=cohort._replace(part=total)))

    def _advance(self, local: LocalStep, state: State, inputs: Inputs) -> tuple[State, list[Tree]]:
        if isinstance(inputs.batch, _Parts):
            raise UserError(
                "a round with several lengths runs several programs: to check or inspect it, "
                "pass clients of one length"
            )
        round_ = self._round(local)
        info, examples, ways, secret, results = inputs.batch
        before: FederatedState = self._with_model(local, state)
        clients = before.clients
        if not isinstance(results, ClientResults):
            # Clients do not read the server's optimizer. They get the step's other arrays there.
            sent = before._replace(optimizer=(state.arrays, inputs.shared, ways), clients=())
            results, kept = round_.run_clients(sent, info, round_.load(before, info), examples)
            clients = round_.store(before, info, kept, before.parameters)
        if isinstance(inputs.batch.part, _OnlyClients):
            return state._replace(algorithm=state.algorithm._replace(clients=clients)), [results]

        after, metrics = round_.run_server(before, info, results, secret)
        if round_.aggregation.is_private:  # a counter would reveal the sizes of the clients
            after = after._replace(buffers=before.buffers)
        _, batch = self._first_local(local, state, inputs)
        of_step = local.inputs_with(inputs.shared, batch)
        all_answered = results.sums.answered == jnp.sum(info["sampled"])
        outputs = _outputs(round_, state.arrays, of_step, metrics, all_answered)
        # An algorithm may also give the weight 0 to a client that has answered.
        is_finite = (results.separate.weight != 0) | all_answered | ~info["sampled"]
        answers = jax.lax.with_sharding_constraint(_Answers(info["client"], is_finite), P())
        return self._state_after(local, state, after._replace(clients=clients)), [*outputs, answers]

    def _check_step(self, state: State, inputs: Inputs, outputs: list[Tree]) -> None:
        self._counter.advance(state.algorithm.step)
        # The host checks the round before, so that it need not wait for this one.
        answers = outputs.pop()
        self._check_last_step()
        if not self._round(self._first).tolerates_faults:
            self._last_round = answers

    def _check_last_step(self) -> None:
        answers = jax.device_get(self._last_round)
        self._last_round = None
        if answers is not None and (failed := answers.clients[~answers.is_finite]).size:
            raise RunError(
                f"the update of client {failed[0]} is not finite, so the model cannot learn from "
                "it: look for NaN in its examples, lower the learning rate, or let a robust rule "
                "in `aggregate` leave out such clients"
            )

    def _mean_trips(self, local: LocalStep, inputs: Inputs) -> float:
        if isinstance(inputs.batch, _Parts):
            return 1  # such a round has no single program
        # Clients that run side by side wait for the one with the most steps.
        side_by_side = inputs.batch.info["steps"].reshape(-1, self._round(local).width)
        return float(side_by_side.max(axis=1).mean())

    def _first_local(self, local: LocalStep, state: State, inputs: Inputs) -> tuple[Tree, Tree]:
        info, examples, *_ = inputs.batch
        cohort, share = jax.tree.leaves(examples)[0].shape[:2]
        per_device = cohort // local.mesh.shape[DEVICE]
        rows = np.arange(local.rows)  # the clients take turns
        clients = rows % cohort
        positions = (clients - clients % per_device) * share + info["order"][clients, 0, rows]
        return state.arrays, {n: x[positions] for n, x in _of_user(examples).items()}

    def _checked_batches(self, local: LocalStep, state: State, inputs: Inputs) -> CheckedBatches:
        batches = {
            number: jnp.resize(x, (-(-len(x) // local.rows), local.rows, *x.shape[1:]))
            for number, x in _of_user(inputs.batch.examples).items()
        }
        return CheckedBatches(state.arrays, batches)

    def _metrics(self, state: State) -> dict[str, Tree]:
        metrics = super()._metrics(state) | {"clients_dropped": state.algorithm.dropped}
        # A private step notes no senders, since their number is secret.
        if senders := self._senders.get(int(state.algorithm.step)):
            of_client = metrics["bytes_sent"] // self._algorithm.clients_per_round
            metrics["bytes_sent"] = senders.in_round * of_client
            metrics["bytes_sent_total"] = senders.so_far * of_client
        return metrics


def _next_power(base: int, least: float) -> int:
    return next(base**exponent for exponent in itertools.count(1) if base**exponent >= least)


def _room(base: int, count: float, spare: int) -> int:
    """Returns the least power of `base` that holds `count`, or the largest within `spare`."""
    return _next_power(base, max(count, spare // base + 1))


def size_of(examples: Batch) -> int:
    """Returns the number of a client's `examples`."""
    return len(next(iter(examples.values()), ()))


def _is_empty(data: Tree) -> bool:
    """Returns whether a client has only empty lists and arrays, of any dtype and rank."""
    arrays = jax.tree.leaves(data, is_leaf=lambda node: node is None)  # None is a mistake
    return all(np.shape(array)[:1] == (0,) for array in arrays)


def _shapes_of_outputs(local: LocalStep) -> Hashable:
    results = jax.tree.leaves(local.roles.flow.results)
    return tuple(results[number].shape for number in local.roles.outputs)


_added = jax.jit(add_sums)


def _in_one_batch(clients: Sequence[_Present], ways: Ways, rows: int) -> Batch:
    """Returns the padded examples of all `clients`, each with the route of its batch."""
    total = sum(client.size for client in clients)
    batch = {}
    for name, room in zip(clients[0].examples, clients[0].fit.room, strict=True):
        dtype = np.result_type(*{client.examples[name].dtype for client in clients})
        batch[name] = np.zeros((total, *room), dtype)
    routes = []
    counts = []
    start = 0
    for client in clients:
        for name, array in client.examples.items():
            batch[name][start : start + client.size, *map(slice, array.shape[1:])] = array
        start += client.size
        last = client.size % rows
        short = last if last in client.fit.routes else 0
        for size, route in client.fit.routes.items():
            routes.append(route)
            counts.append(client.size - short if size == rows else short)
    return batch | ways.entries(routes, counts)


def _of_user(examples: Batch) -> dict[int, jax.Array]:
    """Returns the `examples` of a cohort as [examples, ...], by their numbers among the inputs."""
    return {int(name): array for name, array in joined(examples).items() if name != WAY}


def _outputs(
    round_: RoundOfStep,
    arrays: list[Tree],
    inputs: list[Tree],
    metrics: StepMetrics,
    all_answered: jax.Array,
) -> list[Tree]:
    """Returns the outputs of a round. Its floats are NaN if it had too few finite updates.

    One step with the server's `arrays` and these `inputs` gives the outputs that are no metrics,
    such as the next key. It also stands in for an empty sample of a private round.
    """
    local = round_.single.local
    least = round_.population.min_clients
    has_enough = (metrics["clients"] >= least) & (all_answered | round_.tolerates_faults)
    has_enough &= metrics.get("groups", jnp.inf) >= round_.aggregation.min_updates
    outputs = dict[int, Tree]()
    if not least or len(round_.single.metrics_of_steps) < len(local.roles.outputs):
        outputs |= enumerate(local.on_one_device()(arrays, inputs)[1])
    results = jax.tree.leaves(local.roles.flow.results)
    for position in round_.single.metrics_of_steps:
        output = metrics[str(position)]
        if not least:
            output = jnp.where(metrics["clients"] > 0, output, outputs[position])
        if jnp.issubdtype(output.dtype, jnp.floating):
            output = jnp.where(has_enough, output, jnp.nan)
        elif results[local.roles.outputs[position]].dtype == jnp.bool:
            output = output.astype(bool)
        outputs[position] = output
    return round_.single.results.with_formulas([outputs[number] for number in sorted(outputs)])


def _check_settings(algorithm: FederatedMethod) -> None:
    """Raises UserError for an algorithm that needs more than the clients of a call."""
    name = type(algorithm).__name__
    fix = "give your loss to `research.Experiment.from_loss`"
    is_private = algorithm.privacy_needs() == "clients"  # then the step draws the clients
    of_runs = OF_RUNS if is_private else (*OF_RUNS, "sampling")
    for field in fields(algorithm):
        if field.name in of_runs and getattr(algorithm, field.name) != field.default:
            raise UserError(
                f"{name} cannot apply `{field.name}` to the clients of your own loop: leave that "
                f"setting out, or {fix}"
            )
    needs_run = (
        algorithm.has_personal_models
        or algorithm.simulates_arrivals
        or algorithm.num_server_models() is not None
        or algorithm.privacy_needs() not in ("none", "clients")
        or algorithm.local_work(batch_size=1).batch_size is None
    )
    if needs_run:
        raise UserError(f"{name} needs more than one model that takes local steps: {fix}")


def _check_nothing_bypasses(local: LocalStep, averaged: Sequence[int], setting: str) -> None:
    """Raises UserError for an array that would bypass a secure, robust or noisy sum."""
    for number in averaged:
        if local.reads_data(local.roles.successors[number]):
            raise UserError(
                f"the server averages {local.roles.arrays[number].name}, which would bypass "
                f"`{setting}`: compute it outside of the step, or leave `{setting}` out"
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
