"""Cuts a program at the model's own scan over layers, without unrolling it (see `cutting.py`)."""

from collections.abc import Iterable
from functools import cached_property
from typing import NamedTuple, cast

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import JaxprEqn, Var

from research.base import Tree
from research.parallel.jaxprs.bodies import scan_inputs
from research.parallel.jaxprs.graph import inputs_of, reached, reads
from research.parallel.jaxprs.rewriting import is_float, is_linear
from research.parallel.jaxprs.side_effects import PRINTS, with_effects
from research.parallel.pipelines.cuts import (
    Cut,
    Known,
    LayerFunction,
    LayerProgram,
    LayerResult,
    Values,
    as_received,
    as_sent,
    is_only_effect,
    present,
)
from research.parallel.pipelines.graph import LayerGraph, Operation, equations_in, needed_operations
from research.parallel.pipelines.pipeline import at


class ScanCut(Cut):
    """The parts of a function whose layers are the iterations of one `scan`.

    Stages send its carry. Its stacked results are statistics, or terms of a sum such as a penalty.
    """

    def __init__(self, graph: LayerGraph, others: Tree, scan: JaxprEqn):
        super().__init__(graph, others)
        self._follow_gradients()
        self._scan = scan
        operands = cast(list[Var], scan.invars)
        self._constants, self._first_carry, self._stacks = scan_inputs(scan, operands)
        self._slots = scan.outvars[: len(self._first_carry)]
        self.sent = self._slots
        stacked_results = scan.outvars[len(self._slots) :]

        self._of_rows = reached(equations_in(graph.operations), stacked_results)
        """The values that depend on the stacked results."""
        self._terms = [each for each in graph.operations if reads(each.equation, self._of_rows)]
        """The operations that compute them. Each stage runs these for its own rows."""
        self._factors = [v for v in inputs_of(equations_in(self._terms)) if v not in self._of_rows]
        """The other values that these operations read."""
        self.rest = [
            operation
            for operation in graph.operations
            if operation.equation is not scan and not reads(operation.equation, self._of_rows)
        ]

        outputs = graph.outputs
        self.results = [None if output in self._of_rows else output for output in outputs]
        self._reported = [output for output in outputs if output in self._of_rows]
        read = inputs_of(equations_in(self._terms), self._reported)
        self._stacked = [rows for rows in stacked_results if rows in read]
        """The stacked results of which a layer returns its row."""

    def is_exact(self) -> bool:
        """Returns whether these parts compute the function, with its gradients and effects."""
        return (
            self._scan.params["length"] == self._num_layers
            and not self._scan.params["reverse"]
            and self._only_the_scan_reads_stacks()
            and self._terms_can_be_added()
            and self._keeps_gradients()
            and self._only_prints()
        )

    @cached_property
    def _for_layers(self) -> "_Sources":
        """The values that every stage computes for its layers and their terms."""
        read = {*self._constants, *self._stacks, *self._factors}
        return _Sources.of(self.rest, read - self.graph.stacks.keys())

    @cached_property
    def _for_entry(self) -> "_Sources":
        return _Sources.of(self.rest, self._first_carry)

    @cached_property
    def _for_results(self) -> "_Sources":
        return _Sources.of(self.rest, present(self.results))

    def _only_the_scan_reads_stacks(self) -> bool:
        """Returns whether a stage can do with its own rows of the parameters, unlike a penalty on
        all weights, and whether its terms can do without the output of the last layer."""
        read = {*self._constants}
        for sources in (self._for_entry, self._for_layers, self._for_results):
            read |= sources.inputs
        for operation in filter(is_only_effect, self.rest):
            read.update(operation.equation.invars)
        needs_last_layer = not self._for_layers.inputs.isdisjoint(self._slots)
        return read.isdisjoint(self.graph.stacks) and not needs_last_layer

    def _terms_can_be_added(self) -> bool:
        """Returns whether the terms are linear in the layers' rows, as a sum of router losses is.
        Each stage then computes them with zeros for the rows of all others."""
        zeros = {
            variable
            for variable, value in self.graph.constants.items()
            if not isinstance(value, jax.Array) and not np.any(value)
        }
        return all(is_linear(equation, self._of_rows, zeros) for equation, _ in self._terms)

    def _keeps_gradients(self) -> bool:
        """Returns whether no message gets a cotangent that it lacks in the whole program, and no
        `custom_vjp` runs in several parts."""
        if any(is_float(slot) and slot in self._without_cotangent for slot in self._slots):
            return False
        in_results = {*map(id, self._for_results.operations)}
        at_both_ends = [entry for entry in self._for_entry.operations if id(entry) in in_results]
        repeated = [*self._for_layers.operations, *at_both_ends]
        return not any(self._has_custom_gradient(equation) for equation, _ in repeated)

    def _only_prints(self) -> bool:
        effects = with_effects(equation for equation, _ in self.graph.operations)
        return all(equation.primitive.name in PRINTS for equation in effects)

    @cached_property
    def _body(self) -> LayerProgram:
        """An iteration. Its `free` values are the rows of stacks that are no parameters."""
        graph = self.graph
        body_inputs = [Var(aval) for aval in self._scan.params["jaxpr"].in_avals]
        _, carry, new_rows = scan_inputs(self._scan, body_inputs)
        rows = []
        free = []
        for stack, row in zip(self._stacks, new_rows, strict=True):
            if stack in graph.stacks:
                rows.append(graph.stacks[stack][0])  # the first layer stands for all
            else:
                rows.append(row)
                free.append(row)
        operations, results = graph.body_of(self._scan, [*self._constants, *carry, *rows])
        row_of = dict(zip(self._scan.outvars, results, strict=True))
        outputs = [*results[: len(carry)], *(row_of[stack] for stack in self._stacked)]
        operations = needed_operations(operations, outputs, keeps_effects=True)
        return LayerProgram(operations, [*carry, *graph.parameters[0], *free], outputs, free)

    def _all_operations(self) -> list[Operation]:
        return [*self.graph.operations, *self._body.operations]

    def enter(self, others: Tree) -> Values:
        values = self.free(others, self._first_carry)
        return tuple(map(as_sent, map(values.get, self._first_carry), self._slots))

    def _layer_function(self, others: Tree, size: int) -> LayerFunction:
        body = self._body
        free_stacks = [stack for stack in self._stacks if stack not in self.graph.stacks]
        free = self.free(others, [*self._constants, *free_stacks])

        def layer(x: Values, weights: Tree, first: jax.Array, position: jax.Array) -> LayerResult:
            rows = at([jnp.asarray(free[stack]) for stack in free_stacks], first + position)
            values = [*map(as_received, x, self._slots), *jax.tree.leaves(weights), *rows]
            known = free | dict(zip(body.inputs, values, strict=True))
            y = self.graph.evaluate(body.operations, known, body.outputs)
            return tuple(map(as_sent, y, self._slots)), y[len(self._slots) :]

        return layer

    def report(self, others: Tree, written: list[jax.Array], first: jax.Array) -> Tree:
        def among_zeros(rows: jax.Array) -> jax.Array:
            # The further rows take the padding of a stage.
            zeros = jnp.zeros((self._num_layers + len(rows), *rows.shape[1:]), rows.dtype)
            return jax.lax.dynamic_update_slice_in_dim(zeros, rows, first, 0)[: self._num_layers]

        known = self.free(others, self._factors)
        known |= dict(zip(self._stacked, map(among_zeros, written), strict=True))
        values = iter(self.graph.evaluate(self._terms, known, self._reported))
        leaves = [next(values) if result is None else None for result in self.results]
        return self.graph.result.unflatten(leaves)

    def received(self, x: Values) -> Known:
        return dict(zip(self._slots, map(as_received, x, self._slots), strict=True))


class _Sources(NamedTuple):
    """The operations on which some variables depend, and the inputs of these operations."""

    operations: list[Operation]
    inputs: set[Var]

    @classmethod
    def of(cls, operations: list[Operation], variables: Iterable[Var]) -> "_Sources":
        outputs = [*variables]
        needed = needed_operations(operations, outputs)
        return cls(needed, {*inputs_of(equations_in(needed), outputs)})
