"""Flax models of `transformers`."""

import jax
import numpy as np
import transformers
from transformers.models.resnet.modeling_flax_resnet import FlaxResNetBottleNeckLayer

from harness.architectures.problem import Input, Problem, cross_entropy
from harness.public.of_transformers import contrastive_loss
from research import Tree


def resnet(is_small: bool) -> Problem:
    """Classifies images. Only the small model has fixed statistics in its BatchNorm."""
    small = {"embedding_size": 8, "hidden_sizes": [16, 32], "depths": [1, 2]}
    config = transformers.ResNetConfig(num_labels=1000, **(small if is_small else {}))
    model = transformers.FlaxResNetForImageClassification(config, _do_init=False)
    shapes = model.params_shape_tree
    statistics = jax.tree.map_with_path(
        lambda path, array: np.full(array.shape, path[-1].key == "var", array.dtype),
        shapes["batch_stats"],
    )

    def loss(parameters: Tree, batch: Tree) -> jax.Array:
        variables = {"params": parameters, "batch_stats": statistics}
        if is_small:
            output = model(batch["images"], variables)
        else:
            output, _ = model(batch["images"], variables, train=True)
        return cross_entropy(output.logits, batch["labels"])

    side = 16 if is_small else 224
    inputs = {"images": Input((3, side, side)), "labels": Input((), config.num_labels)}
    blocks = (FlaxResNetBottleNeckLayer,)
    return Problem(loss, shapes["params"], inputs, rows=64, blocks=blocks)


def whisper(is_small: bool) -> Problem:
    """Transcribes a spectrogram."""
    config = transformers.WhisperConfig(**_sizes(is_small, layers=12))
    if is_small:
        config.update({"max_source_positions": 12, "max_target_positions": 8})
    model = transformers.FlaxWhisperForConditionalGeneration(config, _do_init=False)
    sound = Input((config.num_mel_bins, 2 * config.max_source_positions))
    return _sequence_to_sequence(model, sound, config.max_target_positions)


def bart(is_small: bool) -> Problem:
    """Summarizes a text."""
    config = transformers.BartConfig(**_sizes(is_small, layers=6))
    model = transformers.FlaxBartForConditionalGeneration(config, _do_init=False)
    text = Input((12 if is_small else 1024,), config.vocab_size)
    return _sequence_to_sequence(model, text, 8 if is_small else 256)


def _sizes(is_small: bool, layers: int) -> dict[str, int]:
    sizes = {"d_model": 16, "vocab_size": 64} if is_small else {"d_model": 768}
    for half in "encoder", "decoder":
        sizes[f"{half}_layers"] = 2 if is_small else layers
        sizes[f"{half}_attention_heads"] = 2 if is_small else 12
        sizes[f"{half}_ffn_dim"] = 4 * sizes["d_model"]
    return sizes


def _sequence_to_sequence(
    model: transformers.FlaxPreTrainedModel, source: Input, length: int
) -> Problem:
    def loss(parameters: Tree, batch: Tree) -> jax.Array:
        output = model(batch["source"], decoder_input_ids=batch["tokens"], params=parameters)
        return cross_entropy(output.logits, batch["labels"])

    tokens = Input((length,), model.config.vocab_size)
    inputs = {"source": source, "tokens": tokens, "labels": tokens}
    return Problem(loss, model.params_shape_tree, inputs, rows=4)


def clip(is_small: bool) -> Problem:
    """Matches all images of a batch with their texts."""
    config = transformers.CLIPConfig()
    text = config.text_config
    vision = config.vision_config
    text.eos_token_id = 2  # the published models then pool at the largest token
    if is_small:
        tower = {"hidden_size": 16, "intermediate_size": 32}
        tower |= {"num_hidden_layers": 2, "num_attention_heads": 2}
        text.update(tower | {"vocab_size": 64, "max_position_embeddings": 8})
        vision.update(tower | {"image_size": 8, "patch_size": 4})
        config.projection_dim = 16
    model = transformers.FlaxCLIPModel(config, _do_init=False)

    def loss(parameters: Tree, batch: Tree) -> jax.Array:
        return contrastive_loss(model(**batch, params=parameters).logits_per_text)

    inputs = {
        "input_ids": Input((text.max_position_embeddings,), text.vocab_size),
        "pixel_values": Input((3, vision.image_size, vision.image_size)),
    }
    return Problem(loss, model.params_shape_tree, inputs, rows=64)
