"""An algorithm around a user's own step: the part that all families share.

    train_step = research.jit(step, algorithm=DiLoCo(replicas=4))
    state = train_step.init(create, batch)
    state, loss = train_step(state, batch)

The user's loop passes a `StepState` in the place of each argument of its state. A family gets their
arrays as a list. It proves what it needs of the `LocalStep`, and hands it to the `Engine` of runs.
"""

import inspect
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import cache, partial, update_wrapper
from types import MethodType
from typing import cast

import jax
import jax.numpy as jnp
from jax.stages import Lowered

from research.base import Tree
from research.base.configuration import check_range, field_types, is_shipped
from research.base.plain_text import listed
from research.base.spelling import spelled_as_arguments
from research.base.step_calls import AsWritten, after_traced_step, before_traced_step, live_steps
from research.errors import UserError, located
from research.hosts.group.log import log
from research.hosts.system.device_memory import fetched
from research.methods.engine import Engine
from research.methods.local_update import SHARED
from research.methods.method import Method, refuse_complex
from research.methods.proven_update import EXAMPLES, ProvenUpdate
from research.methods.stack import stack_copies
from research.methods.state import Batch
from research.methods.step_state import (
    CheckedBatches,
    Inputs,
    State,
    StateShardings,
    StepState,
    as_list,
    is_part,
    parts_of,
    with_names,
)
from research.optimizers import SGD
from research.parallel.jaxprs.strict_flags import lifting_flags, no_strict_flags, with_user_flags
from research.parallel.library.checking.comparison import Call
from research.parallel.library.losses.trees import ARRAYS, restore_static, shapes_of
from research.parallel.library.meshes import as_mesh, create_on
from research.parallel.library.whole_steps.mesh_step import Flat, MeshStep, StepPlan
from research.parallel.local_steps.local_step import (
    LocalStep,
    LocalSteps,
    Selection,
    as_array,
    size_of_replica_axis,
)
from research.parallel.local_steps.roles import is_returned, state_first
from research.parallel.rewrites.offload import offloaded, with_optimizers_offloaded
from research.parallel.spmd.compilation import prepare_own_loop
from research.parallel.spmd.fsdp import shardings_of
from research.parallel.spmd.layout import abstract
from research.parallel.spmd.mesh import MeshConfig, describe
from research.parallel.steps.initial_state import Creation, creation_of
from research.parallel.steps.jit import Jit
from research.parallel.steps.modules import hide_settings, merge_modules, split_modules
from research.parallel.steps.survey import forward_program


class AlgorithmStep:
    """A step of `research.jit` that trains with an algorithm. Its `init` creates the state."""

    _is_private = False
    """Whether the examples are secret. Then a failed guard of the model raises nothing, and no
    padding is skipped, since either would reveal something about them."""

    def __init__(self, step: Jit, algorithm: Method, copies: int | None):
        """The algorithm computes so many `copies` of the model in a call (None: any number)."""
        update_wrapper(self, step._function, updated=())
        self._step = step
        self._around = algorithm.around
        self._takes_complex = algorithm.takes_complex_weights()
        self._method = type(algorithm).__name__
        self._name = step._name
        live_steps.discard(step)  # only this object takes the user's state
        live_steps.add(self)
        self._copies = copies
        self._steps: LocalSteps | None = None
        self._positions = [0]
        """The positions of the state among the arguments of the user's function."""
        self._programs = cache(self._program)
        self._engine = cache(self._new_engine)
        if is_shipped(type(algorithm)):  # a user's check may read the optimizer of a run
            for name, annotation in field_types(type(algorithm)).items():
                if isinstance(value := getattr(algorithm, name), int | float):
                    check_range(annotation, value, f"experiment.algorithm.{name}")
            algorithm.check(MeshConfig(), SGD(momentum=0.0), batch_size=1)

        def report(state: Tree) -> Mapping[str, float]:
            return self.metrics([part for part in parts_of(state) if part.report is report])

        self._report = report

    # What a family defines ----------------------------------------------------------------------

    def _num_parts(self, groups: int) -> int:
        """Returns the number of parts into which a batch is split, on `groups` of devices."""
        return 1

    def _num_examples(self, local: LocalStep) -> int | None:
        """Returns the number of examples in an average call, if the shapes tell it."""
        return local.rows * self._num_parts(local.mesh.shape["replica"])

    def _with_roles(self, local: LocalStep) -> LocalStep:
        """Returns the step whose `weights` are all that the algorithm must change."""
        return local

    def _new_engine(self, local: LocalStep) -> Engine[ProvenUpdate]:
        """Returns the family's engine. Raises UserError if it cannot take the `local` step."""
        raise NotImplementedError

    def _start(self, local: LocalStep, arrays: list[jax.Array]) -> State:
        """Returns the state before the first step, given the arrays of the user's `create`."""
        return State(arrays, self._without_model(local, self._engine(local).initial(arrays)))

    def _first_state(
        self, local: LocalStep, creation: Creation, arrays_of: Callable[[Creation], list[jax.Array]]
    ) -> State:
        """Returns the values of the state whose shapes `_start` gives."""
        return self._start(local, arrays_of(creation))

    def _shardings(self, local: LocalStep) -> State:
        """Returns the shardings of the state on the devices."""
        own = self._without_model(local, self._engine(local).shardings)
        return State(local.state_shardings, own)

    def _without_model(self, local: LocalStep, whole: Tree) -> Tree:
        """Returns the algorithm's own part of the `whole` state of its engine."""
        return whole._replace(**dict.fromkeys(self._engine(local).model_fields, ()))

    def _with_model(self, local: LocalStep, state: State) -> Tree:
        """Returns the whole state of the engine."""
        engine = self._engine(local)
        model = engine.single.model_in(state.algorithm.step, state.arrays)
        fields = {name: getattr(model, name) for name in engine.model_fields}
        return state.algorithm._replace(**fields)

    def _state_after(self, local: LocalStep, before: State, whole: Tree) -> State:
        """Inverts `_with_model`. The state `before` gives the arrays that the engine lacks."""
        engine = self._engine(local)
        fields = {name: getattr(whole, name) for name in engine.model_fields}
        model = engine.single.model_in(whole.step, before.arrays)._replace(**fields)
        arrays = engine.single.arrays_of(model, before.arrays)
        return State(arrays, self._without_model(local, whole))

    def _inputs(self, others: tuple[Tree, ...], named: dict[str, Tree]) -> tuple[LocalStep, Inputs]:
        """Returns the local step and its inputs for the arguments after the state."""
        assert self._steps is not None
        local, arrays = self._steps.for_inputs(others, named)
        local = self._with_roles(local)
        shared = [None if n in local.batch_axes else array for n, array in enumerate(arrays)]
        return local, Inputs(shared, {number: arrays[number] for number in local.batch_axes})

    def _for_state(self, local: LocalStep, state: State, inputs: Inputs) -> Inputs:
        """Returns the `inputs` with the `event` for this `state`, if the family has events."""
        return inputs

    def _engine_batch(self, local: LocalStep, inputs: Inputs) -> Batch:
        """Returns the `inputs` as the engine takes them."""
        return {
            EXAMPLES: local.rows_first(inputs.batch),
            SHARED: inputs.shared,
            **dict(inputs.event),
        }

    def _advance(self, local: LocalStep, state: State, inputs: Inputs) -> tuple[State, list[Tree]]:
        """Returns the next state and the outputs of the user's step."""
        before = self._with_model(local, state)
        after, outputs = self._engine(local).advance(before, self._engine_batch(local, inputs))
        return self._state_after(local, state, after), outputs

    def _mean_trips(self, local: LocalStep, inputs: Inputs) -> float:
        """Returns the mean length of the program's loop that follows the data, if it has one."""
        return 1

    def _first_local(self, local: LocalStep, state: State, inputs: Inputs) -> tuple[Tree, Tree]:
        """Returns the arrays of one model, and a local batch whose examples come first."""
        return state.arrays, local.rows_first(inputs.batch)

    def _checked_batches(self, local: LocalStep, state: State, inputs: Inputs) -> CheckedBatches:
        """Returns the batches of a call, which must pass the guards of the model."""
        return CheckedBatches(state.arrays, stack_copies(local.rows_first(inputs.batch), 1))

    def _one_model(self, arrays: dict[int, jax.Array]) -> dict[int, jax.Array]:
        """Returns some `arrays` of the state, by their numbers, as the user's step has them."""
        return arrays

    def _for_each_copy(self, function: Callable[[Tree], Tree]) -> Callable[[Tree], Tree]:
        """Returns a `function` of one model's arrays as a function of the state's."""
        return function

    def _check_step(self, state: State, inputs: Inputs, outputs: list[Tree]) -> None:
        """Raises RunError if the training has failed, given the results of `_advance`. It takes
        any `outputs` of the family's own from the end of that list."""

    def _check_last_step(self) -> None:
        """Raises RunError for a failure for which `_check_step` has not waited."""

    def _metrics(self, state: State) -> dict[str, Tree]:
        whole = self._with_model(self._first, state)
        return self._engine(self._first).extra_metrics(int(whole.step), whole)

    # What users call ----------------------------------------------------------------------------

    @lifting_flags
    def init(self, create: Callable[[], Tree], /, *arguments: Tree, **named: Tree) -> Tree:
        """Creates the sharded state of the training, with that of the algorithm.

        Args:
            create: a function without arguments that returns the step's first argument, or a tuple
                of the first few. These must have all that the step changes.
            *arguments: the step's remaining arguments, as arrays or shapes. For clients, give one
                local batch. For DP-SGD, give a batch of the expected size. If the state does not
                come first, put a `...` in the place of each of its arguments.
            **named: the step's keyword arguments.

        Returns:
            A pytree for each of the arguments from `create`. Pass it in the place of that argument.

        Raises:
            UserError: if the step does not return its trained weights, or does not suit the
                algorithm.
        """
        prepare_own_loop()
        creation = traced_creation(create)
        shapes = creation.shapes
        self._init_call = (create, *arguments), named
        marked = [position for position, argument in enumerate(arguments) if argument is ...]
        arguments = tuple(argument for argument in arguments if argument is not ...)
        is_spread = self._spreads(shapes, arguments, named, len(marked))
        created = shapes if is_spread else (shapes,)
        self._positions = marked or [*range(len(created))]
        fits = len(self._positions) == len(created)
        if not (fits and self._step._binds(*created, *arguments, **named)):
            raise UserError(
                f"the step takes {inspect.signature(self._step._function)}, which `init` cannot "
                "fill: let `create` return the first arguments and pass all others after it, or "
                "pass all, with `...` for each one that it returns"
            )

        def as_arguments(created: Tree) -> tuple[Tree, ...]:
            return created if is_spread else (created,)

        groups = size_of_replica_axis(self._step, self._copies)
        state = jax.tree.map(_as_shape, created)
        with located(), spelled_as_arguments():
            steps = LocalSteps(self._step, state, self._positions, self._num_parts(groups), groups)
            local = self._with_roles(steps.for_inputs(arguments, named)[0])
            self._first = local
            for number in () if self._takes_complex else local.model.weights:
                if local.state_shapes[number].dtype.kind == "c":
                    refuse_complex(local.roles.arrays[number].name)
            self._engine(local)
            self._shapes = jax.eval_shape(lambda x: self._start(local, x), local.state_shapes)
            self._placed = with_names(local, self._stored_shardings(local))
        self._expected = _outline(with_names(local, self._shapes))
        self._steps = steps
        log(self._summary())

        def arrays_of(creation: Creation) -> list[jax.Array]:
            created = steps.pure.flat(as_arguments(creation.function()), {}).leaves
            return [*map(as_array, created, (shape.dtype for shape in local.state_shapes))]

        def start() -> State:
            return with_names(local, self._first_state(local, creation, arrays_of))

        self._create = partial(arrays_of, creation)
        created = create_on(
            local.mesh, creation.names, start, (), hide_settings, lambda _: self._placed
        )
        parts = self._wrapped(created)
        return tuple(parts) if is_spread else parts[0]

    def _stored_shardings(self, local: LocalStep) -> State:
        """Returns the shardings of the state between two steps, when some may lie on the host."""
        shardings = self._shardings(local)
        if not self._step._of_shard.offload:
            return shardings
        arrays, own = abstract(self._shapes, shardings)
        arrays = local.optimizer.put(offloaded(local.optimizer.of(arrays)), arrays)
        return shardings_of(State(arrays, with_optimizers_offloaded(own)))

    def _spreads(
        self, created: Tree, others: tuple[Tree, ...], named: dict[str, Tree], marked: int
    ) -> bool:
        """Returns whether `create` returns several arguments of the step, of which the user has
        `marked` so many by `...`.

        With default values, both readings fit a signature: `init(create, x, 0.1)` may fill
        `(state, x, rate, decay=0)` or `(weights, moments, x, decay=0)`. A trace then decides.
        """
        if type(created) is not tuple:
            return False
        if marked:
            return marked > 1
        if not self._step._binds(created, *others, **named):
            return True
        if not self._step._binds(*created, *others, **named):
            return False
        state = (jax.tree.map(_as_shape, created),)
        return not LocalSteps(self._step, state, [0], parts=1, groups=1).traces(others, named)

    @lifting_flags
    def __call__(self, /, *arguments: Tree, **named: Tree) -> Tree:
        """Takes a step, and returns what your function returns."""
        for listener_before in before_traced_step:
            listener_before(self, arguments, named)
        local, state, inputs = self._call(arguments, named)
        after, outputs = self._run(local, state, self._used(arguments, state, inputs))
        self._check_step(after, inputs, outputs)

        parts = self._wrapped(after)
        leaves = jax.tree.leaves(local.roles.result, is_leaf=is_returned)
        returned = {leaf.argument for leaf in leaves if is_returned(leaf)}
        given = state_first(arguments, self._positions)
        for position, (old, new) in enumerate(zip(given, parts, strict=False)):
            stays_with_caller = position in local.roles.in_place or position not in returned
            if stays_with_caller and isinstance(new, StepState):
                old.arrays = new.arrays
                old.algorithm = new.algorithm
                parts[position] = old
        for listener in tuple(after_traced_step):
            listener(self, self._first, arguments, named)
        return local.result(parts, outputs)

    def _used(self, arguments: tuple[Tree, ...], state: State, inputs: Inputs) -> Inputs:
        """Returns the `inputs` of a step that is about to run. `check` and `lower` only read."""
        return inputs

    def _run(self, local: LocalStep, state: State, inputs: Inputs) -> tuple[State, list[Tree]]:
        """Runs the compiled program of a call."""
        return self._programs(local)(state, inputs)

    @lifting_flags
    def unreplicate(self, state: Tree) -> Tree:
        """Returns your own pytree or NNX module with the trained model, as for an evaluation.

        Replicas are averaged, except for their keys. With clients, it is the server's model.

        Args:
            state: one argument of the step's state, or a tuple of several.
        """
        return self._as_user_tree(state, self._one_model)

    def _as_user_tree(self, state: Tree, one_model: Callable[[Tree], Tree]) -> Tree:
        local = self._checked_parts(state)
        self._check_last_step()

        def of_argument(part: Tree) -> Tree:
            if not isinstance(part, StepState):
                return part
            numbers = jax.tree.leaves(local.arguments.numbers[str(part.argument)])
            arrays = one_model(dict(zip(numbers, jax.tree.leaves(part.arrays), strict=True)))
            return local.user_tree(part.argument, [*map(arrays.get, local.roles.state)])

        return merge_modules(jax.tree.map(of_argument, state, is_leaf=is_part))

    @lifting_flags
    def map(self, function: Callable[[Tree], Tree], state: StepState) -> StepState:
        """Returns the state after a change between two steps, such as a new target network.

        Args:
            function: takes your own pytree or module, and returns one with the same shapes or
                changes it in place. It changes each replica by itself, or the server's model.
            state: one argument of the step's state.
        """
        local = self._checked_parts(state)
        if not is_part(state):
            raise UserError("`map` changes one argument of the state: call it once for each")
        selection = Selection(local.arguments.numbers[str(state.argument)])
        members = sorted(jax.tree.leaves(selection.numbers))

        def changed(arrays: Tree) -> Tree:
            tree = local.user_tree(state.argument, selection.put(arrays, local.state_shapes))
            assert self._steps is not None
            merged = merge_modules(tree)
            returned = with_user_flags(function)(merged)
            result = split_modules(merged if returned is None else returned)
            leaves = self._steps.pure.flat((*[None] * state.argument, result), {}).leaves
            shapes = [local.state_shapes[number] for number in members]
            if [*map(jnp.shape, leaves)] != [shape.shape for shape in shapes]:
                raise UserError("the function of `map` must return a tree like the one it gets")
            new = map(as_array, leaves, (shape.dtype for shape in shapes))
            return jax.tree.map(dict(zip(members, new, strict=True)).get, selection.numbers)

        arrays = self._for_each_copy(changed)(jax.tree.map(fetched, state.arrays))
        # A result may be another array of the state, and a step can donate each one only once.
        copies = jax.tree.map(jnp.copy, arrays)
        placed = jax.device_put(copies, self._placed.arrays[str(state.argument)])
        return replace(state, arrays=placed)

    def metrics(self, state: Tree) -> dict[str, float]:
        """Returns the algorithm's metrics, such as `bytes_sent_total` or `epsilon`. It waits for
        the devices. `open_run` logs them by itself.

        Args:
            state: the step's state, or a tuple of all its arguments that `init` has created.
        """
        whole = self._whole(state)
        self._check_last_step()
        with jax.set_mesh(self._first.mesh):
            metrics = self._metrics(as_list(self._first, whole))
        return {name: float(value) for name, value in metrics.items()}

    @lifting_flags
    def lower(self, /, *arguments: Tree, **named: Tree) -> Lowered:
        """Returns the lowered program that a call would run, to read its text or its cost.

        Args:
            *arguments: the arguments of a call. The state may have shapes in place of arrays.
            **named: its keyword arguments.
        """
        local, state, inputs = self._call(arguments, named)
        return self._programs(local).lower(state, inputs)

    @no_strict_flags()
    def check(self, /, *arguments: Tree, **named: Tree) -> bool:
        """Checks that a call computes the same as a loop on one device with JAX's own gradient.

        Args:
            *arguments: the arguments of a call. They are neither changed nor donated.
            **named: its keyword arguments.

        Returns:
            True if all results agree up to rounding. False, with a warning, if the comparison could
            have missed a fault.

        Raises:
            RunError: if a result differs by more than rounding explains. It names the first one.
        """
        local, state, inputs = self._call(arguments, named)
        reference = partial(self._advance_named, local.on_one_device())
        return self._programs(local).compare(reference, ((state, inputs), {}))

    def __repr__(self) -> str:
        """Returns what the algorithm takes for the weights and the batch, and the plan."""
        if self._steps is None:
            return f"a step with {self._method}, whose `init` makes its plan"
        return "\n".join(map(str, filter(None, [self._summary(), self._first.planned.main])))

    def _summary(self) -> str:
        local = self._first
        arrays = local.roles.arrays
        batch = [arrays[len(local.state_shapes) + number].name for number in local.batch_axes]
        size = sum(local.state_shapes[number].size for number in local.model.weights)
        return (
            f"{self._method} trains {size:,} weights on {describe(local.mesh)}, and finds the "
            f"examples in {listed(batch, 4)}"
        )

    # The compiled program -----------------------------------------------------------------------

    def _call(
        self, arguments: tuple[Tree, ...], named: dict[str, Tree]
    ) -> tuple[LocalStep, State, Inputs]:
        count = len(self._positions)
        arguments = state_first(arguments, self._positions)
        state = self._whole(arguments[:count])
        with located(), spelled_as_arguments():
            local, inputs = self._inputs(arguments[count:], named)
        if local.weights != self._first.weights:
            raise UserError(
                "with these static arguments, the step trains other weights than with those of "
                "`init`: let it train all of them, and select by a traced flag"
            )
        return local, state, self._for_state(local, state, inputs)

    @lifting_flags
    def _as_written(self, arguments: tuple[Tree, ...], named: dict[str, Tree]) -> AsWritten:
        """Returns the program by which a resume knows the user's step: the local one of `init`."""
        local = self._first.on_one_device()

        def like_state(call: Call) -> list[jax.Array]:
            after, _ = local(*call[0])
            return [*map(jnp.broadcast_to, after, map(jnp.shape, self._shapes.arrays))]

        call = Flat.of(((local.state_shapes, local.input_shapes), {}))
        stated = cast(MethodType, self._around).__self__  # a family may run with a variant of it
        return AsWritten(forward_program(like_state, call), static=[], algorithm=stated)

    def _call_on_devices(
        self, devices: Sequence[jax.Device], arguments: tuple[Tree, ...]
    ) -> tuple["AlgorithmStep", tuple[Tree, ...]]:
        """Returns the same step after its `init` for other `devices`, which may be absent, and the
        `arguments` of a call for it."""
        if self._steps is None:
            raise self._not_from_init()
        moved = cast(AlgorithmStep, self._around(self._step._on_devices(devices)))
        first, named = self._init_call
        jax.eval_shape(lambda: hide_settings(moved.init(*first, **named)))
        return moved, arguments

    def _program(self, local: LocalStep) -> MeshStep:
        def step_of_replica(call: Call) -> Tree:
            (state, inputs), _ = restore_static(call)
            arrays, batch = self._first_local(local, as_list(local, state), inputs)
            return local(arrays, local.inputs_with(inputs.shared, batch))

        # JAX cannot find the checks in a client's loop, or leave out the layers around them.
        def on_each_batch(call: Call) -> None:
            (state, inputs), _ = restore_static(call)
            plain = local.on_one_device()
            arrays, batches = self._checked_batches(local, as_list(local, state), inputs)
            jax.lax.map(lambda rows: plain(arrays, plain.inputs_with(inputs.shared, rows)), batches)

        plan = StepPlan(
            shardings=StateShardings(local, self._placed, self._num_examples(local)),
            compilation=local.plan.compilation,
            tolerance=local.plan.tolerance,
            limit=local.plan.limit,
            notes=local.plan.notes,
            may_skip_padding=local.plan.may_skip_padding and not self._is_private,
            step_of_replica=step_of_replica,
            has_checks=local.plan.has_checks and not self._is_private,
            checked_steps=on_each_batch,
        )
        stated = self._step._of_jax
        donates = jax.tree.leaves([stated.get("donate_argnums"), stated.get("donate_argnames")])
        options = {"donate_argnums": (0,) if donates else ()}
        options |= {name: stated[name] for name in stated.keys() & {"compiler_options"}}

        def step(state: State, inputs: Inputs) -> tuple[State, list[Tree]]:
            return self._advance_named(local, state, inputs)

        step.__name__ = self._name
        return MeshStep(step, options, lambda _: plan, hide_settings)

    def _advance_named(
        self, local: LocalStep, state: State, inputs: Inputs
    ) -> tuple[State, list[Tree]]:
        with located():
            after, outputs = self._advance(local, as_list(local, state), inputs)
        return with_names(local, after), outputs

    # The user's arguments -----------------------------------------------------------------------

    @property
    def _owner(self) -> int:
        """The argument that has the algorithm's own state."""
        local = self._first
        return local.roles.arrays[local.trained.differentiated.weights[0]].argument

    def _wrapped(self, state: State) -> list[Tree]:
        """Returns the arguments of a `state`. Those without arrays, as of SGD, are the user's."""
        assert self._steps is not None
        parts = []
        for position, created in enumerate(self._steps.state):
            arrays = state.arrays.get(str(position))
            own = state.algorithm if position == self._owner else ()
            is_empty = arrays is None
            part = (
                merge_modules(created)
                if is_empty
                else StepState(arrays, own, position, self._report)
            )
            parts.append(part)
        return parts

    def _whole(self, arguments: Tree) -> State:
        """Inverts `_wrapped`. Raises UserError for a state that `init` has not created."""
        self._checked_parts(arguments)
        parts = parts_of(arguments)
        arrays = {str(part.argument): part.arrays for part in parts}
        own = next((part.algorithm for part in parts if part.argument == self._owner), None)
        state = State(arrays, own)
        if _outline(state) != self._expected:
            raise self._not_from_init()
        return state

    def _checked_parts(self, state: Tree) -> LocalStep:
        """Returns the local step of `init`. Raises UserError unless the `state` is from there."""
        if self._steps is None or not parts_of(state):
            raise self._not_from_init()
        return self._first

    def _not_from_init(self) -> UserError:
        return UserError(
            f"with {self._method}, the whole state must come from this step's `init`: write "
            "`state = step.init(create, batch)`, and then pass what the step returns, as a tuple "
            "if `metrics` or `batches` takes a state of several arguments"
        )


def _outline(tree: Tree) -> tuple[Tree, list[tuple[int, ...]]]:
    leaves, structure = jax.tree.flatten(tree)
    return structure, [*map(jnp.shape, leaves)]


def _as_shape(leaf: Tree) -> Tree:
    """Returns a shape without a weak type, since a state keeps its types from step to step."""
    return shapes_of(leaf) if isinstance(leaf, ARRAYS) else leaf


def traced_creation(create: Callable[[], Tree]) -> Creation:
    """Returns the user's `create` after its one run, from which the plan is yet to follow."""
    return creation_of(with_user_flags(create), as_mesh({}, jax.local_devices()[:1]))
