"""Gives the gradients of weights the form of a matmul that XLA computes fast on CPUs.

    d = einsum("btf,bto->fo", x, g)                                     as JAX derives it

    d = einsum("fbt,bto->fo", barrier(x.transpose(2, 0, 1)), g)         afterwards

The gradient of a linear layer sums over the examples and the tokens of both factors. XLA then
transposes one of them in a slow loop, which takes about a quarter of a small transformer's step.
With a single summed axis, as in an MLP or in attention, the rewrite gains nothing.

It runs on the finished step, so it needs no custom derivative, and no analysis sees it. It merges
no axes, so devices keep their shards.
"""

import math
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from research.hosts.system import jax_internals
from research.parallel.jaxprs.rewriting import Nesting, inlined, shape_of

FEWEST_ROWS = 256
"""Number of summed rows from which the transposition costs less than it saves."""
FEWEST_WEIGHTS = 2**14
"""Size of a model's largest array below which the gain does not pay for another pass."""
NARROW = 16
"""Ratio of the factors' widths from which the narrow one is transposed, as for LoRA."""


class _Factor(NamedTuple):
    """The axes of an operand of a `dot_general`."""

    shape: tuple[int, ...]
    batch: tuple[int, ...]
    summed: tuple[int, ...]

    @property
    def free(self) -> tuple[int, ...]:
        taken = {*self.batch, *self.summed}
        return tuple(axis for axis in range(len(self.shape)) if axis not in taken)

    @property
    def width(self) -> int:
        return math.prod(self.shape[axis] for axis in self.free)

    @property
    def rows(self) -> int:
        return math.prod(self.shape[axis] for axis in self.summed)

    @property
    def is_summed_over_rows(self) -> bool:
        """Whether it is [models..., examples, tokens..., features...]. Grouped queries are not."""
        if len(self.summed) < 2 or not self.free:
            return False
        has_models_first = max(self.batch, default=-1) < min(self.summed)
        return has_models_first and max(self.summed) < min(self.free)


def fast_weight_gradients(equation: JaxprEqn, _: Nesting) -> list[JaxprEqn] | None:
    """Returns a matmul of float32 that sums over the rows of both factors, with one transposed."""
    if equation.primitive.name != "dot_general":
        return None
    arrays = [shape_of(atom) for atom in (*equation.invars, *equation.outvars)]
    if any(array.dtype != jnp.float32 for array in arrays):
        return None
    if any(jax.export.is_symbolic_dim(size) for array in arrays for size in array.shape):
        return None
    summed, batch = equation.params["dimension_numbers"]
    gradient = _Factor(arrays[0].shape, tuple(batch[0]), tuple(summed[0]))
    inputs = _Factor(arrays[1].shape, tuple(batch[1]), tuple(summed[1]))
    if not (gradient.is_summed_over_rows and inputs.is_summed_over_rows):
        return None
    if inputs.rows < FEWEST_ROWS:
        return None
    if jax_internals.mesh_of(equation).explicit_axes:  # its result would need a stated sharding
        return None
    precision = equation.params["precision"]

    def matmul(left: jax.Array, right: jax.Array) -> jax.Array:
        if NARROW * gradient.width <= inputs.width:
            return _with_first_transposed(left, gradient, right, inputs, precision)
        swapped = _with_first_transposed(right, inputs, left, gradient, precision)
        first = len(inputs.batch)
        of_inputs = range(first, first + len(inputs.free))
        return jnp.moveaxis(swapped, of_inputs, range(-len(of_inputs), 0))

    return inlined(equation, matmul, equation.invars, equation.outvars)


def _with_first_transposed(
    x: jax.Array, of_x: _Factor, y: jax.Array, of_y: _Factor, precision: jax.lax.PrecisionLike
) -> jax.Array:
    """Returns the product [batch..., free axes of `x`..., free axes of `y`...]."""
    # Without the barrier, XLA would merge the transposition into the matmul again.
    x = jax.lax.optimization_barrier(x.transpose(*of_x.batch, *of_x.free, *of_x.summed))
    summed = tuple(range(x.ndim - len(of_x.summed), x.ndim))
    batch = tuple(range(len(of_x.batch)))
    return jax.lax.dot_general(x, y, ((summed, of_y.summed), (batch, of_y.batch)), precision)
