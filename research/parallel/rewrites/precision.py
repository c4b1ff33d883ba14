"""Mixed precision, as rewrites of a program whose inputs are the parameters (`with_rewrites`).

Micikevicius et al. 2018, *Mixed precision training*, arXiv:1710.03740. `in_bfloat16` rounds the
operands of matmuls and convolutions and widens their results, so all other values keep their types.
A matmul stays in float32 if it:

- states a `precision`, or lies in a `pinned` function, a custom derivative or a kernel;
- has an operand that the program has just converted from bfloat16 to float32;
- is an outer product or depends on no parameter, like the angles of positions;
- is the last one before a sine, a cosine or a matrix factorization.

The rows of an output layer can share a mean that is far larger than their differences, as in
GPT-2. Rounding then biases the loss. So a large head can be centered, with the same result:

    x @ W      ->      round(x) @ round(W - m) + x · m          m: the mean over the vocabulary

`in_float8` follows it, and takes the matmuls with large weights except the model's last one.

JAX differentiates a broadcast or a lookup into a sum of the same type. So `with_wide_sums` gives
these sums 32 bits in the finished program.
"""

from collections.abc import Callable
from functools import cache, partial, wraps
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn, Var, jaxprs_in_params

from research.hosts.system.jax_internals import scopes_of
from research.parallel.kernels.float8 import check_float8, in_8_bits, is_large
from research.parallel.rewriting import (
    Nesting,
    Note,
    Rewrite,
    as_call,
    call_rewritten,
    inlined,
    is_float,
    place_of,
    shape_of,
)

_PINNED = "pinned_to_float32"
STAYS_WIDE = "a matmul stays in float32"
IN_FLOAT8 = "matmuls in float8"
MATMULS = ("dot_general", "ragged_dot_general", "conv_general_dilated")
SMALLEST_HEAD = 2**14
"""Number of outputs from which a model's last matmul counts as the head of a language model."""
_OPEN = ("jit", "closed_call", "remat2", "scan", "while", "cond", "shard_map")
_MOVES = {"reshape", "transpose", "squeeze", "broadcast_in_dim"}
_MOVES |= {"slice", "dynamic_slice", "split", "unstack"}
_SENSITIVE = ("sin", "cos", "cholesky", "solve", "inv", "slogdet", "eigh", "svd", "qr")


class _Roles(NamedTuple):
    """The variables of one program, by their origins and their uses."""

    learned: set[Var]  # floats that depend on a parameter
    weights: set[Any]  # a parameter or a part of it, possibly converted or rescaled
    widened: set[Var]  # converted from bfloat16
    sensitive: set[Var]  # a _SENSITIVE operation follows before any matmul does
    last: set[Var]  # a result of the whole program follows before any matmul does


def pinned(function: Callable[..., Any]) -> Callable[..., Any]:
    """Returns `function`, whose matmuls keep their types."""

    @wraps(function)
    def in_scope(*arguments: Any, **options: Any) -> Any:
        with jax.named_scope(_PINNED):
            return function(*arguments, **options)

    return in_scope


def in_bfloat16(notes: list[Note], center_head: bool = False) -> Rewrite:
    """Returns the rewrite that computes the matmuls and convolutions of float32 in bfloat16."""
    roles_in = _finder_of_roles()

    def rewrite(equation: Any, nesting: Nesting) -> list[Any] | None:
        factors = equation.invars[:2] if equation.primitive.name in MATMULS else ()
        types = {each.aval.dtype.name for each in factors}
        if "float32" not in types or _is_outer_product(equation):
            return None
        roles, result = roles_in(nesting), equation.outvars[0]
        is_free = result in roles.learned and result not in roles.sensitive
        is_free &= types <= {"float32", "bfloat16"} and roles.widened.isdisjoint(_vars(factors))
        if not is_free or _is_stated(equation, nesting):
            if not any("loss" in scopes_of(each).split("/") for _, each in nesting):
                notes.append(Note(STAYS_WIDE, _place(nesting), False))
            return None

        def narrow(left: jax.Array, right: jax.Array, *sizes: jax.Array) -> jax.Array:
            options = equation.params | {"preferred_element_type": jnp.dtype(jnp.bfloat16)}
            left, right = left.astype(jnp.bfloat16), right.astype(jnp.bfloat16)
            return equation.primitive.bind(left, right, *sizes, **options).astype(result.aval.dtype)

        def centered(x: jax.Array, head: jax.Array) -> jax.Array:
            [of_x], [of_head] = equation.params["dimension_numbers"][0]
            mean = mean_of_head(head, axis=1 - of_head)
            shift = jnp.sum(jnp.moveaxis(x, of_x, -1) * mean.ravel(), axis=-1, keepdims=True)
            return narrow(x, head - mean) + shift

        notes.append(Note("matmuls in bfloat16", _place(nesting), True))
        if center_head and _is_head(equation, roles):
            notes.append(Note("the head is centered before it is rounded", _place(nesting), True))
            return inlined(equation, centered, equation.invars, equation.outvars)
        return inlined(equation, narrow, equation.invars, equation.outvars)

    return rewrite


def mean_of_head(head: jax.Array, axis: int) -> jax.Array:
    """Returns the mean of `head` over the vocabulary along `axis`, which keeps a size of 1.

    It needs no gradient, because the logits are the same for any value.
    """
    return jnp.mean(jax.lax.stop_gradient(head), axis, keepdims=True)


def _is_head(matmul: JaxprEqn, roles: _Roles) -> bool:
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
    roles_in = _finder_of_roles()

    def rewrite(equation: Any, nesting: Nesting) -> list[Any] | None:
        arrays = *equation.invars, *equation.outvars
        if equation.primitive.name != "dot_general" or _is_stated(equation, nesting):
            return None
        roles, (summed, mapped) = roles_in(nesting), equation.params["dimension_numbers"]
        pairs = zip(equation.invars, summed, strict=True)
        large = [is_large(w.aval.shape, axes) for w, axes in pairs if roles.weights & {*_vars([w])}]
        is_free = arrays[2] not in roles.last and arrays[2] not in roles.sensitive and not mapped[0]
        is_free &= all(each.aval.dtype == jnp.bfloat16 for each in arrays)
        if not (is_free and large and all(large)):
            return None
        notes.append(Note(IN_FLOAT8, _place(nesting), True))
        multiply = partial(in_8_bits, partial(equation.primitive.bind, **equation.params))
        return inlined(equation, multiply, equation.invars, equation.outvars)

    return rewrite


def _is_stated(equation: Any, nesting: Nesting) -> bool:
    """Returns whether the author has chosen how a matmul is computed."""
    precision = jax.tree.leaves(equation.params["precision"])
    return (
        any(each != jax.lax.Precision.DEFAULT for each in precision)
        or any(_PINNED in scopes_of(each) for _, each in nesting)
        or any(call.primitive.name not in _OPEN for _, call in nesting[:-1])
    )


def _place(nesting: Nesting) -> str | None:
    return next(filter(None, (place_of(each) for _, each in reversed(nesting))), None)


def _is_outer_product(equation: Any) -> bool:
    shape, numbers = equation.invars[0].aval.shape, equation.params.get("dimension_numbers", ())
    return equation.primitive.name == "dot_general" and all(shape[n] == 1 for n in numbers[0][0])


def _finder_of_roles() -> Callable[[Nesting], _Roles]:
    """Returns a function that finds the roles in the innermost program, once for each call."""

    @cache
    def find(program: Any, outer: Nesting) -> _Roles:
        inputs = program.invars
        roles = _Roles({*inputs}, {*inputs}, set(), set(), {*_vars(program.outvars)})
        if outer:
            call, around = outer[-1][1], find(outer[-1][0], outer[:-1])
            pairs = [*zip(call.invars[::-1], inputs[::-1], strict=False)]  # `cond` has one more
            pairs += zip(call.outvars, program.outvars, strict=False)
            pairs = [pair for pair in pairs if len(_vars(pair)) == 2]
            learned, weights, *others = ({b for a, b in pairs if a in role} for role in around)
            roles = _Roles(learned & {*inputs}, weights & {*inputs}, *others)
        for each in program.eqns:
            name, operands = each.primitive.name, _vars(each.invars)
            if not roles.learned.isdisjoint(operands):
                roles.learned.update(filter(is_float, each.outvars))
            if sizes := {v.aval.size for v in roles.weights.intersection(operands)}:
                kept = (v for v in each.outvars if name in _MOVES or v.aval.size in sizes)
                roles.weights.update(() if name in MATMULS else kept)
            widens = name == "convert_element_type" and each.invars[0].aval.dtype == jnp.bfloat16
            if widens or (name in _MOVES and not roles.widened.isdisjoint(operands)):
                roles.widened.update(each.outvars)
        for each in reversed(program.eqns):
            if str(each.params.get("name", each.primitive.name)).lstrip("_") in _SENSITIVE:
                roles.sensitive.update(_vars(each.invars))
            for role in roles.sensitive, roles.last:
                if not role.isdisjoint(each.outvars) and not _multiplies(each):
                    role.update(filter(is_float, _vars(each.invars)))
        return roles

    return lambda nesting: find(nesting[-1][0], nesting[:-1])


def _vars(atoms: Any) -> list[Any]:
    return [each for each in atoms if isinstance(each, Var)]


def _multiplies(equation: Any) -> bool:
    inner = (each for body in jaxprs_in_params(equation.params) for each in body.eqns)
    return equation.primitive.name in MATMULS or any(map(_multiplies, inner))


def widened(leaf: Any) -> Any:
    """Returns an array of bfloat16 in float32, and anything else as it is."""
    is_narrow = isinstance(leaf, jax.Array) and leaf.dtype == jnp.bfloat16
    return leaf.astype(jnp.float32) if is_narrow else leaf


def with_wide_sums(function: Callable[..., Any]) -> Callable[..., Any]:
    """Returns `function`, whose sums of bfloat16 are computed in float32 and rounded once."""

    @wraps(function)
    def rewritten(*arguments: Any) -> Any:
        return call_rewritten(partial(function, *arguments), _wide_sum)

    return rewritten


def _wide_sum(equation: Any, _: Nesting) -> list[Any] | None:
    name, options = equation.primitive.name, equation.params
    is_sum = name in ("reduce_sum", "reduce_window_sum", "cumsum", "scatter-add")
    if not is_sum or equation.outvars[0].aval.dtype != jnp.bfloat16:
        return None
    add = partial(equation.primitive.bind, **options)
    if name == "scatter-add":  # its options have a program that adds in bfloat16
        add = partial(
            jax.lax.scatter_add, **{n: x for n, x in options.items() if "update" not in n}
        )

    def wide_sum(*operands: jax.Array) -> jax.Array:
        return add(*map(widened, operands)).astype(jnp.bfloat16)

    return [as_call(equation, wide_sum)]
