"""Runs a finished program at full precision, so that a comparison can tell faults from rounding.

    b:bf16 = convert a                b:f32 = convert a
    c:bf16 = dot b w          ->      c:f32 = dot[precision=highest] b w
    d:bf16 = kernel c                 d:f32 = convert (kernel (convert c))

Its loops, collectives and random bits stay the same. Custom derivatives keep their narrow rules, so
the program must be differentiated already.
"""

from collections.abc import Callable
from functools import partial
from typing import cast

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import ShapedArray
from jax.extend.core import (
    Jaxpr,
    JaxprEqn,
    Literal,
    Primitive,
    Var,
    jaxpr_as_fun,
    primitives,
)

from research.base import Tree
from research.parallel.jaxprs.primitives import CALLS, CUSTOM
from research.parallel.jaxprs.rewriting import Atom, inlined, shape_of
from research.parallel.jaxprs.side_effects import without_refs
from research.parallel.jaxprs.tracing import make_jaxpr

_PUBLIC = [*vars(jax.lax).values(), *vars(primitives).values()]
_FOR_ANY_FLOAT = {
    *(value.name for value in _PUBLIC if isinstance(value, Primitive)),
    *CALLS,
    *CUSTOM,
    *("shard_map", "reshard", "pvary", "psum_invariant", "reduce_scatter", "ragged_all_to_all"),
    *("ragged_dot_general", "stop_gradient", "optimization_barrier", "name", "stack", "unstack"),
    *("empty", "empty2", "tile"),
} - {"bitcast_convert_type"}
"""The primitives that mean the same for floats of every width."""
_EXACT = ("bitcast_convert_type", "debug_callback", "debug_print")
"""The other primitives that round no result: they read stored or random bits, or only print."""


def is_narrow(dtype: object) -> bool:
    """Returns whether this is a dtype of floats with fewer than 32 bits."""
    is_float = isinstance(dtype, np.dtype) and jnp.issubdtype(dtype, jnp.floating)
    return is_float and cast(np.dtype, dtype).itemsize < 4


def wide_dtype(dtype: np.dtype) -> np.dtype:
    """Returns float32 for narrow floats, and any other dtype as it is. Long sums use it."""
    return np.dtype(np.float32) if is_narrow(dtype) else dtype  # JAX promotes no float8 itself


def wide_array(array: Tree) -> Tree:
    """Returns an array of narrow floats in float32, and anything else as it is."""
    if not is_narrow(getattr(array, "dtype", None)):
        return array
    if isinstance(array, jax.Array):
        return array.astype(jnp.float32)
    return np.asarray(array, np.float32)


class Widening:
    """Gives all floats of programs at least 32 bits, and their matmuls the highest precision."""

    def __init__(self) -> None:
        self.kernels: set[str] = set()
        """The names of the operations that still round, such as cuDNN's attention."""
        self._variables: dict[Var, Var] = {}
        self._programs: dict[Jaxpr, Jaxpr] = {}

    def call(self, function: Callable[..., Tree], /, *arguments: Tree, **named: Tree) -> Tree:
        """Returns the results of `function` at full precision."""
        trace = make_jaxpr(partial(function, *arguments, **named), return_shape=True)
        program, shapes = trace()
        results = jaxpr_as_fun(self._program(without_refs(program)))()
        return jax.tree.unflatten(jax.tree.structure(shapes), results)

    def _program(self, program: Jaxpr) -> Jaxpr:
        if program not in self._programs:  # JAX lowers a function once for all its calls
            wide = program.replace(
                constvars=[*map(self._atom, program.constvars)],
                invars=[*map(self._atom, program.invars)],
                outvars=[*map(self._atom, program.outvars)],
                eqns=[new for equation in program.eqns for new in self._equations(equation)],
            )
            self._programs[program] = wide.with_consts([*map(wide_array, program.consts)])
        return self._programs[program]

    def _atom(self, atom: Atom) -> Atom:
        if not _is_narrow_array(atom):
            return atom
        aval = atom.aval.update(dtype=np.dtype(np.float32))
        if isinstance(atom, Literal):
            return Literal(np.asarray(atom.val, np.float32), aval)
        return self._variables.setdefault(atom, type(atom)(aval))

    def _equations(self, equation: JaxprEqn) -> list[JaxprEqn]:
        name = equation.primitive.name
        inputs = [*map(self._atom, equation.invars)]
        outputs = cast(list[Var], [*map(self._atom, equation.outvars)])
        has_narrow = any(map(_is_narrow_array, [*equation.invars, *equation.outvars]))
        if name not in _FOR_ANY_FLOAT:
            if name == "pallas_call" or (has_narrow and name not in _EXACT):
                self.kernels.add(name)
            if not has_narrow:
                return [equation]
            return inlined(equation, partial(_as_written, equation), inputs, outputs)

        options = {key: self._option(value) for key, value in equation.params.items()}
        if "precision" in options:
            options["precision"] = jax.lax.Precision.HIGHEST, jax.lax.Precision.HIGHEST
        if name == "reduce_precision" and has_narrow:  # remat rounds what it saves to its dtype
            options = {"exponent_bits": 8, "mantissa_bits": 23}
        return [equation.replace(inputs, outputs, params=options)]

    def _option(self, value: object) -> object:
        if isinstance(value, Jaxpr):
            return self._program(value)
        if isinstance(value, tuple) and any(hasattr(entry, "eqns") for entry in value):
            return jax.tree.map(self._option, value)  # the branches of a condition
        return np.dtype(np.float32) if is_narrow(value) else value


def _is_narrow_array(atom: Atom) -> bool:
    return isinstance(atom.aval, ShapedArray) and is_narrow(atom.aval.dtype)


def _as_written(equation: JaxprEqn, *operands: jax.Array) -> Tree:
    """Returns the widened results of an `equation` that keeps its own dtypes."""
    narrowed = [
        operand.astype(shape_of(atom).dtype) if _is_narrow_array(atom) else operand
        for operand, atom in zip(operands, equation.invars, strict=True)
    ]
    return jax.tree.map(wide_array, equation.primitive.bind(*narrowed, **equation.params))
