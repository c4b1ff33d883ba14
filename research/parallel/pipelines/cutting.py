"""Cuts the traced program of a model into the parts of a pipeline.

    x = table[tokens]                 free      `enter` returns x
    mask = tokens > 0                 free      every layer computes it for itself
    y = attend(x, mask, w0)           layer 0   gets x, and sends y
    z = attend(y, mask, w1)           layer 1   gets y, and sends z
    loss = mean(z @ table.T)          rest      `leave` gets z

The model runs as it is written. Every operation of its `LayerGraph` belongs to one of three groups:

    free     needs no parameter of the layers: embeddings, masks, positions, keys, empty caches.
             Each stage computes those that it needs.
    layer j  depends on the parameters of layer j, and on those of no later layer
    rest     follows the last layer, and is only needed for the result

Stages send the values of earlier layers that later operations read. All messages have the same
*slots*, one for each array. What the result does not need is left out, such as the caches that the
layers return.

Gradients follow the same paths as in the whole program. A value that has none there gets none
through a message. A user's `custom_vjp` need not be linear in its cotangent, so it runs only once:
if it is free, stages send its results, and dummy passes select its gradient away.

Layers with the same operations are of one *kind*, even if their numbers and free inputs differ.
So may the slots that they fill, as when each layer returns a router's loss.
Each kind is compiled once, and a stage runs its layers in a scan. The body of the model's own scan
is one kind already, so it is unrolled only if more than its carry leads from layer to layer.
"""

from collections.abc import Iterable, Sequence
from contextlib import nullcontext
from functools import cached_property, partial
from typing import NoReturn

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import JaxprEqn, Var
from jax.typing import ArrayLike

from research.base import Tree
from research.base.spelling import has_arguments, setting
from research.errors import UserError
from research.parallel.jaxprs.graph import inputs_of, needed_for, reached, reads, results_of
from research.parallel.jaxprs.rewriting import place_of, shape_of
from research.parallel.jaxprs.side_effects import PRINTS, unknown_effect, with_effects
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
from research.parallel.pipelines.kinds import form_of, shared_slots, type_of_value
from research.parallel.pipelines.pieces import ANYWHERE
from research.parallel.pipelines.pipeline import unless_dummy
from research.parallel.pipelines.scan_cut import ScanCut

_ENTRY = -1
"""Owner of the operations that only the first stage computes, before its layers."""


class NoLayers(UserError):
    """The finding that some blocks do not run as layers, one after another."""


def cut(graph: LayerGraph, others: Tree, name: str, runs_once: bool = False) -> "Cut":
    """Returns the parts of a `graph`, whose layers are at the path `name`.

    The first of its `others` are the shared parameters. A layer that `runs_once` may call
    `io_callback`. Raises UserError if the layers do not run one after another.
    """
    graph.flatten(unrolls=not graph.stacks)
    if graph.stacks:
        scans = [
            equation
            for equation, _ in graph.operations
            if equation.primitive.name == "scan" and reads(equation, graph.stacks)
        ]
        if len(scans) == 1:
            parts = ScanCut(graph, others, scans[0])
            if parts.is_exact():
                return parts
        graph.flatten(unrolls=True)
    return _OfLayers(graph, others, name, runs_once)


class _OfLayers(Cut):
    """The parts of a function whose layers have operations of their own."""

    def __init__(self, graph: LayerGraph, others: Tree, name: str, runs_once: bool):
        super().__init__(graph, others)
        self._name = name
        if jax.sharding.get_abstract_mesh().shape.get("stage", 1) > 1:
            self._limit = "a pipeline stage has only its own blocks"
            self._way_out = f"use {setting('pipeline.blocks', ANYWHERE)} to cut anywhere"
        else:
            self._limit = "a scan has one block at a time"
            causes = "remat" if has_arguments() else "--compute.scan and --compute.remat"
            self._way_out = f"leave out {causes}"
        self._follow_gradients()

        # Give each operation to a part.
        self._rest_owner = self._num_layers
        self._owners = self._earliest_owners()
        """For each operation: its layer, `_ENTRY`, `_rest_owner`, or None if it is free."""
        self._split_rest_from_last_layer()
        self._check_effects(runs_once and not graph.remat)
        self.rest = [
            operation
            for operation, owner in zip(graph.operations, self._owners, strict=True)
            if owner in (None, self._rest_owner)
            and (operation.scope is None or not is_only_effect(operation))  # its layer prints
        ]
        self.results = [*graph.outputs]

        # Give each value that crosses a border a slot.
        crossing = self._crossing_values()
        self._slots, numbers = shared_slots(crossing, type_of_value)
        in_slots = [dict(zip(*pair, strict=True)) for pair in zip(numbers, crossing, strict=True)]
        self._messages = [[*map(message.get, range(len(self._slots)))] for message in in_slots]
        """The values in the slots before each layer, and after the last (None: it is unused)."""
        self._messages[0] = self._first_message()
        self.sent = crossing[-1]

    # The owner of each operation ----------------------------------------------------------------

    def _earliest_owners(self) -> list[int | None]:
        """Returns the layer of each operation, or None if it is free. The last layer still has the
        rest. Raises UserError unless the layers run one after another."""
        graph = self.graph
        equations = equations_in(graph.operations)
        readers = [equation for equation in equations if reads(equation, graph.layer_of)]
        feeds_layers = {*needed_for(equations, results_of(readers))}

        layer_of = dict(graph.layer_of)  # grows from the parameters to all that depends on them
        owners: list[int | None] = []
        for equation, scope in graph.operations:
            if reads(equation, graph.stacks):
                self._refuse(
                    equation,
                    f"the model or its loss reads parameters of {self._name} outside of their scan",
                    "pass all stacked parameters to one scan, and use weight decay for a penalty",
                )
            needed_layers = [layer_of[v] for v in equation.invars if v in layer_of]
            owner: int | None
            if needed_layers:
                owner = self._layer_of(equation, scope, max(needed_layers))
            elif equation in feeds_layers and self._has_custom_gradient(equation):
                owner = _ENTRY if scope is None else scope  # as a free one, it would run many times
            else:
                owner = None
            owners.append(owner)
            if owner is not None:
                layer_of.update(dict.fromkeys(equation.outvars, owner))
        if unused := set(range(self._num_layers)) - set(owners):
            raise NoLayers(
                f"the loss does not depend on block {min(unused)} of {self._name}, so they "
                f"cannot be split: call all blocks, or {self._way_out}"
            )
        return owners

    def _layer_of(self, equation: JaxprEqn, scope: int | None, last_needed: int) -> int:
        """Returns the owner of an equation that depends on the layers up to `last_needed`."""
        layer_of = self.graph.layer_of
        of_parameters = {layer_of[v] for v in equation.invars if v in layer_of}
        owner = min(of_parameters, default=last_needed) if scope is None else scope
        if owner == _ENTRY and not equation.outvars:  # `enter` computes only values, and no print
            owner = self._rest_owner
        if of_parameters - {owner}:
            self._refuse(
                equation,
                f"one operation needs the parameters of several of {self._name}",
                "call each block directly, with its own parameters",
            )
        if last_needed > owner:
            self._refuse(
                equation,
                f"the model uses block {owner} of {self._name} after block {last_needed}",
                "call each block once and in order, and keep shared parameters outside of them",
            )
        return owner

    def _split_rest_from_last_layer(self) -> None:
        """Moves the operations on data that the last layer does not need to the rest."""
        of_data = reached(equations_in(self.graph.operations), self.graph.others)
        read_by_staying: set[Var] = set()
        for number, (equation, scope) in reversed([*enumerate(self.graph.operations)]):
            if self._owners[number] != self._num_layers - 1:
                continue
            is_bound = scope is not None or reads(equation, self.graph.layer_of)
            is_needed = not read_by_staying.isdisjoint(equation.outvars)
            if is_bound or is_needed or not reads(equation, of_data):
                read_by_staying.update(equation.invars)
            else:
                self._owners[number] = self._rest_owner

    def _check_effects(self, runs_once: bool) -> None:
        """Raises UserError for an `io_callback` that several parts or passes might call."""
        for operation, owner in zip(self.graph.operations, self._owners, strict=True):
            has_one_part = owner not in (None, _ENTRY) or is_only_effect(operation)
            if runs_once and has_one_part:
                continue
            for equation in with_effects([operation.equation]):
                if equation.primitive.name not in PRINTS:
                    raise unknown_effect(equation)

    def _refuse(self, equation: JaxprEqn, cause: str, fix: str) -> NoReturn:
        error = NoLayers(f"{cause}, but {self._limit}: {fix}, or {self._way_out}")
        raise error.at(place_of(equation))

    # Messages -----------------------------------------------------------------------------------

    def _crossing_values(self) -> list[list[Var]]:
        """Returns the values that are sent before each layer, and after the last one."""
        maker: dict[Var, int] = {}
        last_reader: dict[Var, int] = dict.fromkeys(self.graph.outputs, self._rest_owner)
        for (equation, _), owner in zip(self.graph.operations, self._owners, strict=True):
            if owner is None:
                continue
            maker.update(dict.fromkeys(equation.outvars, owner))
            for variable in equation.invars:
                last_reader[variable] = max(last_reader.get(variable, _ENTRY), owner)
        crossing: list[list[Var]] = [[] for _ in range(self._num_layers + 1)]
        for variable, layer in maker.items():
            for values in crossing[layer + 1 : last_reader.get(variable, _ENTRY) + 1]:
                values.append(variable)
        return crossing

    def _first_message(self) -> list[Var | None]:
        """Returns the free values that the first layer reads where the second reads sent ones.

        Any choice gives the same result. This one lets both layers be of one kind.
        """

        def read_by(layer: int) -> list[Var]:
            inputs = inputs_of(equations_in(self._operations_of(layer)))
            return [variable for variable in inputs if variable not in self.graph.layer_of]

        of_first = read_by(0)
        of_second = read_by(min(1, self._num_layers - 1))
        read = {variable for layer in range(self._num_layers) for variable in read_by(layer)}
        message = [*self._messages[0]]
        for number, (sent, slot) in enumerate(zip(self._messages[1], self._slots, strict=True)):
            is_for_rest = all(later[number] not in read for later in self._messages)
            if message[number] is not None or (is_for_rest and self._num_layers > 1):
                continue
            position = of_second.index(sent) if sent in of_second else 0
            candidates = [*of_first[position : position + 1], *of_first]  # the same place first
            unused = (variable for variable in candidates if variable not in message)
            fitting = (v for v in unused if type_of_value(v) == type_of_value(slot))
            message[number] = next(fitting, None)
        return message

    def enter(self, others: Tree) -> Values:
        message = self._messages[0]
        known = self.free(others, present(message))
        values = [None if variable is None else known[variable] for variable in message]
        return _stopped(map(as_sent, values, self._slots), self._lack_cotangents(0))

    def received(self, x: Values) -> Known:
        pairs = zip(self._messages[-1], self._opened(x, readers=[-1]), strict=True)
        return {variable: value for variable, value in pairs if variable is not None}

    def _opened(self, x: Values, readers: Iterable[int]) -> list[jax.Array]:
        """Returns the values of a message `x` for one of these layers."""
        by_slot = zip(*(self._messages[layer] for layer in readers), strict=True)
        lack_derivatives = map(self._varying.isdisjoint, by_slot)
        return [*map(as_received, _stopped(x, lack_derivatives), self._slots)]

    def _lack_cotangents(self, message: int) -> list[bool]:
        return [variable in self._without_cotangent for variable in self._messages[message]]

    # The programs of the layers -----------------------------------------------------------------

    def _operations_of(self, layer: int) -> list[Operation]:
        """Returns the operations of a layer, with the free ones in its scope."""
        operations = [
            operation
            for operation, owner in zip(self.graph.operations, self._owners, strict=True)
            if layer == (operation.scope if owner is None else owner)
        ]
        results = present(self._messages[layer + 1])
        return needed_operations(operations, results, keeps_effects=True)

    def _made_by(self, layer: int) -> list[Var]:
        """Returns the values of the next message that a layer computes, in that order."""
        sent = {*self._messages[layer + 1]}
        operations = self._operations_of(layer)
        return [v for equation, _ in operations for v in equation.outvars if v in sent]

    def _sources_of(self, layer: int) -> list[int]:
        """Returns where each slot of the next message comes from: its position among the slots that
        the layer gets, followed by the values `_made_by` it. An unused slot is passed on."""
        values = [*self._messages[layer], *self._made_by(layer)]
        message = enumerate(self._messages[layer + 1])
        return [slot if variable is None else values.index(variable) for slot, variable in message]

    def _program_of(self, layer: int) -> LayerProgram:
        operations = self._operations_of(layer)
        received = zip(self._slots, self._messages[layer], strict=True)
        inputs = [Var(slot.aval) if variable is None else variable for slot, variable in received]
        inputs += self.graph.parameters[layer]
        outputs = self._made_by(layer)
        given = set(inputs)
        free = [v for v in inputs_of(equations_in(operations), outputs) if v not in given]
        return LayerProgram(operations, inputs + free, outputs, free)

    @cached_property
    def _layers(self) -> list[LayerProgram]:
        return [*map(self._program_of, range(self._num_layers))]

    @cached_property
    def kinds(self) -> np.ndarray:
        """For each layer, the number of the first layer of its kind."""
        forms = []
        for number, layer in enumerate(self._layers):
            equations = [operation.equation for operation in layer.operations]
            form = form_of(equations, layer.inputs, layer.outputs)
            forms.append((form, [v in self._without_cotangent for v in self._made_by(number)]))
        return np.array([forms.index(form) for form in forms])

    def _layer_function(self, others: Tree, size: int) -> LayerFunction:
        free = self.free(others, [variable for layer in self._layers for variable in layer.free])
        kinds, branch_of = np.unique(self.kinds, return_inverse=True)
        are_stages_alike = (branch_of == np.resize(branch_of[:size], self._num_layers)).all()
        mesh = jax.sharding.get_abstract_mesh()
        is_partitioned = any(mesh.shape[axis] > 1 for axis in mesh.auto_axes)
        branches = [partial(self._run_kind, kind, free) for kind in kinds]

        def layer(x: Values, weights: Tree, first: jax.Array, position: jax.Array) -> LayerResult:
            number = first + position
            index = jnp.asarray(branch_of, jnp.int32)[position if are_stages_alike else number]
            if are_stages_alike or not is_partitioned:
                runs = "_".join(map(str, np.bincount(branch_of)))  # for `research.cost`
                scope = jax.named_scope(f"runs_{runs}_of_{self._num_layers}")
                with scope if len(kinds) > 1 else nullcontext():
                    return jax.lax.switch(index, branches, x, weights, number)
            # All devices must take part in the collectives of a branch, so they run every kind.
            results = [
                unless_dummy(index == candidate, partial(branch, x, weights, number))
                for candidate, branch in enumerate(branches)
            ]
            return jax.tree.map(partial(jax.lax.select_n, index), *results)

        return layer

    def _run_kind(
        self, kind: int, free: Known, x: Values, weights: Tree, number: jax.Array
    ) -> LayerResult:
        """Runs layer `number` with the program of its `kind`, and with its own `free` values."""
        program = self._layers[kind]
        is_alike = self.kinds == kind
        alike = np.flatnonzero(is_alike)
        rank = jnp.asarray(np.maximum(np.cumsum(is_alike) - 1, 0), jnp.int32)[number]  # in `alike`
        values = [*self._opened(x, alike), *jax.tree.leaves(weights)]
        for variables in zip(*(self._layers[layer].free for layer in alike), strict=True):
            values.append(_chosen(rank, variables, free))
        known = dict(zip(program.inputs, values, strict=True))
        y = self.graph.evaluate(program.operations, known, program.outputs)

        made = self._made_by(kind)
        candidates = [*map(as_sent, values, self._slots)]
        candidates += _stopped(map(as_sent, y, made), (v in self._without_cotangent for v in made))
        sources = zip(*map(self._sources_of, alike.tolist()), strict=True)
        message = [_routed(rank, of_slot, candidates) for of_slot in sources]
        lack_cotangents = zip(*map(self._lack_cotangents, (alike + 1).tolist()), strict=True)
        return _stopped(message, map(all, lack_cotangents)), []


def _routed(rank: jax.Array, sources: Sequence[int], candidates: list[jax.Array]) -> jax.Array:
    """Returns `candidates[sources[rank]]`."""
    distinct, choices = np.unique(sources, return_inverse=True)
    if len(distinct) == 1:
        return candidates[sources[0]]
    choice = jnp.asarray(choices, jnp.int32)[rank]
    return jax.lax.select_n(choice, *(candidates[source] for source in distinct))


def _chosen(rank: jax.Array, variables: Sequence[Var], free: Known) -> jax.Array:
    """Returns the value of `variables[rank]`. A number that all have in common stays a constant."""
    values = [free[variable] for variable in variables]
    if all(value is values[0] or _are_equal_constants(value, values[0]) for value in values):
        return values[0]
    dtype = shape_of(variables[0]).dtype
    return jax.lax.select_n(rank, *(jnp.asarray(value, dtype) for value in values))


def _are_equal_constants(first: ArrayLike, second: ArrayLike) -> bool:
    are_known = not isinstance(first, jax.Array) and not isinstance(second, jax.Array)
    return are_known and np.array_equal(first, second)


def _stopped(values: Iterable[jax.Array], stops: Iterable[bool]) -> Values:
    pairs = zip(values, stops, strict=True)
    return tuple(jax.lax.stop_gradient(value) if stop else value for value, stop in pairs)
