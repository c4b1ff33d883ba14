"""Gives a user's large embedding the lookup of our own models, on `fsdp` × `tensor`.

    x = table[tokens]        ->      x = take_rows(table, tokens)

If both axes split the table, XLA gathers the whole batch for its gradient. Beside a manual axis it
fails, so `whole_tables` would have to gather the whole vocabulary. See `embedding_lookup.py`.
"""

import math

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from research.hosts.system import jax_internals
from research.parallel.dimensions.rules import shape
from research.parallel.jaxprs.rewriting import Nesting, inlined, is_float
from research.parallel.kernels.embedding_lookup import is_in_own_module, take_rows
from research.parallel.kernels.sharded_head import as_gathered, nearest_indices
from research.parallel.spmd.layout import num_parts

LARGE_TABLE = 2**22
"""Number of values from which gathering a table costs more than an all-reduce of its rows."""
ROWS_OF_TOKENS = jax.lax.GatherDimensionNumbers((2,), (0,), (0,))
"""The gather of [batch, sequence, width] from [vocabulary, width]."""


def sharded_embeddings(equation: JaxprEqn, nesting: Nesting) -> list[JaxprEqn] | None:
    """Returns the lookup of tokens in a large table by `take_rows`."""
    if not (_is_embedding(equation) and is_in_own_module(nesting)):
        return None
    mesh = jax.sharding.get_abstract_mesh()
    if jax_internals.mesh_of(equation) != mesh:
        return None  # the user's explicit axes or `shard_map` decide
    vocabulary, width = shape(equation.invars[0])
    local_rows, remainder = divmod(vocabulary, num_parts("vocab"))
    # For a few tokens in a huge table, XLA rightly sends the tokens, wherever it can partition.
    has_few_tokens = math.prod(shape(equation.invars[1])) < local_rows and not mesh.manual_axes
    if remainder or has_few_tokens or vocabulary * width < LARGE_TABLE:
        return None

    def look_up(table: jax.Array, tokens: jax.Array) -> jax.Array:
        nearest, is_in_range = nearest_indices(equation, tokens, vocabulary)
        return as_gathered(equation, take_rows(table, jnp.squeeze(nearest, -1)), is_in_range)

    return inlined(equation, look_up, equation.invars, equation.outvars)


def _is_embedding(equation: JaxprEqn) -> bool:
    if equation.primitive.name != "gather" or not is_float(equation.invars[0]):
        return False
    table, tokens = map(shape, equation.invars)
    has_whole_rows = equation.params["slice_sizes"] == (1, *table[1:]) and len(tokens) == 3
    return has_whole_rows and equation.params["dimension_numbers"] == ROWS_OF_TOKENS
