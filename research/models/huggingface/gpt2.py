"""GPT-2 (Radford et al. 2019): learned positions, LayerNorm, gelu, biases everywhere.

A model without biases is written with zero biases. A note in `config.json` lets us remove them when
the model is read.
"""

from collections.abc import Iterator
from typing import Any, Literal

from research.models.decoder.transformer import TransformerConfig
from research.models.huggingface.config_json import Settings
from research.models.huggingface.tensors import Tensor, linear, norm, table

GELUS: dict[str, Literal["gelu", "gelu_exact"]] = {
    "gelu_new": "gelu",
    "gelu": "gelu_exact",
    "gelu_pytorch_tanh": "gelu",
}
"""Our activations by Hugging Face's names. The first name of each is written."""


def read(settings: Settings) -> TransformerConfig:
    """Returns our config of a GPT-2."""
    settings.require("scale_attn_weights", True)
    settings.require("scale_attn_by_inverse_layer_idx", False)
    settings.require("add_cross_attention", False)
    width = settings.positive_int("n_embd")
    hidden = settings.positive_int("n_inner", 4 * width)
    return TransformerConfig(
        layers=settings.positive_int("n_layer"),
        width=width,
        heads=settings.positive_int("n_head"),
        hidden=None if hidden == 4 * width else hidden,
        epsilon=settings.number("layer_norm_epsilon", 1e-5),
        activation=GELUS[settings.require("activation_function", *GELUS)],
        tied_head=bool(settings.get("tie_word_embeddings", True)),
        bias=bool(settings.get("bias", True)),
        dropout=settings.number("resid_pdrop", 0.1),
        max_context=settings.positive_int("n_positions"),
        vocabulary_size=settings.positive_int("vocab_size"),
    )


def write(config: TransformerConfig) -> dict[str, Any]:
    """Returns the entries of `config.json` for this family."""
    names = [name for name, ours in GELUS.items() if ours == config.activation]
    return {
        "n_embd": config.width,
        "n_inner": config.hidden_units,
        "n_layer": config.layers,
        "n_head": config.heads,
        "n_positions": config.max_context,
        "activation_function": names[0] if names else "gelu_new",
        "layer_norm_epsilon": config.epsilon,
        "embd_pdrop": config.dropout,
        "resid_pdrop": config.dropout,
        "attn_pdrop": 0.0,
        "bias": config.bias,  # only for `read`
    }


def tensors(config: TransformerConfig, settings: Settings) -> Iterator[Tensor]:
    """Yields all tensors, biases included."""
    assert config.vocabulary_size and config.max_context
    width, heads = config.width, (config.heads, config.size_of_head)
    yield table("transformer.wte.weight", "embedding", config.vocabulary_size, width)
    yield table("transformer.wpe.weight", "position", config.max_context, width)
    fused = {"attention.query": heads, "attention.key": heads, "attention.value": heads}
    layout = {"bias": True, "transposed": False}
    for layer in range(config.layers):
        name, hidden = f"transformer.h.{layer}", (config.hidden_units,)
        yield from norm(f"{name}.ln_1", ("blocks", "attention_norm"), width, (layer,), True)
        yield from linear(f"{name}.attn.c_attn", layer, (width,), fused, **layout)
        yield from linear(
            f"{name}.attn.c_proj", layer, heads, {"attention.output": (width,)}, **layout
        )
        yield from norm(f"{name}.ln_2", ("blocks", "mlp_norm"), width, (layer,), True)
        yield from linear(f"{name}.mlp.c_fc", layer, (width,), {"mlp.up": hidden}, **layout)
        yield from linear(f"{name}.mlp.c_proj", layer, hidden, {"mlp.down": (width,)}, **layout)
    yield from norm("transformer.ln_f", ("final_norm",), width, (), True)
    if not config.tied_head:
        yield table("lm_head.weight", "head", width, config.vocabulary_size, transposed=True)
