"""Makes Flax's Dropout and BatchNorm independent of how a batch is padded and divided.

Dropout draws the mask of each example from that example's key, so it is the same on every mesh and
with any microbatches. BatchNorm leaves padding out of its statistics.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from functools import cache
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from flax import linen, nnx


class Rows(NamedTuple):
    """What the layers know about the rows of the current batch."""

    keys: jax.Array | None  # [batch]
    present: jax.Array | None  # [batch] bool: false for padding (None: there is none)
    rngs: nnx.Rngs | None = None  # the argument `rngs` of the model


_rows: ContextVar[Rows] = ContextVar("rows")


def drops_by_example(layer: Any) -> bool:
    """Returns whether `layer` is a Dropout whose masks come from the keys of the examples."""
    return isinstance(layer, nnx.Dropout) and layer.rngs is not None


@contextmanager
def aware_of_rows(module: nnx.Module, rows: Rows) -> Iterator[None]:
    """Lets the Dropout and BatchNorm layers of `module` know the `rows` of a batch."""
    with ExitStack() as stack:
        stack.callback(_rows.reset, _rows.set(rows))
        for _, layer in nnx.iter_graph(module):
            call: Any
            if rows.keys is not None and drops_by_example(layer):
                call = _dropout
            elif rows.present is not None and isinstance(layer, nnx.BatchNorm):
                call = _batch_norm
            else:
                continue
            own: Any = type(layer)
            stack.callback(object.__setattr__, layer, "__class__", own)
            object.__setattr__(layer, "__class__", _subclass(own, call))
        if rows.present is not None:
            stack.enter_context(linen.intercept_methods(_linen_batch_norm))
        yield


@cache
def _subclass(base: type, call: Callable[..., Any]) -> type:
    def intercepted(layer: Any, *arguments: Any, **options: Any) -> Any:
        return call(super(subclass, layer).__call__, layer, *arguments, **options)  # type: ignore[arg-type]

    subclass = type(base)(base.__name__, (base,), {"__call__": intercepted})  # type: ignore[misc]
    return subclass


def _dropout(call: Callable[..., Any], layer: nnx.Dropout, inputs: Any, **options: Any) -> Any:
    keys, _, given = _rows.get()
    is_off = options.get("deterministic")
    is_off = layer.deterministic if is_off is None else is_off
    rngs = options.get("rngs")
    if is_off or layer.rate in (0, 1) or (rngs is not None and rngs is not given):
        return call(inputs, **options)
    assert keys is not None and layer.rngs is not None
    of_layer = jax.random.key_data(layer.rngs())[0]  # differs between layers and between calls
    keys = jax.vmap(lambda key: jax.random.fold_in(key, of_layer))(keys)
    is_shared = any(axis % inputs.ndim == 0 for axis in layer.broadcast_dims)
    if is_shared or not inputs.ndim or len(inputs) % len(keys):
        return call(inputs, **options | {"rngs": keys[0]})
    by_example = inputs.reshape(len(keys), -1, *inputs.shape[1:])  # a model may flatten its tokens
    dropped = jax.vmap(lambda x, key: call(x, **options | {"rngs": key}))(by_example, keys)
    return dropped.reshape(inputs.shape)


def _batch_norm(
    call: Callable[..., Any], layer: Any, x: jax.Array, *arguments: Any, **options: Any
) -> Any:
    present = _rows.get().present
    if present is not None and x.ndim > 1 and len(x) % len(present) == 0:
        present = present | ~jnp.any(present)  # no statistics of nothing
        mask = jnp.repeat(present, len(x) // len(present)).reshape(-1, *[1] * (x.ndim - 1))
        if options.get("mask") is not None:
            mask = mask & options["mask"].astype(bool)
        options["mask"] = jnp.broadcast_to(mask, x.shape)
    return call(x, *arguments, **options)


def _linen_batch_norm(call: Callable[..., Any], arguments: Any, options: Any, context: Any) -> Any:
    if isinstance(context.module, linen.BatchNorm) and context.method_name == "__call__":
        return _batch_norm(call, context.module, *arguments, **options)
    return call(*arguments, **options)
