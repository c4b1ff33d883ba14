"""Traces a language model for one text, as a program in which each layer has its own equations.

    x = table[tokens]                        x = table[tokens]
    x = scan(layer, x, weights)      ->      x = layer(x, weights[0])
                                             x = layer(x, weights[1])

Each layer can then have its own cache. As rows of one array, caches would be copied for each token.
"""

from collections.abc import Callable, Sequence
from functools import partial

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var
from jax.sharding import AbstractMesh, get_abstract_mesh, use_abstract_mesh

from research.hosts.system import jax_internals
from research.parallel.dimensions.execution import Arrays
from research.parallel.dimensions.proof import body_of
from research.parallel.jaxprs.bodies import scan_inputs
from research.parallel.jaxprs.graph import needed_for
from research.parallel.jaxprs.primitives import CALLS, CUSTOM
from research.parallel.jaxprs.rewriting import JAX, Atom, is_float, is_from
from research.parallel.jaxprs.running import bind
from research.parallel.jaxprs.surroundings import OUTERMOST
from research.parallel.jaxprs.tracing import make_jaxpr

MAX_LAYERS = 256
"""A longer scan is taken for a loop over tokens, and is not unrolled."""
KNOWN_BY_NAME = "_one_hot", "argsort", "clip", "floor_divide"
"""The functions of integers by which `sorted_rows.py` recognizes a mixture of experts."""


def flat_program(forward: Callable[..., jax.Array], length: int, *weights: jax.Array) -> Jaxpr:
    """Returns the program of `forward(tokens, *weights)`, which maps tokens [1, length] to logits
    [1, length, vocabulary]. The arrays that it closes over are the constants."""

    def trace() -> Jaxpr:
        tokens = jax.ShapeDtypeStruct((1, length), jnp.int32)
        # JAX keeps the trace of a function, with the weights that it has closed over then.
        nested = make_jaxpr(lambda *inputs: forward(*inputs))(tokens, *weights)
        inline = make_jaxpr(lambda *inputs: _Inliner(inputs[0]).call(nested, inputs))
        return inline(tokens, *weights)

    with OUTERMOST(OUTERMOST.value._replace(is_plain=True)):
        try:
            # On a mesh, our layers call a `shard_map`, through which no proof follows the tokens.
            with use_abstract_mesh(AbstractMesh((), ())):
                return trace()
        except Exception:  # a user's model may name the mesh's axes, and raise anything without
            if get_abstract_mesh().empty:
                raise
        return trace()


class _Inliner:
    """Evaluates a program, and knows which of its arrays depend on the tokens."""

    def __init__(self, tokens: jax.Array):
        self._of_tokens = {id(tokens): tokens}

    def call(
        self, program: Jaxpr, inputs: Sequence[jax.Array], caller: JaxprEqn | None = None
    ) -> Arrays:
        """Returns the outputs of a `program`. Its equations get the line of any `caller`."""
        values: dict[Var, jax.Array] = dict(zip(program.invars, inputs, strict=True))
        values.update(zip(program.constvars, program.consts, strict=True))

        def read(atom: Atom) -> jax.Array:
            return atom.val if isinstance(atom, Literal) else values[atom]

        has_effects = bool(program.effects)
        for equation in program.eqns if has_effects else needed_for(program.eqns, program.outvars):
            if caller is not None:
                equation = equation.replace(source_info=jax_internals.source_of(caller))
            with jax_internals.traced_like(equation, get_abstract_mesh()):
                results = self._equation(equation, [*map(read, equation.invars)])
            values.update(zip(equation.outvars, results, strict=True))
        return [*map(read, program.outvars)]

    def _equation(self, equation: JaxprEqn, operands: Arrays) -> Arrays:
        name = equation.primitive.name
        if name == "sharding_constraint":  # it was stated for a batch of whole texts
            return operands
        if name in (*CALLS, *CUSTOM) and not _is_known_by_name(equation):
            body = body_of(equation)
            return self.call(body, operands, equation if is_from(body, JAX) else None)
        if not self._has_tokens(operands):
            return bind(equation, operands)
        if name == "scan" and self._is_over_layers(equation, operands):
            return self._unrolled(equation, operands)
        if name == "cond" and not self._has_tokens(operands[:1]):
            # The layer's number chooses its attention, so each branch gets a cache.
            branches = [self.call(body, operands[1:]) for body in equation.params["branches"]]
            results = [*map(partial(jax.lax.select_n, operands[0]), *branches)]
        else:
            results = bind(equation, operands)
        return self._with_tokens(results)

    def _is_over_layers(self, scan: JaxprEqn, operands: Arrays) -> bool:
        stacks = scan_inputs(scan, operands).stacks
        return 0 < scan.params["length"] <= MAX_LAYERS and not self._has_tokens(stacks)

    def _unrolled(self, scan: JaxprEqn, operands: Arrays) -> Arrays:
        constants, carry, stacks = scan_inputs(scan, operands)
        layers = range(scan.params["length"])
        by_layer = {}
        for layer in reversed(layers) if scan.params["reverse"] else layers:
            rows = [jax.lax.index_in_dim(stack, layer, keepdims=False) for stack in stacks]
            results = self.call(body_of(scan), [*constants, *carry, *rows])
            by_layer[layer] = results[len(carry) :]
            carry = results[: len(carry)]
        columns = zip(*(by_layer[layer] for layer in layers), strict=True)
        return [*carry, *self._with_tokens([*map(jnp.stack, columns)])]

    def _has_tokens(self, arrays: Arrays) -> bool:
        return any(id(array) in self._of_tokens for array in arrays)

    def _with_tokens(self, arrays: Arrays) -> Arrays:
        self._of_tokens.update({id(array): array for array in arrays})
        return arrays


def _is_known_by_name(call: JaxprEqn) -> bool:
    is_of_jax = call.params.get("name") in KNOWN_BY_NAME and is_from(body_of(call), JAX)
    return is_of_jax and not is_float(call.invars[0])
