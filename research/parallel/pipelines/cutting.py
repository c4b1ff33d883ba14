"""Cuts the traced program of a model into the parts of a pipeline.

The model runs as it is written, and only names the operations of each layer (`layer_scope`). A scan
over stacked parameters is unrolled. Every operation then belongs to one of three groups:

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
Each kind is compiled once, and a stage runs its layers in a scan.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from itertools import compress
from typing import Any, NamedTuple, NoReturn

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import ClosedJaxpr, Literal, Var, jaxpr_as_fun, jaxprs_in_params

from research.base import Tree
from research.errors import UserError
from research.hosts.system import jax_internals
from research.parallel.pipelines.pipeline import unless_dummy
from research.parallel.rewriting import (
    derivative_of,
    has_custom_gradient,
    is_float,
    place_of,
    shape_of,
)
from research.parallel.side_effects import PRINTS, pure_program, unknown_effect, with_effects

Values = tuple[jax.Array, ...]
_SCOPE = "pipeline_layer_"
_CALLS = ("jit", "remat2", "closed_call")
_ENTRY = -1
"""Owner of the operations that only the first stage computes, before its layers."""


def layer_scope(number: int) -> AbstractContextManager[Any]:
    """Returns the context in which the operations of layer `number` are traced."""
    return jax.named_scope(f"{_SCOPE}{number}")


class _Operation(NamedTuple):
    equation: Any
    scope: int | None  # number of the layer in whose call it was traced


class _Layer(NamedTuple):
    """A program from the sent values, the parameters and the `free` values to the sent values."""

    operations: list[_Operation]
    inputs: list[Var]
    outputs: list[Var]
    free: list[Var]


class _Graph:
    """The operations of `function(layers, others)`, without the calls and scans around layers."""

    def __init__(
        self, function: Callable[..., Tree], layer: Tree, count: int, is_scan: bool, others: Tree
    ):
        stack = jax.tree.map(lambda w: jnp.broadcast_to(w, (count, *w.shape)), layer)
        layers = stack if is_scan else [layer] * count
        self._traced, shapes = pure_program(function, layers, others, allowed=("io_callback",))
        self.result: Any = jax.tree.structure(shapes)
        self.operations: list[_Operation] = []
        self.constants: dict[Var, Any] = {}
        self.remat: dict[str, Any] | None = None
        """The options of a `jax.checkpoint` that was around layers."""
        inputs, leaves = self._traced.jaxpr.invars, jax.tree.leaves(layer)
        size = len(leaves)
        if is_scan:
            self.parameters = [[Var(jax.typeof(w)) for w in leaves] for _ in range(count)]
        else:
            self.parameters = [inputs[j * size : (j + 1) * size] for j in range(count)]
        self.layer_of = {w: j for j, own in enumerate(self.parameters) for w in own}
        columns = zip(inputs, zip(*self.parameters, strict=True), strict=False)
        self.stacks: dict[Var, Sequence[Var]] = dict(columns) if is_scan else {}
        self.others = inputs[size if is_scan else size * count :]
        self.rows: dict[Var, Sequence[Var]] = {}
        """The part of each layer in a stacked result of the scan."""
        self.outputs = self._add_program(self._traced, inputs, None)
        self.operations = _needed(self.operations, self.outputs, keeps_effects=True)

    def evaluate(
        self, operations: list[_Operation], known: dict[Var, Any], outputs: Sequence[Var]
    ) -> list[Any]:
        """Returns the `outputs` of `operations`, whose inputs are `known` or constants."""
        inputs = _inputs(operations, outputs)
        equations = [each.equation for each in operations]
        effects = frozenset(effect for each in equations for effect in each.effects)
        jaxpr = self._traced.jaxpr.replace(
            constvars=[], invars=inputs, outvars=list(outputs), eqns=equations, effects=effects
        )
        values = (known[each] if each in known else self.constants[each] for each in inputs)
        mesh, run = jax.sharding.get_abstract_mesh(), jaxpr_as_fun(ClosedJaxpr(jaxpr, []))
        # A literal has no mesh, and gets that of the operation which reads it.
        readers = {v: jax_internals.mesh_of(each) for each in equations for v in each.invars}
        meshes = [_mesh_of(each) for each in inputs]
        meshes = [readers.get(v, m) if m.empty else m for v, m in zip(inputs, meshes, strict=True)]
        others = (jax_internals.mesh_of(each) for each in equations)
        if not any(_are_different(other, mesh) for other in (*meshes, *others)):
            return list(run(*values))
        return _as_one_operation(
            lambda *values: [_on_mesh(y, mesh) for y in run(*map(_on_mesh, values, meshes))]
        )(*map(jnp.asarray, values))

    def _add_program(self, program: Any, inputs: Sequence[Var], scope: int | None) -> list[Var]:
        jaxpr = getattr(program, "jaxpr", program)
        names = dict(zip(jaxpr.invars, inputs, strict=True))
        for variable, value in zip(jaxpr.constvars, getattr(program, "consts", ()), strict=True):
            names[variable] = self._constant(variable.aval, value)

        def read(atom: Any) -> Var:
            return self._constant(atom.aval, atom.val) if isinstance(atom, Literal) else names[atom]

        for equation in jaxpr.eqns:
            own = _scope_of(equation) if scope is None else scope
            outputs = self._add(equation, list(map(read, equation.invars)), own)
            names.update(zip(equation.outvars, outputs, strict=True))
        return list(map(read, jaxpr.outvars))

    def _constant(self, aval: Any, value: Any) -> Var:
        self.constants[variable := Var(aval)] = value
        return variable

    def _add(self, equation: Any, inputs: list[Var], scope: int | None) -> list[Var]:
        name, reads_stack = equation.primitive.name, any(each in self.stacks for each in inputs)
        if name in _CALLS:
            inner = equation.params.get("jaxpr") or equation.params["call_jaxpr"]
            layers = {self.layer_of[each] for each in inputs if each in self.layer_of}
            if reads_stack or len(layers) > 1 or _has_scopes(inner):
                if name == "remat2":
                    self.remat = {"policy": equation.params["policy"]}
                return self._add_program(inner, inputs, scope)
        if name == "scan" and reads_stack and (unrolled := self._unrolled(equation, inputs)):
            return unrolled
        outputs: list[Any] = [Var(each.aval) for each in equation.outvars]
        self.operations.append(_Operation(equation.replace(invars=inputs, outvars=outputs), scope))
        if name == "reshard" and reads_stack:
            move = partial(_on_mesh, mesh=outputs[0].aval.sharding.mesh)
            layers_before = enumerate(self.stacks[inputs[0]])
            self.stacks[outputs[0]] = [self._call(move, [w], j) for j, w in layers_before]
        if name == "convert_element_type" and reads_stack:
            convert = partial(jax.lax.convert_element_type, new_dtype=outputs[0].aval.dtype)
            layers_before = enumerate(self.stacks[inputs[0]])
            self.stacks[outputs[0]] = [self._call(convert, [w], j) for j, w in layers_before]
        return outputs

    def _unrolled(self, scan: Any, inputs: list[Any]) -> list[Var] | None:
        """Adds each iteration of a scan as a layer. Returns None if it is no scan over layers."""
        body, length = scan.params["jaxpr"], scan.params["length"]
        whole = sum(a.aval.ndim == b.ndim for a, b in zip(inputs, body.in_avals, strict=True))
        pairs = zip(scan.outvars, body.out_avals, strict=True)
        carried = sum(a.aval.ndim == b.ndim for a, b in pairs)
        if any(each in self.stacks for each in inputs[:whole]):
            return None
        fixed, carry, ys = inputs[: whole - carried], inputs[whole - carried : whole], {}
        parts = self.stacks | self.rows  # a second call reads the buffers of the first one
        with jax_internals.context_of(scan):
            for j in range(length)[:: -1 if scan.params["reverse"] else 1]:
                select = partial(jax.lax.index_in_dim, index=j, keepdims=False)
                xs = [
                    parts[x][j] if x in parts else self._call(select, [x], None)
                    for x in inputs[whole:]
                ]
                outputs = self._add_program(body, [*fixed, *carry, *xs], j)
                carry, ys[j] = outputs[:carried], outputs[carried:]
            columns = zip(*(ys[j] for j in range(length)), strict=True)
            rows = {self._call(lambda *y: jnp.stack(y), each, None): each for each in columns}
        self.rows |= rows
        return [*carry, *rows]

    def _call(self, function: Callable[..., Any], inputs: Sequence[Var], scope: int | None) -> Var:
        traced = jax.make_jaxpr(function)(*(shape_of(each) for each in inputs))
        return self._add_program(traced, inputs, scope)[0]


class CutProgram:
    """The parts of `function(layers, others)`, for `count` layers with the arrays of `layer`.

    `layers` is a list, or one tree of arrays [count, ...] if the function `is_scan`. `name` is the
    path of the layers. The first of the `others` are the shared parameters. The last is a tuple of
    buffers, and the function returns a result and their new values. A layer that `runs_once` may
    call `io_callback`. Raises UserError if the layers do not run one after another.
    """

    def __init__(
        self,
        function: Callable[..., Tree],
        layer: Tree,
        count: int,
        is_scan: bool,
        others: Tree,
        name: str,
        runs_once: bool = False,
    ):
        self._graph = graph = _Graph(function, layer, count, is_scan, others)
        self._name, self._count, self.remat = name, count, graph.remat
        self._limit, self._way_out = (
            "a pipeline stage has only its own blocks",
            "use --mesh.stage 1",
        )
        if jax.sharding.get_abstract_mesh().shape.get("stage", 1) == 1:
            self._limit = "a scan has one block at a time"
            self._way_out = "leave out --compute.scan and --compute.remat"
        self._written = self._take_buffers(len(others[-1]))
        """For each layer, the new values of its buffers, by their numbers."""
        equations = [each.equation for each in graph.operations]
        traced = (v for v, value in graph.constants.items() if isinstance(value, jax.core.Tracer))
        shared = graph.others[: len(jax.tree.leaves(others[0]))]
        self._varying = _connected(equations, [*graph.layer_of, *shared, *traced])
        """The values that have a derivative."""
        results = graph.outputs[: len(graph.outputs) - len(others[-1])]
        self._unread = self._varying - _connected(equations, results, backward=True)
        """The values that have a derivative but get no gradient, such as statistics."""
        self._owners = self._assigned()
        self._check_effects(runs_once and not graph.remat)
        self._defer_updates(len(others[-1]))
        cuts = self._cuts()
        places = [_places(cut) for cut in cuts]
        slots = {place: each for cut in places for place, each in cut.items()}
        self._slots: list[Any] = list(slots.values())
        """An example of each value that stages send."""
        self._sent = [[cut.get(place) for place in slots] for cut in places]
        """The values in the slots before each layer, and after the last (None: it is unused)."""
        self._sent[0] = self._first_values()
        self._layers = [self._layer(j) for j in range(count)]
        forms = [
            (_form([o.equation for o in each.operations], *each[1:3]), self._are_unread(j + 1))
            for j, each in enumerate(self._layers)
        ]
        self.kinds = np.array([forms.index(form) for form in forms])
        """For each layer, the number of the first layer of its kind."""

    @property
    def shapes(self) -> list[tuple[int, ...]]:
        """The shapes of the values that stages send."""
        return [each.aval.shape for each in self._slots]

    def enter(self, others: Tree) -> Values:
        """Returns the input of the first layer."""
        values = self._free(others, [each for each in self._sent[0] if each is not None])
        x = map(_to_send, (each and values[each] for each in self._sent[0]), self._slots)
        return _stopped(x, self._are_unread(0))

    def layer_function(
        self, others: Tree, size: int, is_padded: bool = False
    ) -> Callable[..., Any]:
        """Returns `layer(x, parameters, first, position)`, which runs layer `first + position` on a
        stage with `size` layers. It returns the new `x`, and arrays for `write`. If the stage
        `is_padded`, layers past the last one leave `x` as it is."""
        free = self._free(others, [each for layer in self._layers for each in layer.free])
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
            y = self._graph.evaluate(own.operations, known, own.outputs)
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

        def padded(x: Values, parameters: Tree, first: jax.Array, position: jax.Array) -> Any:
            is_real = first + position < self._count
            y, written = unless_dummy(is_real, partial(layer, x, parameters, first, position))
            return jax.tree.map(partial(jnp.where, is_real), y, x), written

        return padded if is_padded else layer

    def states_sharding(self) -> bool:
        """Returns whether the model itself splits an array over `tensor`."""
        stated = (each.params.get("sharding") for each, _ in self._graph.operations)
        return any("tensor" in jax.tree.leaves(tuple(getattr(s, "spec", ()))) for s in stated)

    def types_in_use(self) -> tuple[list[Any], list[Any]]:
        """Returns the types in which the program computes with the parameters of a layer, and with
        the `others`. A type has 16 bits if every use converts the array first.

        A conversion after a lookup or inside a loop does not count. Moved before them, it would
        sum their gradients in 16 bits.
        """
        readers = defaultdict(list)
        for equation, _ in self._graph.operations:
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

        return [*map(type_of, *self._graph.parameters)], [*map(type_of, self._graph.others)]

    def write(self, buffers: Values, written: list[jax.Array], first: jax.Array) -> Values:
        """Returns `buffers` with what the layers from `first` on have `written`, [size, ...]."""
        new = [*buffers]
        for layer, numbers in enumerate(self._written):
            for number, rows in zip(numbers, written, strict=True):
                old, value = new[number], rows[layer % len(rows)]
                value = old.at[layer].set(value) if old.ndim > value.ndim else value
                new[number] = jnp.where(layer - layer % len(rows) == first, value, old)
        return tuple(new)

    def _take_buffers(self, count: int) -> list[dict[int, Var]]:
        """Takes the buffers that layers write out of the result, so that no stage sends them."""
        graph, written = self._graph, [dict[int, Var]() for _ in range(self._count)]
        scopes = {v: each.scope for each in graph.operations for v in each.equation.outvars}
        read = {
            v for each in graph.operations if each.scope is not None for v in each.equation.invars
        }
        of_layers = {*_inputs(_needed(graph.operations, read), [*read])}
        for number in range(-count, 0):
            old, new = graph.others[number], graph.outputs[number]
            if old in of_layers:
                graph.outputs[number] = old
                for part in graph.rows.get(new, [new]):
                    if (layer := scopes.get(part)) is None:
                        raise self._unequal_buffers()
                    written[layer][number] = part
        if len({tuple(map(_type_of, own.values())) for own in written}) > 1:
            raise self._unequal_buffers()
        results = [*graph.outputs, *(each for own in written for each in own.values())]
        graph.operations = _needed(graph.operations, results, keeps_effects=True)
        return written

    def _unequal_buffers(self) -> UserError:
        return UserError(
            f"the blocks of {self._name} share buffers or change unequal ones, which is not "
            f"implemented for stages and scans: give each block its own, or {self._way_out}"
        )

    def leave(self, x: Values, others: Tree) -> Tree:
        """Returns the result of the function, given the output `x` of the last layer."""
        graph, known = self._graph, self._known(others)
        for each, value in zip(self._sent[-1], self._inputs(x, [-1]), strict=True):
            known |= {} if each is None else {each: value}
        operations = [
            each
            for each, owner in zip(graph.operations, self._owners, strict=True)
            if owner in (None, self._count) and (each.scope is None or not _is_report(each))
        ]
        needed = _needed(operations, graph.outputs, keeps_effects=True)
        return graph.result.unflatten(graph.evaluate(needed, known, graph.outputs))

    def _inputs(self, x: Values, readers: Iterable[int]) -> list[Any]:
        """Returns the values of a message `x` for one of these layers."""
        columns = zip(*(self._sent[j] for j in readers), strict=True)
        return [*map(_received, _stopped(x, map(self._varying.isdisjoint, columns)), self._slots)]

    def _are_unread(self, cut: int) -> list[bool]:
        return [each in self._unread for each in self._sent[cut]]

    def _known(self, others: Tree) -> dict[Var, Any]:
        return dict(zip(self._graph.others, jax.tree.leaves(others), strict=True))

    def _free(self, others: Tree, variables: list[Var]) -> dict[Var, Any]:
        graph, variables = self._graph, list(dict.fromkeys(variables))
        operations = _needed(graph.operations, variables)
        values = graph.evaluate(operations, self._known(others), variables)
        return dict(zip(variables, values, strict=True))

    def _chosen(self, rank: jax.Array, variables: Sequence[Any], free: dict[Var, Any]) -> Any:
        """Returns the value of `variables[rank]`. A number that all have in common stays one."""
        first, values = variables[0], [free[each] for each in variables]
        if all(each is values[0] or _are_equal(each, values[0]) for each in values):
            return values[0]
        return jax.lax.select_n(rank, *(jnp.asarray(each, first.aval.dtype) for each in values))

    def _assigned(self) -> list[int | None]:
        """Returns the layer of each operation: None if it is free, and `count` for the rest."""
        graph, last = self._graph, self._count - 1
        layer_of, of_data = dict(graph.layer_of), set(graph.others)
        owners: list[int | None] = []
        operations = (o.equation for o in graph.operations)
        of_layers = (v for e in operations if graph.layer_of.keys() & e.invars for v in e.outvars)
        for_layers = {id(each.equation) for each in _needed(graph.operations, of_layers)}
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

    def _has_own_gradient(self, equation: Any) -> bool:
        return not self._varying.isdisjoint(equation.invars) and has_custom_gradient(equation)

    def _check_effects(self, runs_once: bool) -> None:
        """Raises UserError for an `io_callback` that several parts or passes might call."""
        for operation, owner in zip(self._graph.operations, self._owners, strict=True):
            is_once = runs_once and (owner not in (None, _ENTRY) or _is_report(operation))
            for each in with_effects([operation.equation]):
                if not is_once and each.primitive.name not in PRINTS:
                    raise unknown_effect(each)

    def _defer_updates(self, count: int) -> None:
        """Moves the updates of buffers between the layers to the rest. Only the last stage has the
        current values of these buffers. The last `count` inputs are buffers."""
        graph = self._graph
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
        last_use: dict[Var, int] = dict.fromkeys(self._graph.outputs, self._count)
        for (equation, _), owner in zip(self._graph.operations, self._owners, strict=True):
            if owner is not None:
                made.update(dict.fromkeys(equation.outvars, owner))
                last_use.update({v: max(last_use.get(v, _ENTRY), owner) for v in equation.invars})
        cuts: list[list[Var]] = [[] for _ in range(self._count + 1)]
        for variable, layer in made.items():
            for cut in cuts[layer + 1 : last_use.get(variable, _ENTRY) + 1]:
                cut.append(variable)
        return cuts

    def _operations(self, layer: int) -> list[_Operation]:
        pairs = zip(self._graph.operations, self._owners, strict=True)
        own = [each for each, owner in pairs if layer == (each.scope if owner is None else owner)]
        results = [*filter(None, self._sent[layer + 1]), *self._written[layer].values()]
        return _needed(own, results, keeps_effects=True)

    def _first_values(self) -> list[Var | None]:
        """Returns the free values that the first layer reads where the second reads sent ones.

        Any choice gives the same result. This one lets both layers be of one kind.
        """
        first, second = (
            [each for each in _inputs(self._operations(j), ()) if each not in self._graph.layer_of]
            for j in (0, min(1, self._count - 1))
        )
        chosen = [*self._sent[0]]
        for number, (each, slot) in enumerate(zip(self._sent[1], self._slots, strict=True)):
            position = second.index(each) if each in second else 0
            choices = (v for v in (*first[position : position + 1], *first) if v not in chosen)
            fitting = (v for v in choices if _type_of(v) == _type_of(slot))
            chosen[number] = chosen[number] or next(fitting, None)
        return chosen

    def _layer(self, number: int) -> _Layer:
        operations, (before, after) = self._operations(number), self._sent[number : number + 2]
        inputs = [each or Var(slot.aval) for each, slot in zip(before, self._slots, strict=True)]
        outputs = [each or unchanged for each, unchanged in zip(after, inputs, strict=True)]
        inputs += self._graph.parameters[number]
        outputs += self._written[number].values()
        given = set(inputs)
        free = [each for each in _inputs(operations, outputs) if each not in given]
        return _Layer(operations, inputs + free, outputs, free)


def _needed(
    operations: list[_Operation], outputs: Iterable[Var], keeps_effects: bool = False
) -> list[_Operation]:
    """Returns the `operations` on which the `outputs` depend, and possibly those that print."""
    needed, kept = set(outputs), []
    for each in reversed(operations):
        is_needed = not needed.isdisjoint(each.equation.outvars)
        if is_needed or (keeps_effects and any(with_effects([each.equation]))):
            needed.update(each.equation.invars)
            kept.append(each)
    return kept[::-1]


def _inputs(operations: list[_Operation], outputs: Sequence[Var]) -> list[Var]:
    """Returns the values that `operations` do not compute, in the order of their first use."""
    made = {variable for each in operations for variable in each.equation.outvars}
    read = (*(variable for each in operations for variable in each.equation.invars), *outputs)
    return [variable for variable in dict.fromkeys(read) if variable not in made]


def _is_report(operation: _Operation) -> bool:
    """Returns whether an operation has only an effect, such as a print."""
    return not operation.equation.outvars


def _connected(equations: Sequence[Any], given: Iterable[Any], backward: bool = False) -> set[Var]:
    """Returns the floats that a derivative leads to from the `given` ones, or a gradient."""
    reached, order = {v for v in given if isinstance(v, Var) and is_float(v)}, -1 if backward else 1
    for each in equations[::order]:
        sources, targets = (each.invars, each.outvars)[::order]
        flags = [isinstance(v, Var) and v in reached for v in sources]
        if not any(flags) or each.primitive.name == "stop_gradient":
            continue
        if each.primitive.name in _CALLS:
            [body] = jaxprs_in_params(each.params)
            inputs, outputs = (body.invars, body.outvars)[::order]
            inner = _connected(body.eqns, compress(inputs, flags), backward)
            targets = compress(targets, (isinstance(v, Var) and v in inner for v in outputs))
        reached.update(v for v in targets if isinstance(v, Var) and is_float(v))
    return reached


def _stopped(values: Iterable[Any], stops: Iterable[bool]) -> Values:
    pairs = zip(values, stops, strict=True)
    return tuple(jax.lax.stop_gradient(value) if stop else value for value, stop in pairs)


def _scope_of(equation: Any) -> int | None:
    match = re.search(rf"{_SCOPE}(\d+)", jax_internals.scopes_of(equation))
    return int(match[1]) if match else None


def _has_scopes(program: Any) -> bool:
    return any(
        _scope_of(each) is not None
        or (each.primitive.name in _CALLS and _has_scopes(each.params.get("jaxpr")))
        for each in getattr(program, "eqns", ())
    )


# Values that stages send --------------------------------------------------------------------------


def _type_of(variable: Any) -> Any:
    aval = variable.aval
    return aval.shape, aval.dtype, tuple(aval.sharding.spec) if any(aval.sharding.spec) else ()


def _mesh_of(variable: Any) -> Any:
    return variable.aval.sharding.mesh


def _are_different(first: Any, second: Any) -> bool:
    return not (first.empty or second.empty) and first.axis_names != second.axis_names


def _as_one_operation(function: Callable[..., Any]) -> Callable[..., Any]:
    """Returns `function`, whose backward pass computes it again. So a scan keeps none of its inner
    values, which JAX refuses if they are on another mesh."""
    # Without the checkpoint, a scan would move what is the same in all layers out of its loop.
    whole = jax.custom_vjp(jax.checkpoint(function, prevent_cse=False))
    whole.defvjp(
        lambda *inputs: (whole(*inputs), inputs),
        lambda inputs, gradients: jax.vjp(function, *inputs)[1](gradients),
    )
    return whole


def _on_mesh(value: Any, mesh: Any) -> Any:
    """Moves `value` to or from the own mesh of a model with explicit sharding."""
    if not _are_different(jax.typeof(value).sharding.mesh, mesh):
        return value
    with jax.sharding.use_abstract_mesh(mesh):
        return jax.sharding.reshard(value, jax.NamedSharding(mesh, jax.P()))


def _places(cut: list[Var]) -> dict[Any, Var]:
    """Returns the values of a `cut` by their type, and their number among those of this type."""
    counts: Counter[Any] = Counter()
    places = {}
    for each in cut:
        counts[_type_of(each)] += 1
        places[_type_of(each), counts[_type_of(each)]] = each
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


# Kinds of layers ----------------------------------------------------------------------------------


def _form(equations: Sequence[Any], inputs: Any, outputs: Any, is_derivative: bool = False) -> Any:
    """Returns a value that is equal for two programs only if they compute the same."""
    numbers = {each: number for number, each in enumerate(inputs)}

    def of_atom(atom: Any) -> Any:
        return (_bytes(atom.val), _type_of(atom)) if isinstance(atom, Literal) else numbers[atom]

    def of_setting(value: Any) -> Any:
        if hasattr(value, "eqns"):
            jaxpr, constants = getattr(value, "jaxpr", value), getattr(value, "consts", ())
            own = _form(jaxpr.eqns, [*jaxpr.constvars, *jaxpr.invars], jaxpr.outvars, is_derivative)
            return own, list(map(_bytes, constants))
        if type(value).__name__ in ("GridMapping", "BlockMapping"):  # with Pallas' index maps
            return {name: of_setting(getattr(value, name)) for name in value.__dataclass_fields__}
        if type(value) in (tuple, list):
            return list(map(of_setting, value))
        return _bytes(value) if isinstance(value, np.ndarray | jax.Array) else value

    form: list[Any] = [list(map(_type_of, inputs))]
    for equation in equations:
        settings = equation.params
        if equation.primitive.name in ("custom_jvp_call", "custom_vjp_call"):
            derivative = None if is_derivative else _form_of_derivative(equation)
            settings = {"call": settings["call_jaxpr"], "derivative": derivative}
        elif equation.primitive.name == "custom_vmap_call":
            settings = settings | {"rule": jax_internals.batching_rule_of(equation)}
        elif equation.primitive.name == "run_scoped":  # its constants are the equation's inputs
            body = settings["jaxpr"]
            own = _form(body.eqns, [*body.constvars, *body.invars], body.outvars, is_derivative)
            settings = settings | {"jaxpr": own}
        settings = {name: of_setting(value) for name, value in settings.items()}
        form.append((equation.primitive, settings, list(map(of_atom, equation.invars))))
        for each in equation.outvars:
            numbers[each] = len(numbers)
    return form, list(map(of_atom, outputs))


def _form_of_derivative(equation: Any) -> Any:
    """Returns the form of a custom derivative, whose Python functions cannot be compared."""
    if (traced := derivative_of(equation)) is None:
        return object()  # equal to no other one
    jaxpr = traced.jaxpr
    form = _form(jaxpr.eqns, [*jaxpr.constvars, *jaxpr.invars], jaxpr.outvars, is_derivative=True)
    return form, list(map(_bytes, traced.consts))


def _bytes(value: Any) -> Any:
    is_hidden = isinstance(value, jax.core.Tracer) or jnp.issubdtype(
        jnp.result_type(value), jax.dtypes.prng_key
    )
    return id(value) if is_hidden else np.asarray(value).tobytes()
