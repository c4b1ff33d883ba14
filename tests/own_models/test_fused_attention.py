"""A user's call of cuDNN's attention is split by examples and heads inside of a pipeline."""

import jax
import numpy as np
import pytest

from research import MeshConfig
from research.parallel.rewrites.attention.user_cudnn import on_each_device
from research.runs.planning.inspect import inspect_experiment
from tests.runs.test_plan_by_compiling import BASE, Config, needs_compiler


@pytest.mark.exhaustive
@needs_compiler
def test_a_pipeline_with_cudnn_compiles():
    settings = {"compute": {"dtype": "bfloat16"}, "stage": 2, "fsdp": 2, "microbatches": 2}
    experiment = BASE.replace(model=Config(2, kernel="cudnn"), **settings)
    assert inspect_experiment(experiment, "h100:4").attention == "cudnn"


@pytest.mark.parametrize("bias", [(1, 4), (4, 1)])
def test_the_parts_have_the_gradients_of_the_whole(bias):
    kernel = jax.grad(lambda *x: (jax.nn.dot_product_attention(*x) ** 2).sum(), (0, 1, 2, 3))
    shapes = (4, 6, 4, 8), (4, 6, 2, 8), (4, 6, 2, 8), (*bias, 6, 6)
    operands = [*map(np.random.default_rng(0).standard_normal, shapes)]
    with jax.set_mesh(MeshConfig(data=2, fsdp=2, tensor=2).build()):
        found = jax.jit(lambda *x: on_each_device(kernel, 2, *x))(*operands)
    for part, whole in zip(found, jax.jit(kernel)(*operands), strict=True):
        np.testing.assert_allclose(part, whole, atol=1e-4)  # sums of float32 in another order
