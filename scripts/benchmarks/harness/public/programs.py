"""Reads from a traced step which kernels it has. The notes of the rewrites play no part in that."""

import math
from collections.abc import Iterator
from typing import NamedTuple

from jax.extend.core import Jaxpr

from harness.public.problem import Problem, Sizes
from research.parallel.jaxprs.rewriting import equations_of, pruned

CUDNN = "dot_product_attention"
"""The beginning of the names of cuDNN's primitives."""
UNFUSED = ("dot_general", "ragged_dot", "scan", "while", "pallas_call", CUDNN)
"""Primitives whose operands and results lie in memory. XLA may fuse all others."""
LARGE_HEAD = 2**29
"""Number of logits from which a head counts as large: 2.1 GB in float32."""


class Kernels(NamedTuple):
    """The kernels of a step with its backward pass."""

    stores_scores: bool
    """Whether an array in memory has more than half the size of one attention's scores."""
    attentions: int
    in_cudnn: int
    """Number of the attentions whose backward pass is a call of cuDNN."""
    stores_logits: bool | None
    """Whether an array in memory has more than half of the logits (None: no large head)."""


def kernels_of(step: Jaxpr, problem: Problem, sizes: Sizes) -> Kernels:
    """Returns the kernels of a `step` that computes the loss of a `problem` and its gradients."""
    step, _ = pruned(step)
    shapes = set(_shapes_in_memory(step))
    largest_logits = max((math.prod(s) for s in shapes if sizes.vocabulary in s), default=0)
    largest_other = max((math.prod(s) for s in shapes if sizes.vocabulary not in s), default=0)
    scores = sizes.rows * sizes.heads * problem.tokens**2
    logits = sizes.rows * problem.predictions * sizes.vocabulary
    names = [equation.primitive.name for equation in equations_of(step)]
    return Kernels(
        stores_scores=largest_other > scores / 2,
        attentions=problem.attentions,
        in_cudnn=sum(name.startswith(f"{CUDNN}_bwd") for name in names),
        stores_logits=largest_logits > logits / 2 if logits >= LARGE_HEAD else None,
    )


def has_pipeline(step: Jaxpr) -> bool:
    """Returns whether a `step` sends arrays from stage to stage."""
    permutes = (each for each in equations_of(step) if each.primitive.name == "ppermute")
    return any("stage" in permute.params["axis_name"] for permute in permutes)


def _shapes_in_memory(step: Jaxpr) -> Iterator[tuple[int, ...]]:
    for equation in equations_of(step):
        if equation.primitive.name.startswith(UNFUSED):
            for variable in (*equation.invars, *equation.outvars):
                yield variable.aval.shape
