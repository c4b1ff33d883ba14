"""Runs the plan of a loss: combines the shares of its microbatches, and finds their cotangents.

    loss = Σ_i m_i · ℓ_i(w) / Σ_i m_i + λ·|w|²    →    s = Σ_i m_i · ℓ_i(w)         in the parts
                                                      loss = s / Σ_i m_i + λ·|w|²    after them

The rows of the parts are joined, and stay on their devices. So are extremes, with a copy for each
row. A part differentiates the products of its shares and their cotangents. These are known in
advance if the loss is linear in the shares, and otherwise after a first forward pass.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from itertools import compress

import jax
import jax.numpy as jnp
from jax.extend.core import Var

from research.base import Tree
from research.parallel.dimensions.execution import in_one_part, keeps_its_mesh, run
from research.parallel.dimensions.rules import Reduction, shape
from research.parallel.dimensions.splits import Split, rows_first, rows_in_place
from research.parallel.dimensions.steps import Fact, Part, Program, whole_program, with_derivative
from research.parallel.dimensions.work import work_of
from research.parallel.jaxprs.graph import variables
from research.parallel.jaxprs.rewriting import Note, place_of, pruned
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.microbatches.phases import Plan
from research.parallel.microbatches.planning import Request, plan_for
from research.parallel.pipelines.pipeline import ByExample, on_current_mesh
from research.parallel.spmd.layout import constrain_only, num_parts

Arrays = list[jax.Array]
EXTREMES = {Reduction.MAX: jnp.max, Reduction.MIN: jnp.min}
WORTH_A_NOTE = 2**20
"""Number of bytes from which an assembled value gets a note."""


@jax.tree_util.register_dataclass
@dataclass(frozen=True)
class ForParts:
    """Arrays that the parts read. Each position has an array in one list, and None in the other."""

    by_row: list[jax.Array | None]
    """[rows, ...]: they are divided with the batch."""
    shared: list[jax.Array | None]

    @classmethod
    def of(cls, arrays: Sequence[jax.Array | None], forms: Sequence[Fact]) -> "ForParts":
        pairs = [*zip(arrays, forms, strict=True)]
        return cls(
            by_row=[array if isinstance(form, Split) else None for array, form in pairs],
            shared=[None if isinstance(form, Split) else array for array, form in pairs],
        )

    def joined(self) -> list[jax.Array | None]:
        """Returns the arrays in their order, inside of any `shard_map`."""
        shared = jax.tree.map(on_current_mesh, self.shared)
        pairs = zip(self.by_row, shared, strict=True)
        return [other if rows is None else rows for rows, other in pairs]


@dataclass(frozen=True)
class _Share:
    """A value to which every part contributes."""

    variable: Var
    form: Fact
    count: int
    divisor: int
    """The number of parts if the value is their mean, and else 1."""

    @property
    def dtype(self) -> jnp.dtype:
        return self.variable.aval.dtype  # type: ignore[attr-defined]

    @property
    def is_key(self) -> bool:
        return jnp.issubdtype(self.dtype, jax.dtypes.prng_key)

    @property
    def has_rows(self) -> bool:
        """Whether its total has a row for each example."""
        return self.form not in (None, Reduction.SUM)

    def summable(self, value: jax.Array, size: int) -> jax.Array:
        """Returns the value of a part with `size` rows, which come first, in the type of a sum."""
        if isinstance(self.form, Split):
            value = rows_first(value, self.form, size)
        if self.is_key:
            return jax.random.key_data(value)
        is_inexact = jnp.issubdtype(self.dtype, jnp.inexact) or self.divisor > 1
        least = jnp.float32 if is_inexact else jnp.uint8
        if self.dtype.itemsize == 1 and self.dtype != bool:  # JAX promotes no float8 or int4
            return jnp.asarray(value).astype(least if is_inexact else jnp.int16)
        return jnp.asarray(value).astype(jnp.promote_types(self.dtype, least))

    def term(self, summable: jax.Array, rows: jax.Array) -> jax.Array:
        """Returns what a part with these `rows` adds to the total, or its rows of the total."""
        if self.form is Reduction.SUM:
            return summable
        if self.form is None:  # all parts have the same value
            return in_one_part(summable, rows)
        sizes = summable.shape[1:] if isinstance(self.form, Split) else summable.shape
        return jnp.broadcast_to(summable, (len(rows), *sizes))

    def value(self, total: jax.Array) -> jax.Array:
        """Returns the variable's value, given the `total` of all terms."""
        if self.has_rows:
            total = _on_their_devices(total)
        if self.is_key:
            total = jax.random.wrap_key_data(total, dtype=self.dtype)  # type: ignore[arg-type]
        if isinstance(self.form, Split):
            total = rows_in_place(total, self.form, shape(self.variable), self.count)
        elif self.form in EXTREMES:
            total = EXTREMES[self.form](total, axis=0)  # type: ignore[index]
        elif self.divisor > 1:
            total = total / self.divisor
        return total if self.is_key else total.astype(self.dtype)

    def zeros(self) -> jax.Array:
        """Returns the total of no terms."""

        def of_all(value: jax.Array) -> jax.Array:
            return self.term(self.summable(value, self.count), jnp.arange(self.count))

        whole = jax.ShapeDtypeStruct(shape(self.variable), self.dtype)
        return jnp.zeros_like(jax.eval_shape(of_all, whole))


def _on_their_devices(rows: jax.Array) -> jax.Array:
    """Returns `rows` [examples, ...], split like the batch. XLA shards their other dimensions."""
    parts = num_parts("batch")
    return constrain_only(rows, {0: "batch"}) if parts > 1 and len(rows) % parts == 0 else rows


class BatchSums:
    """The three phases of `loss(weights, batch, others)`, whose first result is the loss."""

    def __init__(self, request: Request, plan: Plan):
        self._request = request
        self._plan = plan
        self._mesh = jax.sharding.get_abstract_mesh()
        self._plans = {self._mesh: plan}
        self._shares = [
            _Share(atom, form, plan.count, request.microbatches if atom in plan.averaged else 1)
            for atom, form in plan.parts.outputs
            if isinstance(atom, Var)
        ]
        first_given = len(plan.traced.weights) + len(plan.traced.others)
        self._given = plan.parts.inputs[first_given:]

    def given(self, weights: Tree, batch: Tree, others: Tree) -> ForParts:
        """Returns what the parts need from the batch."""
        arrays = run(self._plan.before, jax.tree.leaves((weights, batch, others)))
        forms = [value.form for value in self._given]
        arranged = [
            rows_first(array, form, self._plan.count) if isinstance(form, Split) else array
            for array, form in zip(arrays, forms, strict=True)
        ]
        return ForParts.of(arranged, forms)

    def inputs(self, weights: Tree, others: Tree, given: ForParts) -> Arrays:
        """Returns the inputs of a part that has some rows of the `given` arrays."""
        inputs = jax.tree.leaves((weights, others))
        for array, (atom, form) in zip(given.joined(), self._given, strict=True):
            if array is not None and isinstance(form, Split):
                array = rows_in_place(array, form, shape(atom), self._plan.count)
            inputs.append(array)
        return inputs

    def of_part(
        self, inputs: Arrays, cotangents: ForParts, rows: jax.Array
    ) -> tuple[Arrays, list[jax.Array | ByExample]]:
        """Returns the terms to differentiate for these `rows`, and the terms of the totals."""
        values = run(self._parts_here(), inputs, Part(len(rows), self._plan.count, rows))
        objective = []
        terms: list[jax.Array | ByExample] = []
        for share, value, cotangent in zip(self._shares, values, cotangents.joined(), strict=True):
            term = share.term(share.summable(value, len(rows)), rows)
            reported = jax.lax.stop_gradient(term)
            terms.append(ByExample(_on_their_devices(reported)) if share.has_rows else reported)
            if cotangent is not None:
                objective.append(jnp.sum(cotangent * term).real)
        return objective, terms

    def _parts_here(self) -> Program:
        """Returns the `parts` for the current mesh, whose stages and devices may be manual."""
        mesh = jax.sharding.get_abstract_mesh()
        if mesh not in self._plans:
            plan = plan_for(self._request) if keeps_its_mesh(self._plan.parts) else self._plan
            assert isinstance(plan, Plan)
            self._plans[mesh] = plan
        plan = self._plans[mesh]
        # The loss may close over the arrays of a user's `jit`.
        constants = {
            variable: on_current_mesh(value) if isinstance(value, jax.core.Tracer) else value
            for variable, value in plan.parts.constants.items()
        }
        return replace(plan.parts, constants=constants)

    def zeros(self) -> Arrays:
        """Returns the totals of no examples."""
        return [share.zeros() for share in self._shares]

    def finish(self, weights: Tree, batch: Tree, others: Tree, totals: Arrays) -> Tree:
        """Returns the function's result, given the `totals` of all shares."""
        results = run(self._plan.after, self._inputs_after((weights, batch, others), totals))
        return jax.tree.unflatten(jax.tree.structure(self._plan.traced.result), results)

    def _inputs_after(self, arguments: Tree, totals: Arrays) -> Arrays:
        values = [share.value(total) for share, total in zip(self._shares, totals, strict=True)]
        return [*jax.tree.leaves(arguments), *values]

    def no_cotangents(self) -> ForParts:
        """Returns the cotangents for a forward pass."""
        return ForParts([None] * len(self._shares), [None] * len(self._shares))

    def cotangents(self, arguments: Tree, totals: Arrays) -> ForParts:
        """Returns the derivative of the loss by each of the `totals`, or None if it has none."""
        weights, *_ = arguments
        varying = [*compress(totals, self._is_varying)]
        found = iter(jax.grad(self._loss)((varying, weights), arguments, totals)[0])
        gradients = [next(found) if is_varying else None for is_varying in self._is_varying]
        pairs = zip(gradients, self._has_cotangent, strict=True)
        forms = [share.form for share in self._shares]
        return ForParts.of([gradient if flag else None for gradient, flag in pairs], forms)

    @property
    def place_of_loss(self) -> str | None:
        """The user's first line that reads what the parts return."""
        shares = {share.variable for share in compress(self._shares, self._has_cotangent)}
        after = (step.equation for step in self._plan.after.steps)
        return next((place_of(each) for each in after if shares & {*variables(each.invars)}), None)

    def is_linear(self) -> bool:
        """Returns whether the `cotangents` are the same for all totals, unlike those of a root."""
        shapes = self._request.shapes, jax.eval_shape(self.zeros)
        traced = make_jaxpr(lambda *both: self.cotangents(*both))(*shapes)
        return not any(pruned(traced.jaxpr)[1][-len(self._shares) :])

    @cached_property
    def _is_varying(self) -> list[bool]:
        """Whether each share may have a derivative."""
        varying = with_derivative(self._plan.parts.steps, self._plan.traced.weights)
        return [share.variable in varying and share.form not in EXTREMES for share in self._shares]

    @cached_property
    def _has_cotangent(self) -> list[bool]:
        """A cotangent of 0 would not do for the others: their derivative may be infinite."""

        def tangent(arguments: Tree, totals: Arrays, tangents: Arrays) -> jax.Array:
            weights, *_ = arguments
            loss = partial(self._loss, arguments=arguments, totals=totals)
            varying = [*compress(totals, self._is_varying)]
            # Any tangent of the weights will do, since only the program is read.
            return jax.jvp(loss, ((varying, weights),), ((tangents, weights),))[1]

        totals = jax.eval_shape(self.zeros)
        tangents = [*compress(totals, self._is_varying)]
        traced = make_jaxpr(tangent)(self._request.shapes, totals, tangents)
        _, used = pruned(traced.jaxpr)
        is_read = iter(used[len(used) - len(tangents) :])
        return [is_varying and next(is_read) for is_varying in self._is_varying]

    def _loss(self, changed: tuple[Arrays, Tree], arguments: Tree, totals: Arrays) -> jax.Array:
        """Returns the loss alone, with `changed` values for the varying totals and the weights.

        A derivative must vary them all, as that of plain JAX does. The rule of Equinox's loops
        gives a result no derivative unless the loop's weights or its first state have one.
        """
        varying, weights = changed
        _, *others = arguments
        after = self._plan.after
        program = whole_program(
            after.steps, [after.outputs[0].atom], after.constants, lambda step, value: False
        )
        remaining = iter(varying)
        pairs = zip(totals, self._is_varying, strict=True)
        totals = [next(remaining) if is_varying else total for total, is_varying in pairs]
        inputs = self._inputs_after((weights, *others), totals)
        [loss] = run(replace(program, inputs=after.inputs), inputs)
        return loss

    def notes(self) -> list[Note]:
        """Returns a note for each large value that is assembled from its rows, and for a network
        that must run before the parts."""
        notes = []
        for share in self._shares:
            size = math.prod(shape(share.variable)) * share.dtype.itemsize
            if isinstance(share.form, Split) and size >= WORTH_A_NOTE:
                text = (
                    f"an array {[*shape(share.variable)]} of {size / 1e6:,.0f} MB is assembled "
                    "from the microbatches, because it is returned or is read as a whole"
                )
                source = self._plan.traced.producer(share.variable)
                notes.append(Note(text, place_of(source) if source else None, False))
        early = (step.equation for step in self._plan.before.steps)
        if first := next((equation for equation in early if work_of(equation) > 0), None):
            text = (
                "matmuls run on the whole batch before the microbatches, because these read a "
                "statistic or another order of their results"
            )
            notes.append(Note(text, place_of(first), False))
        return notes
