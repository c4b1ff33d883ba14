"""Gives a mixture that sorts its tokens for `ragged_dot` a sort on each device, and our kernel.

    order = argsort(chosen)                                            as written
    y     = ragged_dot(x[order // k], weights, sizes)[argsort(order)]

    y     = on each device: dispatch(its rows of x, chosen, weights)   afterwards

XLA cannot split the first sort, so every device would multiply all rows. But y is the same for any
order, as long as each row keeps its expert. So each device sorts its own rows, and XLA removes
the original sort. With the mesh axis `expert`, the rows travel to their experts as in our own
mixture, and all operations on them run there.

That needs a proof that `sizes` counts `chosen`. Without one, the rewrite reads each row's expert
from `order` and `sizes`. Integers are then still sorted across devices, and the note says so.
"""

import math
from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr, JaxprEqn, Var

from research.base import Tree
from research.parallel.dimensions.rules import shape
from research.parallel.jaxprs.graph import Graph, needed_for
from research.parallel.jaxprs.rewriting import Nesting, Note, Rewrite, inlined, place_of, shape_of
from research.parallel.kernels.expert_exchange import dispatch
from research.parallel.kernels.grouped_matmul import grouped, obstacle_to_kernel
from research.parallel.rewrites.experts.by_row import call_by_row
from research.parallel.rewrites.experts.pattern import Mixture, is_ragged, match_mixture
from research.parallel.spmd.layout import num_parts, partition_spec

REPLACED = "experts with a sort on each device"
SORTS_ALL = (
    f"{REPLACED}, and one of all devices' choices (to avoid it, count them with `jnp.bincount`, "
    "and index by `chosen[order]`)"
)
LEFT = (
    "ragged_dot multiplies all rows by all experts: between `argsort` and its inverse, compute "
    "each row alone, in one function, one type and with the default precision"
)
_CHOSEN = 1
"""The kind of a row that is in an expert's group. The padding of an exchange has the kind 0."""
_LEFT_OUT = 2
"""The kind of a row after all groups, for which `ragged_dot` returns zeros."""


Mix = Callable[[Mixture, Var, Var], list[JaxprEqn]]
"""`mix(mixture, experts, rows)` returns the equations that compute the `rows` in the order of the
tokens, given the expert of each."""


class Replacement(NamedTuple):
    """A mixture, and the equations that replace its last one."""

    mixture: Mixture
    equations: list[JaxprEqn]


def with_local_experts(notes: list[Note]) -> Rewrite:
    """Returns the rewrite. It leaves a mixture whose sorted rows have any other use."""
    cached = cache(partial(replacements_in, mix=_on_each_device))

    def rewrite(equation: JaxprEqn, nesting: Nesting) -> list[JaxprEqn] | None:
        program, _ = nesting[-1]
        replacements = cached(program)
        if not equation.outvars:
            return None
        result = equation.outvars[0]
        if is_ragged(equation):
            mixtures = (each.mixture for each in replacements.values())
            mixture = next((each for each in mixtures if result in each.covered), None)
            notes.append(Note(_describe(mixture), place_of(equation), mixture is not None))
        return replacements[result].equations if result in replacements else None

    return rewrite


def _describe(mixture: Mixture | None) -> str:
    if mixture is None:
        return LEFT
    return SORTS_ALL if mixture.chosen is None or mixture.unsorted else REPLACED


def replacements_in(program: Jaxpr, mix: Mix) -> dict[Var, Replacement]:
    """Returns the replacements in a `program`, by the results of their last equations."""
    if not any(map(is_ragged, program.eqns)):
        return {}
    graph = Graph.of(program)
    found: dict[Var, Replacement] = {}
    rewritten: list[JaxprEqn] = []
    for equation in program.eqns:
        mixture = match_mixture(program, graph, equation)
        if mixture is None:
            rewritten.append(equation)
            continue
        found[equation.outvars[0]] = Replacement(mixture, _new_equations(mixture, mix))
        rewritten += found[equation.outvars[0]].equations

    # If something else reads its sorted rows, a mixture would be computed twice.
    needed = needed_for(rewritten, program.outvars)
    remaining = {equation.outvars[0] for equation in needed if is_ragged(equation)}
    return {
        result: replacement
        for result, replacement in found.items()
        if remaining.isdisjoint(replacement.mixture.covered)
    }


def _new_equations(mixture: Mixture, mix: Mix) -> list[JaxprEqn]:
    last = mixture.last
    experts = Var(mixture.order.aval)
    dtype = shape_of(mixture.order).dtype
    equations = inlined(last, partial(jax.lax.iota, dtype, mixture.num_rows), [], [mixture.numbers])
    if mixture.chosen is None:
        equations += inlined(last, _groups_of_rows, [mixture.order, mixture.sizes], [experts])
    else:  # the count takes negative choices for the first expert
        equations += inlined(last, lambda x: x.astype(dtype).clip(0), [mixture.chosen], [experts])
    for new, vector in mixture.unsorted.items():
        equations += inlined(last, _in_order_of_tokens, [mixture.order, vector], [new])
    if not mixture.adds:
        return equations + mix(mixture, experts, last.outvars[0])
    target, _, sorted_rows = last.invars
    rows = Var(sorted_rows.aval)
    equations += mix(mixture, experts, rows)
    return equations + inlined(last, _add_to_tokens, [rows, target], last.outvars)


def _on_each_device(mixture: Mixture, experts: Var, rows: Var) -> list[JaxprEqn]:
    inputs = [experts, *mixture.inputs.all.values()]
    return inlined(mixture.last, partial(_mix, mixture), inputs, [rows])


def _groups_of_rows(order: jax.Array, sizes: jax.Array) -> jax.Array:
    """Returns the expert of each row before the sort, or `len(sizes)` after all groups."""
    experts = jnp.sum(jnp.argsort(order)[:, None] >= jnp.cumsum(sizes), axis=-1)
    return experts.astype(order.dtype)


def _in_order_of_tokens(order: jax.Array, vector: jax.Array) -> jax.Array:
    return vector[jnp.argsort(order)]


def _add_to_tokens(rows: jax.Array, y: jax.Array) -> jax.Array:
    return y + rows.reshape(len(y), -1, *y.shape[1:]).sum(1, y.dtype)  # [tokens, k, ...]


def _mix(mixture: Mixture, experts: jax.Array, *inputs: jax.Array) -> jax.Array:
    """Returns the rows of all experts in the order of the tokens, given the expert of each row."""
    mesh = jax.sharding.get_abstract_mesh()
    [num_experts] = shape(mixture.sizes)
    remaining = iter(inputs)
    tokens, matrices, others = ([next(remaining) for _ in group] for group in mixture.inputs)
    arguments = experts, [x.reshape(len(x), -1) for x in tokens], [matrices, others]

    def on_device(device: jax.Array, experts: jax.Array, tokens: Tree, weights: Tree) -> jax.Array:
        own_matrices, _ = weights
        num_devices = num_experts // len(own_matrices[0])
        experts = experts[:, None]  # each row is a token with one choice
        kinds = jnp.where(experts < num_experts, _CHOSEN, _LEFT_OUT)
        experts = jnp.minimum(experts, num_experts - 1)
        apply = partial(_apply_experts, mixture)
        rows = kinds, tokens
        return dispatch(apply, rows, experts, weights, num_experts, num_devices, device[0])

    # An array instead of `axis_index`, which the partitioner of the other axes cannot handle.
    devices = jnp.arange(num_parts("expert"))
    result_shape = shape(mixture.program.outvars[0])
    # `tensor` stays automatic: XLA splits the hidden units between the matmuls, as in a fused gate.
    manual = {axis for axis in mesh.auto_axes if axis != "tensor" or mesh.shape[axis] == 1}
    # XLA drops manual axes of size 1, and then fails at the sums of gradients over them.
    if all(mesh.shape[axis] == 1 for axis in manual):
        return on_device(devices, *arguments).reshape(result_shape)
    num_tokens = math.gcd(len(experts), *map(len, tokens))
    by_token = partition_spec((("batch", "sequence"),), (num_tokens,), mesh, strict=False)
    by_expert = partition_spec(("expert",), (num_experts,), mesh, strict=False)
    mapped = jax.shard_map(
        on_device,
        in_specs=(by_expert, by_token, by_token, [by_expert, jax.P()]),
        out_specs=by_token,
        axis_names=manual,
        check_vma=False,
    )
    return mapped(devices, *arguments).reshape(result_shape)


def _apply_experts(mixture: Mixture, rows: Tree, weights: Tree, sizes: jax.Array) -> jax.Array:
    """Runs the program of the experts on any number of sorted `rows`, in groups of these sizes."""
    kinds, tokens = rows
    length = len(kinds)

    def multiply(equation: JaxprEqn, operands: Sequence[jax.Array]) -> jax.Array | None:
        if not is_ragged(equation):
            return None
        is_second = any(map(is_ragged, needed_for(mixture.program.eqns, equation.invars)))
        return jnp.where(kinds == _CHOSEN, _multiply(is_second, sizes, *operands), 0)

    pairs = zip(tokens, mixture.inputs.tokens, strict=True)
    inputs = [array.reshape(length, *shape(variable)[1:]) for array, variable in pairs]
    [result] = call_by_row(
        mixture.num_rows,
        length,
        mixture.program,
        *inputs,
        *jax.tree.leaves(weights),
        is_used=kinds[:, 0] > 0,
        override=multiply,
    )
    return result.reshape(length, -1)


def _multiply(is_second: bool, sizes: jax.Array, rows: jax.Array, weights: jax.Array) -> jax.Array:
    """Multiplies each row by its expert. `tensor` splits the columns of the first matrices, and
    the rows of the second ones, as in Megatron."""
    mesh = jax.sharding.get_abstract_mesh()

    def on_device(
        rows: jax.Array, weights: jax.Array, sizes: jax.Array, summed_axis: str | None = None
    ) -> jax.Array:
        y = grouped(rows, weights, sizes, "xla" if obstacle_to_kernel(weights) else "auto")
        return jax.lax.psum(y, summed_axis) if summed_axis else y

    if not mesh.auto_axes or mesh.size == 1:
        return on_device(rows, weights, sizes)
    names = ("mlp", None) if is_second else (None, "mlp")
    of_inputs, of_outputs = partition_spec(names, weights.shape[1:], mesh, strict=False)
    return jax.shard_map(
        partial(on_device, summed_axis=of_inputs),
        in_specs=(jax.P(None, of_inputs), jax.P(None, of_inputs, of_outputs), jax.P()),
        out_specs=jax.P(None, of_outputs),
        axis_names={*mesh.auto_axes},
        check_vma=False,
    )(rows, weights, sizes)
