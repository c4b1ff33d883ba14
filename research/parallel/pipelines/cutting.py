"""Cuts the traced program of a model into the parts of a pipeline.

The model runs as it is written. Every operation of its `Graph` belongs to one of three groups:

    free     needs no parameter of the layers: embeddings, masks, positions, keys, empty caches.
             Each stage computes those that it needs.
    layer j  depends on the parameters of layer j, and on those of no later layer
    rest     follows the last layer, and is only needed for the result

Stages send the values of earlier layers that later operations read. What the result does not need
is left out, such as the caches that the layers return.

Gradients follow the same paths as in the whole program. A value that has none there gets none
through a message. A user's `custom_vjp` need not be linear in its cotangent, so it runs only once:
if it is free, stages send its results, and dummy passes select its gradient away.

Layers with the same operations are of one *kind*, even if their numbers and free inputs differ.
Each kind is compiled once, and a stage runs its layers in a scan. The body of the model's own scan
is one kind already, so it is unrolled only if more than its carry leads from layer to layer.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
from contextlib import nullcontext
from functools import cached_property, partial
from typing import Any, NamedTuple, NoReturn

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Var

from research.base import Tree
from research.base.spelling import has_arguments, setting
from research.errors import UserError
from research.parallel.pipelines.graph import Graph, Operation, inputs_of, needed_operations
from research.parallel.pipelines.kinds import form_of, type_of_value
from research.parallel.pipelines.pipeline import at, unless_dummy
from research.parallel.rewriting import (
    connected,
    has_custom_gradient,
    is_float,
    is_linear,
    place_of,
    scan_inputs,
)
from research.parallel.side_effects import PRINTS, unknown_effect, with_effects

Values = tuple[jax.Array, ...]
_ENTRY = -1
"""Owner of the operations that only the first stage computes, before its layers."""


class _Layer(NamedTuple):
    """A program from the sent values, the parameters and the `free` values to the sent values."""

    operations: list[Operation]
    inputs: list[Var]
    outputs: list[Var]
    free: list[Var]


def cut(graph: Graph, others: Tree, name: str, runs_once: bool = False) -> "Cut":
    """Returns the parts of a `graph`, whose layers are at the path `name`.

    The first of its `others` are the shared parameters. The last is a tuple of buffers, and the
    function returns a result and their new values. A layer that `runs_once` may call `io_callback`.
    Raises UserError if the layers do not run one after another.
    """
    graph.flatten(unrolls=not graph.stacks)
    if graph.stacks:
        readers = [e for e, _ in graph.operations if e.primitive.name == "scan"]
        scans = [each for each in readers if not graph.stacks.keys().isdisjoint(each.invars)]
        if len(scans) == 1 and (parts := _OfScan(graph, others, scans[0])).is_exact():
            return parts
        graph.flatten(unrolls=True)
    return _OfLayers(graph, others, name, runs_once)


class Cut:
    """A function in three parts: `enter`, a `layer_function`, and `leave`."""

    keeps_scan = False
    """Whether the layers are the iterations of the function's own scan."""
    sent: Sequence[Var]
    """The variables of the `rest` that it gets from the layers."""
    _slots: list[Any]
    """An example of each value that stages send."""
    _written: list[dict[int, Var]]
    """For each layer, the new values of its buffers, by their numbers."""
    rest: list[Operation]
    """The operations from which `leave` takes those that the `results` need."""
    results: list[Var | None]
    """The outputs of the function. Those that the layers `report` themselves are None."""

    def __init__(self, graph: Graph, others: Tree):
        self.graph, self._count, self._buffers = graph, len(graph.parameters), len(others[-1])
        self._shared = graph.others[: len(jax.tree.leaves(others[0]))]

    def _follow_gradients(self) -> None:
        graph, equations = self.graph, [each.equation for each in self.graph.operations]
        traced = (v for v, value in graph.constants.items() if isinstance(value, jax.core.Tracer))
        sources = *graph.trained, *self._shared, *traced
        self._varying = connected(equations, sources)
        """The values that have a derivative."""
        results = graph.outputs[: len(graph.outputs) - self._buffers]
        self._unread = self._varying - connected(equations, results, backward=True)
        """The values that have a derivative but get no gradient, such as statistics."""

    @property
    def shapes(self) -> list[tuple[int, ...]]:
        """The shapes of the values that stages send."""
        return [each.aval.shape for each in self._slots]

    def enter(self, others: Tree) -> Values:
        """Returns the input of the first layer."""
        raise NotImplementedError

    def layer_function(
        self, others: Tree, size: int, is_padded: bool = False
    ) -> Callable[..., Any]:
        """Returns `layer(x, parameters, first, position)`, which runs layer `first + position` on a
        stage with `size` layers. It returns the new `x`, and arrays for `write` and `report`. If
        the stage `is_padded`, layers past the last one leave `x` as it is."""
        layer = self._layer_function(others, size)

        def padded(x: Values, parameters: Tree, first: jax.Array, position: jax.Array) -> Any:
            is_real = first + position < self._count
            y, written = unless_dummy(is_real, partial(layer, x, parameters, first, position))
            return jax.tree.map(partial(jnp.where, is_real), y, x), written

        return padded if is_padded else layer

    def _layer_function(self, others: Tree, size: int) -> Callable[..., Any]:
        raise NotImplementedError

    def report(self, others: Tree, written: list[jax.Array], first: jax.Array) -> Tree:
        """Returns the share of the layers from `first` on in the result, with None for what `leave`
        returns."""
        return self.graph.result.unflatten([None] * len(self.results))

    def received(self, x: Values) -> dict[Var, Any]:
        """Returns the variables of the `rest` that the output `x` of the last layer has."""
        raise NotImplementedError

    def leave(self, x: Values, others: Tree) -> Tree:
        """Returns the result of the function, given the output `x` of the last layer."""
        outputs = [*filter(None, self.results)]
        needed = needed_operations(self.rest, outputs, keeps_effects=True)
        values = iter(self.graph.evaluate(needed, self._known(others) | self.received(x), outputs))
        return self.graph.result.unflatten([each and next(values) for each in self.results])

    def after_layers(self) -> list[Operation] | None:
        """Returns the operations of the `rest` that depend on the layers (None: it prints)."""
        reached, found = {*self.sent}, []
        for each in needed_operations(self.rest, filter(None, self.results), keeps_effects=True):
            if any(with_effects([each.equation])):
                return None
            if not reached.isdisjoint(each.equation.invars):
                reached.update(each.equation.outvars)
                found.append(each)
        return found

    def _all_operations(self) -> list[Operation]:
        return self.graph.operations

    def states_sharding(self) -> bool:
        """Returns whether the model itself splits an array over `tensor`."""
        stated = (each.params.get("sharding") for each, _ in self._all_operations())
        return any("tensor" in jax.tree.leaves(tuple(getattr(s, "spec", ()))) for s in stated)

    def types_in_use(self) -> tuple[list[Any], list[Any]]:
        """Returns the types in which the program computes with the parameters of a layer, and with
        the `others`. A type has 16 bits if every use converts the array first.

        A conversion after a lookup or inside a loop does not count. Moved before them, it would
        sum their gradients in 16 bits.
        """
        readers = defaultdict(list)
        for equation, _ in self._all_operations():
            for variable in equation.invars:
                readers[variable].append(equation)

        def type_of(*variables: Any) -> Any:
            types = {
                type_of(each.outvars[0])
                if each.primitive.name in ("reshape", "transpose")
                else each.params.get("new_dtype", "float32")
                for variable in variables
                for each in readers[variable]
            }
            return types.pop() if [*types] == [jnp.bfloat16] else variables[0].aval.dtype

        return [*map(type_of, *self.graph.parameters)], [*map(type_of, self.graph.others)]

    def write(self, buffers: Values, written: list[jax.Array], first: jax.Array) -> Values:
        """Returns `buffers` with what the layers from `first` on have `written`, [size, ...]."""
        new = [*buffers]
        for layer, numbers in enumerate(self._written):
            for number, rows in zip(numbers, written, strict=False):
                old, value = new[number], rows[layer % len(rows)]
                value = old.at[layer].set(value) if old.ndim > value.ndim else value
                new[number] = jnp.where(layer - layer % len(rows) == first, value, old)
        return tuple(new)

    def _known(self, others: Tree) -> dict[Var, Any]:
        return dict(zip(self.graph.others, jax.tree.leaves(others), strict=True))

    def free(self, others: Tree, variables: Iterable[Var]) -> dict[Var, Any]:
        """Returns the values of `variables` that depend on no layer."""
        graph, variables = self.graph, list(dict.fromkeys(variables))
        operations = needed_operations(graph.operations, variables)
        values = graph.evaluate(operations, self._known(others), variables)
        return dict(zip(variables, values, strict=True))

    def _has_own_gradient(self, equation: Any) -> bool:
        return not self._varying.isdisjoint(equation.invars) and has_custom_gradient(equation)


class _OfScan(Cut):
    """The parts of a function whose layers are the iterations of one `scan`.

    Stages send its carry. Its stacked results are buffers, or terms of a sum such as a penalty.
    """

    keeps_scan = True

    def __init__(self, graph: Graph, others: Tree, scan: Any):
        super().__init__(graph, others)
        self._follow_gradients()
        self._scan, self._terms = scan, list[Operation]()
        self._fixed, self._start, self._stacks = scan_inputs(scan, scan.invars)
        self._slots, ys = scan.outvars[: len(self._start)], scan.outvars[len(self._start) :]
        self.sent, self.rest, self._of_rows = self._slots, [], {*ys}
        for each in (each for each in graph.operations if each.equation is not scan):
            is_term = not self._of_rows.isdisjoint(each.equation.invars)
            self._of_rows.update(each.equation.outvars if is_term else ())
            (self._terms if is_term else self.rest).append(each)
        buffers = {n: graph.outputs[n] for n in range(-self._buffers, 0) if graph.outputs[n] in ys}
        self._written, outputs = [buffers] * self._count, [*graph.outputs]
        for number in buffers:
            outputs[number] = graph.others[number]
        self.results = [None if each in self._of_rows else each for each in outputs]
        self._reported = [each for each in outputs if each in self._of_rows]
        read = inputs_of(self._terms, self._reported)
        self._stacked = [*buffers.values(), *(each for each in ys if each in read)]

    def is_exact(self) -> bool:
        """Returns whether these parts compute the function, with its gradients and effects."""
        graph, scan = self.graph, self._scan
        numbers = (v for v, x in graph.constants.items() if not isinstance(x, jax.Array))
        zeros = {each for each in numbers if not np.any(graph.constants[each])}

        def sources(variables: Iterable[Var]) -> tuple[list[Operation], set[Var]]:
            operations = needed_operations(self.rest, variables := [*variables])
            return operations, {*inputs_of(operations, variables)}

        factors = {*inputs_of(self._terms, ())} - self._of_rows
        buffers = {*graph.others[len(graph.others) - self._buffers :]}
        written = {graph.others[number] for number in self._written[0]}
        of_layers = {*self._fixed, *self._stacks, *factors} - graph.stacks.keys() - written
        in_layers, read_by_layers = sources(of_layers)
        first, read_first = sources(self._start)
        last, read_last = sources(filter(None, self.results))
        repeated = {id(each) for each in first} & {id(each) for each in last}
        twice = [*in_layers, *(each for each in first if id(each) in repeated)]
        reports = [each.equation for each in self.rest if _is_report(each)]
        read = {*read_last, *(v for each in reports for v in each.invars)}
        return (
            scan.params["length"] == self._count
            and not scan.params["reverse"]
            and None not in self.results[len(self.results) - self._buffers :]
            and written <= {*self._stacks} - {*self._fixed}
            and (read | read_first | {*self._fixed}).isdisjoint(graph.stacks)
            and read_by_layers.isdisjoint({*graph.stacks, *self._slots})
            and (read_by_layers | read_first).isdisjoint(buffers)
            and all(is_linear(each.equation, self._of_rows, zeros) for each in self._terms)
            and not any(is_float(each) and each in self._unread for each in self._slots)
            and not any(self._has_own_gradient(each.equation) for each in twice)
            and all(
                e.primitive.name in PRINTS for e in with_effects(o[0] for o in graph.operations)
            )
        )

    @cached_property
    def _body(self) -> _Layer:
        """An iteration. Its `free` values are the rows of stacks that are no parameters."""
        graph, body = self.graph, self._scan.params["jaxpr"]
        _, carry, rows = scan_inputs(self._scan, [*map(Var, body.in_avals)])
        pairs = [*zip(self._stacks, rows, strict=True)]
        rows = [graph.stacks[stack][0] if stack in graph.stacks else row for stack, row in pairs]
        operations, outputs = graph.body_of(self._scan, [*self._fixed, *carry, *rows])
        of_stack = dict(zip(self._scan.outvars, outputs, strict=True))
        outputs = [*outputs[: len(carry)], *(of_stack[each] for each in self._stacked)]
        free = [row for stack, row in pairs if stack not in graph.stacks]
        operations = needed_operations(operations, outputs, keeps_effects=True)
        return _Layer(operations, [*carry, *graph.parameters[0], *free], outputs, free)

    def _all_operations(self) -> list[Operation]:
        return [*self.graph.operations, *self._body.operations]

    def enter(self, others: Tree) -> Values:
        values = self.free(others, self._start)
        return tuple(map(_to_send, map(values.get, self._start), self._slots))

    def _layer_function(self, others: Tree, size: int) -> Callable[..., Any]:
        body, stacks = self._body, [each for each in self._stacks if each not in self.graph.stacks]
        free = self.free(others, [*self._fixed, *stacks])

        def layer(x: Values, parameters: Tree, first: jax.Array, position: jax.Array) -> Any:
            rows = at([jnp.asarray(free[each]) for each in stacks], first + position)
            values = *map(_received, x, self._slots), *jax.tree.leaves(parameters), *rows
            known = free | dict(zip(body.inputs, values, strict=True))
            y = self.graph.evaluate(body.operations, known, body.outputs)
            return tuple(map(_to_send, y, self._slots)), y[len(self._slots) :]

        return layer

    def report(self, others: Tree, written: list[jax.Array], first: jax.Array) -> Tree:
        def among_zeros(rows: jax.Array) -> jax.Array:
            zeros = jnp.zeros((self._count + len(rows), *rows.shape[1:]), rows.dtype)
            return jax.lax.dynamic_update_slice_in_dim(zeros, rows, first, 0)[: self._count]

        known = self.free(others, (v for v in inputs_of(self._terms, ()) if v not in self._of_rows))
        known |= dict(zip(self._stacked, map(among_zeros, written), strict=True))
        values = iter(self.graph.evaluate(self._terms, known, self._reported))
        return self.graph.result.unflatten([None if v else next(values) for v in self.results])

    def received(self, x: Values) -> dict[Var, Any]:
        return dict(zip(self._slots, map(_received, x, self._slots), strict=True))


class _OfLayers(Cut):
    """The parts of a function whose layers have operations of their own."""

    def __init__(self, graph: Graph, others: Tree, name: str, runs_once: bool):
        super().__init__(graph, others)
        self._name = name
        self._limit = "a pipeline stage has only its own blocks"
        self._way_out = f"use {setting('mesh.stage', 1)}"
        if jax.sharding.get_abstract_mesh().shape.get("stage", 1) == 1:
            self._limit = "a scan has one block at a time"
            causes = "remat" if has_arguments() else "--compute.scan and --compute.remat"
            self._way_out = f"leave out {causes}"
        self._written = self._take_buffers(len(others[-1]))
        self._follow_gradients()
        self._owners = self._assigned()
        self._check_effects(runs_once and not graph.remat)
        self._defer_updates(len(others[-1]))
        cuts = self._cuts()
        places = [_places(cut) for cut in cuts]
        slots = {place: each for cut in places for place, each in cut.items()}
        self._slots = list(slots.values())
        self._sent = [[cut.get(place) for place in slots] for cut in places]
        """The values in the slots before each layer, and after the last (None: it is unused)."""
        self._sent[0] = self._first_values()
        self.sent, self.results = cuts[-1], [*graph.outputs]
        self.rest = [
            each
            for each, owner in zip(graph.operations, self._owners, strict=True)
            if owner in (None, self._count) and (each.scope is None or not _is_report(each))
        ]

    @cached_property
    def _layers(self) -> list[_Layer]:
        return [*map(self._layer, range(self._count))]

    @cached_property
    def kinds(self) -> np.ndarray:
        """For each layer, the number of the first layer of its kind."""
        forms = [
            (form_of([o.equation for o in each.operations], *each[1:3]), self._are_unread(j + 1))
            for j, each in enumerate(self._layers)
        ]
        return np.array([forms.index(form) for form in forms])

    def enter(self, others: Tree) -> Values:
        values = self.free(others, [each for each in self._sent[0] if each is not None])
        x = map(_to_send, (each and values[each] for each in self._sent[0]), self._slots)
        return _stopped(x, self._are_unread(0))

    def _layer_function(self, others: Tree, size: int) -> Callable[..., Any]:
        free = self.free(others, [each for layer in self._layers for each in layer.free])
        kinds, numbers = np.unique(self.kinds, return_inverse=True)
        is_repeated = (numbers == np.resize(numbers[:size], self._count)).all()
        mesh = jax.sharding.get_abstract_mesh()
        is_partitioned = any(mesh.shape[axis] > 1 for axis in mesh.auto_axes)

        def of_kind(kind: int, x: Values, parameters: Tree, number: jax.Array) -> Any:
            own, is_alike = self._layers[kind], self.kinds == kind
            rank = jnp.asarray(np.maximum(np.cumsum(is_alike) - 1, 0), jnp.int32)[number]
            choices = zip(*(self._layers[j].free for j in np.flatnonzero(is_alike)), strict=True)
            values = [*self._inputs(x, np.flatnonzero(is_alike)), *jax.tree.leaves(parameters)]
            values += [self._chosen(rank, each, free) for each in choices]
            known = dict(zip(own.inputs, values, strict=True))
            y = self.graph.evaluate(own.operations, known, own.outputs)
            sent = _stopped(map(_to_send, y, self._slots), self._are_unread(kind + 1))
            return sent, y[len(self._slots) :]

        def layer(x: Values, parameters: Tree, first: jax.Array, position: jax.Array) -> Any:
            branches, number = [partial(of_kind, kind) for kind in kinds], first + position
            index = jnp.asarray(numbers, jnp.int32)[position if is_repeated else number]
            if is_repeated or not is_partitioned:
                runs = "_".join(map(str, np.bincount(numbers)))  # for `research.cost`
                scope = jax.named_scope(f"runs_{runs}_of_{self._count}")
                with scope if len(kinds) > 1 else nullcontext():
                    return jax.lax.switch(index, branches, x, parameters, number)
            # All devices must take part in the collectives of a branch.
            results = [
                unless_dummy(index == k, partial(branch, x, parameters, number))
                for k, branch in enumerate(branches)
            ]
            return jax.tree.map(partial(jax.lax.select_n, index), *results)

        return layer

    def _take_buffers(self, count: int) -> list[dict[int, Var]]:
        """Takes the buffers that layers write out of the result, so that no stage sends them."""
        graph, written = self.graph, [dict[int, Var]() for _ in range(self._count)]
        scopes = {v: each.scope for each in graph.operations for v in each.equation.outvars}
        read = {
            v for each in graph.operations if each.scope is not None for v in each.equation.invars
        }
        of_layers = {*inputs_of(needed_operations(graph.operations, read), [*read])}
        for number in range(-count, 0):
            old, new = graph.others[number], graph.outputs[number]
            if old in of_layers:
                graph.outputs[number] = old
                for part in graph.rows.get(new, [new]):
                    if (layer := scopes.get(part)) is None:
                        raise self._unequal_buffers()
                    written[layer][number] = part
        if len({tuple(map(type_of_value, own.values())) for own in written}) > 1:
            raise self._unequal_buffers()
        results = [*graph.outputs, *(each for own in written for each in own.values())]
        graph.operations = needed_operations(graph.operations, results, keeps_effects=True)
        return written

    def _unequal_buffers(self) -> UserError:
        return UserError(
            f"the blocks of {self._name} share buffers or change unequal ones, which is not "
            f"implemented for stages and scans: give each block its own, or {self._way_out}"
        )

    def received(self, x: Values) -> dict[Var, Any]:
        pairs = zip(self._sent[-1], self._inputs(x, [-1]), strict=True)
        return {each: value for each, value in pairs if each is not None}

    def _inputs(self, x: Values, readers: Iterable[int]) -> list[Any]:
        """Returns the values of a message `x` for one of these layers."""
        columns = zip(*(self._sent[j] for j in readers), strict=True)
        return [*map(_received, _stopped(x, map(self._varying.isdisjoint, columns)), self._slots)]

    def _are_unread(self, cut: int) -> list[bool]:
        return [each in self._unread for each in self._sent[cut]]

    def _chosen(self, rank: jax.Array, variables: Sequence[Any], free: dict[Var, Any]) -> Any:
        """Returns the value of `variables[rank]`. A number that all have in common stays one."""
        first, values = variables[0], [free[each] for each in variables]
        if all(each is values[0] or _are_equal(each, values[0]) for each in values):
            return values[0]
        return jax.lax.select_n(rank, *(jnp.asarray(each, first.aval.dtype) for each in values))

    def _assigned(self) -> list[int | None]:
        """Returns the layer of each operation: None if it is free, and `count` for the rest."""
        graph, last = self.graph, self._count - 1
        layer_of, of_data = dict(graph.layer_of), set(graph.others)
        owners: list[int | None] = []
        operations = (o.equation for o in graph.operations)
        of_layers = (v for e in operations if graph.layer_of.keys() & e.invars for v in e.outvars)
        for_layers = {id(each.equation) for each in needed_operations(graph.operations, of_layers)}
        for equation, scope in graph.operations:
            if any(each in graph.stacks for each in equation.invars):
                self._refuse(
                    equation,
                    f"the model or its loss reads parameters of {self._name} outside of their scan",
                    "pass all stacked parameters to one scan, and use weight decay for a penalty",
                )
            if not of_data.isdisjoint(equation.invars):
                of_data.update(equation.outvars)
            read = [layer_of[each] for each in equation.invars if each in layer_of]
            direct = {graph.layer_of[each] for each in equation.invars if each in graph.layer_of}
            owner = (min(direct or [max(read)]) if scope is None else scope) if read else None
            if owner is None and id(equation) in for_layers and self._has_own_gradient(equation):
                owner, read = _ENTRY if scope is None else scope, [_ENTRY]
            elif owner == _ENTRY and not equation.outvars:
                owner = self._count
            owners.append(owner)
            if owner is None:
                continue
            if len(direct | {owner}) > 1:
                self._refuse(
                    equation,
                    f"one operation needs the parameters of several of {self._name}",
                    "call each block directly, with its own parameters",
                )
            if max(read) > owner:
                self._refuse(
                    equation,
                    f"the model uses block {owner} of {self._name} after block {max(read)}",
                    "call each block once and in order, and keep shared parameters outside of them",
                )
            layer_of.update(dict.fromkeys(equation.outvars, owner))
        if unused := set(range(self._count)) - set(owners):
            raise UserError(
                f"the loss does not depend on block {min(unused)} of {self._name}, so they "
                f"cannot be split: call all blocks, or {self._way_out}"
            )
        in_layer: set[Var] = set()  # what the last layer itself reads
        for number, (equation, scope) in reversed(list(enumerate(graph.operations))):
            if owners[number] == last:
                is_own = scope is not None or of_data.isdisjoint(equation.invars)
                is_own |= any(each in graph.layer_of for each in equation.invars)
                if is_own or not in_layer.isdisjoint(equation.outvars):
                    in_layer.update(equation.invars)
                else:
                    owners[number] = self._count
        return owners

    def _check_effects(self, runs_once: bool) -> None:
        """Raises UserError for an `io_callback` that several parts or passes might call."""
        for operation, owner in zip(self.graph.operations, self._owners, strict=True):
            is_once = runs_once and (owner not in (None, _ENTRY) or _is_report(operation))
            for each in with_effects([operation.equation]):
                if not is_once and each.primitive.name not in PRINTS:
                    raise unknown_effect(each)

    def _defer_updates(self, count: int) -> None:
        """Moves the updates of buffers between the layers to the rest. Only the last stage has the
        current values of these buffers. The last `count` inputs are buffers."""
        graph = self.graph
        of_buffers, in_layers = set(graph.others[len(graph.others) - count :]), set[Var]()
        for equation, _ in graph.operations:
            if not of_buffers.isdisjoint(equation.invars):
                of_buffers.update(equation.outvars)
        for number, (equation, scope) in reversed(list(enumerate(graph.operations))):
            if self._owners[number] in (None, self._count):
                continue
            is_own = scope is not None or any(each in graph.layer_of for each in equation.invars)
            results = set(equation.outvars)
            if is_own or results & in_layers or not results & of_buffers:
                in_layers.update(equation.invars)
            else:
                self._owners[number] = self._count

    def _refuse(self, equation: Any, cause: str, fix: str) -> NoReturn:
        error = UserError(f"{cause}, but {self._limit}: {fix}, or {self._way_out}")
        raise error.at(place_of(equation))

    def _cuts(self) -> list[list[Var]]:
        """Returns the values that are sent before each layer, and after the last one."""
        made: dict[Var, int] = {}
        last_use: dict[Var, int] = dict.fromkeys(self.graph.outputs, self._count)
        for (equation, _), owner in zip(self.graph.operations, self._owners, strict=True):
            if owner is not None:
                made.update(dict.fromkeys(equation.outvars, owner))
                last_use.update({v: max(last_use.get(v, _ENTRY), owner) for v in equation.invars})
        cuts: list[list[Var]] = [[] for _ in range(self._count + 1)]
        for variable, layer in made.items():
            for cut in cuts[layer + 1 : last_use.get(variable, _ENTRY) + 1]:
                cut.append(variable)
        return cuts

    def _operations(self, layer: int) -> list[Operation]:
        pairs = zip(self.graph.operations, self._owners, strict=True)
        own = [each for each, owner in pairs if layer == (each.scope if owner is None else owner)]
        results = [*filter(None, self._sent[layer + 1]), *self._written[layer].values()]
        return needed_operations(own, results, keeps_effects=True)

    def _first_values(self) -> list[Var | None]:
        """Returns the free values that the first layer reads where the second reads sent ones.

        Any choice gives the same result. This one lets both layers be of one kind.
        """
        first, second = (
            [each for each in inputs_of(self._operations(j), ()) if each not in self.graph.layer_of]
            for j in (0, min(1, self._count - 1))
        )
        chosen = [*self._sent[0]]
        for number, (each, slot) in enumerate(zip(self._sent[1], self._slots, strict=True)):
            position = second.index(each) if each in second else 0
            choices = (v for v in (*first[position : position + 1], *first) if v not in chosen)
            fitting = (v for v in choices if type_of_value(v) == type_of_value(slot))
            chosen[number] = chosen[number] or next(fitting, None)
        return chosen

    def _layer(self, number: int) -> _Layer:
        operations, (before, after) = self._operations(number), self._sent[number : number + 2]
        inputs = [each or Var(slot.aval) for each, slot in zip(before, self._slots, strict=True)]
        outputs = [each or unchanged for each, unchanged in zip(after, inputs, strict=True)]
        inputs += self.graph.parameters[number]
        outputs += self._written[number].values()
        given = set(inputs)
        free = [each for each in inputs_of(operations, outputs) if each not in given]
        return _Layer(operations, inputs + free, outputs, free)


def _is_report(operation: Operation) -> bool:
    """Returns whether an operation has only an effect, such as a print."""
    return not operation.equation.outvars


def _stopped(values: Iterable[Any], stops: Iterable[bool]) -> Values:
    pairs = zip(values, stops, strict=True)
    return tuple(jax.lax.stop_gradient(value) if stop else value for value, stop in pairs)


# Values that stages send --------------------------------------------------------------------------


def _places(cut: list[Var]) -> dict[Any, Var]:
    """Returns the values of a `cut` by their type, and their number among those of this type."""
    counts: Counter[Any] = Counter()
    places = {}
    for each in cut:
        counts[type_of_value(each)] += 1
        places[type_of_value(each), counts[type_of_value(each)]] = each
    return places


def _is_key(variable: Any) -> bool:
    return bool(jnp.issubdtype(variable.aval.dtype, jax.dtypes.prng_key))


def _to_send(value: Any, slot: Any) -> jax.Array:
    """Returns `value` as an ordinary array (None: any value for this `slot`)."""
    if value is None:  # at zeros, the gradient of an idle stage might not be finite
        value = (jnp.zeros if _is_key(slot) else jnp.ones)(slot.aval.shape, slot.aval.dtype)
    if _is_key(slot):
        return jax.random.key_data(value)
    return jax.lax.convert_element_type(value, slot.aval.dtype)


def _received(value: jax.Array, slot: Any) -> jax.Array:
    return jax.random.wrap_key_data(value, dtype=slot.aval.dtype) if _is_key(slot) else value


def _are_equal(first: Any, second: Any) -> bool:
    has_values = not any(isinstance(each, jax.Array) for each in (first, second))
    return has_values and np.array_equal(first, second)
