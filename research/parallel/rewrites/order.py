"""Chooses the rewrites of a plain model, in their order."""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import jax
from jax.sharding import AbstractMesh, Mesh, use_abstract_mesh

from research.base import Tree
from research.parallel.checked_programs import Compilation
from research.parallel.mesh import platform
from research.parallel.rewrites.attention import AttentionOptions, find_attention
from research.parallel.rewrites.experts import with_local_experts
from research.parallel.rewrites.logits import find_head, find_sliced_head
from research.parallel.rewrites.one_hot_experts import with_sent_tokens
from research.parallel.rewrites.patterns import replacing
from research.parallel.rewrites.precision import in_bfloat16, in_float8
from research.parallel.rewriting import Note, Rewrite, with_rewrites

MAX_LOGITS = 2**29
"""Default number of logits that a device holds at most."""


class RewriteSettings(NamedTuple):
    """The rewrites that a front end asks for."""

    bfloat16: bool
    float8: bool
    attention: bool
    experts: bool
    max_logits: int | None
    """Number of logits on a device above which the LM head runs in chunks (None: never)."""
    center_head: bool = False
    """Whether the mean of a large head's rows is subtracted before they are rounded."""
    general_patterns: bool = True
    """Whether the kernels take more than the basic forms. See `ComputeConfig`."""
    bfloat16_attention: bool = False
    """Whether attention in float32 is rounded for a fused kernel."""


def rewrites_for(settings: RewriteSettings, notes: list[Note]) -> list[Rewrite]:
    """Returns the chosen rewrites, which append to `notes`. Each gets the program that those
    before it have left."""
    mesh = jax.sharding.get_abstract_mesh().shape
    rewrites: list[Rewrite] = []
    # Precision comes first, because the choice of a kernel depends on the dtypes.
    if settings.bfloat16:
        rewrites.append(in_bfloat16(notes, settings.center_head))
    if settings.float8:
        rewrites.append(in_float8(notes))
    if settings.attention:
        options = AttentionOptions(settings.general_patterns, settings.bfloat16_attention)
        rewrites.append(replacing("attention", partial(find_attention, options=options), notes))
    if settings.experts:
        rewrites.append(with_local_experts(notes, settings.general_patterns))
    if settings.experts and mesh.get("expert", 1) > 1:
        rewrites.append(with_sent_tokens(notes))
    if settings.max_logits:
        # Stages share the head by tokens, which they cannot do with chunks.
        limit = settings.max_logits * mesh.get("stage", 1)
        if settings.general_patterns:
            rewrites.append(replacing("the LM head", partial(find_sliced_head, limit), notes))
        find = partial(find_head, limit, few_passes=settings.general_patterns)
        rewrites.append(replacing("the LM head", find, notes))
    return rewrites


def agree_on_kernels(
    compilation: Compilation,
    mesh: Mesh,
    settings: RewriteSettings,
    loss: Callable[..., Tree],
    *shapes: Tree,
) -> None:
    """Tries the kernels that the rewrites give to `loss(weights, ...)`, for arguments with these
    `shapes`. All processes of `mesh` must call it, and then avoid the same kernels."""

    def forward(weights: Tree, *others: Tree) -> None:
        notes = list[Note]()
        rewrites = rewrites_for(settings, notes)
        with_rewrites(partial(loss, weights, *others), weights, rewrites, notes)

    with use_abstract_mesh(AbstractMesh((), ())), use_abstract_mesh(mesh.abstract_mesh):
        if platform() != "cpu":
            with compilation.tracing():
                compilation.kernels.agree(partial(jax.eval_shape, forward, *shapes), mesh)
