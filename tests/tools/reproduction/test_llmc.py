"""The real GPT-2 124M has the first losses that llm.c publishes in `test_gpt2.cu`."""

import os
from pathlib import Path

import numpy as np
import pytest

from research import Stepper
from research.base.user_code.modules import load_file

FILE = Path(__file__).resolve().parents[3] / "experiments/llmc_2024/experiment.py"
PUBLISHED = 5.270009, 4.060681, 3.320085
TOLERANCE = 1e-4  # that of paper.json; the third loss of `test_gpt2.c` is 0.055 away

pytestmark = [
    pytest.mark.downloads,
    pytest.mark.skipif("RESEARCH_DATA" not in os.environ, reason="needs RESEARCH_DATA"),
]


@pytest.mark.exhaustive
def test_our_transformer_has_the_first_losses_on_a_mesh():
    stepper = Stepper(load_file(FILE).variants(False)["tensor 2"])
    losses = [stepper.step()["loss"] for _ in PUBLISHED]
    np.testing.assert_allclose(losses, PUBLISHED, rtol=0, atol=TOLERANCE)


@pytest.mark.exhaustive
def test_the_plain_flax_model_has_the_first_losses():
    losses = load_file(FILE).in_plain_jax(len(PUBLISHED))
    np.testing.assert_allclose(losses, PUBLISHED, rtol=0, atol=TOLERANCE)
