"""Replicas and clients around a training loop that is not from this package.

The loop is a pair of functions, for example with plain optax:

    init(parameters)     returns the state of a model: a tuple that begins with its parameters
    step(state, batch)   returns the next state, and metrics of any kind

`ReplicatedLoop` adds DiLoCo, local SGD or another algorithm for replicas, with compression.
`FederatedLoop` adds federated averaging, with robust aggregation. They use the same functions as
`research train`. `own_state.py` tells parameters from the other arrays of a state.
"""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.extend.core import ClosedJaxpr
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from research.aggregation import Stage
from research.aggregation.stages import StackedUpdates, check_chain
from research.aggregation.updates import finite
from research.algorithms.federated.engine.aggregation import Aggregation, build_chain
from research.algorithms.federated.engine.method import Server, difference, zeros_like
from research.algorithms.own_state import (
    OF_MODEL,
    TRAINED,
    Init,
    Role,
    State,
    Step,
    check_arrays,
    check_parameters,
    check_same_arrays,
    checked_init,
    checked_step,
    is_float,
    is_of_optimizer,
    leaves_of,
    replaced,
    select,
    stored_state,
    used_part,
    warn_of_constant_key,
    warn_of_legacy_keys,
    with_folded_keys,
    with_used_part,
)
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
from research.learner.placed_model import Compiler, ModelProgram, shardings_of
from research.learner.stack import check_divides, stacked_sharding
from research.models.parameters import Parameter, depths_in_lists, without_model
from research.optimizers import Optimizer
from research.parallel.compiling.checked_programs import is_traced
from research.parallel.library.meshes import OtherMesh, on_mesh, with_axes
from research.parallel.library.tree_shardings import LARGE_MATRIX
from research.parallel.pipelines.schedules import PipelineConfig
from research.parallel.spmd.layout import axes_of_spec
from research.parallel.spmd.mesh import AXES, MeshConfig, describe
from research.parallel.weight_rules.optimizer_sharding import placed_state

# Replicas -----------------------------------------------------------------------------------------


class LoopState(NamedTuple):
    """The state of all replicas."""

    step: jax.Array  # [] int32
    replicas: Tree  # (state of the user's loop, state of the algorithm), arrays [replicas, ...]


class _LoopStep(ModelProgram):
    """A compiled step that explains the arguments which `jax.jit` refuses before it traces."""

    def __call__(self, *arguments: Tree) -> Tree:
        try:
            return super().__call__(*arguments)
        except TypeError:
            for name, tree in zip(("state", "batch"), arguments, strict=False):
                check_arrays(tree, name)
            raise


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
        shared_keys: bool = False,
        donate: bool = False,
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

        With `shared_keys`, all replicas keep the keys of `init`. Otherwise each gets its own.

        With `donate`, a step reuses the memory of the state that it gets, and deletes that state.
        An interrupt during a step can then lose the training.

        Raises UserError for an algorithm that needs more than the state after a step.
        """
        _check_algorithm(algorithm)
        if mesh is None:
            count = algorithm.replicas or len(jax.devices())
            devices = jax.devices()[: math.gcd(count, len(jax.devices()))]
            mesh = MeshConfig(replica=len(devices)).build(devices)
        if DEVICE not in mesh.axis_names:
            raise UserError(
                f"the mesh has the axes {', '.join(mesh.axis_names)}, but the replicas need one "
                "named `replica`: add it, with the size 1 if every device has all replicas"
            )
        if DEVICE in mesh.explicit_axes:
            raise UserError(
                "the mesh's axis `replica` is explicit, as those of `jax.make_mesh` are, but must "
                "be automatic: use `sharded.mesh` or `jax.sharding.Mesh(devices, names)`"
            )
        count = algorithm.replicas or mesh.shape[DEVICE]
        with spelled_as_arguments():
            check_divides(count, mesh, "replicas", "replicas=")
        self._init, self._step, self._algorithm, self._mesh = init, step, algorithm, mesh
        self._stacks = [stacks] if isinstance(stacks, str) else stacks
        self._depths: dict[str, int] = {}
        devices_used = mesh.shape[DEVICE]
        self.replicas = Replicas(devices_used, count // devices_used, describe=self._describe)
        self._optimizer_index = optimizer_index
        self._folds_keys = count > 1 and not shared_keys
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
        self.step = _LoopStep(Compiler(), self._next, {"donate_argnums": (0,) if donate else ()})
        """`step(state, batch)` returns the next state, and the metrics averaged over replicas. Each
        replica gets a part of the rows of every array in `batch`."""
        self.parameters = jax.jit(self._mean)
        """`parameters(state)` returns the first entry of the user's state, averaged over replicas.
        Its counters and keys are those of the first replica."""

    def init(self, parameters: Tree) -> LoopState:
        """Returns the state of replicas that all begin with `parameters`.

        Within a replica, an array has the sharding that the user's `init` states, or with which it
        was placed, or else that of its parameter.
        """

        def placed(leaf: Tree) -> jax.ShapeDtypeStruct:
            sharding = self._in_replica(getattr(leaf, "sharding", None)) or self._whole
            return jax.ShapeDtypeStruct(jnp.shape(leaf), jnp.result_type(leaf), sharding=sharding)

        check_arrays(parameters, "parameters")
        self._check_devices(parameters)
        shapes = placed_state(self._start, jax.tree.map(placed, parameters), self._mesh)
        own, _ = shapes
        self._find_optimizer(own)
        if self._folds_keys:
            warn_of_legacy_keys(own, "replicas")
        with jax.sharding.use_abstract_mesh(self._mesh.abstract_mesh):
            # A new function, since a cached trace would keep the arrays that `init` once read.
            start = jax.make_jaxpr(partial(self._start))(parameters)
        of_own, _ = self._with_placements(start, shardings_of(shapes))
        first = select(own[0], *TRAINED) if _is_wrapped(own, parameters) else own[0]
        of_rule = shardings_of(placed_state(self._start_rule, first, self._mesh))
        of_one = of_own, of_rule
        if not is_traced(parameters):  # traced arrays do not show their shardings
            self._of_replica = of_one
            self._warn_of_whole_matrices(own, of_own)

        # Every device would store a constant of the program whole, so placed arrays are inputs.
        inputs = {n: array for n, array in enumerate(start.consts) if self._is_on_mesh(array)}

        def of_all(parameters: Tree, inputs: dict[int, jax.Array]) -> LoopState:
            constants = [inputs.get(n, array) for n, array in enumerate(start.consts)]
            with jax.sharding.use_abstract_mesh(self._mesh.abstract_mesh):
                arrays = jax.core.eval_jaxpr(start.jaxpr, constants, *jax.tree.leaves(parameters))
                replica = jax.tree.unflatten(jax.tree.structure(shapes), map(jnp.asarray, arrays))
                return LoopState(jnp.int32(0), self._copies(replica))

        whole: Tree = self._whole
        shardings = LoopState(whole, jax.tree.map(stacked_sharding, of_one))
        return jax.jit(of_all, out_shardings=shardings)(parameters, inputs)

    def _start(self, parameters: Tree) -> tuple[State, Tree]:
        """Returns the states of the user's loop and of the rule, for one replica."""
        own = checked_init(self._init, parameters)
        check_arrays(own, "state")
        check_parameters(own[0])
        self._find_layers(own[0])
        # The rule keeps the precision of parameters that `init` only rounds.
        first = select(own[0], *TRAINED) if _is_wrapped(own, parameters) else parameters
        return own, self._start_rule(first)

    def _start_rule(self, first: Tree) -> Tree:
        return stored_state(self._rule.init, first, *TRAINED)

    def _copies(self, replica: Tree) -> Tree:
        """Returns the states [replicas, ...], which differ only in the user's keys."""
        own, rule_state = replica

        def of_replica(number: jax.Array) -> Tree:
            return with_folded_keys(own, number) if self._folds_keys else own, rule_state

        return jax.vmap(of_replica)(jnp.arange(self.replicas.count))

    def _in_replica(self, sharding: object) -> NamedSharding | None:
        """Returns a `sharding` on the loop's mesh, if it names only axes within a replica."""
        if not isinstance(sharding, NamedSharding):
            return None
        is_inside = {*axes_of_spec(sharding.spec)} <= {*self._mesh.axis_names} - {DEVICE}
        return NamedSharding(self._mesh, sharding.spec) if is_inside else None

    def _is_on_mesh(self, array: Tree) -> bool:
        sharding = getattr(array, "sharding", None)
        if not isinstance(sharding, NamedSharding):
            return False
        return [*sharding.mesh.devices.flat] == [*self._mesh.devices.flat]

    def _with_placements(self, start: ClosedJaxpr, shardings: Tree) -> Tree:
        """Returns the `shardings` of the results of `start`, in which placed arrays keep theirs."""
        placed = {
            id(variable): getattr(array, "sharding", None)
            for variable, array in zip(start.jaxpr.constvars, start.consts, strict=True)
        }
        for equation in start.eqns:
            if equation.primitive.name == "device_put":
                placed.update(
                    zip(map(id, equation.outvars), equation.params["devices"], strict=True)
                )
            elif equation.primitive.name in ("convert_element_type", "copy", "stop_gradient"):
                placed[id(equation.outvars[0])] = placed.get(id(equation.invars[0]))
        defaults, structure = jax.tree.flatten(shardings)
        results = zip(start.jaxpr.outvars, defaults, strict=True)
        chosen = [self._in_replica(placed.get(id(result))) or other for result, other in results]
        return jax.tree.unflatten(structure, chosen)

    def _warn_of_whole_matrices(self, own: State, shardings: Tree) -> None:
        if self._mesh.size == self._mesh.shape[DEVICE] * self._mesh.shape.get("data", 1):
            return
        pairs = zip(leaves_of((None, *own[1:])), jax.tree.leaves(shardings[1:]), strict=True)
        names = []
        for leaf, sharding in pairs:
            is_large = leaf.value.ndim >= 2 and leaf.value.size >= LARGE_MATRIX
            if is_large and sharding.is_fully_replicated and leaf.role is not Role.OPTIMIZER:
                names.append(f"state.{leaf.name}")
        if names:
            warn_once(
                f"every device stores all of {listed(names, 3)}: shard frozen weights with "
                "`sharded.place` or `jax.device_put` before your `init` returns them"
            )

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
        messages = self._rule.scheduled_messages(select(parameters, *TRAINED), self.replicas)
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
        if not index and jax.tree.leaves(select(state[0], Role.OPTIMIZER)):
            return 0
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

    def _check_state(self, state: LoopState) -> None:
        _check_type(state, LoopState)
        count = self.replicas.count
        for array in jax.tree.leaves(state.replicas):
            if array.shape[:1] != (count,):
                raise UserError(
                    f"the state has an array {[*array.shape]}, but needs one row for each of "
                    f"{count} replicas: set replicas= as in the loop that created this state"
                )

    def _next(self, state: LoopState, batch: Any) -> tuple[LoopState, Any]:
        self._check_state(state)
        self._find_layers(state.replicas[0][0])  # a restored state needs no `init`
        count = self.replicas.count
        arrays = jax.tree.leaves(batch)
        for array in arrays:
            if not array.ndim or len(array) % count:
                raise UserError(
                    f"the batch has an array {[*array.shape]}, whose rows do not divide over "
                    f"{count} replicas: give every array a multiple of {count} rows, and keep a "
                    "single key or number in the state"
                )
        if arrays and not any(map(len, arrays)):
            raise UserError(
                f"the batch has no rows: give it at least {count}, one for each replica"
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
                lambda step, number, replica, part: self._train(replica[0], part),
                self._communicate,
                state.step,
                state.replicas,
                batch,
            )

    def _train(self, before: State, part: Tree) -> tuple[State, Tree]:
        """Returns one replica's state after the user's step, and its metrics."""

        @partial(jax.jit, inline=True)  # so that one trace serves both the warning and the call
        def step(state: State, part: Tree) -> tuple[State, Tree]:
            after, metrics = checked_step(self._step, state, part, "a replica")
            check_arrays(after, "state")
            check_arrays(metrics, "metrics")
            return after, metrics

        after, metrics = step(before, part)
        if self._folds_keys:
            warn_of_constant_key(step.trace(before, part).jaxpr.jaxpr, (before, part), "replicas")
        check_same_arrays(before[0], after[0], "step")
        given = [len(jax.tree.leaves(entry)) for entry in before]
        returned = [len(jax.tree.leaves(entry)) for entry in after]
        if given != returned:
            raise UserError(
                f"your `step` gets a state whose entries have {given} arrays, but returns "
                f"{returned}: return the same entries as your `init`, in the same order"
            )
        return jax.tree.unflatten(jax.tree.structure(before), jax.tree.leaves(after)), metrics

    def _communicate(
        self, step: jax.Array, number: jax.Array, replica: Tree, result: Tree
    ) -> tuple[Tree, Tree]:
        before, stored = replica
        rule_state = used_part(stored, self._rule.init, before[0], *TRAINED)
        after, metrics = result
        alive = is_finite(select(after[0], *OF_MODEL)) if self._algorithm.drops_replicas() else None
        updated = [*where(alive, after, before)]
        key = jax.random.fold_in(jax.random.key(0), step)
        context = StepContext(self.replicas, step, number, key, alive)
        trained = select(updated[0], *TRAINED)
        exchanged, rule_state = self._rule.on_parameters(trained, rule_state, context)
        updated[0] = replaced(updated[0], with_dtypes_of(trained, exchanged), *TRAINED)
        index = self._find_optimizer(before)
        if index == 0:
            optimizer = select(updated[0], Role.OPTIMIZER)
            optimizer, rule_state = self._rule.on_optimizer(optimizer, rule_state, context)
            updated[0] = replaced(updated[0], optimizer, Role.OPTIMIZER)
        elif index is not None:
            updated[index], rule_state = self._rule.on_optimizer(
                updated[index], rule_state, context
            )
        # The metrics of a dropped replica are NaN.
        metrics = where(alive, metrics, jax.tree.map(jnp.zeros_like, metrics))
        total = jax.tree.map(self.replicas.sum, metrics)
        mean = jax.tree.map(lambda x: x / context.num_alive, total)
        return (tuple(updated), with_used_part(stored, rule_state)), mean

    def _mean(self, state: LoopState) -> Tree:
        def average(leaf: jax.Array) -> jax.Array:
            return jnp.mean(leaf, axis=0).astype(leaf.dtype) if is_float(leaf) else leaf[0]

        _check_type(state, LoopState)
        mean = jax.tree.map(average, state.replicas[0][0])
        if self._of_replica is None:
            return mean
        own_state, _ = self._of_replica
        return jax.lax.with_sharding_constraint(mean, own_state[0])


def _is_wrapped(own: State, parameters: Tree) -> bool:
    """Returns whether the user's `init` has put `parameters` into a tree such as a TrainState."""
    return jax.tree.structure(own[0]) != jax.tree.structure(parameters)  # type: ignore[operator]


def _check_type(state: object, kind: "type[LoopState | ServerState]") -> None:
    # A checkpoint may come back as another class with the same fields.
    if not all(hasattr(state, field) for field in kind._fields):
        raise UserError(
            f"the loop got {type(state).__name__} as its state, but needs a {kind.__name__}: pass "
            "the result of `loop.init`, or the last state that the loop returned, without metrics"
        )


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
    nodes = jax.tree.leaves(tree, is_leaf=is_of_optimizer)
    return bool(nodes) and all(map(is_of_optimizer, nodes))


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
        self._optimizer = server_optimizer or optax.sgd(1.0)
        self._prepare, self._finish = map(Compiler().jit, (self._sent, self._update))

    def init(self, parameters: Tree) -> ServerState:
        """Returns the server before the first round."""
        check_arrays(parameters, "parameters")
        check_parameters(parameters)
        optimizer = stored_state(self._optimizer.init, parameters, *OF_MODEL)
        stages = stored_state(self._aggregation.init, parameters, *OF_MODEL)
        return ServerState(jnp.int32(0), parameters, optimizer, stages)

    def round(
        self,
        server: ServerState,
        clients: Iterable[Iterable[Any]],
        weights: Sequence[float] | None = None,
    ) -> ServerState:
        """Returns the server after a round. Each client gives its batches, in any number.

        `weights` are those of the clients in the mean, such as their numbers of examples (None: all
        are equal).

        A client without batches, or whose change is not finite, is left out with a warning. If too
        few clients remain for the aggregation, the round changes nothing.
        """
        _check_type(server, ServerState)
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
            warn_once(
                f"{name} leaves out {len(idle)} of {len(updates)} clients, which have no batches "
                f"(client {listed(idle, 5)}): {_RENEW_ITERATORS}"
            )
        if not is_traced(outcome):
            self._warn_of(jax.device_get(outcome), int(server.round) + 1)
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
        """Warns of what clients repeat or lose. `before` are the `_unsent_sums` of `init`."""
        self._has_examined_step = True
        if self._folds_keys:
            warn_of_legacy_keys(state, "clients and rounds")
            if isinstance(self._step, _JITTED):  # any other step may have side effects
                program = self._step.trace(state, batch).jaxpr
                warn_of_constant_key(program.jaxpr, (state, batch), "clients and rounds")
        lost = [
            f"state.{name}"
            for name, total in _unsent_sums(state).items()
            if is_traced(total) or name not in before or total != before[name]
        ]
        if lost:
            warn_once(
                f"clients lose their changes of {listed(lost, 3)} after each round: if these are "
                "BatchNorm's statistics, give them to `loop.init` and keep them in the first entry "
                "of the state, as in {'params': ..., 'batch_stats': ...} or `nnx.state(model)`"
            )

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
        optimizer = used_part(server.optimizer, self._optimizer.init, server.parameters, *OF_MODEL)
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
        after = Server(model, (), optimizer, self._optimizer).step(gradient)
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
