"""The Flax models of Stable Diffusion 1. Their random draws are a part of the batch."""

import jax
from diffusers.models import vae_flax
from diffusers.models.unets.unet_2d_condition_flax import FlaxUNet2DConditionModel

from harness.architectures.problem import Input, Problem, squared_error
from research import Tree


def vae(is_small: bool) -> Problem:
    """Reconstructs images, with a penalty on the KL divergence."""
    widths = (8,) if is_small else (128, 256, 512, 512)
    model = vae_flax.FlaxAutoencoderKL(
        down_block_types=("DownEncoderBlock2D",) * len(widths),
        up_block_types=("UpDecoderBlock2D",) * len(widths),
        block_out_channels=widths,
        layers_per_block=1 if is_small else 2,
        norm_num_groups=2 if is_small else 32,
    )

    def loss(parameters: Tree, batch: Tree) -> jax.Array:
        variables = {"params": parameters}
        posterior = model.apply(variables, batch["images"], method="encode").latent_dist
        latents = posterior.mean + posterior.std * batch["noise"]
        images = model.apply(variables, latents, method="decode").sample
        return squared_error(images, batch["images"]) + 1e-6 * posterior.kl().mean()

    side = 6 if is_small else 256
    latent_side = side // 2 ** (len(widths) - 1)
    inputs = {"images": Input((3, side, side)), "noise": Input((latent_side, latent_side, 4))}
    parameters = jax.eval_shape(model.init_weights, jax.random.key(0))
    blocks = (vae_flax.FlaxResnetBlock2D, vae_flax.FlaxAttentionBlock)
    return Problem(loss, parameters, inputs, rows=8, blocks=blocks)


def unet(is_small: bool) -> Problem:
    """Predicts the noise in latents, given a time and a text."""
    model = FlaxUNet2DConditionModel(sample_size=64, cross_attention_dim=768)
    if is_small:
        model = FlaxUNet2DConditionModel(
            sample_size=4,
            cross_attention_dim=16,
            down_block_types=("CrossAttnDownBlock2D", "DownBlock2D"),
            mid_block_type=None,
            up_block_types=("UpBlock2D", "UpBlock2D"),
            block_out_channels=(64, 64),  # two channels for each group of a norm
            layers_per_block=1,
        )

    def loss(parameters: Tree, batch: Tree) -> jax.Array:
        output = model.apply({"params": parameters}, batch["latents"], batch["time"], batch["text"])
        return squared_error(output.sample, batch["noise"])

    latents = Input((4, model.sample_size, model.sample_size))
    text = Input((77, model.cross_attention_dim))
    inputs = {"latents": latents, "noise": latents, "time": Input((), 1000), "text": text}
    return Problem(loss, jax.eval_shape(model.init_weights, jax.random.key(0)), inputs, rows=4)
