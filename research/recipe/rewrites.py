"""Applies the rewrites that `--compute` asks for to the forward pass of a model."""

from collections.abc import Callable

import jax

from research.base import Tree
from research.methods.state import Batch
from research.models.wrapping.any_module import Structure
from research.models.wrapping.compute import rewrites_of
from research.parallel.jaxprs.rewriting import Note, with_rewrites
from research.parallel.kernels.blockwise_attention import LONGEST_WHOLE
from research.parallel.rewrites.logits import MAX_ON_CPUS
from research.parallel.rewrites.order import RewriteSettings, rewrites_for
from research.parallel.spmd.layout import is_split
from research.parallel.spmd.mesh import platform


def rewrite_settings(structure: Structure, batch: Batch | None = None) -> RewriteSettings:
    """Returns the rewrites that `--compute` asks for, and that may apply to `batch`."""
    settings = rewrites_of(structure.compute)
    if batch is not None and _is_too_small(structure, batch):
        return settings._replace(attention=False, experts=False, max_logits=None)
    return settings


def _is_too_small(structure: Structure, batch: Batch) -> bool:
    """Returns whether a `Model` on a CPU has too few tokens for any kernel. The search for patterns
    would then only slow down its start. The inputs of other modules may have any form."""
    limit = structure.compute.max_logits
    if not (structure.is_model and limit and platform() == "cpu"):
        return False
    if is_split("sequence"):  # only a kernel divides attention
        return False
    if "inputs" not in batch or len(sizes := jax.tree.leaves(batch["inputs"])[0].shape) != 2:
        return False
    rows, length = sizes
    fits = most_logits(structure, rows * length) <= min(limit, MAX_ON_CPUS)
    return fits and length <= LONGEST_WHOLE


def most_logits(structure: Structure, tokens: int) -> int:
    """Returns a bound on the logits of `tokens`: the vocabulary is a dimension of some weight."""
    weights = jax.tree.leaves((structure.parameters, structure.frozen))
    return tokens * max((size for weight in weights for size in weight.shape), default=1)


def rewritten[Result](
    forward: Callable[[], Result], structure: Structure, weights: Tree, batch: Batch | None = None
) -> Result:
    """Returns `forward()` after the rewrites. It builds its module from these `weights`."""
    notes = list[Note]()
    rewrites = rewrites_for(rewrite_settings(structure, batch), notes)
    return with_rewrites(forward, weights, rewrites, notes)()
