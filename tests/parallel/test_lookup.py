"""Lookup in a split table: same results as in a whole one, and the communication of Megatron-LM."""

import re
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import PartitionSpec as P

from research.parallel.kernels.embedding_lookup import take_rows
from research.parallel.spmd.layout import constrain
from research.parallel.spmd.mesh import MeshConfig
from tests.parallel.with_passes import with_guards

MESHES = [
    MeshConfig(data=8),
    MeshConfig(data=2, tensor=4),
    MeshConfig(data=1, fsdp=4, tensor=2),
    MeshConfig(data=2, context=2, tensor=2),
]
WEIGHTS = np.random.default_rng(1).normal(size=(8, 12, 16)).astype(np.float32)


def gradient(manual: frozenset[str]) -> Any:
    """Returns a function that computes the rows of a table and the table's gradient."""

    def lookup(table: jax.Array, indexes: jax.Array, weights: jax.Array) -> tuple[Any, Any]:
        def loss(table: jax.Array) -> tuple[jax.Array, jax.Array]:
            rows = constrain(take_rows(table, indexes), "batch", "sequence", None)
            return jnp.sum(rows * weights), rows

        table_gradient, rows = jax.grad(loss, has_aux=True)(constrain(table, "vocab", None))
        for axis in manual:
            table_gradient = jax.lax.psum(table_gradient, axis)
        return rows, table_gradient

    if not manual:
        return lookup
    split = P(*manual)
    return jax.shard_map(
        lookup,
        in_specs=(P(), split, split),
        out_specs=(split, P()),
        axis_names=manual,
        check_vma=False,
    )


@pytest.mark.parametrize("vocabulary", [40, 37], ids=["divides", "does-not"])
@pytest.mark.parametrize(
    ("mesh_config", "manual"),
    [(mesh, frozenset()) for mesh in MESHES]
    + [(mesh, frozenset({"data"})) for mesh in MESHES if mesh.data > 1],
)
def test_rows_and_gradients_equal_those_of_a_whole_table(mesh_config, vocabulary, manual):
    generator = np.random.default_rng(0)
    table = generator.normal(size=(vocabulary, 16)).astype(np.float32)
    indexes = generator.integers(vocabulary, size=(8, 12), dtype=np.int32)
    expected = np.zeros_like(table)
    np.add.at(expected, indexes, WEIGHTS)
    mesh = mesh_config.build(jax.devices("cpu"))
    with jax.set_mesh(mesh):
        step = jax.jit(gradient(manual))
        rows, table_gradient = step(table, indexes, WEIGHTS)
        text = step.lower(table, indexes, WEIGHTS).compile().as_text()
    np.testing.assert_array_equal(rows, table[indexes])
    np.testing.assert_allclose(table_gradient, expected, rtol=1e-5, atol=1e-5)
    assert not re.findall(r"f32\S* all-gather\(", text)  # no device gets the activations of another


def test_without_a_mesh_the_lookup_is_take():
    table = np.arange(12.0).reshape(4, 3)
    np.testing.assert_array_equal(take_rows(table, np.array([[1, 3]])), table[[[1, 3]]])


def test_a_loss_of_single_examples_takes_its_targets_from_split_logits():
    """An evaluation maps a user's loss over its examples. XLA would end the process."""
    logits, targets = WEIGHTS[:2], np.arange(24).reshape(2, 12, 1) % 16

    def on_stage(logits: jax.Array, targets: jax.Array) -> jax.Array:
        logits, targets = constrain(logits, "batch", None, "vocab"), targets[:, None]
        return jax.vmap(lambda x, y: jnp.take_along_axis(x, y, -1))(logits[:, None], targets)[:, 0]

    mapped = jax.shard_map(
        on_stage, in_specs=P(), out_specs=P(), axis_names={"stage", "data"}, check_vma=False
    )
    with jax.set_mesh(MeshConfig(stage=2, data=1, fsdp=2, tensor=2).build(jax.devices("cpu"))):
        found = jax.jit(with_guards(mapped))(logits, targets)
    np.testing.assert_array_equal(found, np.take_along_axis(logits, targets, -1))
