"""Lets a finished step read and write arrays in the host's memory one piece at a time.

    m = fetch m_host                        for each piece i:
    m = 0.9 * m + g                  ->         m = 0.9 * fetch(m_host[i]) + g[i]
    w = w - rate * m                            w[i] = w[i] - rate * m
    m_host = store m                            m_host[i] = store(m)

An elementwise result of an array on the host is *deferred*: each reader computes what it needs.

    a scan over its rows     fetches a row in each turn, and stores its own stacks on the host
    a sum of all entries     adds up the pieces, as for the norm of the gradients
    a result of the step     is written piece by piece, over an argument that it replaces
    a program of replicas    is a step of its own: their `shard_map`, or a periodic exchange in it
    any other reader         gets the whole array, just before it runs

A scan also writes the results that follow from its own rows. So the backward pass updates each
layer at once, and no whole gradient exists, unless the update waits for a norm of all gradients.
Ren et al. 2021, *ZeRO-Offload*, arXiv:2101.06840; Lv et al. 2023, *LOMO*, arXiv:2306.09782.
"""

import math
from collections.abc import Callable, Mapping, Sequence, Set
from functools import partial
from itertools import filterfalse
from typing import Literal, NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr, JaxprEqn, Var, jaxpr_as_fun
from jax.sharding import NamedSharding
from jax.tree_util import GetAttrKey, KeyPath

from research.base import Tree
from research.base.configuration import divisors
from research.hosts.system import jax_internals
from research.hosts.system.device_memory import PINNED_HOST, fetched, is_on_host
from research.parallel.dimensions.rules import Shape, shape
from research.parallel.jaxprs.bodies import bodies_of
from research.parallel.jaxprs.graph import flattened, variables
from research.parallel.jaxprs.primitives import CUSTOM, ELEMENTWISE, PLAIN_CALLS
from research.parallel.jaxprs.rewriting import call_rewritten, shape_of
from research.parallel.jaxprs.running import around, bind, programs_in
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.spmd.layout import axes_of_dimension

Space = jax.memory.Space
SMALLEST_PIECE = 2**22
"""Number of entries from which the time of a transfer exceeds its latency by far."""
_COPIES = "device_put", "optimization_barrier"

Offload = Literal["optimizer", "all"]
OFFLOADED: dict[Offload, str] = {
    "optimizer": "the optimizer's state",
    "all": "the weights, the optimizer's state, and all that a scan over the layers saves",
}
"""The arrays that a plan keeps on the host."""
Arrays = list[jax.Array]
Values = dict[Var, jax.Array]
Turn = Callable[[Arrays, jax.Array, Values], tuple[Arrays, Arrays]]
"""`turn(state, number, known pieces)` returns the next state, and a row of each new stack."""


def on_host(sharding: NamedSharding) -> NamedSharding:
    """Returns the same sharding in the host's memory."""
    pinned = sharding.with_memory_kind(PINNED_HOST)
    if pinned.memory_kind is None:  # absent devices drop it, but their abstract mesh keeps it
        return NamedSharding(sharding.mesh.abstract_mesh, sharding.spec, memory_kind=PINNED_HOST)
    return pinned


def offloaded(shapes: Tree) -> Tree:
    """Returns sharded `shapes` whose matrices lie in the host's memory. Vectors are small."""
    return jax.tree.map(
        lambda array: array.update(sharding=on_host(array.sharding)) if array.ndim > 1 else array,
        shapes,
    )


def with_optimizers_offloaded(state: Tree) -> Tree:
    """Is `offloaded` for those fields of a training `state` that hold what an optimizer keeps. The
    state of a rule counts too, since it has the outer optimizer of DiLoCo."""

    def of_array(path: KeyPath, array: jax.ShapeDtypeStruct) -> Tree:
        fields = {key.name for key in path[:2] if isinstance(key, GetAttrKey)}
        return offloaded(array) if fields & {"optimizer", "exchange", "rule"} else array

    return jax.tree.map_with_path(of_array, state)


def stored_on_host(array: jax.Array, sharding: NamedSharding) -> jax.Array:
    """Returns a traced `array` in the host's memory, split as in the `sharding`."""
    array = jax.lax.with_sharding_constraint(fetched(array), sharding.spec)
    return jax.device_put(array, Space.Host)


def with_streaming(program: Jaxpr, split_by_rows: Set[Shape] = frozenset()) -> Jaxpr:
    """Returns a step, whose arguments are its constants, with its transfers in pieces. Nothing may
    differentiate it, since its custom derivatives are lost. A program around it may know the
    shapes that devices `split_by_rows`."""
    if not any(map(is_on_host, program.consts)):
        return program
    calls = *PLAIN_CALLS, *CUSTOM
    flat = flattened(program, calls, keeps_functions_of_jax=False)
    step = _Step(flat.equations, flat.constants, variables(flat.outputs), split_by_rows)
    return make_jaxpr(step.results)()


def _as_step(
    body: Jaxpr, stored: Mapping[int, int], split_by_rows: Set[Shape], *operands: jax.Array
) -> Arrays:
    """Runs a `body` whose `operands` may lie on the host. So do the results that are `stored`: by
    their positions, with the number of dimensions that they have there."""

    def call() -> Arrays:
        pairs = zip(operands, body.invars, strict=True)
        results = jaxpr_as_fun(body)(*(_with_rank(fetched(x), _rank(like)) for x, like in pairs))
        for position, rank in stored.items():
            results[position] = jax.device_put(_with_rank(results[position], rank), Space.Host)
        return results

    return call_rewritten(call, finish=partial(with_streaming, split_by_rows=split_by_rows))


class _Formula(NamedTuple):
    """The operands from which each entry of an array follows."""

    equation: JaxprEqn
    operands: list[Var]


class _Update(NamedTuple):
    """Deferred results with common sources, such as a weight and its moments."""

    results: list[Var]
    inputs: set[Var]


class _Step:
    """Runs the `equations` of a program without calls and literals."""

    def __init__(
        self,
        equations: Sequence[JaxprEqn],
        inputs: Values,
        outputs: Sequence[Var],
        split_by_rows: Set[Shape],
    ):
        self._equations = equations
        self._outputs = outputs
        self._values = dict(inputs)
        """The arrays that exist. Those of the inputs come first."""
        self._formulas: dict[Var, _Formula] = {}
        self._stored = {x: _rank(x) for x in inputs if shape(x) and is_on_host(inputs[x])}
        """The arrays that exist on the host, with the number of dimensions that they have there."""
        self._deferred = {*self._stored}
        self._bound_for_host = _bound_for_host(equations, outputs)
        for equation in equations:
            self._follow(equation)
        constrained = (each.outvars[0] for each in equations if _splits_rows(each))
        self._split_by_rows = {*split_by_rows, *(_without_ones(shape(x)) for x in constrained)}
        self._on_scalars = {id(each): each for each in equations if _has_only_scalars(each)}
        """The equations that have not run yet, and may run early, such as those of a schedule."""
        self._written: Values = {}
        changed = [x for x in outputs if x in self._deferred and not self._is_unchanged(x)]
        # An exchange reads the new weights, which must not fetch their moments a second time.
        for equation in filter(_is_of_replicas, equations):
            deferred = filter(self._deferred.__contains__, variables(equation.invars))
            changed += [x for x in deferred if self._original(x) not in self._stored]
        self._updates = self._grouped(changed)
        """The updates that have not run yet."""

    def results(self) -> Arrays:
        for equation in self._equations:
            if not _has_only_scalars(equation) or id(equation) in self._on_scalars:
                self._run(equation)
        # XLA overwrites a weight in place only if all its readers, such as a norm, are done.
        needed = {*self._outputs}.union(*(update.inputs for update in self._updates))
        held = {x: array for x, array in self._values.items() if x in needed}
        self._values |= zip(held, jax.lax.optimization_barrier([*held.values()]), strict=True)
        for update in self._updates:
            self._write(update.results)
        known = self._values | self._written
        known |= {x: known[self._original(x)] for x in self._outputs if self._is_unchanged(x)}
        return [known[output] for output in self._outputs]

    # What follows from what -----------------------------------------------------------------------

    def _follow(self, equation: JaxprEqn) -> None:
        operands = variables(equation.invars)
        formulas = {}
        stored = {}
        if equation.primitive.name in _COPIES or _changes_only_rank(equation):
            pairs = zip(operands, equation.outvars, strict=True)
            formulas = {result: [operand] for operand, result in pairs if operand in self._deferred}
        elif _is_elementwise(equation):
            formulas = {equation.outvars[0]: operands}
        elif self._streams(equation):
            [body] = bodies_of(equation)
            stacks = equation.outvars[body.num_carried :]
            stored = {stack: _rank(stack) for stack in stacks if _rank(stack) > 2}
        elif _is_of_replicas(equation):
            stored = self._stored_results(equation)
        self._stored |= stored
        self._deferred.update(stored)
        for result, read in formulas.items():
            self._formulas[result] = _Formula(equation, read)
            if not self._deferred.isdisjoint(read):
                self._deferred.add(result)

    def _stored_results(self, equation: JaxprEqn) -> dict[Var, int]:
        """Returns the results that a program of replicas leaves on the host, with their ranks. For
        an exchange, these are the arrays that a step without it hands on."""
        if equation.primitive.name == "shard_map":
            return {x: _rank(x) for x in equation.outvars if x in self._bound_for_host}
        _, *operands = map(self._original, variables(equation.invars))
        stored = {}
        for branch in equation.params["branches"]:
            given = dict(zip(branch.invars, operands, strict=True))
            for result, returned in zip(equation.outvars, branch.outvars, strict=True):
                if isinstance(returned, Var) and given.get(returned) in self._stored:
                    stored[result] = self._stored[given[returned]]
        return stored

    def _streams(self, equation: JaxprEqn) -> bool:
        """Returns whether an `equation` is a scan over the rows of a deferred array."""
        stacks = (body.split(equation.invars).stacks for body in bodies_of(equation, ["scan"]))
        return any(not self._deferred.isdisjoint(each) for each in stacks)

    def _inputs_of(self, arrays: Sequence[Var]) -> set[Var]:
        """Returns the arrays and scalars at which the formulas of some `arrays` begin."""
        return {array for array in self._terms_of(arrays) if array not in self._formulas}

    def _terms_of(self, arrays: Sequence[Var]) -> set[Var]:
        """Returns some `arrays`, and all that their formulas name, also indirectly."""
        found = set(arrays)
        waiting = [*arrays]
        while waiting:
            if formula := self._formulas.get(waiting.pop()):
                waiting += set(formula.operands) - found
                found.update(formula.operands)
        return found

    def _original(self, array: Var) -> Var:
        """Returns the first array of which an `array` is only a copy."""
        while formula := self._formulas.get(array):
            if not (_is_copy(formula.equation) or _changes_only_rank(formula.equation)):
                break
            [array] = formula.operands
        return array

    def _is_unchanged(self, result: Var) -> bool:
        """Returns whether a `result` is on the host already, as a frozen weight is."""
        is_for_host = result in self._bound_for_host
        return is_for_host and self._stored.get(self._original(result)) == _rank(result)

    def _grouped(self, results: list[Var]) -> list[_Update]:
        updates: list[_Update] = []
        for result in dict.fromkeys(results):
            sources = {*filter(shape, self._inputs_of([result]))}
            members = [x for each in updates if each.inputs & sources for x in each.results]
            members = sorted([*members, result], key=results.index)
            updates = [each for each in updates if not each.inputs & sources]
            updates.append(_Update(members, self._inputs_of(members)))
        return updates

    def _num_pieces(self, arrays: Sequence[Var]) -> int:
        """Pieces are rows. If devices split these, a device's shard is one piece."""
        sizes = _without_ones(shape(arrays[0]))
        if sizes in self._split_by_rows:
            return 1
        most = max(math.prod(sizes) // SMALLEST_PIECE, 1)
        return max((count for count in divisors(sizes[0]) if count <= most), default=1)

    # The new program ------------------------------------------------------------------------------

    def _run(self, equation: JaxprEqn) -> None:
        self._on_scalars.pop(id(equation), None)
        with jax_internals.traced_like(equation, jax_internals.mesh_of(equation)):
            self._values |= self._results_of(equation)

    def _results_of(self, equation: JaxprEqn) -> Values:
        name = equation.primitive.name
        operands = variables(equation.invars)
        results = equation.outvars
        if _is_of_replicas(equation) and not self._deferred.isdisjoint(operands):
            return dict(zip(results, self._enter(equation), strict=True))
        if name == "scan":
            [body] = bodies_of(equation)
            stacks = {*results[body.num_carried :]}
            updates = self._due(stacks) if stacks else []
            if updates or self._streams(equation):
                return self._scan(equation, [x for update in updates for x in update.results])
        if self._deferred.isdisjoint(operands) or equation.effects:
            arrays = bind(equation, [self._whole(operand, {}) for operand in operands])
        elif self._deferred.issuperset(results):
            return {}
        elif name == "optimization_barrier":  # it holds back only the arrays that exist
            pairs = zip(results, operands, strict=True)
            held = {result: self._values[x] for result, x in pairs if x not in self._deferred}
            return dict(zip(held, jax.lax.optimization_barrier([*held.values()]), strict=True))
        elif name == "reduce_sum" and not shape(results[0]):
            arrays = [self._total(equation, operands[0])]
        else:
            arrays = bind(equation, self._in_turn(operands))
        return dict(zip(results, arrays, strict=True))

    def _enter(self, equation: JaxprEqn) -> Arrays:
        """Runs the `shard_map` of replicas, or a condition in it, with its arrays on the host."""
        for update in self._due(set()):
            self._write(update.results)

        def value_of(operand: Var) -> jax.Array:
            if self._original(operand) in self._stored:
                return self._values[self._original(operand)]
            return self._written[operand] if operand in self._written else self._whole(operand, {})

        def as_step(body: Jaxpr) -> Callable[..., Arrays]:
            results = enumerate(equation.outvars)
            stored = {position: self._stored[x] for position, x in results if x in self._stored}
            return partial(_as_step, body, stored, self._split_by_rows)

        operands = [*map(value_of, variables(equation.invars))]
        return around(equation, [*map(as_step, programs_in(equation))], operands)

    def _total(self, reduction: JaxprEqn, array: Var) -> jax.Array:
        """Sums an `array`. A norm of the new weights reads them, and repeats no update."""
        count = self._num_pieces([array])
        computed = self._terms_of([array]) & self._formulas.keys() & self._deferred
        results = [x for x in self._outputs if self._original(x) in computed]
        if results:
            for update in self._due(set()):
                self._write(update.results)
        written = {self._original(x): self._written[x] for x in results if x in self._written}

        def of_piece(number: jax.Array) -> Arrays:
            known = {x: _read(x, stored, number, count) for x, stored in written.items()}
            return bind(reduction, [self._piece(number, count, known, array)])

        [terms] = jax.lax.map(of_piece, jnp.arange(count))
        return terms.sum(dtype=terms.dtype)

    def _in_turn(self, operands: list[Var]) -> Arrays:
        """Returns whole `operands`. Their transfers wait for the others, and for the updates that
        are due. XLA would fetch the weights of all unrolled layers early, and update them late."""
        updates = self._due(set())
        for update in updates:
            self._write(update.results)
        results = [result for update in updates for result in update.results]
        deferred = [*filter(self._deferred.__contains__, operands)]
        needed = (self._inputs_of(deferred) & self._deferred) | ({*operands} - self._deferred)
        inputs = [array for array in self._values if array in needed]
        arrays = [self._values[x] for x in inputs], [self._written[x] for x in results]
        held, written = jax.lax.optimization_barrier(arrays)
        self._written.update(zip(results, written, strict=True))
        given = dict(zip(inputs, held, strict=True))
        known = {array: _read(array, given[array], 0, 1) for array in inputs}
        return [self._whole(x, known) if x in deferred else given[x] for x in operands]

    def _due(self, stacks: set[Var]) -> list[_Update]:
        """Takes the updates that need nothing further, or only the rows of some new `stacks`."""
        for equation in [*self._on_scalars.values()]:
            if all(operand in self._values for operand in equation.invars):
                self._run(equation)

        def is_due(update: _Update) -> bool:
            missing = {array for array in update.inputs if array not in self._values}
            return missing <= stacks and bool(missing) == bool(stacks)

        due = [*filter(is_due, self._updates)]
        self._updates = [*filterfalse(is_due, self._updates)]
        return due

    def _whole(self, array: Var, known: Values) -> jax.Array:
        if array not in self._deferred:
            return self._values[array]
        return _stored_like(array, self._piece(0, 1, known, array))

    def _piece(self, number: jax.Array | int, count: int, known: Values, array: Var) -> jax.Array:
        """Returns one of `count` pieces of an `array` on the device, and makes it `known`."""
        if not shape(array):
            return self._values[array]
        if array in known:
            return known[array]
        if array not in self._formulas:
            known[array] = _read(array, self._values[array], number, count)
            return known[array]
        equation, operands = self._formulas[array]
        pieces = [self._piece(number, count, known, operand) for operand in operands]
        if equation.primitive.name in _COPIES or _changes_only_rank(equation):
            known[array] = _with_rank(pieces[0], _rank(array))
        elif equation.primitive.name == "broadcast_in_dim":
            rows, *others = _without_ones(shape(array))
            filled = jax.lax.broadcast(pieces[0], (rows // count, *others))
            known[array] = _with_rank(filled, _rank(array))
        else:
            [known[array]] = bind(equation, pieces)
        return known[array]

    def _write(self, results: list[Var]) -> None:
        """Computes the `results` of an update by themselves."""
        count = self._num_pieces(results)
        if count > 1:
            self._loop(results, count, lambda state, number, known: (state, []), first=[])
            return
        known: Values = {}
        self._written |= {result: self._whole(result, known) for result in results}

    def _scan(self, scan: JaxprEqn, updates: list[Var]) -> Values:
        """Runs a `scan` that fetches its rows, and that writes the rows of some `updates`."""
        [body] = bodies_of(scan)
        constants, first, stacks = body.split(variables(scan.invars))
        whole = partial(self._whole, known={})
        run_body = partial(jaxpr_as_fun(scan.params["jaxpr"]), *map(whole, constants))
        new_stacks = scan.outvars[body.num_carried :]

        def compute(state: Arrays, number: jax.Array, known: Values) -> tuple[Arrays, Arrays]:
            rows = [self._piece(number, body.times, known, stack)[0] for stack in stacks]
            outputs = run_body(*state, *map(_stored_like, stacks, rows))
            new_rows = dict(zip(new_stacks, outputs[len(state) :], strict=True))
            known |= {stack: row[None] for stack, row in new_rows.items()}
            for stack in filter(self._deferred.__contains__, new_stacks):
                new_rows[stack] = jax.device_put(new_rows[stack], Space.Host)
            return outputs[: len(state)], [*new_rows.values()]

        options = {name: scan.params[name] for name in ("reverse", "unroll")}
        results = self._loop(updates, body.times, compute, [*map(whole, first)], **options)
        return dict(zip(scan.outvars, results, strict=True))

    def _loop(
        self, results: list[Var], count: int, compute: Turn, first: Arrays, **options: Tree
    ) -> Arrays:
        """Writes `count` pieces of some `results`, each after a turn of `compute`. Returns the last
        state of that function, and its stacks."""
        replaced = self._replaced(results)

        def turn(carry: tuple[Arrays, Arrays], number: jax.Array) -> Tree:
            state, targets = carry
            # If the loop also read the original of a target, XLA would have to copy it.
            pairs = zip(replaced, targets, strict=True)
            known = {x: _read(x, target, number, count) for x, target in pairs if x}
            state, rows = compute(state, number, known)
            pieces = [_stored_like(x, self._piece(number, count, known, x)) for x in results]
            return (state, [*map(partial(_with_piece, number), targets, pieces)]), rows

        targets = [
            self._values[source] if source else _stored_like(result, _zeros(result))
            for source, result in zip(replaced, results, strict=True)
        ]
        (last, written), stacks = jax.lax.scan(turn, (first, targets), jnp.arange(count), **options)
        self._written.update(zip(results, written, strict=True))
        return [*last, *stacks]

    def _replaced(self, results: Sequence[Var]) -> list[Var | None]:
        """Returns the source that each of the `results` overwrites. JAX gives donated arguments to
        results in their order, so with the same order XLA needs no copy."""
        replaced: list[Var | None] = []
        for result in results:
            free = {*filter(shape, self._inputs_of([result]))}.difference(replaced)
            alike = (
                source
                for source, array in self._values.items()
                if source in free and _kind_of(jax.typeof(array)) == _kind_of(result.aval)
            )
            replaced.append(next(alike, None))
        return replaced


def _is_elementwise(equation: JaxprEqn) -> bool:
    """Returns whether each entry of one array follows from scalars and the same entry of others."""
    sizes = {*map(shape, equation.invars)} - {()}
    if len(equation.outvars) != 1 or not shape(equation.outvars[0]):
        return False
    if equation.primitive.name == "broadcast_in_dim":
        return not sizes
    return equation.primitive.name in ELEMENTWISE and sizes == {shape(equation.outvars[0])}


def _is_copy(equation: JaxprEqn) -> bool:
    return equation.primitive.name in (*_COPIES, "sharding_constraint")


def _changes_only_rank(equation: JaxprEqn) -> bool:
    """Returns whether an equation adds or drops leading dimensions of size 1. A device with one
    replica takes its arrays out of stacks [1, ...], and puts them back."""
    if equation.primitive.name not in ("squeeze", "broadcast_in_dim"):
        return False
    before = _without_ones(shape(equation.invars[0]))
    return bool(before) and before == _without_ones(shape(equation.outvars[0]))


def _is_of_replicas(equation: JaxprEqn) -> bool:
    """Returns whether an equation is the `shard_map` of replicas, or a condition in it."""
    if equation.primitive.name == "shard_map":
        return "replica" in equation.params["newly_manual_axes"]
    is_inside = "replica" in jax_internals.mesh_of(equation).manual_axes
    return is_inside and equation.primitive.name == "cond" and bool(programs_in(equation))


def _bound_for_host(equations: Sequence[JaxprEqn], outputs: Sequence[Var]) -> set[Var]:
    """Returns the `outputs` on the host, and the arrays of which they are copies."""
    arrays = {output for output in outputs if _memory_of(output) == Space.Host}
    for equation in filter(_is_copy, reversed(equations)):
        pairs = zip(variables(equation.invars), equation.outvars, strict=True)
        arrays.update([operand for operand, result in pairs if result in arrays])
    return arrays


def _has_only_scalars(equation: JaxprEqn) -> bool:
    return not (equation.effects or any(map(shape, (*equation.invars, *equation.outvars))))


def _splits_rows(equation: JaxprEqn) -> bool:
    if equation.primitive.name != "sharding_constraint":
        return False
    sharding = equation.params["sharding"]
    axes = next(iter(sharding.spec[_row_axis(shape(equation.outvars[0])) :]), None)
    if axes is jax.P.UNCONSTRAINED:
        return False
    return any(sharding.mesh.shape[axis] > 1 for axis in axes_of_dimension(axes))


def _kind_of(array: Tree) -> tuple[Shape, jnp.dtype, object]:
    return array.shape, array.dtype, array.memory_space


def _memory_of(variable: Var) -> object:
    return getattr(variable.aval, "memory_space", None)


def _stored_like(variable: Var, array: jax.Array) -> jax.Array:
    """Returns a device's `array` in the memory in which the program has a `variable`."""
    return jax.device_put(array, Space.Host) if _memory_of(variable) == Space.Host else array


def _zeros(variable: Var) -> jax.Array:
    return jnp.zeros(shape(variable), shape_of(variable).dtype)


def _rank(variable: Var) -> int:
    return len(shape(variable))


def _row_axis(sizes: Shape) -> int:
    """Returns the axis along which an array has its pieces: the first one with several entries."""
    return next((axis for axis, size in enumerate(sizes) if size != 1), max(len(sizes) - 1, 0))


def _without_ones(sizes: Shape) -> Shape:
    return sizes[_row_axis(sizes) :]


def _with_rank(array: jax.Array, rank: int) -> jax.Array:
    """Returns `array` with so many dimensions, by adding or dropping leading ones of size 1."""
    if rank >= array.ndim:
        return jax.lax.broadcast_to_rank(array, rank)
    return jax.lax.squeeze(array, range(array.ndim - rank))


def _read(variable: Var, array: jax.Array, number: jax.Array | int, count: int) -> jax.Array:
    """Returns one of `count` pieces of the `array` that holds a `variable`, on the device."""
    if count > 1:
        axis = _row_axis(array.shape)
        size = array.shape[axis] // count
        start = number * size
        array = jax.lax.dynamic_slice_in_dim(array, start, size, axis, allow_negative_indices=False)
    return _with_rank(fetched(array), _rank(variable))


def _with_piece(number: jax.Array, array: jax.Array, piece: jax.Array) -> jax.Array:
    axis = _row_axis(array.shape)
    start = number * piece.shape[axis]
    return jax.lax.dynamic_update_slice_in_dim(
        array, piece, start, axis, allow_negative_indices=False
    )
