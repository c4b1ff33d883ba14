"""Passes the seed and the numbers of optimizers to a program, so that a sweep compiles it once.

    step(state):                        step(state, inputs):
        m = 0.9 * m + 0.1 * g     ->        m = inputs[0] * m + inputs[1] * g

A run still traces its own program, and the cache finds programs by their text. So a number that
stays a constant only costs a compilation: no run can get the numbers of another one.
"""

from collections.abc import Callable, Hashable, Mapping, Sequence
from contextlib import suppress
from functools import cache, partial, wraps
from typing import Any, NamedTuple, TypeVar, cast

import jax
import numpy as np
from jax.core import ShapedArray
from jax.extend.core import Jaxpr, Literal, Var
from jax.sharding import NamedSharding
from jax.typing import DTypeLike

from research.base import Tree
from research.parallel.jaxprs.rewriting import Atom
from research.parallel.jaxprs.tracing import make_jaxpr

SLOTS = 64
"""Number of inputs of a program. Further numbers stay constants."""

Settings = TypeVar("Settings")


class _Number(NamedTuple):
    """A number that has a slot among the inputs."""

    name: Hashable
    bits: int


class _Constant(NamedTuple):
    """A float32 constant of a program that depends on the settings."""

    varied: float
    """The value with other settings, which tells equal constants of different origins apart."""
    value: float


class ProgramInputs:
    """Numbers that are arguments of the programs of `lower`, and constants everywhere else."""

    def __init__(self) -> None:
        self.traced: jax.Array | None = None
        """The argument uint32 [SLOTS] of the program that `lower` is tracing, or None."""
        self._slots: dict[_Number, int] = {}

    def get(self, name: Hashable, value: Tree, dtype: DTypeLike = np.float32) -> Tree:
        """Returns `value`, as an input if possible. Equal numbers differ in their `name`."""
        if self.traced is None or jax.config.read("jax_enable_x64"):
            return value
        if dtype is np.float32 and abs(value) == 1:
            return value  # XLA leaves this factor out, and then rounds the next sum in another way
        bits = int(np.asarray(value).astype(dtype).view(np.uint32))
        slot = self._slots.setdefault(_Number(name, bits), len(self._slots))
        if slot >= SLOTS:
            return value
        return jax.lax.bitcast_convert_type(self.traced[slot], dtype)

    def found_in(
        self,
        make: Callable[[Settings], Any],
        settings: Settings,
        vary: Callable[[Settings], Settings],
    ) -> Callable[..., Tree]:
        """Returns the function `make(settings)`, with inputs for the constants that differ in
        `make(vary(settings))`.

        Python has computed them in float64, so 1 - β keeps digits that an input β would lose.
        """
        function = make(settings)

        def call(*arguments: Tree, **options: Tree) -> Tree:
            if self.traced is None:
                return function(*arguments, **options)
            bound = partial(function, *arguments, **options)
            program, shapes = make_jaxpr(bound, return_shape=True)()
            operands = _operands(program.jaxpr)
            counterparts: Sequence[Atom | None] = [None] * len(operands)
            with suppress(Exception):  # a user's optimizer may depend on its exact settings
                varied = make_jaxpr(partial(make(vary(settings)), *arguments, **options))()
                varied_operands = _operands(varied.jaxpr)
                if len(varied_operands) == len(operands):
                    counterparts = varied_operands
            constants = [*map(_differing, operands, counterparts)]
            inputs = {
                constant: self.get(constant.varied, constant.value)
                for constant in dict.fromkeys(constants)
                if constant is not None
            }
            jaxpr = _with_constants_as_inputs(program.jaxpr, constants, inputs)
            results = jax.core.eval_jaxpr(jaxpr, program.consts, *inputs.values())
            return jax.tree.unflatten(jax.tree.structure(shapes), results)

        return call

    def lower(
        self,
        jit: Callable[..., Any],
        function: Callable[..., Tree],
        replicated: NamedSharding,
        *arguments: Tree,
    ) -> Any:
        """Returns `jit(function).lower(*arguments)`. Its callers do not see the further input."""

        @wraps(function)
        def with_inputs(*given: Tree) -> Tree:
            self.traced = given[-1]
            self._slots = {}
            try:
                return function(*given[:-1])
            finally:
                self.traced = None

        shape = jax.ShapeDtypeStruct((SLOTS,), np.uint32, sharding=replicated)
        lowered = jit(with_inputs).lower(*arguments, shape)
        bits = np.resize(np.array([number.bits for number in self._slots], np.uint32), SLOTS)
        place = partial(jax.make_array_from_callback, (SLOTS,), replicated, bits.__getitem__)
        # Only a call places the array, because a program may be lowered for absent devices.
        return _Bound(lowered, cache(place))


def _operands(jaxpr: Jaxpr) -> list[Atom]:
    """Returns the operands of all equations in their order, and then the program's outputs."""
    return [*(operand for equation in jaxpr.eqns for operand in equation.invars), *jaxpr.outvars]


def _differing(operand: Atom, counterpart: Atom | None) -> _Constant | None:
    """Returns the values of both operands, if they are different float32 numbers."""
    varied = _float32_value(counterpart)
    value = _float32_value(operand)
    if varied is None or value is None or len({varied, value}) == 1:
        return None
    return _Constant(float(varied), float(value))


def _float32_value(atom: Atom | None) -> np.float32 | None:
    if not isinstance(atom, Literal):
        return None
    aval = cast(ShapedArray, atom.aval)
    if aval.shape == () and aval.dtype == np.float32:
        return np.float32(atom.val)
    return None


def _with_constants_as_inputs(
    jaxpr: Jaxpr, constants: Sequence[_Constant | None], inputs: Mapping[_Constant, Tree]
) -> Jaxpr:
    """Returns a program that takes the `inputs`, and reads them in the place of its constants.

    `constants` has one entry for each of the program's `_operands`. It is None for those that stay.
    """
    # A trace of an empty function gives variables with the types of the inputs.
    variables = make_jaxpr(lambda *_: ())(*inputs.values()).jaxpr.invars
    variable_of: dict[_Constant, Var] = dict(zip(inputs, variables, strict=True))
    remaining = iter(constants)

    def replaced(operand: Atom) -> Atom:
        constant = next(remaining)
        return operand if constant is None else variable_of[constant]

    # This visits the operands in the order of `_operands`.
    equations = [
        equation.replace(invars=[*map(replaced, equation.invars)]) for equation in jaxpr.eqns
    ]
    outputs = [*map(replaced, jaxpr.outvars)]
    return jaxpr.replace(
        invars=variables,
        eqns=equations,
        outvars=outputs,
        debug_info=jaxpr.debug_info.with_unknown_names(),
    )


class _Bound:
    """A lowered or compiled function with its last argument."""

    def __init__(self, function: Any, last: Callable[[], jax.Array]):
        self._function = function
        self._last = last

    def __call__(self, *arguments: Tree) -> Tree:
        return self._function(*arguments, self._last())

    def compile(self, options: dict[str, Any] | None = None) -> "_Bound":
        return _Bound(self._function.compile(options), self._last)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._function, name)
