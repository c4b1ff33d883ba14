"""Builds the module of a model's config: with values, within a trace, or only its shapes.

`ShardedModel` is a model with the sharding rules and the blocks that an experiment names.
"""

import inspect
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from flax import linen, nnx
from flax.errors import InvalidRngError
from jax.sharding import AbstractMesh, use_abstract_mesh

from research.base.configuration import is_shipped
from research.base.scoped import Scoped
from research.base.signatures import signature_of
from research.errors import UserError
from research.models.frozen import with_frozen_parameters
from research.models.model import Model, Rows, inputs_of
from research.models.specification import Specification
from research.models.stacks.blocks import find_blocks
from research.models.wrapping.any_module import (
    batch_multiple,
    buffers_of,
    call_with,
    count_changes,
    forward,
    linen_collections,
)
from research.models.wrapping.batch_invariance import aware_of_rows, find_streams
from research.models.wrapping.compute import ComputeConfig, build_computing
from research.models.wrapping.concrete_values import (
    NeedsValues,
    build_traced,
    check_settings,
    outside_of_traces,
)
from research.models.wrapping.effects import count_draws, methods_of, recording_layers
from research.models.wrapping.explicit_sharding import (
    build_on_own_mesh,
    give_mesh,
)
from research.models.wrapping.modes import (
    FLAGS,
    LinenWithModes,
    call_arguments,
    further_parameters,
    hidden_flags,
    in_mode,
    stated_modes,
    with_modes,
    wrapped_linen,
)
from research.models.wrapping.own_collectives import build_with_axes, unbound_axis
from research.models.wrapping.pipeline_stages import (
    choose_blocks,
    stack_of,
    staged_layers,
)
from research.models.wrapping.sharding_annotations import (
    annotate,
    collecting_names,
    translating_constraints,
)
from research.models.wrapping.tuple_parameters import unpack_parameters
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.spmd.mesh import AXES
from research.parallel.weight_rules.own_meshes import NO_MESH, names_in
from research.parallel.weight_rules.sharding_rules import ShardingConfig

ONE_DEVICE = AbstractMesh((1,) * len(AXES), AXES, (jax.sharding.AxisType.Auto,) * len(AXES))


class _Building(NamedTuple):
    """The settings that reach an inner config through the `build` of its wrapper."""

    mesh: AbstractMesh = NO_MESH  # of the program that builds the module
    known_shapes: list[tuple[Any, Specification, Any]] | None = None


_BUILDING = Scoped(_Building())


def mesh_of_build() -> AbstractMesh:
    """Returns the mesh of the program that is building a module, which a run hides from `build`."""
    mesh = jax.sharding.get_abstract_mesh()
    return _BUILDING.now.mesh if mesh.empty else mesh


def traced_module(
    config: Any, specification: Specification, key: jax.Array, mesh: AbstractMesh
) -> nnx.Module:
    """Returns the module of `config` within a trace for `mesh`. Raises NeedsValues if it needs the
    values of its random numbers."""

    def build(rngs: nnx.Rngs, computes_constants: bool) -> nnx.Module:
        # A copy is another object, under which `plain_module` sets no mesh.
        with _BUILDING.changed(mesh=mesh.update() if computes_constants else mesh):
            return build_module(config, specification, nnx.clone(rngs))

    return build_traced(partial(build, nnx.Rngs(key)))


def concrete_module(
    config: Any, specification: Specification, key: Callable[[], jax.Array]
) -> nnx.Module:
    """Returns the module of `config` for `key()` with all its values, also within a trace."""
    with outside_of_traces():
        return build_module(config, specification, nnx.Rngs(key()))


def build_module(config: Any, specification: Specification, rngs: nnx.Rngs) -> nnx.Module:
    """Returns the module of a model's `config`, with its sharding annotations in our terms."""
    return build_annotated(lambda: plain_module(config, specification, rngs))


def build_annotated(
    build: Callable[[], Any],
    sharding: ShardingConfig | None = None,
    blocks: str | None = None,
    constrained: Callable[[Any], set[str]] = lambda module: set(),
) -> Any:
    """Returns the module of `build()`, with its `blocks` chosen and its variables annotated."""
    with nnx.use_eager_sharding(False), use_abstract_mesh(NO_MESH):
        module = build()
    choose_blocks(module, blocks)
    containers = [*find_blocks(module), staged_layers(module).path]
    stored_path = stack_of(module).stored_path
    annotate(module, sharding or ShardingConfig(), containers, constrained, stored_path)
    return module


def plain_module(config: Any, specification: Specification, rngs: nnx.Rngs) -> nnx.Module:
    """Returns the module as its `config` builds it. A Linen module is initialized and wrapped.

    Raises UserError if `build` returns no module.
    """

    def build(rngs: nnx.Rngs) -> nnx.Module:
        module = _initialized(config, specification, rngs)
        unpack_parameters(module)
        return _knowing_hidden_flags(with_frozen_parameters(module), specification)

    if is_shipped(type(config)):
        return build(rngs)
    mesh, unused = _BUILDING.now.mesh, nnx.clone(rngs)
    try:  # with a mesh, because some modules skip `reshard` without one
        with use_abstract_mesh(mesh if mesh is ONE_DEVICE else NO_MESH):
            module = build(rngs)
    except Exception as error:
        if (names := names_in(error)) is not None:
            module = build_on_own_mesh(build, unused, mesh, names)
        elif axis := unbound_axis(error):
            with use_abstract_mesh(mesh if mesh is ONE_DEVICE else NO_MESH):
                module = build_with_axes(build, unused, axis)
        else:
            raise
    if not mesh.empty:
        check_settings(module)
    return module


def _initialized(config: Any, specification: Specification, rngs: nnx.Rngs) -> nnx.Module:
    with translating_constraints({}):
        module: Any = config.build(specification, rngs)
    is_linen = not isinstance(module, nnx.Module)
    if isinstance(module, LinenWithModes):
        training, evaluation = map(dict, (module.modes.training, module.modes.evaluation))
        module = with_modes(nnx.bridge.ToNNX(module.module, rngs), training, evaluation)
    elif isinstance(module, linen.Module):
        module = nnx.bridge.ToNNX(module, rngs)
    elif is_linen:
        raise UserError(
            f"{type(config).__name__}.build returns a {type(module).__name__}, but must return a "
            "Flax nnx.Module or linen.Module: convert one of PyTorch with `research.from_torch`"
        )
    if (multiple := getattr(config, "batch_multiple", 1)) > 1:
        module.to_nnx__multiple = multiple
    if not is_linen:
        return _knowing_streams(module, specification)
    inputs = jax.tree.map(jnp.zeros_like, specification.batch(max(multiple, 2))["inputs"])
    give_mesh(module)
    with in_mode(module, train=True), translating_constraints({}):
        try:
            arguments = call_arguments(module, inputs, True, rngs.params())
        except UserError as error:
            raise UserError(
                f"{error}, or for an objective nnx.bridge.ToNNX(module, rngs).lazy_init(ARGUMENTS)"
            ) from None

        def initialize(module: Any, streams: tuple[str, ...]) -> None:
            with aware_of_rows(module, Rows(None, None, streams=("params", *streams))):
                call_with(module, inputs, arguments, module.lazy_init)

        try:
            call_with(module, inputs, arguments, module.lazy_init)
        except InvalidRngError:  # a transform hands on other streams, but not `params`
            initialize(module, _traced_streams(module, initialize, train=True))
    return _knowing_streams(module, specification)


def _knowing_hidden_flags(module: Any, specification: Specification) -> nnx.Module:
    """Returns `module` with its `hidden_flags`, which its `**options` hand on to a layer.

    A trace decides whether a flag switches anything. The layers' code only shortlists the names,
    since each costs two traces, and `options.get("train")` is in no signature.
    """
    if isinstance(module, Model) or "to_nnx__flags" in vars(module) or not _takes_options(module):
        return module
    modes, inputs = stated_modes(module), inputs_of(module, specification.batch(2))
    known = {*further_parameters(module, {}), *dict(modes.training + modes.evaluation)}
    if known & FLAGS.keys():
        return module
    with recording_layers(module) as layers:
        if has_linen(module):
            _effects(module, inputs, {})
    names: set[str] = set()
    for method in methods_of([x for x in layers if not type(x).__module__.startswith("flax.nnx")]):
        if method.__name__ != "__init__":
            names |= FLAGS.keys() & {*method.__code__.co_varnames, *method.__code__.co_consts}
        if method.__name__ == "__call__":
            parameters = signature_of(method).parameters.values()
            names |= {each.name for each in parameters if isinstance(each.default, bool)}

    def switches(name: str) -> bool:
        on = _effects(module, inputs, {name: True})
        return on is not None and _effects(module, inputs, {name: False}) not in (None, on)

    module.to_nnx__flags = tuple(filter(switches, sorted(names - known)))
    return _knowing_streams(module, specification) if hidden_flags(module) else module


def _takes_options(module: nnx.Module) -> bool:
    """Returns whether `__call__` has `**options`."""
    call = inspect.unwrap(type(wrapped_linen(module) or module).__call__)
    if not (callable(module) and inspect.isfunction(call)):
        return False
    return any(each.kind is each.VAR_KEYWORD for each in signature_of(call).parameters.values())


def _effects(module: Any, inputs: Any, flags: dict[str, bool]) -> tuple[int, int] | None:
    """Returns the numbers of draws and of changed buffers in training with these `flags`, or None
    if the call fails. Nothing is computed or changed."""
    graph, state = nnx.split(module)
    changes, effects = [], []

    def call(streams: tuple[str, ...], state: Any, inputs: Any, keys: jax.Array) -> None:
        copy = nnx.merge(graph, state, copy=True)
        with_modes(copy, dict(stated_modes(module).training) | flags)
        copy.to_nnx__streams, before = (streams, streams), buffers_of(copy)
        forward(copy, inputs, train=True, keys=keys)
        changes.append(count_changes(before, buffers_of(copy)))

    def trace(streams: tuple[str, ...]) -> None:
        keys = jax.eval_shape(lambda: jax.random.split(jax.random.key(0)))
        with collecting_names():
            program = make_jaxpr(partial(call, streams))(state, inputs, keys)
        effects.append((count_draws(program), changes[-1]))

    find_streams(trace, train=True)
    return effects[-1] if effects else None


def _knowing_streams(module: Any, specification: Specification) -> nnx.Module:
    """Returns `module` with the names of the random streams of its Linen modules."""
    if isinstance(module, Model) or not has_linen(module):
        return module
    batch = specification.batch(max(batch_multiple(module), 2))
    inputs = jax.tree.map(jnp.zeros_like, inputs_of(module, batch))

    def call(train: bool, module: Any, streams: tuple[str, ...]) -> None:
        arguments = call_arguments(module, inputs, train, jax.random.key(0))
        if train and wrapped_linen(module) is not None:
            arguments["mutable"] = linen_collections(module) or False
        rows = Rows(None, None, streams=streams)
        with in_mode(module, train), aware_of_rows(module, rows), translating_constraints({}):
            call_with(module, inputs, arguments)

    streams = (_traced_streams(module, partial(call, train), train) for train in (False, True))
    module.to_nnx__streams = tuple(streams)
    return module


def _traced_streams(module: Any, call: Callable[..., None], train: bool) -> tuple[str, ...]:
    """Returns the streams that `call(module, streams)` asks for. Nothing is computed or changed."""
    parts = nnx.split(module)

    def trace(streams: tuple[str, ...]) -> None:
        jax.eval_shape(lambda: call(nnx.merge(*parts, copy=True), streams))

    return find_streams(trace, train)


def has_linen(module: nnx.Module) -> bool:
    """Returns whether `module` is or contains a wrapped Linen module."""
    return any(wrapped_linen(layer) is not None for _, layer in nnx.iter_graph(module))


@contextmanager
def reusing_shapes() -> Iterator[None]:
    """Lets `abstract_module` trace each model only once in this context."""
    with _BUILDING.changed(known_shapes=_known_shapes()):
        yield


def _known_shapes() -> list[tuple[Any, Specification, Any]]:
    return [] if (known := _BUILDING.now.known_shapes) is None else known


def abstract_module(
    config: Any, specification: Specification, key: Callable[[], jax.Array] | None = None
) -> Any:
    """Returns the module of a model's `config` with shapes in place of arrays.

    `key()` is that of its initialization, on which its settings may depend.
    """
    known = _known_shapes()
    for other_config, other_specification, parts in known:
        if other_config is config and other_specification == specification:
            return nnx.merge(*parts, copy=True)
    graphs = []

    def variables(key: jax.Array) -> Any:  # `nnx.eval_shape` would leak plain attributes
        graph, state = nnx.split(traced_module(config, specification, key, ONE_DEVICE))
        graphs.append(graph)
        return state

    try:
        state = jax.eval_shape(lambda: variables(jax.random.key(0)))
    except NeedsValues:
        state = None
    if state is None:
        module = concrete_module(config, specification, key or partial(jax.random.key, 0))
        graph, values = nnx.split(module)
        return nnx.merge(graph, jax.eval_shape(lambda: values), copy=True)
    known.append((config, specification, (graphs[0], state)))
    return nnx.merge(graphs[0], state, copy=True)


@dataclass(frozen=True)
class ShardedModel:
    """A model config that applies sharding rules to the model of another config, and marks the
    `blocks` that a pipeline splits."""

    model: Any
    sharding: ShardingConfig
    blocks: str | None = None
    compute: ComputeConfig = ComputeConfig()

    def build(self, specification: Specification, rngs: nnx.Rngs) -> nnx.Module:
        """Returns the annotated model."""

        def traced(module: nnx.Module) -> tuple[Any, set[str]]:
            graph, state = nnx.split(module)

            def call(state: Any, inputs: Any) -> Any:
                return forward(nnx.merge(graph, state, copy=True), inputs, train=True)[0]

            with collecting_names() as names, use_abstract_mesh(NO_MESH):
                program = make_jaxpr(call)(state, inputs_of(module, specification.batch(2)))
            return program, names

        def plain() -> nnx.Module:
            return plain_module(self.model, specification, next(attempts))

        attempts = iter((rngs, nnx.clone(rngs)))  # mixed precision may need a second one
        build = partial(build_computing, plain, self.compute, lambda module: traced(module)[0])
        return build_annotated(build, self.sharding, self.blocks, lambda module: traced(module)[1])


def with_sharding(
    model: Any, sharding: ShardingConfig, blocks: str | None, compute: ComputeConfig | None = None
) -> Any:
    """Returns the config `model`, wrapped if there are rules, named `blocks` or other settings."""
    compute = ComputeConfig() if compute is None or is_shipped(type(model)) else compute
    is_plain = (
        not (sharding.rules or sharding.axes) and blocks is None and compute == ComputeConfig()
    )
    return model if is_plain else ShardedModel(model, sharding, blocks, compute)
