"""The inputs and the expected losses of llm.c's two tests, and GPT-2 as our transformer.

Both tests take ten steps of AdamW from OpenAI's weights, on one batch: the first 4 × 64 tokens of
tiny Shakespeare.
"""

import hashlib
from dataclasses import dataclass

import numpy as np
import optax

from research import AdamW, Experiment, MeshConfig, RunConfig, TransformerConfig
from research.data import Dataset
from research.data.files.download import find
from research.data.texts.text import TINY_SHAKESPEARE, TokenWindows, pretrained_tokenizer
from research.models import Specification

GPT2 = "openai-community/gpt2"
END_OF_TEXT, VOCABULARY = 50_256, 50_257

CUDA_LOSSES = (
    *(5.270009, 4.060681, 3.320085, 2.717550, 2.181066),
    *(1.653923, 1.168050, 0.736873, 0.401021, 0.187493),
)
"""Losses of `test_gpt2.cu`: β₂ = 0.95, no weight decay, and gradients clipped to a norm of 1."""

C_LOSSES = (
    *(5.270007, 4.059707, 3.375123, 2.800783, 2.315382),
    *(1.849029, 1.394656, 0.999147, 0.624080, 0.376511),
)
"""Losses of `test_gpt2.c`, rounded: β₂ = 0.999, a weight decay of 0.01, and no clipping."""


@dataclass(frozen=True)
class FirstBatch:
    """The start of tiny Shakespeare, as all splits. An end token precedes each paragraph."""

    batch: int = 4
    """Number of sequences."""
    context: int = 64
    """Number of tokens per sequence."""

    def tokens(self) -> np.ndarray:
        """Returns the inputs one after another, and the last target, [batch · context + 1]."""
        [text] = find("tinyshakespeare", [TINY_SHAKESPEARE])
        tokenizer, paragraphs = pretrained_tokenizer(GPT2), iter(text.decode().split("\n\n"))
        tokens: list[int] = []
        while len(tokens) <= self.batch * self.context:
            tokens += [END_OF_TEXT, *tokenizer.encode(next(paragraphs) + "\n\n")]
        return np.array(tokens[: self.batch * self.context + 1], np.int32)

    def load(self) -> Dataset:
        tokens = self.tokens()
        source, digest = TokenWindows(tokens, self.context, self.context), hashlib.sha256(tokens)
        return Dataset(
            "llm.c's test batch",
            *(source, source, source),
            Specification((self.context,), VOCABULARY),
            unit="tokens",
            tokenizer=pretrained_tokenizer(GPT2),
            digest=digest.hexdigest(),
            test_is_validation=True,
        )


def adamw_of_the_c_test() -> optax.GradientTransformation:
    """Returns the optimizer of `test_gpt2.c`, in which biases and scales decay too."""
    return optax.adamw(1e-4, b2=0.999, weight_decay=0.01)


CUDA_TEST = Experiment(
    model=TransformerConfig(
        layers=12, width=768, heads=12, bias=True, max_context=1024, vocabulary_size=VOCABULARY
    ),
    data=FirstBatch(),
    optimizer=AdamW(learning_rate=1e-4, beta2=0.95, schedule="constant", clip=1.0),
    mesh=MeshConfig(data=1),
    run=RunConfig(
        steps=len(CUDA_LOSSES),
        initialize_from=GPT2,
        log_every=1,
        keep_checkpoints=1,
        keep_best=None,
        sample_tokens=0,
        tensorboard=False,
        accept=("leaked-validation",),  # llm.c's tests have one batch, and hold nothing out
    ),
)
