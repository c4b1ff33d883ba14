"""Mixtral (Jiang et al. 2024, arXiv:2401.04088): Llama with a mixture of experts as its MLP."""

from collections.abc import Iterator
from typing import Any

from research.models.decoder.transformer import TransformerConfig
from research.models.huggingface.config_json import NoPort, Settings
from research.models.huggingface.llama import (
    attention_tensors,
    norm_tensors,
    outer_tensors,
    read_like_llama,
    write_like_llama,
)
from research.models.huggingface.tensors import Tensor


def read(settings: Settings) -> TransformerConfig:
    """Returns our config of a Mixtral."""
    window = settings.get("sliding_window")
    experts_per_token = settings.positive_int("num_experts_per_tok", 2)
    if experts_per_token == 1:
        raise NoPort(
            f"{settings.path} has num_experts_per_tok 1, which gives the only expert of a token "
            "the weight 1. Our transformer uses its probability instead, and needs 2 or more"
        )
    return read_like_llama(
        settings,
        experts=settings.positive_int("num_local_experts", 8),
        experts_per_token=experts_per_token,
        balance_loss=settings.number("router_aux_loss_coef", 0.001),
        window=None if window is None else settings.positive_int("sliding_window"),
    )


def write(config: TransformerConfig) -> dict[str, Any]:
    """Returns the entries of `config.json` for this family."""
    return {
        **write_like_llama(config),
        "num_local_experts": max(config.experts, 1),
        "num_experts_per_tok": config.experts_per_token,
        "router_aux_loss_coef": config.balance_loss,
        "sliding_window": config.window,
    }


def tensors(config: TransformerConfig, settings: Settings) -> Iterator[Tensor]:
    """Yields all tensors. There are no biases."""
    width, hidden = config.width, config.hidden_units
    yield from outer_tensors(config)
    for layer in range(config.layers):
        yield from attention_tensors(config, layer)
        yield from norm_tensors(config, layer)
        name = f"model.layers.{layer}.block_sparse_moe"
        yield _matrix(f"{name}.gate", "router", (layer,), width, config.experts)
        for expert in range(config.experts):
            index, prefix = (layer, expert), f"{name}.experts.{expert}"
            yield _matrix(f"{prefix}.w1", "gate", index, width, hidden)
            yield _matrix(f"{prefix}.w3", "up", index, width, hidden)
            yield _matrix(f"{prefix}.w2", "down", index, hidden, width)


def _matrix(name: str, ours: str, index: tuple[int, ...], rows: int, columns: int) -> Tensor:
    path = "blocks", "mlp", ours
    return Tensor(f"{name}.weight", (path,), ((rows, columns),), index, rows, transposed=True)
