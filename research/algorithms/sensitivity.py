"""Tests on numbers that one example changes the clipped sum by no more than the clipping norm.

With S(B) the clipped sum of a microbatch B, each of a few examples i must satisfy:

    ‖S(B) - S(B with weight 0 for i)‖ <= C
    S(B with weight 0 for i) does not depend on the content of i

The test can find a fault, but proves nothing. It covers what clipping takes on trust from a user's
code, such as a `custom_vmap` or a callback that sees all examples of a `vmap` at once.
"""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from research.algorithms.programs import INIT
from research.algorithms.training import Training
from research.base import Tree
from research.losses.function import random_like
from research.methods.engine import Clipping, State
from research.methods.state import Batch
from research.models.specification import Specification
from research.parallel.spmd.compilation import compile_on_all_processes
from research.parallel.spmd.layout import constrain

EXAMPLES = 3
"""Number of examples that are left out, one at a time."""
CLIP_NORMS = (1e-3, 1e3)
"""Values of C. The first clips nearly every gradient, and so tests the bound. The second clips
nearly none, and so shows an example that changes only the lengths of other gradients."""
TOLERANCE = 1e-2
"""Accepted relative error. With bfloat16, a norm and a sum may round differently, by 2^-8."""


class Changes(NamedTuple):
    """Distances between clipped sums, in units of the largest one that the algorithm allows."""

    repeated: jax.Array  # [] after the same microbatch again
    left_out: jax.Array  # [examples] after giving an example the weight 0
    replaced: jax.Array  # [examples] after then changing its content


def excess_influence(
    training: Training, read: Callable[[np.ndarray], Batch] | None = None, state: State = None
) -> str | None:
    """Describes how one example changes the clipped sum by too much. Returns None if none does, or
    if the algorithm clips no examples. All processes must call this.

    `read(indexes)` returns examples (None: synthetic ones, which reveal no record). `state` has the
    model (None: the initial one).
    """
    engine = training.engine
    if not hasattr(engine, "clipping"):
        return None
    clipping: Clipping = engine.clipping(training.rows_at_once)
    read = read or partial(_synthetic_examples, engine.single.built.specification)
    rows = read(clipping.layout.local_rows)
    shape = np.shape(rows.get("weights", clipping.layout.local_rows))
    with jax.set_mesh(engine.mesh):
        batch = clipping.layout.place(rows | {"weights": np.ones(shape, np.float32)})
        if state is None:
            state = compile_on_all_processes(training.programs.shared(INIT, None))(None)
        program = engine.single.jit(partial(_changes, clipping), out_shardings=engine.replicated)
        lowered = program.lower(state, batch, np.float32(CLIP_NORMS[0]))
        compiled = compile_on_all_processes(lowered, training.deterministic)
        for clip_norm in CLIP_NORMS:
            changes = jax.device_get(compiled(state, batch, np.float32(clip_norm)))
            if problem := _problem(changes):
                return problem
    return None


def _problem(changes: Changes) -> str | None:
    influence = changes.left_out.max()
    if changes.repeated > TOLERANCE * influence:  # as with a callback that draws on the host
        return "the model draws random numbers outside of JAX, which hide an example's influence"
    if influence > 1 + TOLERANCE:
        return f"one example changes the clipped sum by {influence:.3g} clipping norms instead of 1"
    if changes.replaced.max() > TOLERANCE * influence:
        return "one example changes the gradients of the others"
    return None


def _synthetic_examples(specification: Specification, indexes: np.ndarray) -> Batch:
    """Returns random examples. Each depends only on its index, so that all processes agree."""

    def example(index: int) -> Batch:
        draw = partial(random_like, np.random.default_rng(index), (0.05, 0.95))
        return jax.tree.map(draw, specification.batch(1))

    return jax.tree.map(lambda *leaves: np.concatenate(leaves), *map(example, indexes))


def _changes(clipping: Clipping, state: State, rows: Batch, clip_norm: jax.Array) -> Changes:
    count = clipping.layout.count
    model = jax.tree.map(_disturbed, state.parameters), state.buffers
    bounds = jnp.full((clipping.groups,), clip_norm / clipping.groups**0.5)
    keys = constrain(jax.random.split(jax.random.key(0), count), "batch")
    allowed = clip_norm if clipping.grid is None else clipping.grid.sensitivity
    dtype = jnp.float32 if clipping.grid is None else jnp.int32

    def with_row(row: jax.Array, new: jax.Array, old: jax.Array) -> jax.Array:
        is_row = (jnp.arange(count) == row).reshape(-1, *[1] * (old.ndim - 1))
        return jnp.where(is_row, new, old)

    def clipped_sum(left_out: jax.Array, replaced: jax.Array) -> Tree:
        batch = jax.tree.map(lambda x: with_row(replaced, jnp.roll(x, 1, axis=0), x), rows)
        batch["weights"] = with_row(left_out, jnp.float32(0), rows["weights"])
        return clipping.summed(model, batch | {"keys": keys}, bounds)

    def next_sum(previous: Tree, trial: jax.Array) -> tuple[Tree, jax.Array]:
        summed = optax.tree.cast(clipped_sum(trial[0], trial[1]), dtype)
        difference = jax.tree.map(lambda a, b: (a - b).astype(jnp.float32), summed, previous)
        return summed, optax.tree.norm(difference) / allowed

    # A loop compiles the model once, and compares each sum with the one before it. No row is -1.
    chosen = np.unique(np.linspace(0, count - 1, EXAMPLES).astype(np.int32))
    trials = [(-1, -1)]
    for row in map(int, chosen):
        trials += [(-1, -1), (row, -1), (row, row)]
    zeros = optax.tree.zeros_like(state.parameters, dtype)
    _, distances = jax.lax.scan(next_sum, zeros, jnp.array(trials))
    return Changes(repeated=distances[1], left_out=distances[2::3], replaced=distances[3::3])


def _disturbed(parameter: jax.Array) -> jax.Array:
    """Returns a parameter without zeros, which could hide a part of the model. A wave compiles
    faster than random numbers."""
    phase = 1 + sum(jnp.indices(parameter.shape, sparse=True))
    return parameter + 0.01 * jnp.sin(phase).astype(parameter.dtype)
