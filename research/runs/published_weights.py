"""The weights of a published model, in the form of a training state."""

from pathlib import Path
from typing import Any

import jax
import numpy as np

from research.algorithms import Functions
from research.data import Dataset, SubwordTokenizer
from research.errors import UserError
from research.models import huggingface


def check_tokenizer(place: str, data: Dataset) -> None:
    """Raises UserError if the weights at `place` belong to another tokenizer than `data` has."""
    source, tokenizer = huggingface.find_model(place), data.tokenizer
    if not SubwordTokenizer.of_folder(source).has_tokens_of(tokenizer):
        raise UserError(
            f"the weights of {place} belong to its own tokenizer, but the data have another one: "
            f"use --data.tokenizer {place}"
        )


def published_weights(place: str, functions: Functions, abstract: Any) -> Any:
    """Returns the weights of the published model at `place`, a folder or a name on the Hub.

    They have the shapes and shardings of `abstract`. Raises UserError if they have another form.
    """
    source: Path = huggingface.find_model(place)
    _, parameters = huggingface.load(source)
    parameters = functions.to_pipeline_layout(parameters)
    loaded = dict(jax.tree_util.tree_leaves_with_path(parameters))
    expected = dict(jax.tree_util.tree_leaves_with_path(abstract))
    for path in sorted(loaded.keys() | expected.keys(), key=str):
        loaded_shape = loaded[path].shape if path in loaded else "missing"
        expected_shape = expected[path].shape if path in expected else "missing"
        if loaded_shape != expected_shape:
            raise UserError(
                f"{place} holds another model: {jax.tree_util.keystr(path)} is {loaded_shape} "
                f"there and {expected_shape} in this config; use --model hf:{place}"
            )

    def placed(leaf: Any, like: Any) -> jax.Array:
        # `device_put` would gather the array from all hosts, to compare it.
        array = np.asarray(leaf, like.dtype)
        return jax.make_array_from_callback(like.shape, like.sharding, lambda index: array[index])

    return jax.tree.map(placed, parameters, abstract)
