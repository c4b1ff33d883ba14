"""Compares BatchEnsemble with the equations of the paper in NumPy."""

from typing import Any

import jax
import numpy as np
import pytest
from flax import nnx

from research.algorithms import BatchEnsemble, Setup
from research.algorithms.ensembles.batch_ensemble import merge_parameters, split_parameters
from research.data import shapes_only
from research.errors import UserError
from research.models import CNNConfig, LinearConfig, Specification, TransformerConfig
from research.optimizers import SGD
from research.parallel.spmd.mesh import MeshConfig
from tests.engines import programs_of

TABLE = Specification(shape=(6,), outputs=3)
M, BATCH, STEPS = 3, 8, 6
CLOSE: dict[str, float] = {"rtol": 2e-5, "atol": 2e-6}
PARTS = ("shared", "rows", "columns", "member_vectors")


def setup(model: Any) -> Setup:
    optimizer = SGD(learning_rate=0.3, schedule="constant", clip=None)
    mesh = MeshConfig(data=1).build(jax.devices()[:1])
    return Setup(model, shapes_only(TABLE, "examples", 100), optimizer, mesh, STEPS, BATCH)


def softmax(logits: np.ndarray) -> np.ndarray:
    p = np.exp(logits - logits.max(-1, keepdims=True))
    return p / p.sum(-1, keepdims=True)


def test_members_train_by_the_equations_of_the_paper() -> None:
    """The forward pass is ((x ∘ r) W) ∘ s + b, and the optimizer is SGD."""
    engine: Any = BatchEnsemble(members=M).build(setup(LinearConfig())).engine
    generator = np.random.default_rng(0)
    batches = [
        {
            "inputs": generator.normal(size=(M, BATCH, 6)).astype(np.float32),
            "targets": generator.integers(3, size=(M, BATCH), dtype=np.int32),
        }
        for _ in range(STEPS)
    ]
    with jax.set_mesh(engine.mesh):
        state = programs_of(engine).init()
        first = jax.device_get(state.parameters)
        for batch in batches:
            state, metrics = programs_of(engine).step(state, batch)
        after = jax.device_get(state.parameters)
    (weight,), (r,), (s,), (b,) = (
        [np.asarray(leaf, np.float64) for leaf in jax.tree.leaves(first[part])] for part in PARTS
    )
    assert set(np.unique(r)) == set(np.unique(s)) == {-1.0, 1.0}
    assert (r.shape, s.shape, b.shape) == ((M, 6), (M, 3), (M, 3))
    assert (r[0] != r[1]).any() and (r[1] != r[2]).any()
    for batch in batches:
        x, labels = batch["inputs"].astype(np.float64), batch["targets"]
        inner = (x * r[:, None]) @ weight  # [members, batch, classes]
        p = softmax(inner * s[:, None] + b[:, None])
        loss = -np.log(np.take_along_axis(p, labels[..., None], -1)).mean()
        logit_gradient = (p - np.eye(3)[labels]) / (M * BATCH)
        inner_gradient = logit_gradient * s[:, None]
        gradients = (
            np.einsum("mbi,mbo->io", x * r[:, None], inner_gradient),
            np.einsum("mbi,mbo,io->mi", x, inner_gradient, weight),
            np.einsum("mbo,mbo->mo", logit_gradient, inner),
            logit_gradient.sum(1),
        )
        weight, r, s, b = (
            old - 0.3 * gradient for old, gradient in zip((weight, r, s, b), gradients, strict=True)
        )
    assert float(metrics["loss"]) == pytest.approx(loss, rel=1e-5)
    for part, expected in zip(PARTS, (weight, r, s, b), strict=True):
        (leaf,) = jax.tree.leaves(after[part])
        np.testing.assert_allclose(leaf, expected, **CLOSE)


@pytest.mark.exhaustive
def test_factors_of_a_convolution_apply_to_its_channels() -> None:
    model = CNNConfig(kind="lenet").build(Specification((8, 8, 1), 10), nnx.Rngs(0))
    parameters = nnx.to_pure_dict(nnx.state(model, nnx.Param))
    parts = split_parameters(parameters, jax.random.key(1))
    merged = merge_parameters(parts)
    assert jax.tree.structure(merged) == jax.tree.structure(parameters)
    kernel, row = parameters["second"]["kernel"], parts["rows"]["second/kernel"]["scale"]
    column = parts["columns"]["second/kernel"]["scale"]
    assert row.shape == (kernel.shape[2],) and column.shape == (kernel.shape[3],)
    expected = np.einsum("hwio,i,o->hwio", kernel, row, column)
    np.testing.assert_allclose(merged["second"]["kernel"], expected, rtol=1e-6)
    of_a_member = jax.tree.leaves([parts[part] for part in PARTS[1:]])
    whole = sum(leaf.size for leaf in jax.tree.leaves(parameters))
    assert sum(leaf.size for leaf in of_a_member) < 0.05 * whole


def test_models_with_other_parameters_are_refused() -> None:
    with pytest.raises(UserError, match="a TransformerConfig has other parameters"):
        BatchEnsemble(members=2).build(setup(TransformerConfig()))
