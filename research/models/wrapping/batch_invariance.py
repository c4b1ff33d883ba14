"""Makes Dropout, BatchNorm and random noise independent of how a batch is padded and divided.

Dropout, also that of MultiHeadAttention, draws the mask of each example from that example's key. So
it is the same on every mesh and with any microbatches. BatchNorm leaves padding out of its
statistics. It sees the batch of all devices, so it needs no `axis_name` from a `pmap`.

A Linen module gets each random stream that it asks for. Flax would take a missing one from
`params`, which `linen.vmap` and `linen.scan` usually share between all examples or steps.
"""

import uuid
import zlib
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import cache, wraps
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from flax import linen, nnx
from flax.errors import InvalidRngError, TraceContextError

from research.models.model import CALL, Rows
from research.parallel.spmd.mesh import AXES


def drops_by_example(layer: Any) -> bool:
    """Returns whether `layer` has dropout whose masks come from the keys of the examples."""
    return isinstance(layer, nnx.Dropout | nnx.MultiHeadAttention) and layer.rngs is not None


@contextmanager
def aware_of_rows(module: nnx.Module, rows: Rows) -> Iterator[None]:
    """Lets the Dropout, BatchNorm and Linen layers of `module` know the `rows` of a batch."""
    with CALL.changed(rows=rows), ExitStack() as stack:
        for _, layer in nnx.iter_graph(module):
            call: Any
            if rows.keys is not None and drops_by_example(layer):
                call = _dropout if isinstance(layer, nnx.Dropout) else _attention
            elif isinstance(layer, nnx.BatchNorm) and (rows.present is not None or layer.axis_name):
                call = _batch_norm
            elif isinstance(layer, nnx.bridge.ToNNX):
                call = _linen_call
            else:
                continue
            stack.enter_context(intercepting(layer, call))
        stack.enter_context(linen.intercept_methods(_linen_batch_norm))
        stack.enter_context(linen.intercept_methods(_with_plain_parameters))
        yield


@contextmanager
def intercepting(layer: Any, call: Callable[..., Any], *settings: Any) -> Iterator[None]:
    """Turns a call of `layer` into `call(*settings, its method, layer, *arguments, **options)`."""
    own: Any = type(layer)
    object.__setattr__(layer, "__class__", _subclass(own, call, *settings))
    try:
        yield
    finally:
        object.__setattr__(layer, "__class__", own)


@cache
def _subclass(base: type, call: Callable[..., Any], *settings: Any) -> type:
    @wraps(base.__call__)
    def intercepted(layer: Any, *arguments: Any, **options: Any) -> Any:
        return call(*settings, super(subclass, layer).__call__, layer, *arguments, **options)  # type: ignore[arg-type]

    subclass = type(base)(base.__name__, (base,), {"__call__": intercepted})  # type: ignore[misc]
    return subclass


def _dropout(call: Callable[..., Any], layer: nnx.Dropout, inputs: Any, **options: Any) -> Any:
    keys, _, given, _ = CALL.now.rows
    is_off = options.get("deterministic")
    is_off = layer.deterministic if is_off is None else is_off
    rngs = options.get("rngs")
    if is_off or layer.rate in (0, 1) or (rngs is not None and rngs is not given):
        return call(inputs, **options)
    assert keys is not None and layer.rngs is not None
    keys = _keys_of_call(keys, layer.rngs())
    is_shared = any(axis % inputs.ndim == 0 for axis in layer.broadcast_dims)
    if is_shared or not inputs.ndim or len(inputs) % len(keys):
        return call(inputs, **options | {"rngs": keys[0]})
    by_example = inputs.reshape(len(keys), -1, *inputs.shape[1:])  # a model may flatten its tokens
    dropped = jax.vmap(lambda x, key: call(x, **options | {"rngs": key}))(by_example, keys)
    return dropped.reshape(inputs.shape)


def _attention(call: Callable[..., Any], layer: Any, *inputs: Any, **options: Any) -> Any:
    keys, _, given, _ = CALL.now.rows
    if given is not None and options.get("rngs") is given:
        del options["rngs"]
    attend = layer.attention_fn

    def by_example(*arrays: jax.Array, dropout_rng: Any = None, **named: Any) -> jax.Array:
        if dropout_rng is None or keys is None:
            return attend(*arrays, dropout_rng=dropout_rng, **named)
        query, own = arrays[0], _keys_of_call(keys, dropout_rng)
        if query.ndim < 4 or len(query) % len(keys) or named.get("module") is not None:
            return attend(*arrays, dropout_rng=own[0], **named)
        mask = named.get("mask")
        has_rows = mask is not None and mask.ndim == query.ndim and len(mask) == len(query)
        split, masks = jax.tree.map(
            lambda x: x.reshape(len(keys), -1, *x.shape[1:]),
            (arrays, {"mask": mask} if has_rows else {}),
        )
        outputs = jax.vmap(lambda x, mask, key: attend(*x, dropout_rng=key, **named | mask))(
            split, masks, own
        )
        return outputs.reshape(len(query), *outputs.shape[2:])

    vars(layer)["attention_fn"] = by_example
    try:
        return call(*inputs, **options)
    finally:
        vars(layer)["attention_fn"] = attend


def _keys_of_call(keys: jax.Array, of_layer: jax.Array) -> jax.Array:
    """Returns the `keys` of the examples for one call of one layer."""
    return jax.vmap(lambda key: jax.random.fold_in(key, jax.random.key_data(of_layer)[0]))(keys)


def _batch_norm(
    call: Callable[..., Any], layer: Any, x: jax.Array, *arguments: Any, **options: Any
) -> Any:
    present = CALL.now.rows.present
    if present is not None and x.ndim > 1 and len(x) % len(present) == 0:
        present = present | ~jnp.any(present)  # no statistics of nothing
        mask = jnp.repeat(present, len(x) // len(present)).reshape(-1, *[1] * (x.ndim - 1))
        if options.get("mask") is not None:
            mask = mask & options["mask"].astype(bool)
        options["mask"] = jnp.broadcast_to(mask, x.shape)
    axis_name = layer.axis_name
    if axis_name is None or _is_bound(axis_name):
        return call(x, *arguments, **options)
    vars(layer)["axis_name"] = None
    try:
        return call(x, *arguments, **options)
    finally:
        vars(layer)["axis_name"] = axis_name


def _is_bound(axis_name: Any) -> bool:
    """Returns whether the model itself maps over this axis."""
    try:
        jax.lax.axis_size(axis_name)
    except NameError:
        return False
    return axis_name not in AXES


def _linen_batch_norm(call: Callable[..., Any], arguments: Any, options: Any, context: Any) -> Any:
    if isinstance(context.module, linen.BatchNorm) and context.method_name == "__call__":
        return _batch_norm(call, context.module, *arguments, **options)
    return call(*arguments, **options)


def _with_plain_parameters(call: Any, arguments: Any, options: Any, context: Any) -> Any:
    """Unboxes the parameters that have our metadata, for a model that reads `self.variables`."""

    def is_boxed(node: Any) -> bool:
        return isinstance(node, nnx.bridge.NNXMeta)

    scope = context.module.scope
    if scope is not None and not scope.path and not scope.is_mutable_collection("params"):
        variables = scope.variables()
        if type(variables) is dict and "params" in variables:
            variables["params"] = jax.tree.map(
                lambda x: x.unbox() if is_boxed(x) else x, variables["params"], is_leaf=is_boxed
            )
    return call(*arguments, **options)


def _linen_call(call: Callable[..., Any], layer: Any, *arguments: Any, **options: Any) -> Any:
    """Calls a wrapped Linen module. Its wrapper advances its streams in every call, which Flax
    forbids inside a transform of JAX. There, a module that draws nothing runs without streams."""
    try:
        if CALL.now.rows.streams:
            return _with_streams(call, layer, *arguments, **options)
        return call(*arguments, **options)
    except TraceContextError:
        with suppress(InvalidRngError), recording_streams() as requests:
            result = call(*arguments, **options | {"rngs": nnx.Rngs()})
            if not {*requests.tested} & {*CALL.now.rows.streams}:
                return result
        raise


def _with_streams(call: Callable[..., Any], layer: Any, *arguments: Any, **options: Any) -> Any:
    """Calls a wrapped Linen module with a key for each of its streams."""
    given = options.get("rngs")
    rngs = layer.to_nnx__rngs if given is None else given
    own = dict(rngs.items()) if isinstance(rngs, nnx.Rngs) else {}
    if "default" not in own and (given is not None or "params" not in own):
        return call(*arguments, **options)  # the caller has named the streams
    source = own.pop("params") if "params" in own else own.pop("default")
    key, names = source.key[...], dict.fromkeys((*CALL.now.rows.streams, "params"))
    keys = {
        name: jax.random.fold_in(key, zlib.crc32(name.encode())) if number else key
        for number, name in enumerate(name for name in names if name not in own)
    }
    rngs = nnx.Rngs(**keys, **{name: stream() for name, stream in own.items()})
    for name in keys:
        rngs[name].count[...] = source.count[...]
    source()  # the next call has other numbers
    return call(*arguments, **options | {"rngs": rngs})


class Requests(NamedTuple):
    """Names of the streams that Linen modules have asked for, in order."""

    drawn: list[str]  # with `make_rng`
    tested: list[str]  # with `has_rng`
    missing: list[str]  # drawn where the module does not have them


_recording = jax.make_user_context()
"""A new value makes `linen.jit` trace a module again, which it would otherwise not call."""


@contextmanager
def recording_streams() -> Iterator[Requests]:
    """Records the random streams that Linen modules ask for in this context."""
    requests = Requests([], [], [])

    def watch(call: Callable[..., Any], arguments: Any, options: Any, context: Any) -> Any:
        scope = context.module.scope
        if scope is not None and "make_rng" not in vars(scope):
            make_rng = scope.make_rng

            def has(name: str) -> bool:
                requests.tested.append(name)
                return name in scope.rngs

            def make(name: str = "params") -> jax.Array:
                requests.drawn.append(name)
                requests.missing.extend({name} - scope.rngs.keys())
                scope.has_rng = scope.rngs.__contains__
                try:
                    return make_rng(name)
                finally:
                    scope.has_rng = has

            scope.make_rng, scope.has_rng = make, has
        return call(*arguments, **options)

    with linen.intercept_methods(watch), _recording(uuid.uuid4().int):
        yield requests


def find_streams(trace: Callable[[tuple[str, ...]], Any], train: bool) -> tuple[str, ...]:
    """Returns the streams of the Linen modules that `trace(streams)` calls.

    A module that tests for a stream takes its absence for evaluation.
    """
    streams: tuple[str, ...] = ()
    while True:
        is_complete = False
        # The real call explains a failure that is not about streams.
        with recording_streams() as requests, suppress(Exception):
            trace(streams)
            is_complete = not (train and requests.tested)
        found = tuple(dict.fromkeys((*streams, *requests.drawn, *requests.tested * train)))
        if is_complete or found == streams:
            return found
        streams = found
