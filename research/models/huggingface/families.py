"""The model families of Hugging Face that our transformer covers, and the choice among them."""

from collections.abc import Callable, Iterator
from dataclasses import fields, replace
from pathlib import Path
from typing import Any, NamedTuple

from research.errors import UserError
from research.models.decoder.transformer import TransformerConfig
from research.models.huggingface import gemma3, gpt2, llama, mixtral
from research.models.huggingface.config_json import Settings, completed
from research.models.huggingface.tensors import Tensor


class Family(NamedTuple):
    """The format of a family's folders."""

    architecture: str
    """The class of `transformers` that reads them."""
    read: Callable[[Settings], TransformerConfig]
    write: Callable[[TransformerConfig], dict[str, Any]] = llama.write_like_llama
    """Returns the entries of `config.json`."""
    tensors: Callable[[TransformerConfig, Settings], Iterator[Tensor]] = llama.tensors


FAMILIES = {
    "gpt2": Family("GPT2LMHeadModel", gpt2.read, gpt2.write, gpt2.tensors),
    "llama": Family("LlamaForCausalLM", llama.read, llama.write),
    "mistral": Family("MistralForCausalLM", llama.read_mistral, llama.write_mistral),
    "qwen2": Family("Qwen2ForCausalLM", llama.read_qwen2),
    "qwen3": Family("Qwen3ForCausalLM", llama.read_qwen3),
    "gemma3_text": Family("Gemma3ForCausalLM", gemma3.read, gemma3.write, gemma3.tensors),
    "mixtral": Family("MixtralForCausalLM", mixtral.read, mixtral.write, mixtral.tensors),
}
"""Families by the `model_type` of their `config.json`."""

ONLY_FOR_TRAINING = {
    *("dropout", "initial_deviation", "dtype", "products", "remat", "unroll", "attention"),
    *("max_logits", "expert_kernel", "sequence_parallel", "center_head"),
    *("context_parallelism", "capacity_factor", "balance_loss", "router_z_loss", "separator"),
    "padding",
}
"""Settings that do not change what a trained model computes."""


def read_config(description: dict[str, Any], path: Path) -> tuple[Family, TransformerConfig]:
    """Returns the family and our config of the model that `config.json` describes.

    Errors contain `path`. Raises UserError for other families, missing sizes, and unsupported
    settings.
    """
    name = description.get("model_type")
    if not isinstance(name, str) or name not in FAMILIES:
        raise UserError(
            f"{path} has model_type {name}, but only {', '.join(FAMILIES)} fit our transformer: "
            f"use --model hf:{path.parent}"
        )
    settings = Settings(completed(description), path)
    settings.require("model_type", name)  # a Mistral with `layer_types` is a Ministral
    settings.require("is_causal", True)
    return FAMILIES[name], FAMILIES[name].read(settings)


def write_config(config: TransformerConfig) -> tuple[Family, dict[str, Any]]:
    """Returns the first family that supports `config`, and its `config.json`.

    A family supports a config if it reads the same config from what it writes. Raises UserError if
    there is none, with the settings that the nearest family cannot express.
    """
    wanted, lacks = _form(config), {}
    for name, family in FAMILIES.items():
        description = {"model_type": name, "architectures": [family.architecture]}
        description |= family.write(config) | _common(config)
        try:
            written = _form(family.read(Settings(description, Path(name))))
        except UserError:
            continue
        lack = {key: written[key] for key in wanted if written[key] != wanted[key]}
        if not lack:
            return family, description
        lacks[name] = lack
    nearest = min(lacks, key=lambda name: len(lacks[name]))
    changes = ", ".join(
        f"{key} {value} instead of {wanted[key]}" for key, value in lacks[nearest].items()
    )
    raise UserError(
        f"no model family of Hugging Face has these settings together: the nearest one, {nearest}, "
        f"needs {changes}"
    )


def _common(config: TransformerConfig) -> dict[str, Any]:
    return {
        "vocab_size": config.vocabulary_size,
        "tie_word_embeddings": config.tied_head,
        # These tokens depend on the tokenizer. Without the entries, `transformers` would use those
        # of the original model.
        "bos_token_id": None,
        "eos_token_id": None,
        "pad_token_id": None,
        "dtype": "float32",
    }


def _form(config: TransformerConfig) -> dict[str, Any]:
    """Returns the settings that decide what a trained model computes. Unused ones have their
    defaults."""
    default = TransformerConfig()
    used = replace(
        config,
        key_value_heads=config.key_value_heads or config.heads,
        head_dim=config.size_of_head,
        hidden=config.hidden_units,
        query_key_value_bias=config.query_key_value_bias or config.bias,
    )
    unused: list[str] = []
    if config.positions == "learned":
        unused += ["rope_theta", "rope_factor", "rope_trained_context", "local_rope_theta"]
    if config.window is None:
        unused += ["full_attention_every", "local_rope_theta"]
    if not config.experts:
        unused += ["experts_per_token"]
    used = replace(used, **{name: getattr(default, name) for name in unused})
    names = [each.name for each in fields(config) if each.name not in ONLY_FOR_TRAINING]
    return {name: getattr(used, name) for name in names}
