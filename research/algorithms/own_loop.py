"""Replicas and clients around a training loop that is not from this package.

The loop is a pair of functions, for example with plain optax:

    init(parameters)     returns the state of a model: a tuple that begins with its parameters
    step(state, batch)   returns the next state, and metrics of any kind

`ReplicatedLoop` adds DiLoCo, local SGD or another algorithm for replicas, with compression.
`FederatedLoop` adds federated averaging, with robust aggregation. They use the same functions as
`research train`.
"""

import math
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from research.aggregation import Stage
from research.aggregation.stages import StackedUpdates, check_chain
from research.aggregation.updates import finite
from research.algorithms.federated.engine.aggregation import Aggregation, build_chain
from research.algorithms.federated.engine.method import Server, difference, zeros_like
from research.algorithms.replicated.engine.base import ReplicatedAlgorithm
from research.algorithms.replicated.engine.functions import is_finite, step_on_devices, where
from research.algorithms.replicated.engine.rule import unchanged, with_dtypes_of
from research.base import Tree
from research.base.configuration import check_range, field_types, is_shipped
from research.base.plain_text import listed
from research.base.spelling import spelled_as_arguments
from research.communication import Replicas, StepContext, sent
from research.communication.collective import DEVICE, leaves_by_name
from research.errors import UserError
from research.hosts.group.log import warn_once
from research.learner.placed_model import Compiler, shardings_of
from research.learner.stack import check_divides, stack_copies, stacked_sharding
from research.models.parameters import Parameter, depths_in_lists, without_model
from research.optimizers import Optimizer
from research.parallel.compiling.checked_programs import is_traced
from research.parallel.library.meshes import OtherMesh, on_mesh, with_axes
from research.parallel.pipelines.schedules import PipelineConfig
from research.parallel.spmd.layout import axes_of_spec
from research.parallel.spmd.mesh import AXES, MeshConfig, describe
from research.parallel.weight_rules.optimizer_sharding import placed_state

Init = Callable[[Tree], tuple[Any, ...]]
Step = Callable[[tuple[Any, ...], Any], tuple[tuple[Any, ...], Any]]


# Replicas -----------------------------------------------------------------------------------------


class LoopState(NamedTuple):
    """The state of all replicas."""

    step: jax.Array  # [] int32
    replicas: Tree  # (state of the user's loop, state of the algorithm), arrays [replicas, ...]


class ReplicatedLoop:
    """Trains several replicas by the user's `step`, and lets them communicate.

    loop = ReplicatedLoop(init, step, DiLoCo(replicas=4, period=20, exchange=Int8()))
    state = loop.init(parameters)
    for batch in batches:  # of all replicas together
        state, metrics = loop.step(state, batch)
    trained = loop.parameters(state)
    """

    def __init__(
        self,
        init: Init,
        step: Step,
        algorithm: ReplicatedAlgorithm,
        mesh: Mesh | None = None,
        stacks: Sequence[str] | None = None,
        *,
        optimizer_index: int | None = None,
        learning_rate: float | optax.Schedule | None = None,
    ):
        """`mesh` has an axis `replica`, over which replicas are divided (None: as many devices as
        possible). Its other axes are free for the user's functions. For a step that uses
        `research.shard`, pass `sharded.mesh`.

        `stacks` are the paths, such as `encoder.layers`, below which arrays are [layers, ...]
        (None: `blocks`, as in versions up to 0.6, with a warning).

        `optimizer_index` is the position of the optimizer's state in the tuple that `init` returns,
        for algorithms that change it (None: the only state of optax).

        `learning_rate` is that of your optimizer, for algorithms that compute with it, such as
        SlowMo (None: a constant, with a warning).

        Raises UserError for an algorithm that needs more than the state after a step.
        """
        _check_algorithm(algorithm)
        count = algorithm.replicas or len(jax.devices())
        if mesh is None:
            devices = jax.devices()[: math.gcd(count, len(jax.devices()))]
            mesh = MeshConfig(replica=len(devices)).build(devices)
        if DEVICE not in mesh.axis_names:
            raise UserError(
                f"the mesh has the axes {', '.join(mesh.axis_names)}, but the replicas need one "
                "named `replica`: add it, with the size 1 if every device has all replicas"
            )
        with spelled_as_arguments():
            check_divides(count, mesh, "replicas", "replicas=")
        self._init, self._step, self._algorithm, self._mesh = init, step, algorithm, mesh
        self._stacks = [stacks] if isinstance(stacks, str) else stacks
        self._depths: dict[str, int] = {}
        devices_used = mesh.shape[DEVICE]
        self.replicas = Replicas(devices_used, count // devices_used, describe=self._describe)
        self._optimizer_index = optimizer_index
        setup = _LoopSetup(algorithm, learning_rate)
        self._rule = algorithm.rule(setup, self.replicas)  # type: ignore[arg-type]
        if self._rule.on_gradients is not unchanged or self._rule.on_updates is not unchanged:
            raise UserError(
                f"{type(algorithm).__name__} averages gradients, which only your step knows: use "
                "an algorithm that averages parameters, such as DiLoCo or LocalSGD"
            )
        self._whole = NamedSharding(mesh, P())
        self._of_replica: Tree = None
        """The shardings of one replica's state, once `init` has seen placed parameters."""
        self.step = Compiler().jit(self._next, donate_argnums=0)
        """`step(state, batch)` returns the next state, and the metrics averaged over replicas. Each
        replica gets a part of the rows of every array in `batch`."""
        self.parameters = jax.jit(self._mean)
        """`parameters(state)` returns the mean parameters of all replicas."""

    def init(self, parameters: Tree) -> LoopState:
        """Returns the state of replicas that all begin with `parameters`.

        Within a replica, an array has the sharding that the user's `init` states, or else that of
        its parameter.
        """

        def placed(leaf: Any) -> jax.ShapeDtypeStruct:
            spec = getattr(getattr(leaf, "sharding", None), "spec", P())
            is_inside = {*axes_of_spec(spec)} <= {*self._mesh.axis_names} - {DEVICE}
            sharding = NamedSharding(self._mesh, spec) if is_inside else self._whole
            return jax.ShapeDtypeStruct(jnp.shape(leaf), jnp.result_type(leaf), sharding=sharding)

        def start(parameters: Tree) -> Tree:
            return self._init(parameters), self._rule.init(parameters)

        def of_all(parameters: Tree) -> LoopState:
            with jax.sharding.use_abstract_mesh(self._mesh.abstract_mesh):
                return LoopState(jnp.int32(0), stack_copies(start(parameters), self.replicas.count))

        self._find_layers(parameters)
        self._check_devices(parameters)
        own = placed_state(self._init, jax.tree.map(placed, parameters), self._mesh)
        if not isinstance(own, tuple | list) or not own:
            raise UserError(
                f"your `init` returns {type(own).__name__}, but must return a tuple that begins "
                "with the parameters: return `(parameters, optimizer_state)`"
            )
        self._find_optimizer(own)
        of_one = shardings_of((own, placed_state(self._rule.init, own[0], self._mesh)))
        if not is_traced(parameters):  # traced arrays do not show their shardings
            self._of_replica = of_one
        whole: Tree = self._whole
        shardings = LoopState(whole, jax.tree.map(stacked_sharding, of_one))
        return jax.jit(of_all, out_shardings=shardings)(parameters)

    def _check_devices(self, parameters: Tree) -> None:
        for name, leaf in leaves_by_name(parameters):
            is_placed = isinstance(leaf, jax.Array) and not is_traced(leaf) and leaf.committed
            if is_placed and leaf.sharding.device_set != self._whole.device_set:
                raise UserError(
                    f"the parameter {name} is on {len(leaf.sharding.device_set)} devices, which "
                    f"are not those of the loop's mesh, {describe(self._mesh)}: give the loop the "
                    "mesh of your arrays, such as `sharded.mesh`"
                )

    def _sharded(self, replicas: Tree) -> Tree:
        """Returns the states of the replicas with the shardings of `init`. A loop that continues
        from a checkpoint may have seen no `init`, and lets XLA follow its input."""
        if self._of_replica is not None:
            shardings = jax.tree.map(stacked_sharding, self._of_replica)
        else:
            free = [P.UNCONSTRAINED]
            shardings = jax.tree.map(
                lambda x: NamedSharding(self._mesh, P(DEVICE, *free * (x.ndim - 1))), replicas
            )
        return jax.lax.with_sharding_constraint(replicas, shardings)

    def bytes_sent(self, parameters: Tree, step: int) -> int:
        """Returns the bytes that a device sends to others in `step` (from 0)."""
        self._find_layers(parameters)
        messages = self._rule.scheduled_messages(parameters, self.replicas)
        return sum(sent(each) for when, each in messages if when(step))

    def _describe(self, name: str) -> Parameter:
        described = self._stack_or_array(name)
        if described.depth is None:
            return described._replace(depth=self._depths.get(name))
        return described

    def _stack_or_array(self, name: str) -> Parameter:
        if self._stacks is not None:
            is_stack = any(_is_below(name, path) for path in self._stacks)
            return Parameter(layers=1, depth="each") if is_stack else Parameter()
        if without_model(name).layers:
            warn_once(
                "ReplicatedLoop takes the arrays below `blocks` for stacks of layers: confirm that "
                "with their path, as in stacks=['blocks'], or pass stacks=[]"
            )
        return without_model(name)

    def _find_layers(self, parameters: Tree) -> None:
        """Checks the stated stacks, and notes the layers of lists, as for fragments."""
        self._depths = _depths_by_name(parameters)
        names = [name for name, _ in leaves_by_name(parameters)]
        for path in self._stacks or ():
            if not any(_is_below(name, path) for name in names):
                raise UserError(
                    f"no parameter is below `{path}`: give stacks= the beginning of a path, such "
                    f"as that of {listed(names, 3)}"
                )

    def _find_optimizer(self, state: Sequence[Tree]) -> int | None:
        """Returns the position of the optimizer in a replica's `state`, if the rule changes it."""
        if self._rule.on_optimizer is unchanged:
            return None
        index = self._optimizer_index
        if index in range(1, len(state)):
            return index
        if index is None:
            if not jax.tree.leaves(state[1:]):
                return None  # plain SGD has no state
            candidates = [n for n in range(1, len(state)) if _is_state_of_optax(state[n])]
            if len(candidates) == 1:
                return candidates[0]
        raise UserError(
            f"{type(self._algorithm).__name__} changes the optimizer's state, which "
            f"optimizer_index={index} does not find in the {len(state)} entries that your `init` "
            "returns: give that state an entry of its own after the parameters, and pass its index"
        )

    def _next(self, state: LoopState, batch: Any) -> tuple[LoopState, Any]:
        self._find_layers(state.replicas[0][0])  # a restored state needs no `init`
        count = self.replicas.count
        for array in jax.tree.leaves(batch):
            if not array.ndim or len(array) % count:
                raise UserError(
                    f"the batch has an array {[*array.shape]}, whose rows do not divide over "
                    f"{count} replicas: give every array a multiple of {count} rows"
                )
        try:
            replicas, metrics = self._on_mesh(self._mesh, state, batch)
        except OtherMesh:
            # The step uses `research.shard`, which needs all our axes. Other steps keep the user's
            # mesh, because their own constraints may name it.
            complete = with_axes(self._mesh, AXES)
            inputs = on_mesh((state, batch), complete)
            results = self._on_mesh(complete, *inputs)
            replicas, metrics = on_mesh(results, self._mesh)
        replicas = jax.tree.unflatten(jax.tree.structure(state.replicas), jax.tree.leaves(replicas))
        step, metrics = jax.lax.with_sharding_constraint((state.step + 1, metrics), self._whole)
        return LoopState(step, self._sharded(replicas)), metrics

    def _on_mesh(self, mesh: Mesh, state: LoopState, batch: Tree) -> tuple[Tree, Tree]:
        with jax.sharding.use_abstract_mesh(mesh.abstract_mesh):
            return step_on_devices(
                self.replicas,
                "vmap" if self._algorithm.schedule == "vmap" else "scan",
                lambda step, number, replica, part: self._step(replica[0], part),
                self._communicate,
                state.step,
                state.replicas,
                batch,
            )

    def _communicate(
        self, step: jax.Array, number: jax.Array, replica: Tree, result: Tree
    ) -> tuple[Tree, Tree]:
        before, rule_state = replica
        after, metrics = result
        alive = is_finite(after[0]) if self._algorithm.drops_replicas() else None
        updated = [*where(alive, after, before)]
        key = jax.random.fold_in(jax.random.key(0), step)
        context = StepContext(self.replicas, step, number, key, alive)
        exchanged = self._rule.on_parameters(updated[0], rule_state, context)
        updated[0] = with_dtypes_of(updated[0], exchanged[0])
        rule_state = exchanged[1]
        if (index := self._find_optimizer(before)) is not None:
            updated[index], rule_state = self._rule.on_optimizer(
                updated[index], rule_state, context
            )
        # The metrics of a dropped replica are NaN.
        metrics = where(alive, metrics, jax.tree.map(jnp.zeros_like, metrics))
        total = jax.tree.map(self.replicas.sum, metrics)
        mean = jax.tree.map(lambda x: x / context.num_alive, total)
        return (tuple(updated), rule_state), mean

    def _mean(self, state: LoopState) -> Tree:
        parameters = state.replicas[0][0]
        mean = jax.tree.map(lambda leaf: jnp.mean(leaf, axis=0).astype(leaf.dtype), parameters)
        if self._of_replica is None:
            return mean
        own_state, _ = self._of_replica
        return jax.lax.with_sharding_constraint(mean, own_state[0])


def _depths_by_name(parameters: Tree) -> dict[str, int]:
    """Returns the position of each array's layer, if that is in a list of equal layers."""
    leaves = dict(leaves_by_name(parameters))
    paths = {name: tuple(part.strip("[]") for part in name.split(".")) for name in leaves}
    depths = depths_in_lists({paths[name]: leaf for name, leaf in leaves.items()})
    return {
        name: depths[path[:end]]
        for name, path in paths.items()
        for end in reversed(range(len(path)))  # the outermost list counts
        if path[:end] in depths
    }


def _is_below(name: str, path: str) -> bool:
    return f"{name}.".startswith(f"{path}.")


def _is_state_of_optax(tree: Tree) -> bool:
    def is_from_optax(node: Tree) -> bool:
        return type(node).__module__.partition(".")[0] == "optax"

    nodes = jax.tree.leaves(tree, is_leaf=is_from_optax)
    return bool(nodes) and all(map(is_from_optax, nodes))


def _check_algorithm(algorithm: ReplicatedAlgorithm) -> None:
    """Raises UserError for settings that a run refuses, and warns of those that a loop lacks."""
    kind = type(algorithm)
    if not isinstance(algorithm, ReplicatedAlgorithm):
        raise UserError(
            f"{kind.__name__} is no algorithm for replicas: use one such as DiLoCo(), or "
            "FederatedLoop for clients"
        )
    if is_shipped(kind):  # a user's check may read the optimizer or the batch size of a run
        for name, annotation in field_types(kind).items():
            if isinstance(value := getattr(algorithm, name), int | float):
                check_range(annotation, value, f"experiment.algorithm.{name}")
        algorithm.check(MeshConfig(), Optimizer(), batch_size=1)
    if algorithm.schedule == "auto":
        warn_once(
            "ReplicatedLoop cannot time schedule='auto', and uses 'scan': choose it or 'vmap'"
        )
    if kind.build is not ReplicatedAlgorithm.build:
        warn_once(
            f"ReplicatedLoop applies only the `rule` of {kind.__name__}, and not its `build`: "
            "use `research.train` if that changes the training"
        )


class _LoopSetup:
    """Takes the place of an experiment's `Setup`, and refuses what a user's loop does not know."""

    pipeline = PipelineConfig()
    """The loop stores the user's arrays as they are."""

    def __init__(
        self, algorithm: ReplicatedAlgorithm, learning_rate: float | optax.Schedule | None
    ):
        self._name = type(algorithm).__name__
        self._learning_rate = learning_rate

    def learning_rate_schedule(self) -> optax.Schedule:
        rate = self._learning_rate
        if rate is None:
            warn_once(
                f"{self._name} computes with your optimizer's learning rate, and takes it for the "
                "constant 1: give ReplicatedLoop the number or the schedule as learning_rate="
            )
            return optax.constant_schedule(1.0)
        return rate if callable(rate) else optax.constant_schedule(rate)

    def __getattr__(self, name: str) -> Any:
        raise UserError(
            f"{self._name} needs the `{name}` of an experiment, which your own loop does not have: "
            "use `research.train`, or another algorithm, such as DiLoCo"
        )


# Clients ------------------------------------------------------------------------------------------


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
    """

    def __init__(
        self,
        init: Init,
        step: Step,
        aggregate: Sequence[Stage] = (),
        server_optimizer: optax.GradientTransformation | None = None,
    ):
        """`aggregate` has stages such as `Clip(1.0)` and `Median()`. The mean change of the clients
        is the gradient of the `server_optimizer` (None: the clients' parameters are averaged).

        Raises UserError for stages that do not fit each other.
        """
        self._aggregation = Aggregation(build_chain(aggregate))
        check_chain(self._aggregation.stages)
        self._start, self._step = init, step
        self._optimizer = server_optimizer or optax.sgd(1.0)
        self._prepare, self._finish = map(Compiler().jit, (self._sent, self._update))

    def init(self, parameters: Tree) -> ServerState:
        """Returns the server before the first round."""
        stages = self._aggregation.init(parameters)
        return ServerState(jnp.int32(0), parameters, self._optimizer.init(parameters), stages)

    def round(
        self,
        server: ServerState,
        clients: Iterable[Iterable[Any]],
        weights: Sequence[float] | None = None,
    ) -> ServerState:
        """Returns the server after a round. Each client gives its batches, in any number.

        `weights` are those of the clients in the mean, such as their numbers of examples (None: all
        are equal).

        A client whose change is not finite is left out, with a warning. If too few clients remain
        for the aggregation, the round changes nothing.
        """
        updates = []
        for number, batches in enumerate(clients):
            # A copy, because `step` may overwrite its arguments.
            state = self._start(jax.tree.map(jnp.copy, server.parameters))
            for batch in batches:
                state, _ = self._step(state, batch)
            updates.append(self._prepare(server, state[0], jnp.int32(number)))
        if weights is None:
            weights = [1.0] * len(updates)
        else:
            check_chain(self._aggregation.stages, weighting="examples")
        if not updates or len(weights) != len(updates):
            raise UserError(f"a round has {len(updates)} clients and {len(weights)} weights")
        if not is_traced(weights) and not np.all(np.isfinite(weights) & (np.asarray(weights) >= 0)):
            raise UserError(
                f"the weights of clients must be finite and at least 0, but are {weights}: give "
                "each one a number such as its count of examples"
            )
        after, outcome = self._finish(server, updates, jnp.asarray(weights, jnp.float32))
        if not is_traced(outcome):
            self._warn_of(jax.device_get(outcome), int(server.round) + 1)
        return after

    def _warn_of(self, outcome: _Outcome, round_number: int) -> None:
        if dropped := [str(client) for client in np.flatnonzero(~outcome.is_finite)]:
            warn_once(
                f"round {round_number} leaves out {len(dropped)} of {len(outcome.is_finite)} "
                f"clients, whose updates are not finite: check the data and the learning rate of "
                f"client {listed(dropped, 5)}"
            )
        if not outcome.has_enough:
            warn_once(
                f"round {round_number} changes nothing, because its aggregation needs "
                f"{self._aggregation.min_updates} or more finite updates with a weight: use more "
                "clients"
            )

    def _sent(self, server: ServerState, parameters: Tree, client: jax.Array) -> _Message:
        change = difference(server.parameters, parameters)
        update = self._aggregation.prepare(change, server.stages, server.round, client)
        is_finite = finite((change, update))  # a compression can hide NaN
        # The weight 0 is not enough, since 0 · NaN is NaN.
        return _Message(where(is_finite, update, zeros_like(update)), is_finite)

    def _update(
        self, server: ServerState, messages: list[_Message], weight: jax.Array
    ) -> tuple[ServerState, _Outcome]:
        updates, is_finite = jax.tree.map(lambda *x: jnp.stack(x), *messages)
        weight = jnp.where(is_finite, weight, 0)
        clients = jnp.arange(len(weight))
        mean = self._aggregation.combine(
            StackedUpdates(updates, weight), jnp.sum(weight), clients, server.stages, server.round
        )
        has_enough = jnp.any(weight > 0) & (mean.num_updates >= self._aggregation.min_updates)
        after = Server(server.parameters, (), server.optimizer, self._optimizer).step(mean.update)
        parameters, optimizer, stages = where(
            has_enough,
            (after.parameters, after.optimizer_state, mean.stages),
            (server.parameters, server.optimizer, server.stages),
        )
        state = ServerState(server.round + 1, parameters, optimizer, stages)
        return state, _Outcome(is_finite, has_enough)
