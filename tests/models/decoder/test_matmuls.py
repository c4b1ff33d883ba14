"""Matmuls with factors of bfloat16: their values, what XLA compiles, and when they are chosen."""

import platform

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from research.experiment import MeshConfig
from research.models.decoder import matmuls
from research.parallel.compiling.hlo import parse
from tests.laws.models import SMALL
from tests.laws.run import Run

SHAPES = (12, 64, 128), (128, 4, 32), (12, 64, 4, 32)


@jax.jit
def matmul_and_gradients(x, weights, gradient):
    numbers = ((2,), (0,)), ((), ())
    y, backward = jax.vjp(lambda *two: matmuls.bfloat16_dot_general(*two, numbers), x, weights)
    return y, *backward(gradient)


def test_factors_are_rounded_and_sums_are_not():
    random = np.random.default_rng(0)
    arrays = [random.standard_normal(shape, np.float32) for shape in SHAPES]
    x, weights, gradient = (array.astype(jnp.bfloat16).astype(np.float64) for array in arrays)
    expected = (
        np.einsum("bsi,ihd->bshd", x, weights),
        np.einsum("bshd,ihd->bsi", gradient, weights),
        np.einsum("bsi,bshd->ihd", x, gradient),
    )
    for result, exact in zip(matmul_and_gradients(*arrays), expected, strict=True):
        # Float32 sums of up to 768 terms. Another rounding of any factor would give 0.1.
        np.testing.assert_allclose(result, exact, atol=1e-3)


@pytest.mark.skipif(platform.machine() != "x86_64", reason="XLA has other kernels elsewhere")
def test_xla_keeps_bfloat16_in_all_three_matmuls(optimized):
    compiled = matmul_and_gradients.lower(*map(jnp.ones, SHAPES)).compile()
    factors = [
        array.dtype
        for visit in parse(compiled.as_text()).visits()
        if visit.instruction.opcode == "dot"
        for array in visit.computation.operands(visit.instruction)
    ]
    assert factors == ["bf16"] * 6


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("flags", "devices", "chosen"),
    [
        ("avx2 avx512_bf16", 1, "bfloat16"),
        ("amx_bf16", 1, "bfloat16"),
        ("avx2 avx512f", 1, "float32"),
        ("amx_bf16", 2, "float32"),
    ],
)
def test_a_run_records_what_auto_has_chosen(flags, devices, chosen, monkeypatch):
    monkeypatch.setattr(matmuls, "processor", lambda: f"flags\t: fpu {flags}")
    run = Run(SMALL["text"].with_model(products="auto"), MeshConfig(data=devices))
    assert run.setup.experiment.model.products == chosen
    with jax.set_mesh(run.mesh):
        assert ("bf16" in run.training.lower().as_text()) == (chosen == "bfloat16")
