"""Calls any Flax module the same way: a `Model` of this package, or one of the user.

A user's module needs no base class, and may be written with NNX or Linen. Its `__call__` receives
the `inputs` of a batch, or several of them by name or by position. Further arguments say whether
it trains, and give it random numbers.

A module may keep random number generators (`nnx.Rngs`). They are no part of the training state:
every step sets them from (seed, step), so that a resumed run has the same random numbers.
"""

import math
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx
from flax.errors import TraceContextError
from flax.nnx.traversals import flatten_mapping, unflatten_mapping

from research.errors import UserError, place_of_error
from research.hosts.system.jax_internals import without_devices
from research.models.decoder.layers import MixtureOfExperts
from research.models.frozen import FrozenWeights, is_frozen
from research.models.model import Extras, Model, Rows, add_extras, collect_extras
from research.models.specification import by_position
from research.models.wrapping.batch_invariance import aware_of_rows, drops_by_example
from research.models.wrapping.compute import compute_of, in_precision, rewrites_of
from research.models.wrapping.modes import (
    call_arguments,
    further_parameters,
    in_mode,
    name_of,
    wrapped_linen,
)
from research.models.wrapping.pipeline_stages import (
    numbering_blocks,
)
from research.models.wrapping.sharding_annotations import (
    call_sharded,
    stated_axes,
    translating_constraints,
)
from research.parallel.jaxprs.rewriting import with_rewrites
from research.parallel.kernels.embedding_lookup import OWN_MODULE
from research.parallel.pipelines.pipeline import OVERWRITTEN
from research.parallel.rewrites.order import rewrites_for
from research.parallel.spmd.layout import path_text
from research.parallel.spmd.mesh import platform


def forward(
    module: nnx.Module,
    inputs: Any,
    *,
    train: bool = False,
    keys: jax.Array | None = None,
    present: jax.Array | None = None,
) -> tuple[Any, Extras]:
    """Returns the outputs of `module` for `inputs` [batch, ...], and its penalties and statistics.

    `keys` [batch] are the random keys of the examples (None: fixed ones). Each example has its own
    dropout. Other random numbers of a user's module come from the first example's key.
    `present` [batch] is false for padding, which BatchNorm leaves out.
    """
    if isinstance(module, Model):
        rows = Rows(None, present)
        with numbering_blocks(module), aware_of_rows(module, rows), collect_extras() as collector:
            outputs, extras = module.forward(inputs, train=train, keys=keys if train else None)
        return outputs, add_extras(extras, with_mean_statistics(module, collector.extras))
    if keys is None:
        keys = jax.random.split(jax.random.key(0), len(jax.tree.leaves(inputs)[0]))
    keys = keys.reshape(-1)
    count = len(jax.tree.leaves(inputs)[0]) if batch_multiple(module) > 1 else 0
    if missing := -count % batch_multiple(module):
        filled, is_own = np.arange(count + missing) % count, np.arange(count + missing) < count
        inputs, keys, present = jax.tree.map(lambda x: x[filled], (inputs, keys, present))
        present = jnp.asarray(is_own if present is None else is_own & present)
        outputs, extras = forward(module, inputs, train=train, keys=keys, present=present)
        own = jax.tree.map(lambda y: y[:count] if y.shape[:1] == filled.shape else y, outputs)
        return own, extras

    def call(module: Any, inputs: Any, keys: Any, present: Any, key: Any) -> tuple[Any, Extras]:
        arguments = call_arguments(module, inputs, train, jax.random.fold_in(key, 2**31 - 1))
        if train and wrapped_linen(module) is not None:
            arguments["mutable"] = linen_collections(module) or False
        rows = Rows(keys, present, arguments.get("rngs"), linen_streams(module, train))
        with ready_to_call(module, train, rows, key) as reported:
            outputs = call_with(module, inputs, arguments)
        return outputs, reported()

    try:
        return call_sharded(call, module, inputs, keys, present, keys[0])
    except TraceContextError as error:
        raise UserError(
            f"{name_of(module)} draws from a stream or changes a variable inside a transform of "
            "JAX: draw the key before it, or use the transform of nnx with the module and streams"
        ).at(place_of_error(error)) from error


def batch_multiple(module: nnx.Module) -> int:
    """Returns the size of the groups of examples that `module` needs, as its config states.
    `forward` fills other batches with copies of their examples."""
    return vars(module).get("to_nnx__multiple", 1)


@contextmanager
def ready_to_call(
    module: nnx.Module, train: bool, rows: Rows, key: jax.Array | None, infers: bool = True
) -> Iterator[Callable[[], Extras]]:
    """Sets the mode of `module`, and its random numbers from `key` (None: the first example's).

    Yields a function that returns what its layers have reported.
    """
    assert rows.keys is not None
    _reseed(module, rows.keys[0] if key is None else key)
    with (
        in_mode(module, train, infers),
        in_precision(module),
        without_devices() if isinstance(rows.keys, jax.core.Tracer) else nullcontext(),
        numbering_blocks(module),
        aware_of_rows(module, rows),
        translating_constraints(stated_axes(module)),
        collect_extras() as collector,
        jax.named_scope(OWN_MODULE),
    ):
        yield lambda: with_mean_statistics(module, collector.extras)


def call_with(module: Any, inputs: Any, arguments: dict[str, Any], function: Any = None) -> Any:
    """Calls `module`, or a `function` with its parameters."""
    function = module if function is None else function
    if (in_order := by_position(inputs)) is not None:
        return function(*in_order, **arguments)
    if isinstance(inputs, dict):  # by position if possible, because `linen.vmap` maps no keywords
        named, leading = dict(inputs), []
        for name, parameter in further_parameters(module, {}).items():
            if name not in named or parameter.kind == parameter.KEYWORD_ONLY:
                break
            leading.append(named.pop(name))
        return function(*leading, **named, **arguments)
    for first in list(further_parameters(module, {}).values())[:1]:
        if first.kind == first.KEYWORD_ONLY and first.name not in arguments:
            return function(**{first.name: inputs}, **arguments)
    return function(inputs, **arguments)


def linen_streams(module: nnx.Module, train: bool) -> tuple[str, ...]:
    """Returns the names of the random streams that the Linen modules in `module` get."""
    return vars(module).get("to_nnx__streams", ((), ()))[train]


def linen_collections(module: nnx.Module) -> list[str]:
    """Returns the collections of a wrapped Linen module that training may change."""
    others = nnx.to_flat_state(nnx.state(module, nnx.Not(nnx.Any(nnx.Param, nnx.RngState))))
    return sorted({nnx.variable_name_from_type(type(variable)) for _, variable in others})


class Predictor:
    """A module as a function of inputs [batch, ...], in evaluation mode."""

    def __init__(self, module: nnx.Module):
        self.module = module

    def __call__(self, inputs: Any) -> Any:
        if isinstance(self.module, Model):  # `forward` may have another order of tokens
            return predicted(lambda module: module(inputs), self.module)
        return predicted(lambda module: forward(module, inputs)[0], self.module)


def predicted(call: Callable[[Any], Any], module: nnx.Module, is_exported: bool = False) -> Any:
    """Returns `call(module)`, with the bfloat16 and the kernels of training.

    Float8 is left out, because its scales depend on the other examples. An export gets no kernel
    that works only on these devices, or with this version of JAX.
    """
    compute, parts = compute_of(module), nnx.split(module)
    settings = rewrites_of(compute)._replace(
        float8=False,
        attention=compute.fused_attention and not (is_exported and platform() == "gpu"),
        experts=compute.local_experts and not is_exported,
        max_logits=None,
        is_portable=is_exported,
        has_remat=True,  # a prediction saves nothing either
    )
    rewrites = rewrites_for(settings, notes=[])
    # A call sets the module's generators, which a caller's loop may do only in a copy.
    weights = nnx.state(module, nnx.Param)
    return with_rewrites(lambda: call(nnx.merge(*parts, copy=True)), weights, rewrites, [])()


def arrange(module: nnx.Module, targets: Any) -> Any:
    """Returns `targets` [batch, ...] in the order of the outputs of `forward`."""
    return module.arrange(targets) if isinstance(module, Model) else targets


class Structure:
    """A module without its variables.

    Algorithms and optimizers compute in float32. So `parameters` are float32 copies of those with
    fewer bits, and `merge` rounds them (mixed precision).
    """

    def __init__(self, module: nnx.Module):
        """The arrays of `module` may be abstract."""
        graph, *states = nnx.split(module, is_frozen, nnx.Param, nnx.RngState, ...)
        frozen, parameters, random, buffers = states
        self._graph, self._random = graph, random
        self.is_model, self.compute = isinstance(module, Model), compute_of(module)
        self.rounded = {
            path: leaf.dtype
            for path, leaf in jax.tree_util.tree_leaves_with_path(nnx.to_pure_dict(parameters))
            if _is_narrow(leaf)
        }
        """The module's type of each parameter that has a float32 copy, by path."""
        if self.rounded:
            parameters = jax.tree.map(_widened, parameters)
        self.frozen, self.parameters, self.buffers = frozen, parameters, buffers
        """States of Flax with the variables, and their metadata."""
        self.weights = FrozenWeights()

    @property
    def num_parameters(self) -> int:
        """Number of the trained and the frozen parameters."""
        return sum(leaf.size for leaf in jax.tree.leaves((self.parameters, self.frozen)))

    def shapes(self) -> Any:
        """Returns the module with the arrays that it was built with."""
        arrays = map(nnx.to_pure_dict, (self.parameters, self.buffers, self.frozen))
        with without_devices():  # it computes the state of generators, and the GPUs may be absent
            return self.merge(*arrays)

    def overwritten(self, buffers: Any) -> Any:
        """Returns `{OVERWRITTEN: those of the buffers}`, or an empty dict if there are none."""
        flat, variables = flatten_mapping(buffers), nnx.to_flat_state(self.buffers)
        own = {path: flat[path] for path, v in variables if type(v).__name__ == OVERWRITTEN}
        return {OVERWRITTEN: unflatten_mapping(own)} if own else {}

    def merge(self, parameters: Any, buffers: Any, frozen: Any = None) -> Any:
        """Returns the module with these `parameters` and `buffers`, as nested dicts.

        `frozen` are the frozen weights (None: `weights`).
        """
        frozen = self.weights.values if frozen is None else frozen
        random = jax.tree.map(_unseeded, self._random)
        parameters, buffers = with_overwritten(parameters, buffers)
        return nnx.merge(self._graph, frozen, self.in_own_types(parameters), random, buffers)

    def in_own_types(self, parameters: Any) -> Any:
        """Returns `parameters` with the types that the module has declared."""
        if not self.rounded:
            return parameters
        return jax.tree_util.tree_map_with_path(
            lambda path, leaf: _cast(leaf, self.rounded.get(path, leaf.dtype)), parameters
        )


def with_overwritten(parameters: Any, buffers: Any) -> tuple[Any, Any]:
    """Returns both after the arrays under `OVERWRITTEN` have replaced those of the `buffers`."""
    if OVERWRITTEN not in parameters:
        return parameters, buffers
    rest = dict(parameters)
    new = dict(jax.tree.leaves_with_path(rest.pop(OVERWRITTEN)))
    return rest, jax.tree.map_with_path(new.get, buffers)


def _is_narrow(leaf: Any) -> bool:
    return jnp.issubdtype(leaf.dtype, jnp.floating) and leaf.dtype.itemsize < 4


def _widened(leaf: Any) -> Any:
    return _cast(leaf, jnp.float32) if _is_narrow(leaf) else leaf


def _cast(leaf: Any, dtype: Any) -> Any:
    return (
        leaf.update(dtype=dtype) if isinstance(leaf, jax.ShapeDtypeStruct) else leaf.astype(dtype)
    )


def buffers_of(module: nnx.Module) -> Any:
    """Returns the variables of a module that are neither parameters nor random numbers, and the
    arrays that are plain attributes, as a nested dict."""
    nnx.pop(module, nnx.Intermediate)
    return nnx.to_pure_dict(nnx.state(module, nnx.All(nnx.Not(nnx.Param), nnx.Not(nnx.RngState))))


def count_changes(before: Any, after: Any) -> int:
    """Returns the number of buffers that a call has replaced."""
    check_same_buffers(before, after)
    return sum(jax.tree.leaves(jax.tree.map(lambda old, new: new is not old, before, after)))


def check_same_buffers(before: Any, after: Any) -> None:
    """Raises UserError if a call has added a buffer or changed its shape."""
    old, new = (dict(jax.tree.leaves_with_path(tree)) for tree in (before, after))
    for path in new:
        if path in old and jnp.shape(old[path]) != jnp.shape(new[path]):
            raise UserError(
                f"a call of the model changes the shape of {path_text(path)} from "
                f"{list(jnp.shape(old[path]))} to {list(jnp.shape(new[path]))}, but a state keeps "
                "its shapes: create it with its later shape, which must not depend on the batch"
            )
        if path not in old:
            raise UserError(
                f"the model creates {path_text(path)} in each call, and no loss would see it: "
                "return the value with the outputs, and add it in a loss of your own"
            )


def _unseeded(leaf: Any) -> jax.Array:
    """Returns the state of a random number generator that no step has set."""
    if jnp.issubdtype(leaf.dtype, jax.dtypes.prng_key):
        return jnp.broadcast_to(jax.random.key(0), leaf.shape)
    return jnp.zeros(leaf.shape, leaf.dtype)


def _reseed(module: nnx.Module, key: jax.Array) -> None:
    """Sets every random number generator of `module` from `key`. Those of Dropout layers only tell
    the layers apart, and are the same in all batches."""
    nodes = list(nnx.iter_graph(module))
    of_dropout = {id(node.rngs) for _, node in nodes if drops_by_example(node)}
    for path, stream in nodes:
        if not isinstance(stream, nnx.RngStream):
            continue
        # Block i has the same numbers in a list and in a stack of blocks.
        name = ".".join(part for part in path if isinstance(part, str))
        source = jax.random.key(0) if id(stream) in of_dropout else key
        seeds = jax.random.fold_in(source, zlib.crc32(name.encode()))
        shape = stream.key[...].shape
        seeds = jnp.broadcast_to(seeds, (math.prod(shape),))
        for index in [*np.indices(shape), *(part for part in path if isinstance(part, int))]:
            seeds = jax.vmap(jax.random.fold_in)(seeds, np.broadcast_to(index, shape).reshape(-1))
        stream.key.set_value(seeds.reshape(shape))
        stream.count[...] = jnp.zeros_like(stream.count[...])


def with_mean_statistics(module: nnx.Module, extras: Extras) -> Extras:
    """Returns `extras` with the statistics of routers averaged over the mixtures of `module`."""
    if not extras.statistics:
        return extras
    mixtures = [node for _, node in nnx.iter_graph(module) if isinstance(node, MixtureOfExperts)]
    count = sum(node.router.size // (node.config.width * node.config.experts) for node in mixtures)
    means = {name: total / max(count, 1) for name, total in extras.statistics.items()}
    return extras._replace(statistics=means)
