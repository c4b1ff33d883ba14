"""Gives a mixture that sorts its tokens for `ragged_dot` a sort on each device, and our kernel.

    order = argsort(anything)
    rows  = x[order // k]                        any operations on single rows may follow
    rows  = ragged_dot(rows, weights, sizes)     once or several times, with the same sizes
    y     = rows[argsort(order)]                 or y.at[order // k].add(rows)

XLA cannot split this sort, so every device would multiply all rows. But y is the same for any
order, as long as each row keeps its expert. The rewrite reads the experts from `order` and `sizes`,
and each device sorts its own rows. So it assumes nothing about the router, and only integers are
still sorted across devices. XLA removes the original rows. With the mesh axis `expert`, the rows
travel to their experts as in our own mixture, and all operations on them run there.
"""

import math
from contextlib import suppress
from functools import cache, partial
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import Literal, Var, jaxprs_in_params

from research.hosts.system.jax_internals import mesh_of
from research.parallel.expert_exchange import dispatch
from research.parallel.kernels.grouped_matmul import grouped, obstacle_to_kernel
from research.parallel.layout import num_parts, partition_spec
from research.parallel.mesh import AXES, summable
from research.parallel.rewrites.by_row import call_by_row, is_by_row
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
_CHOSEN, _LEFT_OUT = 1, 2
"""Kinds of rows: those in a group, and those after all groups. The padding of an exchange has 0."""


def with_local_experts(notes: list[Note]) -> Rewrite:
    """Returns the rewrite. It leaves a mixture whose sorted rows have any other use."""

    @cache
    def mixtures(program: Any) -> dict[Var, _Mixture]:
        sources, found = {id(v): each for each in program.eqns for v in each.outvars}, {}
        for last in program.eqns if any(map(_is_ragged, program.eqns)) else ():
            with suppress(LookupError):
                found[last.outvars[0]] = _Mixture(program, sources, last)
        parts = {result: each.equations for result, each in found.items()}
        new = [e for each in program.eqns for e in parts.get([*each.outvars, 0][0], [each])]
        left = {each.outvars[0] for each in needed_for(new, program.outvars) if _is_ragged(each)}
        return {result: each for result, each in found.items() if left.isdisjoint(each.new)}

    def rewrite(equation: Any, nesting: Nesting) -> list[Any] | None:
        found, result = mixtures(nesting[-1][0]), [*equation.outvars, None][0]
        if _is_ragged(equation):
            is_replaced = any(result in each.new for each in found.values())
            notes.append(Note(REPLACED if is_replaced else LEFT, place_of(equation), is_replaced))
        return found[result].equations if result in found else None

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
        self.numbers, experts = Var(self.order.aval), Var(self.order.aval)
        self.equations = inlined(last, _unsorted, [self.order, self.sizes], [self.numbers, experts])
        # The program of the experts has these operations. Its inputs stand for those of `program`:
        # tokens travel to the experts, matrices are split by expert, and the others stay whole.
        self.operations, self.new = list[Any](), dict[Var, Var]()
        self.tokens, self.matrices, self.others = (dict[Any, Any]() for _ in range(3))
        outputs = [self.moved(rows)]
        _require(bool(self.matrices))
        inputs = self.tokens | self.matrices | self.others
        self.program = program.replace(
            constvars=[], invars=[*inputs], outvars=outputs, eqns=self.operations, effects=set()
        )
        results = [Var(rows.aval)] if adds else last.outvars
        self.equations += inlined(last, self.mix, [experts, *inputs.values()], results)
        if adds:
            self.equations += inlined(last, _add, [*results, last.invars[0]], last.outvars)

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
        """Returns the variable for these `rows` in the program of the experts, which it extends."""
        if rows.aval.shape[:1] != (self.count,):
            return rows if isinstance(rows, Literal) else _input(self.others, rows)
        if rows in self.new:
            return self.new[rows]
        if rows is self.order:
            return self.new.setdefault(rows, _input(self.tokens, self.numbers))
        source = self.sources[id(rows)]
        inputs, outputs = source.invars, [Var(each.aval) for each in source.outvars]
        if _is_ragged(source):
            _require(_is_plain(source) and inputs[2] is self.sizes)
            inputs = [self.moved(inputs[0]), _input(self.matrices, inputs[1])]
        elif _moves_rows(source) and _name(source) != "scatter-add":
            base, k = self.divided(inputs[1])
            if base is self.order and inputs[0].aval.shape[0] * k == self.count:
                self.tokens[outputs[0]] = inputs[0]
                return self.new.setdefault(rows, outputs[0])
            inputs = [_input(self.others, inputs[0]), self.moved(inputs[1])]  # such as a bias
        else:
            _require(is_by_row(source, self.count))
            inputs = [*map(self.moved, inputs)]
        self.operations.append(source.replace(inputs, outputs))
        self.new.update(zip(source.outvars, outputs, strict=True))
        return self.new[rows]

    def mix(self, experts: jax.Array, *inputs: jax.Array) -> jax.Array:
        """Returns the rows in the order of the tokens, given the expert of each."""
        mesh, count, rest = jax.sharding.get_abstract_mesh(), self.sizes.aval.size, iter(inputs)
        parts = self.tokens, self.matrices, self.others
        tokens, *weights = ([next(rest) for _ in part] for part in parts)
        arguments = experts, [x.reshape(len(x), -1) for x in tokens], weights

        def local(numbers: jax.Array, *converted: Any) -> jax.Array:
            originals = jax.tree.map(lambda x, like: x.astype(like.dtype), converted, arguments)
            experts, rows, weights = originals
            devices, experts = count // len(weights[0][0]), experts[:, None]
            rows = jnp.where(experts < count, _CHOSEN, _LEFT_OUT), rows
            experts = jnp.minimum(experts, count - 1)
            return dispatch(self.apply, rows, experts, weights, count, devices, numbers[0])

        numbers, shape = jnp.arange(num_parts("expert")), self.program.outvars[0].aval.shape
        # XLA splits the hidden units between the matmuls, as in a fused gate.
        manual = {axis for axis in mesh.auto_axes if axis != "tensor" or mesh.shape[axis] == 1}
        # XLA drops manual axes of size 1, and then fails at the sums of gradients over them.
        if all(mesh.shape[axis] == 1 for axis in manual):
            return local(numbers, *arguments).reshape(shape)
        length = math.gcd(len(experts), *map(len, tokens))
        by_token, by_expert = (
            partition_spec((name,), (size,), mesh, strict=False)
            for name, size in ((_TOKENS, length), ("expert", count))
        )
        specs = by_expert, by_token, by_token, [by_expert, jax.P()]
        mapped = jax.shard_map(
            local, in_specs=specs, out_specs=by_token, axis_names=manual, check_vma=False
        )
        return mapped(numbers, *jax.tree.map(summable, arguments)).reshape(shape)

    def apply(self, rows: Any, weights: Any, sizes: jax.Array) -> jax.Array:
        """Runs the program of the experts on any number of sorted rows."""
        kinds, length = rows[0], len(rows[0])

        def multiply(equation: Any, operands: Any) -> jax.Array | None:
            if not _is_ragged(equation):
                return None
            is_second = any(map(_is_ragged, needed_for(self.operations, equation.invars)))
            return jnp.where(kinds == _CHOSEN, _multiply(is_second, sizes, *operands), 0)

        pairs = zip(rows[1], self.tokens, strict=True)
        inputs = [x.reshape(length, *v.aval.shape[1:]) for x, v in pairs] + jax.tree.leaves(weights)
        run = partial(call_by_row, self.count, length, is_used=kinds[:, 0] > 0, otherwise=multiply)
        return run(self.program, *inputs)[0].reshape(length, -1)


def _input(inputs: dict[Var, Any], outer: Any) -> Var:
    """Returns a new variable, which `inputs` then maps to the `outer` one."""
    inputs[inner := Var(outer.aval)] = outer
    return inner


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
    """Returns whether a `ragged_dot` is one that `grouped` computes."""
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


def _unsorted(order: jax.Array, sizes: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Returns the number and the expert of each row before the sort. Rows after all groups get
    the expert `len(sizes)`."""
    experts = jnp.sum(jnp.argsort(order)[:, None] >= jnp.cumsum(sizes), axis=-1)
    return jnp.arange(len(order), dtype=order.dtype), experts.astype(order.dtype)


def _add(rows: jax.Array, y: jax.Array) -> jax.Array:
    return y + rows.reshape(len(y), -1, *y.shape[1:]).sum(1, y.dtype)


def _multiply(is_second: bool, sizes: jax.Array, rows: jax.Array, weights: jax.Array) -> jax.Array:
    """Multiplies each row by its expert. `tensor` splits the columns of the first matrices, and
    the rows of the second ones."""
    mesh, dtype = jax.sharding.get_abstract_mesh(), rows.dtype

    def local(rows: jax.Array, weights: jax.Array, sizes: jax.Array, axis: Any = None) -> Any:
        rows, weights = rows.astype(dtype), weights.astype(dtype)
        y = grouped(rows, weights, sizes, "xla" if obstacle_to_kernel(weights) else "auto")
        return jax.lax.psum(summable(y), axis).astype(dtype) if axis else y

    if not mesh.auto_axes or mesh.size == 1:
        return local(rows, weights, sizes)
    names = ("mlp", None) if is_second else (None, "mlp")
    inner, outer = partition_spec(names, weights.shape[1:], mesh, strict=False)
    return jax.shard_map(
        partial(local, axis=inner),
        in_specs=(jax.P(None, inner), jax.P(None, inner, outer), jax.P()),
        out_specs=jax.P(None, outer),
        axis_names={*mesh.auto_axes},
        check_vma=False,
    )(summable(rows), summable(weights), sizes)
