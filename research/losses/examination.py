"""Finds out whether a user's loss function is a sum over examples, or compares them.

The function gets random outputs: for all examples together, and for each one. Many losses are
defined only for positive numbers or for probabilities, so the first kind of outputs for which it is
finite decides. A function without such a kind, or one that draws random numbers, counts as a sum.
`FunctionLoss(function, compares_examples=...)` states the answer instead.
"""

from dataclasses import replace
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from research.errors import UserError
from research.losses.function import FunctionLoss
from research.losses.loss import Batch

RELATIVE = 1e-3
"""Tolerance of the comparison with the sums of single examples, in float32."""
ROWS = 5
RANGES = ((-2.0, 2.0), (0.05, 0.95), (-3.0, -0.05), (1.05, 3.0))
"""Ranges of random floats: any number, probabilities, their logarithms, and numbers above 1."""


def examined(
    loss: FunctionLoss, outputs: Any, batch: Batch, parameters: Any, is_stated: bool
) -> FunctionLoss:
    """Returns `loss` with `compares_examples` set, unless it `is_stated`.

    The arguments are shapes, for `ROWS` examples. Raises UserError if the function fails.
    """
    batch = {name: leaf for name, leaf in batch.items() if name != "weights"}
    leaves, structure = jax.tree.flatten(outputs)
    shared = {number: leaves[number] for number in loss.shared_outputs}

    def totals(own: list[Any], batch: Batch) -> Any:
        constant = jax.tree.map(lambda leaf: jnp.full(leaf.shape, 0.1, leaf.dtype), parameters)

        def of_rows(own: list[Any], batch: Batch) -> Any:
            # Outputs of the whole batch are 0, so that only those of single examples decide.
            parts = iter(own)
            outputs = [
                jnp.zeros_like(shared[number]) if number in shared else next(parts)
                for number in range(len(leaves))
            ]
            given = loss.given(constant, jax.random.split(jax.random.key(0), ROWS))
            return given.totals(jax.tree.unflatten(structure, outputs), batch)

        if is_stated or loss.uses_key:
            return of_rows(own, batch), None
        singly = jax.tree.map(lambda leaf: leaf[:, None], (own, batch))
        return of_rows(own, batch), jax.tree.map(jnp.sum, jax.vmap(of_rows)(*singly))

    own = [leaf for number, leaf in enumerate(leaves) if number not in shared]
    compiled, random = jax.jit(totals), np.random.default_rng(0)
    for limits in RANGES:
        try:
            together, sums = compiled(*jax.tree.map(partial(_random, random, limits), (own, batch)))
        except UserError:
            raise
        except Exception as error:
            shapes = jax.tree.map(lambda leaf: leaf.shape, (outputs, batch.get("targets")))
            reason = str(error).strip().split("\n")[0]
            raise UserError(
                f"the loss {loss.name} fails for outputs {shapes[0]} and targets {shapes[1]}: "
                f"{type(error).__name__}: {reason}"
            ) from error
        if sums is None:
            break
        if np.isfinite(together.loss):
            pairs = zip(jax.tree.leaves(together), jax.tree.leaves(sums), strict=True)
            is_sum = all(np.allclose(a, b, RELATIVE, RELATIVE, equal_nan=True) for a, b in pairs)
            return replace(loss, compares_examples=not is_sum)
    return loss


def _random(random: np.random.Generator, limits: tuple[float, float], leaf: Any) -> np.ndarray:
    """Returns random numbers with the shape and type of `leaf`. Whole numbers are 0 or 1."""
    if np.issubdtype(leaf.dtype, np.integer) or leaf.dtype == bool:
        return random.integers(0, 2, leaf.shape).astype(leaf.dtype)
    return random.uniform(*limits, leaf.shape).astype(leaf.dtype)
