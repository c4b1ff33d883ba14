"""Turns a loop that reads stacks by its counter into a scan over these stacks.

    fori_loop(0, n, lambda i, x: f(x, w[i]), x)     ->     scan(lambda x, row: f(x, row), x, w)

Later passes then know one form of stacked layers. The index is computed here for each iteration. A
stack stays as it is unless the loop reads its rows 0 to n - 1 in this order, and no more of it.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var, jaxpr_as_fun

from research.base import Tree
from research.hosts.system import jax_internals
from research.parallel.dimensions.rules import shape
from research.parallel.jaxprs.bodies import Body, bodies_of
from research.parallel.jaxprs.graph import variables
from research.parallel.jaxprs.primitives import CALLS
from research.parallel.jaxprs.rewriting import Atom, as_call, inlined, shape_of, with_bodies
from research.parallel.jaxprs.tracing import make_jaxpr

Values = Sequence[np.ndarray | None]
Known = dict[Var, np.ndarray | None]
"""The integers that follow from the program alone. In a loop, a scalar has one per iteration."""

_ON_INDEXES: dict[str, Callable[..., np.ndarray]] = {
    "add": np.add,
    "sub": np.subtract,
    "lt": np.less,  # JAX adds the length to a negative index
    "select_n": lambda which, *cases: np.choose(which, cases),
    **dict.fromkeys(("broadcast_in_dim", "convert_element_type", "stage"), np.asarray),
}


def with_scanned_stacks(program: Jaxpr, stacks: Iterable[Var]) -> Jaxpr:
    """Returns a program whose loops scan those of its inputs `stacks` that they read by a counter.

    It returns the same object if there is no such loop.
    """
    jaxpr = _with_scans(program, [None] * len(program.invars), {*stacks})
    return program if jaxpr is None else jaxpr.with_consts(program.consts)


def _with_scans(program: Jaxpr, inputs: Values, stacks: set[Var]) -> Jaxpr | None:
    """Returns the rewritten program, or None if nothing changes."""
    known = _evaluated(program, inputs, is_in_loop=False)
    changed: dict[int, JaxprEqn] = {}
    for position, equation in enumerate(program.eqns):
        if stacks.isdisjoint(variables(equation.invars)):
            continue
        name = equation.primitive.name
        values = _values(equation.invars, known)
        if name == "convert_element_type":
            stacks.update(equation.outvars)
        elif name == "scan" and (scan := _scanning(equation, values, stacks)):
            changed[position] = scan
        elif name in CALLS:
            [body] = bodies_of(equation)
            pairs = zip(body.jaxpr.invars, equation.invars, strict=True)
            inside = {inner for inner, outer in pairs if isinstance(outer, Var) and outer in stacks}
            if new := _with_scans(body.jaxpr, values, inside):
                changed[position] = _with_body(equation, new)
    if not changed:
        return None
    return program.replace(eqns=[changed.get(*numbered) for numbered in enumerate(program.eqns)])


def _scanning(scan: JaxprEqn, operands: Values, stacks: set[Var]) -> JaxprEqn | None:
    """Returns a call of a scan that also runs over the `stacks` that `scan` reads by a counter."""
    [body] = bodies_of(scan)
    candidates = [
        number
        for number, operand in enumerate(body.split(scan.invars).constants)
        if isinstance(operand, Var) and operand in stacks and shape(operand)[:1] == (body.length,)
    ]
    if not candidates or scan.params["reverse"]:
        return None
    inputs = _in_each_iteration(body, operands)
    jaxpr = body.jaxpr
    scanned = []
    for number in candidates:
        with jax_internals.context_of(scan):
            by_row = _taking_row(jaxpr, number, inputs)
        if by_row is not None:
            jaxpr = by_row
            scanned.append(number)
    if not scanned:
        return None
    iteration = jaxpr_as_fun(jaxpr.with_consts(scan.params["jaxpr"].consts))

    def over_layers(*arrays: jax.Array) -> list[jax.Array]:
        constants, first_carry, old_stacks = body.split(arrays)

        def step(carry: list[jax.Array], rows: Tree) -> Tree:
            new_rows, old_rows = rows
            fixed = [new_rows.get(*numbered) for numbered in enumerate(constants)]
            results = iteration(*fixed, *carry, *old_rows)
            return results[: len(carry)], results[len(carry) :]

        all_stacks = {number: constants[number] for number in scanned}, old_stacks
        unroll = scan.params["unroll"]
        carry, stacked = jax.lax.scan(step, first_carry, all_stacks, unroll=unroll)
        return [*carry, *stacked]

    return as_call(scan, over_layers)


def _taking_row(jaxpr: Jaxpr, number: int, inputs: Values) -> Jaxpr | None:
    """Returns a body that gets the current row of its input `number`, if it reads only that."""
    stack = jaxpr.invars[number]
    if stack in variables(jaxpr.outvars):
        return None
    row = Var(make_jaxpr(lambda array: array[0])(stack.aval).out_avals[0])
    known = _evaluated(jaxpr, inputs, is_in_loop=True)

    def renamed(atoms: Sequence[Atom]) -> list[Atom]:
        return [row if atom is stack else atom for atom in atoms]

    equations = []
    for equation in jaxpr.eqns:
        places = [place for place, operand in enumerate(equation.invars) if operand is stack]
        values = _values(equation.invars, known)
        if not places:
            equations.append(equation)
        elif places == [0] and _reads_current_row(equation, values):
            # `inlined` needs an equation also if the shape stays the same.
            is_flat = shape(equation.outvars[0]) == shape(row)
            read: Callable[..., jax.Array] = (
                jnp.copy if is_flat else partial(jnp.expand_dims, axis=0)
            )
            equations += inlined(equation, read, [row], equation.outvars)
        elif len(places) == 1 and equation.primitive.name in CALLS:
            [body] = bodies_of(equation)
            inner = _taking_row(body.jaxpr, places[0], values)
            if inner is None:
                return None
            equations.append(_with_body(equation, inner).replace(invars=renamed(equation.invars)))
        else:
            return None
    return jaxpr.replace(invars=renamed(jaxpr.invars), eqns=equations)


def _reads_current_row(equation: JaxprEqn, operands: Values) -> bool:
    """Returns whether `equation` takes all of row i of its first operand in each iteration i."""
    if equation.primitive.name not in ("dynamic_slice", "gather"):
        return False
    length, *row = shape(equation.invars[0])
    if equation.primitive.name == "gather":  # as in `jnp.take`
        indexed_axes = equation.params["dimension_numbers"].start_index_map
        if tuple(indexed_axes) != (0,) or shape(equation.outvars[0]) != tuple(row):
            return False
    index = operands[1]
    is_counter = index is not None and np.array_equal(index, np.arange(length))
    return is_counter and tuple(equation.params["slice_sizes"]) == (1, *row)


def _with_body(call: JaxprEqn, jaxpr: Jaxpr) -> JaxprEqn:
    return with_bodies(call, lambda body: jaxpr.with_consts(body.consts))


# The values of indexes ----------------------------------------------------------------------------


def _in_each_iteration(body: Body, operands: Values) -> Values:
    """Returns the inputs of a scan's body. A carry is known if each iteration adds 1 to it."""
    constants, first_carry, stacks = body.split(operands)
    steps = np.arange(body.times)
    counters = {
        number: start + steps
        for number, start in enumerate(first_carry)
        if start is not None and not shape(body.jaxpr.outvars[number])
    }
    while True:  # until all guesses that remain confirm each other
        inputs = [*constants, *map(counters.get, range(body.num_carried)), *stacks]
        outputs = _values(body.jaxpr.outvars, _evaluated(body.jaxpr, inputs, is_in_loop=True))
        confirmed = {
            number: guess
            for number, guess in counters.items()
            if (output := outputs[number]) is not None and np.array_equal(output, guess + 1)
        }
        if len(confirmed) == len(counters):
            return inputs
        counters = confirmed


def _evaluated(program: Jaxpr, inputs: Values, is_in_loop: bool) -> Known:
    """Returns the known scalars of a program, and outside of a loop also its vectors."""

    def is_index(variable: Var) -> bool:
        fits = shape(variable) in ((), (1,)) if is_in_loop else len(shape(variable)) <= 1
        return fits and _is_integer(variable)

    pairs = zip(program.invars, inputs, strict=True)
    known: Known = {variable: value for variable, value in pairs if is_index(variable)}
    for variable, constant in zip(program.constvars, program.consts, strict=False):
        is_traced = isinstance(constant, jax.core.Tracer)
        if is_index(variable) and not is_traced and getattr(constant, "is_fully_addressable", True):
            known[variable] = np.asarray(constant)
    for equation in program.eqns:
        if not any(map(is_index, equation.outvars)):
            continue
        name = equation.primitive.name
        result = equation.outvars[0]
        operands = _values(equation.invars, known)
        if name in CALLS:
            [body] = bodies_of(equation)
            outputs = _values(body.jaxpr.outvars, _evaluated(body.jaxpr, operands, is_in_loop))
            known.update(zip(equation.outvars, outputs, strict=True))
        elif name == "iota":
            known[result] = np.arange(shape(result)[0], dtype=shape_of(result).dtype)
        elif name in _ON_INDEXES and all(operand is not None for operand in operands):
            known[result] = _ON_INDEXES[name](*operands).astype(shape_of(result).dtype)
    return known


def _values(atoms: Sequence[Atom], known: Known) -> Values:
    def value_of(atom: Atom) -> np.ndarray | None:
        if not isinstance(atom, Literal):
            return known.get(atom)
        return np.asarray(atom.val) if _is_integer(atom) and not shape(atom) else None

    return [*map(value_of, atoms)]


def _is_integer(atom: Atom) -> bool:
    """Booleans count too, and the contents of a ref do not."""
    if not isinstance(atom.aval, jax.core.ShapedArray):
        return False
    return isinstance(atom.aval.dtype, np.dtype) and atom.aval.dtype.kind in "biu"
