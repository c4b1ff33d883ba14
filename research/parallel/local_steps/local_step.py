"""A user's step as a pure function of arrays, which an algorithm runs for its replicas or clients.

    state, outputs = local(state, inputs, on_gradients)

`state` and `inputs` are lists of the arrays in the step's arguments, and `outputs` those of its
results that are not the new state. The loss runs by the plan of `research.jit`, for the rows of one
replica. Nothing here knows an algorithm.
"""

import copy
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import cached_property, partial, wraps
from itertools import takewhile
from types import MappingProxyType
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Jaxpr
from jax.sharding import AxisType, Mesh, NamedSharding

from research.base import Tree
from research.base.configuration import multiples_near
from research.errors import UserError, in_one_line, place_of_error
from research.parallel.jaxprs.graph import needed_for, operands_of
from research.parallel.jaxprs.rewriting import place_of
from research.parallel.jaxprs.tracing import abstract_value
from research.parallel.kernels.embedding_lookup import OWN_MODULE
from research.parallel.layer_stacks.paths import Path, nested
from research.parallel.library.checking.comparison import Call
from research.parallel.library.choice.widths import Forward, Workload
from research.parallel.library.losses.trees import restore_static
from research.parallel.library.meshes import as_mesh
from research.parallel.library.whole_steps.around_loss import static_positions
from research.parallel.library.whole_steps.mesh_step import Flat, MeshStep, Signature, StepPlan
from research.parallel.local_steps.dataflow import LOSS, Dataflow, as_sources, numbers_in
from research.parallel.local_steps.results import Results, Twins
from research.parallel.local_steps.roles import (
    Roles,
    arrays_of,
    batch_axes,
    is_returned,
    state_first,
    with_further_batches,
)
from research.parallel.local_steps.weights import Model, Origin, Weights
from research.parallel.spmd.mesh import AXES
from research.parallel.steps.gradient import DIFFERENTIATE, Differentiate, Objective, by_jax
from research.parallel.steps.jit import Jit
from research.parallel.steps.modules import merge_modules, split_modules
from research.parallel.steps.planner import Planned, Planner
from research.parallel.steps.survey import trace_step

Arrays = Sequence[jax.Array]
OnGradients = Callable[[Tree, Tree], Tree]
"""`on_gradients(gradients, weights)` returns the gradients that the step's optimizer gets."""


class Selection(NamedTuple):
    """Some arrays of a list, as a nested dict."""

    numbers: Tree
    views: Mapping[int, int] = MappingProxyType({})
    """For each array of the list that is a cast of a selected one, the number of that one."""

    @classmethod
    def at(cls, paths: Mapping[int, Path]) -> "Selection":
        return cls(nested({path: number for number, path in paths.items()}))

    def of(self, arrays: Sequence[Tree]) -> Tree:
        return jax.tree.map(arrays.__getitem__, self.numbers)

    def by_number(self, tree: Tree) -> dict[int, Tree]:
        return dict(zip(jax.tree.leaves(self.numbers), jax.tree.leaves(tree), strict=True))

    def put(self, tree: Tree, arrays: Sequence[Tree]) -> list[Tree]:
        """Returns the `arrays`, with those of a `tree` like the selection in their place."""
        new = self.by_number(tree)
        new |= {view: new[number].astype(arrays[view].dtype) for view, number in self.views.items()}
        return [new.get(number, array) for number, array in enumerate(arrays)]


def size_of_replica_axis(step: Jit, copies: int | None) -> int:
    """Returns the number of groups of devices for so many `copies` of a model. The groups are as
    small as possible, and for None each is a host or a slice, if there are several."""
    if step._of_shard.mesh is not None:
        return as_mesh(step._of_shard.mesh, step._devices).shape["replica"]
    devices = step._devices or jax.devices()
    if copies is not None:
        return math.gcd(copies, len(devices))
    # For JAX, a host with GPUs is a slice too, but all CPUs are one slice.
    island = "process_index" if devices[0].platform == "cpu" else "slice_index"
    islands = {getattr(device, island, 0) for device in devices}
    return len(islands) if len(islands) > 1 else len(devices)


class LocalSteps:
    """The local steps for one `state`: the shapes of some arguments of a step, with split modules.
    The user has these at the `positions`, and all functions here take them first.

    Each takes one of so many `parts` of a batch, on one of so many `groups` of devices.
    """

    def __init__(
        self, step: Jit, state: tuple[Tree, ...], positions: Sequence[int], parts: int, groups: int
    ):
        @wraps(step._function)
        def pure(*arguments: Tree, **named: Tree) -> Tree:
            merged = merge_modules(arguments[: len(state)])
            in_order = [*arguments[len(state) :]]
            for position, argument in zip(positions, merged, strict=True):
                in_order.insert(position, argument)
            with jax.named_scope(OWN_MODULE):  # lookups beside the loss need guards too
                result = step._plain(*in_order, **named)
            return split_modules(merged), split_modules(result)

        options = step._of_jax
        if positions[-1] >= len(state):  # the user's signature has another order than ours
            static = static_positions(step._function, options)
            ours = state_first(range(positions[-1] + 1), positions)
            numbers = [ours.index(n) if n in ours else n for n in static if isinstance(n, int)]
            names = [name for name in static if isinstance(name, str)]
            options = {"static_argnums": numbers, "static_argnames": names}
            del pure.__wrapped__
        self.state = state
        self.positions = positions
        self.parts = parts
        self.pure: MeshStep = step._mesh_step(pure, options)
        self._step = step
        self._groups = groups
        self._planner: Planner | None = None
        self._known: dict[Signature, LocalStep] = {}

    def for_inputs(
        self, others: tuple[Tree, ...], named: dict[str, Tree]
    ) -> "tuple[LocalStep, list[Tree]]":
        """Returns the step for the arguments after the state, and their arrays."""
        without_state = *[None] * len(self.state), *others
        inputs = self.pure.flat(without_state, named)
        if inputs.signature not in self._known:
            call = self._step._scalars.flat(self.pure, ((*self.state, *others), named))
            inputs = self.pure.flat(without_state, named)  # a number may have become static
            self._known[inputs.signature] = LocalStep(self, call)
        return self._known[inputs.signature], inputs.leaves

    def traces(self, others: tuple[Tree, ...], named: dict[str, Tree]) -> bool:
        """Returns whether the user's function accepts these arguments after the state."""
        try:
            Dataflow(self.pure.as_written, self.pure.flat((*self.state, *others), named))
        except Exception:  # it may fail in any way for arguments in the wrong places
            return False
        return True

    def planned(self, call: Flat) -> Planned:
        """Returns the plan for the `call` of one replica."""
        self._planner = self._planner or self._planner_for(call)
        return self._planner.planned(self.pure.as_written, call)

    def _planner_for(self, call: Flat) -> Planner:
        options = self._step._of_shard
        if options.mesh is not None or self._groups == 1:
            return Planner(options, self._step._devices)

        # Choose the plan for one group of devices, and then state it for all groups.
        devices = self._step._devices or jax.devices()
        group = devices[: len(devices) // self._groups]
        chosen = Planner(options, group).planned(self.pure.as_written, call)
        sizes = {axis: chosen.plan.mesh.shape[axis] for axis in AXES} | {"replica": self._groups}
        options = replace(options, mesh=sizes, timed=False, memory_gb=None)
        if chosen.main is not None:
            settings = chosen.main._settings
            options = replace(
                options,
                zero=settings.zero,  # type: ignore[arg-type]
                shard_over_context=settings.shard_over_context,
                microbatches=settings.microbatches,
                remat=settings.remat,
            )
        return Planner(options, devices[: math.prod(sizes.values())])


class LocalStep:
    """The step for the shapes of one `call`. Raises UserError if its arrays have no clear roles."""

    def __init__(self, steps: LocalSteps, call: Flat):
        self._as_written = steps.pure.as_written
        num_state = len(steps.state)
        whole = Dataflow(self._as_written, call)
        arrays = arrays_of(call, steps.positions)
        axes = batch_axes(whole, arrays, num_state)
        if steps.parts > 1:
            axes = with_further_batches(whole, arrays, num_state, axes, steps.parts)
        self.parts = steps.parts
        """The number of equal parts of the user's batch, of which it takes one."""
        self._call = _part_of(call, axes, steps.parts)
        flow = self._flow_of_part(whole, steps.parts)
        self.roles = roles = Roles(flow, self._call, steps.positions)
        self.trained = Weights(roles)
        self.cuts = [*roles.flow.cuts.values()]

        size = len(roles.state)
        self.state_shapes = self._call.leaves[:size]
        self.input_shapes = self._call.leaves[size:]
        self.batch_axes = {number - size: axis for number, axis in axes.items()}
        """For each input of the batch, the axis of its examples."""
        first = min(axes)
        self.rows = self._call.leaves[first].shape[axes[first]]
        self._batch = as_sources(axes)
        self._input_keys = {n - size for n in roles.keys if n >= size and n not in axes}
        self._check_keys()

        self.arguments = self.select(roles.state)
        """All arrays of the state, by the position of their argument and their names in it."""
        self._divide_state(self.trained.differentiated)

        if steps.parts > 1 and self.rows > 1:
            twins: Twins | None = Twins(whole, flow, growth=1 / steps.parts)
        else:
            twins = self._larger_twins(whole, call, axes)
        self._known = [number for number in range(size, len(arrays)) if number not in roles.keys]
        self.results = Results(whole, twins, roles.outputs, axes, self._known)

        self.planned = steps.planned(self._call)
        self.plan: StepPlan = self.planned.plan
        self.mesh: Mesh = self.plan.mesh
        shardings = jax.tree.leaves([*map(self.plan.shardings.of, self._call.trees())])
        self.state_shardings = [NamedSharding(self.mesh, each.spec) for each in shardings[:size]]
        """The shardings of the state on the devices, wherever it lies between two steps."""
        self.input_shardings: list[NamedSharding | None] = [
            None if sharding is self.plan.shardings.unknown else sharding
            for sharding in shardings[size:]
        ]

    def _divide_state(self, model: Model) -> None:
        """Divides the arrays that the step changes, given those of its `model`."""
        roles = self.roles
        self.model = model
        paths = {number: self._path(number) for number in model.weights}
        parents = zip(*(path[:-1] for path in paths.values()), strict=False)
        shared = len([*takewhile(lambda names: len({*names}) == 1, parents)])
        weights = Selection.at({number: path[shared:] for number, path in paths.items()})
        self.weights = weights._replace(views=model.views)
        """The trained weights, without the names that they all begin with, such as `params`."""
        others = {*roles.changed} - {*model.weights, *model.views}
        optimizer = others & roles.read_by_updates(model.weights)
        self.optimizer = self.select(optimizer)
        """The arrays from which the step computes its update, such as Adam's moments."""
        self.buffers = self.select(others - optimizer)
        """All else that the step changes, such as statistics, a moving average or a key."""

    @cached_property
    def with_copies(self) -> "LocalStep":
        """The same step for an algorithm that changes its weights, which then include master
        weights and the like. Raises UserError if the step would undo such a change."""
        model = self.trained.with_copies()
        if model == self.model:
            return self
        local = copy.copy(self)
        local._divide_state(model)
        return local

    def select(self, numbers: Iterable[int]) -> Selection:
        """Returns the arrays of the state with these `numbers`."""
        return Selection.at({number: self._path(number) for number in numbers})

    def _path(self, number: int) -> Path:
        array = self.roles.arrays[number]
        return str(array.argument), *array.path

    def _flow_of_part(self, whole: Dataflow, parts: int) -> Dataflow:
        try:
            return whole if parts == 1 else Dataflow(self._as_written, self._call)
        except (TypeError, ValueError) as error:
            raise UserError(
                f"the step fails for 1/{parts} of the batch ({in_one_line(error)}): take the "
                "number of examples from the shape of the batch"
            ).at(place_of_error(error)) from error

    def _larger_twins(self, whole: Dataflow, call: Flat, axes: Mapping[int, int]) -> Twins | None:
        """Returns the traces for the batch and for twice that, or None if its size is fixed."""

        def flow_for(factor: int) -> Dataflow:
            return Dataflow(self._as_written, _resized(call, axes, lambda rows: factor * rows))

        first = min(axes)
        try:
            if call.leaves[first].shape[axes[first]] == 1:  # JAX then leaves out some operations
                return Twins(flow_for(2), flow_for(4), growth=2)
            return Twins(whole, flow_for(2), growth=2)
        except Exception:  # the user's code may refuse a size that it never gets in any way
            return None

    def on_one_device(self) -> "LocalStep":
        """Returns the same step with JAX's own gradient, as a reference."""
        plain = copy.copy(self)
        plain.mesh = as_mesh({}, self.mesh.local_devices[:1])
        plain.plan = replace(self.plan, trace=lambda step, call: step(call))
        return plain

    def workload(self) -> Workload:
        """Returns the estimate by which models or examples run side by side."""

        def forward() -> Forward:
            program = self.roles.flow.program
            batch = [program.invars[number] for number in numbers_in(self._batch)]
            losses = [x.outvars[0] for x in program.eqns if x.params.get("name") == LOSS]
            if losses:  # otherwise a loop or a `jit` has them, with the optimizer
                equations = needed_for(program.eqns, losses)
                read = {*operands_of(equations)}
                inputs = [variable for variable in program.invars if variable in read]
                program = program.replace(invars=inputs, outvars=losses, eqns=equations)
            return Forward(program, batch, self.rows)

        return Workload(forward, self.plan.mesh)

    def results_for(self, inputs: Sequence[jax.ShapeDtypeStruct]) -> Results:
        """Returns the `results` of an undivided step whose `inputs` have other shapes."""
        if [*map(jnp.shape, inputs)] == [*map(jnp.shape, self.input_shapes)]:
            return self.results
        call = Flat.of(self._call.call([*self.state_shapes, *inputs]))
        flow = Dataflow(self._as_written, call)
        axes = {number + len(self.state_shapes): axis for number, axis in self.batch_axes.items()}
        twins = self._larger_twins(flow, call, axes)
        return Results(flow, twins, self.roles.outputs, axes, self._known)

    def program_for(self, batch: Sequence[Sequence[int]]) -> Jaxpr:
        """Returns the step on the devices of a replica, with JAX's gradient, for other shapes of
        the arrays in its `batch`. See `batch_like` for these."""
        inputs = [*self.input_shapes]
        for number, shape in zip(sorted(self.batch_axes), self.batch_like(batch), strict=True):
            inputs[number] = shape
        call = Flat.of(self._call.call([*self.state_shapes, *inputs]))
        mesh = self.mesh.abstract_mesh.update_axis_types({"replica": AxisType.Manual})
        program, _ = trace_step(self._as_written, call, None, mesh)
        return program

    def batch_like(self, batch: Sequence[Sequence[int]]) -> list[jax.ShapeDtypeStruct]:
        """Returns the inputs of the batch with other shapes, which have the examples first."""
        inputs = []
        for number, (rows, *sizes) in zip(sorted(self.batch_axes), batch, strict=True):
            sizes.insert(self.batch_axes[number], rows)
            inputs.append(self.input_shapes[number].update(shape=tuple(sizes)))
        return inputs

    # A step -------------------------------------------------------------------------------------

    def __call__(
        self, state: Arrays, inputs: Arrays, on_gradients: OnGradients | None = None
    ) -> tuple[list[jax.Array], list[jax.Array]]:
        """Returns the new state and the outputs.

        `on_gradients` gets trees like the `weights` for each gradient of the step. The weights that
        this gradient leaves out, such as a GAN's other network, have zeros.
        """

        def changed(objective: Objective, weights: Tree, usual: Differentiate) -> Tree:
            result, gradients = usual(objective, weights)
            assert on_gradients is not None
            zeros = [*map(jnp.zeros_like, state)]
            # The cut may have a masked or rounded weight, but only it has one after an update.
            current = self.weights.of(state)
            if self.trained.is_updated(self.roles.flow.running_cut(weights)):
                current = self.from_cut(weights, state, weights)
            new = on_gradients(self.from_cut(gradients, zeros, weights), current)
            return result, self.to_cut(new, gradients, weights)

        return self.run(state, inputs, changed if on_gradients else None)

    def run(
        self,
        state: Arrays,
        inputs: Arrays,
        at_cut: Callable[[Objective, Tree, Differentiate], Tree] | None,
    ) -> tuple[list[jax.Array], list[jax.Array]]:
        """Is a call in which `at_cut(objective, weights, usual)` takes the place of the `usual`
        way to differentiate."""

        def step(call: Call) -> Tree:
            usual = DIFFERENTIATE.value
            with DIFFERENTIATE(partial(at_cut, usual=usual or by_jax) if at_cut else usual):  # type: ignore[call-arg]
                return self._as_written(call)

        results = jax.tree.leaves(self.plan.trace(step, self._call.call([*state, *inputs])))
        after = [*state]
        for number in self.roles.changed:
            after[number] = as_array(results[self.roles.successors[number]], state[number].dtype)
        return after, [jnp.asarray(results[number]) for number in self.roles.outputs]

    def check_gradients(self) -> None:
        """Raises UserError unless `on_gradients` can get each gradient as that of one weight."""
        for cut in self.roles.flow.cuts:
            self.trained.origins(cut)

    def from_cut(self, tree: Tree, others: Arrays, weights: Tree) -> Tree:
        """Converts a `tree` like the differentiated `weights` to one like our `weights`. The list
        `others`, which is like the state, gives the arrays that it lacks."""
        arrays = [*others]
        for origin, leaf in zip(self._origins(weights), jax.tree.leaves(tree), strict=True):
            if origin is not None:
                in_order = jnp.transpose(leaf, np.argsort(origin.axes).tolist())
                arrays[origin.number] = in_order.astype(arrays[origin.number].dtype)
        return self.weights.of(arrays)

    def to_cut(self, tree: Tree, others: Tree, weights: Tree) -> Tree:
        """Inverts `from_cut`. The tree `others` gives the arrays that do not train."""
        trained = self.weights.by_number(tree)
        arrays, structure = jax.tree.flatten(others)
        for position, origin in enumerate(self._origins(weights)):
            if origin is not None:
                in_order = jnp.transpose(trained[origin.number], origin.axes)
                arrays[position] = in_order.astype(arrays[position].dtype)
        return jax.tree.unflatten(structure, arrays)

    def _origins(self, weights: Tree) -> list[Origin | None]:
        """Returns the place of each differentiated array among our `weights`, if it is trained."""
        views = self.model.views
        return [
            origin and origin._replace(number=views.get(origin.number, origin.number))
            for origin in self.trained.origins(self.roles.flow.running_cut(weights))
        ]

    # Keys, batches and results ------------------------------------------------------------------

    def state_with_keys(self, state: Arrays, *numbers: jax.Array) -> list[jax.Array]:
        """Returns the `state` with these `numbers` folded into its keys."""
        return [folded(x, numbers) if n in self.roles.keys else x for n, x in enumerate(state)]

    def _check_keys(self) -> None:
        """Raises UserError for random numbers that other keys and examples would not change."""
        varying = self._batch | as_sources(self.roles.keys)
        for draw, sources in self.roles.flow.draws.items():
            if not sources & varying:
                raise UserError(
                    "the step draws from a key that is none of its arguments, so every replica, "
                    "client or example would get the same numbers: pass the key to the step, or "
                    "draw fixed numbers outside of it"
                ).at(place_of(draw))

    def inputs_with(
        self, shared: Sequence[Tree], batch: Mapping[int, jax.Array], *numbers: jax.Array
    ) -> list[jax.Array]:
        """Returns the `shared` inputs with the `numbers` folded into their keys, and with a `batch`
        whose examples come first."""
        inputs = [folded(x, numbers) if n in self._input_keys else x for n, x in enumerate(shared)]
        for number, axis in self.batch_axes.items():
            inputs[number] = jnp.moveaxis(batch[number], 0, axis)
        return inputs

    def rows_first(self, batch: Mapping[int, jax.Array]) -> dict[int, jax.Array]:
        """Returns the arrays of the user's `batch` with their examples on the first axis."""
        return {n: jnp.moveaxis(batch[n], axis, 0) for n, axis in self.batch_axes.items()}

    def reads_batch(self, output: int) -> bool:
        """Returns whether a result depends on the batch in any other way than by a gradient."""
        return bool(self.roles.flow.sources[output] & self._batch)

    def reads_data(self, output: int) -> bool:
        """Returns whether a result depends on the batch in any way."""
        flow = self.roles.flow
        return bool(flow.sources[output] & (self._batch | flow.gradient))

    def user_tree(self, argument: int, state: Sequence[Tree]) -> Tree:
        """Returns an argument with split modules: with the arrays of a `state`, or with shapes."""
        arguments, _ = self._call.call([*state, *self.input_shapes])
        return restore_static(arguments[argument])

    def result(self, arguments: Sequence[Tree], outputs: Arrays) -> Tree:
        """Returns the step's own result, with these `arguments` in the place of its new state."""
        by_number = dict(zip(self.roles.outputs, outputs, strict=True))

        def filled(leaf: Tree) -> Tree:
            return leaf if is_returned(leaf) else by_number[leaf]

        result = jax.tree.map(filled, self.roles.result, is_leaf=is_returned)
        result = merge_modules(restore_static(result))
        return jax.tree.map(
            lambda leaf: arguments[leaf.argument] if is_returned(leaf) else leaf,
            result,
            is_leaf=is_returned,
        )


def as_array(leaf: Tree, dtype: jnp.dtype) -> jax.Array:
    """Returns a leaf of the state without a weak type, which a loop could not carry."""
    return leaf if jnp.issubdtype(dtype, jax.dtypes.prng_key) else jnp.asarray(leaf, dtype)


def _part_of(call: Flat, axes: Mapping[int, int], parts: int) -> Flat:
    """Returns the shapes of a `call` with one of so many `parts` of its batch."""

    def share(rows: int) -> int:
        if rows % parts or not rows:
            raise UserError(
                f"a batch of {rows} examples does not divide over {parts} replicas: use "
                f"{multiples_near(rows, parts)} examples"
            )
        return rows // parts

    return _resized(call, axes, share)


def _resized(call: Flat, axes: Mapping[int, int], new_rows: Callable[[int], int]) -> Flat:
    """Returns the shapes of a `call` with another number of examples."""
    shapes = [*map(abstract_value, call.leaves)]
    for number, axis in axes.items():
        sizes = [*shapes[number].shape]
        sizes[axis] = new_rows(sizes[axis])
        shapes[number] = shapes[number].update(shape=tuple(sizes))
    return Flat.of(call.call(shapes))


def folded(key: jax.Array, numbers: Sequence[jax.Array | int]) -> jax.Array:
    """Returns a typed or a legacy `key` of any shape, with the `numbers` folded in."""
    is_typed = jnp.issubdtype(key.dtype, jax.dtypes.prng_key)
    if key.ndim > (0 if is_typed else 1):
        return jax.vmap(partial(folded, numbers=numbers))(key)
    for number in numbers:
        key = jax.random.fold_in(key, number)
    return key
