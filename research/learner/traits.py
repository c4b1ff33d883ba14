"""Facts about a model and an optimizer, read from their traced programs. Nothing is computed."""

import math
import os
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import compress
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import linen, nnx
from jax.extend.core import Literal, jaxprs_in_params
from jax.sharding import AbstractMesh, Mesh, use_abstract_mesh

from research import models
from research.base import Tree
from research.learner.state import Batch, TrainState, without_shardings
from research.losses.objective import at_step
from research.models.frozen import FrozenWeights
from research.models.model import inputs_of, num_rows
from research.models.wrapping.any_module import buffers_of, check_same_buffers, forward
from research.models.wrapping.batch_invariance import drops_by_example
from research.models.wrapping.effects import (
    count_draws,
    equations_of,
    mapped_axes,
    place_of_noise,
    place_of_scores,
    recording_layers,
)
from research.models.wrapping.pipeline_stages import stack_of, used_inputs
from research.models.wrapping.sharding_annotations import collecting_names
from research.parallel.mixing import Mixing, find_mixing
from research.parallel.rewriting import pruned

OUR_LAYERS = (os.path.dirname(models.__file__) + os.sep,)
"""The folder of the layers that the laws have shown to keep examples apart."""


class Traits(NamedTuple):
    """Effects and size of a model's forward pass in training."""

    changes: Tree
    """Whether it changes each buffer, like the buffers. The others are constants."""
    draws: int
    """Number of its operations that draw random numbers."""
    bytes_per_example: int
    """Size of all intermediate results of one example: an upper estimate of their memory."""
    writes: tuple[str, ...] = ()
    """Names of the parameters to which it assigns."""
    noise: str | None = None
    """A line at which the module itself draws random numbers that the results depend on."""
    has_dropout: bool = False
    has_batch_norm: bool = False
    """Whether it has such layers of Flax, except those that `eval()` has switched off."""
    reads: frozenset[Any] = frozenset()
    """If it changes any buffers: the paths of those on which its results depend."""
    mapped_axes: frozenset[str] | None = None
    """The names by which its own `shard_map`s split arrays (None: it has none)."""
    scores: str | None = None
    """A line at which attention computes all scores of a long sequence."""
    axis_names: frozenset[str] = frozenset()
    """The names of axes in its constraints and collectives."""


def call_in_training(module: Any, batch: Batch) -> Any:
    """Returns the outputs of `module` for a `batch` with `keys`."""
    return forward(module, inputs_of(module, batch), train=True, keys=batch["keys"])[0]


def traits_of(
    module_of: Callable[[Tree, Tree], Any],
    state: TrainState,
    frozen: FrozenWeights,
    batch: Batch,
    with_dropout: bool = False,
    run: Callable[[Any, Batch], Any] = call_in_training,
) -> Traits:
    """Traces `run(module_of(parameters, buffers), batch)` on one device, for the shapes of `state`
    and `batch`.

    Dropout whose masks come from the keys of the examples counts only `with_dropout`.
    """
    changes: list[Tree] = []
    replaced: list[Any] = []  # paths of the parameters that are other arrays after the call
    stored_paths: list[Any] = []
    layers: list[Any] = []

    def call(weights: Tree, parameters: Tree, buffers: Tree, batch: Batch) -> Any:
        with frozen.replaced(weights):
            module = module_of(parameters, buffers)
        for _, layer in nnx.iter_graph(module):
            if drops_by_example(layer) and not with_dropout:
                setattr(layer, "rate" if isinstance(layer, nnx.Dropout) else "dropout_rate", 0.0)
        before = _parameters_of(module)
        with at_step(jnp.int32(0)), recording_layers(module) as called:
            outputs = run(module, batch | {"keys": jax.random.split(jax.random.key(0), rows)})
        layers.extend(called)
        check_same_buffers(buffers, buffers_of(module))
        # A plain attribute is a constant, also if a transform of Flax has handed it on.
        variables = nnx.to_flat_state(nnx.state(module, nnx.Variable)).paths

        def is_changed(path: tuple[Any, ...], old: jax.Array, new: jax.Array) -> bool:
            return new is not old and tuple(key.key for key in path) in variables

        changes.append(jax.tree_util.tree_map_with_path(is_changed, buffers, buffers_of(module)))
        after = _parameters_of(module)
        replaced.extend(path for path in before if after[path] is not before[path])
        stored_paths.extend(map(stack_of(module).stored_path, replaced))
        arrays = [leaf for leaf in jax.tree.leaves(outputs) if isinstance(leaf, jax.Array)]
        return [after[path] for path in replaced] + arrays

    rows = len(jax.tree.leaves(batch)[0])
    shapes = without_shardings((frozen.abstract, state.parameters, state.buffers, batch))
    with on_one_device(state.step.sharding.mesh), collecting_names() as names:  # type: ignore[attr-defined]
        traced = jax.make_jaxpr(call)(*shapes)
    equations = list(equations_of(traced.jaxpr))
    results = [variable.aval for equation in equations for variable in equation.outvars]
    size = sum(4 * math.prod(getattr(result, "shape", ())) for result in results)
    inputs = [
        tuple(key.key for key in path[1:]) for path, _ in jax.tree.leaves_with_path(shapes[:2])
    ]
    own = [inputs.index(path) for path in stored_paths]
    writes = [
        "/".join(map(str, path))
        for number, path in enumerate(replaced)
        if not _is_handed_on(traced.jaxpr, number, own[number])
    ]
    reads: frozenset[Any] = frozenset()
    if any(jax.tree.leaves(changes[0])):
        used = used_inputs(traced.jaxpr, [True] * len(traced.out_avals))[len(inputs) :]
        reads = frozenset(compress(dict(jax.tree.leaves_with_path(state.buffers)), used))
    return Traits(
        changes[0],
        count_draws(traced.jaxpr),
        max(size // rows, 1),
        tuple(writes),
        place_of_noise(traced.jaxpr, layers),
        any(map(is_dropout, layers)),
        any(map(_is_batch_norm, layers)),
        reads,
        mapped_axes(equations),
        place_of_scores(equations),
        frozenset(names),
    )


def mixing_of(
    module_of: Callable[[Tree, Tree], Any],
    state: TrainState,
    frozen: FrozenWeights,
    batch_of: Callable[[int], Batch],
    train: bool,
    may_run: bool,
) -> Mixing | None:
    """Returns how the outputs of `module_of(parameters, buffers)` mix the examples of a batch, or
    None if they do not. If that is unclear, the module `may_run` on random numbers."""

    def call(weights: Tree, parameters: Tree, buffers: Tree, batch: Batch, keys: jax.Array) -> Any:
        with frozen.replaced(weights):
            module = module_of(parameters, buffers)
        outputs = forward(module, inputs_of(module, batch), train=train, keys=keys)[0]
        return [leaf for leaf in jax.tree.leaves(outputs) if isinstance(leaf, jax.Array)]

    def traced(rows: int) -> Any:
        keys = jax.eval_shape(lambda: jax.random.split(jax.random.key(0), rows))
        shapes = frozen.abstract, state.parameters, state.buffers, batch_of(rows)
        return jax.make_jaxpr(call)(*without_shardings(shapes), keys)

    def analyzed() -> Mixing | None:
        device = np.reshape(jax.local_devices()[:1], [1] * len(mesh.axis_names))
        with jax.set_mesh(Mesh(device, mesh.axis_names, mesh.axis_types)):
            return find_mixing(small, large, 2, OUR_LAYERS, may_run)

    with on_one_device(mesh := state.step.sharding.mesh):  # type: ignore[attr-defined]
        small, large = traced(2), traced(4)
    with ThreadPoolExecutor(1) as pool:  # a new thread is outside of the caller's trace
        return pool.submit(analyzed).result()


def is_dropout(layer: Any) -> bool:
    """Returns whether `layer` is one of Flax that should drop values in training."""
    if isinstance(layer, nnx.Dropout | nnx.MultiHeadAttention):
        is_on = layer.deterministic is not True
    else:
        is_on = isinstance(layer, linen.Dropout | linen.MultiHeadDotProductAttention)
    rate = vars(layer).get("rate", vars(layer).get("dropout_rate"))
    return is_on and isinstance(rate, float) and 0 < rate < 1


def _is_batch_norm(layer: Any) -> bool:
    is_on = isinstance(layer, nnx.BatchNorm) and not layer.use_running_average
    return is_on or isinstance(layer, linen.BatchNorm)


def _parameters_of(module: Any) -> dict[Any, jax.Array]:
    return nnx.traversals.flatten_mapping(nnx.to_pure_dict(nnx.state(module, nnx.Param)))


ARITHMETIC = {"add", "sub", "mul", "div", "neg", "max", "min", "abs", "sign", "round", "scatter"}


def _is_handed_on(jaxpr: Any, result: int, argument: int) -> bool:
    """Returns whether a `result` is only the `argument`, as after a scan or a remat of Flax."""
    rest, used = pruned(jaxpr, [number == result for number in range(len(jaxpr.outvars))])
    return used[argument - len(jaxpr.invars)] and not any(
        equation.primitive.name in ARITHMETIC
        and jnp.issubdtype(equation.outvars[0].aval.dtype, jnp.inexact)
        for equation in equations_of(rest)
    )


MOVES = {
    *("reshape", "transpose", "squeeze", "broadcast_in_dim", "slice", "dynamic_slice", "gather"),
    *("split", "concatenate", "stack", "unstack", "copy", "name", "stop_gradient"),
    *("sharding_constraint", "reshard", "optimization_barrier"),
}
"""Primitives whose results are values of their operands."""
CALLS = {"jit", "closed_call", "remat2", "checkpoint", "scan", "cond"}


def types_in_use(
    run: Callable[[Tree, Tree, Batch], Any], state: TrainState, frozen: FrozenWeights, batch: Batch
) -> Tree:
    """Returns the type in which `run(parameters, buffers, batch)` computes with each parameter.

    It has 16 bits if every use converts the parameter to this type first, as in mixed precision.
    Rounding such a parameter beforehand changes nothing. Others have their own type.
    """

    def call(parameters: Tree, weights: Tree, buffers: Tree, batch: Batch) -> Any:
        keys = jax.random.split(jax.random.key(0), num_rows(batch))
        with frozen.replaced(weights), at_step(jnp.int32(0)):
            return run(parameters, buffers, batch | {"keys": keys})

    shapes = without_shardings((state.parameters, frozen.abstract, state.buffers, batch))
    with on_one_device(state.step.sharding.mesh):  # type: ignore[attr-defined]
        jaxpr = jax.make_jaxpr(call)(*shapes).jaxpr
    jaxpr = pruned(jaxpr, instantiate=True)[0]
    leaves, structure = jax.tree.flatten(state.parameters)
    uses: list[set[Any]] = [set() for _ in leaves]
    for number in set().union(*_follow(jaxpr, [{n} for n in range(len(leaves))], uses)):
        uses[number].add(None)

    def type_of(leaf: Any, types: set[Any]) -> Any:
        narrow = next(iter(types)) if len(types) == 1 else None
        return narrow if narrow in (jnp.bfloat16, jnp.float16) else leaf.dtype

    return jax.tree.unflatten(structure, map(type_of, leaves, uses))


def _follow(jaxpr: Any, arguments: list[set[int]], uses: list[set[Any]]) -> list[set[int]]:
    """Returns the numbers of the parameters whose values each result has, given those of the first
    `arguments`. Adds each parameter's conversions to its `uses`, and None for any other use."""
    known = dict(zip(jaxpr.invars, arguments, strict=False))

    def read(variables: Any) -> list[set[int]]:
        return [set() if isinstance(v, Literal) else known.get(v, set()) for v in variables]

    for equation in jaxpr.eqns:
        name, options, operands = equation.primitive.name, equation.params, read(equation.invars)
        numbers: set[int] = set().union(*operands)
        if name in MOVES:
            known.update(dict.fromkeys(equation.outvars, numbers))
        elif name in CALLS and numbers:
            for body in jaxprs_in_params(options):
                results = _follow(body, operands[name == "cond" :], uses)
                for variable, result in zip(equation.outvars, results, strict=True):
                    known[variable] = known.get(variable, set()) | result
                for number in set().union(*results) if name == "scan" else ():
                    uses[number].add(None)  # the next iteration may use it in any way
        else:
            for number in numbers:
                uses[number].add(options["new_dtype"] if name == "convert_element_type" else None)
    return read(jaxpr.outvars)


def never_updated(optimizer: optax.GradientTransformation, state: TrainState) -> Tree:
    """Returns whether the update of each parameter is the constant 0, as with `optax.set_to_zero`
    and `optax.freeze`. The result is like the parameters."""

    def updates(parameters: Tree, of_optimizer: Tree) -> Tree:
        update = optax.with_extra_args_support(optimizer).update
        return update(parameters, of_optimizer, parameters, value=jnp.float32(1))[0]

    jaxpr = jax.make_jaxpr(updates)(*without_shardings((state.parameters, state.optimizer))).jaxpr
    sources = {
        equation.outvars[0]: equation.invars[0]
        for equation in jaxpr.eqns
        if equation.primitive.name == "broadcast_in_dim"
    }
    results = [out if isinstance(out, Literal) else sources.get(out) for out in jaxpr.outvars]
    is_zero = [isinstance(result, Literal) and bool(result.val == 0) for result in results]
    return jax.tree.unflatten(jax.tree.structure(state.parameters), is_zero)


@contextmanager
def on_one_device(mesh: Mesh) -> Iterator[None]:
    """Traces for the first device of `mesh`, so that any number of examples fits."""
    first = mesh.devices.reshape(-1)[:1].reshape([1] * mesh.devices.ndim)
    alone = Mesh(first, mesh.axis_names, mesh.axis_types).abstract_mesh
    # A mesh can only replace one of its own size, or none.
    with use_abstract_mesh(AbstractMesh((), ())), use_abstract_mesh(alone):
        yield
