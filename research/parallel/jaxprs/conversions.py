"""Finds the weights that a program reads only with 16 bits, so that they can travel in them."""

from collections.abc import Sequence

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr, JaxprEqn

from research.base import Tree
from research.parallel.jaxprs.bodies import bodies_of, follow
from research.parallel.jaxprs.primitives import CALLS, RESHAPES, SLICES
from research.parallel.jaxprs.rewriting import pruned

MOVES = {
    *RESHAPES,
    *SLICES,
    *("gather", "concatenate", "stack", "copy", "name", "stop_gradient"),
    *("sharding_constraint", "reshard", "optimization_barrier"),
}
"""Primitives whose results are values of their operands."""
FOLLOWED = *CALLS, "scan", "cond"
"""Primitives whose bodies show all uses. A custom derivative or the test of a `while` has more."""
Uses = list[set[jnp.dtype | None]]
"""For each parameter, the types to which it is converted. None stands for any other use."""


def types_in_use(jaxpr: Jaxpr, parameters: Tree) -> Tree:
    """Returns the type in which `jaxpr` computes with each of the `parameters`, its first inputs.

    It has 16 bits if every use converts the parameter to this type first, as in mixed precision.
    Rounding such a parameter beforehand changes nothing. Others have their own type.
    """
    jaxpr, _ = pruned(jaxpr, instantiate=True)
    leaves, structure = jax.tree.flatten(parameters)
    uses: Uses = [set() for _ in leaves]
    results = _follow(jaxpr, [{number} for number in range(len(leaves))], uses)
    _add_use(None, results, uses)  # the caller may use a result in any way

    def type_of(leaf: jax.ShapeDtypeStruct, types: set[jnp.dtype | None]) -> jnp.dtype | None:
        narrow = next(iter(types)) if len(types) == 1 else None
        return narrow if narrow in (jnp.bfloat16, jnp.float16) else leaf.dtype

    return jax.tree.unflatten(structure, map(type_of, leaves, uses))


def _add_use(dtype: jnp.dtype | None, values: Sequence[set[int]], uses: Uses) -> None:
    """Records a use of all parameters that are among the `values`."""
    for number in set().union(*values):
        uses[number].add(dtype)


def _follow(jaxpr: Jaxpr, arguments: list[set[int]], uses: Uses) -> list[set[int]]:
    """Returns the numbers of the parameters whose values each result has, given those of the first
    `arguments`. Adds each parameter's conversions to its `uses`, and None for any other use."""

    def rule(equation: JaxprEqn, operands: list[set[int]]) -> list[set[int]]:
        name = equation.primitive.name
        numbers: set[int] = set().union(*operands)
        if name == "optimization_barrier":  # such as that of a layer's weights and its input
            return operands
        if name in MOVES:
            return [numbers] * len(equation.outvars)
        if numbers and (bodies := bodies_of(equation, FOLLOWED)):
            branches = [_follow(body.jaxpr, body.inputs(operands), uses) for body in bodies]
            if name == "scan":
                _add_use(None, branches[0], uses)  # the next iteration may use them in any way
            return [set().union(*results) for results in zip(*branches, strict=True)]
        is_conversion = name == "convert_element_type"
        _add_use(equation.params["new_dtype"] if is_conversion else None, operands, uses)
        return [set()] * len(equation.outvars)

    others = [set[int]()] * (len(jaxpr.invars) - len(arguments))
    return follow(jaxpr, arguments + others, rule, lambda _: set())
