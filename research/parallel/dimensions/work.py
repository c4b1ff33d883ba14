"""Counts the work of a traced operation, by which passes weigh their choices."""

import math

from jax.extend.core import JaxprEqn, jaxprs_in_params

from research.parallel.dimensions.rules import shape
from research.parallel.spmd.layout import axes_of_spec


def work_of(equation: JaxprEqn) -> int:
    """Returns the number of multiplications in the matmuls and convolutions of an equation."""
    name = equation.primitive.name
    if name in ("dot_general", "ragged_dot_general"):
        ragged = equation.params.get("ragged_dot_dimension_numbers")
        numbers = ragged.dot_dimension_numbers if ragged else equation.params["dimension_numbers"]
        (contracted, _), _ = numbers
        terms = math.prod(shape(equation.invars[0])[axis] for axis in contracted)
        return math.prod(shape(equation.outvars[0])) * terms
    if name == "conv_general_dilated":
        kernel = shape(equation.invars[1])
        channels = kernel[equation.params["dimension_numbers"].rhs_spec[0]]
        return math.prod(shape(equation.outvars[0])) * math.prod(kernel) // channels
    if name.startswith("dot_product_attention_fwd"):  # cuDNN: the scores, and their weighted sum
        queries, keys = map(shape, equation.invars[:2])
        return 2 * math.prod(queries) * keys[1 + equation.params["layout"]]
    times = equation.params.get("length", 1)
    if name == "shard_map":  # its body has one device's share
        axes = {axis for spec in equation.params["in_specs"] for axis in axes_of_spec(spec)}
        times = math.prod(equation.params["mesh"].shape[axis] for axis in axes)
    inner = (each for body in jaxprs_in_params(equation.params) for each in body.eqns)
    return times * sum(map(work_of, inner))
