"""Classifiers of Equimo. As usual in Equinox, a model takes one example, and runs under `vmap`."""

from functools import partial

import equinox
import jax
import numpy as np
import optax
from equimo.audio.models.ast import AudioSpectrogramTransformer
from equimo.language.models import TextTransformerEncoder
from equimo.vision.models import VisionTransformer

from harness.public.problem import CLASSES, PATCH, Problem, Sizes, classes, noise, padded_tokens
from research import Tree


def problem(name: str, sizes: Sizes) -> Problem:
    """Returns the problem of the model for images (`vit`), sound (`ast`) or `text`."""
    common = {"dim": sizes.width, "num_heads": sizes.heads}
    of_patches = common | {"patch_size": PATCH, "depths": [sizes.layers], "num_classes": CLASSES}
    length = sizes.patches**2
    labels = classes(sizes)
    if name == "vit":
        kind = partial(VisionTransformer, sizes.pixels, in_channels=3, **of_patches)
        inputs = {"x": noise(sizes.rows, 3, sizes.pixels, sizes.pixels)}
    elif name == "ast":
        strides = {"fstride": PATCH, "tstride": PATCH}
        kind = partial(AudioSpectrogramTransformer, *[sizes.pixels] * 2, **strides, **of_patches)
        inputs = {"x": noise(sizes.rows, sizes.pixels, sizes.pixels)}
    else:
        of_text = {"mlp_ratio": 4.0, "depth": sizes.layers, "vocab_size": sizes.vocabulary}
        kind = partial(TextTransformerEncoder, **common, **of_text)
        length = sizes.encoder_tokens
        tokens, is_real = padded_tokens(sizes, length)
        inputs = {"ids": tokens, "padding_mask": (~is_real).astype(np.float32)}
        labels %= sizes.width  # it has no head, so its embedding serves as the logits

    def build() -> equinox.Module:
        return kind(key=jax.random.key(0))

    shapes = equinox.filter_eval_shape(build)
    _, structure = equinox.partition(shapes, lambda leaf: isinstance(leaf, jax.ShapeDtypeStruct))

    def loss(parameters: Tree, batch: Tree) -> jax.Array:
        model = partial(equinox.combine(parameters, structure), inference=True)
        logits = jax.vmap(model)(**{key: batch[key] for key in inputs})
        return optax.softmax_cross_entropy_with_integer_labels(logits, batch["labels"]).mean()

    def init() -> Tree:
        return equinox.filter(build(), equinox.is_array)

    return Problem(loss, init, inputs | {"labels": labels}, length, sizes.layers)
