"""Gemma 3 (Gemma Team 2025, arXiv:2503.19786), its text models.

Most layers attend to a window of tokens, with rotary positions of another base, and every sixth to
all tokens. The outputs of attention and MLP are normalized, too.
"""

from collections.abc import Iterator
from typing import Any

from research.models.decoder.transformer import TransformerConfig
from research.models.huggingface.config_json import NoPort, Settings, rotary_fields, rotary_object
from research.models.huggingface.llama import (
    attention_tensors,
    mlp_tensors,
    outer_tensors,
    read_like_llama,
    write_like_llama,
)
from research.models.huggingface.tensors import Tensor, norm

NORMS = {
    "input_layernorm": "attention_norm",
    "post_attention_layernorm": "attention_output_norm",
    "pre_feedforward_layernorm": "mlp_norm",
    "post_feedforward_layernorm": "mlp_output_norm",
}
"""Our names of the normalizations of a layer."""

FULL, LOCAL = "full_attention", "sliding_attention"


def read(settings: Settings) -> TransformerConfig:
    """Returns our config of a Gemma 3."""
    settings.require("hidden_activation", "gelu_pytorch_tanh")
    for name in ("attention_bias", "use_bidirectional_attention"):
        settings.require(name, False)
    for name in ("final_logit_softcapping", "attn_logit_softcapping"):
        settings.require(name, None)
    head_dim = settings.positive_int("head_dim", 256)
    settings.require("query_pre_attn_scalar", head_dim)
    ropes = settings.inner("rope_parameters") or settings
    local = rotary_fields(ropes.inner(LOCAL))
    if local["rope_factor"] != 1:
        raise NoPort(f"{settings.path} scales the rotary positions of local layers")
    return read_like_llama(
        settings,
        **rotary_fields(ropes.inner(FULL)),
        activation="geglu",
        head_dim=head_dim,
        tied_head=bool(settings.get("tie_word_embeddings", True)),
        query_key_norm=True,
        output_norms=True,
        scale_embedding=True,
        window=settings.positive_int("sliding_window", 4096),
        full_attention_every=_period(settings),
        local_rope_theta=local["rope_theta"],
    )


def _period(settings: Settings) -> int:
    """Returns p if every p-th layer attends to all tokens."""
    types = settings.get("layer_types")
    # If no layer attends to all tokens, any period above the number of layers says so.
    period = types.index(FULL) + 1 if FULL in types else len(types) + 1
    if types != _layer_types(len(types), period):
        raise NoPort(
            f"{settings.path} has layer_types {types}, but our transformer supports only full "
            "attention in every p-th layer"
        )
    return period


def _layer_types(layers: int, period: int | None) -> list[str]:
    period = period or layers + 1
    return [LOCAL if (layer + 1) % period else FULL for layer in range(layers)]


def write(config: TransformerConfig) -> dict[str, Any]:
    """Returns the entries of `config.json` for this family."""
    common = write_like_llama(config)
    for name in ("hidden_act", "rope_scaling", "rope_theta"):
        common.pop(name, None)
    local = {"rope_type": "default", "rope_theta": config.local_rope_theta or config.rope_theta}
    return {
        **common,
        "hidden_activation": "gelu_pytorch_tanh",
        "query_pre_attn_scalar": config.size_of_head,
        "sliding_window": config.window,
        "layer_types": _layer_types(config.layers, config.full_attention_every),
        "rope_parameters": {FULL: rotary_object(config), LOCAL: local},
    }


def tensors(config: TransformerConfig, settings: Settings) -> Iterator[Tensor]:
    """Yields all tensors. Scales are stored minus 1."""
    yield from outer_tensors(config, offset=1)
    for layer in range(config.layers):
        yield from attention_tensors(config, layer, offset=1)
        for name, ours in NORMS.items():
            path = f"model.layers.{layer}.{name}"
            yield from norm(path, ("blocks", ours), config.width, (layer,), offset=1)
        yield from mlp_tensors(config, layer)
