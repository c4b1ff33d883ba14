"""Finds out from its program how an optimizer's update depends on the gradients.

μP has a rule for updates whose entries each depend on one entry of the gradient, and one for Muon.
A norm over a weight or over all weights grows with the width in its own way, so it has neither.
"""

from collections.abc import Hashable

import jax
import jax.numpy as jnp
import optax
from jax.extend.core import JaxprEqn, Var

from research.base import Tree
from research.errors import UserError
from research.optimizers.groups import name_of
from research.optimizers.weight_average import is_schedule_free
from research.parallel.jaxprs.graph import follow_sources
from research.parallel.jaxprs.primitives import MATMULS
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.layer_stacks.paths import Path

REDUCTIONS = "reduce_sum", "reduce_max", "reduce_min", "sort", "top_k"


Sources = frozenset[Hashable]


def orthogonalized_weights(
    optimizer: optax.GradientTransformationExtraArgs, weights: Tree, is_muon: bool
) -> set[Path]:
    """Returns the paths of the `weights` whose gradients pass through a matmul.

    Raises UserError if μP has no rule for the optimizer.
    """
    shapes = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), weights)
    paths = [path for path, _ in jax.tree.leaves_with_path(shapes)]

    def first_update(gradients: Tree) -> Tree:
        zeros = jax.tree.map(jnp.zeros_like, gradients)
        if is_schedule_free(state := optimizer.init(zeros)):
            raise UserError("μP has no rule for schedule-free optimizers: use AdamW, SGD or Muon")
        return optimizer.update(gradients, state, zeros, value=jnp.zeros(()))[0]

    jaxpr = make_jaxpr(first_update)(shapes).jaxpr
    gradients: list[Sources] = [frozenset({path}) for path in paths]
    origins = follow_sources(jaxpr, gradients, frozenset(), _marked)
    for path, origin in zip(paths, origins, strict=True):
        _check_covered(path, origin, is_muon)
    return {path for path, origin in zip(paths, origins, strict=True) if "matmul" in origin}


def _marked(equation: JaxprEqn, result: Var, gradients: Sources) -> Sources:
    """Adds to the paths of some `gradients` whether they pass through a matmul or a reduction."""
    if gradients and equation.primitive.name in MATMULS:
        return gradients | {"matmul"}
    if gradients and equation.primitive.name in REDUCTIONS:
        return gradients | {"reduction"}
    return gradients


def _check_covered(path: Path, origin: Sources, is_muon: bool) -> None:
    if origin - {path, "matmul", "reduction"}:
        raise UserError(
            f"the optimizer's update of {name_of(path)} depends on other gradients, as with "
            "clip_by_global_norm, whose norm grows with the width: remove that part, and clip by "
            "`mup.optimizer(..., clip=)`, or in a run by --optimizer.clip of a built-in optimizer"
        )
    if "matmul" in origin and not is_muon:
        raise UserError(
            f"the optimizer multiplies the gradient of {name_of(path)} by matrices, for which μP "
            "has only Muon's rule: use AdamW, SGD or Muon, and for optax's Muon set `muon` "
            "(--mup.muon) to `shape`, or with consistent_rms to `rms`"
        )
    if "reduction" in origin and "matmul" not in origin:
        raise UserError(
            f"the optimizer's update of {name_of(path)} depends on a norm or a mean of its "
            "entries, as in LAMB or Adafactor, for which μP has no rule: use AdamW, SGD or Muon"
        )
