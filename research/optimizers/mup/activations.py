"""Finds the layers of a model that has no modules, for the coordinate check.

It evaluates the traced program, and keeps the result of each product of a weight with the data:

    h = table[tokens]                   the layer `table (lookup)`
    h = relu(h @ up)                    the layer `up`, before its activation
    logits = h @ table.T / 8            the layer `table (tied)`, with its constant
"""

from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import ClosedJaxpr, Jaxpr, JaxprEqn, Literal, Var

from research.optimizers.mup.dependencies import follow
from research.parallel.jaxprs.bodies import bodies_of
from research.parallel.jaxprs.primitives import CALLS, CUSTOM, MATMULS


class Operand(NamedTuple):
    """An array of the program, and what it was computed from."""

    value: jax.Array
    weight: str | None = None
    """The weight from which it was computed, if it does not depend on the data."""
    has_data: bool = False
    tied_layer: str | None = None
    """The tied layer whose result it is, apart from constants."""


class Layers:
    """The results of the products with each weight."""

    def __init__(self, program: ClosedJaxpr, inputs: Sequence[Operand]):
        self.outputs: dict[str, list[jax.Array]] = defaultdict(list)
        """The results of each layer, in the order of its uses."""
        self.weights: dict[str, str] = {}
        """The weight of each layer. A tied layer has none of its own."""
        self._evaluate(program, inputs)

    def _evaluate(self, program: Jaxpr | ClosedJaxpr, inputs: Sequence[Operand]) -> list[Operand]:
        jaxpr = getattr(program, "jaxpr", program)
        constants = dict(zip(jaxpr.constvars, getattr(program, "consts", ()), strict=True))

        def constant(atom: Var | Literal) -> Operand:
            if isinstance(atom, Literal):
                return Operand(jnp.asarray(atom.val, atom.aval.dtype))  # type: ignore[attr-defined]
            return Operand(constants[atom])

        return follow(jaxpr, inputs, self._results, constant)

    def _results(self, equation: JaxprEqn, operands: list[Operand]) -> list[Operand]:
        primitive, options = equation.primitive, equation.params
        if primitive.name in CALLS:
            return self._evaluate(options.get("jaxpr") or options["call_jaxpr"], operands)
        if primitive.name in CUSTOM:
            return self._evaluate(options["call_jaxpr"], operands)
        if primitive.name == "cond":
            return self._evaluate(options["branches"][int(operands[0].value)], operands[1:])
        if primitive.name == "scan":
            return self._scan(equation, operands)
        values = primitive.bind(*(x.value for x in operands), **primitive.get_bind_params(options))
        if primitive.multiple_results:
            return [_computed(value, operands) for value in values]
        return [self._recorded(primitive.name, _computed(values, operands), operands)]

    def _scan(self, equation: JaxprEqn, operands: list[Operand]) -> list[Operand]:
        [body] = bodies_of(equation)
        constants, carry, stacks = body.split(operands)
        order = -1 if equation.params["reverse"] else 1
        rows = []
        for index in range(body.times)[::order]:
            row = [stack._replace(value=stack.value[index]) for stack in stacks]
            results = self._evaluate(equation.params["jaxpr"], [*constants, *carry, *row])
            carry = results[: body.num_carried]
            rows.append(results[body.num_carried :])
        columns = zip(*rows[::order], strict=True)
        stacked = [_computed(jnp.stack([x.value for x in column]), column) for column in columns]
        return [*carry, *stacked]

    def _recorded(self, primitive: str, result: Operand, operands: list[Operand]) -> Operand:
        """Keeps the `result` of an equation if it is a layer's output, and returns it."""
        weight = next((x.weight for x in operands if x.weight), None)
        tied_layer = next((x.tied_layer for x in operands if x.tied_layer), None)
        has_constant = any(not x.has_data and jnp.ndim(x.value) == 0 for x in operands)
        if tied_layer and has_constant and primitive in ("mul", "div"):
            self.outputs[tied_layer][-1] = result.value
            return result._replace(tied_layer=tied_layer)
        if weight is None or not result.has_data:
            return result

        lookup = f"{weight} (lookup)"
        if primitive in MATMULS and lookup in self.outputs:
            self.outputs[f"{weight} (tied)"].append(result.value)
            return result._replace(tied_layer=f"{weight} (tied)")
        # The data may also choose an expert's matrix from a stack, which is no lookup.
        is_lookup = primitive == "gather" and jnp.ndim(operands[0].value) == 2
        if is_lookup or primitive in MATMULS:
            layer = lookup if is_lookup else weight
            self.outputs[layer].append(result.value)
            self.weights[layer] = weight
        elif primitive == "gather":
            return Operand(result.value, weight)
        return result


def _computed(value: jax.Array, operands: Sequence[Operand]) -> Operand:
    if any(operand.has_data for operand in operands):
        return Operand(value, has_data=True)
    return Operand(value, next((x.weight for x in operands if x.weight), None))
