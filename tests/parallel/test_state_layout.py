"""Every array of an optimizer's state is split like the parameter to which it belongs."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax
import pytest
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from research.parallel.weight_rules.optimizer_sharding import state_shardings

BIAS = P("tensor")
MATRIX = P("fsdp", "tensor")
WEIGHTS = {"layer": {"kernel": True, "bias": False}, "bias": False}


def muon() -> optax.GradientTransformation:
    return optax.contrib.muon(0.1)


def frozen_biases() -> optax.GradientTransformation:
    return optax.masked(optax.adam(0.1), WEIGHTS)


def adafactor() -> optax.GradientTransformation:
    return optax.adafactor(0.1)


def low_rank() -> optax.GradientTransformation:
    return optax.contrib.galore(0.1)


@pytest.mark.parametrize(
    ("optimizer", "expected"),
    [
        # Muon trains biases by Adam: a moment for each matrix, and two for each bias.
        (muon, {(256, 512): MATRIX, (512,): BIAS, (300,): P(), (): P(), (3,): P()}),
        (frozen_biases, {(256, 512): MATRIX, (): P()}),
        # Means over rows and over columns, and moments of biases.
        (adafactor, {(256,): P("fsdp"), (512,): BIAS, (1,): P(), (): P()}),
        # Moments in another basis than the parameter's are whole.
        (low_rank, {(256, 128): P(), (512, 128): P(), (512,): BIAS}),
    ],
)
def test_the_state_is_split_like_the_parameters(
    optimizer: Callable[[], Any], expected: dict[tuple[int, ...], P]
) -> None:
    mesh = jax.make_mesh((2, 2), ("fsdp", "tensor"), devices=jax.devices("cpu")[:4])

    def parameter(shape: tuple[int, ...], spec: P) -> jax.ShapeDtypeStruct:
        return jax.ShapeDtypeStruct(shape, jnp.float32, sharding=NamedSharding(mesh, spec))

    parameters = {
        "layer": {"kernel": parameter((256, 512), MATRIX), "bias": parameter((512,), BIAS)},
        "bias": parameter((300,), P()),
    }
    state = jax.eval_shape(optimizer().init, parameters)
    shardings = state_shardings(state, parameters, NamedSharding(mesh, P()))
    found = {
        leaf.shape: sharding.spec
        for leaf, sharding in zip(jax.tree.leaves(state), jax.tree.leaves(shardings), strict=True)
    }
    assert {shape: found[shape] for shape in expected} == expected
