"""The NNX models of Tunix, with a loss like its trainer's: the log-softmax times one-hot labels."""

import dataclasses
import importlib
import importlib.util
import sys

import jax
import jax.numpy as jnp
from flax import nnx

from harness.public.problem import CHOSEN_EXPERTS, EXPERTS, Problem, Sizes, padded_tokens
from research import Tree

# The package's `__init__` imports all trainers, with dozens of dependencies that no model needs.
sys.modules.setdefault("tunix", importlib.util.module_from_spec(importlib.util.find_spec("tunix")))

PRESETS = {
    "gemma": "gemma Gemma gemma_7b",
    "gemma2": "gemma Gemma gemma2_2b",
    "gemma3": "gemma3 Gemma3 gemma3_1b_pt",
    "gemma4": "gemma4 Gemma4 gemma4_31b",
    "gemma4_moe": "gemma4 Gemma4 gemma4_26b_a4b",
    "llama3": "llama3 Llama3 llama3p1_8b",
    "qwen2": "qwen2 Qwen2 qwen2p5_0p5b",
    "qwen3": "qwen3 Qwen3 qwen3_8b",
    "qwen3_moe": "qwen3 Qwen3 qwen3_30b_a3b",
    "qwen3p5": "qwen3p5 Qwen3p5 qwen3p5_0p8b",
}
"""The folder of each model, its class, and the published configuration that is resized."""


def problem(name: str, sizes: Sizes) -> Problem:
    """Returns the problem of one of the `PRESETS`."""
    folder, class_name, preset = PRESETS[name].split()
    module = importlib.import_module(f"tunix.models.{folder}.model")
    config = getattr(module.ModelConfig, preset)()
    known = {field.name for field in dataclasses.fields(config)}
    changes = {key: value for key, value in _changes(sizes).items() if key in known}
    changes = {key: value for key, value in changes.items() if getattr(config, key) is not None}
    attentions = sizes.layers
    # Two layers have to show both kinds of attention, so they alternate where a field allows it.
    pairs = sizes.layers // 2
    if folder == "gemma":
        changes["attention_types"] = tuple(config.attention_types)[: sizes.layers]
    if folder == "gemma4":
        changes["attention_pattern"] = (config.attention_pattern[0], config.attention_pattern[-1])
    if folder == "qwen3p5":
        changes["layer_types"] = (config.layer_types[0], config.layer_types[-1]) * pairs
        attentions = pairs  # the others have linear attention
    if name == "qwen3_moe":
        changes["hidden_dim"] = sizes.width
    config = dataclasses.replace(config, **changes)

    def build() -> nnx.Module:
        return getattr(module, class_name)(config, rngs=nnx.Rngs(0))

    graph = nnx.graphdef(nnx.eval_shape(build))
    length = sizes.decoder_tokens
    tokens, is_real = padded_tokens(sizes, length)

    def loss(parameters: Tree, batch: Tree) -> jax.Array:
        tokens = batch["tokens"]
        is_real = batch["is_real"]
        positions = jnp.maximum(jnp.cumsum(is_real, axis=-1) - 1, 0)
        mask = is_real[:, None, :] * jnp.tril(jnp.ones((length, length), bool))[None]
        logits, _ = nnx.merge(graph, parameters)(tokens, positions, None, mask)
        targets = jax.nn.one_hot(tokens[:, 1:], logits.shape[-1]) * is_real[:, 1:, None]
        return -jnp.sum(jax.nn.log_softmax(logits[:, :-1]) * targets) / is_real[:, 1:].sum()

    batch = {"tokens": tokens, "is_real": is_real}
    return Problem(loss, lambda: nnx.state(build()), batch, length, attentions, predictions=length)


def _changes(sizes: Sizes) -> dict[str, object]:
    """Returns the `sizes` under all names that Tunix has for them."""
    values = {
        "num_layers": sizes.layers,
        "vocab_size num_embed": sizes.vocabulary,
        "embed_dim expert_dim moe_dense_hidden_dim": sizes.width,
        "hidden_dim": 4 * sizes.width,
        "num_heads linear_num_key_heads linear_num_value_heads": sizes.heads,
        "num_kv_heads num_global_kv_heads": sizes.key_heads,
        "head_dim linear_key_head_dim linear_value_head_dim": sizes.head_width,
        "global_key_size": 2 * sizes.head_width,
        "sliding_window_size": sizes.window,
        "num_experts": EXPERTS,
        "num_experts_per_tok": CHOSEN_EXPERTS,
        "dtype param_dtype": jnp.float32,
    }
    return {key: value for keys, value in values.items() for key in keys.split()}
