"""Traces a step again with fewer examples, for layers that see each microbatch alone.

    step(state, x[64], y[64])        the loss has BatchNorm, and `microbatches=4`
    step(state, x[16], y[16])        its *twin* divides that layer's sums by 16

A loss of `research.shard` accepts any number of examples. That of a step closes over its batch, so
only a new trace of the step gives the program that `microbatches/alone.py` needs.
"""

from collections.abc import Callable
from typing import NamedTuple

import jax

from research.base import Tree
from research.parallel.jaxprs.tracing import abstract_value
from research.parallel.library.checking.comparison import Call
from research.parallel.library.whole_steps.mesh_step import Flat
from research.parallel.steps.gradient import Objective, by_jax
from research.parallel.steps.lifting import TracedLoss
from research.parallel.steps.survey import trace_step


class _Reached(BaseException):
    """Ends a trace at its loss. The rest of the step may need the whole batch."""

    def __init__(self, loss: TracedLoss):
        self.loss = loss


class StepShapes(NamedTuple):
    """A step with the shapes of a call."""

    step: Callable[[Call], Tree]
    call: Flat

    @classmethod
    def of(cls, step: Callable[[Call], Tree], call: Call) -> "StepShapes":
        return cls(step, Flat.of(jax.tree.map(abstract_value, call)))

    def twin(self, position: int, batch: frozenset[int], rows: int, size: int) -> TracedLoss:
        """Returns the loss of the gradient at this `position` in the step, after the leaves of the
        `batch` have got `size` examples in the place of `rows`.

        Raises TypeError or ValueError, as JAX does, if the step needs the whole batch before it.
        """

        def smaller(number: int, leaf: jax.ShapeDtypeStruct) -> jax.ShapeDtypeStruct:
            if number not in batch or rows not in leaf.shape:
                return leaf
            axis = leaf.shape.index(rows)
            return leaf.update(shape=(*leaf.shape[:axis], size, *leaf.shape[axis + 1 :]))

        earlier = iter(range(position))

        def differentiate(objective: Objective, weights: Tree) -> Tree:
            if next(earlier, None) is not None:
                return by_jax(objective, weights)
            raise _Reached(TracedLoss(objective, weights).without_tracers())

        leaves = [smaller(number, leaf) for number, leaf in enumerate(self.call.leaves)]
        call = Flat.of(self.call.call(leaves))
        try:
            trace_step(self.step, call, differentiate, jax.sharding.get_abstract_mesh())
        except _Reached as reached:
            return reached.loss
        raise TypeError("the step has fewer gradients with a smaller batch")
