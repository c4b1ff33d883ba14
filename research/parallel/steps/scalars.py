"""Decides which Python flags and numbers among a step's arguments are traced.

`jax.jit` and `nnx.jit` trace all of them, and `equinox.filter_jit` traces none. That matters only
where Python computes with them before they meet an array:

    ~sync          False if `sync` is a traced True, and -2 for Python's
    2**-level      0 if `level` is a traced 2, and 0.25 for Python's

A script does not name the `jit` that it had, but usually shows it: without Equinox it had
JAX's, and with arguments or code that JAX cannot trace it had another. If it shows nothing, a trace
tells whether both rules agree. Where they may not, the call is refused.
"""

import inspect
import re
import sys
from collections.abc import Collection, Hashable
from functools import partial
from typing import NamedTuple, NoReturn

import jax
import jax.numpy as jnp
from jax.ad_checkpoint import checkpoint_name
from jax.extend.core import Jaxpr, JaxprEqn, Var
from jax.sharding import use_abstract_mesh

from research.base import Tree
from research.errors import UserError
from research.hosts.system.jax_internals import is_tracing
from research.parallel.jaxprs.bodies import bodies_of
from research.parallel.jaxprs.graph import variables
from research.parallel.jaxprs.rewriting import place_of
from research.parallel.jaxprs.tracing import abstract_value, make_jaxpr
from research.parallel.library.checking.comparison import Call
from research.parallel.library.losses.explicit_axes import call_with_explicit_axes
from research.parallel.library.losses.trees import ARRAYS, EVERYWHERE, hide_static
from research.parallel.library.meshes import as_mesh
from research.parallel.library.placing.step_shardings import Form
from research.parallel.library.whole_steps.mesh_step import Flat, MeshStep
from research.parallel.steps.gradient import DIFFERENTIATE, STATIC_NUMBERS, Objective
from research.parallel.steps.modules import equinox_modules, hide_settings, with_flags_as_arrays
from research.parallel.weight_rules.own_meshes import NO_MESH

SCALARS = bool | int | float | complex

AS_IN_PYTHON = {
    *("add", "sub", "neg", "abs", "sign", "min", "max", "div", "rem", "and", "select_n"),
    *("eq", "ne", "lt", "le", "gt", "ge", "convert_element_type"),
}
"""The primitives of those operators that give Python's result for integers and flags. A product may
overflow, and `or` is also the sum of two flags. Floats differ only by rounding."""

TRAINED = "trained by the step"
"""The name that marks a weight in a trace."""

Origins = dict[Var, int | None]
"""The values that follow from scalars and literals alone, each with the number of a scalar."""


class Rule(NamedTuple):
    """The scalars outside of Equinox modules that are not traced. The default is JAX's rule."""

    static_flags: bool = False
    static_numbers: bool = False


class Scalars:
    """The rule of one step. What a call has shown about the script holds for all later calls."""

    def __init__(self, had_filter_jit: bool):
        """The step `had_filter_jit` if it has an option that only that function has."""
        self.rule = Rule(static_flags=had_filter_jit, static_numbers=had_filter_jit)
        self.shows_static_flags = False
        """Whether the step needs its flags in Python, so that `jax.jit` could not run it."""
        self._judged: set[Hashable] = set()

    def hide(self, tree: Tree) -> Tree:
        """Returns an argument or a result without the leaves that are not traced."""
        if self.rule.static_numbers:
            return hide_static(tree, EVERYWHERE)
        return hide_settings(tree if self.rule.static_flags else with_flags_as_arrays(tree))

    def flat(self, step: MeshStep, call: Call) -> Flat:
        """Returns the traced leaves of a `call`. Raises UserError if its rule is in doubt."""
        hidden = step.hidden(call)
        if _key_of(hidden) not in self._judged:
            self.rule = self._rule_for(_Trial(step, call))
            hidden = step.hidden(call)
            self._judged.add(_key_of(hidden))
        return Flat.of(hidden)

    def _rule_for(self, trial: "_Trial") -> Rule:
        if self.rule.static_numbers:
            return self.rule
        had_filter_jit = trial.shows_filter_jit()
        if not (had_filter_jit or equinox_modules(trial.call)):
            return self._rule_without_equinox(trial)

        if trial.scalars and not had_filter_jit:
            program = trial.program(static=())
            had_filter_jit = program is None
            if program is not None and (doubt := trial.doubt(program, static=())):
                _refuse_between_libraries(doubt)

        # As in `filter_jit`. But a counter or a rate stays traced where that provably changes
        # nothing, since each of its values would compile the step again.
        static = {*trial.flags, *trial.in_modules}
        if static == {*trial.scalars}:
            return Rule(static_flags=True)
        program = trial.program(static)
        if program is not None and trial.doubt(program, static, is_exact=had_filter_jit) is None:
            return Rule(static_flags=True)
        with STATIC_NUMBERS(True):  # a mistake in the step must not change its rule
            trial.trace(static=trial.scalars)
        return Rule(static_flags=True, static_numbers=True)

    def _rule_without_equinox(self, trial: "_Trial") -> Rule:
        if self.rule.static_flags or not trial.flags:
            return self.rule
        program = trial.program(static=())
        if program is None:  # as with `if train:`, which JAX would not have run
            trial.trace(static=trial.flags)
            self.shows_static_flags = True
            return Rule(static_flags=True)
        if doubt := trial.tested_by_python(program, trial.flags, static=()):
            raise UserError(
                f"{doubt.value}, and the step computes something else if that flag is traced, as "
                "`jax.jit` does: name it in `static_argnames` if Python should see its value"
            )
        return self.rule


def _key_of(call: Call) -> tuple[object, ...]:
    """Returns what decides the rule. A Python number has no form yet, since it may be too large."""
    leaves, structure = jax.tree.flatten(call)
    return structure, *(Form.of(x) if isinstance(x, ARRAYS) else type(x) for x in leaves)


class _Doubt(NamedTuple):
    """A scalar for which the two rules may give different results."""

    value: str
    """The scalar's name and value, as a clause."""
    cause: str


def _refuse_between_libraries(doubt: _Doubt) -> NoReturn:
    raise UserError(
        f"{doubt.value}, and {doubt.cause}: if the script had `jax.jit`, make it an array, and if "
        'it had `eqx.filter_jit`, give `research.jit` the option donate="none"'
    )


class _Trial:
    """A call of a step, which can be traced with any of its scalars left to Python."""

    def __init__(self, step: MeshStep, call: Call):
        self._step = step
        self.call = step.hidden(call, hide=lambda argument: argument)
        """The call without the arguments that the user has declared static."""
        self._leaves, self._structure = jax.tree.flatten(self.call)
        numbers = range(len(self._leaves))
        self._inputs = [n for n in numbers if isinstance(self._leaves[n], ARRAYS | SCALARS)]

        # All of these are positions among the leaves.
        self.scalars = [n for n in self._inputs if not isinstance(self._leaves[n], ARRAYS)]
        self.flags = [n for n in self.scalars if isinstance(self._leaves[n], bool)]
        modules = equinox_modules(self.call) if self.scalars else []
        paths = [path for path, _ in jax.tree.leaves_with_path(self.call)] if modules else []
        self.in_modules = [
            number
            for number in self.scalars
            if any(paths[number][: len(path)] == path for path in modules)
        ]

    def shows_filter_jit(self) -> bool:
        """Returns whether `jax.jit` refuses a leaf, or `jax.grad` one of an Equinox module."""
        has_objects = len(self._inputs) < len(self._leaves) and "equinox" in sys.modules
        return has_objects or any(isinstance(self._leaves[n], int) for n in self.in_modules)

    def trace(self, static: Collection[int]) -> Jaxpr:
        """Returns the forward passes of the step. All scalars are among the program's inputs, but
        the step gets the `static` ones as they are."""

        def step(*inputs: Tree) -> Tree:
            leaves = [*self._leaves]
            for number, value in zip(self._inputs, inputs, strict=True):
                if number not in static:
                    leaves[number] = value
            return self._step.as_written(jax.tree.unflatten(self._structure, leaves))

        def as_shape(number: int) -> jax.ShapeDtypeStruct:
            # A static integer may be too large for JAX.
            return abstract_value(0 if number in static else self._leaves[number])

        mesh = jax.sharding.get_abstract_mesh()
        if not is_tracing():  # a nested step keeps the mesh of the arrays over which it closes
            mesh = as_mesh({}, jax.local_devices()[:1]).abstract_mesh
        explicit = partial(call_with_explicit_axes, step, names=[])
        with use_abstract_mesh(NO_MESH), use_abstract_mesh(mesh), DIFFERENTIATE(_only_forward):
            return make_jaxpr(lambda *inputs: explicit(inputs))(*map(as_shape, self._inputs)).jaxpr

    def program(self, static: Collection[int]) -> Jaxpr | None:
        """Is `trace`, but returns None if the step fails."""
        try:
            return self.trace(static)
        except Exception:  # the user's code may raise anything for a tracer
            return None

    def doubt(
        self, program: Jaxpr, static: Collection[int], is_exact: bool = False
    ) -> _Doubt | None:
        """Returns a traced scalar that may have another effect if it is left to Python. With
        `is_exact`, that includes a difference of floats such as `1 - decay`, which loses digits."""
        traced = [number for number in self.scalars if number not in static]
        inputs = dict(zip(self._inputs, program.invars, strict=True))
        found = _computed_by_python(
            program, {inputs[number]: number for number in traced}, is_exact
        )
        if found is None:
            return self.tested_by_python(program, traced, static)
        number, equation = found
        if _marks_a_weight(equation):
            cause = "`jax.grad` trains it, while `eqx.filter_grad` does not"
            return _Doubt(self._describe(number), cause)
        place = place_of(equation) or "the step"
        cause = f"{place} computes with it, which may differ between `jax.jit` and `eqx.filter_jit`"
        return _Doubt(self._describe(number), cause)

    def tested_by_python(
        self, program: Jaxpr, traced: Collection[int], static: Collection[int]
    ) -> _Doubt | None:
        """Returns a scalar that the `program` never reads, but whose type has changed it, as
        through `flag is True`."""
        read = {operand for equation in program.eqns for operand in variables(equation.invars)}
        inputs = dict(zip(self._inputs, program.invars, strict=True))
        for number in (number for number in traced if inputs[number] not in read):
            other = self.program({*static, number})
            if other is not None and _text_of(other) != _text_of(program):
                cause = "the step differs between `jax.jit` and `eqx.filter_jit`"
                return _Doubt(self._describe(number), cause)
        return None

    def _describe(self, number: int) -> str:
        (_, place, *path), value = jax.tree.leaves_with_path(self.call)[number]
        name = jax.tree_util.keystr((place,), simple=True)
        parameters = inspect.signature(self._step).parameters.values()
        by_position = [each.name for each in parameters if each.kind <= each.POSITIONAL_OR_KEYWORD]
        if name.isdigit():
            name = by_position[int(name)] if int(name) < len(by_position) else f"argument {name}"
        return f"`{name}{jax.tree_util.keystr(tuple(path))}` is {value!r}"


def _only_forward(objective: Objective, weights: Tree) -> Tree:
    """Is the `Differentiate` of a trial. The weights stand in for their gradients."""
    weights = jax.tree.map(partial(checkpoint_name, name=TRAINED), weights)
    return objective(weights), weights


def _computed_by_python(
    program: Jaxpr, origins: Origins, is_exact: bool
) -> tuple[int, JaxprEqn] | None:
    """Returns the first equation that trains a scalar, or that Python might compute differently,
    with the number of that scalar. It adds the values that follow from scalars to the `origins`."""
    for equation in program.eqns:
        operands = variables(equation.invars)
        numbers = [origins.get(operand) for operand in operands]
        origin = next((number for number in numbers if number is not None), None)
        if origin is not None and _marks_a_weight(equation):
            return origin, equation

        bodies = bodies_of(equation)
        for body in bodies if origin is not None else ():
            for inner, outer in zip(body.jaxpr.invars, body.inputs(equation.invars), strict=True):
                if not isinstance(outer, Var):
                    origins[inner] = None
                elif outer in origins:
                    origins[inner] = origins[outer]
            if found := _computed_by_python(body.jaxpr, origins, is_exact):
                return found

        if not all(operand in origins for operand in operands):
            continue  # it reads an array, so JAX computes it under both rules
        is_known = bool(bodies) or equation.primitive.name in AS_IN_PYTHON
        for result in equation.outvars:
            aval = result.aval
            if not isinstance(aval, jax.core.ShapedArray) or aval.shape:
                continue
            is_integral = jnp.issubdtype(aval.dtype, jnp.integer) or aval.dtype == bool
            may_cancel = is_exact and equation.primitive.name in ("add", "sub")
            may_differ = not is_known if is_integral else may_cancel
            if origin is not None and may_differ:
                return origin, equation
            if is_integral or jnp.issubdtype(aval.dtype, jnp.inexact):  # a random key is neither
                origins[result] = origin
    return None


def _marks_a_weight(equation: JaxprEqn) -> bool:
    return equation.primitive.name == "name" and equation.params["name"] == TRAINED


def _text_of(program: Jaxpr) -> str:
    """Returns the equations of a program, without its inputs and the addresses of functions."""
    return re.sub(r"0x[0-9a-f]+", "", str(program.replace(outvars=[]))).partition(". let")[2]
