"""The tasks of KerasHub on the JAX backend, through `stateless_call` and with Keras's own loss.

A task's preprocessor shifts the labels, and picks the masked positions. The batches look like its
results. The parameters are a dictionary by the paths of the variables.
"""

import inspect

import jax
import keras
import numpy as np
from keras_hub import models

from harness.public.problem import (
    CHOSEN_EXPERTS,
    CLASSES,
    EXPERTS,
    PATCH,
    Problem,
    Sizes,
    classes,
    noise,
    padded_tokens,
)
from research import Tree

TASKS = {
    "albert": models.AlbertMaskedLM,
    "bart": models.BartSeq2SeqLM,
    "bert": models.BertMaskedLM,
    "bloom": models.BloomCausalLM,
    "deberta_v3": models.DebertaV3MaskedLM,
    "deit": models.DeiTImageClassifier,
    "distil_bert": models.DistilBertMaskedLM,
    "esm": models.ESMMaskedPLM,
    "falcon": models.FalconCausalLM,
    "gemma": models.GemmaCausalLM,
    "gemma3": models.Gemma3CausalLM,
    "gpt2": models.GPT2CausalLM,
    "gpt_neo_x": models.GPTNeoXCausalLM,
    "gpt_oss": models.GptOssCausalLM,
    "llama": models.LlamaCausalLM,
    "mistral": models.MistralCausalLM,
    "mixtral": models.MixtralCausalLM,
    "opt": models.OPTCausalLM,
    "phi3": models.Phi3CausalLM,
    "qwen": models.QwenCausalLM,
    "qwen3": models.Qwen3CausalLM,
    "qwen3_moe": models.Qwen3MoeCausalLM,
    "qwen_moe": models.QwenMoeCausalLM,
    "smollm3": models.SmolLM3CausalLM,
    "t5": models.T5Seq2SeqLM,
    "vit": models.ViTImageClassifier,
}


def problem(name: str, sizes: Sizes) -> Problem:
    """Returns the problem of the model whose folder in KerasHub is `name`."""
    kind = TASKS[name]
    attentions = sizes.layers
    options = {}
    if issubclass(kind, models.ImageClassifier):
        length = sizes.patches**2
        options = {"num_classes": CLASSES}
    elif issubclass(kind, models.Seq2SeqLM):
        length = sizes.encoder_tokens
        attentions *= 3
    elif issubclass(kind, models.MaskedLM):
        length = sizes.encoder_tokens
    else:
        length = sizes.decoder_tokens

    keras.utils.clear_session(free_memory=False)  # the names of layers count from 0 again
    keras.utils.set_random_seed(0)
    with without_allocation():
        backbone = kind.backbone_cls(**_arguments(name, sizes, length))
        task = kind(backbone=backbone, preprocessor=None, compile=False, **options)
    paths = paths_of(task)
    batch = _batch(task, sizes, length)
    cross_entropy = keras.losses.SparseCategoricalCrossentropy(from_logits=True)

    constants = [variable.value for variable in task.non_trainable_variables]

    def init() -> Tree:
        values = [variable.value for variable in task.trainable_variables]
        return dict(zip(paths, values, strict=True))

    def loss(parameters: Tree, batch: Tree) -> jax.Array:
        inputs = batch["images"] if "images" in batch else {key: batch[key] for key in task.input}
        weights = [parameters[path] for path in paths]
        with without_allocation():  # or the call would initialize all variables with tracers
            logits, _, further = task.stateless_call(weights, constants, inputs, return_losses=True)
        return cross_entropy(batch["labels"], logits, batch.get("weights")) + sum(further)

    predictions = batch["labels"].shape[1] if batch["labels"].ndim == 2 else 0
    return Problem(loss, init, batch, length, attentions, predictions)


def paths_of(model: keras.Model) -> list[str]:
    """Returns a different path for each trainable variable."""
    paths = [variable.path for variable in model.trainable_variables]
    if len(set(paths)) < len(paths):  # some layers leave their own name out of the paths
        paths = [f"{path}#{paths[:index].count(path)}" for index, path in enumerate(paths)]
    return paths


def without_allocation() -> keras.StatelessScope:
    """Returns a scope whose variables store nothing. Reading one calls its initializer."""
    return keras.StatelessScope(initialize_variables=False)


def _arguments(name: str, sizes: Sizes, length: int) -> dict[str, object]:
    """Returns those of the `sizes` that the model's backbone takes."""
    has_experts = name in ("gpt_oss", "mixtral")  # `intermediate_dim` is then that of an expert
    values = {
        "vocabulary_size": sizes.vocabulary,
        "num_layers": sizes.layers,
        "num_heads num_query_heads num_attention_heads": sizes.heads,
        "num_key_value_heads": sizes.key_heads,
        "head_dim": sizes.head_width,
        "hidden_dim": sizes.width,
        "intermediate_dim mlp_dim": sizes.width if has_experts else 4 * sizes.width,
        "moe_intermediate_dim shared_expert_intermediate_dim": sizes.width,
        "num_experts": EXPERTS,
        "top_k": CHOSEN_EXPERTS,
        "max_sequence_length pretraining_sequence_length max_position_embeddings": length,
        "sliding_window": sizes.window,
        "image_shape": (sizes.pixels, sizes.pixels, 3),
        "patch_size": (PATCH, PATCH),
    }
    known = inspect.signature(TASKS[name].backbone_cls.__init__).parameters
    arguments = {key: size for keys, size in values.items() for key in keys.split() if key in known}
    particular = {
        "albert": {"embedding_dim": sizes.width // 8},
        "gemma3": {
            "image_size": None,
            "use_post_ffw_norm": True,
            "use_post_attention_norm": True,
            "use_sliding_window_attention": True,
            "sliding_window_size": sizes.window,
        },
        "smollm3": {
            "attention_bias": False,
            "attention_dropout": 0.0,
            "rope_layer_enabled_list": [True] * sizes.layers,
            "layer_types": ["full_attention"] * sizes.layers,
            "mlp_bias": False,
            "layer_norm_epsilon": 1e-6,
            "rope_theta": 5e6,
            "partial_rotary_factor": 1.0,
        },
    }
    return arguments | particular.get(name, {})


def _batch(task: models.Task, sizes: Sizes, length: int) -> dict[str, np.ndarray]:
    if isinstance(task, models.ImageClassifier):
        return {
            "images": noise(sizes.rows, sizes.pixels, sizes.pixels, 3),
            "labels": classes(sizes),
        }
    tokens, is_real = padded_tokens(sizes, length)
    positions = np.arange(0, length, 7, dtype=np.int32)
    inputs = {
        "token_ids": tokens,
        "padding_mask": is_real,
        "segment_ids": np.zeros_like(tokens),
        "mask_positions": np.tile(positions, (sizes.rows, 1)),
        "encoder_token_ids": tokens[::-1],
        "encoder_padding_mask": is_real[::-1],
        "decoder_token_ids": tokens,
        "decoder_padding_mask": is_real,
    }
    if isinstance(task, models.MaskedLM):
        labels = tokens[:, positions]
    else:
        labels = np.pad(tokens[:, 1:], ((0, 0), (0, 1)))
    batch = {key: inputs[key].astype(np.int32) for key in task.input}
    return batch | {"labels": labels, "weights": (labels > 0).astype(np.float32)}
