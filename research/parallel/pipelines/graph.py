"""The traced program of a model as one list of operations, each with the number of its layer.

A Flax model names the operations of each layer (`layer_scope`), and a scan has them in its body. A
plain function has neither. There, a layer ends where the fewest values are alive.
"""

import re
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager
from functools import partial
from itertools import combinations, pairwise
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import ClosedJaxpr, JaxprEqn, Literal, Var, jaxpr_as_fun

from research.base import Tree
from research.hosts.system import jax_internals
from research.parallel.analysis.repeated_layers import Repeated
from research.parallel.embedding_lookup import OWN_MODULE
from research.parallel.rewriting import CALLS, is_float, scan_inputs, shape_of
from research.parallel.side_effects import pure_program, with_effects

_SCOPE = "pipeline_layer_"
SMALL = 16
"""Number of values up to which integers without parameters, such as keys, belong to no layer."""


def layer_scope(number: int) -> AbstractContextManager[Any]:
    """Returns the context in which the operations of layer `number` are traced."""
    return jax.named_scope(f"{_SCOPE}{number}")


class Operation(NamedTuple):
    """An equation of a traced program."""

    equation: Any
    scope: int | None  # number of the layer in whose call it was traced


class Graph:
    """The operations of `function(layers, others)`, without the calls around layers.

    `layers` is a list of `count` trees like `layer`, or one tree [count, ...] if it `is_stacked`.
    The last `num_frozen` arrays of a layer get no gradient.
    """

    def __init__(
        self,
        function: Callable[..., Tree],
        layer: Tree,
        count: int,
        is_stacked: bool,
        others: Tree,
        num_frozen: int = 0,
    ):
        stack = jax.tree.map(lambda w: jnp.broadcast_to(w, (count, *w.shape)), layer)
        layers = stack if is_stacked else [layer] * count
        self._traced, shapes = pure_program(function, layers, others, allowed=("io_callback",))
        self._is_of_user = any(OWN_MODULE in jax_internals.scopes_of(e) for e in self._traced.eqns)
        self.result: Any = jax.tree.structure(shapes)
        self.constants: dict[Var, Any] = {}
        self.remat: dict[str, Any] | None = None
        """The options of a `jax.checkpoint` that was around layers."""
        inputs, leaves = self._traced.jaxpr.invars, jax.tree.leaves(layer)
        size = len(leaves)
        if is_stacked:
            self.parameters = [[Var(jax.typeof(w)) for w in leaves] for _ in range(count)]
        else:
            self.parameters = [inputs[j * size : (j + 1) * size] for j in range(count)]
        self.layer_of = {w: j for j, own in enumerate(self.parameters) for w in own}
        columns = zip(inputs, zip(*self.parameters, strict=True), strict=False)
        self.stacks: dict[Var, Sequence[Var]] = dict(columns) if is_stacked else {}
        self.trained = {w for own in self.parameters for w in own[: size - num_frozen]}
        """The parameters of the layers that get a gradient, and their stacks."""
        self.trained.update(stack for stack, rows in self.stacks.items() if rows[0] in self.trained)
        self.others = inputs[size if is_stacked else size * count :]
        self.rows: dict[Var, Sequence[Var]] = {}
        """The part of each layer in a stacked result of the layers."""
        self._shared = {*self.others[: len(jax.tree.leaves(others[0]))]}
        self.further_layers: tuple[Any, Sequence[Repeated]] | None = None
        """A policy of remat for the layers among the shared parameters, and their lists."""
        self.operations: list[Operation] = []
        self.outputs: list[Var] = []

    def flatten(self, unrolls: bool) -> None:
        """Lists the operations. If it `unrolls`, each iteration of a scan becomes a layer."""
        self.operations, self._unrolls, self._has_scopes = [], unrolls, False
        self.outputs = self._add_program(self._traced, self._traced.jaxpr.invars, None)
        self._of_first_layer = [each for each in self.operations if each.scope == 0]
        results = [
            *self.outputs,
            *(row for each in self.outputs for row in self.rows.get(each, ())),
        ]
        self.operations = needed_operations(self.operations, results, keeps_effects=True)
        if unrolls and not self._has_scopes and len(self.parameters) > 1:
            equations = [each.equation for each in self.operations]
            if passes := _passes(equations, self.layer_of, self.others):
                self.operations = _with_scopes(equations, passes)
        if self.further_layers is not None:
            self._checkpoint(*self.further_layers)

    def _checkpoint(self, policy: Any, lists: Sequence[Repeated]) -> None:
        """Puts a checkpoint around each layer in some `lists` and in the scans over shared
        parameters. Their leaves count among the `others`."""
        for layers in lists:
            numbers = {self.others[n]: j for own in layers.columns for j, n in enumerate(own)}
            passes = _passes([each.equation for each in self.operations], numbers, self.others)
            if len(passes) != 1:
                continue
            [bounds] = passes
            limits = [bounds.start, *(end + 1 for end in bounds.ends)]
            for start, end in reversed([*pairwise(limits)]):
                own, later = self.operations[start:end], self.operations[end:]
                if all(each.scope is None for each in own) and not self._reads_layers(own):
                    self.operations[start:end] = [self._as_checkpoint(policy, own, later)]
        for number, (each, scope) in enumerate(self.operations):
            if each.primitive.name == "scan" and not self._reads_layers([Operation(each, scope)]):
                body, stacks = each.params["jaxpr"], scan_inputs(each, each.invars)[2]
                is_plain = all(inner.primitive.name != "remat2" for inner in body.eqns)
                if scope is None and is_plain and not self._shared.isdisjoint(stacks):
                    again = jax.checkpoint(jaxpr_as_fun(body), policy=policy, prevent_cse=False)
                    with jax_internals.context_of(each):
                        options = {**each.params, "jaxpr": jax.make_jaxpr(again)(*body.in_avals)}
                    self.operations[number] = Operation(each.replace(params=options), scope)

    def _reads_layers(self, operations: list[Operation]) -> bool:
        return any(v in self.layer_of or v in self.stacks for v in inputs_of(operations, ()))

    def _as_checkpoint(
        self, policy: Any, own: list[Operation], later: list[Operation]
    ) -> Operation:
        read, inputs = {*inputs_of(later, self.outputs)}, inputs_of(own, ())
        outputs = [v for each in own for v in each.equation.outvars if v in read]

        def run(*values: Any) -> list[Any]:
            return self.evaluate(own, dict(zip(inputs, values, strict=True)), outputs)

        [call] = jax.make_jaxpr(jax.checkpoint(run, policy=policy))(*map(shape_of, inputs)).eqns
        return Operation(call.replace(invars=[*inputs], outvars=outputs), None)

    def body_of(self, scan: Any, inputs: Sequence[Var]) -> tuple[list[Operation], list[Var]]:
        """Returns the operations and the outputs of one iteration of a `scan` over the layers."""
        outer, self.operations = self.operations, [*self._of_first_layer]
        with jax_internals.context_of(scan):
            outputs = self._add_program(scan.params["jaxpr"], inputs, 0)
        body, self.operations = self.operations, outer
        return body, outputs

    def operations_of(
        self, program: ClosedJaxpr, inputs: Sequence[Var]
    ) -> tuple[list[Operation], list[Var]]:
        """Returns the operations and the outputs of another program, for `evaluate`."""
        outer = self.operations
        self.operations = []
        outputs = self._add_program(program, inputs, None, is_model=False)
        operations = self.operations
        self.operations = outer
        return operations, outputs

    def evaluate(
        self, operations: list[Operation], known: dict[Var, Any], outputs: Sequence[Var]
    ) -> list[Any]:
        """Returns the `outputs` of `operations`, whose inputs are `known` or constants."""
        inputs = inputs_of(operations, outputs)
        equations = [each.equation for each in operations]
        effects = frozenset(effect for each in equations for effect in each.effects)
        jaxpr = self._traced.jaxpr.replace(
            constvars=[], invars=inputs, outvars=list(outputs), eqns=equations, effects=effects
        )
        values = (known[each] if each in known else self.constants[each] for each in inputs)
        mesh, run = jax.sharding.get_abstract_mesh(), jaxpr_as_fun(ClosedJaxpr(jaxpr, []))
        if self._is_of_user:
            run = jax.named_scope(OWN_MODULE)(run)  # the body of an opened scan lacks this scope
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

    def _add_program(
        self, program: Any, inputs: Sequence[Var], scope: int | None, is_model: bool = True
    ) -> list[Var]:
        jaxpr = getattr(program, "jaxpr", program)
        names = dict(zip(jaxpr.invars, inputs, strict=True))
        for variable, value in zip(jaxpr.constvars, getattr(program, "consts", ()), strict=True):
            names[variable] = self._constant(variable.aval, value)

        def read(atom: Any) -> Var:
            return self._constant(atom.aval, atom.val) if isinstance(atom, Literal) else names[atom]

        for equation in jaxpr.eqns:
            own = _scope_of(equation) if scope is None else scope
            self._has_scopes |= own is not None and is_model
            outputs = self._add(equation, list(map(read, equation.invars)), own)
            names.update(zip(equation.outvars, outputs, strict=True))
        return list(map(read, jaxpr.outvars))

    def _constant(self, aval: Any, value: Any) -> Var:
        self.constants[variable := Var(aval)] = value
        return variable

    def _add(self, equation: Any, inputs: list[Var], scope: int | None) -> list[Var]:
        name, reads_stack = equation.primitive.name, any(each in self.stacks for each in inputs)
        if name in CALLS:
            inner = equation.params.get("jaxpr") or equation.params["call_jaxpr"]
            layers = {self.layer_of[each] for each in inputs if each in self.layer_of}
            if reads_stack or len(layers) > 1 or _has_scopes(inner):
                if name == "remat2":
                    self.remat = {"policy": equation.params["policy"]}
                return self._add_program(inner, inputs, scope)
        if name == "scan" and reads_stack and (unrolled := self._unrolled(equation, inputs)):
            return unrolled
        if rows := self._selected_rows(equation, inputs):
            return rows
        outputs: list[Any] = [Var(each.aval) for each in equation.outvars]
        self.operations.append(Operation(equation.replace(invars=inputs, outvars=outputs), scope))
        if name in ("reshard", "convert_element_type") and reads_stack:
            aval = outputs[0].aval
            change: Any = partial(jax.lax.convert_element_type, new_dtype=aval.dtype)
            if name == "reshard":
                change = partial(_on_mesh, mesh=aval.sharding.mesh, origin=_mesh_of(inputs[0]))
            layers_before = enumerate(self.stacks[inputs[0]])
            with jax_internals.context_of(equation):
                self.stacks[outputs[0]] = [self._call(change, [w], j) for j, w in layers_before]
        if name in ("slice", "dynamic_slice", "dynamic_update_slice") and self._unrolls:
            self._follow_row(equation, inputs, outputs[0], scope)
        return outputs

    def _selected_rows(self, equation: Any, inputs: list[Var]) -> list[Var]:
        """Returns the rows that an operation takes out of a stack, if it does so."""
        name, options = equation.primitive.name, equation.params
        if name not in ("unstack", "squeeze") or inputs[0] not in self.stacks | self.rows:
            return []
        takes_rows = options.get("axis") == 0 or options.get("dimensions") == (0,)
        return [*(self.stacks | self.rows)[inputs[0]]] * takes_rows

    def _follow_row(self, equation: Any, inputs: list[Any], result: Any, scope: int | None) -> None:
        """Notes the row that a Python loop reads from a stack, or writes into one."""
        (stack, *others), writes = inputs, "update" in equation.primitive.name
        row, shape = (others.pop(0) if writes else result).aval, stack.aval.shape
        starts = equation.params.get("start_indices") or [*map(self.constants.get, others)]
        is_static = all(isinstance(start, int | np.integer | np.ndarray) for start in starts)
        if not is_static or row.shape != (1, *shape[1:]) or shape[0] != len(self.parameters):
            return
        number = min(max(int(starts[0]), 0), shape[0] - 1)
        if not writes:
            for known in (known for known in (self.stacks, self.rows) if stack in known):
                known[result] = [known[stack][number]]
        elif scope is not None and stack not in self.stacks:
            rows = [*(self.rows.get(stack) or (self._row(stack, j) for j in range(shape[0])))]
            rows[number] = self._row(inputs[1], 0, scope)
            self.rows[result] = rows

    def _row(self, stack: Var, number: int, scope: int | None = None) -> Var:
        select = partial(jax.lax.index_in_dim, index=number, keepdims=False)
        return self._call(select, [stack], scope)

    def _unrolled(self, scan: Any, inputs: list[Any]) -> list[Var] | None:
        """Adds each iteration of a scan as a layer. Returns None if it is no scan over layers."""
        body, length = scan.params["jaxpr"], scan.params["length"]
        fixed, carry, stacks = scan_inputs(scan, inputs)
        is_over_layers = length == len(self.parameters) and self.stacks.keys().isdisjoint(fixed)
        if not (self._unrolls and is_over_layers and self.stacks.keys().isdisjoint(carry)):
            return None
        carried, ys = len(carry), {}
        parts = self.stacks | self.rows  # a second call reads the buffers of the first one
        with jax_internals.context_of(scan):
            for j in range(length)[:: -1 if scan.params["reverse"] else 1]:
                xs = [parts[x][j] if x in parts else self._row(x, j) for x in stacks]
                outputs = self._add_program(body, [*fixed, *carry, *xs], j)
                carry, ys[j] = outputs[:carried], outputs[carried:]
            columns = zip(*(ys[j] for j in range(length)), strict=True)
            rows = {self._call(lambda *y: jnp.stack(y), each, None): each for each in columns}
        self.rows |= rows
        return [*carry, *rows]

    def _call(self, function: Callable[..., Any], inputs: Sequence[Var], scope: int | None) -> Var:
        traced = jax.make_jaxpr(function)(*(shape_of(each) for each in inputs))
        return self._add_program(traced, inputs, scope, is_model=False)[0]


def needed_operations(
    operations: list[Operation], outputs: Iterable[Var], keeps_effects: bool = False
) -> list[Operation]:
    """Returns the `operations` on which the `outputs` depend, and possibly those that print."""
    needed, kept = set(outputs), []
    for each in reversed(operations):
        is_needed = not needed.isdisjoint(each.equation.outvars)
        if is_needed or (keeps_effects and any(with_effects([each.equation]))):
            needed.update(each.equation.invars)
            kept.append(each)
    return kept[::-1]


def inputs_of(operations: list[Operation], outputs: Sequence[Var]) -> list[Var]:
    """Returns the values that `operations` do not compute, in the order of their first use."""
    made = {variable for each in operations for variable in each.equation.outvars}
    read = (*(variable for each in operations for variable in each.equation.invars), *outputs)
    return [variable for variable in dict.fromkeys(read) if variable not in made]


class _Bounds(NamedTuple):
    """The places of one pass through a plain function's layers, among its equations."""

    start: int
    ends: list[int]
    layer_of: dict[Var, int]  # for the values that follow from one layer's parameters alone
    made: dict[Var, int]  # the place of each activation, from the first layer on


def _passes(
    equations: list[JaxprEqn], parameters: dict[Var, int], others: Iterable[Var]
) -> list[_Bounds]:
    """Returns the bounds of the layers with these `parameters`, if they run one after another.

    A function may pass through them several times, as DPO does for a policy and its reference.
    """
    layer_of, of_data = dict(parameters), {*others} - parameters.keys()
    count = len({*parameters.values()})
    passes: list[list[list[int]]] = []  # for each pass and layer, the equations that use it
    made: dict[Var, int] = {}
    last_use: dict[Var | Literal, int] = {}
    for number, equation in enumerate(equations):
        layers = {layer_of[each] for each in equation.invars if each in layer_of}
        last_use.update(dict.fromkeys(equation.invars, number))
        if of_data.isdisjoint(equation.invars):
            layer_of.update(dict.fromkeys(equation.outvars, min(layers)) if layers else {})
            continue
        of_data.update(equation.outvars)
        for layer in layers:
            if not passes or (layer == 0 and passes[-1][-1]):
                passes.append([[] for _ in range(count)])
            passes[-1][layer].append(number)
        if layers or not made.keys().isdisjoint(equation.invars):
            made.update(dict.fromkeys(equation.outvars, number))
    in_turn = [uses for uses_of_layers in passes for uses in uses_of_layers]
    if not all(in_turn) or any(before[-1] >= after[0] for before, after in pairwise(in_turn)):
        return []
    changes = np.zeros(len(equations) + 1)
    for variable, number in made.items():
        changes[number] += (size := getattr(variable.aval, "size", 0))
        changes[last_use.get(variable, -1)] -= size
    alive, places = np.cumsum(changes), sorted({*made.values()}, reverse=True)

    def like_neighbor(own: int, other: int, limit: int, step: int) -> int:
        """Returns how far an outer layer has the operations that its neighbor has up to `limit`."""
        while other != limit and 0 <= own + step < len(equations):
            if equations[own + step].primitive != equations[other + step].primitive:
                break
            own, other = own + step, other + step
        return own

    def bounds(uses: list[list[int]]) -> _Bounds:
        ends = [
            min((n for n in places if before[-1] <= n < after[0]), key=alive.__getitem__)
            for before, after in pairwise(uses)
        ]
        start = like_neighbor(uses[0][0], uses[1][0], ends[0] + 1, -1)
        ends.append(like_neighbor(uses[-1][-1], uses[-2][-1], ends[-1], 1))
        return _Bounds(start, ends, layer_of, made)

    found = [*map(bounds, passes)]
    return found if _are_independent(equations, found) else []


def _are_independent(equations: list[JaxprEqn], passes: list[_Bounds]) -> bool:
    """Returns whether no pass reads what follows from the last layer of an earlier one."""
    for earlier, later in combinations(passes, 2):
        last_layer = equations[earlier.ends[-2] + 1 : earlier.ends[-1] + 1]
        reached = {v for equation in last_layer for v in equation.outvars if v in earlier.made}
        for number in range(earlier.ends[-1] + 1, later.ends[-1] + 1):
            if not reached.isdisjoint(equations[number].invars):
                if number >= later.start:
                    return False
                reached.update(equations[number].outvars)
        if later.start <= earlier.ends[-1]:
            return False
    return True


def _with_scopes(equations: list[JaxprEqn], passes: list[_Bounds]) -> list[Operation]:
    def scope(number: int, equation: Any) -> int | None:
        current = next((bounds for bounds in passes if number <= bounds.ends[-1]), passes[-1])
        start, ends, layer_of, made = current
        results = equation.outvars
        if results and results[0] in layer_of:
            return layer_of[results[0]]
        is_key = results and all(v.aval.size <= SMALL and not is_float(v) for v in results)
        is_row = equation.primitive.name == "slice" and results[0].aval.shape[0] == 1
        is_row = is_row and equation.invars[0].aval.shape[0] == len(ends)
        is_given = (is_key or is_row) and results[0] not in made  # or the layers would differ
        is_inside = start <= number <= ends[-1] and not is_given
        return int(np.searchsorted(ends, number)) if is_inside else None

    return [Operation(each, scope(number, each)) for number, each in enumerate(equations)]


def _scope_of(equation: Any) -> int | None:
    match = re.search(rf"{_SCOPE}(\d+)", jax_internals.scopes_of(equation))
    return int(match[1]) if match else None


def _has_scopes(program: Any) -> bool:
    return any(
        _scope_of(each) is not None
        or (each.primitive.name in CALLS and _has_scopes(each.params.get("jaxpr")))
        for each in getattr(program, "eqns", ())
    )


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


def _on_mesh(value: Any, mesh: Any, origin: Any = None) -> Any:
    """Moves `value` to or from the own mesh of a model with explicit sharding."""
    if not _are_different(origin or jax.typeof(value).sharding.mesh, mesh):
        return value
    with jax.sharding.use_abstract_mesh(mesh):
        return jax.sharding.reshard(value, jax.NamedSharding(mesh, jax.P()))
