"""A line that says how a model's parameters are split over the mesh."""

import math
from typing import Any

import jax

from research.parallel.layout import axes_of_spec, path_text


def describe_sharding(parameters: Any) -> str | None:
    """Returns the share of the weights that each mesh axis splits, and the largest parameter that
    it leaves whole. Returns None if no axis splits a parameter.

    `parameters` is a nested dict of arrays, which may be abstract, with shardings.
    """
    leaves = {path_text(path): leaf for path, leaf in jax.tree.leaves_with_path(parameters)}
    sizes = {name: math.prod(leaf.shape) for name, leaf in leaves.items()}
    split: dict[str, set[str]] = {}
    for name, leaf in leaves.items():
        for axis in axes_of_spec(getattr(getattr(leaf, "sharding", None), "spec", jax.P())):
            split.setdefault(axis, set()).add(name)
    parts = []
    for axis, names in split.items():
        share = sum(sizes[name] for name in names) / max(sum(sizes.values()), 1)
        text = f"{axis} splits {len(names)} of {len(leaves)} parameters ({share:.0%} of the weights"
        whole = max(
            (name for name in leaves if name not in names), key=sizes.__getitem__, default=""
        )
        parts.append(f"{text}; the largest other is {whole})" if whole else f"{text})")
    return ", ".join(parts) or None
