"""The programs of an engine that a test has without its training."""

from functools import lru_cache

import jax

from research.algorithms.programs import Programs
from research.methods.stack import replica_at

programs_of = lru_cache(maxsize=16)(Programs)


def with_parameters(engine, parameters):
    """Returns the initial state with other `parameters`, which are in the layout of the state.
    Optimizers and rules start from those of the first model."""
    if engine.copies is None:
        return programs_of(engine).init(parameters)
    state = programs_of(engine).init(replica_at(parameters, 0))
    pairs = zip(jax.tree.leaves(state.parameters), jax.tree.leaves(parameters), strict=True)
    given = {id(old): new for old, new in pairs}
    return jax.tree.map(lambda leaf: given.get(id(leaf), leaf), state)
