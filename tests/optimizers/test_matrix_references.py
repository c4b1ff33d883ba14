"""Compares Shampoo with its rule in SciPy, and Muon with PyTorch, on gradients with zeros."""

import jax
import numpy as np
import pytest
from scipy.linalg import fractional_matrix_power

from research.optimizers import Muon, Shampoo
from research.optimizers.shampoo import scale_by_shampoo
from research.optimizers.soap import scale_by_soap
from research.parallel.jaxprs.rewriting import equations_of
from tests.optimizers.test_references import DENSE, PLAIN, RATE, ROUNDING, START, trained

GRADIENTS = DENSE * [0, 0.3, 1, 1, 1, 3] * (np.arange(12) % 5 > 0)[:, None, None]


def test_shampoo_takes_the_direction_of_its_paper_with_the_length_of_adam():
    w, m, v, sides = START, 0, 0, [0, 0]
    for t, g in enumerate(GRADIENTS, 1):
        m, v = 0.9 * m + 0.1 * g, 0.99 * v + 0.01 * g**2
        sides = [0.99 * sides[0] + 0.01 * g @ g.T, 0.99 * sides[1] + 0.01 * g.T @ g]
        step = m / (1 - 0.9**t) / (np.sqrt(v / (1 - 0.99**t)) + 1e-8)
        if t % 4 == 0:
            shifted = [side / (1 - 0.99**t) + 1e-3 * np.eye(6) for side in sides]
            left, right = (fractional_matrix_power(side, -0.25) for side in shifted)
        if t >= 4:
            step = np.linalg.norm(step) * left @ m @ right / np.linalg.norm(left @ m @ right)
        w = w - RATE * step
    found = trained(Shampoo(**PLAIN, period=4, epsilon=1e-3), GRADIENTS)
    np.testing.assert_allclose(found, w, atol=ROUNDING)


@pytest.mark.parametrize("scale_by", [scale_by_shampoo, scale_by_soap])
def test_a_preconditioner_has_full_precision_on_every_device(scale_by):
    scale, gradient = scale_by(0.9, 0.99, 1e-8, 2), np.ones((4, 6), np.float32)
    program = jax.make_jaxpr(lambda g: scale.update(g, scale.init(g), g))(gradient)
    matmuls = [each for each in equations_of(program.jaxpr) if each.primitive.name == "dot_general"]
    # The first two only give the shapes of the state.
    assert {each.params["precision"] for each in matmuls[2:]} == {(jax.lax.Precision.HIGHEST,) * 2}


@pytest.mark.exhaustive
def test_muon_is_that_of_pytorch_once_the_correction_of_its_bias_has_decayed():
    torch = pytest.importorskip("torch")
    gradients, w = [*np.zeros((30, 6, 6)), *GRADIENTS], torch.tensor(START)
    settings = {"momentum": 0.8, "weight_decay": 0.01}
    optimizer = torch.optim.Muon([w], RATE, adjust_lr_fn="match_rms_adamw", **settings)
    for g in gradients:
        w.grad = torch.tensor(g)
        optimizer.step()
    found, expected = trained(Muon(**PLAIN, **settings), gradients), w.numpy()
    # PyTorch orthogonalizes in bfloat16.
    assert np.linalg.norm(found - expected) < 0.03 * np.linalg.norm(expected - 0.999**42 * START)
