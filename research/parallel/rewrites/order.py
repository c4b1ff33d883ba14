"""The table of all rewrites, from which the settings choose those of a plain model."""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import jax
from jax.sharding import AbstractMesh, Mesh, use_abstract_mesh

from research.base import Tree
from research.parallel.compiling.checked_programs import Compilation
from research.parallel.jaxprs.conversions import types_in_use
from research.parallel.jaxprs.rewriting import Note, Rewrite, with_rewrites
from research.parallel.jaxprs.side_effects import checkpoint_without_refs
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.rewrites.attention.replacement import AttentionOptions, find_attention
from research.parallel.rewrites.experts.one_hot import with_sent_tokens
from research.parallel.rewrites.experts.sorted_tokens import with_local_experts
from research.parallel.rewrites.locality.embeddings import sharded_embeddings
from research.parallel.rewrites.logits import find_head, find_sliced_head
from research.parallel.rewrites.patterns import Find, replacing
from research.parallel.rewrites.precision import in_bfloat16, in_float8
from research.parallel.spmd.layout import is_split
from research.parallel.spmd.mesh import platform


class RewriteSettings(NamedTuple):
    """The rewrites that a front end asks for."""

    bfloat16: bool
    float8: bool
    attention: bool
    experts: bool
    max_logits: int | None
    """Number of logits on a device above which the LM head runs in chunks (None: never)."""
    is_portable: bool = False
    """Whether the program has to run on other devices too, as an export does."""
    bfloat16_attention: bool = False
    """Whether attention in float32 is rounded for a fused kernel."""
    has_remat: bool = False
    """Whether the layers will get a checkpoint that saves no scores."""
    is_chosen: bool = False
    """Whether a ranking has chosen the mesh, and so has counted what runs whole on it."""
    chunks_after_cut: bool = False
    """Whether the chunks of the LM head are left to `rewrites_of_share`."""

    @property
    def has_kernels(self) -> bool:
        """Whether any pattern may be replaced, beyond a change of precision."""
        return self.attention or self.experts or self.max_logits is not None


Build = Callable[[RewriteSettings, list[Note]], Rewrite | None]
"""Returns a rewrite that appends to the notes, or None if the settings switch it off."""


def pattern(name: str, find: Find) -> Build:
    """Returns the builder of a rewrite without settings. Its notes begin with `name`."""
    return lambda settings, notes: replacing(name, find, notes) if settings.has_kernels else None


def _refs(settings: RewriteSettings, notes: list[Note]) -> Rewrite | None:
    return checkpoint_without_refs if settings.has_kernels else None


def _bfloat16(settings: RewriteSettings, notes: list[Note]) -> Rewrite | None:
    return in_bfloat16(notes) if settings.bfloat16 else None


def _float8(settings: RewriteSettings, notes: list[Note]) -> Rewrite | None:
    return in_float8(notes) if settings.float8 else None


def _attention(settings: RewriteSettings, notes: list[Note]) -> Rewrite | None:
    if not settings.attention:
        return None
    options = AttentionOptions(
        settings.is_portable, settings.bfloat16_attention, settings.has_remat
    )
    return replacing("attention", partial(find_attention, options=options), notes)


def _sorted_experts(settings: RewriteSettings, notes: list[Note]) -> Rewrite | None:
    return with_local_experts(notes) if settings.experts else None


def _one_hot_experts(settings: RewriteSettings, notes: list[Note]) -> Rewrite | None:
    return with_sent_tokens(notes) if settings.experts and _devices_along("expert") > 1 else None


def _embeddings(settings: RewriteSettings, notes: list[Note]) -> Rewrite | None:
    is_split_twice = is_split("vocab") and is_split("embed")
    return sharded_embeddings if settings.max_logits and is_split_twice else None


def _sliced_head(settings: RewriteSettings, notes: list[Note]) -> Rewrite | None:
    if not settings.max_logits:
        return None
    find = partial(find_sliced_head, _limit_of_logits(settings.max_logits))
    return replacing("the LM head", find, notes)


def _head_in_chunks(settings: RewriteSettings, notes: list[Note]) -> Rewrite | None:
    if not settings.max_logits or settings.chunks_after_cut:
        return None
    find = partial(find_head, _limit_of_logits(settings.max_logits), has_remat=settings.has_remat)
    return replacing("the LM head", find, notes)


def _limit_of_logits(max_logits: int) -> int:
    # Stages share the head, so each one holds only a part of the logits.
    return max_logits * _devices_along("stage")


def _devices_along(axis: str) -> int:
    return jax.sharding.get_abstract_mesh().shape.get(axis, 1)


REWRITES: tuple[Build, ...] = (
    _refs,
    # Precision comes before the kernels, because their choice depends on the dtypes.
    _bfloat16,
    _float8,
    _attention,
    _sorted_experts,
    _one_hot_experts,
    _sliced_head,
    _head_in_chunks,
    _embeddings,
)
"""All rewrites. Each gets the program that those before it have left."""


def rewrites_for(settings: RewriteSettings, notes: list[Note]) -> list[Rewrite]:
    """Returns the chosen rewrites in their order. They append to `notes`."""
    built = (build(settings, notes) for build in REWRITES)
    return [rewrite for rewrite in built if rewrite is not None]


def rewrites_of_share(settings: RewriteSettings, notes: list[Note]) -> list[Rewrite]:
    """Returns the rewrites of a head that reads only the tokens of one pipeline stage."""
    if not settings.max_logits:
        return []
    return [replacing("the LM head", partial(find_head, settings.max_logits), notes)]


def types_of_weights(settings: RewriteSettings, loss: Callable[..., Tree], *shapes: Tree) -> Tree:
    """Returns the `types_in_use` of `loss(weights, ...)` in the precision of these `settings`."""
    precision = settings._replace(attention=False, experts=False, max_logits=None)

    def forward(weights: Tree, *others: Tree) -> Tree:
        call = partial(loss, weights, *others)
        return with_rewrites(call, weights, rewrites_for(precision, []), [])()

    return types_in_use(make_jaxpr(forward)(*shapes).jaxpr, shapes[0])


def agree_on_kernels(
    compilation: Compilation,
    mesh: Mesh,
    settings: RewriteSettings,
    loss: Callable[..., Tree],
    *shapes: Tree,
) -> None:
    """Limits the memory of the kernels that the rewrites give to `loss(weights, ...)`, for
    arguments with these `shapes`. All processes of `mesh` must call it. If there are several, they
    try the kernels now, and then avoid the same ones."""

    def forward(weights: Tree, *others: Tree) -> None:
        notes = list[Note]()
        rewrites = rewrites_for(settings, notes)
        with_rewrites(partial(loss, weights, *others), weights, rewrites, notes)

    with use_abstract_mesh(AbstractMesh((), ())), use_abstract_mesh(mesh.abstract_mesh):
        if platform() == "cpu":
            return
        with compilation.tracing():
            compilation.kernels.limit_workspace(mesh, shapes)
            if mesh.is_multi_process:
                compilation.kernels.agree(partial(jax.eval_shape, forward, *shapes), mesh)
