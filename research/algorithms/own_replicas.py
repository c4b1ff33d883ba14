"""Replicas around a training step that is not from this package, and that stays opaque.

`ReplicatedLoop` adds DiLoCo, local SGD or another algorithm for replicas, with compression. It uses
the same rules as `research train`. `own_state.py` describes the user's functions and their state.
"""

import copy
import math
from collections.abc import Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.extend.core import ClosedJaxpr
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from research.algorithms.own_state import (
    OF_MODEL,
    TRAINED,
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
    is_float,
    is_of_optimizer,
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
from research.algorithms.replicated.engine.base import ReplicatedAlgorithm
from research.algorithms.replicated.engine.functions import is_finite, step_on_devices, where
from research.algorithms.replicated.engine.rule import metrics_of, unchanged, with_dtypes_of
from research.base import Tree
from research.base.configuration import check_range, field_types, is_shipped
from research.base.plain_text import listed
from research.base.spelling import spelled_as_arguments
from research.communication import Replicas, StepContext, sent
from research.communication.collective import DEVICE, leaves_by_name
from research.data import Partition
from research.errors import UserError
from research.hosts.group.log import inform_once, warn_of_cost
from research.hosts.group.processes import join
from research.learner.placed_model import Compiler, ModelProgram, shardings_of
from research.learner.stack import check_divides, stacked_sharding
from research.models.parameters import depths_in_lists, without_model
from research.optimizers import Optimizer
from research.parallel.compiling.checked_programs import is_traced
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.layer_stacks.stored_parameters import Parameter
from research.parallel.library.meshes import OtherMesh, on_mesh, with_axes
from research.parallel.library.tree_shardings import LARGE_MATRIX
from research.parallel.pipelines.schedules import PipelineConfig
from research.parallel.rewrites.operations.cpu_convolutions import with_fast_convolutions
from research.parallel.spmd.compilation import prepare_process
from research.parallel.spmd.layout import axes_of_spec
from research.parallel.spmd.mesh import AXES, MeshConfig, describe
from research.parallel.weight_rules.optimizer_sharding import placed_state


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

    This class gets no further features. Each replica gets a part of a batch's rows, and the metrics
    are averaged. All algorithms that exchange parameters work, with every compression.

    The state may also begin with a `TrainState`, Linen's variables or a state of NNX. Each replica
    then keeps its own optimizer state, integers and BatchNorm statistics, and `parameters` averages
    the statistics. All other floats are exchanged, also statistics under other names than Flax's.
    So that earlier checkpoints restore, the algorithm keeps an unused state for the optimizer's
    arrays in this first entry: with Adam, DiLoCo stores four more for each parameter. Put the
    optimizer's state into a later entry to avoid that. Later entries, such as frozen weights, are
    not exchanged. They are in `state.replicas[0]`, with a row for each replica.

    Each replica gets its own random keys, derived from those in the state. A key from
    `jax.random.PRNGKey` needs a name that ends in `key` or `rng` for that. A key that `step` closes
    over is the same for all replicas.

    For a sharded model, give `research.shard` a mesh with the axis `replica`, and create the
    parameters with `sharded.init` or `sharded.place`. The microbatches and the other axes must
    divide the rows of one replica. Outside of the loop, `replica` splits the batch as `data` does.
    Stages may run in lockstep, as in any `jax.jit`. To resume, restore a checkpoint into the result
    of `init`.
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
        """For new code, prefer `Experiment.from_loss`, which works with every algorithm.

        Args:
            init: a function of the parameters that returns a replica's state, as a tuple that
                begins with the parameters.
            step: a function of that state and a batch that returns the next state and metrics.
            algorithm: an algorithm that exchanges parameters, such as `DiLoCo`.
            mesh: a mesh with an axis `replica`, over which replicas are divided (None: as many
                devices as possible). Its other axes are free for your functions. For a step that
                uses `research.shard`, pass `sharded.mesh`.
            stacks: the paths, such as `encoder.layers`, below which arrays are [layers, ...]
                (None: `blocks`).
            optimizer_index: the position of the optimizer's state in the tuple that `init` returns,
                for algorithms that change it (None: the only state of optax).
            learning_rate: that of your optimizer, for algorithms that compute with it, such as
                SlowMo.
            shared_keys: whether all replicas keep the keys of `init`. Otherwise each gets its own.
            donate: whether a step reuses the memory of the state that it gets, and deletes that
                state. An interrupt during a step can then lose the training.

        Raises:
            UserError: if the algorithm needs more than the state after a step.
        """
        _check_algorithm(algorithm)
        join(uses_preemption_service=False)
        prepare_process()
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
        self._optimizer_index = optimizer_index
        self._folds_keys = count > 1 and not shared_keys
        self._setup = _LoopSetup(algorithm, learning_rate)
        self._set_replicas(count)
        if self._rule.on_gradients is not unchanged or self._rule.on_updates is not unchanged:
            raise UserError(
                f"{type(algorithm).__name__} averages gradients, which only your step knows: use "
                "an algorithm that averages parameters, such as DiLoCo or LocalSGD"
            )
        self._whole = NamedSharding(mesh, P())
        self._of_replica: Tree = None
        """The shardings of one replica's state, once `init` has seen placed parameters."""
        options = {"donate_argnums": (0,) if donate else ()}
        self.step = _LoopStep(Compiler(), with_fast_convolutions(self._next), options)
        """`step(state, batch)` returns the next state, and the metrics averaged over replicas. Each
        replica gets a part of the rows of every array in `batch`."""
        self.parameters = jax.jit(self._mean)
        """`parameters(state)` returns the first entry of the user's state, averaged over replicas.
        Its counters and keys are those of the first replica."""

    def _set_replicas(self, count: int) -> None:
        devices = self._mesh.shape[DEVICE]
        self.replicas = Replicas(devices, count // devices, describe=self._describe)
        self._rule = self._algorithm.rule(self._setup, self.replicas)  # type: ignore[arg-type]

    def _of_released_state(self, state: LoopState) -> "ReplicatedLoop | None":
        """Returns the loop for a state that has a replica on every device, as was the default."""
        count = jax.device_count()
        rows = {array.shape[:1] for array in jax.tree.leaves(state.replicas)}
        if self._algorithm.replicas or count == self.replicas.count or rows != {(count,)}:
            return None
        inform_once(
            f"this state continues with its {count} replicas, although a new one would have "
            f"{self.replicas.count} on this mesh: confirm that with replicas={count}"
        )
        loop = copy.copy(self)
        loop._set_replicas(count)
        return loop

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
            refuse_legacy_keys(own, "replicas")
        with jax.sharding.use_abstract_mesh(self._mesh.abstract_mesh):
            # A new function, since a cached trace would keep the arrays that `init` once read.
            start = make_jaxpr(partial(self._start))(parameters)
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
            warn_of_cost(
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
            inform_once(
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
        count = self.replicas.count
        for array in jax.tree.leaves(state.replicas):
            if array.shape[:1] != (count,):
                raise UserError(
                    f"the state has an array {[*array.shape]}, but needs one row for each of "
                    f"{count} replicas: set replicas= as in the loop that created this state"
                )

    def _next(self, state: LoopState, batch: Any) -> tuple[LoopState, Any]:
        check_kind(state, LoopState)
        if released := self._of_released_state(state):
            return released._next(state, batch)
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

        @partial(jax.jit, inline=True)  # so that one trace serves both the check and the call
        def step(state: State, part: Tree) -> tuple[State, Tree]:
            after, metrics = checked_step(self._step, state, part, "a replica")
            check_arrays(after, "state")
            check_arrays(metrics, "metrics")
            return after, metrics

        after, metrics = step(before, part)
        if self._folds_keys:
            refuse_constant_key(step.trace(before, part).jaxpr.jaxpr, (before, part), "replicas")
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
        if self._rule.metrics is not None:
            if not isinstance(metrics, dict):
                raise UserError(
                    "this algorithm adds metrics: let your `step` return a dict of them"
                )
            metrics = metrics | metrics_of(self._rule, exchanged, rule_state, taken=metrics)
        # The metrics of a dropped replica are NaN.
        metrics = where(alive, metrics, jax.tree.map(jnp.zeros_like, metrics))
        total = jax.tree.map(self.replicas.sum, metrics)
        mean = jax.tree.map(lambda x: x / context.num_alive, total)
        return (tuple(updated), with_used_part(stored, rule_state)), mean

    def _mean(self, state: LoopState) -> Tree:
        def average(leaf: jax.Array) -> jax.Array:
            return jnp.mean(leaf, axis=0).astype(leaf.dtype) if is_float(leaf) else leaf[0]

        check_kind(state, LoopState)
        mean = jax.tree.map(average, state.replicas[0][0])
        if self._of_replica is None:
            return mean
        own_state, _ = self._of_replica
        return jax.lax.with_sharding_constraint(mean, own_state[0])


def _is_wrapped(own: State, parameters: Tree) -> bool:
    """Returns whether the user's `init` has put `parameters` into a tree such as a TrainState."""
    return jax.tree.structure(own[0]) != jax.tree.structure(parameters)  # type: ignore[operator]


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
    """Raises UserError for settings that a run refuses, or that a loop lacks."""
    kind = type(algorithm)
    if not isinstance(algorithm, ReplicatedAlgorithm):
        raise UserError(
            f"{kind.__name__} is no algorithm for replicas: use one such as DiLoCo(), or "
            "FederatedLoop for clients"
        )
    if isinstance(algorithm.partition, Partition):
        raise UserError(
            "ReplicatedLoop draws no batches, so it cannot apply a partition: leave that out, and "
            "give each replica its own rows of your batches"
        )
    if is_shipped(kind):  # a user's check may read the optimizer or the batch size of a run
        for name, annotation in field_types(kind).items():
            if isinstance(value := getattr(algorithm, name), int | float):
                check_range(annotation, value, f"experiment.algorithm.{name}")
        algorithm.check(MeshConfig(), Optimizer(), batch_size=1)
    if algorithm.schedule == "auto":
        warn_of_cost(
            "ReplicatedLoop cannot time schedule='auto', and uses 'scan': choose it or 'vmap'"
        )
    if kind.build is not ReplicatedAlgorithm.build:
        raise UserError(
            f"ReplicatedLoop applies only the `rule` of {kind.__name__}, and not its `build`: "
            "use `research.train`"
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
            raise UserError(
                f"{self._name} computes with your optimizer's learning rate: give ReplicatedLoop "
                "the number or the schedule as learning_rate="
            )
        return rate if callable(rate) else optax.constant_schedule(rate)

    def __getattr__(self, name: str) -> Any:
        raise UserError(
            f"{self._name} needs the `{name}` of an experiment, which your own loop does not have: "
            "use `research.train`, or another algorithm, such as DiLoCo"
        )
