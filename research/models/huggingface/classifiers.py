"""The pretrained classifiers: their settings, and the names of their layers in the files."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from PIL import Image

from research.base.framing import resize_and_crop
from research.base.optional_packages import quiet_transformers
from research.errors import UserError, in_one_line
from research.models.classifiers import (
    BertConfig,
    ClassifierConfig,
    ImageNetResNetConfig,
    ViTConfig,
)
from research.models.huggingface.config_json import Settings, completed
from research.models.huggingface.tensors import read_json

TIMM_RESNETS = {
    "resnet18": ((2, 2, 2, 2), False),
    "resnet34": ((3, 4, 6, 3), False),
    "resnet50": ((3, 4, 6, 3), True),
    "resnet101": ((3, 4, 23, 3), True),
    "resnet152": ((3, 8, 36, 3), True),
}
"""The blocks of each stage, and whether they are bottlenecks."""

HALVES = (0.5, 0.5, 0.5)
"""Mean and deviation of the pixels for a model without a processor."""

PLAIN_PROCESSOR = "save a `transformers.BitImageProcessor` of your choice into a copy of the folder"

LAYER_PARTS = (
    *("attention.query", "attention.key", "attention.value", "attention.output"),
    *("attention_norm", "mlp.up", "mlp.down", "mlp_norm"),
)
VIT_PARTS = (
    *(f"attention.attention.{name}" for name in ("query", "key", "value")),
    *("attention.output.dense", "layernorm_before", "intermediate.dense", "output.dense"),
    "layernorm_after",
)
BERT_PARTS = (
    *(f"attention.self.{name}" for name in ("query", "key", "value")),
    *("attention.output.dense", "attention.output.LayerNorm", "intermediate.dense"),
    *("output.dense", "output.LayerNorm"),
)
DISTILBERT_PARTS = (
    *(f"attention.{name}_lin" for name in ("q", "k", "v", "out")),
    *("sa_layer_norm", "ffn.lin1", "ffn.lin2", "output_layer_norm"),
)


class Classifier(NamedTuple):
    """The description of a pretrained classifier."""

    config: ClassifierConfig
    """The model, without the settings of its image processor."""
    names: dict[str, str]
    """Names in the files by the paths of our layers and single parameters. A path that ends with
    `.statistics` names the BatchNorm after a convolution."""
    architecture: str | None
    """Class of `transformers` that reads an export (None: the model is one of `timm`)."""


def read_classifier(folder: Path) -> Classifier | None:
    """Returns the classifier in `folder`, or None for a model of another kind.

    Raises UserError for settings that our modules do not support.
    """
    settings = Settings(read_json(folder / "config.json"), folder / "config.json")
    kind = str(settings.get("model_type", "timm_wrapper" if settings.get("architecture") else ""))
    if kind == "timm_wrapper":
        return _timm_resnet(settings)
    if kind not in CLASSIFIERS:
        return None
    return CLASSIFIERS[kind](Settings(completed(settings.values), settings.path))


# Images -------------------------------------------------------------------------------------------


def _timm_resnet(settings: Settings) -> Classifier:
    depths, bottleneck = TIMM_RESNETS[settings.require("architecture", *TIMM_RESNETS)]
    settings.require("model_args", None)
    pixels = settings.inner("pretrained_cfg") or settings
    config = ImageNetResNetConfig(
        depths=depths,
        widths=tuple((256 if bottleneck else 64) << stage for stage in range(4)),
        bottleneck=bottleneck,
        size=pixels.get("input_size", [224])[-1],
        crop=pixels.number("crop_pct", 0.875),
        interpolation=pixels.require("interpolation", "bicubic", "bilinear"),
        mean=tuple(pixels.get("mean", ImageNetResNetConfig.mean)),
        deviation=tuple(pixels.get("std", ImageNetResNetConfig.deviation)),
    )

    def layer(stage: int, block: int, number: int | None) -> tuple[str, str]:
        name = f"layer{stage + 1}.{block}"
        if number is None:
            return f"{name}.downsample.0", f"{name}.downsample.1"
        return f"{name}.conv{number + 1}", f"{name}.bn{number + 1}"

    return Classifier(config, _resnet_names(config, ("conv1", "bn1"), layer, "fc"), None)


def _resnet(settings: Settings) -> Classifier:
    settings.require("num_channels", 3)
    settings.require("hidden_act", "relu")
    settings.require("downsample_in_first_stage", False)
    settings.require("downsample_in_bottleneck", False)
    config = ImageNetResNetConfig(
        depths=tuple(settings.get("depths")),
        widths=tuple(settings.get("hidden_sizes")),
        stem_width=settings.positive_int("embedding_size"),
        bottleneck=settings.require("layer_type", "bottleneck", "basic") == "bottleneck",
        mean=HALVES,
        deviation=HALVES,
    )

    def pair(name: str) -> tuple[str, str]:
        return f"resnet.{name}.convolution", f"resnet.{name}.normalization"

    def layer(stage: int, block: int, number: int | None) -> tuple[str, str]:
        last = "shortcut" if number is None else f"layer.{number}"
        return pair(f"encoder.stages.{stage}.layers.{block}.{last}")

    names = _resnet_names(config, pair("embedder.embedder"), layer, "classifier.1")
    return Classifier(config, names, "ResNetForImageClassification")


def _resnet_names(
    config: ImageNetResNetConfig,
    stem: tuple[str, str],
    layer: Callable[[int, int, int | None], tuple[str, str]],
    head: str,
) -> dict[str, str]:
    """`stem` and `layer` give the names of a convolution and its BatchNorm (None: a shortcut)."""
    pairs = {"stem": stem}
    for stage, depth in enumerate(config.depths):
        pairs[f"stages.{stage}.0.shortcut"] = layer(stage, 0, None)
        for block in range(depth):
            for number in range(3 if config.bottleneck else 2):
                pairs[f"stages.{stage}.{block}.layers.{number}"] = layer(stage, block, number)
    names = {"head": head}
    for path, (convolution, norm) in pairs.items():
        names |= {f"{path}.convolution": convolution, f"{path}.statistics": norm, path: norm}
    return names


def _vit(settings: Settings) -> Classifier:
    settings.require("num_channels", 3)
    settings.require("qkv_bias", True)
    size = settings.positive_int("image_size")
    patch = settings.positive_int("patch_size")
    config = ViTConfig(patch=patch, grid=size // patch, size=size, **_encoder(settings))
    config = replace(config, crop=None, interpolation="bilinear", mean=HALVES, deviation=HALVES)
    names = {
        "patches": "vit.embeddings.patch_embeddings.projection",
        "class_token": "vit.embeddings.cls_token",
        "positions": "vit.embeddings.position_embeddings",
        "norm": "vit.layernorm",
        "head": "classifier",
        **_layer_names(config.layers, "vit.encoder.layer", VIT_PARTS),
    }
    return Classifier(config, names, "ViTForImageClassification")


def read_preprocessing(folder: Path) -> dict[str, Any]:
    """Returns the settings with which we give an example the pixels of the image processor in
    `folder`. Raises UserError if there are none, or if `transformers` cannot use the processor."""
    path = folder / "preprocessor_config.json"
    read_json(path)  # for its errors
    quiet_transformers()
    from transformers import AutoImageProcessor

    example = Image.fromarray(np.random.default_rng(0).integers(256, size=(90, 121, 3), dtype="u1"))
    try:
        processor = AutoImageProcessor.from_pretrained(
            folder, backend="pil", trust_remote_code=False
        )
        expected = np.asarray(processor(example)["pixel_values"][0]).transpose(1, 2, 0)
    except Exception as error:  # each processor fails in its own way
        problem = f"`transformers` cannot use {path} ({in_one_line(error)})"
        raise UserError(f"{problem}: {PLAIN_PROCESSOR}") from error
    size = len(expected)
    mean = np.broadcast_to(processor.image_mean if processor.do_normalize else 0.0, 3)
    deviation = np.broadcast_to(processor.image_std if processor.do_normalize else 1.0, 3)
    interpolation = "bilinear" if processor.resample == Image.Resampling.BILINEAR else "bicubic"
    # Each family has its own rule for the crop, so we try all. A run rounds `size / crop` down, so
    # the halves reach the sides that a rounding error skips.
    crops = [None, getattr(processor, "crop_pct", None)]
    crops += [size / (halves / 2) for halves in range(2 * size, 3 * size)]
    for crop in crops:
        shorter_side = None if crop is None else int(size / crop)
        framed = resize_and_crop(example, shorter_side, size, interpolation)
        pixels = (np.asarray(framed) / 255 - mean) / deviation
        if pixels.shape == expected.shape and np.allclose(pixels, expected, atol=1e-3):
            return {
                "size": size,
                "crop": crop,
                "interpolation": interpolation,
                "mean": tuple(mean.tolist()),
                "deviation": tuple(deviation.tolist()),
            }
    raise UserError(
        f"the processor in {path} does more than to stretch or crop an image, and to normalize it: "
        f"{PLAIN_PROCESSOR}"
    )


# Texts --------------------------------------------------------------------------------------------


def _bert(settings: Settings) -> Classifier:
    settings.require("position_embedding_type", "absolute")
    settings.require("is_decoder", False)
    kind = settings.get("model_type")
    family: Any = "bert" if kind == "bert" else "roberta"
    config = BertConfig(
        family=family,
        vocabulary_size=settings.positive_int("vocab_size"),
        positions=settings.positive_int("max_position_embeddings"),
        segments=settings.positive_int("type_vocab_size"),
        padding=settings.get("pad_token_id", 0 if kind == "bert" else 1),
        **_encoder(settings),
    )
    names = {
        **_embedding_names(family),
        "segments": f"{family}.embeddings.token_type_embeddings.weight",
        "pooler": "bert.pooler.dense" if kind == "bert" else "classifier.dense",
        "head": "classifier" if kind == "bert" else "classifier.out_proj",
        **_layer_names(config.layers, f"{family}.encoder.layer", BERT_PARTS),
    }
    prefix = {"bert": "Bert", "roberta": "Roberta", "xlm-roberta": "XLMRoberta"}[kind]
    return Classifier(config, names, f"{prefix}ForSequenceClassification")


def _distilbert(settings: Settings) -> Classifier:
    settings.require("activation", "gelu")
    config = BertConfig(
        family="distilbert",
        layers=settings.positive_int("n_layers"),
        width=settings.positive_int("dim"),
        heads=settings.positive_int("n_heads"),
        hidden=settings.positive_int("hidden_dim"),
        dropout=settings.number("dropout"),
        attention_dropout=settings.number("attention_dropout"),
        vocabulary_size=settings.positive_int("vocab_size"),
        positions=settings.positive_int("max_position_embeddings"),
        segments=0,
        padding=settings.get("pad_token_id", 0),
    )
    names = {
        **_embedding_names("distilbert"),
        "pooler": "pre_classifier",
        "head": "classifier",
        **_layer_names(config.layers, "distilbert.transformer.layer", DISTILBERT_PARTS),
    }
    return Classifier(config, names, "DistilBertForSequenceClassification")


def _embedding_names(family: str) -> dict[str, str]:
    return {
        "embedding": f"{family}.embeddings.word_embeddings.weight",
        "positions": f"{family}.embeddings.position_embeddings.weight",
        "norm": f"{family}.embeddings.LayerNorm",
    }


def _encoder(settings: Settings) -> dict[str, Any]:
    settings.require("hidden_act", "gelu")
    return {
        "layers": settings.positive_int("num_hidden_layers"),
        "width": settings.positive_int("hidden_size"),
        "heads": settings.positive_int("num_attention_heads"),
        "hidden": settings.positive_int("intermediate_size"),
        "epsilon": settings.number("layer_norm_eps"),
        "dropout": settings.number("hidden_dropout_prob"),
        "attention_dropout": settings.number("attention_probs_dropout_prob"),
    }


def _layer_names(layers: int, prefix: str, parts: tuple[str, ...]) -> dict[str, str]:
    return {
        f"layers.{layer}.{ours}": f"{prefix}.{layer}.{theirs}"
        for layer in range(layers)
        for ours, theirs in zip(LAYER_PARTS, parts, strict=True)
    }


CLASSIFIERS: dict[str, Callable[[Settings], Classifier]] = {
    "resnet": _resnet,
    "vit": _vit,
    "bert": _bert,
    "roberta": _bert,
    "xlm-roberta": _bert,
    "distilbert": _distilbert,
}
"""Readers by the `model_type` of a `config.json`."""
