"""Compares the results of a sharded loss with those of plain JAX on one device."""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from research.base import Tree
from research.hosts.group.processes import to_host
from research.parallel.library.differences import first_differing_array
from research.parallel.library.user_loss import Arguments, UserLoss
from research.parallel.spmd.layout import path_text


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
        return to_host({"loss": value, "aux": aux, "gradient": named})

    def with_noise(noise: float) -> Tree:
        noisy = [w * random.normal(1, noise, w.shape).astype(w.dtype) for w in weights]
        return by_name(*plain(noisy, batch, others))

    with jax.set_mesh(None):
        weights, batch, others = to_host(arguments)
        expected = with_noise(0)
        disturbed = with_noise(tolerance.rounding)
        found = by_name(result, gradients)
        for name in "loss", "aux", "gradient":
            problem = first_differing_array(
                found={name: found[name]},
                expected={name: expected[name]},
                initial={name: jax.tree.map(jnp.zeros_like, expected[name])},
                share=tolerance.share,
                disturbed=[{name: disturbed[name]}],
                are_gradients=name == "gradient",
            )
            if problem:
                return problem.replace("right change", "right norm")
    return None
