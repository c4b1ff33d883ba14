"""The models of the benchmark, and the random third of them that is held out for one try."""

from harness.public.models import held_out

MODELS = {
    "transformers/resnet": "ResNet-50, 224² pixels",
    "keras_hub/convnext": "ConvNeXt-T, 224² pixels",
    "haiku/mobilenet": "MobileNet v1, 224² pixels",
    "diffusers/vae": "Stable Diffusion's VAE, 256² pixels",
    "diffusers/unet": "Stable Diffusion's U-Net, 64² latents",
    "pdequinox/unet": "the classic U-Net of width 64, 256² points",
    "transformers/whisper": "Whisper small, 30 s and 448 tokens",
    "transformers/bart": "BART base, 1,024 and 256 tokens",
    "transformers/clip": "CLIP B/32, with its contrastive loss",
    "keras_hub/pali_gemma": "PaliGemma 3B, 224² pixels and 128 tokens",
    "keras_hub/flux": "Flux, 19 + 38 blocks, 1,024 + 256 tokens",
    "graphcast/mesh": "GraphCast's network, 16 steps on 10,242 nodes",
    "haiku/egnn": "EGNN, 7 layers on 29 atoms",
    "haiku/evoformer": "AlphaFold's Evoformer, 48 blocks, 128 × 256 residues",
    "pdequinox/fno": "a Fourier neural operator, 4 blocks, 256² points",
    "pdequinox/dilated_resnet": "a dilated ResNet for PDEs, 4 blocks, 256² points",
    "force_fields/nequix": "Nequix, energy and forces of 64 atoms",
    "force_fields/jax_md": "JAX MD's graph network, energy and forces of 64 atoms",
}
"""Each model, with its realistic size."""
HELD_OUT = held_out(list(MODELS))
DEVELOPMENT = [model for model in MODELS if model not in HELD_OUT]
BY_HAND = ["transformers/resnet", "diffusers/vae", "pdequinox/unet", "pdequinox/fno"]
"""The models whose remat is compared with `jax.checkpoint` around each block."""
