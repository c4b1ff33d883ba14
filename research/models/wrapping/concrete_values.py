"""Builds a module whose `__init__` needs the values of arrays, as it has them in plain Flax.

A module is normally built in a trace, so that each device initializes only its own shards. Code
that needs a value fails there: `float(x)`, `if x > 0`, NumPy and SciPy. Other code keeps a traced
array where Flax does not look for one: in a closure, a cache, or a field of a Linen module.

Such a module is built again, and all that does not depend on a random key is computed at once. If
it needs random values too, it is built outside of the trace, whole, on one device.
"""

import gc
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import lru_cache
from types import FrameType, FunctionType, ModuleType
from typing import Any, Protocol
from weakref import WeakKeyDictionary

import jax
from flax import nnx
from jax.extend.core import take_current_trace

from research.errors import UserError
from research.parallel.weight_rules.hooks import INSTALLED

_Cache = type(lru_cache(int))


class _CountsCalls(Protocol):
    def cache_info(self) -> object: ...


_searched: WeakKeyDictionary[_CountsCalls, object] = WeakKeyDictionary()
"""The `cache_info()` with which each cache had no traced array. A run builds its module several
times, and the search of a cached data set takes seconds."""


class NeedsValues(Exception):
    """A module that was not built in a trace, or whose traced arrays would outlive it."""


def build_traced(build: Callable[[bool], Any]) -> Any:
    """Returns `build(computes_constants)`. Raises NeedsValues if it fails with and without."""
    _forget_used_caches()  # `build` could bring a cleared cache back to its earlier counts
    try:
        return build(False)
    except UserError:
        raise
    except Exception:
        _clear_traced_caches()
    try:
        with _without_mesh(), jax.ensure_compile_time_eval():  # constants are on one device
            return build(True)
    except UserError:
        raise
    except Exception as error:
        _clear_traced_caches()
        raise NeedsValues from error


@contextmanager
def outside_of_traces() -> Iterator[None]:
    """Computes everything at once and without a mesh, also if the caller is being traced."""
    with _without_mesh(), jax.core.eval_context():
        yield


def _without_mesh() -> AbstractContextManager[None]:
    """Is `jax.set_mesh(None)`, which JAX refuses in a trace or among the axes of a `shard_map`."""
    with take_current_trace():
        return jax.set_mesh(None)


def check_settings(module: nnx.Module) -> None:
    """Raises NeedsValues if a setting of `module`, or a cache of the user, has a traced array."""
    if _clear_traced_caches() or _has_tracer(nnx.graphdef(module)):
        raise NeedsValues


def _clear_traced_caches() -> bool:
    """Clears each `functools.cache` of the user that has a traced array. Returns if any had."""
    _forget_used_caches()
    namespaces = [vars(each) for each in list(sys.modules.values()) if type(each) is ModuleType]
    caches = {
        value
        for namespace in namespaces
        if not str(namespace.get("__file__")).startswith(INSTALLED)
        for value in list(namespace.values())
        if type(value) is _Cache and value not in _searched
    }
    traced = {cache for cache in caches if _has_tracer(cache)}
    for cache in traced:
        cache.cache_clear()
    for cache in caches - traced:
        _searched[cache] = cache.cache_info()
    return bool(traced)


def _forget_used_caches() -> None:
    """Lets the next search include the caches that were called or cleared since their last one."""
    for cache, counts in _searched.copy().items():
        if cache.cache_info() != counts:
            _searched.pop(cache, None)


def _has_tracer(root: Any) -> bool:
    """Returns whether a setting or a cache holds a traced array. JAX reports such a leak only at
    the array's next use, when the module can no longer be built in another way."""
    pending, seen = [root], set()
    while pending:
        value = pending.pop()
        kind = type(value)
        if issubclass(kind, jax.core.Tracer):
            return True
        if id(value) in seen or issubclass(
            kind, ModuleType | FrameType | nnx.Pytree | nnx.Variable
        ):
            continue
        seen.add(id(value))
        if kind is FunctionType:  # without its global variables
            pending += [value.__closure__, value.__defaults__, value.__kwdefaults__]
        elif not issubclass(kind, type) or "<locals>" in value.__qualname__:
            pending += gc.get_referents(value)
    return False
