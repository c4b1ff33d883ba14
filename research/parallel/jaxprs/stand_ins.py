"""Postpones the choice of an operation's form until its program is lowered.

A rewrite puts a stand-in in the place of a primitive of JAX, with the same name and options:

    y = conv x k                        as written
    y = conv* x k                       after the rewrite
    y = conv*[groups=8] x k             after a user's `vmap`
    y = scan (conv x[i] k[i])           when it is lowered

The best form depends on the final shapes, which a later `vmap` or derivative still changes. Both
apply JAX's own rule to a stand-in, and then put stand-ins into the result. Passes know primitives
by their names, so they treat a stand-in like the original.
"""

from collections.abc import Sequence
from functools import partial

import jax
from jax.extend.core import JaxprEqn, Primitive
from jax.interpreters import ad, batching, mlir

from research.parallel.jaxprs.rewriting import Nesting, call_rewritten


class StandIn(Primitive):
    """A primitive that computes the same as an `original` one, but can get other lowering rules.

    The original has one result. For each operand, `is_linear` says whether the result is linear in
    it. The derivative by any other operand must be zero.
    """

    def __init__(self, original: Primitive, is_linear: Sequence[bool]):
        super().__init__(original.name)
        self.original = original
        self.def_impl(original.bind)
        self.def_effectful_abstract_eval(original.abstract_eval)
        mlir.register_lowering(self, mlir.lower_fun(original.bind, multiple_results=False))
        batching.fancy_primitive_batchers[self] = self._mapped
        ad.primitive_transposes[self] = self._transposed
        tangent_rules = [
            partial(self._tangent, number) if has_derivative else None
            for number, has_derivative in enumerate(is_linear)
        ]
        ad.defjvp(self, *tangent_rules)

    def substitute(self, equation: JaxprEqn, _: Nesting) -> list[JaxprEqn] | None:
        """Is the rewrite that replaces the original primitive with this one."""
        if equation.primitive is not self.original:
            return None
        return [equation.replace(primitive=self)]

    def _mapped(
        self,
        _: object,
        operands: Sequence[jax.Array],
        axes: Sequence[int | None],
        **options: object,
    ) -> tuple[jax.Array, int | None]:
        if all(axis is None for axis in axes):
            return self.bind(*operands, **options), None
        mapped = jax.vmap(partial(self.original.bind, **options), tuple(axes))
        return call_rewritten(partial(mapped, *operands), self.substitute), 0

    def _tangent(
        self, number: int, tangent: jax.Array, *operands: jax.Array, **options: object
    ) -> jax.Array:
        """Returns the part of the result's tangent that comes from operand `number`."""
        return self.bind(*operands[:number], tangent, *operands[number + 1 :], **options)

    def _transposed(
        self, cotangent: jax.Array, *operands: jax.Array, **options: object
    ) -> list[jax.Array | None]:
        """Returns the cotangent of the one operand in which the operation is linear here."""
        [linear] = [n for n, operand in enumerate(operands) if ad.is_undefined_primal(operand)]

        def apply(operand: jax.Array) -> jax.Array:
            before = operands[:linear]
            after = operands[linear + 1 :]
            return self.original.bind(*before, operand, *after, **options)

        transpose = jax.linear_transpose(apply, operands[linear].aval)
        cotangent = ad.instantiate_zeros(cotangent)
        [result] = call_rewritten(partial(transpose, cotangent), self.substitute)
        return [result if number == linear else None for number in range(len(operands))]
