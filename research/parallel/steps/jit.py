"""`research.jit`: `jax.jit` for a whole training step, on all devices."""

import inspect
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import fields
from functools import partial, update_wrapper, wraps
from types import MethodType
from typing import NamedTuple

import jax
from jax.sharding import Mesh, use_abstract_mesh
from jax.stages import Lowered, Traced

from research.base import Tree
from research.errors import UserError, located
from research.hosts.system.jax_internals import is_tracing, without_devices
from research.parallel.compiling.checked_programs import Returned, is_traced
from research.parallel.compiling.phases import phase
from research.parallel.jaxprs.strict_flags import lifting_flags, no_strict_flags, with_user_flags
from research.parallel.jaxprs.surroundings import OUTERMOST
from research.parallel.library.comparison import Function
from research.parallel.library.mesh_step import Flat, MeshStep, StepPlan
from research.parallel.library.meshes import as_mesh, create_on, with_axes
from research.parallel.library.options import Options
from research.parallel.library.shard import options_of
from research.parallel.library.trees import EVERYWHERE, hide_static, restore_static
from research.parallel.library.user_loss import user_constraints
from research.parallel.spmd.compilation import prepare_own_loop
from research.parallel.spmd.mesh import AXES, describe
from research.parallel.steps.modules import (
    after_update_of,
    has_equinox_modules,
    has_modules,
    hide_settings,
    merge_modules,
    modules_of,
    returning_variables,
    shapes_on_no_mesh,
    split_modules,
)
from research.parallel.steps.planner import Planned, Planner
from research.parallel.weight_rules.own_meshes import NO_MESH, with_names

OPTIONS_OF_JAX = [*inspect.signature(jax.jit).parameters][1:]
OPTIONS_OF_SHARD = [field.name for field in fields(Options)]


def jit(fun: Function | None = None, /, **options: Tree) -> "Jit":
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
        **options: any option of `jax.jit`, such as `static_argnums` or `donate_argnums`, and any
            option of `research.shard`, such as `mesh`, `microbatches`, `remat` or `dtype`. If you
            leave out `mesh`, Reigen chooses one.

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
    if unknown := options.keys() - {*OPTIONS_OF_JAX, *OPTIONS_OF_SHARD}:
        name = min(unknown)
        fix = "give it to `research.value_and_grad`"
        if name not in ("has_aux", "argnums"):
            fix = "use those of `jax.jit` or of `research.shard`"
        raise UserError(f"`research.jit` has no option `{name}`: {fix}")
    if options.get("device") or options.get("backend"):
        raise UserError("`research.jit` runs on a mesh: give it `mesh`, not `device` or `backend`")
    of_shard = options_of(**{name: options[name] for name in options if name in OPTIONS_OF_SHARD})
    of_jax = {name: options[name] for name in options if name in OPTIONS_OF_JAX}
    if fun is None:
        return partial(jit, **options)  # type: ignore[return-value]
    return Jit(fun, of_jax, of_shard)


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
        of_jax: dict[str, Tree],
        of_shard: Options,
        devices: Sequence[jax.Device] | None = None,
    ):
        update_wrapper(self, function, updated=())
        self._function = function
        self._of_jax = of_jax
        self._of_shard = of_shard
        self._devices = devices
        self._planner = Planner(of_shard, devices)
        self._has_static_numbers = False
        self._had_modules = True
        """Whether the last call had NNX modules, or there was none."""

        @wraps(function)
        def step(*arguments: Tree, **named: Tree) -> Tree:
            with user_constraints():
                return with_user_flags(function)(*arguments, **named)

        self._functional = self._mesh_step(step, of_jax)
        if "out_shardings" in of_jax:  # the modules come before the results
            of_jax = of_jax | {"out_shardings": (None, of_jax["out_shardings"])}
        self._in_place = self._mesh_step(returning_variables(step), of_jax)

    def _mesh_step(self, function: Function, options: dict[str, Tree]) -> MeshStep:
        def plan_for(call: Flat) -> StepPlan:
            return self._planner.planned(step.as_written, call).plan

        step = MeshStep(function, options, plan_for, self._hide)
        return step

    def _hide(self, tree: Tree) -> Tree:
        return hide_static(tree, EVERYWHERE) if self._has_static_numbers else hide_settings(tree)

    def __get__(self, instance: object, owner: type | None = None) -> Function:
        """Makes the step a method, if it is defined in a class."""
        return self if instance is None else MethodType(self, instance)

    def __repr__(self) -> str:
        """Returns the plan of the last call."""
        planned = self._planner.last
        if planned is None:
            return "a step of `research.jit`, whose first call makes its plan"
        if planned.main is None:
            return f"a step without a sharded loss, on {describe(planned.plan.mesh)}"
        return repr(planned.main)

    def __call__(self, /, *arguments: Tree, **named: Tree) -> Tree:
        """Runs the step. As in JAX, a call with new shapes or static values compiles it first."""
        if _is_inside_step() or jax.config.jax_disable_jit:
            return self._function(*arguments, **named)
        return self._run(arguments, named)

    @lifting_flags
    def _run(self, arguments: tuple[Tree, ...], named: dict[str, Tree]) -> Tree:
        # The search for modules walks through all arrays. A shortcut refuses any module anyway.
        returned = None
        if not self._had_modules:
            returned = self._by_shortcut(self._functional, arguments, named)
        if returned:
            return returned.result
        with self._pure_call(arguments, named) as call:
            self._had_modules = call.step is self._in_place
            returned = self._by_shortcut(*call) if self._had_modules else None
            result = returned.result if returned else call.step.in_full(call.arguments, call.named)
            if call.step is self._functional:
                return result
            return after_update_of((call.arguments, call.named), result)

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
        with self._pure_call(arguments, named) as call:
            return call.step.lower(*call.arguments, **call.named)

    @lifting_flags
    def trace(self, /, *arguments: Tree, **named: Tree) -> Traced:
        """Returns the traced program that a call would run, as `jax.jit(step).trace` does.

        Args:
            *arguments: the arguments of the step, as arrays or shapes.
            **named: its keyword arguments.
        """
        with self._pure_call(arguments, named) as call:
            return call.step.trace(*call.arguments, **call.named)

    @no_strict_flags()
    def check(self, /, *arguments: Tree, **named: Tree) -> bool:
        """Checks that the sharded step computes the same as plain JAX on one device.

        It runs the step in both ways, and compares all results. Your arguments are neither changed
        nor donated. In 16-bit dtypes and on accelerators, rounding could hide a fault, so there it
        also runs both programs at full precision.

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
            return call.step.check(*call.arguments, **call.named)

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
        creation = _creation_of(with_user_flags(create), one_device)
        state = shapes_on_no_mesh(merge_modules(creation.shapes))
        is_spread = isinstance(state, tuple) and not self._binds(state, *arguments, **named)
        first = state if is_spread else (state,)
        with self._pure_call((*first, *arguments), named) as call:
            shardings = self._planned(call).plan.shardings
        created = create_on(
            shardings.mesh, creation.names, creation.function, (), hide_settings, shardings.of
        )
        return merge_modules(created)

    def _binds(self, /, *arguments: Tree, **named: Tree) -> bool:
        try:
            inspect.signature(self._function).bind(*arguments, **named)
        except TypeError:
            return False
        return True

    # `research.inspect` and `research.plan` use these too ----------------------------------------

    @contextmanager
    def _pure_call(self, arguments: tuple[Tree, ...], named: dict[str, Tree]) -> Iterator[PureCall]:
        """Yields a call whose NNX modules are pytrees."""
        with located():
            if has_modules((arguments, named)):
                with modules_of((arguments, named)) as pure:
                    yield self._first_planned(PureCall(self._in_place, *pure))
            else:
                yield self._first_planned(PureCall(self._functional, arguments, named))

    def _first_planned(self, call: PureCall) -> PureCall:
        """Makes the step's first plan, and learns whether it needs Python's numbers as they are.

        `jax.jit` traces a number, and `equinox.filter_jit` does not. A script does not say which of
        them it had, but a number that is used as a size fails to trace.
        """
        if self._planner.last is not None:
            return call
        prepare_own_loop()
        try:
            planned = self._planned(call)
        except (TypeError, IndexError):
            if self._has_static_numbers or not has_equinox_modules((call.arguments, call.named)):
                raise
            self._has_static_numbers = True
            planned = self._planned(call)
        _check_refs(call, planned.plan.mesh)
        return call

    def _planned(self, call: PureCall) -> Planned:
        """Returns the plan for the shapes of a `call`."""
        flat = call.step.flat(call.arguments, call.named)
        return self._planner.planned(call.step.as_written, flat)

    def _on_devices(self, devices: Sequence[jax.Device], options: Options | None = None) -> "Jit":
        """Returns the same step for other `devices`, which may be absent."""
        return Jit(self._function, self._of_jax, options or self._of_shard, devices)


class _Creation(NamedTuple):
    """A function that returns a state with split modules, and what a trace of it has shown."""

    function: Callable[[], Tree]
    shapes: Tree
    names: list[str]
    """The mesh axes that its annotations need."""


def _creation_of(create: Callable[[], Tree], mesh: Mesh) -> _Creation:
    """Returns `create` in a form that Flax accepts on a `mesh` of ours."""

    def on_our_mesh() -> Tree:
        return split_modules(create())

    def on_no_mesh() -> Tree:
        with use_abstract_mesh(NO_MESH), without_devices():
            return on_our_mesh()

    def traced(function: Callable[[], Tree], names: list[str]) -> _Creation:
        with use_abstract_mesh(NO_MESH), use_abstract_mesh(with_axes(mesh, names).abstract_mesh):
            shapes = jax.eval_shape(lambda: hide_settings(function()))
        return _Creation(function, restore_static(shapes), names)

    with phase("initializing"), user_constraints():
        try:
            return with_names(partial(traced, on_our_mesh), names=[])
        except AssertionError:  # Flax's, if an annotation holds the script's own mesh
            return traced(on_no_mesh, names=[])


def _check_refs(call: PureCall, mesh: Mesh) -> None:
    """Raises UserError for a ref on other devices. A copy on the `mesh` would keep its changes."""
    for leaf in jax.tree.leaves((call.arguments, call.named)):
        is_ref = isinstance(leaf, jax.Ref) and not is_traced(leaf)
        if is_ref and leaf.sharding.device_set != {*mesh.devices.flat}:
            raise UserError(
                "the step gets a ref, which cannot move to the mesh: pass its value, and return "
                "the new one"
            )


def _is_inside_step() -> bool:
    """Returns whether another step or a sharded loss is being traced. It plans for both."""
    has_our_axes = {*AXES} <= {*jax.sharding.get_abstract_mesh().axis_names}
    return (has_our_axes and is_tracing()) or OUTERMOST.value.is_reference
