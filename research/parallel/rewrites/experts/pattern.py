"""Recognizes a mixture of experts (MoE) that sorts its tokens for `ragged_dot`.

    order = argsort(anything)
    rows  = x[order // k]                        any operations on single rows may follow
    rows  = ragged_dot(rows, weights, sizes)     once or several times, with the same sizes
    y     = rows[argsort(order)]                 or y.at[order // k].add(rows)

`match_mixture` begins at the last line, and walks back to the tokens x. It collects what lies
between them as the program of the experts, which can then run on any rows in any order.
"""

from typing import NamedTuple

from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var, jaxprs_in_params

from research.hosts.system.jax_internals import mesh_of
from research.parallel.dimensions.rules import Atom, shape
from research.parallel.dimensions.sorted_rows import integer_of, is_histogram, unwrapped
from research.parallel.dimensions.steps import Step
from research.parallel.jaxprs.graph import Graph, needed_for
from research.parallel.jaxprs.rewriting import operation_of, shape_of
from research.parallel.rewrites.experts.by_row import is_by_row
from research.parallel.spmd.mesh import AXES


class Inputs(NamedTuple):
    """The inputs of the experts' program. Each one maps to a variable of the user's program."""

    tokens: dict[Var, Atom]
    """Arrays [tokens, ...], whose rows travel to the experts."""
    matrices: dict[Var, Atom]
    """Weights [experts, inputs, outputs], which the axis `expert` splits."""
    others: dict[Var, Atom]
    """All other arrays, such as biases. They stay whole."""

    @property
    def all(self) -> dict[Var, Atom]:
        return self.tokens | self.matrices | self.others


class Mixture(NamedTuple):
    """A matched pattern."""

    last: JaxprEqn
    """The equation that puts the rows back into the order of the tokens."""
    adds: bool
    """Whether that is a scatter, which also adds up the k rows of each token."""
    order: Atom
    sizes: Atom
    chosen: Atom | None
    """The expert of each row, if `order` sorts these and `sizes` counts them."""
    numbers: Var
    """A new variable for `arange(rows)`. Sorted like the tokens, it takes the place of `order`."""
    unsorted: dict[Var, Atom]
    """New variables among the `inputs`, for vectors that the program has only in sorted order."""
    program: Jaxpr
    """The program of the experts, from their `inputs` to the sorted rows before `last`."""
    inputs: Inputs
    covered: set[Atom]
    """The variables of the user's program that this one computes again."""

    @property
    def num_rows(self) -> int:
        return shape(self.order)[0]


class _NoMixture(Exception):
    """The equations before a gather or a scatter are not those of the pattern."""


def match_mixture(program: Jaxpr, graph: Graph, last: JaxprEqn) -> Mixture | None:
    """Returns the mixture of a `program` that ends in its equation `last`, if there is one."""
    if not _moves_rows(last):
        return None
    mesh = mesh_of(last)
    if not mesh.empty and {*AXES} != {*mesh.auto_axes, *mesh.manual_axes}:
        return None  # the model has a mesh of its own
    adds = operation_of(last) == "scatter-add"
    index, k = _as_quotient(graph, last.invars[1])
    if not adds and k != 1:
        return None
    order = index if adds else _sorted_by(graph, index)
    if order is None or not _is_argsort(graph, order) or len(shape(order)) != 1:
        return None
    if shape(last.invars[0])[0] * k != shape(order)[0]:
        return None

    rows = last.invars[2] if adds else last.invars[0]
    matmuls = [equation for equation in needed_for(program.eqns, [rows]) if is_ragged(equation)]
    if not matmuls:
        return None
    walk = _Walk(graph, order, sizes=matmuls[-1].invars[2])
    try:
        output = walk.copy(rows)
    except _NoMixture:
        return None
    if not walk.inputs.matrices:
        return None
    of_experts = program.replace(
        constvars=[],
        invars=[*walk.inputs.all],
        outvars=[output],
        eqns=walk.equations,
        effects=set(),
    )
    return Mixture(
        last=last,
        adds=adds,
        order=order,
        sizes=walk.sizes,
        chosen=_counted_keys(graph, order, walk.sizes),
        numbers=walk.numbers,
        unsorted=walk.unsorted,
        program=of_experts,
        inputs=walk.inputs,
        covered={*walk.copies},
    )


def _counted_keys(graph: Graph, order: Atom, sizes: Atom) -> Atom | None:
    keys = _sorted_by(graph, order)
    steps = {result: Step.whole(equation) for result, equation in graph.producers.items()}
    return keys if keys is not None and is_histogram(sizes, keys, steps) else None


class _Walk:
    """Copies the equations that compute sorted rows, back to the gathers that have sorted them."""

    def __init__(self, graph: Graph, order: Atom, sizes: Atom):
        self._graph = graph
        self._order = order
        self._num_rows = shape(order)[0]
        self.sizes = sizes
        self.numbers = Var(order.aval)
        self.unsorted: dict[Var, Atom] = {}
        self.inputs = Inputs(tokens={}, matrices={}, others={})
        self.equations: list[JaxprEqn] = []
        self.copies: dict[Atom, Var] = {}

    def copy(self, atom: Atom) -> Atom:
        """Returns the variable that stands for `atom` in the program of the experts."""
        if shape(atom)[:1] != (self._num_rows,):
            return atom if isinstance(atom, Literal) else _new_input(self.inputs.others, atom)
        if atom not in self.copies:
            self._copy_rows(atom)
        return self.copies[atom]

    def _copy_rows(self, rows: Atom) -> None:
        if rows is self._order:
            self.copies[rows] = _new_input(self.inputs.tokens, self.numbers)
            return
        source = self._graph.producer(rows)
        if source is None:  # an input of the program, whose order nobody knows
            raise _NoMixture
        if is_ragged(source):
            left, matrices, sizes = source.invars[:3]
            if not _is_plain(source) or sizes is not self.sizes:
                raise _NoMixture
            operands = [self.copy(left), _new_input(self.inputs.matrices, matrices)]
        elif _moves_rows(source) and operation_of(source) != "scatter-add":
            table, index = source.invars[:2]
            base, k = _as_quotient(self._graph, index)
            if k == 1:
                base, k = _as_repeated_range(self._graph, base)
            if base is self._order and shape(table)[0] * k == self._num_rows:  # x[order // k]
                self.copies[rows] = Var(rows.aval)
                self.inputs.tokens[self.copies[rows]] = table
                return
            operands = [_new_input(self.inputs.others, table), self.copy(index)]  # such as a bias
        elif is_by_row(source, self._num_rows):
            operands = [*map(self.copy, source.invars)]
        elif shape_of(rows).dtype.kind in "iu" and len(shape(rows)) == 1:
            # Such as `repeat(arange(experts), sizes)`, the index of a scale for each expert.
            in_order_of_tokens = Var(rows.aval)
            self.unsorted[in_order_of_tokens] = rows
            self.copies[rows] = _new_input(self.inputs.tokens, in_order_of_tokens)
            return
        else:
            raise _NoMixture
        results = [Var(result.aval) for result in source.outvars]
        self.equations.append(source.replace(operands, results))
        self.copies.update(zip(source.outvars, results, strict=True))


def _new_input(inputs: dict[Var, Atom], outer: Atom) -> Var:
    """Returns a new variable, which `inputs` then maps to the `outer` one."""
    inner = Var(outer.aval)
    inputs[inner] = outer
    return inner


# Indexes ------------------------------------------------------------------------------------------


def _as_quotient(graph: Graph, index: Atom) -> tuple[Atom, int]:
    """Returns (x, k) such that `index` is x // k, provided that x is not negative."""
    source = graph.producer(index)
    if source is None:
        return index, 1
    name = operation_of(source)
    operands = source.invars
    if name == "broadcast_in_dim" and shape(index) == (*shape(operands[0]), 1):
        return _as_quotient(graph, operands[0])  # a gather takes indexes [n, 1]
    if name == "convert_element_type" and _is_long_integer(operands[0]) and _is_long_integer(index):
        return _as_quotient(graph, operands[0])  # with x64, JAX narrows each index
    if name == "select_n" and unwrapped(index, graph.producer) is not index:
        return _as_quotient(graph, operands[1])
    if name == "floor_divide" and (divisor := integer_of(operands[1]) or 0) > 0:
        base, earlier = _as_quotient(graph, operands[0])
        return base, earlier * divisor
    return index, 1


def _as_repeated_range(graph: Graph, index: Atom) -> tuple[Atom, int]:
    """Returns (x, k) if `index` is `repeat(arange(n), k)[x]`, which is x // k. Else k is 1."""
    chain = []
    atom = index
    for name in "gather", "reshape", "broadcast_in_dim", "iota":
        source = graph.producer(atom)
        if source is None or operation_of(source) != name:
            return index, 1
        chain.append(source)
        atom = next(iter(source.invars), atom)
    gather, reshape, broadcast, _ = chain
    is_repeat = (
        broadcast.params["broadcast_dimensions"] == (0,) and not reshape.params["dimensions"]
    )
    sizes = shape(broadcast.outvars[0])
    is_of_range = len(sizes) == 2 and shape(broadcast.invars[0]) == sizes[:1]
    if not (is_repeat and is_of_range and _moves_rows(gather) and len(shape(index)) == 1):
        return index, 1
    base, k = _as_quotient(graph, gather.invars[1])
    return base, k * sizes[1]


def _sorted_by(graph: Graph, index: Atom) -> Atom | None:
    """Returns the array whose ascending `argsort` is `index`, if there is one."""
    argsort = graph.producer(index)
    if argsort is None or operation_of(argsort) != "argsort":
        return None
    is_descending = any(
        operation_of(equation) == "rev" for equation in argsort.params["jaxpr"].eqns
    )
    return None if is_descending else argsort.invars[0]


def _is_argsort(graph: Graph, atom: Atom) -> bool:
    source = graph.producer(atom)
    return source is not None and operation_of(source) == "argsort"


def _is_long_integer(atom: Atom) -> bool:
    return shape_of(atom).dtype in ("int32", "int64")


# Equations ----------------------------------------------------------------------------------------


def is_ragged(equation: JaxprEqn) -> bool:
    """Returns whether `equation` is a `ragged_dot`."""
    return equation.primitive.name == "ragged_dot_general"


def _is_plain(ragged: JaxprEqn) -> bool:
    """Returns whether a `ragged_dot` is one that our grouped matmul computes:
    [rows, inputs] · [experts, inputs, outputs] in one dtype, with the default precision."""
    rows, weights = ragged.invars[:2]
    numbers = ragged.params["ragged_dot_dimension_numbers"]
    (summed_left, summed_right), (batch_axes, _) = numbers.dot_dimension_numbers
    has_usual_ranks = len(shape(rows)) == 2 and len(shape(weights)) == 3
    sums_inputs = [*summed_left, *summed_right] == [1, 1] and not batch_axes
    groups_rows = [*numbers.lhs_ragged_dimensions, *numbers.rhs_group_dimensions] == [0, 0]
    if not (has_usual_ranks and sums_inputs and groups_rows):
        return False
    if ragged.params["precision"] is not None or ragged.params["group_offset"] is not None:
        return False
    if rows.aval.manual_axis_type.varying:  # type: ignore[attr-defined]
        return False  # it is in a `shard_map` with `check_vma`
    return len({shape_of(atom).dtype for atom in (rows, weights, *ragged.outvars)}) == 1


def _moves_rows(equation: JaxprEqn) -> bool:
    """Returns whether `equation` is `x[index]` or `x.at[index].add(rows)`, for an index [n]."""
    name = operation_of(equation)
    if name == "_take":  # `jnp.take` ends in a gather of its first operand
        [body] = jaxprs_in_params(equation.params)
        is_direct = bool(body.eqns) and body.eqns[-1].invars[0] is body.invars[0]
        return is_direct and len(shape(equation.invars[1])) == 1 and _moves_rows(body.eqns[-1])
    if name not in ("gather", "scatter-add") or equation.params["indices_are_sorted"]:
        return False
    table, index = map(shape, equation.invars[:2])
    rows = shape(equation.outvars[0] if name == "gather" else equation.invars[2])
    # The index selects along axis 0, all other axes are taken whole, and nothing is batched.
    whole_rows = tuple(range(1, len(table))), (0,), (0,), (), ()
    takes_whole_rows = tuple(equation.params["dimension_numbers"]) == whole_rows
    return takes_whole_rows and rows == (*index[:-1], *table[1:])
