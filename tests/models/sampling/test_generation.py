"""Generated text: with and without a cache, alone and in a batch, for every form of transformer."""

from dataclasses import replace
from functools import partial
from typing import Any

import jax
import numpy as np
import pytest
from flax import nnx

from research.errors import UserError
from research.hosts.group.log import forget_printed
from research.models import LSTMConfig, Specification, TransformerConfig
from research.models.sampling.generation import CHUNK, Decoding, Generator, Sampling, keys_of_texts
from research.parallel.decoding.kv_cache import NoCache

CONTEXT = 24
GPT2 = TransformerConfig(layers=3, width=24, heads=4, initial_deviation=0.3, bias=True)
LLAMA = replace(
    GPT2,
    positions="rotary",
    normalization="rms",
    activation="swiglu",
    key_value_heads=2,
    tied_head=False,
    bias=False,
)
MODELS: dict[str, Any] = {
    "gpt2": GPT2,
    "llama": LLAMA,
    "window": replace(LLAMA, window=4),
    "gemma": replace(
        LLAMA, window=4, full_attention_every=2, local_rope_theta=9.0, query_key_norm=True,
        output_norms=True, scale_embedding=True, activation="geglu",
    ),
    "experts": replace(LLAMA, experts=4),
    "documents": replace(GPT2, separator=5),
    "bfloat16": replace(GPT2, dtype="bfloat16"),
    "lstm": LSTMConfig(width=16),
}  # fmt: skip
PROMPTS = [np.array([3, 1, 4]), np.array([5]), np.arange(9)]


def pieces(model: Any, prompts: Any, length: int, sampling: Sampling, context: int) -> Any:
    graph, state = nnx.split(model.build(Specification((context,), 40), nnx.Rngs(0)))
    # XLA would else skip some roundings to bfloat16, and other ones in each program.
    jit = partial(jax.jit, compiler_options={"xla_allow_excess_precision": False})
    generator = Generator(lambda state: nnx.merge(graph, state), jit)
    keys = keys_of_texts(jax.random.key(0), len(prompts))
    decoding = Decoding(sampling, vocabulary=37)
    return [*generator.sliding_pieces(state, prompts, length, (1, context), keys, decoding)]


def texts(model: Any, prompts: Any = PROMPTS, length: int = 40, sampling: Any = None) -> Any:
    """Returns generated tokens [prompts, length]. They are longer than the context."""
    return np.concatenate(pieces(model, prompts, length, sampling or Sampling(), CONTEXT), axis=1)


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", MODELS)
def test_tokens_are_the_same_without_a_cache_and_alone(name: str, monkeypatch, capsys) -> None:
    model = MODELS[name]
    forget_printed()
    together = texts(model)
    assert ("without a KV cache" in capsys.readouterr().err) == (name == "lstm")
    assert together.shape == (3, 40) and together.max() < 37
    assert len(np.unique(together)) > 10, "the model repeats itself, so the test compares little"
    np.testing.assert_array_equal(together[:1], texts(model, PROMPTS[:1]))

    def refuse(_: object) -> None:
        raise NoCache("this test")

    monkeypatch.setattr("research.models.sampling.generation.CachedProgram", refuse)
    np.testing.assert_array_equal(together, texts(model))


@pytest.mark.exhaustive
def test_greedy_text_takes_the_most_likely_tokens() -> None:
    greedy = texts(GPT2, length=10, sampling=Sampling(temperature=0))
    for options in ({"top_k": 1}, {"top_p": 1e-6}):
        np.testing.assert_array_equal(greedy, texts(GPT2, length=10, sampling=Sampling(**options)))


def test_top_p_keeps_the_fewest_tokens_with_this_probability() -> None:
    logits = np.log([0.4, 0.05, 0.3, 0.15, 0.1])
    keys = jax.random.split(jax.random.key(0), 2000)
    drawn = jax.vmap(lambda key: Sampling(1.0, top_p=0.75).choose(logits, key))(keys)
    counts = np.bincount(drawn, minlength=5) / 2000
    np.testing.assert_allclose(counts, np.array([0.4, 0, 0.3, 0.15, 0]) / 0.85, atol=0.04)


@pytest.mark.exhaustive
def test_only_few_tokens_come_at_once() -> None:
    new = pieces(GPT2, PROMPTS, 70, Sampling(), context=99)
    assert [part.shape[1] for part in new] == [CHUNK, CHUNK, 70 - 2 * CHUNK]


def test_a_prompt_past_the_context_is_refused() -> None:
    with pytest.raises(UserError, match="a prompt has 25 tokens, but the model reads at most 24"):
        texts(GPT2, [np.ones(CONTEXT + 1, int)])


def test_the_norms_for_gpus_give_the_same_text(monkeypatch: pytest.MonkeyPatch) -> None:
    expected = texts(LLAMA, length=3)
    monkeypatch.setattr("research.models.decoder.transformer.platform", lambda: "gpu")
    np.testing.assert_array_equal(texts(LLAMA, length=3), expected)
