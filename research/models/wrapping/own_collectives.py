"""Runs a module that is written for the inside of `pmap` or `shard_map`.

Such a module calls `psum`, `pmean` or `axis_index` with the name of a mesh axis. In a run, it sees
whole arrays, and XLA splits them. So each such axis has size 1 for the module, on every mesh: a
`vmap` over one entry binds the name, and leaves no collective in the program.

A module may also try a collective, and go on without it after a NameError. No trace on one device
shows that. Where devices hold different units of privacy, `without_manual_axes` keeps them apart.
"""

import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

import jax
from flax import nnx
from jax.extend.core import Var

from research.base import Tree
from research.hosts.system.jax_internals import unbound_axes
from research.models.wrapping.pipeline_stages import user_class
from research.parallel.jaxprs.primitives import CUSTOM
from research.parallel.jaxprs.rewriting import (
    JAX,
    PACKAGE,
    Nesting,
    as_call,
    as_function,
    call_rewritten,
    is_from,
)
from research.parallel.jaxprs.surroundings import AROUND

_named: WeakKeyDictionary[type, dict[str, str | None]] = WeakKeyDictionary()


def named_axes(module: nnx.Module) -> dict[str, str | None]:
    """Returns the axes that collectives of the module's class have missed, each with the line."""
    return _named.setdefault(user_class(module), {})


def unbound_axis(error: BaseException) -> str | None:
    """Returns the name of the axis that a collective has missed, if that is the `error`."""
    found = re.search(r"[Uu]nbound axis name: ([^.]+)", str(error))
    return found[1] if found and isinstance(error, NameError) else None


def axes_to_hide(module: nnx.Module) -> tuple[str, ...]:
    """Returns our manual axes that a collective of `module` would reach without any error. The
    first trace of a run has no manual axes, so it has missed them."""
    manual = jax.sharding.get_abstract_mesh().manual_axes
    return tuple(axis for axis in manual if axis in named_axes(module))


def with_axes(
    function: Callable[[], Tree],
    names: Sequence[str],
    missed: Callable[[str, BaseException], None] = lambda name, error: None,
) -> Tree:
    """Returns `function()` with these axes, and with all others that it misses. `missed(name,
    error)` hears of each."""

    def mapped(name: str, inner: Callable[[], Tree]) -> Tree:
        with suppress(NotImplementedError):  # JAX refuses `ragged_dot` in a `vmap`
            return _in_vmap(name, inner)
        return call_rewritten(inner, partial(_collective_in_vmap, name), axes=[(name, 1)])

    bound = function
    for name in names:
        bound = partial(mapped, name, bound)
    try:
        return bound()
    except NameError as error:
        if (missing := unbound_axis(error)) is None or missing in names:
            raise
        missed(missing, error)
    return with_axes(function, [*names, missing], missed)


def without_manual_axes(function: Callable[[], Tree]) -> Tree:
    """Returns `function()`, in which no collective reaches a manual axis of the current mesh.

    The function sees what it sees on one device: the names are unbound, and an axis that it cannot
    do without has size 1. Take gradients inside it, because JAX traces a custom derivative late.
    """
    axes = tuple(jax.sharding.get_abstract_mesh().manual_axes)
    with unbound_axes(axes), AROUND.changed(unbound_axes=axes):
        return with_axes(function, ())


def _in_vmap(name: str, function: Callable[[], Tree]) -> Tree:
    with suppress(ValueError):  # the results depend on `axis_index`
        return jax.vmap(function, axis_name=name, axis_size=1, out_axes=None)()
    return jax.tree.map(lambda x: x[0], jax.vmap(function, axis_name=name, axis_size=1)())


def _collective_in_vmap(name: str, equation: Any, nesting: Nesting) -> list[Any] | None:
    """Binds the axis for a single collective, or for a custom derivative that may have one."""
    options = equation.params
    if equation.primitive.name in CUSTOM:
        needs_axis = not is_from(options["call_jaxpr"], JAX, PACKAGE)
    else:
        needs_axis = name in jax.tree.leaves([options.get("axes"), options.get("axis_name")])
    if not needs_axis or any(outer.primitive.name == "shard_map" for _, outer in nesting):
        return None
    inputs = [Var(each.aval) for each in equation.invars]
    run = as_function(nesting[-1][0], [equation.replace(inputs)], inputs, equation.outvars, {})
    return [as_call(equation, lambda *operands: _in_vmap(name, partial(run, *operands)))]


def build_with_axes(
    build: Callable[[nnx.Rngs], nnx.Module], rngs: nnx.Rngs, name: str
) -> nnx.Module:
    """Returns `build(rngs)`, for a Linen module whose initialization misses the axis `name`."""
    graphs, streams = [], nnx.split(rngs)

    def state() -> Tree:
        graph, state = nnx.split(build(nnx.merge(*streams, copy=True)))
        graphs.append(graph)
        return state

    variables = with_axes(state, [name])
    return nnx.merge(graphs[-1], variables, copy=True)
