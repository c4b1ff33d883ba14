"""Runs an initialization so that XLA compiles each kind of weight once, for all layers.

    w0 = 0.02 * normal(fold_in(key, 0))          draw = jit(lambda key, i: 0.02 * normal(...))
    w1 = 0.02 * normal(fold_in(key, 1))    ->    w0 = draw(key, 0)
    ...                                          w1 = draw(key, 1)

In one program, every draw costs XLA about as much time as a layer of the step does. So the traced
initialization is cut into *pieces*: each result with the operations that only it needs. Pieces that
differ only in their inputs and their integers are of one kind, and share a compiled function. They
compute the same numbers, and each device still computes only its own shards.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial, wraps
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var, jaxpr_as_fun
from jax.sharding import NamedSharding

from research.base import Tree
from research.hosts.system.device_memory import PINNED_HOST, fetched
from research.parallel.dimensions.rules import shape
from research.parallel.jaxprs.graph import inputs_of, needed_for, variables
from research.parallel.jaxprs.rewriting import as_function, inlined, shape_of
from research.parallel.pipelines.kinds import Form, form_of
from research.parallel.spmd.mesh import platform

SMALL = 4096
"""Number of values up to which an array may pass between pieces as a copy on every device."""
WORTHWHILE = 2
"""Number of pieces for each kind from which pieces compile sooner than one program."""
QUICK_ON_CPUS = {"xla_backend_optimization_level": 1}
"""Options of XLA for a program that runs once. A random draw then compiles in a third of the time,
and runs as fast."""


class _Piece(NamedTuple):
    """An equation whose results are returned or shared, after those that only it needs."""

    equations: list[JaxprEqn]
    inputs: list[Var]

    @property
    def outputs(self) -> list[Var]:
        return self.equations[-1].outvars


def created(
    program: Jaxpr, arguments: Sequence[Tree], shardings: Sequence[NamedSharding]
) -> list[jax.Array]:
    """Returns the results of a `program` with these `shardings`, under their mesh."""
    values = dict(
        zip([*program.constvars, *program.invars], [*program.consts, *arguments], strict=True)
    )
    wanted: dict[Var, NamedSharding] = {}
    for output, sharding in zip(program.outvars, shardings, strict=True):
        if isinstance(output, Var) and output not in values:
            wanted.setdefault(output, sharding)

    equations = [_with_variables(each, values) for each in _needed(program)]
    pieces = _pieces(equations, returned=set(wanted))
    passed = (array for piece in pieces for array in piece.outputs if array not in wanted)
    # Only a whole program tells XLA how to shard a large array that several results need.
    is_cuttable = not program.effects and all(math.prod(shape(array)) <= SMALL for array in passed)
    kinds = _Kinds(program, wanted)
    functions = [*map(kinds.function_of, pieces)] if is_cuttable else []
    # In one program, a device holds several of the arrays at once that go to the host.
    offloads = any(sharding.memory_kind == PINNED_HOST for sharding in shardings)
    if not (functions and (offloads or len(pieces) >= WORTHWHILE * kinds.count)):

        def create(*arguments: Tree) -> Tree:  # profiles and JAX's logs show this name
            return jaxpr_as_fun(program)(*arguments)

        return _jit(create, shardings)(*arguments)

    for piece, function in zip(pieces, functions, strict=True):
        values |= zip(piece.outputs, function(*map(values.__getitem__, piece.inputs)), strict=True)
    results = []
    for output, sharding in zip(program.outvars, shardings, strict=True):
        if isinstance(output, Var) and output in wanted:
            del wanted[output]
            results.append(values[output])
        else:  # a step may donate each of its arguments, so each needs a buffer of its own
            value = _value_of(output) if isinstance(output, Literal) else values[output]
            results.append(jax.jit(jnp.copy, out_shardings=sharding)(value))
    return results


def _jit(
    function: Callable[..., Tree], shardings: Sequence[NamedSharding | jax.P]
) -> Callable[..., Tree]:
    options = QUICK_ON_CPUS if platform() == "cpu" else None
    return jax.jit(function, out_shardings=[*shardings], compiler_options=options)


def _needed(jaxpr: Jaxpr) -> list[JaxprEqn]:
    """Returns the equations for the results. The start of a slice becomes an operand, so that
    `keys[0]` and `keys[1]` are of one kind."""
    equations = []
    for equation in needed_for(jaxpr.eqns, jaxpr.outvars):
        strides = equation.params.get("strides") or ()
        is_slice = equation.primitive.name == "slice" and all(stride == 1 for stride in strides)
        if not is_slice or not 0 < math.prod(shape(equation.invars[0])) <= SMALL:
            equations.append(equation)
            continue
        cut = partial(
            jax.lax.dynamic_slice,
            start_indices=[*map(np.int32, equation.params["start_indices"])],
            slice_sizes=shape(equation.outvars[0]),
            allow_negative_indices=False,
        )
        equations += inlined(equation, cut, equation.invars, equation.outvars)
    return equations


def _with_variables(equation: JaxprEqn, values: dict[Var, Tree]) -> JaxprEqn:
    """Returns an equation whose integers are variables, and adds these to the `values`.

    Floats stay constants. XLA turns a division by one into a product, which rounds differently.
    """
    operands = [*equation.invars]
    for number, operand in enumerate(operands):
        if isinstance(operand, Literal) and jnp.issubdtype(shape_of(operand).dtype, jnp.integer):
            operands[number] = variable = Var(operand.aval)
            values[variable] = _value_of(operand)
    return equation.replace(invars=operands)


def _value_of(literal: Literal) -> Tree:
    """Returns an argument for which `jax.jit` traces the type of the `literal`."""
    value = np.asarray(literal.val, shape_of(literal).dtype)
    is_weak = getattr(literal.aval, "weak_type", False) and not value.shape
    return value.item() if is_weak else value


def _pieces(equations: Sequence[JaxprEqn], returned: set[Var]) -> list[_Piece]:
    """Returns the pieces in an order in which they can run."""
    readers = defaultdict[Var, set[int]](set)
    members = defaultdict[int, list[JaxprEqn]](list)  # by the number of a piece's last equation
    for number, equation in reversed([*enumerate(equations)]):
        owners = {owner for result in equation.outvars for owner in readers[result]}
        is_private = len(owners) == 1 and returned.isdisjoint(equation.outvars)
        owner = owners.pop() if is_private else number
        members[owner].append(equation)
        for operand in variables(equation.invars):
            readers[operand].add(owner)

    pieces = []
    for _, backward in sorted(members.items()):
        own = backward[::-1]
        pieces.append(_Piece(own, inputs_of(own)))
    return pieces


class _Kinds:
    """The functions of a program's pieces. The `wanted` results have a sharding."""

    def __init__(self, program: Jaxpr, wanted: dict[Var, NamedSharding]):
        self._program = program
        self._wanted = wanted
        self._known = defaultdict[Tree, list[tuple[Form, Callable[..., Tree]]]](list)
        self.count = 0

    def function_of(self, piece: _Piece) -> Callable[..., Tree]:
        """Returns the function from the inputs of a `piece` to its outputs."""
        shardings = [self._wanted.get(output, jax.P()) for output in piece.outputs]
        form = form_of(piece.equations, piece.inputs, piece.outputs)
        # A form cannot be hashed, so the types of the results narrow the search.
        alike = self._known[(*shardings, *(output.aval for output in piece.outputs))]
        for known, function in alike:
            if known == form:
                return function
        run = as_function(self._program, piece.equations, piece.inputs, piece.outputs, constants={})
        function = _jit(wraps(run)(lambda *inputs: run(*map(fetched, inputs))), shardings)
        alike.append((form, function))
        self.count += 1
        return function
