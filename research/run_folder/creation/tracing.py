"""Traces the function that creates a state, in the place of compiling and running it.

A trace runs the function's Python code once. So its Python values and effects are those of a real
call: a NumPy generator advances, and a counter in the result has its number. The trace stands for
the call if all of this holds. Otherwise its effects are taken back, and the caller runs `create`:

- `Reach` knows all that the function can change.
- The function needs no value of a traced array, and has no callback.
- No traced array stays anywhere but among the leaves, such as in a global or in an outer `Rngs`.
- The state has no older object that can change, which a resume would have to fill in place.
- The place of each array is known.
"""

import gc
import json
import weakref
from collections.abc import Callable, Sequence
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Jaxpr, jaxpr_as_fun, take_current_trace
from jax.sharding import Sharding

from research.base import Tree
from research.hosts.group.processes import gather_from_processes, to_host
from research.parallel.jaxprs.tracing import make_jaxpr
from research.run_folder.creation.placement import Unstated, places_of_results
from research.run_folder.creation.undoing import Reach, Unknown

MAX_CONSTANT_BYTES = 2**24
"""Size of the arrays that a trace may hold. It stays in memory for the whole run."""

_TRACED = object()
"""Stands for a traced leaf, which must not outlive its trace."""


class TracedState:
    """A state with a `jax.ShapeDtypeStruct` for each array that its function would compute."""

    def __init__(self, create: Callable[[], Tree], reach: Reach):
        """Raises Unknown, or any error of a function that cannot be traced."""
        leaves: list[Tree] = []
        structures = []
        traces: list[weakref.ref[object]] = []

        def traced_leaves() -> list[jax.Array]:
            with take_current_trace() as trace:
                traces.append(weakref.ref(trace))
            state = create()
            flat, structure = jax.tree.flatten(state, is_leaf=lambda x: _refuse_older(x, reach))
            structures.append(structure)
            leaves.extend(_TRACED if isinstance(x, jax.core.Tracer) else x for x in flat)
            return [leaf for leaf in flat if isinstance(leaf, jax.core.Tracer)]

        with reach.protecting_arrays():
            self._program: Jaxpr = make_jaxpr(traced_leaves)()
        if _has_tracers(traces[0]):
            raise Unknown("a traced array outside of the leaves")
        if self._program.effects:
            raise Unknown("a callback")
        if sum(np.size(x) * x.dtype.itemsize for x in self._program.consts) > MAX_CONSTANT_BYTES:
            raise Unknown("large constants")
        self._positions = [number for number, leaf in enumerate(leaves) if leaf is _TRACED]
        existing = [value for value in reach.objects.values() if isinstance(value, jax.Array)]
        places = places_of_results(self._program, existing)
        for number, aval, place in zip(
            self._positions, self._program.out_avals, places, strict=True
        ):
            if place is Unstated.UNKNOWN:
                raise Unknown("a sharding")
            leaves[number] = _placeholder(aval, place if isinstance(place, Sharding) else None)
        self._state = [jax.tree.unflatten(structures[0], leaves)]
        leaves.clear()  # JAX may cache the function that refers to them

    def take(self) -> Tree:
        """Returns the state, once. It may have large NumPy arrays, which the caller frees."""
        return self._state.pop()

    def computed(
        self, positions: Sequence[int], summarize: Callable[[jax.Array], jax.Array]
    ) -> dict[int, np.ndarray]:
        """Computes a summary of each traced leaf among those at these `positions`.

        All processes call it. XLA computes only these leaves, and keeps none of them.
        """

        def summaries() -> dict[int, jax.Array]:
            leaves = dict(zip(self._positions, jaxpr_as_fun(self._program)(), strict=True))
            return {position: summarize(leaves[position]) for position in traced}

        traced = [position for position in positions if position in self._positions]
        return to_host(jax.jit(summaries)()) if traced else {}


def traced_state(create: Callable[[], Tree]) -> TracedState | None:
    """Returns what a trace of `create` shows, or None if it has to run. All processes call it."""
    try:
        reach = Reach(create)
    except Exception:  # Unknown, or an error of a user's object that refuses to be looked at
        reach = None
    if not _all_agree(reach is not None) or reach is None:
        return None
    try:
        traced = TracedState(create, reach)
    except Exception:  # of the user's code, which raises it again if the trace was not the cause
        traced = None
    if _all_agree(traced is not None):
        return traced
    reach.undo()
    return None


def _all_agree(is_true: bool) -> bool:
    """Returns whether it holds in all processes. `create` may have collectives."""
    return all(map(json.loads, gather_from_processes("traced state", json.dumps(is_true))))


def _has_tracers(reference: weakref.ref[object]) -> bool:
    """Returns whether any array of an ended trace is still in use.

    `jax.checking_leaks` would search all objects again for each array, to explain where it is.
    """
    gc.collect()
    if (trace := reference()) is None:
        return False
    return any(isinstance(holder, jax.core.Tracer) for holder in gc.get_referrers(trace))


def _refuse_older(node: Tree, reach: Reach) -> bool:
    """Raises Unknown for a node or a NumPy array that has existed before. It is an `is_leaf`."""
    is_older = id(node) in reach.objects and not isinstance(node, tuple)
    if is_older and (isinstance(node, np.ndarray) or not jax.tree_util.all_leaves([node])):
        raise Unknown("an older object")
    return False


def _placeholder(aval: Tree, sharding: Sharding | None) -> jax.ShapeDtypeStruct | jax.Array:
    """Returns the shape of an array. Keys and empty arrays, which cost nothing, are real."""
    if not aval.size or jax.dtypes.issubdtype(aval.dtype, jax.dtypes.prng_key):
        # `jnp.zeros` ignores the `device` of a key.
        return jax.jit(partial(jnp.zeros, aval.shape, aval.dtype), out_shardings=sharding)()
    return jax.ShapeDtypeStruct(aval.shape, aval.dtype, sharding=sharding, weak_type=aval.weak_type)
