"""The traced program of a model as one list of operations, each with the number of its layer.

    before                               after                layer
    x = table[tokens]                    x = table[tokens]    None
    z = scan(tanh(x @ w), x, stack)      a = x @ w0           0
                                         y = tanh(a)          0
                                         b = y @ w1           1
                                         z = tanh(b)          1

Calls around layers are inlined, and each row of a stack becomes a variable. Literals become
constants, so an operation reads only variables.

A Flax model names the operations of each layer (`layer_scope`), and a scan has them in its body. A
plain function has neither. There, a layer ends where the fewest values are alive.
"""

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from functools import partial
from itertools import combinations, pairwise
from typing import Any, NamedTuple, cast

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import AbstractValue, ShapedArray
from jax.extend.core import Jaxpr, JaxprEqn, Var
from jax.sharding import AbstractMesh
from jax.typing import ArrayLike

from research.base import Tree
from research.hosts.system import jax_internals
from research.parallel.dimensions.proof import body_of
from research.parallel.dimensions.rules import Atom, shape
from research.parallel.jaxprs.bodies import follow, scan_inputs
from research.parallel.jaxprs.graph import (
    depending_on,
    inputs_of,
    needed_for,
    reads,
    results_of,
    variables,
)
from research.parallel.jaxprs.primitives import CALLS
from research.parallel.jaxprs.rewriting import as_function, is_float, shape_of, size_of
from research.parallel.jaxprs.side_effects import has_effect, pure_program
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.kernels.embedding_lookup import OWN_MODULE
from research.parallel.layer_stacks.counters import with_scanned_stacks
from research.parallel.spmd.tables import Lookups, batch_shares, lookups_in

_SCOPE = "pipeline_layer_"
SMALL = 16
"""Number of values up to which integers without parameters, such as keys, belong to no layer."""


def layer_scope(number: int) -> AbstractContextManager[object]:
    """Returns the context in which the operations of layer `number` are traced."""
    return jax.named_scope(f"{_SCOPE}{number}")


class Operation(NamedTuple):
    """An equation of a traced program."""

    equation: Any  # a `JaxprEqn` without literals, which JAX has no type for
    scope: int | None  # number of the layer in whose call it was traced


class LayerGraph:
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
        stacked = jax.tree.map(lambda w: jnp.broadcast_to(w, (count, *w.shape)), layer)
        layers = stacked if is_stacked else [layer] * count
        self._traced, shapes = pure_program(function, layers, others, allowed=("io_callback",))
        self.result: Any = jax.tree.structure(shapes)  # mypy cannot read JAX's `PyTreeDef`
        """The tree structure of the function's result."""

        inputs = self._traced.invars
        leaves = jax.tree.leaves(layer)
        size = len(leaves)
        self.parameters: list[list[Var]]
        """The weights of each layer."""
        self.stacks: dict[Var, Sequence[Var]] = {}
        """The weights of each layer in a stack of weights."""
        if is_stacked:
            self.parameters = [[Var(jax.typeof(w)) for w in leaves] for _ in range(count)]
            columns = zip(*self.parameters, strict=True)
            self.stacks = dict(zip(inputs, columns, strict=False))
            self.others = inputs[size:]
            self._traced = with_scanned_stacks(self._traced, self.stacks)
        else:
            self.parameters = [inputs[j * size : (j + 1) * size] for j in range(count)]
            self.others = inputs[size * count :]
        self.layer_of = {w: j for j, weights in enumerate(self.parameters) for w in weights}
        self.trained = {w for weights in self.parameters for w in weights[: size - num_frozen]}
        """The parameters of the layers that get a gradient, and their stacks."""
        self.trained.update(stack for stack, rows in self.stacks.items() if rows[0] in self.trained)

        # `flatten` fills these.
        self.operations: list[Operation] = []
        self.outputs: list[Var] = []
        self.constants: dict[Var, ArrayLike] = {}
        self.rows: dict[Var, Sequence[Var]] = {}
        """The part of each layer in a stacked result of the layers."""
        self._last_writer: dict[Var, int] = {}
        """The highest layer that has written into a stack of buffers."""
        self.remat: dict[str, Any] | None = None
        """The options of a `jax.checkpoint` that was around layers."""

    def lookups(self) -> dict[int, Lookups]:
        """Returns the lookups in the tables among the `others`, by the number of their array."""
        found = lookups_in(self._traced, batch_shares(jax.sharding.get_abstract_mesh()))
        return {number: found[array] for number, array in enumerate(self.others) if array in found}

    def flatten(self, unrolls: bool) -> None:
        """Lists the operations. If it `unrolls`, each iteration of a scan becomes a layer."""
        self.operations = []
        self._unrolls = unrolls
        self._has_scopes = False
        self.outputs = self._add_program(self._traced, self._traced.invars, None)
        self._of_first_layer = [operation for operation in self.operations if operation.scope == 0]
        self.operations = needed_operations(self.operations, self.outputs, keeps_effects=True)

        is_plain_function = unrolls and not self._has_scopes
        if is_plain_function and len(self.parameters) > 1:
            equations = equations_in(self.operations)
            if passes := _find_passes(equations, self.layer_of, self.others):
                self.operations = _with_scopes(equations, passes)

    def body_of(self, scan: JaxprEqn, inputs: Sequence[Var]) -> tuple[list[Operation], list[Var]]:
        """Returns the operations and the outputs of one iteration of a `scan` over the layers."""
        outer = self.operations
        self.operations = list(self._of_first_layer)  # such as a cast of the weights
        with jax_internals.context_of(scan):
            outputs = self._add_program(scan.params["jaxpr"], inputs, 0)
        body = self.operations
        self.operations = outer
        return body, outputs

    def operations_of(
        self, program: Jaxpr, inputs: Sequence[Var]
    ) -> tuple[list[Operation], list[Var]]:
        """Returns the operations and the outputs of another program, for `evaluate`."""
        outer = self.operations
        self.operations = []
        outputs = self._add_program(program, inputs, None, is_model=False)
        operations = self.operations
        self.operations = outer
        return operations, outputs

    def evaluate(
        self, operations: list[Operation], known: dict[Var, jax.Array], outputs: Sequence[Var]
    ) -> list[jax.Array]:
        """Returns the `outputs` of `operations`, whose inputs are `known` or constants."""
        return evaluate(self._traced, equations_in(operations), self.constants | known, outputs)

    # Listing the operations ---------------------------------------------------------------------

    def _add_program(
        self,
        program: Jaxpr,
        inputs: Sequence[Var],
        scope: int | None,
        is_model: bool = True,
    ) -> list[Var]:
        """Adds the equations of a `program` with new variables, and returns its outputs."""
        constants = {
            variable: self._constant(variable.aval, value)
            for variable, value in zip(program.constvars, program.consts, strict=True)
        }

        def as_variable(atom: Atom) -> Var:
            return constants[atom] if isinstance(atom, Var) else self._constant(atom.aval, atom.val)

        def add(equation: JaxprEqn, operands: list[Var]) -> list[Var]:
            layer = _scope_of(equation) if scope is None else scope
            if is_model and layer is not None:
                self._has_scopes = True
            return self._add_equation(equation, operands, layer)

        return follow(program, inputs, add, as_variable)

    def _add_equation(self, equation: JaxprEqn, inputs: list[Var], scope: int | None) -> list[Var]:
        """Adds an `equation`, or the operations inside it, and returns its outputs."""
        name = equation.primitive.name
        reads_stack = any(variable in self.stacks for variable in inputs)
        if name in CALLS:
            body = body_of(equation)
            layers = {self.layer_of[variable] for variable in inputs if variable in self.layer_of}
            is_around_layers = reads_stack or len(layers) > 1 or _has_scopes(body)
            if is_around_layers:
                if name == "remat2":
                    self.remat = {"policy": equation.params["policy"]}
                return self._add_program(body, inputs, scope)
        if name == "scan" and reads_stack and (unrolled := self._unroll(equation, inputs)):
            return unrolled
        if rows := self._selected_rows(equation, inputs):
            return rows

        outputs = [Var(variable.aval) for variable in equation.outvars]
        renamed = equation.replace(invars=list(inputs), outvars=outputs)
        self.operations.append(Operation(renamed, scope))
        if name in ("reshard", "convert_element_type") and reads_stack:
            self._convert_rows(equation, inputs[0], outputs[0])
        if name in ("slice", "dynamic_slice") and self._unrolls:
            self._follow_read(equation, inputs, outputs[0])
        if name == "dynamic_update_slice" and self._unrolls:
            return [self._follow_write(equation, inputs, outputs[0], scope)]
        return outputs

    def _add_call(
        self, function: Callable[..., jax.Array], inputs: Sequence[Var], scope: int | None
    ) -> Var:
        """Adds the operations of `function(*inputs)`, and returns its result."""
        traced = make_jaxpr(function)(*map(shape_of, inputs))
        return self._add_program(traced, inputs, scope, is_model=False)[0]

    def _constant(self, aval: AbstractValue, value: ArrayLike) -> Var:
        variable = Var(aval)
        self.constants[variable] = value
        return variable

    # Following the rows of stacks ---------------------------------------------------------------

    def _unroll(self, scan: JaxprEqn, inputs: list[Var]) -> list[Var] | None:
        """Adds each iteration of a scan as a layer. Returns None if it is no scan over layers."""
        length = scan.params["length"]
        constants, carry, stacks = scan_inputs(scan, inputs)
        reads_whole_stack = any(variable in self.stacks for variable in (*constants, *carry))
        if not self._unrolls or length != len(self.parameters) or reads_whole_stack:
            return None

        num_carried = len(carry)
        rows_of = self.stacks | self.rows  # a second call reads the buffers of the first one
        order = reversed(range(length)) if scan.params["reverse"] else range(length)
        results: dict[int, list[Var]] = {}
        stacked: dict[Var, Sequence[Var]] = {}
        with jax_internals.context_of(scan):
            for j in order:
                rows = [rows_of[x][j] if x in rows_of else self._add_row(x, j) for x in stacks]
                outputs = self._add_program(scan.params["jaxpr"], [*constants, *carry, *rows], j)
                carry = outputs[:num_carried]
                results[j] = outputs[num_carried:]
            for column in zip(*(results[j] for j in range(length)), strict=True):
                stack = self._add_call(lambda *rows: jnp.stack(rows), column, None)
                stacked[stack] = column
        self.rows |= stacked
        return [*carry, *stacked]

    def _selected_rows(self, equation: JaxprEqn, inputs: list[Var]) -> list[Var]:
        """Returns the rows that an operation takes out of a stack, if it does so."""
        if equation.primitive.name not in ("unstack", "squeeze"):
            return []
        options = equation.params
        if options.get("axis") != 0 and options.get("dimensions") != (0,):
            return []
        rows_of = self.stacks | self.rows
        return list(rows_of.get(inputs[0], ()))

    def _convert_rows(self, equation: JaxprEqn, stack: Var, result: Var) -> None:
        """Repeats the cast or the resharding of a whole `stack` in each layer, for its row."""
        convert: Callable[..., jax.Array]
        if equation.primitive.name == "reshard":
            convert = partial(_on_mesh, mesh=_mesh_of(result), origin=_mesh_of(stack))
        else:
            convert = partial(jax.lax.convert_element_type, new_dtype=shape_of(result).dtype)
        rows = self.stacks[stack]
        with jax_internals.context_of(equation):
            self.stacks[result] = [self._add_call(convert, [row], j) for j, row in enumerate(rows)]

    def _follow_read(self, equation: JaxprEqn, inputs: list[Var], result: Var) -> None:
        """Notes the row that a Python loop reads, as in `stack[j]`."""
        stack, *starts = inputs
        number = self._row_number(equation, stack, result, starts)
        if number is None:
            return
        for rows_of in (self.stacks, self.rows):
            if stack in rows_of:
                rows_of[result] = [rows_of[stack][number]]

    def _follow_write(
        self, equation: JaxprEqn, inputs: list[Var], result: Var, scope: int | None
    ) -> Var:
        """Notes the row that a layer writes into a stack of buffers, and returns the new stack."""
        stack, update, *starts = inputs
        number = self._row_number(equation, stack, update, starts)
        if number is None or scope is None or stack in self.stacks:
            return result
        rows = list(self.rows.get(stack, ()))
        if not rows:
            rows = [self._add_row(stack, j) for j in range(len(self.parameters))]
        rows[number] = self._add_row(update, 0, scope)
        last_writer = self._last_writer.get(stack, -1)
        if scope <= last_writer:  # in a second call, this layer must not wait for later ones
            result = self._add_call(lambda *rows: jnp.stack(rows), rows, None)
        self._last_writer[result] = max(scope, last_writer)
        self.rows[result] = rows
        return result

    def _row_number(
        self, equation: JaxprEqn, stack: Var, part: Var, starts: list[Var]
    ) -> int | None:
        """Returns the layer whose row of a `stack` is this `part`, if the trace tells it."""
        indexes = equation.params.get("start_indices") or list(map(self.constants.get, starts))
        if not all(isinstance(index, int | np.integer | np.ndarray) for index in indexes):
            return None
        sizes = shape(stack)
        if shape(part) != (1, *sizes[1:]) or sizes[0] != len(self.parameters):
            return None
        return min(max(int(indexes[0]), 0), sizes[0] - 1)  # as XLA clamps a dynamic slice

    def _add_row(self, stack: Var, number: int, scope: int | None = None) -> Var:
        select = partial(jax.lax.index_in_dim, index=number, keepdims=False)
        return self._add_call(select, [stack], scope)


def evaluate(
    source: Jaxpr, equations: list[JaxprEqn], known: Mapping[Var, ArrayLike], outputs: Sequence[Var]
) -> list[jax.Array]:
    """Returns the `outputs` of some `equations` without literals, from the program `source`."""
    inputs = inputs_of(equations, outputs)
    run = as_function(source, equations, inputs, outputs, constants={})
    if any(OWN_MODULE in jax_internals.scopes_of(equation) for equation in source.eqns):
        run = jax.named_scope(OWN_MODULE)(run)  # the body of an opened scan lacks this scope
    values = [known[variable] for variable in inputs]

    mesh = jax.sharding.get_abstract_mesh()
    input_meshes = _meshes_of_inputs(inputs, equations)
    meshes = [*input_meshes, *map(jax_internals.mesh_of, equations)]
    if not any(_are_different(other, mesh) for other in meshes):
        return list(run(*values))

    # A model with explicit sharding computes on a mesh of its own.
    def on_mesh_of_model(*values: jax.Array) -> list[jax.Array]:
        results = run(*map(_on_mesh, values, input_meshes))
        return [_on_mesh(result, mesh) for result in results]

    return _as_one_operation(on_mesh_of_model)(*map(jnp.asarray, values))


def needed_operations(
    operations: list[Operation], outputs: Iterable[Var], keeps_effects: bool = False
) -> list[Operation]:
    """Returns the `operations` on which the `outputs` depend, and possibly those that print."""
    equations = equations_in(operations)
    needed = {*needed_for(equations, outputs, lambda each: keeps_effects and has_effect(each))}
    return [operation for operation in operations if operation.equation in needed]


def equations_in(operations: Iterable[Operation]) -> list[JaxprEqn]:
    """Returns some `operations` without their layers."""
    return [operation.equation for operation in operations]


def _scope_of(equation: JaxprEqn) -> int | None:
    match = re.search(rf"{_SCOPE}(\d+)", jax_internals.scopes_of(equation))
    return int(match[1]) if match else None


def _has_scopes(program: Jaxpr | None) -> bool:
    """Returns whether a `program`, or a call in it, has an operation in a `layer_scope`."""
    for equation in getattr(program, "eqns", ()):
        if _scope_of(equation) is not None:
            return True
        if equation.primitive.name in CALLS and _has_scopes(equation.params.get("jaxpr")):
            return True
    return False


# The layers of a plain function -----------------------------------------------------------------
#
# A *position* is an index into the list of equations. A layer *uses* its parameters where they meet
# a value that follows from the other arguments. Between the last use of one layer and the first use
# of the next, the boundary is where a pipeline would send the least.

_Uses = list[list[int]]
"""For each layer, the positions at which one pass through the layers uses its parameters."""


class _Dataflow(NamedTuple):
    """How the values of a plain function follow from its layers' parameters."""

    passes: list[_Uses]
    layer_of: dict[Var, int]  # for the values that follow from layers' parameters alone
    activations: dict[Var, int]  # the position that computes each one, from the first layer on


class _Bounds(NamedTuple):
    """The positions of one pass through a plain function's layers."""

    start: int
    ends: list[int]  # the last position of each layer
    dataflow: _Dataflow


def _find_passes(
    equations: list[JaxprEqn], parameters: dict[Var, int], others: Iterable[Var]
) -> list[_Bounds]:
    """Returns the bounds of the layers with these `parameters`, if they run one after another.

    A function may pass through them several times, as DPO does for a policy and its reference.
    """
    dataflow = _follow_parameters(equations, parameters, others)
    if not _run_in_turn(dataflow.passes):
        return []
    alive = _sizes_alive(equations, dataflow.activations)
    passes = [_bounds_of(equations, uses, dataflow, alive) for uses in dataflow.passes]
    return passes if _are_independent(equations, passes) else []


def _follow_parameters(
    equations: list[JaxprEqn], parameters: dict[Var, int], others: Iterable[Var]
) -> _Dataflow:
    num_layers = len(set(parameters.values()))
    layer_of = dict(parameters)
    from_others = set(others) - parameters.keys()
    passes: list[_Uses] = []
    activations: dict[Var, int] = {}
    for position, equation in enumerate(equations):
        layers = {layer_of[v] for v in variables(equation.invars) if v in layer_of}
        if from_others.isdisjoint(equation.invars):
            if layers:  # a cast or a transpose of weights counts as weights
                layer_of.update(dict.fromkeys(equation.outvars, min(layers)))
            continue
        from_others.update(equation.outvars)
        for layer in layers:
            # A new pass begins when the first layer follows the last one.
            if not passes or (layer == 0 and passes[-1][-1]):
                passes.append([[] for _ in range(num_layers)])
            passes[-1][layer].append(position)
        if layers or reads(equation, activations):
            activations.update(dict.fromkeys(equation.outvars, position))
    return _Dataflow(passes, layer_of, activations)


def _run_in_turn(passes: list[_Uses]) -> bool:
    """Returns whether each pass uses all layers, and finishes one before it begins the next."""
    layers = [positions for uses in passes for positions in uses]
    return all(layers) and all(before[-1] < after[0] for before, after in pairwise(layers))


def _sizes_alive(equations: list[JaxprEqn], activations: dict[Var, int]) -> np.ndarray:
    """Returns for each position the total size of the `activations` that are read after it."""
    last_use = {v: position for position, equation in enumerate(equations) for v in equation.invars}
    changes = np.zeros(len(equations) + 1)
    for variable, position in activations.items():
        size = size_of(variable)
        changes[position] += size
        changes[last_use.get(variable, -1)] -= size  # what no equation reads lives to the end
    return np.cumsum(changes)


def _bounds_of(
    equations: list[JaxprEqn], uses: _Uses, dataflow: _Dataflow, alive: np.ndarray
) -> _Bounds:
    """Returns the bounds of one pass. Among equally small boundaries, the latest one wins."""
    positions = sorted(set(dataflow.activations.values()), reverse=True)
    ends = []
    for before, after in pairwise(uses):
        candidates = [position for position in positions if before[-1] <= position < after[0]]
        ends.append(min(candidates, key=lambda position: alive[position]))
    # No use bounds the outer layers. They imitate their neighbors, so that all are of one kind.
    start = _extend_like_neighbor(equations, uses[0][0], uses[1][0], limit=ends[0] + 1, step=-1)
    end = _extend_like_neighbor(equations, uses[-1][-1], uses[-2][-1], limit=ends[-1], step=1)
    return _Bounds(start, [*ends, end], dataflow)


def _extend_like_neighbor(
    equations: list[JaxprEqn], position: int, neighbor: int, limit: int, step: int
) -> int:
    """Returns how far an outer layer has the primitives that its neighbor has up to `limit`."""
    while neighbor != limit and 0 <= position + step < len(equations):
        if equations[position + step].primitive != equations[neighbor + step].primitive:
            break
        position += step
        neighbor += step
    return position


def _are_independent(equations: list[JaxprEqn], passes: list[_Bounds]) -> bool:
    """Returns whether no pass reads what follows from the last layer of an earlier one."""
    for earlier, later in combinations(passes, 2):
        if later.start <= earlier.ends[-1]:
            return False
        last_layer = equations[earlier.ends[-2] + 1 : earlier.ends[-1] + 1]
        results = earlier.dataflow.activations.keys() & results_of(last_layer)
        following = equations[earlier.ends[-1] + 1 : later.ends[-1] + 1]
        of_later = {*equations[later.start : later.ends[-1] + 1]}
        if not of_later.isdisjoint(depending_on(following, results)):
            return False
    return True


def _with_scopes(equations: list[JaxprEqn], passes: list[_Bounds]) -> list[Operation]:
    """Returns the `equations` with the numbers of their layers."""
    operations = []
    for position, equation in enumerate(equations):
        bounds = next((bounds for bounds in passes if position <= bounds.ends[-1]), passes[-1])
        operations.append(Operation(equation, _layer_at(position, equation, bounds)))
    return operations


def _layer_at(position: int, equation: JaxprEqn, bounds: _Bounds) -> int | None:
    layer_of = bounds.dataflow.layer_of
    if equation.outvars and equation.outvars[0] in layer_of:
        return layer_of[equation.outvars[0]]
    if _prepares_argument(equation, bounds) or not bounds.start <= position <= bounds.ends[-1]:
        return None
    return int(np.searchsorted(bounds.ends, position))


def _prepares_argument(equation: JaxprEqn, bounds: _Bounds) -> bool:
    """Returns whether an `equation` computes a layer's key, or takes its row of an array.

    Inside the layers, these equations would make them differ.
    """
    results = equation.outvars
    if not results or results[0] in bounds.dataflow.activations:
        return False
    if all(size_of(result) <= SMALL and not is_float(result) for result in results):
        return True
    if equation.primitive.name != "slice":
        return False
    is_one_row = shape(results[0])[0] == 1
    return is_one_row and shape(equation.invars[0])[0] == len(bounds.ends)


# Models with a mesh of their own ----------------------------------------------------------------


def _mesh_of(variable: Var) -> AbstractMesh:
    return cast(ShapedArray, variable.aval).sharding.mesh


def _meshes_of_inputs(inputs: list[Var], equations: list[JaxprEqn]) -> list[AbstractMesh]:
    """Returns the mesh of each input. A literal has none, and gets that of its last reader."""
    of_reader = {
        variable: jax_internals.mesh_of(equation)
        for equation in equations
        for variable in equation.invars
    }
    meshes = []
    for variable in inputs:
        mesh = _mesh_of(variable)
        meshes.append(of_reader.get(variable, mesh) if mesh.empty else mesh)
    return meshes


def _are_different(first: AbstractMesh, second: AbstractMesh) -> bool:
    return not (first.empty or second.empty) and first.axis_names != second.axis_names


def _as_one_operation(function: Callable[..., list[jax.Array]]) -> Callable[..., list[jax.Array]]:
    """Returns `function`, whose backward pass computes it again. So a scan keeps none of its inner
    values, which JAX refuses if they are on another mesh."""
    # Without the checkpoint, a scan would move what is the same in all layers out of its loop.
    whole = jax.custom_vjp(jax.checkpoint(function, prevent_cse=False))

    def forward(*inputs: jax.Array) -> tuple[list[jax.Array], Tree]:
        return whole(*inputs), inputs

    def backward(inputs: Tree, gradients: list[jax.Array]) -> Tree:
        _, pull_back = jax.vjp(function, *inputs)
        return pull_back(gradients)

    whole.defvjp(forward, backward)
    return whole


def _on_mesh(value: jax.Array, mesh: AbstractMesh, origin: AbstractMesh | None = None) -> jax.Array:
    """Moves `value` to or from the mesh of a model with explicit sharding."""
    if not _are_different(origin or jax.typeof(value).sharding.mesh, mesh):
        return value
    with jax.sharding.use_abstract_mesh(mesh):
        return jax.sharding.reshard(value, jax.NamedSharding(mesh, jax.P()))
