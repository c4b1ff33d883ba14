"""Llama 2 and 3 (Touvron et al. 2023, arXiv:2307.09288; Grattafiori et al. 2024, arXiv:2407.21783).

Rotary positions, RMSNorm, swiglu and grouped queries. The functions of this file also serve the
families that changed only a part of Llama. Three of these change only a setting:

    Mistral   attention to a window of tokens        Jiang et al. 2023, arXiv:2310.06825
    Qwen 2    biases of queries, keys and values     Yang et al. 2024, arXiv:2407.10671
    Qwen 3    normalized queries and keys            Yang et al. 2025, arXiv:2505.09388
"""

from collections.abc import Iterator
from typing import Any

from research.models.decoder.transformer import TransformerConfig
from research.models.huggingface.config_json import Settings, rotary_fields, write_rotary
from research.models.huggingface.tensors import Tensor, linear, norm, table


def read(settings: Settings) -> TransformerConfig:
    """Returns our config of a Llama."""
    biases = settings.get("attention_bias"), settings.get("mlp_bias")
    return read_like_llama(settings, bias=any(biases))


def read_mistral(settings: Settings) -> TransformerConfig:
    """Returns our config of a Mistral."""
    window = settings.positive_int("sliding_window") if settings.get("sliding_window") else None
    return read_like_llama(settings, window=window)


def read_qwen2(settings: Settings) -> TransformerConfig:
    """Returns our config of a Qwen 2."""
    settings.require("use_sliding_window", False)
    return read_like_llama(settings, query_key_value_bias=True)


def read_qwen3(settings: Settings) -> TransformerConfig:
    """Returns our config of a Qwen 3."""
    settings.require("use_sliding_window", False)
    settings.require("attention_bias", False)
    head_dim = settings.positive_int("head_dim")
    return read_like_llama(settings, query_key_norm=True, head_dim=head_dim)


def read_like_llama(settings: Settings, **others: Any) -> TransformerConfig:
    """Returns the config of a model with the names of Llama. `others` are further fields."""
    width, heads = (
        settings.positive_int("hidden_size"),
        settings.positive_int("num_attention_heads"),
    )
    if "activation" not in others:
        settings.require("hidden_act", "silu")
    key_value_heads = settings.positive_int("num_key_value_heads", heads)
    head_dim = settings.positive_int("head_dim", max(1, width // heads))
    fields: dict[str, Any] = {
        "layers": settings.positive_int("num_hidden_layers"),
        "width": width,
        "heads": heads,
        "key_value_heads": None if key_value_heads == heads else key_value_heads,
        "head_dim": None if head_dim * heads == width else head_dim,
        "hidden": settings.positive_int("intermediate_size"),
        "normalization": "rms",
        "epsilon": settings.number("rms_norm_eps", 1e-6),
        "activation": "swiglu",
        "tied_head": bool(settings.get("tie_word_embeddings", False)),
        "max_context": settings.positive_int("max_position_embeddings", 2048),
        "vocabulary_size": settings.positive_int("vocab_size"),
    }
    if "positions" not in others:
        fields |= rotary_fields(settings.inner("rope_parameters"))
    padding = settings.get("pad_token_id")
    if padding is not None:  # PyTorch counts a negative `padding_idx` from the end
        fields["padding"] = padding if padding >= 0 else padding % fields["vocabulary_size"]
    return TransformerConfig(**(fields | others))


def write(config: TransformerConfig) -> dict[str, Any]:
    """Returns the entries of `config.json` for this family."""
    return write_like_llama(config) | {"attention_bias": config.bias, "mlp_bias": config.bias}


def write_mistral(config: TransformerConfig) -> dict[str, Any]:
    """Returns the entries of `config.json` for a Mistral."""
    return write_like_llama(config) | {"sliding_window": config.window}


def write_like_llama(config: TransformerConfig) -> dict[str, Any]:
    """Returns the entries that the families have in common."""
    return {
        "hidden_size": config.width,
        "intermediate_size": config.hidden_units,
        "num_hidden_layers": config.layers,
        "num_attention_heads": config.heads,
        "num_key_value_heads": config.key_value_heads or config.heads,
        "head_dim": config.size_of_head,
        "max_position_embeddings": config.max_context,
        "hidden_act": "silu",
        "rms_norm_eps": config.epsilon,
        **write_rotary(config),
    }


def tensors(config: TransformerConfig, settings: Settings) -> Iterator[Tensor]:
    """Yields all tensors. Only the `settings` of a Llama say which layers have biases."""
    output_bias = config.bias and bool(settings.get("attention_bias"))
    mlp_bias = config.bias and bool(settings.get("mlp_bias"))
    bias = output_bias or config.query_key_value_bias
    yield from outer_tensors(config)
    for layer in range(config.layers):
        yield from attention_tensors(config, layer, bias=bias, output_bias=output_bias)
        yield from norm_tensors(config, layer)
        yield from mlp_tensors(config, layer, bias=mlp_bias)


def outer_tensors(config: TransformerConfig, offset: float = 0) -> Iterator[Tensor]:
    """Yields the embedding, the last normalization and the output head."""
    assert config.vocabulary_size
    yield table("model.embed_tokens.weight", "embedding", config.vocabulary_size, config.width)
    yield from norm("model.norm", ("final_norm",), config.width, (), offset=offset)
    if not config.tied_head:
        yield table("lm_head.weight", "head", config.width, config.vocabulary_size, transposed=True)


def norm_tensors(config: TransformerConfig, layer: int) -> Iterator[Tensor]:
    """Yields the normalizations before attention and before the MLP."""
    for name, ours in (
        ("input_layernorm", "attention_norm"),
        ("post_attention_layernorm", "mlp_norm"),
    ):
        yield from norm(f"model.layers.{layer}.{name}", ("blocks", ours), config.width, (layer,))


def attention_tensors(
    config: TransformerConfig,
    layer: int,
    *,
    bias: bool = False,
    output_bias: bool = False,
    offset: float = 0,
) -> Iterator[Tensor]:
    """Yields the projections of attention, and the normalizations of queries and keys.

    `bias` is that of queries, keys and values, and `offset` that of the normalizations.
    """
    name, width = f"model.layers.{layer}.self_attn", (config.width,)
    query = config.heads, config.size_of_head
    key = config.key_value_heads or config.heads, config.size_of_head
    yield from linear(f"{name}.q_proj", layer, width, {"attention.query": query}, bias=bias)
    yield from linear(f"{name}.k_proj", layer, width, {"attention.key": key}, bias=bias)
    yield from linear(f"{name}.v_proj", layer, width, {"attention.value": key}, bias=bias)
    output = {"attention.output": width}
    yield from linear(f"{name}.o_proj", layer, query, output, bias=output_bias)
    if config.query_key_norm:
        for theirs, ours in (("q_norm", "query_norm"), ("k_norm", "key_norm")):
            path = "blocks", "attention", ours
            yield from norm(f"{name}.{theirs}", path, config.size_of_head, (layer,), offset=offset)


def mlp_tensors(config: TransformerConfig, layer: int, *, bias: bool = False) -> Iterator[Tensor]:
    """Yields the three matrices of a gated MLP."""
    name, width, hidden = f"model.layers.{layer}.mlp", (config.width,), (config.hidden_units,)
    yield from linear(f"{name}.gate_proj", layer, width, {"mlp.gate": hidden}, bias=bias)
    yield from linear(f"{name}.up_proj", layer, width, {"mlp.up": hidden}, bias=bias)
    yield from linear(f"{name}.down_proj", layer, hidden, {"mlp.down": width}, bias=bias)
