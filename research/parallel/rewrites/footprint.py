"""Estimates from a traced forward pass whether its step has memory to spare.

Whole scores and logits are faster than blocks and chunks that the backward pass computes again. But
they must not fill a device on which blocks and chunks would fit. So the estimate of all else is
generous, and they get only a share of the rest:

    spare = WORKSPACE_SHARE · (usable memory - weights, gradients and optimizer - activations)

Weights and gradients count as unsharded, so a model of 10 billion parameters has no spare memory on
an H100. Pipeline stages have none either.
"""

import math
from collections import Counter
from functools import cached_property
from typing import NamedTuple

import jax
from jax.extend.core import Jaxpr, JaxprEqn, jaxprs_in_params

from research.parallel.dimensions.rules import shape
from research.parallel.jaxprs.rewriting import shape_of
from research.parallel.kernels.choices import WORKSPACE_SHARE, max_workspace
from research.parallel.layer_stacks.remat import REMAT_POLICIES, REPEATS_SCORES
from research.parallel.rewrites.roles import MATMULS
from research.parallel.spmd.layout import num_parts
from research.parallel.spmd.side_by_side import num_side_by_side

WHOLE_BYTES = 8
"""Bytes of a weight and its gradient, which ZeRO-1 does not shard."""
SHARDED_BYTES = 8
"""Bytes of Adam's state for a weight."""
COPIES_WITH_REMAT = 2
"""Arrays like a matmul's input that a step saves for each matmul, under any policy of remat."""
FURTHER_COPIES = 6
"""Such arrays that it saves besides without remat. A transformer has about 6 in all."""


class _Matmul(NamedTuple):
    result: tuple[int, ...]
    activation_bytes: int
    """The median of its operands and its result, so never the scores or the logits."""


class _Matmuls(NamedTuple):
    """How often a program runs each kind of matmul."""

    all: Counter[_Matmul]
    saved: Counter[_Matmul]
    """The matmuls outside of a `jax.checkpoint`."""
    recomputed: Counter[_Matmul]
    """The most that one `jax.checkpoint` has."""


class Footprint:
    """The memory of a forward pass whose inputs are the weights, on the current mesh."""

    def __init__(self, program: Jaxpr):
        self._program = program

    def layers_like(self, matmul: JaxprEqn, has_remat: bool) -> int:
        """Returns how many results of this shape are in memory together.

        `has_remat` says that the layers will get a checkpoint, which the trace does not show yet.
        """
        if has_remat:
            return 1
        alive = self._matmuls.saved + self._matmuls.recomputed
        result = shape(matmul.outvars[0])
        return max(sum(count for each, count in alive.items() if each.result == result), 1)

    def spare_bytes(self, has_remat: bool) -> float:
        """Returns the memory that scores or logits may take on a device, or 0 if it is unknown."""
        # A pipeline stage holds as many microbatches as its schedule says.
        has_stages = jax.sharding.get_abstract_mesh().shape.get("stage", 1) > 1
        if has_stages or max_workspace() == math.inf:
            return 0.0
        weights = sum(math.prod(shape(weight)) for weight in self._program.invars)
        state = weights * (WHOLE_BYTES + SHARDED_BYTES / num_parts("embed"))
        activations = COPIES_WITH_REMAT * _bytes(self._matmuls.all)
        if not has_remat:
            activations += FURTHER_COPIES * _bytes(self._matmuls.saved + self._matmuls.recomputed)
        used = state + activations / num_parts("batch") / num_parts("sequence")
        return max(max_workspace() - WORKSPACE_SHARE * num_side_by_side() * used, 0.0)

    @cached_property
    def _matmuls(self) -> _Matmuls:
        return _count(self._program)


def _bytes(matmuls: Counter[_Matmul]) -> int:
    return sum(each.activation_bytes * count for each, count in matmuls.items())


def _count(program: Jaxpr) -> _Matmuls:
    total = Counter[_Matmul]()
    saved = Counter[_Matmul]()
    recomputed = Counter[_Matmul]()
    for equation in program.eqns:
        if equation.primitive.name in MATMULS:
            arrays = map(shape_of, [*equation.invars[:2], *equation.outvars])
            _, median, _ = sorted(array.size * array.dtype.itemsize for array in arrays)
            matmul = _Matmul(shape(equation.outvars[0]), median)
            total[matmul] += 1
            saved[matmul] += 1
        repeats = equation.params["length"] if equation.primitive.name == "scan" else 1
        for body in map(_count, jaxprs_in_params(equation.params)):
            total.update({each: repeats * count for each, count in body.all.items()})
            if _saves_no_scores(equation):
                recomputed |= body.saved + body.recomputed
            else:
                saved.update({each: repeats * count for each, count in body.saved.items()})
                recomputed |= body.recomputed
    return _Matmuls(total, saved, recomputed)


def _saves_no_scores(call: JaxprEqn) -> bool:
    policies = jax.checkpoint_policies
    ours = (REMAT_POLICIES[level] for level in REPEATS_SCORES)
    known = None, policies.dots_with_no_batch_dims_saveable, *ours
    return call.primitive.name == "remat2" and call.params["policy"] in known
