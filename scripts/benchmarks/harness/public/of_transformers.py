"""The Flax models of `transformers`, each with its usual head.

Decoders drop their last logits, and take integer labels. Masked and sequence-to-sequence models
take one-hot labels, as in that library's training examples.
"""

import contextlib
from collections.abc import Callable
from importlib import import_module

import jax
import jax.numpy as jnp
import numpy as np
import optax
import transformers
from transformers import FlaxPreTrainedModel, PretrainedConfig

from harness.public.problem import CLASSES, PATCH, Problem, Sizes, classes, noise, padded_tokens
from research import Tree

DECODERS = "bloom gemma gpt2 gpt_neo gptj llama mistral opt xglm"
ENCODERS = "albert bert big_bird distilbert electra roberta roformer"
OF_IMAGES = "beit dinov2 vit"


class _EarlierNumPy:
    """`jax.numpy` for T5 and LongT5, which call `clip` with a keyword that JAX has renamed."""

    def __getattr__(self, name: str) -> object:
        return getattr(jnp, name)

    def clip(self, array: jax.Array, a_max: int) -> jax.Array:
        return jnp.clip(array, max=a_max)


def problem(name: str, sizes: Sizes) -> Problem:
    """Returns the problem of the model whose `model_type` is `name`."""
    if name in DECODERS.split():
        return _causal(name, sizes)
    if name in ENCODERS.split():
        return _masked(name, sizes)
    if name in OF_IMAGES.split():
        return _classifier(name, sizes)
    if name == "clip":
        return _clip(sizes)
    if name == "wav2vec2":
        return _wav2vec2(sizes)
    return _sequence_to_sequence(name, sizes)


def _configuration(name: str, sizes: Sizes, tokens: int) -> PretrainedConfig:
    """Returns the model's default configuration, with those of the `sizes` that it knows."""
    values = {
        "num_hidden_layers num_layers num_decoder_layers": sizes.layers,
        "encoder_layers decoder_layers": sizes.layers,
        "hidden_size embedding_size word_embed_proj_dim output_hidden_size": sizes.width,
        "intermediate_size ffn_dim d_ff hidden_dim": 4 * sizes.width,
        "encoder_ffn_dim decoder_ffn_dim": 4 * sizes.width,
        "num_attention_heads encoder_attention_heads decoder_attention_heads": sizes.heads,
        "num_key_value_heads": sizes.heads if name == "gemma" else sizes.key_heads,
        "head_dim d_kv": sizes.head_width,
        "rotary_dim": sizes.head_width // 2,
        "vocab_size": sizes.vocabulary,
        "max_position_embeddings": tokens + 2 * (name == "roberta"),  # its positions start at 2
        "max_source_positions max_target_positions": tokens,
        "sliding_window window_size": sizes.window,
        "image_size": sizes.pixels,
        "patch_size": PATCH,
        "attention_layers": ["global", "local"] * (sizes.layers // 2),
        "pad_token_id": 0,
    }
    config = transformers.AutoConfig.for_model(name)
    for keys, value in values.items():
        for key in keys.split():
            if hasattr(config, key):
                with contextlib.suppress(AttributeError):  # some are computed from the others
                    setattr(config, key, value)
    if name == "big_bird":  # its sparse form draws blocks with NumPy while it is traced
        config.attention_type = "original_full"
    return config


def _initializer(model: FlaxPreTrainedModel) -> Callable[[], Tree]:
    return lambda: model.init_weights(jax.random.key(0), model.input_shape)


def _one_hot_loss(logits: jax.Array, labels: jax.Array, counts: jax.Array) -> jax.Array:
    losses = optax.softmax_cross_entropy(logits, jax.nn.one_hot(labels, logits.shape[-1]))
    return (losses * counts).sum() / counts.sum()


def _causal(name: str, sizes: Sizes) -> Problem:
    length = sizes.decoder_tokens
    config = _configuration(name, sizes, length)
    model = transformers.FlaxAutoModelForCausalLM.from_config(config, _do_init=False)
    tokens, is_real = padded_tokens(sizes, length)
    batch = {"input_ids": tokens, "attention_mask": is_real.astype(np.int32)}

    def loss(parameters: Tree, batch: Tree) -> jax.Array:
        logits = model(**batch, params=parameters).logits
        labels = batch["input_ids"][:, 1:]
        losses = optax.softmax_cross_entropy_with_integer_labels(logits[:, :-1], labels)
        return losses.mean(where=batch["attention_mask"][:, 1:] > 0)

    return Problem(loss, _initializer(model), batch, length, sizes.layers, predictions=length)


def _masked(name: str, sizes: Sizes) -> Problem:
    length = sizes.encoder_tokens
    config = _configuration(name, sizes, length)
    model = transformers.FlaxAutoModelForMaskedLM.from_config(config, _do_init=False)
    tokens, is_real = padded_tokens(sizes, length)
    is_masked = is_real & (np.arange(length) % 7 == 0)
    batch = {
        "input_ids": np.where(is_masked, 1, tokens),
        "attention_mask": is_real.astype(np.int32),
        "labels": np.where(is_masked, tokens, -100),
    }

    def loss(parameters: Tree, batch: Tree) -> jax.Array:
        logits = model(batch["input_ids"], batch["attention_mask"], params=parameters).logits
        return _one_hot_loss(logits, batch["labels"], batch["labels"] > 0)

    return Problem(loss, _initializer(model), batch, length, sizes.layers, predictions=length)


def _sequence_to_sequence(name: str, sizes: Sizes) -> Problem:
    length = sizes.encoder_tokens
    config = _configuration(name, sizes, length)
    if name in ("t5", "longt5"):
        import_module(f"transformers.models.{name}.modeling_flax_{name}").jnp = _EarlierNumPy()
    labels, is_label = padded_tokens(sizes, length, seed=1)
    batch = {
        "labels": labels,
        "decoder_input_ids": np.roll(labels, 1, axis=1),
        "decoder_attention_mask": is_label.astype(np.int32),
    }
    if name == "whisper":
        kind = transformers.FlaxAutoModelForSpeechSeq2Seq
        batch["input_features"] = noise(sizes.rows, config.num_mel_bins, 2 * length)
    else:
        kind = transformers.FlaxAutoModelForSeq2SeqLM
        tokens, is_real = padded_tokens(sizes, length)
        batch |= {"input_ids": tokens, "attention_mask": is_real.astype(np.int32)}
    model = kind.from_config(config, _do_init=False)

    def loss(parameters: Tree, batch: Tree) -> jax.Array:
        inputs = {key: array for key, array in batch.items() if key != "labels"}
        logits = model(**inputs, params=parameters).logits
        return _one_hot_loss(logits, batch["labels"], batch["decoder_attention_mask"])

    return Problem(loss, _initializer(model), batch, length, 3 * sizes.layers, predictions=length)


def _classifier(name: str, sizes: Sizes) -> Problem:
    config = _configuration(name, sizes, sizes.patches**2)
    config.num_labels = CLASSES
    if name == "beit":  # as in the published BEiT, but not in the default configuration
        config.use_relative_position_bias = True
    model = transformers.FlaxAutoModelForImageClassification.from_config(config, _do_init=False)
    batch = {"images": noise(sizes.rows, 3, sizes.pixels, sizes.pixels), "labels": classes(sizes)}

    def loss(parameters: Tree, batch: Tree) -> jax.Array:
        logits = model(batch["images"], params=parameters).logits
        return optax.softmax_cross_entropy_with_integer_labels(logits, batch["labels"]).mean()

    return Problem(loss, _initializer(model), batch, sizes.patches**2, sizes.layers)


def contrastive_loss(logits: jax.Array) -> jax.Array:
    """Returns the loss of CLIP for `logits` [texts, images]."""
    by_text = jnp.diag(jax.nn.log_softmax(logits, axis=1))
    by_image = jnp.diag(jax.nn.log_softmax(logits, axis=0))
    return -(by_text + by_image).mean() / 2


def _clip(sizes: Sizes) -> Problem:
    length = sizes.patches**2
    config = transformers.CLIPConfig(
        text_config=_configuration("clip_text_model", sizes, length).to_dict(),
        vision_config=_configuration("clip_vision_model", sizes, length).to_dict(),
        projection_dim=sizes.width,
    )
    config.text_config.eos_token_id = 2  # the published models then pool at the largest token
    model = transformers.FlaxCLIPModel(config, _do_init=False)
    tokens, is_real = padded_tokens(sizes, length)
    batch = {
        "input_ids": tokens,
        "attention_mask": is_real.astype(np.int32),
        "pixel_values": noise(sizes.rows, 3, sizes.pixels, sizes.pixels),
    }

    def loss(parameters: Tree, batch: Tree) -> jax.Array:
        return contrastive_loss(model(**batch, params=parameters).logits_per_text)

    return Problem(loss, _initializer(model), batch, length, 2 * sizes.layers)


def _wav2vec2(sizes: Sizes) -> Problem:
    length = sizes.encoder_tokens
    config = _configuration("wav2vec2", sizes, length)
    config.vocab_size = 32  # characters
    config.conv_dim = [sizes.width // 2] * len(config.conv_dim)
    config.do_stable_layer_norm = True  # Flax has only this variant
    config.feat_extract_norm = "layer"
    model = transformers.FlaxWav2Vec2ForCTC(config, _do_init=False)
    samples = 320 * length + 80  # a frame has 400 samples, and the next one starts 320 later
    _, is_real = padded_tokens(sizes, samples)
    batch = {
        "input_values": noise(sizes.rows, samples),
        "attention_mask": is_real.astype(np.int32),
        "labels": 1 + padded_tokens(sizes, length // 8)[0] % (config.vocab_size - 1),
    }

    def loss(parameters: Tree, batch: Tree) -> jax.Array:
        logits = model(batch["input_values"], batch["attention_mask"], params=parameters).logits
        is_padding = 1.0 - batch["attention_mask"][:, 399::320]  # the last sample of each frame
        labels = batch["labels"]
        return optax.ctc_loss(logits, is_padding, labels, jnp.zeros(labels.shape)).mean()

    return Problem(loss, _initializer(model), batch, length, sizes.layers)
