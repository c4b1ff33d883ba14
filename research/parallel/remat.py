"""Activation checkpointing: which results a layer saves for its backward pass."""

from collections.abc import Callable
from typing import Any

import jax

from research.parallel.fsdp import LayerPolicy

Policy = Callable[..., bool]

ADAPTED_MATMUL = "adapted matmul"
"""Name of a layer's output with its adapter. Policies save this sum instead of both matmuls."""
ATTENDED = "attended"
"""Name of the result of attention under a checkpoint. A policy around the layer that does not save
it computes the scores a third time."""
SAVED = "result_of_kernel"
"""Name of the results that `dots` saves like those of matmuls."""


def _and_kernels(policy: Policy, *names: str) -> Policy:
    """Returns a policy that also saves the results of fused attention and of grouped matmuls,
    every `ADAPTED_MATMUL`, and the arrays with these `names`."""
    policy = jax.checkpoint_policies.save_from_both_policies(
        policy, jax.checkpoint_policies.save_only_these_names(ADAPTED_MATMUL, SAVED, *names)
    )

    def is_saved(primitive: Any, *arguments: Any, **parameters: Any) -> bool:
        is_attention = primitive.name.startswith("dot_product_attention_fwd")
        return is_attention or bool(policy(primitive, *arguments, **parameters))

    return is_saved


# A policy selects the results that the forward pass saves. The backward pass recomputes the others.
REMAT_POLICIES: dict[str, Policy] = {
    "full": jax.checkpoint_policies.nothing_saveable,
    "dots": LayerPolicy(_and_kernels(jax.checkpoint_policies.dots_saveable, ATTENDED)),
    "dots_without_batch": _and_kernels(jax.checkpoint_policies.dots_with_no_batch_dims_saveable),
}
