"""Twenty PyTorch architectures at a tiny size, with a batch for each.

The list was fixed before `research.from_torch` had met any of them. Apart from their sizes, the
models keep their default settings.
"""

from collections.abc import Callable
from typing import NamedTuple

import diffusers
import peft
import timm
import torch
import torchvision
import transformers as hf

BATCH = 16
VOCABULARY = 96
SIZES = {
    "vocab_size": VOCABULARY,
    "hidden_size": 32,
    "intermediate_size": 64,
    "num_hidden_layers": 4,
    "num_attention_heads": 4,
}
GROUPED = SIZES | {"num_key_value_heads": 2, "head_dim": 8}
TOKENS = {"pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 2}
TWO_STACKS = TOKENS | {
    "vocab_size": VOCABULARY,
    "d_model": 32,
    "decoder_start_token_id": 1,
    **{f"{stack}_layers": 2 for stack in ("encoder", "decoder")},
    **{f"{stack}_attention_heads": 4 for stack in ("encoder", "decoder")},
    **{f"{stack}_ffn_dim": 64 for stack in ("encoder", "decoder")},
}

Batch = dict[str, torch.Tensor]


class Architecture(NamedTuple):
    """A model and the arguments of its call."""

    model: Callable[[], torch.nn.Module]
    batch: Callable[[], Batch]


def texts() -> Batch:
    """Returns tokens with padding on the right in one row, and on the left in another."""
    tokens = torch.randint(3, VOCABULARY, (BATCH, 16))
    mask = torch.ones_like(tokens)
    mask[0, 11:] = 0
    mask[1, :3] = 0
    labels = tokens.masked_fill(mask == 0, -100)
    return {"input_ids": tokens * mask, "attention_mask": mask, "labels": labels}


def spectrograms() -> Batch:
    """Returns a batch for Whisper."""
    return {"input_features": torch.randn(BATCH, 8, 32), "labels": texts()["labels"]}


def waveforms() -> Batch:
    """Returns a batch of sounds with classes."""
    return {"input_values": torch.randn(BATCH, 320), "labels": torch.randint(2, (BATCH,))}


def images() -> Batch:
    """Returns a batch for a classifier of images."""
    return {"x": torch.randn(BATCH, 3, 32, 32)}


def noisy_latents() -> Batch:
    """Returns a batch for a diffusion model with a text condition."""
    return {
        "sample": torch.randn(BATCH, 4, 8, 8),
        "timestep": torch.randint(1000, (BATCH,)),
        "encoder_hidden_states": torch.randn(BATCH, 6, 16),
    }


def of_transformers(name: str, batch: Callable[[], Batch] = texts, **sizes: object) -> Architecture:
    """Returns the class `name` of `transformers` with these settings."""
    kind = getattr(hf, name)
    return Architecture(lambda: kind(kind.config_class(**sizes)), batch)


def convnext() -> torch.nn.Module:
    """Returns timm's ConvNeXt."""
    return timm.create_model(
        "convnext_atto", depths=(1, 1, 4, 1), dims=(8, 16, 16, 32), num_classes=8
    )


def swin() -> torch.nn.Module:
    """Returns timm's Swin Transformer."""
    sizes = {"embed_dim": 16, "depths": (2, 2), "num_heads": (2, 4), "window_size": 4}
    return timm.models.SwinTransformer(img_size=32, patch_size=2, num_classes=8, **sizes)


def mobilenet() -> torch.nn.Module:
    """Returns torchvision's MobileNetV3."""
    return torchvision.models.mobilenet_v3_small(width_mult=0.25, num_classes=8)


def vision_transformer() -> torch.nn.Module:
    """Returns torchvision's ViT."""
    sizes = {"num_layers": 4, "num_heads": 4, "hidden_dim": 32, "mlp_dim": 64}
    return torchvision.models.VisionTransformer(image_size=32, patch_size=8, num_classes=8, **sizes)


def unet() -> torch.nn.Module:
    """Returns the U-Net of Stable Diffusion."""
    return diffusers.UNet2DConditionModel(
        block_out_channels=(16, 32),
        layers_per_block=1,
        down_block_types=("CrossAttnDownBlock2D", "DownBlock2D"),
        up_block_types=("UpBlock2D", "CrossAttnUpBlock2D"),
        cross_attention_dim=16,
        attention_head_dim=4,
        norm_num_groups=4,
    )


def dora() -> torch.nn.Module:
    """Returns a Qwen2 with peft's DoRA adapters."""
    base = hf.Qwen2ForCausalLM(hf.Qwen2Config(**SIZES, num_key_value_heads=2))
    adapter = peft.LoraConfig(
        r=4, use_dora=True, target_modules="all-linear", task_type="CAUSAL_LM"
    )
    return peft.get_peft_model(base, adapter)


ARCHITECTURES = {
    "Gemma 2": of_transformers("Gemma2ForCausalLM", **GROUPED, sliding_window=8),
    "Phi-3": of_transformers("Phi3ForCausalLM", **SIZES, **TOKENS),
    "GPT-NeoX": of_transformers("GPTNeoXForCausalLM", **SIZES),
    "Falcon": of_transformers(
        "FalconForCausalLM",
        vocab_size=VOCABULARY,
        hidden_size=32,
        num_hidden_layers=4,
        num_attention_heads=4,
    ),
    "OPT": of_transformers("OPTForCausalLM", **SIZES, ffn_dim=64, word_embed_proj_dim=32),
    "Mamba": of_transformers(
        "MambaForCausalLM", vocab_size=VOCABULARY, hidden_size=32, num_hidden_layers=4, state_size=4
    ),
    "Qwen3-MoE": of_transformers(
        "Qwen3MoeForCausalLM",
        **GROUPED,
        num_experts=4,
        num_experts_per_tok=2,
        moe_intermediate_size=16,
    ),
    "gpt-oss": of_transformers(
        "GptOssForCausalLM", **GROUPED, num_local_experts=4, num_experts_per_tok=2, sliding_window=8
    ),
    "DeBERTa-v2": of_transformers(
        "DebertaV2ForMaskedLM", **SIZES, relative_attention=True, pos_att_type=["p2c", "c2p"]
    ),
    "ModernBERT": of_transformers(
        "ModernBertForMaskedLM",
        **SIZES,
        **TOKENS,
        cls_token_id=1,
        sep_token_id=2,
        local_attention=8,
    ),
    "ELECTRA": of_transformers("ElectraForMaskedLM", **SIZES, embedding_size=16),
    "Pegasus": of_transformers("PegasusForConditionalGeneration", **TWO_STACKS),
    "Whisper": of_transformers(
        "WhisperForConditionalGeneration",
        spectrograms,
        **TWO_STACKS,
        num_mel_bins=8,
        max_source_positions=16,
    ),
    "HuBERT": of_transformers(
        "HubertForSequenceClassification",
        waveforms,
        **SIZES,
        conv_dim=(16, 16),
        conv_stride=(5, 2),
        conv_kernel=(10, 3),
        num_conv_pos_embeddings=8,
        num_conv_pos_embedding_groups=2,
    ),
    "ConvNeXt": Architecture(convnext, images),
    "Swin": Architecture(swin, images),
    "MobileNetV3": Architecture(mobilenet, images),
    "ViT": Architecture(vision_transformer, images),
    "U-Net": Architecture(unet, noisy_latents),
    "Qwen2 with DoRA": Architecture(dora, texts),
}
