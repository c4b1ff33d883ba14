"""Divides a user's loss into sums over the examples, and the formula that follows them.

    loss = Σ_i m_i · ℓ_i(w) / Σ_i m_i + λ·|w|²    →    s = Σ_i m_i · ℓ_i(w)
                                                      loss = s / Σ_i m_i + λ·|w|²

Microbatches and devices compute their shares of the sums. The formula runs once, as it was traced
for the whole batch. So a masked mean, a sum and a penalty all have the value of one device. A part
of the batch draws its own rows of each random array.

Traces for the batch and for twice its size show which operations add up examples. The trace of a
part has the same ones, which are found by their primitive and their order.
"""

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import compress
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import ClosedJaxpr, Literal, Var, jaxprs_in_params

from research.base import Tree
from research.errors import UserError
from research.hosts.system.jax_internals import source_of
from research.parallel.analysis.growth import Growth, growth_of_results
from research.parallel.analysis.mixing import find_mixing, row_axes
from research.parallel.rewriting import (
    JAX,
    as_function,
    connected,
    inlined,
    is_float,
    is_from,
    needed_for,
    place_of,
    pruned,
)
from research.parallel.row_keys import draw_by_rows, draws_in
from research.parallel.side_effects import pure_program, with_effects

EXTREMES: dict[str, Callable[..., jax.Array]] = {
    "reduce_max": jnp.max,
    "reduce_min": jnp.min,
    "reduce_or": jnp.max,
    "reduce_and": jnp.min,
    "scatter-max": jnp.max,
    "scatter-min": jnp.min,
}


class _Share(NamedTuple):
    """A value to which every part of a batch contributes."""

    variable: Any
    axis: int | None = None
    """The dimension of examples, if the variable is a result such as the logits."""
    extreme: Callable[..., jax.Array] | None = None
    degree: int = 1
    """1 for a sum, and 0 for a mean."""


class BatchSums:
    """The two halves of `function(weights, batch, others)`, whose first result is the loss."""

    def __init__(self, function: Callable[..., Tree], weights: Tree, batch: Tree, others: Tree):
        """Raises UserError if the function does the same only for one size of the batch."""
        self._function, self._rows = function, len(jax.tree.leaves(batch)[0])
        doubled = jax.eval_shape(lambda: jax.tree.map(lambda x: jnp.concatenate([x, x]), batch))
        self._whole, result = self._traced(weights, batch, others)
        large, _ = self._traced(weights, doubled, others)
        self._result: Any = jax.tree.structure(result)
        whole = self._whole.jaxpr
        if [each.primitive for each in whole.eqns] != [each.primitive for each in large.eqns]:
            raise self._depends_on_size()
        self._twin = dict(zip(_variables(whole), _variables(large.jaxpr), strict=True))
        self._places = {v: (e, n) for e in whole.eqns for n, v in enumerate(e.outvars)}
        self._factors = [a for a, b in zip(whole.eqns, large.eqns, strict=True) if _scales(a, b)]
        self._draws = [*map(_axis_of_draw, draws_in(whole.eqns), draws_in(large.eqns))]
        """The dimension of examples in each random array, if it has one."""
        varying, candidates = self._varying(len(jax.tree.leaves(weights)))
        used = pruned(self._program(whole, candidates, whole.outvars))[1][-len(candidates) :]
        shared = [*compress(candidates, used)]
        self._tail = pruned(self._program(whole, shared, whole.outvars), instantiate=True)[0]
        needed = needed_for(whole.eqns, shared)
        totals = (e for e in needed if e.primitive.name.startswith(("reduce", "scatter-")))
        self._given = [
            result
            for each in totals
            for result in each.outvars
            if result not in varying and self._has_rows(*each.invars) and not self._has_rows(result)
        ]
        """The sums without parameters that the examples read, such as a number of targets."""
        self.inexact: str | None = None
        """The line, if any, at which the parts of a batch differ from the whole."""
        reached = connected(self._tail.eqns, self._tail.outvars[:1], backward=True)
        self._in_loss = [each in reached for each in shared]
        self._shares = self._analyzed(shared, self._with_factors(large))
        # The gradient of a maximum goes to the part that had it, so both passes need equal parts.
        has_extreme = any(each.extreme for each in compress(self._shares, self._in_loss))
        self.separates = not (self.inexact or has_extreme)
        """Whether devices and stages may divide a microbatch further."""

    def given(self, *arguments: Tree) -> list[jax.Array]:
        """Returns what every part needs of the whole batch."""
        whole = self._whole
        equations = needed_for(whole.eqns, self._given)
        compute = as_function(whole, equations, whole.jaxpr.invars, self._given)
        return list(compute(*jax.tree.leaves(arguments)))

    def of_part(self, arguments: Tree, rows: jax.Array, given: list[jax.Array]) -> list[jax.Array]:
        """Returns the shares of the examples in the `arguments`, whose numbers are `rows`."""
        part = self._with_factors(self._traced(*arguments)[0])
        outputs = [self._in(part, share.variable) for share in self._shares]
        inputs = [self._in(part, each) for each in self._given]
        if len(draws_in(part.eqns)) != len(self._draws):
            raise self._depends_on_size()
        prints = [v for each in part.eqns if any(with_effects([each])) for v in each.invars]
        program = self._program(part.jaxpr, inputs, [*outputs, *prints], keeps_prints=True)
        remaining = iter(self._draws)
        axes = {id(each): [next(remaining) for _ in draws_in([each])] for each in part.eqns}
        own = [axis for each in program.eqns for axis in axes.get(id(each), ())]
        values = [*part.consts, *jax.tree.leaves(arguments), *given]
        results = draw_by_rows(program, values, own, rows, self._rows)

        def share_of(share: _Share, value: jax.Array) -> jax.Array:
            value, axis = jnp.asarray(value, self._shape(share).dtype), share.axis
            if axis is None and share.extreme is None:
                return value * (self._rows // len(rows)) ** (share.degree - 1)
            zeros = jnp.zeros_like(self._shape(share))
            if axis is not None:  # an example may have several entries
                value = jnp.moveaxis(value, axis, 0).reshape(len(rows), *zeros.shape[1:])
            return zeros.at[rows].set(value)

        return [*map(share_of, self._shares, results)]

    def zeros(self) -> list[jax.Array]:
        """Returns the sums of no examples."""
        return [jnp.zeros_like(self._shape(share)) for share in self._shares]

    def finish(self, weights: Tree, batch: Tree, others: Tree, sums: list[jax.Array]) -> Tree:
        """Returns the function's result, given the `sums` of all shares."""

        def value_of(share: _Share, total: jax.Array) -> jax.Array:
            aval = share.variable.aval
            if share.axis is not None:
                total = jnp.moveaxis(total.reshape(-1, *total.shape[2:]), 0, share.axis)
            total = share.extreme(total, axis=0) if share.extreme else total
            return total.astype(aval.dtype)

        tail, values = self._tail, map(value_of, self._shares, sums)
        compute = as_function(tail, tail.eqns, tail.invars, tail.outvars, {})
        inputs = *self._whole.consts, *jax.tree.leaves((weights, batch, others)), *values
        return self._result.unflatten(compute(*inputs))

    def factors(self, arguments: Tree, sums: list[jax.Array]) -> list[jax.Array | None]:
        """Returns the derivative of the loss by each of the `sums`, or None if it has none."""
        weights, batch, others = arguments

        def loss(sums: list[jax.Array]) -> jax.Array:
            return jax.tree.leaves(self.finish(weights, batch, others, sums))[0]

        found = jax.grad(loss, allow_int=True)(sums)
        return [each if has else None for each, has in zip(found, self._in_loss, strict=True)]

    def is_linear(self, arguments: Tree) -> bool:
        """Returns whether the `factors` are the same for all sums, unlike those of a root."""
        traced = jax.make_jaxpr(lambda *both: self.factors(*both))(arguments, self.zeros())
        return not any(pruned(traced.jaxpr)[1][::-1][: len(self._shares)])

    def _shape(self, share: _Share) -> jax.ShapeDtypeStruct:
        aval, axis = share.variable.aval, share.axis
        shape = (self._rows, *aval.shape) if share.extreme else aval.shape
        if axis is not None:
            shape = self._rows, shape[axis] // self._rows, *shape[:axis], *shape[axis + 1 :]
        least = jnp.float32 if is_float(share.variable) or share.degree != 1 else jnp.uint8
        return jax.ShapeDtypeStruct(shape, jnp.promote_types(aval.dtype, least))

    def _traced(self, *arguments: Tree) -> tuple[Any, Tree]:
        try:
            program, shapes = pure_program(self._function, *arguments)
        except (TypeError, ValueError) as error:
            if len(jax.tree.leaves(arguments[1])[0]) == self._rows:
                raise
            raise self._depends_on_size() from error
        return _inlined(program), shapes

    def _depends_on_size(self) -> UserError:
        return UserError(
            f"the loss does other things for a batch of {self._rows} examples than for another, so "
            "microbatches cannot divide it: put all that belongs to an example into the batch, "
            "take the number of examples from its shape, and use `jax.vmap` for a loop over them"
        )

    def _has_rows(self, *variables: Any) -> bool:
        return any(isinstance(v, Var) and row_axes(v, self._twin[v]) for v in variables)

    def _varying(self, count: int) -> tuple[set[Var], list[Var]]:
        """Returns the values that depend on the first `count` inputs, and the possible shares."""
        whole, shares = self._whole.jaxpr, []
        varying = {*whole.invars[:count]}
        for equation in whole.eqns:
            for result in equation.outvars:
                operands = _operands_of(equation, result)
                if not varying.isdisjoint(operands):
                    varying.add(result)
                    shares += [result] * (self._has_rows(*operands) and not self._has_rows(result))
        results = dict.fromkeys(v for v in whole.outvars if self._has_rows(v) and v in varying)
        return varying, [*shares, *results]

    @staticmethod
    def _program(jaxpr: Any, inputs: Any, outputs: Any, keeps_prints: bool = False) -> Any:
        """Returns the program from the constants, the arguments and more `inputs`."""
        given = {*inputs}
        equations = [
            each
            if given.isdisjoint(each.outvars)
            else each.replace(outvars=[Var(v.aval) if v in given else v for v in each.outvars])
            for each in jaxpr.eqns
        ]
        needed = {*map(id, needed_for(equations, outputs))}
        kept = [
            e for e in equations if id(e) in needed or (keeps_prints and any(with_effects([e])))
        ]
        return jaxpr.replace(
            constvars=[],
            invars=[*jaxpr.constvars, *jaxpr.invars, *inputs],
            outvars=[*outputs],
            eqns=kept,
            effects=frozenset(effect for each in kept for effect in each.effects),
        )

    def _analyzed(self, shared: list[Var], large: Any) -> list[_Share]:
        """Returns how the parts of a batch contribute to the `shared` values."""

        def programs(outputs: list[Var]) -> Iterator[Any]:
            yield self._program(self._whole.jaxpr, self._given, outputs)
            given, results = ([self._twin[v] for v in each] for each in (self._given, outputs))
            yield self._program(large.jaxpr, given, results)

        shares, of_examples = list[_Share](), list[Var]()
        for variable, growth in zip(shared, growth_of_results(*programs(shared)), strict=True):
            equation, axes = self._places[variable][0], row_axes(variable, self._twin[variable])
            of_examples += [variable] if axes else filter(self._has_rows, equation.invars)
            extreme = None if axes else EXTREMES.get(equation.primitive.name)
            if not (axes or extreme or growth == Growth(1)) or axes[1:]:
                self.inexact = self.inexact or place_of(equation) or "an unknown line"
            if not (axes or extreme or growth) and self._in_loss[len(shares)]:
                raise UserError(
                    f"the loss combines the examples by a {equation.primitive.name}, which "
                    "microbatches cannot divide: compute a value for each example, and take their "
                    "sum or mean"
                ).at(place_of(equation))
            degree = 1 if axes or extreme else (growth or Growth()).degree
            shares.append(_Share(variable, axes[0] if axes else None, extreme, degree))
        closed = [
            ClosedJaxpr(
                each.replace(constvars=own.jaxpr.constvars, invars=each.invars[len(own.consts) :]),
                own.consts,
            )
            for each, own in zip(programs(of_examples), (self._whole, large), strict=True)
        ]
        find = partial(find_mixing, rows=self._rows, may_run={*self._draws} <= {None})
        with ThreadPoolExecutor(1) as pool:  # a new thread is outside of the caller's trace
            mixing = pool.submit(find, *closed).result()
        self.inexact = (mixing.place or "an unknown line") if mixing else self.inexact
        return shares

    def _like(self, program: Any, equation: Any) -> int:
        """Returns the position in another `program` of an `equation` for the whole batch."""
        own, other = (
            [n for n, each in enumerate(equations) if each.primitive == equation.primitive]
            for equations in (self._whole.eqns, program.eqns)
        )
        if len(own) != len(other):
            raise self._depends_on_size()
        return next(b for a, b in zip(own, other, strict=True) if self._whole.eqns[a] is equation)

    def _in(self, program: Any, variable: Var) -> Any:
        if self._has_rows(variable):
            return program.jaxpr.outvars[[*map(id, self._whole.jaxpr.outvars)].index(id(variable))]
        equation, number = self._places[variable]
        found = program.eqns[self._like(program, equation)].outvars[number]
        if found.aval.shape != variable.aval.shape:  # type: ignore[attr-defined]
            raise self._depends_on_size()
        return found

    def _with_factors(self, program: Any) -> Any:
        """Returns a `program` that scales each example by the size of the whole batch."""
        equations = [*program.eqns]
        for equation in self._factors:
            own = equations[number := self._like(program, equation)]
            pairs = zip(equation.invars, own.invars, strict=True)
            equations[number] = own.replace(
                invars=[a if isinstance(a, Literal) else b for a, b in pairs]
            )
        return ClosedJaxpr(program.jaxpr.replace(eqns=equations), program.consts)


def _variables(jaxpr: Any) -> list[Var]:
    return [*jaxpr.constvars, *jaxpr.invars, *(v for each in jaxpr.eqns for v in each.outvars)]


def _axis_of_draw(small: Any, large: Any) -> int | None:
    pairs = enumerate(zip(small.params["shape"], large.params["shape"], strict=True))
    return next((axis for axis, (a, b) in pairs if a != b), None)


def _scales(small: Any, large: Any) -> bool:
    """Returns whether an equation multiplies or divides each example by a size of the batch."""
    if small.primitive.name not in ("mul", "div") or not row_axes(*small.outvars, *large.outvars):
        return False
    pairs = zip(small.invars, large.invars, strict=True)
    return any(isinstance(a, Literal) and bool(a.val != b.val) for a, b in pairs)


def _operands_of(equation: Any, result: Var) -> list[Var]:
    """Returns the operands that one result of an `equation` depends on."""
    operands = [*dict.fromkeys(each for each in equation.invars if isinstance(each, Var))]
    if len(equation.outvars) == 1 or not (bodies := [*jaxprs_in_params(equation.params)]):
        return operands
    alone = bodies[0].replace(constvars=[], invars=operands, outvars=[result], eqns=[equation])
    return [*compress(operands, pruned(alone)[1])]


def _inlined(program: Any) -> Any:
    """Returns `program` without the calls of `jit` that may hide a sum over the examples.

    Each `x.at[...].add` starts from zeros, since the parts of a batch must not all count `x`.
    """
    constants: dict[Var, Any] = {}
    equations: list[Any] = []
    zeros: set[int] = set()

    def add(closed: Any, inputs: Sequence[Any], source: Any = None) -> list[Any]:
        own = [Var(each.aval) for each in closed.jaxpr.constvars]
        constants.update(zip(own, closed.consts, strict=True))
        names = dict(
            zip([*closed.jaxpr.constvars, *closed.jaxpr.invars], [*own, *inputs], strict=True)
        )

        def read(atoms: Any) -> list[Any]:
            return [names[each] if isinstance(each, Var) else each for each in atoms]

        for each in closed.eqns:
            if each.primitive.name == "jit" and _has_sum(each):
                call = source_of(each) if is_from(each.params["jaxpr"], JAX) else None
                results = add(each.params["jaxpr"], read(each.invars), source or call)
            else:
                results = [Var(v.aval) for v in each.outvars]
                new = each.replace(read(each.invars), results, source_info=source)
                zeros.update(map(id, results) if _is_zero(new, zeros) else ())
                has_start = new.primitive.name == "scatter-add" and id(new.invars[0]) not in zeros
                equations.extend(_from_zeros(new) if has_start else [new])
            names.update(zip(each.outvars, results, strict=True))
        return read(closed.jaxpr.outvars)

    outputs = add(program, program.jaxpr.invars)
    jaxpr = program.jaxpr.replace(constvars=[*constants], eqns=equations, outvars=outputs)
    return ClosedJaxpr(jaxpr, [*constants.values()])


def _is_zero(equation: Any, zeros: set[int]) -> bool:
    if equation.primitive.name not in ("broadcast_in_dim", "convert_element_type"):
        return False
    operand = equation.invars[0]
    return not np.any(operand.val) if isinstance(operand, Literal) else id(operand) in zeros


def _from_zeros(scatter: Any) -> list[Any]:
    def added(start: jax.Array, *others: jax.Array) -> jax.Array:
        terms = scatter.primitive.bind(jax.lax.full_like(start, 0), *others, **scatter.params)
        return jax.lax.add(start, terms)

    return inlined(scatter, added, scatter.invars, scatter.outvars)


def _has_sum(equation: Any) -> bool:
    inner = (each for body in jaxprs_in_params(equation.params) for each in body.eqns)
    sums = "reduce_sum", "dot_general", "scatter-add"
    return equation.primitive.name in sums or any(map(_has_sum, inner))
