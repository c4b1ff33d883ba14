"""The transformers of Penzai, which compute on named axes. They take no padding mask."""

import jax
import jax.numpy as jnp
import optax
from penzai import pz
from penzai.models.transformer.model_parts import TransformerLM
from penzai.models.transformer.variants import gpt_neox
from penzai.models.transformer.variants import llamalike_common as llamalike

from harness.public.problem import Problem, Sizes, padded_tokens
from research import Tree


def problem(name: str, sizes: Sizes) -> Problem:
    """Returns the problem of a variant. Its parameters are a dictionary by their labels."""
    structure, slots = pz.unbind_params(_build(name, sizes, key=None))
    assert not slots, "a model without a key has only slots for its parameters"
    length = sizes.decoder_tokens
    tokens, is_real = padded_tokens(sizes, length)

    def init() -> Tree:
        _, parameters = pz.unbind_params(_build(name, sizes, jax.random.key(0)), freeze=True)
        return {parameter.label: parameter.value for parameter in parameters}

    def loss(parameters: Tree, batch: Tree) -> jax.Array:
        values = [
            pz.ParameterValue(label=label, value=value) for label, value in parameters.items()
        ]
        model = pz.bind_variables(structure, values)
        logits = model(pz.nx.wrap(batch["tokens"], "batch", "seq"))
        logits = logits.unwrap("batch", "seq", "vocabulary")
        labels = batch["tokens"][:, 1:]
        losses = optax.softmax_cross_entropy_with_integer_labels(logits[:, :-1], labels)
        return losses.mean(where=batch["is_real"][:, 1:])

    batch = {"tokens": tokens, "is_real": is_real}
    return Problem(loss, init, batch, length, sizes.layers, predictions=length)


def _build(name: str, sizes: Sizes, key: jax.Array | None) -> TransformerLM:
    common = {
        "embedding_dim": sizes.width,
        "projection_dim": sizes.head_width,
        "mlp_hidden_dim": 4 * sizes.width,
        "num_decoder_blocks": sizes.layers,
        "vocab_size": sizes.vocabulary,
        "rope_wavelength": 10_000,
        "parameter_dtype": jnp.float32,
        "activation_dtype": jnp.float32,
    }
    if name == "gpt_neox":
        config = gpt_neox.GPTNeoXTransformerConfig(
            **common,
            num_attention_heads=sizes.heads,
            activation_fn="gelu_approx",
            rope_subset_size=sizes.head_width // 4,
            layernorm_epsilon=1e-5,
        )
        return gpt_neox.build_gpt_neox_transformer(config, key)
    window = llamalike.AttentionTypeSlidingWindowCausal(sizes.window)
    llama = {"mlp_variant": "swiglu", "tie_embedder_and_logits": False}
    variants = {
        "llama": llama,
        "mistral": llama | {"attention_type": window},
        "gemma2": {
            "mlp_variant": "geglu_approx",
            "tie_embedder_and_logits": True,
            "attention_type": (window, llamalike.AttentionTypeGlobalCausal()),
            "use_post_attn_norm": True,
            "use_post_ffw_norm": True,
            "final_logit_softcap": 30.0,
            "attn_logits_soft_cap": 50.0,
        },
    }
    config = llamalike.LlamalikeTransformerConfig(
        **common,
        **variants[name],
        num_kv_heads=sizes.key_heads,
        query_head_multiplier=sizes.heads // sizes.key_heads,
    )
    return llamalike.build_llamalike_transformer(config, key)
