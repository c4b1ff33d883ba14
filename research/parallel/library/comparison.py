"""Compares the results of a sharded loss with those of plain JAX on one device."""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from research.base import Tree
from research.hosts.group.processes import to_host
from research.parallel.comparison import first_differing_array
from research.parallel.layout import path_text
from research.parallel.library.user_loss import Arguments, UserLoss

Gradients = dict[str, np.ndarray]


class Tolerance(NamedTuple):
    """The differences that rounding explains."""

    share: float
    """Share of its norm by which an array may differ."""
    rounding: float
    """Relative noise of the weights. Its effect shows how sensitive each result is."""


IN_FLOAT32 = Tolerance(share=1e-4, rounding=2**-22)
IN_16_BITS = Tolerance(share=5e-2, rounding=2**-8)
"""Also for accelerators, whose matmuls round float32 by default."""


def difference_from_one_device(
    loss: UserLoss,
    arguments: Arguments,
    result: tuple[jax.Array, Tree],
    gradients: list[jax.Array],
    tolerance: Tolerance,
) -> str | None:
    """Returns which array of a `result` or of its `gradients` differs first, and by how much."""
    random = np.random.default_rng(0)
    plain = jax.jit(jax.value_and_grad(loss, has_aux=True))

    def by_name(result: tuple[jax.Array, Tree], gradients: list[jax.Array]) -> Tree:
        value, aux = result
        named = dict(zip(map(path_text, loss.weight_paths), gradients, strict=True))
        return to_host({"a loss": value, "aux": aux, "gradient": named})  # the loss sorts first

    def with_noise(noise: float) -> Tree:
        noisy = [w * random.normal(1, noise, w.shape).astype(w.dtype) for w in weights]
        return by_name(*plain(noisy, batch, others))

    with jax.set_mesh(None):
        weights, batch, others = to_host(arguments)
        expected = with_noise(0)
        disturbed = with_noise(tolerance.rounding)
        zeros = jax.tree.map(jnp.zeros_like, expected)
        found = by_name(result, gradients)
        for name in _only_rounding(
            found["gradient"], expected["gradient"], disturbed["gradient"], tolerance.share
        ):
            found["gradient"][name] = expected["gradient"][name]
        problem = first_differing_array(found, expected, zeros, tolerance.share, [disturbed])
    if not problem:
        return None
    return problem.removeprefix("a ").replace("right change", "right norm")


def _only_rounding(
    found: Gradients, expected: Gradients, disturbed: Gradients, share: float
) -> list[str]:
    """Returns the gradients whose terms cancel, such as that of a key's bias, and whose errors
    vanish beside the largest gradient.

    Noise in the last bits of the weights changes them by more than a `share`. For a single number,
    one such trial is no reliable bound of its rounding.
    """

    def norm(array: np.ndarray) -> float:
        return float(np.linalg.norm(np.ravel(array).astype(complex)))

    last_bits = 2**-22 * max(map(norm, expected.values()), default=0)
    return [
        name
        for name, right in expected.items()
        if norm(disturbed[name] - right) > share * norm(right)
        and norm(found[name] - right) <= last_bits
    ]
