"""Mixed precision, as rewrites of a program whose inputs are the parameters (`with_rewrites`).

Micikevicius et al. 2018, *Mixed precision training*, arXiv:1710.03740. `in_bfloat16` rounds the
operands of matmuls and convolutions and widens their results, so all other values keep their types.
A matmul stays in float32 if it:

- states a `precision`, or lies in a `pinned` function, a custom derivative or a kernel;
- has an operand that the program has just converted from bfloat16 to float32;
- is an outer product or depends on no parameter, like the angles of positions;
- is the last one before a sine, a cosine or a matrix factorization.

The rows of an output layer can share a mean that is far larger than their differences, as in
GPT-2. Rounding then biases the loss. So a large head is centered, with the same result:

    x @ W      ->      round(x) @ round(W - m) + x · m          m: the mean over the vocabulary

`in_float8` follows it, and takes the matmuls with large weights except the model's last one.

JAX differentiates a broadcast or a lookup into a sum of the same type. So `wide_sums` gives
these sums 32 bits in the finished program.
"""

from collections.abc import Callable
from functools import partial, wraps

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn, Var

from research.base import Tree
from research.hosts.system.jax_internals import scopes_of
from research.parallel.dimensions.rules import shape
from research.parallel.jaxprs.graph import variables
from research.parallel.jaxprs.primitives import CALLS, CONTROL_FLOW, MATMULS
from research.parallel.jaxprs.rewriting import (
    Nesting,
    Note,
    Rewrite,
    as_call,
    inlined,
    place_of,
    shape_of,
)
from research.parallel.kernels.float8 import check_float8, in_8_bits, is_large
from research.parallel.rewrites.roles import RoleFinder, Roles

_PINNED = "pinned_to_float32"
STAYS_WIDE = "a matmul stays in float32"
IN_FLOAT8 = "matmuls in float8"
SMALLEST_HEAD = 2**14
"""Number of outputs from which a model's last matmul counts as the head of a language model. Only
such a head is centered. Vocabularies are usually larger, and the classes of a classifier fewer."""
_OPEN = (*CALLS, *CONTROL_FLOW, "shard_map")
"""The calls whose matmuls are rewritten. In any other one, the author has chosen the dtypes."""


def pinned(function: Callable[..., Tree]) -> Callable[..., Tree]:
    """Returns `function`, whose matmuls keep their types."""

    @wraps(function)
    def in_scope(*arguments: Tree, **options: Tree) -> Tree:
        with jax.named_scope(_PINNED):
            return function(*arguments, **options)

    return in_scope


def in_bfloat16(notes: list[Note]) -> Rewrite:
    """Returns the rewrite that computes the matmuls and convolutions of float32 in bfloat16."""
    roles_in = RoleFinder()

    def rewrite(equation: JaxprEqn, nesting: Nesting) -> list[JaxprEqn] | None:
        if equation.primitive.name not in MATMULS or _is_outer_product(equation):
            return None
        if "float32" not in _dtypes_of_factors(equation):
            return None
        roles = roles_in(nesting)
        if not _may_round(equation, roles) or _is_stated(equation, nesting):
            # The loss is meant to stay in float32, so its matmuls need no note.
            if not any("loss" in scopes_of(call).split("/") for _, call in nesting):
                notes.append(Note(STAYS_WIDE, _place(nesting), False))
            return None
        notes.append(Note("matmuls in bfloat16", _place(nesting), True))
        multiply: Callable[..., jax.Array] = _rounded
        if _is_head(equation, roles):
            notes.append(
                Note("the LM head is centered before it is rounded", _place(nesting), True)
            )
            multiply = _centered
        return inlined(equation, partial(multiply, equation), equation.invars, equation.outvars)

    return rewrite


def _dtypes_of_factors(matmul: JaxprEqn) -> set[str]:
    return {shape_of(factor).dtype.name for factor in matmul.invars[:2]}


def _may_round(matmul: JaxprEqn, roles: Roles) -> bool:
    result = matmul.outvars[0]
    if result not in roles.learned or result in roles.sensitive:
        return False
    was_widened = not roles.widened.isdisjoint(variables(matmul.invars[:2]))  # on purpose
    return not was_widened and _dtypes_of_factors(matmul) <= {"float32", "bfloat16"}


def _rounded(matmul: JaxprEqn, left: jax.Array, right: jax.Array, *sizes: jax.Array) -> jax.Array:
    """Returns the result of a `matmul` of rounded factors. A `ragged_dot` also has `sizes`."""
    options = matmul.params | {"preferred_element_type": jnp.dtype(jnp.bfloat16)}
    factors = left.astype(jnp.bfloat16), right.astype(jnp.bfloat16)
    result = matmul.primitive.bind(*factors, *sizes, **options)
    return result.astype(shape_of(matmul.outvars[0]).dtype)


def _centered(matmul: JaxprEqn, x: jax.Array, head: jax.Array) -> jax.Array:
    ([width_of_x], [width_of_head]), _ = matmul.params["dimension_numbers"]
    mean = mean_of_head(head, axis=1 - width_of_head)
    shift = jnp.sum(jnp.moveaxis(x, width_of_x, -1) * mean.ravel(), axis=-1, keepdims=True)
    return _rounded(matmul, x, head - mean) + shift


def mean_of_head(head: jax.Array, axis: int) -> jax.Array:
    """Returns the mean of `head` over the vocabulary along `axis`, which keeps a size of 1.

    It needs no gradient, because the logits are the same for any value.
    """
    return jnp.mean(jax.lax.stop_gradient(head), axis, keepdims=True)


def _is_head(matmul: JaxprEqn, roles: Roles) -> bool:
    """Returns whether this is the last matmul, and has a large matrix of weights in float32."""
    if matmul.primitive.name != "dot_general" or matmul.outvars[0] not in roles.last:
        return False
    (summed, _), (shared, _) = matmul.params["dimension_numbers"]
    weights, logits = shape_of(matmul.invars[1]), shape_of(matmul.outvars[0])
    if weights.ndim != 2 or len(summed) != 1 or shared or logits.shape[-1] < SMALLEST_HEAD:
        return False
    return matmul.invars[1] in roles.weights and weights.dtype == logits.dtype == jnp.float32


def in_float8(notes: list[Note]) -> Rewrite:
    """Returns the rewrite that computes the large matmuls of bfloat16 in float8.

    Raises UserError if the devices lack it.
    """
    check_float8()
    roles_in = RoleFinder()

    def rewrite(equation: JaxprEqn, nesting: Nesting) -> list[JaxprEqn] | None:
        if equation.primitive.name != "dot_general" or _is_stated(equation, nesting):
            return None
        if not _suits_float8(equation, roles_in(nesting)):
            return None
        notes.append(Note(IN_FLOAT8, _place(nesting), True))
        multiply = partial(in_8_bits, partial(equation.primitive.bind, **equation.params))
        return inlined(equation, multiply, equation.invars, equation.outvars)

    return rewrite


def _suits_float8(matmul: JaxprEqn, roles: Roles) -> bool:
    """Returns whether this is a linear layer in bfloat16 with large weights, and not the head."""
    result = matmul.outvars[0]
    summed, (batch_axes, _) = matmul.params["dimension_numbers"]
    if batch_axes or result in roles.last or result in roles.sensitive:
        return False
    if any(shape_of(atom).dtype != jnp.bfloat16 for atom in (*matmul.invars, result)):
        return False
    weights = [
        (shape(factor), axes)
        for factor, axes in zip(matmul.invars, summed, strict=True)
        if isinstance(factor, Var) and factor in roles.weights
    ]
    return bool(weights) and all(is_large(sizes, axes) for sizes, axes in weights)


def _is_stated(equation: JaxprEqn, nesting: Nesting) -> bool:
    """Returns whether the author has chosen how a matmul is computed."""
    precision = jax.tree.leaves(equation.params["precision"])
    has_precision = any(each != jax.lax.Precision.DEFAULT for each in precision)
    is_pinned = any(_PINNED in scopes_of(call) for _, call in nesting)
    is_in_kernel = any(call.primitive.name not in _OPEN for _, call in nesting[:-1])
    return has_precision or is_pinned or is_in_kernel


def _place(nesting: Nesting) -> str | None:
    """Returns the innermost line of the user's code."""
    return next(filter(None, (place_of(call) for _, call in reversed(nesting))), None)


def _is_outer_product(matmul: JaxprEqn) -> bool:
    if matmul.primitive.name != "dot_general":
        return False
    (summed, _), _ = matmul.params["dimension_numbers"]
    return all(shape(matmul.invars[0])[axis] == 1 for axis in summed)


def widened(leaf: Tree) -> Tree:
    """Returns an array of bfloat16 in float32, and anything else as it is."""
    is_narrow = isinstance(leaf, jax.Array) and leaf.dtype == jnp.bfloat16
    return leaf.astype(jnp.float32) if is_narrow else leaf


def wide_sums(equation: JaxprEqn, _: Nesting) -> list[JaxprEqn] | None:
    """Returns a sum of bfloat16 that is computed in float32, and rounded once."""
    name = equation.primitive.name
    is_sum = name in ("reduce_sum", "reduce_window_sum", "cumsum", "scatter-add")
    if not is_sum or shape_of(equation.outvars[0]).dtype != jnp.bfloat16:
        return None
    add = partial(equation.primitive.bind, **equation.params)
    if name == "scatter-add":  # its options have a program that adds in bfloat16
        options = {key: value for key, value in equation.params.items() if "update" not in key}
        add = partial(jax.lax.scatter_add, **options)

    def wide_sum(*operands: jax.Array) -> jax.Array:
        return add(*map(widened, operands)).astype(jnp.bfloat16)

    if name == "scatter-add":  # the proof of sparse rows has to see it
        return inlined(equation, wide_sum, equation.invars, equation.outvars)
    return [as_call(equation, wide_sum)]
