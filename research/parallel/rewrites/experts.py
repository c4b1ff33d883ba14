"""Gives a mixture that sorts its tokens for `ragged_dot` a sort on each device, and our kernel.

    order = argsort(anything)
    rows  = x[order // k]                        any operations on single rows may follow
    rows  = ragged_dot(rows, weights, sizes)     once or several times, with the same sizes
    y     = rows[argsort(order)]                 or y.at[order // k].add(rows)

XLA cannot split this sort, so every device would multiply all rows. But y is the same for any
order, as long as each row keeps its expert. The rewrite reads the experts from `order` and `sizes`,
and computes the rows again in an order in which none leaves its device. So it assumes nothing about
the router, and only integers are still sorted across devices. XLA removes the original rows.
"""

from functools import cache, partial
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import Literal, Var, jaxprs_in_params

from research.hosts.system.jax_internals import mesh_of
from research.parallel.kernels.grouped_matmul import grouped_matmul, obstacle_to_kernel
from research.parallel.layout import constrain, num_parts, partition_spec
from research.parallel.mesh import AXES, summable
from research.parallel.rewriting import (
    JAX,
    Nesting,
    Note,
    Rewrite,
    inlined,
    is_from,
    needed_for,
    place_of,
)

REPLACED = "experts with a sort on each device"
LEFT = (
    "ragged_dot multiplies all rows by all experts: between `argsort` and its inverse, compute "
    "each row alone, in one function, one type and with the default precision"
)
_RAGGED, _TOKENS = "ragged_dot_general", ("batch", "sequence")
_BY_ROW = """add sub mul div rem neg max min abs sign clamp exp log log1p expm1 tanh logistic erf
    erfc sqrt rsqrt square pow integer_pow lt le gt ge eq ne and or not select_n stop_gradient name
    convert_element_type copy sharding_constraint reshape squeeze slice split concatenate stack
    unstack reduce_sum reduce_max"""


def with_local_experts(notes: list[Note]) -> Rewrite:
    """Returns the rewrite. It replaces all `ragged_dot`s of a function, or none of them."""

    @cache
    def replacements(program: Any) -> dict[Var, list[Any]]:
        sources, found = {id(v): each for each in program.eqns for v in each.outvars}, {}
        for last in program.eqns if any(map(_is_ragged, program.eqns)) else ():
            try:
                found[last.outvars[0]] = _Mixture(program, sources, last).equations
            except LookupError:
                continue
        new = [e for each in program.eqns for e in found.get([*each.outvars, 0][0], [each])]
        return {} if any(map(_is_ragged, needed_for(new, program.outvars))) else found

    def rewrite(equation: Any, nesting: Nesting) -> list[Any] | None:
        found = replacements(nesting[-1][0])
        if _is_ragged(equation):
            notes.append(Note(REPLACED if found else LEFT, place_of(equation), bool(found)))
        return found.get(equation.outvars[0]) if equation.outvars else None

    return rewrite


class _Mixture:
    """The new `equations` for the pattern that ends in `last`. Raises LookupError if none does."""

    def __init__(self, program: Any, sources: dict[int, Any], last: Any):
        self.sources, mesh, adds = sources, mesh_of(last), _name(last) == "scatter-add"
        _require(_moves_rows(last))
        self.order, k = self.divided(last.invars[1])
        if not adds:
            _require(k == 1 and _name(inverse := sources[id(self.order)]) == "argsort")
            _require("rev" not in map(_name, inverse.params["jaxpr"].eqns))  # it is ascending
            self.order = inverse.invars[0]
        rows = last.invars[2 * adds]
        _require(_name(sources[id(self.order)]) == "argsort" and self.order.aval.ndim == 1)
        self.count = self.order.aval.size
        _require(last.invars[0].aval.shape[0] * k == self.count)
        _require(mesh.empty or {*AXES} == {*mesh.auto_axes, *mesh.manual_axes})
        self.sizes = [*filter(_is_ragged, needed_for(program.eqns, [rows]))][-1].invars[2]
        self.experts, self.new = Var(self.order.aval), {self.order: Var(self.order.aval)}
        results = self.new[self.order], self.experts
        self.equations = inlined(last, _sort, [self.order, self.sizes], results)
        self.products: list[Var] = []
        inputs = [self.new[self.order], self.moved(rows), *last.invars[:adds]]
        _require(bool(self.products))
        self.equations += inlined(last, _add if adds else _unsort, inputs, last.outvars)

    def divided(self, index: Any) -> tuple[Any, int]:
        """Returns (x, k) such that `index` is x // k, provided that x is not negative."""
        if (source := self.sources.get(id(index))) is None:
            return index, 1
        name, operands = _name(source), source.invars
        if name == "broadcast_in_dim" and index.aval.shape == (*operands[0].aval.shape, 1):
            return self.divided(operands[0])
        if name == "select_n" and _name(test := self.sources[id(operands[0])]) == "lt":
            is_wrap = test.invars[0] is operands[1] and _number(test.invars[1]) == 0
            return self.divided(operands[1]) if is_wrap else (index, 1)
        if name == "floor_divide" and (k := _number(operands[1]) or 0) > 0:
            base, earlier = self.divided(operands[0])
            return base, earlier * k
        return index, 1

    def moved(self, rows: Any) -> Any:
        """Returns the variable with these `rows` in the new order, and adds its equations."""
        if rows.aval.shape[:1] != (self.count,):
            return rows
        if rows in self.new:
            return self.new[rows]
        source = self.sources[id(rows)]
        inputs, outputs = source.invars, [Var(each.aval) for each in source.outvars]
        if _is_ragged(source):
            _require(_is_plain(source) and inputs[2] is self.sizes)
            inputs = [self.moved(inputs[0]), inputs[1], self.experts]
            earlier = (v for each in needed_for(self.equations, inputs[:1]) for v in each.outvars)
            multiply = partial(_multiply, not {*self.products}.isdisjoint(earlier))
            new = inlined(source, multiply, inputs, outputs)
            self.products += outputs
        elif _moves_rows(source) and _name(source) != "scatter-add":
            base, k = self.divided(inputs[1])
            if base is self.order and inputs[0].aval.shape[0] * k == self.count:
                new = inlined(source, _take, [self.new[base], inputs[0]], outputs)
            else:  # such as the bias of each row's expert
                new = [source.replace([inputs[0], self.moved(inputs[1])], outputs)]
        else:
            _require(_is_by_row(source, self.count))
            new = [source.replace([*map(self.moved, inputs)], outputs)]
        self.equations += new
        self.new.update(zip(source.outvars, outputs, strict=True))
        return self.new[rows]


def _require(condition: bool) -> None:
    if not condition:
        raise LookupError


def _name(equation: Any) -> str:
    """Returns the name of the primitive, or of the function of JAX that `equation` calls."""
    is_of_jax = equation.primitive.name == "jit" and is_from(equation.params["jaxpr"], JAX)
    return equation.params["name"] if is_of_jax else equation.primitive.name


def _number(atom: Any) -> int | None:
    return int(atom.val) if atom.aval.dtype.kind == "i" and isinstance(atom, Literal) else None


def _is_ragged(equation: Any) -> bool:
    return equation.primitive.name == _RAGGED


def _is_plain(ragged: Any) -> bool:
    """Returns whether a `ragged_dot` is one that `grouped_matmul` computes."""
    rows, weights, result = (each.aval for each in (*ragged.invars[:2], *ragged.outvars))
    numbers = ragged.params["ragged_dot_dimension_numbers"]
    axes = jax.tree.leaves((numbers.dot_dimension_numbers, numbers.lhs_ragged_dimensions))
    is_usual = [*axes, *numbers.rhs_group_dimensions, rows.ndim, weights.ndim] == [1, 1, 0, 0, 2, 3]
    is_default = ragged.params["precision"] is None and ragged.params["group_offset"] is None
    is_default &= not rows.manual_axis_type.varying  # as in a `shard_map` with `check_vma`
    return is_usual and is_default and rows.dtype == weights.dtype == result.dtype


def _moves_rows(equation: Any) -> bool:
    """Returns whether `equation` is `x[index]` or `x.at[index].add(rows)`, for an index [n]."""
    if (name := _name(equation)) == "_take":
        [body] = jaxprs_in_params(equation.params)
        is_direct = bool(body.eqns) and body.eqns[-1].invars[0] is body.invars[0]
        return is_direct and equation.invars[1].aval.ndim == 1 and _moves_rows(body.eqns[-1])
    if name not in ("gather", "scatter-add") or equation.params["indices_are_sorted"]:
        return False
    x, index, rows = (each.aval.shape for each in (*equation.invars, *equation.outvars)[:3])
    numbers = (tuple(range(1, len(x))), (0,), (0,), (), ())
    return tuple(equation.params["dimension_numbers"]) == numbers and rows == (*index[:-1], *x[1:])


def _is_by_row(equation: Any, count: int) -> bool:
    """Returns whether `equation` computes each row from the same row of its arrays [count, ...]."""
    name, options = equation.primitive.name, equation.params
    has_rows = [each.aval.shape[:1] == (count,) for each in (*equation.invars, *equation.outvars)]
    if not all(has_rows[len(equation.invars) :]):
        return not any(has_rows)
    if name == "jit" or (name == "custom_jvp_call" and is_from(options["call_jaxpr"], JAX)):
        [body] = jaxprs_in_params(options)
        return not body.constvars and all(_is_by_row(each, count) for each in body.eqns)
    if name == "broadcast_in_dim":
        kept = options["broadcast_dimensions"]
        return kept[0] == 0 if has_rows[0] or 0 in kept else True
    axes = *options.get("axes", ()), options.get("axis"), options.get("dimension")
    is_reordered = name == "reshape" and options["dimensions"] is not None
    keeps_rows = has_rows[0] or name not in ("reshape", "squeeze", "slice")
    return name in _BY_ROW.split() and 0 not in axes and keeps_rows and not is_reordered


def _by_device(x: jax.Array, count: int) -> jax.Array:
    """Returns `x` as [device, row, ...], with one device unless the devices divide `count`."""
    devices = num_parts("batch") * num_parts("sequence")
    x = x.reshape(1 if count % devices else devices, -1, *x.shape[1:])
    return constrain(x, _TOKENS, *[None] * (x.ndim - 1))


def _sort(order: jax.Array, sizes: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Returns the new order, and each row's expert in it. Rows after all groups have none."""
    ranks = _by_device(jnp.argsort(order), len(order))
    experts = jnp.sum(ranks[..., None] >= jnp.cumsum(sizes), axis=-1)
    numbers = jnp.arange(len(order)).reshape(ranks.shape)
    experts, numbers = jax.lax.sort_key_val(experts, numbers)
    return numbers.ravel().astype(order.dtype), experts.ravel().astype(order.dtype)


def _take(order: jax.Array, x: jax.Array) -> jax.Array:
    parts, index = _by_device(x, len(x)), _by_device(order // (len(order) // len(x)), len(x))
    return jax.vmap(lambda x, i: x[i % len(x)])(parts, index).reshape(-1, *x.shape[1:])


def _unsort(order: jax.Array, rows: jax.Array) -> jax.Array:
    parts, inverse = _by_device(rows, len(rows)), jnp.argsort(_by_device(order, len(rows)))
    return jax.vmap(lambda x, i: x.at[i].get(unique_indices=True))(parts, inverse).reshape(
        rows.shape
    )


def _add(order: jax.Array, rows: jax.Array, y: jax.Array) -> jax.Array:
    return y + _unsort(order, rows).reshape(len(y), -1, *y.shape[1:]).sum(1, y.dtype)


def _multiply(is_second: bool, rows: jax.Array, weights: jax.Array, experts: Any) -> jax.Array:
    """Multiplies each row by its expert. `tensor` splits the columns of the first matrices, and
    the rows of the second ones."""
    mesh, dtype, count = jax.sharding.get_abstract_mesh(), rows.dtype, len(weights)

    def local(rows: jax.Array, weights: jax.Array, experts: jax.Array, axis: Any = None) -> Any:
        rows, weights = rows.astype(dtype), weights.astype(dtype)
        sizes = jnp.sum(jnp.minimum(experts, count - 1)[:, None] == jnp.arange(count), 0, jnp.int32)
        y = grouped_matmul(rows, weights, sizes, "xla" if obstacle_to_kernel(weights) else "auto")
        y = jnp.where(experts[:, None] < count, y, 0)
        return jax.lax.psum(summable(y), axis).astype(dtype) if axis else y

    if mesh.empty or not mesh.auto_axes or mesh.size == 1:
        return local(rows, weights, experts)
    names = (_TOKENS, "mlp", None) if is_second else (_TOKENS, None, "mlp")
    tokens, inner, outer = partition_spec(names, (len(rows), *weights.shape[1:]), mesh, False)
    return jax.shard_map(
        partial(local, axis=inner),
        in_specs=(jax.P(tokens, inner), jax.P(None, inner, outer), jax.P(tokens)),
        out_specs=jax.P(tokens, outer),
        axis_names={*mesh.auto_axes},
        check_vma=False,
    )(summable(rows), summable(weights), experts)
