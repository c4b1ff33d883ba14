"""Decides by one batch whether a step or a run skips padding.

Skipping compiles the loss for several lengths, which is a waste if batches are full. So the step is
traced once without any backward pass, and each loss marks the share of tokens that it would save.
Only the few equations behind these marks are run.
"""

from collections.abc import Callable
from typing import NamedTuple

import jax
from jax.ad_checkpoint import checkpoint_name
from jax.sharding import AbstractMesh, Mesh, use_abstract_mesh
from jax.sharding import PartitionSpec as P

from research.base import Tree
from research.parallel.jaxprs.graph import Graph, needed_for
from research.parallel.jaxprs.primitives import PLAIN_CALLS
from research.parallel.jaxprs.rewriting import as_function
from research.parallel.jaxprs.surroundings import OUTERMOST, Outermost, Padding
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.padding.examples import LENGTHS
from research.parallel.rewrites.order import PADDING, RewriteSettings

LEAST_WORK = 10**9
"""Number of multiplications in a loss below which further programs take longer than they save."""
LEAST_SHARE = 0.25
"""Share of the tokens from which skipping pays for the sort and the microbatches."""
LEAST_AT_START = 0.05
"""Further share from which windows may begin later, and so need a causal mask each."""
_SAVED = "saved_share_of_tokens"


class Saving(NamedTuple):
    """The padding that a step should skip, and its share of the probed batch's tokens."""

    padding: Padding
    share: float = 0


def is_worth_probing(work: int, batch: Tree, mesh: Mesh, dtype: str | None) -> bool:
    """Returns whether a loss with so many multiplications is large, and could skip padding."""
    has_tokens = any(size in LENGTHS for x in jax.tree.leaves(batch) for size in x.shape[1:])
    with use_abstract_mesh(AbstractMesh((), ())), use_abstract_mesh(mesh.abstract_mesh):
        can_skip = PADDING.applies(RewriteSettings(float8=dtype == "float8"))
    return has_tokens and work >= LEAST_WORK and can_skip


def mark_saved_shares(shares: jax.Array) -> None:
    """Shows the probe what a loss saves at the ends of its examples, and at both sides."""
    checkpoint_name(shares, _SAVED)


def probed_saving(step: Callable[[Tree], Tree], call: Tree, is_of_replica: bool) -> Saving:
    """Returns what `step(call)` can save. Of several losses, the one with most padding decides.
    If the step `is_of_replica`, an algorithm runs it in a `shard_map` over that axis."""

    def saved_shares(call: Tree) -> list[jax.Array]:
        program = make_jaxpr(lambda: step(call))()
        traced = Graph.of(program).opened(PLAIN_CALLS)
        marks = [
            equation.outvars[0]
            for equation in traced.equations
            if equation.primitive.name == "name" and equation.params["name"] == _SAVED
        ]
        equations = needed_for(traced.equations, marks)
        if any(equation.effects for equation in equations):  # they must happen only once
            return []
        return as_function(program, equations, [], marks, traced.constants)()

    probe = saved_shares
    if is_of_replica and jax.sharding.get_abstract_mesh().shape["replica"] > 1:
        probe = jax.shard_map(
            probe, in_specs=P(), out_specs=P(), axis_names={"replica"}, check_vma=False
        )
    with OUTERMOST(Outermost(is_guarded=True, padding=Padding.PROBED)):
        of_losses = jax.device_get(jax.jit(probe)(call))
    # Under a `vmap`, a mark has more axes, and every branch would run.
    shares = [each for each in of_losses if each.shape == (2,)]
    at_end, at_both = max(shares, key=max, default=(0, 0))
    saving = Saving(Padding.AT_END, at_end)
    if at_both >= at_end + LEAST_AT_START:
        saving = Saving(Padding.AT_BOTH_SIDES, at_both)
    return saving if saving.share >= LEAST_SHARE else Saving(Padding.COMPUTED)
