"""Turns a whole step into the function that JAX traces. Runs and a user's steps both come here."""

from collections.abc import Callable, Sequence
from functools import wraps

import jax
from jax.extend.core import Jaxpr
from jax.sharding import NamedSharding

from research.base import Tree
from research.hosts.system.device_memory import PINNED_HOST, is_on_host
from research.parallel.jaxprs.surroundings import OUTERMOST
from research.parallel.library.checking.comparison import Call, Function
from research.parallel.rewrites.offload import stored_on_host
from research.parallel.rewrites.order import RewriteSettings, call_with_passes

Targets = Callable[[Tree], Sequence[NamedSharding | None]]
"""Returns the sharding of each leaf of a result, or None to leave it to XLA."""


def with_passes(
    step: Function,
    facts: RewriteSettings,
    targets: Targets,
    after_guards: Callable[[Jaxpr], Jaxpr] = lambda program: program,
) -> Function:
    """Returns `step` with all passes that follow its derivative, and with its results in place."""

    def with_placed_results(call: Call) -> Tree:
        arguments, named = call
        result = step(*arguments, **named)
        leaves, structure = jax.tree.flatten(result)
        return jax.tree.unflatten(structure, map(_placed, leaves, targets(result)))

    @wraps(step)
    def traced(*arguments: Tree, **named: Tree) -> Tree:
        settings = facts._replace(is_finished=facts.is_finished or OUTERMOST.value.is_guarded)
        call = arguments, named
        return call_with_passes(settings, with_placed_results, call, after_guards=after_guards)

    return traced


def _placed(array: jax.Array, sharding: NamedSharding | None) -> jax.Array:
    if sharding is None:  # as for per-example outputs
        return array
    if sharding.memory_kind == PINNED_HOST or is_on_host(array):
        return stored_on_host(array, sharding)
    return jax.lax.with_sharding_constraint(array, sharding)
