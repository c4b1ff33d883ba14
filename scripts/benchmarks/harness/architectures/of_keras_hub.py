"""Models of Keras and KerasHub. The parameters are a dictionary by the paths of the variables."""

from collections.abc import Callable
from functools import partial

import jax
import jax.numpy as jnp
import keras
from keras.src.applications.convnext import ConvNeXt
from keras_hub import models

from harness.architectures.problem import Input, Problem, cross_entropy, squared_error
from harness.public.of_keras_hub import paths_of, without_allocation
from research import Tree


def convnext(is_small: bool) -> Problem:
    """Classifies images."""
    shape = (32, 32, 3) if is_small else (224, 224, 3)
    build = partial(
        ConvNeXt,
        depths=[1, 1, 2, 1] if is_small else [3, 3, 9, 3],
        projection_dims=[8, 16, 24, 32] if is_small else [96, 192, 384, 768],
        input_shape=shape,
        include_preprocessing=False,
        classifier_activation=None,
    )
    model, shapes = _stateless(build)

    def loss(parameters: Tree, batch: Tree) -> jax.Array:
        return cross_entropy(model(parameters, batch["images"]), batch["labels"])

    return Problem(loss, shapes, {"images": Input(shape), "labels": Input((), 1000)}, rows=64)


def pali_gemma(is_small: bool) -> Problem:
    """Continues a prompt about an image."""
    small_and_realistic = {
        "vocabulary_size": (64, 257_152),
        "image_size": (8, 224),
        "num_layers": (2, 18),
        "num_query_heads": (2, 8),
        "num_key_value_heads": (1, 1),
        "hidden_dim": (16, 2048),
        "intermediate_dim": (32, 32_768),
        "head_dim": (8, 256),
        "vit_patch_size": (4, 14),
        "vit_num_heads": (2, 16),
        "vit_hidden_dim": (24, 1152),
        "vit_num_layers": (2, 27),
        "vit_intermediate_dim": (32, 4304),
    }
    sizes = {
        name: min(pair) if is_small else max(pair) for name, pair in small_and_realistic.items()
    }
    model, shapes = _stateless(
        lambda: models.PaliGemmaCausalLM(None, models.PaliGemmaBackbone(**sizes), compile=False)
    )
    length = 8 if is_small else 128

    def loss(parameters: Tree, batch: Tree) -> jax.Array:
        arrays = {
            "images": batch["images"],
            "token_ids": batch["tokens"],
            "padding_mask": jnp.ones_like(batch["tokens"]),
            "response_mask": jnp.int32(jnp.arange(length) >= batch["prompt_length"]),
        }
        return cross_entropy(model(parameters, arrays), batch["labels"])

    tokens = Input((length,), sizes["vocabulary_size"])
    inputs = {
        "images": Input((sizes["image_size"], sizes["image_size"], 3)),
        "tokens": tokens,
        "labels": tokens,
        "prompt_length": Input((1,), length),
    }
    return Problem(loss, shapes, inputs, rows=4)


def flux(is_small: bool) -> Problem:
    """Predicts the velocity of a flow."""
    patches, words = (6, 4) if is_small else (1024, 256)
    arrays = {
        "image": Input((patches, 64)),
        "image_ids": Input((patches, 3)),
        "text": Input((words, 16 if is_small else 4096)),
        "text_ids": Input((words, 3)),
        "y": Input((16 if is_small else 768,)),
    }
    build = partial(
        models.FluxBackbone,
        input_channels=64,
        hidden_size=16 if is_small else 3072,
        mlp_ratio=4,
        num_heads=2 if is_small else 24,
        depth=1 if is_small else 19,
        depth_single_blocks=2 if is_small else 38,
        axes_dim=[2, 2, 4] if is_small else [16, 56, 56],
        theta=10_000,
        use_bias=True,
        guidance_embed=True,
        **{f"{name}_shape": array.shape for name, array in arrays.items()},
    )
    model, shapes = _stateless(build)
    arrays |= {"timesteps": Input(()), "guidance": Input(())}

    def loss(parameters: Tree, batch: Tree) -> jax.Array:
        velocity = model(parameters, {name: batch[name] for name in arrays})
        return squared_error(velocity, batch["velocity"])

    return Problem(loss, shapes, arrays | {"velocity": arrays["image"]}, rows=1)


def _stateless(build: Callable[[], keras.Model]) -> tuple[Callable[[Tree, Tree], jax.Array], Tree]:
    """Returns a model as a function of parameters and inputs, and the shapes of its parameters."""
    keras.utils.clear_session(free_memory=False)  # the names of layers count from 0 again
    with without_allocation():
        model = build()
    variables = dict(zip(paths_of(model), model.trainable_variables, strict=True))
    constants = [variable.value for variable in model.non_trainable_variables]

    def call(parameters: Tree, inputs: Tree) -> jax.Array:
        weights = [parameters[path] for path in variables]
        with without_allocation():
            outputs, _ = model.stateless_call(weights, constants, inputs)
        return outputs

    return call, {path: jax.ShapeDtypeStruct(v.shape, v.dtype) for path, v in variables.items()}
