"""A CPU computes a head with more than 2²⁴ logits in chunks by default."""

import jax
import jax.numpy as jnp
import optax

from research import ComputeConfig
from research.parallel.jaxprs.rewriting import with_rewrites
from research.parallel.rewrites.order import RewriteSettings, rewrites_for


def test_4096_tokens_with_the_vocabulary_of_gpt_2_run_in_chunks():
    notes, off = [], dict.fromkeys(("bfloat16", "float8", "attention", "experts"), False)
    rewrites = rewrites_for(RewriteSettings(max_logits=ComputeConfig().max_logits, **off), notes)

    def loss(w, x):
        def forward():
            targets = jnp.zeros(x.shape[:2], int)
            return optax.softmax_cross_entropy_with_integer_labels(x @ w, targets).sum()

        return with_rewrites(forward, w, rewrites, notes)()

    jax.eval_shape(loss, jnp.zeros((8, 50257)), jnp.zeros((1, 4096, 8)))
    assert "runs in 16 chunks" in str(notes)  # the first divisor above 4096 · 50257 / 2²⁴ = 12.3
