"""Law 1 for generated text: on every mesh, a model writes what it writes on one device."""

from functools import cache

import jax
import numpy as np
import pytest

from research.models.sampling.generation import Decoding, Generator, Sampling, keys_of_texts
from research.recipe.evaluation.one_model import evaluator_of
from tests.laws.models import MESHES, MODELS
from tests.laws.run import Run

PROMPTS = [np.array([3, 1, 4]), np.array([1, 5, 9, 2, 6])]
"""Prompts of different lengths. Some meshes have more devices than there are prompts."""


@cache
def text(name: str, mesh: str | None) -> np.ndarray:
    """Returns 24 tokens for each prompt, which is more than the model can read at a time. Without a
    `mesh`, one device writes them."""
    run = Run(MODELS[name], MESHES[mesh] if mesh else None)
    with jax.set_mesh(run.mesh):
        state = run.training.programs.init()
        generator = Generator(evaluator_of(run.engine).model, run.engine.single.jit)
        keys = keys_of_texts(jax.random.key(0), len(PROMPTS))
        new = generator.sliding_pieces(state, PROMPTS, 24, (16, 16), keys, Decoding(Sampling(1.0)))
        return np.concatenate(list(new), axis=1)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("name", "mesh"),
    [
        ("gpt2", "data8"),
        ("llama", "data2-fsdp2-tensor2"),
        ("llama", "data2-context4"),
        ("llama-lora", "data2-fsdp2-tensor2"),
    ],
)
def test_a_model_writes_the_same_on_every_mesh(name: str, mesh: str, capsys) -> None:
    expected = text(name, None)
    assert len(np.unique(expected)) > 10
    np.testing.assert_array_equal(text(name, mesh), expected)
    assert "KV cache" not in capsys.readouterr().err
