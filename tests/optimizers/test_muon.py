"""Muon is that of optax, which lets no layout decide where matrices are computed."""

from functools import partial

import jax
import numpy as np
import optax
import pytest

from research.optimizers import Muon, matrix_dimensions

SHAPES = {
    "blocks": {
        "attention": {"query": {"kernel": (2, 16, 2, 4)}, "output": {"kernel": (2, 2, 4, 16)}},
        "mlp": {"up": (2, 16, 40), "bias": (2, 40)},
    },
    "embedding": (30, 16),
    "hidden": {"kernel": (3, 3, 4, 8)},  # a convolution
    "layer": {"recurrent": (12, 4, 12)},  # an LSTM
}


def test_updates_are_those_of_optax() -> None:
    def random(seed: int) -> dict[str, np.ndarray]:
        normal = partial(np.random.default_rng(seed).standard_normal, dtype="float32")
        return jax.tree.map(normal, SHAPES, is_leaf=lambda node: isinstance(node, tuple))

    parameters = random(0)
    ours = Muon(learning_rate=0.1, schedule="constant", weight_decay=0.2, clip=None).build(10)
    theirs = optax.contrib.muon(
        0.1,
        weight_decay=0.2,
        muon_weight_dimension_numbers=matrix_dimensions,
        consistent_rms=0.2,
    )
    state, expected_state = jax.jit(ours.init)(parameters), jax.jit(theirs.init)(parameters)
    our_update, their_update = jax.jit(ours.update), jax.jit(theirs.update)
    for seed in range(1, 4):
        updates, state = our_update(random(seed), state, parameters)
        expected, expected_state = their_update(random(seed), expected_state, parameters)
        for found, leaf in zip(jax.tree.leaves(updates), jax.tree.leaves(expected), strict=True):
            # Five Newton-Schulz steps enlarge the rounding of small singular values 500 times.
            assert np.asarray(found) == pytest.approx(np.asarray(leaf), abs=1e-4)
