"""Tiny models of `transformers` with a batch each, for `torch_training.py`. None has dropout."""

from collections.abc import Callable

import torch
import transformers

Batch = dict[str, torch.Tensor]
Model = tuple[torch.nn.Module, Batch]

STATIC = ("image_grid_thw", "mm_token_type_ids")
"""The inputs from which Qwen-VL computes shapes."""
SIZES = {"hidden_size": 32, "intermediate_size": 32, "num_attention_heads": 2}
ENCODER = SIZES | {"num_hidden_layers": 2}
DECODER = ENCODER | {"vocab_size": 64, "num_key_value_heads": 2, "pad_token_id": 0}
IMAGES = ENCODER | {"image_size": 16, "patch_size": 8}
NO_DROPOUT = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
IMAGE, START = 63, 62
"""The token that stands for a patch, and the one before an image."""


def text(num_patches: int = 0) -> Batch:
    """Returns two texts, which have an image of `num_patches` after their first token."""
    tokens = torch.randint(3, 60, (2, 12))
    if num_patches:
        tokens[:, 0] = START
        tokens[:, 1 : 1 + num_patches] = IMAGE
    return {"input_ids": tokens, "labels": tokens.masked_fill(tokens >= START, -100)}


def images(size: int = 16) -> Batch:
    """Returns two random images."""
    return {"pixel_values": torch.randn(2, 3, size, size)}


def language_model(family: str, **settings: object) -> Model:
    """Returns a causal language model."""
    config = transformers.AutoConfig.for_model(family, **DECODER | settings)
    return transformers.AutoModelForCausalLM.from_config(config), text()


def qwen_vl(family: str, **vision: object) -> Model:
    """Returns a Qwen-VL with two images of other shapes."""
    rope = {"rope_type": "default", "rope_theta": 10_000.0, "mrope_section": [2, 3, 3]}
    config = transformers.AutoConfig.for_model(
        family,
        text_config=DECODER | {"rope_parameters": rope},
        vision_config={"depth": 2, "hidden_size": 32, "num_heads": 2, "patch_size": 2} | vision,
        image_token_id=IMAGE,
        vision_start_token_id=START,
    )
    batch = text(num_patches=6)
    batch["pixel_values"] = torch.randn(48, 24)
    batch["image_grid_thw"] = torch.tensor([[1, 4, 6], [1, 6, 4]])
    batch["mm_token_type_ids"] = (batch["input_ids"] == IMAGE).long()
    return transformers.AutoModelForImageTextToText.from_config(config), batch


def with_vision_tower(family: str, vision: str, language: str, **settings: object) -> Model:
    """Returns a language model that reads the four patches of an encoder."""
    config = transformers.AutoConfig.for_model(
        family,
        vision_config=IMAGES | {"model_type": vision, "projection_dim": 32},
        text_config=DECODER | {"model_type": language, "head_dim": 16},
        image_token_index=IMAGE,
        **settings,
    )
    return transformers.AutoModelForImageTextToText.from_config(config), text(4) | images()


def paligemma() -> Model:
    """Returns a PaliGemma, whose image is the prefix."""
    sizes = {"projection_dim": 32, "hidden_size": 32, "vocab_size": 64}
    module, batch = with_vision_tower("paligemma", "siglip_vision_model", "gemma", **sizes)
    return module, batch | {"token_type_ids": (batch["labels"] >= 0).long()}


def detector(family: str, **settings: object) -> Model:
    """Returns a detector without labels, since its own loss matches boxes in SciPy."""
    backbone = transformers.ResNetConfig(
        embedding_size=8, hidden_sizes=[8], depths=[1], out_features=["stage1"]
    )
    for part in ("encoder", "decoder"):
        settings |= {f"{part}_layers": 2, f"{part}_ffn_dim": 32, f"{part}_attention_heads": 2}
    config = transformers.AutoConfig.for_model(
        family, backbone_config=backbone, d_model=32, num_queries=4, dropout=0.0, **settings
    )
    return transformers.AutoModelForObjectDetection.from_config(config), images()


def speech(family: str) -> Model:
    """Returns a speech model with its CTC loss."""
    rates = ("hidden_dropout", "activation_dropout", "attention_dropout", "final_dropout")
    config = transformers.AutoConfig.for_model(
        family,
        **ENCODER | dict.fromkeys((*rates, "layerdrop"), 0.0),
        vocab_size=16,
        conv_dim=(8,),
        conv_stride=(4,),
        conv_kernel=(8,),
        num_conv_pos_embeddings=4,
        num_conv_pos_embedding_groups=2,
        apply_spec_augment=False,
        ctc_loss_reduction="mean",
    )
    batch = {"input_values": torch.randn(2, 100), "labels": torch.randint(1, 16, (2, 5))}
    return transformers.AutoModelForCTC.from_config(config), batch


def mpnet() -> Model:
    """Returns an encoder that predicts tokens."""
    config = transformers.MPNetConfig(**ENCODER, **NO_DROPOUT, vocab_size=64)
    return transformers.MPNetForMaskedLM(config), text()


def beit() -> Model:
    """Returns a classifier with a relative position bias."""
    config = transformers.BeitConfig(**IMAGES, drop_path_rate=0.0, use_relative_position_bias=True)
    labels = torch.tensor([0, 1])
    return transformers.BeitForImageClassification(config), images() | {"labels": labels}


def segformer() -> Model:
    """Returns a model that labels each pixel."""
    config = transformers.SegformerConfig(
        depths=[1] * 4,
        hidden_sizes=[8] * 4,
        num_attention_heads=[1] * 4,
        decoder_hidden_size=8,
        drop_path_rate=0.0,
        classifier_dropout_prob=0.0,
        num_labels=3,
    )
    labels = torch.randint(3, (2, 32, 32))
    return transformers.SegformerForSemanticSegmentation(config), images(32) | {"labels": labels}


DEVELOPMENT: dict[str, Callable[[], Model]] = {
    "DETR": lambda: detector("detr"),
    "wav2vec2": lambda: speech("wav2vec2"),
    "Qwen2-VL": lambda: qwen_vl("qwen2_vl", embed_dim=16),
}
"""The models for which guards and static inputs were written."""

HELD_OUT: dict[str, Callable[[], Model]] = {
    "Qwen2.5-VL": lambda: qwen_vl(
        "qwen2_5_vl",
        intermediate_size=32,
        out_hidden_size=32,
        window_size=8,
        fullatt_block_indexes=[1],
    ),
    "LLaVA": lambda: with_vision_tower("llava", "clip_vision_model", "llama"),
    "PaliGemma": paligemma,
    "Deformable-DETR": lambda: detector("deformable_detr", num_feature_levels=1),
    "WavLM": lambda: speech("wavlm"),
    "OLMo2": lambda: language_model("olmo2"),
    "GPT-J": lambda: language_model("gptj", rotary_dim=8),
    "Granite-MoE": lambda: language_model("granitemoe", num_local_experts=4),
    "LFM2": lambda: language_model("lfm2", layer_types=["conv", "full_attention"]),
    "MPNet": mpnet,
    "BEiT": beit,
    "SegFormer": segformer,
}
"""These were listed before the converter had met any of them."""
