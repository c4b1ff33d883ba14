"""`research.jit`: `jax.jit` for a whole training step, on all devices."""

import inspect
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import fields, replace
from functools import partial, update_wrapper, wraps
from types import MethodType
from typing import ClassVar, NamedTuple, Protocol, cast, runtime_checkable

import jax
import jax.numpy as jnp
from jax.sharding import Mesh
from jax.stages import Lowered, Traced

from research.base import Tree
from research.base.spelling import spelled_as_arguments
from research.base.step_calls import AsWritten, after_traced_step, before_traced_step, live_steps
from research.errors import UserError, located, place_of_caller, place_of_error
from research.hosts.group.log import warn_of_cost
from research.hosts.system.jax_internals import is_tracing
from research.parallel.compiling.checked_programs import Returned, is_traced
from research.parallel.jaxprs.rewriting import equations_of, place_of
from research.parallel.jaxprs.strict_flags import lifting_flags, no_strict_flags, with_user_flags
from research.parallel.jaxprs.surroundings import OUTERMOST
from research.parallel.library.checking.comparison import Call, Function
from research.parallel.library.losses.trees import ARRAYS, restore_static
from research.parallel.library.losses.user_loss import user_constraints
from research.parallel.library.meshes import as_mesh, create_on
from research.parallel.library.options import Options
from research.parallel.library.shard import options_of
from research.parallel.library.whole_steps.around_loss import static_positions
from research.parallel.library.whole_steps.mesh_step import Flat, MeshStep, StepPlan
from research.parallel.rewrites.offload import Offload
from research.parallel.rewrites.order import OFFLOADING, RewriteSettings
from research.parallel.spmd.compilation import prepare_own_loop
from research.parallel.spmd.mesh import AXES, describe
from research.parallel.steps import replaced_jits
from research.parallel.steps.gradient import STATIC_NUMBERS
from research.parallel.steps.initial_state import creation_of
from research.parallel.steps.lowered import LoweredStep
from research.parallel.steps.modules import (
    after_update_of,
    equinox_modules,
    has_bare_variables,
    has_modules,
    hide_settings,
    merge_modules,
    modules_of,
    returning_variables,
    shapes_on_no_mesh,
)
from research.parallel.steps.planner import Planned, Planner
from research.parallel.steps.scalars import SCALARS, Scalars
from research.parallel.steps.survey import forward_program, trace_step
from research.parallel.steps.unbuilt import built, unbuilt
from research.parallel.weight_rules.own_meshes import is_about_own_mesh

OPTIONS_OF_SHARD = [field.name for field in fields(Options)]


@runtime_checkable
class WrapsSteps(Protocol):
    """An algorithm, as this folder knows it."""

    offloads: ClassVar[tuple[Offload, ...]]

    def around(self, step: "Jit") -> Function: ...


def jit(
    fun: Function | None = None, /, *, algorithm: WrapsSteps | None = None, **options: Tree
) -> "Jit":
    """Compiles a training step so that it runs on all your devices.

    Use it instead of `jax.jit`, `nnx.jit` or `equinox.filter_jit`. Inside the step, compute the
    gradients with `research.value_and_grad` or `research.grad`, so that Reigen can find your loss.
    The results are those of one device, up to rounding.

    The first call traces the step, chooses how to shard the weights and the batch, and prints that
    plan. Every call moves its arguments to their devices, so you can pass NumPy arrays and
    unsharded weights. NNX modules, optimizers and metrics change in place, as under `nnx.jit`.

    It also takes a function without a gradient, such as an evaluation step. That function runs on
    the mesh that holds its weights, with its batch split over the devices.

    Args:
        fun: the training step. Leave it out to get a decorator, as in `@research.jit(mesh=...)`.
        algorithm: a training algorithm from `research.algorithms` that runs around the step, such
            as `DiLoCo`, `AsyncSGD`, `DeepEnsemble`, `FedAvg` or `DPSGD`. The state must then come
            from the step's `init`, and `unreplicate` returns your own pytree.
        **options: any option of the function that it replaces, such as `static_argnums`,
            `donate_argnums` or Equinox's `donate`, and any option of `research.shard`, such as
            `mesh`, `microbatches`, `remat` or `dtype`. If you leave out `mesh`, Reigen chooses one.

    Returns:
        The step, which you call like `fun`. Its method `check` compares it with plain JAX, and
        `init` creates a sharded state for it. `lower` and `trace` work as in JAX. After a call,
        `print(step)` shows the plan.

    Raises:
        UserError: if an option is unknown. If the options do not suit the loss, the first call of
            the step raises it.

    Example:
        >>> import jax.numpy as jnp
        >>> import research
        >>> @research.jit(mesh={"fsdp": -1})
        ... def step(weights, x):
        ...     value, gradient = research.value_and_grad(lambda w: ((x @ w) ** 2).mean())(weights)
        ...     return weights - 0.1 * gradient, value
        >>> weights, value = step(jnp.eye(16), jnp.ones((32, 16)))
        >>> float(value)
        1.0
    """
    if unknown := options.keys() - {*replaced_jits.OPTIONS, *OPTIONS_OF_SHARD}:
        name = min(unknown)
        fix = "give it to `research.value_and_grad`"
        if name not in ("has_aux", "argnums"):
            fix = "use those of `jax.jit` or of `research.shard`"
        raise UserError(f"`research.jit` has no option `{name}`: {fix}")
    replaced_jits.check_options(options)
    of_shard = options_of(**{name: options[name] for name in options if name in OPTIONS_OF_SHARD})
    if algorithm is not None and (
        isinstance(algorithm, type) or not isinstance(algorithm, WrapsSteps)
    ):
        raise UserError(
            f"algorithm={algorithm!r} is no algorithm: pass one with its settings, such as "
            "`research.algorithms.DiLoCo(replicas=4)`"
        )
    if algorithm is not None:
        offload = of_shard.offload or False  # only synchronous training chooses it by itself
        can_offload = not offload or offload in algorithm.offloads
        with spelled_as_arguments():
            OFFLOADING.check_option(RewriteSettings(algorithm_offloads=can_offload))
        of_shard = replace(of_shard, offload=offload)
    if fun is None:
        return partial(jit, algorithm=algorithm, **options)  # type: ignore[return-value]
    stated = {name: options[name] for name in options if name in replaced_jits.OPTIONS}
    step = Jit(fun, stated, of_shard)
    return step if algorithm is None else cast(Jit, algorithm.around(step))


class PureCall(NamedTuple):
    """A call of a step in which nothing changes in place."""

    step: MeshStep
    arguments: tuple[Tree, ...]
    named: dict[str, Tree]


class Jit:
    """A training step that runs on a mesh, as `research.jit` returns it."""

    def __init__(
        self,
        function: Function,
        stated: dict[str, Tree],
        of_shard: Options,
        devices: Sequence[jax.Device] | None = None,
    ):
        """The `stated` options are those of the replaced `jit`."""
        of_jax = replaced_jits.as_options_of_jax(function, stated)
        update_wrapper(self, function, updated=())
        self._function = function
        self._stated = stated
        self._of_jax = of_jax
        self._of_shard = of_shard
        self._devices = devices
        self._planner = Planner(of_shard, devices, runs_alone=True)
        self._scalars = Scalars(had_filter_jit="donate" in stated)
        self._on_own_mesh: Function | None = None
        """The replaced `jit`, if the script has turned out to shard the step itself."""
        self._was_converted = True
        """Whether the last call had NNX modules or unbuilt pytrees, or there was none."""
        self._name: str = getattr(function, "__name__", "the step")
        live_steps.add(self)

        @wraps(function)
        def step(*arguments: Tree, **named: Tree) -> Tree:
            named = {name: built(argument) for name, argument in named.items()}
            has_static_numbers = STATIC_NUMBERS.value or self._scalars.rule.static_numbers
            with user_constraints(), STATIC_NUMBERS(has_static_numbers):
                return unbuilt(with_user_flags(function)(*built(arguments), **named))

        self._plain = step
        self._functional = self._mesh_step(step, of_jax)
        if "out_shardings" in of_jax:  # the modules come before the results
            of_jax = of_jax | {"out_shardings": (None, of_jax["out_shardings"])}
        self._in_place = self._mesh_step(returning_variables(step), of_jax)

    def _mesh_step(self, function: Function, options: dict[str, Tree]) -> MeshStep:
        def plan_for(call: Flat) -> StepPlan:
            return self._planner.planned(step.as_written, call).plan

        step = MeshStep(function, options, plan_for, self._scalars.hide)
        return step

    def __deepcopy__(self, memo: dict[int, object]) -> "Jit":
        """Returns the step itself, as Python does for any function."""
        return self

    def __get__(self, instance: object, owner: type | None = None) -> Function:
        """Makes the step a method, if it is defined in a class."""
        return self if instance is None else MethodType(self, instance)

    def __repr__(self) -> str:
        """Returns the plan of the last call."""
        planned = self._planner.last
        if self._on_own_mesh is not None:
            return "a step on the script's own mesh"
        if planned is None:
            return "a step of `research.jit`, whose first call makes its plan"
        if planned.main is None:
            return f"a step without a sharded loss, on {describe(planned.plan.mesh)}"
        return repr(planned.main)

    def __call__(self, /, *arguments: Tree, **named: Tree) -> Tree:
        """Runs the step. As in JAX, a call with new shapes or static values compiles it first."""
        if jax.config.jax_disable_jit:
            return self._function(*arguments, **named)
        if OUTERMOST.value.is_reference:
            return built(self._reference((arguments, named))(*arguments, **named))
        if _has_our_axes() and is_tracing():  # a step or a sharded loss around it plans for both
            return self._run_inside(arguments, named)
        for listener in before_traced_step:
            listener(self, arguments, named)
        return self._on_either_mesh("__call__", self._run, arguments, named)

    def _on_either_mesh(
        self, name: str, method: Function, arguments: tuple[Tree, ...], named: dict[str, Tree]
    ) -> Tree:
        """Calls our `method`, or the one with this `name` of the replaced `jit`."""
        if self._on_own_mesh is None:
            try:
                if self._planner.last is None:
                    self._check_explicit_axes((arguments, named))
                return method(arguments, named)
            except _NeedsOwnMesh as error:
                self._leave_to_script((arguments, named), error.place)
        return getattr(self._on_own_mesh, name)(*arguments, **named)

    def _check_explicit_axes(self, call: Call) -> None:
        """Under a mesh with explicit axes, JAX cannot compute with results from ours. A script that
        states a plan still gets it, unless it has split an argument on its own mesh."""
        if not jax.sharding.get_abstract_mesh().explicit_axes:
            return
        arrays = [leaf for leaf in jax.tree.leaves(call) if isinstance(leaf, jax.Array)]
        is_split = any(any(jax.typeof(array).sharding.spec) for array in arrays)
        if is_split or self._of_shard == options_of():
            raise _NeedsOwnMesh(place_of_caller())

    def _leave_to_script(self, call: Call, place: str | None) -> None:
        """Lets the replaced `jit` run a step that needs the script's mesh at this `place`."""
        if self._of_shard != options_of():
            raise UserError(
                f"{place}: the step needs the script's own mesh, on which the options of "
                "`research.shard` have no effect: leave out either that mesh or these options"
            )
        warn_of_cost(
            f"{place}: the step needs the script's own mesh, so it runs as you have sharded it, "
            "without a plan, kernels or remat"
        )
        self._on_own_mesh = replaced_jits.replaced_jit(self._function, call, self._stated)

    @lifting_flags
    def _run(self, arguments: tuple[Tree, ...], named: dict[str, Tree]) -> Tree:
        # The search for modules walks through all arrays. A shortcut refuses any module anyway.
        returned = None
        if not self._was_converted:
            returned = self._by_shortcut(self._functional, arguments, named)
        result = built(returned.result) if returned else self._run_converted(arguments, named)
        for listener in tuple(after_traced_step):
            listener(self, self._planner.last, arguments, named)
        return result

    def _run_converted(self, arguments: tuple[Tree, ...], named: dict[str, Tree]) -> Tree:
        with self._split(arguments, named) as call:
            self._was_converted = call.step is self._in_place or call.arguments is not arguments
            returned = self._by_shortcut(*call) if self._was_converted else None
            if returned is None:
                returned = Returned(call.step.in_full(self._flat(call), call.arguments, call.named))
            return self._written_back(call, returned.result)

    @lifting_flags
    def _run_inside(self, arguments: tuple[Tree, ...], named: dict[str, Tree]) -> Tree:
        """Runs the step as a part of another one, whose plan holds for both. As under `jax.jit`, it
        gets containers of its own, and arrays for its numbers."""
        with self._split(arguments, named) as call:
            flat = self._scalars.flat(call.step, (call.arguments, call.named))
            arrays = [leaf if is_traced(leaf) else jnp.asarray(leaf) for leaf in flat.leaves]
            result = call.step.as_written(flat.call(arrays))
            return self._written_back(call, restore_static(result))

    def _written_back(self, call: PureCall, result: Tree) -> Tree:
        """Returns the user's result, and updates the caller's NNX objects."""
        if call.step is self._in_place:
            result = after_update_of((call.arguments, call.named), result)
        return built(result)

    def _by_shortcut(
        self, step: MeshStep, arguments: tuple[Tree, ...], named: dict[str, Tree]
    ) -> Returned | None:
        returned = step.by_shortcut(arguments, named)
        if returned:
            self._planner.note_use(step.last_plan)
        return returned

    @lifting_flags
    def lower(self, /, *arguments: Tree, **named: Tree) -> Lowered:
        """Returns the lowered program that a call would run, as `jax.jit(step).lower` does.

        Args:
            *arguments: the arguments of the step, as arrays or shapes.
            **named: its keyword arguments.
        """
        return self._on_either_mesh("lower", self._lower, arguments, named)

    def _lower(self, arguments: tuple[Tree, ...], named: dict[str, Tree]) -> LoweredStep:
        with self._pure_call(arguments, named) as call:
            lowered = call.step.lower(*call.arguments, **call.named)
        static = static_positions(self._function, self._of_jax)
        return LoweredStep(lowered, self, (arguments, named), static)

    @lifting_flags
    def trace(self, /, *arguments: Tree, **named: Tree) -> Traced:
        """Returns the traced program that a call would run, as `jax.jit(step).trace` does.

        Args:
            *arguments: the arguments of the step, as arrays or shapes.
            **named: its keyword arguments.
        """
        with self._pure_call(arguments, named) as call:
            return call.step.trace(*call.arguments, **call.named)

    @lifting_flags
    def eval_shape(self, /, *arguments: Tree, **named: Tree) -> Tree:
        """Returns the shapes of the step's results, as `jax.jit(step).eval_shape` does.

        Args:
            *arguments: the arguments of the step, as arrays or shapes.
            **named: its keyword arguments.
        """
        with self._pure_call(arguments, named) as call:
            shapes = restore_static(call.step.trace(*call.arguments, **call.named).out_info)
        if call.step is self._in_place:
            _, shapes = shapes  # the modules come before the results
        return built(shapes)

    @no_strict_flags()
    def check(self, /, *arguments: Tree, **named: Tree) -> bool:
        """Checks that the sharded step computes the same as plain JAX on one device.

        It also runs the step under `jax.jit`, `nnx.jit` or `equinox.filter_jit`, and compares all
        results. Your arguments are neither changed nor donated. In 16-bit dtypes and on
        accelerators, rounding could hide a fault, so there it also runs both at full precision.

        Args:
            *arguments: the arguments of the step. They must be small enough for one device.
            **named: its keyword arguments.

        Returns:
            True if all results agree up to rounding. False, with a warning, if the comparison could
            have missed a fault, for example because a gradient is zero.

        Raises:
            RunError: if a result differs by more than rounding explains. It names the first one.
        """
        with self._pure_call(arguments, named) as call:
            reference = self._reference((arguments, named))
            if call.step is self._in_place:
                reference = returning_variables(reference)
            return call.step.compare(reference, (call.arguments, call.named))

    def _reference(self, call: Call) -> Function:
        """Returns the step under the `jit` that it replaces, if any of them takes this `call`."""
        if has_bare_variables(call):  # `nnx.jit` renews them all, which hides those that changed
            return self._plain
        if not equinox_modules(call) and "donate" not in self._stated:
            traced = self._functional.hidden(call, hide=lambda argument: argument)
            has_objects = not all(isinstance(x, ARRAYS | SCALARS) for x in jax.tree.leaves(traced))
            if has_objects or self._scalars.shows_static_flags:
                return self._plain
        return replaced_jits.as_reference(self._plain, call, self._stated)

    @lifting_flags
    def init(self, create: Callable[[], Tree], /, *arguments: Tree, **named: Tree) -> Tree:
        """Creates a training state that is already sharded for this step.

        Each device computes only its own shards, so the state may be larger than any one device.
        For a step `train_step(state, batch)`, write `state = train_step.init(create, batch)`.

        Args:
            create: a function without arguments that returns the step's first argument, such as a
                `TrainState`. It may also return a tuple of the first few arguments, such as a model
                and its optimizer.
            *arguments: the step's remaining arguments, as arrays or shapes. Reigen needs them to
                choose the plan.
            **named: the step's keyword arguments.

        Returns:
            The result of `create()`, with the shardings that the step needs.
        """
        prepare_own_loop()
        one_device = as_mesh({}, (self._devices or jax.local_devices())[:1])
        creation = creation_of(lambda: unbuilt(with_user_flags(create)()), one_device)
        state = shapes_on_no_mesh(merge_modules(creation.shapes))
        is_spread = isinstance(state, tuple) and not self._binds(state, *arguments, **named)
        first = state if is_spread else (state,)
        with self._pure_call((*first, *arguments), named) as call:
            shardings = self._planned(call).plan.shardings
        created = create_on(
            shardings.mesh, creation.names, creation.function, (), hide_settings, shardings.of
        )
        return built(merge_modules(created))

    def _binds(self, /, *arguments: Tree, **named: Tree) -> bool:
        try:
            inspect.signature(self._function).bind(*arguments, **named)
        except TypeError:
            return False
        return True

    # `research.inspect` and `research.plan` use these too ----------------------------------------

    @contextmanager
    def _pure_call(self, arguments: tuple[Tree, ...], named: dict[str, Tree]) -> Iterator[PureCall]:
        """Yields a call whose NNX modules are pytrees, and whose scalars have a rule."""
        with self._split(arguments, named) as call:
            self._flat(call)
            yield call

    @contextmanager
    def _split(self, arguments: tuple[Tree, ...], named: dict[str, Tree]) -> Iterator[PureCall]:
        if self._on_own_mesh is not None:
            raise _NeedsOwnMesh(place_of_caller())
        with located(), _noticing_own_mesh():
            call = unbuilt(arguments), {name: unbuilt(each) for name, each in named.items()}
            if has_modules(call):
                with modules_of(call) as pure:
                    yield PureCall(self._in_place, *pure)
            else:
                yield PureCall(self._functional, *call)

    def _flat(self, call: PureCall) -> Flat:
        """Returns the traced leaves of a `call`. The first call also makes the first plan."""
        is_first = self._planner.last is None
        if is_first:
            prepare_own_loop()
            _check_shard_maps(call)
        flat = self._scalars.flat(call.step, (call.arguments, call.named))
        if is_first:
            _check_refs(call, self._planner.planned(call.step.as_written, flat).plan.mesh)
        return flat

    def _planned(self, call: PureCall) -> Planned:
        """Returns the plan for the shapes of a `call`."""
        flat = call.step.flat(call.arguments, call.named)
        return self._planner.planned(call.step.as_written, flat)

    @lifting_flags
    def _as_written(self, arguments: tuple[Tree, ...], named: dict[str, Tree]) -> AsWritten:
        """Returns the program by which a resume knows this step. It makes no plan."""
        with self._split(arguments, named) as call:
            flat = self._scalars.flat(call.step, (call.arguments, call.named))
            program = forward_program(call.step.as_written, flat)
        pairs = zip((*arguments, *(named[n] for n in sorted(named))), flat.trees(), strict=True)
        hidden = [given for given, traced in pairs if not jax.tree.leaves(traced)]
        return AsWritten(program, [x for x in hidden if isinstance(x, bool | int | float | str)])

    def _on_devices(self, devices: Sequence[jax.Device], options: Options | None = None) -> "Jit":
        """Returns the same step for other `devices`, which may be absent."""
        return Jit(self._function, self._stated, options or self._of_shard, devices)


def _check_refs(call: PureCall, mesh: Mesh) -> None:
    """Raises UserError for a ref on other devices. A copy on the `mesh` would keep its changes."""
    for leaf in jax.tree.leaves((call.arguments, call.named)):
        is_ref = isinstance(leaf, jax.Ref) and not is_traced(leaf)
        if is_ref and leaf.sharding.device_set != {*mesh.devices.flat}:
            raise UserError(
                "the step gets a ref, which cannot move to the mesh: pass its value, and return "
                "the new one"
            )


class _NeedsOwnMesh(UserError):
    """A `place` in the step needs the script's mesh. Only the replaced `jit` can run that."""

    def __init__(self, place: str | None):
        super().__init__(
            "the step needs the script's own mesh, so it has no plan: only call or lower it, and "
            "use `jax.jit` for anything else"
        )
        self.at(place or "an unknown line")


@contextmanager
def _noticing_own_mesh() -> Iterator[None]:
    try:
        yield
    except (ValueError, KeyError) as error:
        if not is_about_own_mesh(error):
            raise
        raise _NeedsOwnMesh(place_of_error(error)) from error


def _check_shard_maps(call: PureCall) -> None:
    """Looks for a `shard_map` under the script's `jax.set_mesh`, before any trace on our mesh.

    It would keep the first mesh under which it is traced, and our axes may have the script's names.
    """
    mesh = jax.sharding.get_abstract_mesh()
    if mesh.empty or not mesh.are_all_axes_auto or _has_our_axes():
        return
    flat = Flat.of(call.step.hidden((call.arguments, call.named), hide_settings))
    try:
        program, _ = trace_step(call.step.as_written, flat, differentiate=None, mesh=mesh)
    except Exception:  # it may need our axes or static numbers, and a mistake shows again later
        return
    for equation in equations_of(program):
        if equation.primitive.name == "shard_map":
            raise _NeedsOwnMesh(place_of(equation))


def _has_our_axes() -> bool:
    names = jax.sharding.get_abstract_mesh().axis_names
    return bool(names) and {*AXES} <= {*names}
