"""Splits the gradient of a function into passes that run in different iterations of a loop.

`TwoPasses` separates a forward pass from its backward pass. The forward pass returns its residuals:
the arrays that the backward pass reads, as `jax.checkpoint` inside of the function selects them.
Residuals that depend only on parameters and `given` arguments are derived again instead.

`delay_weights` separates a backward pass into B and W (Qi et al. 2023, arXiv:2401.10241). W has the
matmuls that the gradient of the input does not need, and all that depends on them. B has the rest,
so it leaves only the factors of those matmuls. A scan over layers becomes two scans. No operation
runs twice. A custom kernel, a branch or a `shard_map` is not split, and usually belongs to B.

    the backward pass of y = tanh(x @ w)     B, which keeps x and g     W
    g  = dy * (1 - y * y)                    g  = dy * (1 - y * y)
    dw = x.T @ g                                                        dw = x.T @ g
    dx = g @ w.T                             dx = g @ w.T

A value is *urgent* if the gradient of the input depends on it, and *late* if W computes it.
"""

from collections.abc import Callable, Iterable, Sequence
from contextlib import nullcontext
from functools import partial
from itertools import compress, zip_longest
from typing import Any, NamedTuple, cast

import jax
from jax.core import ShapedArray
from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var

from research.base import Tree
from research.hosts.system import jax_internals
from research.parallel.dimensions.proof import body_of
from research.parallel.dimensions.rules import Atom
from research.parallel.jaxprs.bodies import scan_inputs
from research.parallel.jaxprs.graph import needed_for, reached
from research.parallel.jaxprs.primitives import CALLS, MATMULS
from research.parallel.jaxprs.rewriting import as_function
from research.parallel.jaxprs.side_effects import pure_program
from research.parallel.spmd.mesh import AXES, platform

BARRIER = "optimization_barrier"
Values = list[Tree]
"""Arrays, with None in the place of those that a pass does not have."""
_Name = object
"""An input or output of a `_Step`: an atom, None for nothing, or the split of an inner program. The
last one stands for all that its first part keeps for its second part."""


class TwoPasses:
    """The passes of `linearize(*arguments)`, which returns a result and a function of `jax.vjp`."""

    def __init__(
        self,
        linearize: Callable[..., tuple[Tree, Tree]],
        *arguments: Tree,
        given: tuple[jax.Array, ...] = (),
    ):
        """`arguments` are examples of the arrays that change between iterations. `given` are
        examples of further arguments, which both passes receive."""
        program, (result, backward) = pure_program(linearize, *arguments, *given)
        self.result = result
        """The shapes of the result."""
        self._result_structure = jax.tree.structure(result)
        # A function of `jax.vjp` is a tree, whose leaves are the residuals.
        self._backward_structure = jax.tree.structure(backward)

        num_arguments = len(jax.tree.leaves(arguments))
        inputs = program.invars[:num_arguments]
        given_inputs = program.invars[num_arguments:]
        self._num_results = len(jax.tree.leaves(result))
        results = program.outvars[: self._num_results]
        residuals = program.outvars[self._num_results :]

        changing = reached(program.eqns, inputs)
        constant_equations = [each for each in program.eqns if changing.isdisjoint(each.outvars)]
        saved = list(dict.fromkeys(compress(residuals, _among(changing, residuals))))
        self.shapes = [cast(ShapedArray, variable.aval) for variable in saved]
        """The shapes of the residuals."""
        self.unchanged = [inputs.index(v) if v in inputs else None for v in saved]
        """For each residual that is an argument, its position among their arrays."""
        self._forward = as_function(program, program.eqns, program.invars, [*results, *saved])
        self._all_residuals = as_function(
            program, needed_for(constant_equations, residuals), [*saved, *given_inputs], residuals
        )

    def forward(self, *arguments: Tree) -> tuple[Tree, list[jax.Array]]:
        """Returns the result, and the residuals, which have the `shapes`."""
        outputs = self._forward(*jax.tree.leaves(arguments))
        result = jax.tree.unflatten(self._result_structure, outputs[: self._num_results])
        return result, list(outputs[self._num_results :])

    def backward(self, residuals: list[jax.Array], gradient: Tree, *given: jax.Array) -> Tree:
        """Returns the gradients of the forward pass that gave the `residuals`."""
        backward = jax.tree.unflatten(
            self._backward_structure, self._all_residuals(*residuals, *given)
        )
        return backward(gradient)


def delay_weights(
    backward: Callable[..., tuple[Tree, Tree]], *arguments: Tree
) -> tuple[Tree, Callable[[Tree], Tree]]:
    """Runs B of `backward(*arguments)`, which returns the gradients of the weights and the input.

    Returns these with None for all that W computes, and W as a function for `TwoPasses`.
    """
    program, shapes = pure_program(backward, *arguments)
    structure = jax.tree.structure(shapes)
    of_weights, of_input = map(jax.tree.leaves, shapes)
    urgent = [False] * len(of_weights) + [True] * len(of_input)
    inputs = jax.tree.leaves(arguments)
    split = _Split(program, urgent, late_inputs=[False] * len(inputs))
    results, kept = split.first(inputs)

    def weights_pass(inputs: Values, kept: Values, _: None) -> Tree:
        gradients, _ = jax.tree.unflatten(structure, split.second(inputs, kept))
        return gradients

    later = jax.tree_util.Partial(weights_pass, _only(split.reads, inputs), kept)
    return jax.tree.unflatten(structure, results), later


class _Step(NamedTuple):
    """A function from some values of a program to others."""

    function: Callable[..., Sequence[Tree]]
    reads: Sequence[_Name]
    writes: Sequence[_Name]


class _Split:
    """A traced program in two parts, of which the first computes all `urgent` outputs.

    The `late_inputs` exist only in the second part. It also returns the first `late_outputs`.
    """

    def __init__(
        self,
        program: Jaxpr,
        urgent: Sequence[bool],
        late_inputs: Sequence[bool],
        late_outputs: Sequence[bool] = (),
    ):
        self._jaxpr = program
        self._constants = dict(zip(program.constvars, program.consts, strict=True))
        self._first: list[_Step] = []
        self._second: list[_Step] = []

        urgent_variables = _urgent_variables(program, urgent)
        late_variables = set(compress(program.invars, late_inputs))
        for equation in program.eqns:
            are_late = self._add(
                equation,
                urgent=_among(urgent_variables, equation.outvars),
                late=_among(late_variables, equation.invars),
            )
            late_variables.update(compress(equation.outvars, are_late))
        self.late = _either(_among(late_variables, program.outvars), late_outputs)
        """Whether the second part returns each output."""

        read_later = _variables(name for step in self._second for name in step.reads)
        read_later |= _variables(compress(program.outvars, self.late))
        self.reads = _among(read_later, program.invars)
        """Whether the second part reads each input."""
        self._kept = [name for step in self._first for name in step.writes if name in read_later]

    def first(self, inputs: Values) -> tuple[Values, Values]:
        """Returns the early outputs, and what the second part needs besides inputs."""
        known = self._run(self._first, inputs, {})
        outputs = _without(self.late, self._jaxpr.outvars)
        return _values(known, outputs), _values(known, self._kept)

    def second(self, inputs: Values, kept: Values) -> Values:
        """Returns the late outputs."""
        known = self._run(self._second, inputs, dict(zip(self._kept, kept, strict=True)))
        return _values(known, _only(self.late, self._jaxpr.outvars))

    def _run(
        self, steps: list[_Step], inputs: Values, known: dict[_Name, Tree]
    ) -> dict[_Name, Tree]:
        known.update(self._constants.items())
        known.update(zip(self._jaxpr.invars, inputs, strict=True))
        for step in steps:
            results = step.function(*_values(known, step.reads))
            known.update(zip(step.writes, results, strict=True))
        return known

    def _add(self, equation: JaxprEqn, urgent: list[bool], late: list[bool]) -> list[bool]:
        """Adds an equation with `urgent` outputs and `late` inputs. Returns its late outputs."""
        if equation.primitive.name == BARRIER and any(late):
            self._add_barrier(equation, late)
            return late
        if _has_body(equation) and (any(late) or not all(urgent)):
            inner: _Split | _SplitScan
            if equation.primitive.name == "scan":
                inner = _SplitScan(equation, urgent, late)
            else:
                inner = _Split(body_of(equation), urgent, late)
            if any(inner.late) or any(late):
                self._add_in_parts(equation, inner, late)
                return inner.late
        is_late = any(late) or (not any(urgent) and _is_worth_delaying(equation))
        self._add_whole(equation, is_late)
        return [is_late] * len(equation.outvars)

    def _add_barrier(self, equation: JaxprEqn, late: list[bool]) -> None:
        """Adds a barrier to each part. A single one would make all of its operands late."""
        barrier = _in_context(equation, lambda *values: jax.lax.optimization_barrier(values))
        inputs = equation.invars
        outputs = equation.outvars
        self._first.append(_Step(barrier, _without(late, inputs), _without(late, outputs)))
        self._second.append(_Step(barrier, _only(late, inputs), _only(late, outputs)))

    def _add_in_parts(
        self, equation: JaxprEqn, inner: "_Split | _SplitScan", late: list[bool]
    ) -> None:
        """Adds the two parts of a call or a scan."""

        def run_first(*inputs: Tree) -> Values:
            results, kept = inner.first(list(inputs))
            return [kept, *results]

        def run_second(kept: Tree, *inputs: Tree) -> Values:
            return inner.second(list(inputs), kept)

        first = _Step(
            _in_context(equation, run_first),
            reads=_without(late, equation.invars),
            writes=[inner, *_without(inner.late, equation.outvars)],
        )
        second = _Step(
            _in_context(equation, run_second),
            reads=[inner, *_only(inner.reads, equation.invars)],
            writes=_only(inner.late, equation.outvars),
        )
        self._first.append(first)
        self._second.append(second)

    def _add_whole(self, equation: JaxprEqn, is_late: bool) -> None:
        outputs = equation.outvars
        if is_late and _transposes_a_factor(equation):
            function = _in_context(equation, partial(_on_rows, equation.params))
            step = _Step(function, equation.invars, outputs)
        else:
            inputs = list(dict.fromkeys(v for v in equation.invars if not isinstance(v, Literal)))
            step = _Step(as_function(self._jaxpr, [equation], inputs, outputs, {}), inputs, outputs)
        steps = self._second if is_late else self._first
        steps.append(step)


class _Iteration(NamedTuple):
    """The values that an iteration of a scan's first part keeps for that of its second part."""

    kept: Values
    carry: Values  # the early values that the second part reads


class _SplitScan:
    """A `_Split` of a scan: one scan for each part of its body."""

    def __init__(self, scan: JaxprEqn, urgent: list[bool], late: list[bool]):
        carry = _carry_of(scan)
        self._carry = carry
        self._num_carried = carry.stop - carry.start
        self._options = {name: scan.params[name] for name in ("length", "reverse", "unroll")}

        urgent = _urgent_in_body(scan, urgent)
        late = list(late)
        while True:  # a carry that is late in one iteration is so in all
            self._body = _Split(body_of(scan), urgent, late, late_outputs=late[carry])
            self._late_carry = self._body.late[: self._num_carried]
            if late[carry] == self._late_carry:
                break
            late[carry] = self._late_carry
        self.late: list[bool] = self._body.late
        self.reads: list[bool] = list(self._body.reads)
        self.reads[carry] = self._late_carry  # an early carry comes with each `_Iteration`

    def first(self, inputs: Values) -> tuple[Values, Tree]:
        def step(values: Values, _: None) -> tuple[Values, _Iteration]:
            results, kept = self._body.first(values)
            read_later = _only(self._body.reads, values)
            return results, _Iteration(kept, read_later[self._carry])

        inputs[self._carry] = _without(self._late_carry, inputs[self._carry])
        return self._scan(step, inputs, None)

    def second(self, inputs: Values, kept: Tree) -> Values:
        def step(values: Values, iteration: _Iteration) -> tuple[Values, None]:
            pairs = zip(values[self._carry], iteration.carry, strict=True)
            values[self._carry] = [early if late is None else late for late, early in pairs]
            return self._body.second(values, iteration.kept), None

        outputs, _ = self._scan(step, inputs, kept)
        return outputs

    def _scan(
        self, step: Callable[..., tuple[Values, Tree]], inputs: Values, iterations: Tree
    ) -> tuple[Values, Tree]:
        """Runs `step` as the scan's body. It gets a row of `iterations`, and returns a new row."""
        constants = inputs[: self._carry.start]
        stacks = inputs[self._carry.stop :]

        def body(carry: Values, sliced: tuple[Values, Tree]) -> tuple[Values, Tree]:
            rows, iteration = sliced
            results, iteration = step([*constants, *carry, *rows], iteration)
            return results[: self._num_carried], (results[self._num_carried :], iteration)

        carry, (stacked, iterations) = jax.lax.scan(
            body, inputs[self._carry], (stacks, iterations), **self._options
        )
        return [*carry, *stacked], iterations


# The matmuls of W -------------------------------------------------------------------------------


def _is_worth_delaying(equation: JaxprEqn) -> bool:
    """Returns whether this is a matmul whose factors a buffer can keep. It cannot keep those on
    the mesh of a model with explicit sharding, which has further axes."""
    if equation.primitive.name not in MATMULS:
        return False
    return len(jax_internals.mesh_of(equation).axis_names) <= len(AXES)


def _transposes_a_factor(equation: JaxprEqn) -> bool:
    """Returns whether this is a CPU's matmul that sums over several leading dimensions, such as
    examples and tokens, which no mesh axis splits. XLA would make a transposed copy for it."""
    if equation.primitive.name != "dot_general" or platform() != "cpu":
        return False
    (left, right), (batch, _) = equation.params["dimension_numbers"]
    sums_leading = len(left) > 1 and list(left) == list(right) == list(range(len(left)))
    mesh = jax.sharding.get_abstract_mesh()
    is_whole = all(size == 1 or axis in mesh.manual_axes for axis, size in mesh.shape.items())
    return sums_leading and is_whole and not batch


def _on_rows(settings: dict[str, Any], left: jax.Array, right: jax.Array) -> list[jax.Array]:
    """Returns the result of such a matmul, with the summed dimensions joined into one."""
    (summed, _), _ = settings["dimension_numbers"]
    left = jax.lax.collapse(left, 0, len(summed))
    right = jax.lax.collapse(right, 0, len(summed))
    settings = settings | {"dimension_numbers": (((0,), (0,)), ((), ()))}
    return [jax.lax.dot_general(left, right, **settings)]


# What is urgent ---------------------------------------------------------------------------------


def _urgent_variables(jaxpr: Jaxpr, outputs: Sequence[bool]) -> set[_Name]:
    """Returns the variables on which the chosen `outputs` depend."""
    urgent = _variables(compress(jaxpr.outvars, outputs))
    for equation in reversed(jaxpr.eqns):
        results = _among(urgent, equation.outvars)
        if not any(results):
            continue
        if _has_body(equation):
            operands = _urgent_inputs(body_of(equation), _urgent_in_body(equation, results))
        elif equation.primitive.name == BARRIER:
            operands = results  # each result is one operand
        else:
            operands = [True] * len(equation.invars)
        urgent |= _variables(compress(equation.invars, operands))
    return urgent


def _urgent_inputs(program: Jaxpr, outputs: Sequence[bool]) -> list[bool]:
    return _among(_urgent_variables(program, outputs), program.invars)


def _urgent_in_body(equation: JaxprEqn, outputs: list[bool]) -> list[bool]:
    """Returns the urgent `outputs`, and the carries that the next iteration needs for them."""
    carry = _carry_of(equation)
    if all(outputs[: carry.stop - carry.start]):
        return outputs
    with_carries = _either(outputs, _urgent_inputs(body_of(equation), outputs)[carry])
    return outputs if with_carries == outputs else _urgent_in_body(equation, with_carries)


# Equations and their values ---------------------------------------------------------------------


def _has_body(equation: JaxprEqn) -> bool:
    return equation.primitive.name in ("scan", *CALLS)


def _carry_of(equation: JaxprEqn) -> slice:
    """Returns the positions of a scan's carry among its inputs."""
    if equation.primitive.name != "scan":
        return slice(0, 0)
    constants, carry, _ = scan_inputs(equation, equation.invars)
    return slice(len(constants), len(constants) + len(carry))


def _in_context(equation: JaxprEqn, function: Callable[..., Tree]) -> Callable[..., Tree]:
    """Returns `function`, which runs under the mesh and the named scopes of an `equation`."""

    def call(*arguments: Tree) -> Tree:
        scopes = jax_internals.scopes_of(equation)
        with (
            jax_internals.context_of(equation),
            jax.named_scope(scopes) if scopes else nullcontext(),
        ):
            return function(*arguments)

    return call


def _variables(names: Iterable[_Name]) -> set[_Name]:
    return {name for name in names if not isinstance(name, Literal | None)}


def _among(variables: set[Var] | set[_Name], atoms: Iterable[Atom]) -> list[bool]:
    """Returns whether each atom is one of the `variables`. A literal cannot be hashed."""
    return [not isinstance(atom, Literal) and atom in variables for atom in atoms]


def _values(known: dict[_Name, Tree], names: Iterable[_Name]) -> Values:
    def value_of(name: _Name) -> Tree:
        if isinstance(name, Literal):
            return name.val
        return None if name is None else known[name]

    return list(map(value_of, names))


def _either(flags: list[bool], leading: Sequence[bool]) -> list[bool]:
    """Returns `flags`, of which the first ones are also set where `leading` is."""
    return [flag or other for flag, other in zip_longest(flags, leading, fillvalue=False)]


def _only[Item](flags: Sequence[bool], items: Sequence[Item]) -> list[Item | None]:
    return [item if flag else None for flag, item in zip(flags, items, strict=True)]


def _without[Item](flags: Sequence[bool], items: Sequence[Item]) -> list[Item | None]:
    return _only([not flag for flag in flags], items)
