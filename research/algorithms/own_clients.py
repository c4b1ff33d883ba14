"""Clients around a training step that is not from this package, and that stays opaque.

`FederatedLoop` adds federated averaging, with robust aggregation. It uses the same stages as
`research train`. `own_state.py` describes the user's functions and their state.
"""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from research.aggregation import Stage
from research.aggregation.stages import StackedUpdates, check_chain
from research.aggregation.updates import finite
from research.algorithms.federated.engine.aggregation import Aggregation, build_chain
from research.algorithms.federated.engine.method import Server, difference, zeros_like
from research.algorithms.own_state import (
    OF_MODEL,
    Init,
    Role,
    State,
    Step,
    check_arrays,
    check_kind,
    check_parameters,
    check_same_arrays,
    checked_init,
    checked_step,
    joins_arrays,
    leaves_of,
    refuse_constant_key,
    refuse_legacy_keys,
    replaced,
    select,
    stored_state,
    used_part,
    with_folded_keys,
    with_used_part,
)
from research.algorithms.replicated.engine.functions import where
from research.algorithms.replicated.engine.rule import with_dtypes_of
from research.base import Tree
from research.base.plain_text import listed
from research.errors import UserError
from research.hosts.group.log import inform_once
from research.hosts.group.processes import join
from research.learner.placed_model import Compiler
from research.parallel.compiling.checked_programs import is_traced
from research.parallel.spmd.compilation import prepare_process

_JITTED = type(jax.jit(lambda: None))
_RENEW_ITERATORS = "pass lists, or new iterators in every round, since a round exhausts them"


class ServerState(NamedTuple):
    """The state of the server."""

    round: jax.Array  # [] int32
    parameters: Tree
    optimizer: Tree
    stages: Tree  # states of the aggregation


class _Message(NamedTuple):
    """The message that a client sends."""

    update: Tree  # its change, after the stages that it applies itself; zeros if it is not finite
    is_finite: jax.Array  # [] bool


class _Outcome(NamedTuple):
    """Which updates a round could use."""

    is_finite: jax.Array  # [clients] bool
    has_enough: jax.Array  # [] bool: whether the server has taken a step


class FederatedLoop:
    """Trains clients by the user's `step`, and averages their changes (FedAvg).

    loop = FederatedLoop(init, step)
    server = loop.init(parameters)
    for _ in range(10):
        server = loop.round(server, [batches_of(client) for client in choose_clients()])
    trained = server.parameters

    This class gets no further features. `Experiment.from_loss` trains a loss with every algorithm.

    `init`, `step` and random keys are as in `ReplicatedLoop`. In every round, each client starts
    from the initial optimizer state, so a schedule restarts. It also gets the later entries of the
    state anew from `init`. BatchNorm's statistics in the first entry are aggregated, and bypass the
    `server_optimizer`. A round exhausts iterators, so pass lists or new iterators.
    """

    def __init__(
        self,
        init: Init,
        step: Step,
        aggregate: Sequence[Stage] = (),
        server_optimizer: optax.GradientTransformation | None = None,
        *,
        shared_keys: bool = False,
    ):
        """`aggregate` has stages such as `Clip(1.0)` and `Median()`. The mean change of the clients
        is the gradient of the `server_optimizer` (None: the clients' parameters are averaged).

        With `shared_keys`, all clients keep the random keys of `init`. Otherwise each gets its own
        in every round.

        Raises UserError for stages that do not fit each other.
        """
        self._aggregation = Aggregation(build_chain(aggregate))
        check_chain(self._aggregation.stages)
        self._start, self._step = init, step
        self._folds_keys = not shared_keys
        self._has_examined_step = False
        self._first_moments: dict[str, jax.Array] = {}
        """The optimizer's state in the tree that `init` has got, until the next round."""
        self._optimizer = server_optimizer or optax.sgd(1.0)
        self._prepare, self._finish = map(Compiler().jit, (self._sent, self._update))

    def init(self, parameters: Tree) -> ServerState:
        """Returns the server before the first round."""
        join(uses_preemption_service=False)
        prepare_process()
        check_arrays(parameters, "parameters")
        check_parameters(parameters)
        if not is_traced(parameters):
            self._first_moments = _moments(parameters)
        optimizer = stored_state(self._optimizer_for(parameters).init, parameters, *OF_MODEL)
        stages = stored_state(self._aggregation.init, parameters, *OF_MODEL)
        return ServerState(jnp.int32(0), parameters, optimizer, stages)

    def _optimizer_for(self, first: Tree) -> optax.GradientTransformation:
        """Returns the server's optimizer. In checkpoints, one that joins its arrays, such as
        `optax.flatten`, has a state for all of the `first` entry. It gets zeros for the others."""
        if not joins_arrays(self._optimizer.init, first, *OF_MODEL):
            return self._optimizer

        def whole(part: Tree) -> Tree:
            return replaced(zeros_like(first), select(part, *OF_MODEL), *OF_MODEL)

        def update(gradient: Tree, state: Tree, params: Tree = None) -> tuple[Tree, Tree]:
            updates, state = self._optimizer.update(whole(gradient), state, whole(params))
            return select(with_dtypes_of(zeros_like(first), updates), *OF_MODEL), state

        return optax.GradientTransformation(lambda part: self._optimizer.init(whole(part)), update)

    def _with_first_moments(self, server: ServerState) -> ServerState:
        """Returns a restored `server` without the moments and counts that earlier versions have
        averaged. No round changes them any more, so clients would start from them for ever."""
        first = self._first_moments
        self._first_moments = {}
        if not first or is_traced(server) or not server.round:
            return server
        stored = _moments(server.parameters)
        if stored.keys() != first.keys() or all(
            jnp.array_equal(stored[n], first[n]) for n in first
        ):
            return server
        inform_once(
            "this server has the averaged optimizer state of an earlier version: from now on, "
            "clients start each round from the one that `loop.init` has got"
        )
        arrays = [first.get(leaf.name, leaf.value) for leaf in leaves_of(server.parameters)]
        parameters = jax.tree.unflatten(jax.tree.structure(server.parameters), arrays)
        return ServerState(server.round, parameters, server.optimizer, server.stages)

    def round(
        self,
        server: ServerState,
        clients: Iterable[Iterable[Any]],
        weights: Sequence[float] | None = None,
    ) -> ServerState:
        """Returns the server after a round. Each client gives its batches, in any number.

        `weights` are those of the clients in the mean, such as their numbers of examples (None: all
        are equal).

        A client without batches, or whose change is not finite, is left out and named. If too
        few clients remain for the aggregation, the round changes nothing.
        """
        check_kind(server, ServerState)
        server = self._with_first_moments(server)
        updates = []
        has_batches = []
        for number, batches in enumerate(_items(clients, "`clients`", "clients")):
            trained = self._train(server, number, _items(batches, f"client {number}", "batches"))
            has_batches.append(trained is not None)
            parameters = server.parameters if trained is None else trained
            updates.append(self._prepare(server, parameters, jnp.int32(number)))
        if not updates:
            raise UserError(f"a round has 0 clients: {_RENEW_ITERATORS}")
        if weights is None:
            weights = [1.0] * len(updates)
        else:
            check_chain(self._aggregation.stages, weighting="examples")
        weight = _checked_weights(weights, len(updates)) * np.array(has_batches)
        after, outcome = self._finish(server, updates, weight)
        name = "a round" if is_traced(server.round) else f"round {int(server.round) + 1}"
        if idle := [str(client) for client, has_any in enumerate(has_batches) if not has_any]:
            inform_once(
                f"{name} leaves out {len(idle)} of {len(updates)} clients, which have no batches "
                f"(client {listed(idle, 5)}): {_RENEW_ITERATORS}"
            )
        if not is_traced(outcome):
            self._report(jax.device_get(outcome), int(server.round) + 1)
        return after

    def _train(self, server: ServerState, client: int, batches: Iterator[Tree]) -> Tree | None:
        """Returns the first entry of a client's state after its batches, or None without any."""
        # A copy, because `step` may overwrite its arguments.
        state = checked_init(self._start, jax.tree.map(jnp.copy, server.parameters))
        check_same_arrays(server.parameters, state[0], "init")
        if self._folds_keys:
            state = with_folded_keys(state, server.round, client)
        before = {} if self._has_examined_step else _unsent_sums(state)
        num_steps = 0
        for batch in batches:
            state, _ = checked_step(self._step, state, batch, f"client {client}")
            num_steps += 1
        if not num_steps:
            return None
        check_same_arrays(server.parameters, state[0], "step")
        if not self._has_examined_step:
            self._examine_step(before, state, batch)
        return state[0]

    def _examine_step(self, before: dict[str, jax.Array], state: State, batch: Tree) -> None:
        """Raises UserError if clients repeat random numbers or lose statistics. `before` are the
        `_unsent_sums` of `init`."""
        if self._folds_keys:
            refuse_legacy_keys(state, "clients and rounds")
            if isinstance(self._step, _JITTED):  # any other step may have side effects
                program = self._step.trace(state, batch).jaxpr
                refuse_constant_key(program.jaxpr, (state, batch), "clients and rounds")
        lost = [
            f"state.{name}"
            for name, total in _unsent_sums(state).items()
            if is_traced(total) or name not in before or total != before[name]
        ]
        if statistics := [name for name in lost if re.search(r"batch_stats|\.(mean|var)$", name)]:
            raise UserError(
                f"clients would lose their changes of {listed(statistics, 3)} after each round: "
                "give BatchNorm's statistics to `loop.init` and keep them in the first entry of "
                "the state, as in {'params': ..., 'batch_stats': ...} or `nnx.state(model)`"
            )
        if lost:  # such as the momentum of a handwritten optimizer
            inform_once(f"clients begin each round with {listed(lost, 3)} of your `init`")
        self._has_examined_step = True

    def _report(self, outcome: _Outcome, round_number: int) -> None:
        if dropped := [str(client) for client in np.flatnonzero(~outcome.is_finite)]:
            inform_once(
                f"round {round_number} leaves out {len(dropped)} of {len(outcome.is_finite)} "
                f"clients, whose updates are not finite: check the data and the learning rate of "
                f"client {listed(dropped, 5)}"
            )
        if not outcome.has_enough:
            inform_once(
                f"round {round_number} changes nothing, because its aggregation needs "
                f"{self._aggregation.min_updates} or more finite updates with a weight: use more "
                "clients"
            )

    def _sent(self, server: ServerState, parameters: Tree, client: jax.Array) -> _Message:
        model = select(server.parameters, *OF_MODEL)
        trained = jax.tree.unflatten(
            jax.tree.structure(server.parameters), jax.tree.leaves(parameters)
        )
        change = difference(model, select(trained, *OF_MODEL))
        stages = used_part(server.stages, self._aggregation.init, server.parameters, *OF_MODEL)
        update = self._aggregation.prepare(change, stages, server.round, client)
        is_finite = finite((change, update))  # a compression can hide NaN
        # The weight 0 is not enough, since 0 · NaN is NaN.
        return _Message(where(is_finite, update, zeros_like(update)), is_finite)

    def _update(
        self, server: ServerState, messages: list[_Message], weight: jax.Array
    ) -> tuple[ServerState, _Outcome]:
        updates, is_finite = jax.tree.map(lambda *x: jnp.stack(x), *messages)
        weight = jnp.where(is_finite, weight, 0)
        clients = jnp.arange(len(weight))
        rule = self._optimizer_for(server.parameters)
        optimizer = used_part(server.optimizer, rule.init, server.parameters, *OF_MODEL)
        stages = used_part(server.stages, self._aggregation.init, server.parameters, *OF_MODEL)
        mean = self._aggregation.combine(
            StackedUpdates(updates, weight), jnp.sum(weight), clients, stages, server.round
        )
        has_enough = jnp.any(weight > 0) & (mean.num_updates >= self._aggregation.min_updates)
        model = select(server.parameters, *OF_MODEL)
        # Statistics bypass the optimizer, whose momentum could make a variance negative.
        change = select(mean.update, Role.STATISTIC)
        statistics = select(model, Role.STATISTIC)
        statistics = with_dtypes_of(statistics, difference(statistics, change))
        gradient = replaced(mean.update, zeros_like(change), Role.STATISTIC)
        after = Server(model, (), optimizer, rule).step(gradient)
        updated = replaced(after.parameters, statistics, Role.STATISTIC)
        model, optimizer, stages = where(
            has_enough,
            (updated, after.optimizer_state, mean.stages),
            (model, optimizer, stages),
        )
        optimizer = with_used_part(server.optimizer, optimizer)
        stages = with_used_part(server.stages, stages)
        parameters = replaced(server.parameters, model, *OF_MODEL)
        state = ServerState(server.round + 1, parameters, optimizer, stages)
        return state, _Outcome(is_finite, has_enough)


def _moments(first: Tree) -> dict[str, jax.Array]:
    """Returns an optimizer's arrays by name, except those that a user may set between rounds."""
    of_optimizer = (leaf for leaf in leaves_of(first) if leaf.role is Role.OPTIMIZER)
    return {leaf.name: leaf.value for leaf in of_optimizer if ".hyperparams." not in leaf.name}


def _items(collection: Iterable[Tree], name: str, contents: str) -> Iterator[Tree]:
    """Returns an iterator. Raises UserError if there is none, or if it would yield only names."""
    error = UserError(
        f"{name} has the type {type(collection).__name__}, but must be a list or an iterator of "
        f"{contents}: pass the clients as in [[batch, batch], [batch]]"
    )
    if isinstance(collection, Mapping | str):
        raise error
    try:
        return iter(collection)
    except TypeError as cause:
        raise error from cause


def _checked_weights(weights: Sequence[float], num_clients: int) -> jax.Array:
    error = UserError(
        f"the weights of clients must be finite and at least 0, but are {weights}: give "
        "each one a number such as its count of examples, in a list"
    )
    try:
        array = (jnp if is_traced(weights) else np).asarray(weights, np.float32)
    except (TypeError, ValueError):
        raise error from None
    if array.shape != (num_clients,):
        raise UserError(
            f"a round has {num_clients} clients, but weights of the shape {[*array.shape]}: give "
            "one number for each client"
        )
    if not is_traced(array) and not np.all(np.isfinite(array) & (array >= 0)):
        raise error
    return jnp.asarray(array)


def _unsent_sums(state: State) -> dict[str, jax.Array]:
    """Returns a checksum for each array of floats after the first entry, except an optimizer's.
    A step may delete the arrays, and a copy of frozen weights would be large."""
    return {
        leaf.name: jnp.sum(jnp.abs(leaf.value), dtype=jnp.float32)
        for leaf in leaves_of((None, *state[1:]))
        if leaf.role in OF_MODEL
    }
