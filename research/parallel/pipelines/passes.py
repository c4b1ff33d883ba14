"""Splits the gradient of a function into passes that run in different iterations of a loop.

`TwoPasses` separates a forward pass from its backward pass. The forward pass returns its residuals:
the arrays that the backward pass reads, as `jax.checkpoint` inside of the function selects them.
Residuals that depend only on parameters and `given` arguments are derived again instead.

`delay_weights` separates a backward pass into B and W (Qi et al. 2023, arXiv:2401.10241). W has the
matmuls that the gradient of the input does not need, and all that depends on them. B has the rest,
so it leaves only the factors of those matmuls. A scan over layers becomes two scans. No operation
runs twice. A custom kernel, a branch or a `shard_map` is not split, and usually belongs to B.
"""

from collections.abc import Callable, Iterable, Sequence
from contextlib import nullcontext
from functools import partial
from itertools import compress
from operator import or_
from typing import Any, NamedTuple

import jax
from jax.extend.core import Literal

from research.base import Tree
from research.hosts.system import jax_internals
from research.parallel.mesh import AXES, platform
from research.parallel.rewriting import as_function, needed_for, scan_inputs
from research.parallel.side_effects import pure_program

MATMULS = ("dot_general", "ragged_dot_general", "conv_general_dilated")
BARRIER = "optimization_barrier"
Values = list[Any]
"""Arrays, with None in the place of those that a pass does not have."""


class TwoPasses:
    """The passes of `linearize(*arguments)`, which returns a result and a function of `jax.vjp`."""

    def __init__(
        self,
        linearize: Callable[..., tuple[Tree, Any]],
        *arguments: Tree,
        given: tuple[jax.Array, ...] = (),
    ):
        """`arguments` are examples of the arrays that change between iterations. `given` are
        examples of further arguments, which both passes receive."""
        closed, shapes = pure_program(linearize, *arguments, *given)
        self.result = shapes[0]
        """The shapes of the result."""
        jaxpr, count = closed.jaxpr, len(jax.tree.leaves(arguments))
        inputs, constant = jaxpr.invars[:count], []
        changing = set(inputs)
        for equation in jaxpr.eqns:
            if any(_among(changing, equation.invars)):
                changing.update(equation.outvars)
            else:
                constant.append(equation)
        self._structures: Any = [*map(jax.tree.structure, shapes)]
        size = self._structures[0].num_leaves
        self._outputs, self._residuals = jaxpr.outvars[:size], jaxpr.outvars[size:]
        self._saved = [*dict.fromkeys(compress(self._residuals, _among(changing, self._residuals)))]
        self.shapes: list[Any] = [each.aval for each in self._saved]
        """The shapes of the residuals."""
        self.unchanged = [inputs.index(each) if each in inputs else None for each in self._saved]
        """For each residual that is an argument, its position among their arrays."""
        self._forward = as_function(
            closed, jaxpr.eqns, jaxpr.invars, [*self._outputs, *self._saved]
        )
        known = [*self._saved, *jaxpr.invars[count:]]
        self._complete = as_function(
            closed, needed_for(constant, self._residuals), known, self._residuals
        )

    def forward(self, *arguments: Tree) -> tuple[Tree, list[jax.Array]]:
        """Returns the result, and the residuals, which have the `shapes`."""
        outputs, size = self._forward(*jax.tree.leaves(arguments)), len(self._outputs)
        return self._structures[0].unflatten(outputs[:size]), [*outputs[size:]]

    def backward(self, residuals: list[jax.Array], gradient: Tree, *given: jax.Array) -> Tree:
        """Returns the gradients of the forward pass that gave the `residuals`."""
        return self._structures[1].unflatten(self._complete(*residuals, *given))(gradient)


def delay_weights(
    backward: Callable[..., tuple[Tree, Tree]], *arguments: Tree
) -> tuple[Tree, Callable[[Any], Tree]]:
    """Runs B of `backward(*arguments)`, which returns the gradients of the weights and the input.

    Returns these with None for all that W computes, and W as a function for `TwoPasses`.
    """
    program, shapes = pure_program(backward, *arguments)
    structure: Any = jax.tree.structure(shapes)
    weights, inputs = (len(jax.tree.leaves(each)) for each in shapes)
    leaves = jax.tree.leaves(arguments)
    split = _Split(program, [False] * weights + [True] * inputs, [False] * len(leaves))
    results, kept = split.first(leaves)

    def of_weights(leaves: Values, kept: Values, _: Any) -> Tree:
        return structure.unflatten(split.second(leaves, kept))[0]

    later = jax.tree_util.Partial(of_weights, _only(split.reads, leaves), kept)
    return structure.unflatten(results), later


class _Step(NamedTuple):
    """A function from some variables of a program to others. None stands for no variable."""

    function: Callable[..., Sequence[Any]]
    invars: Sequence[Any]
    outvars: Sequence[Any]


class _Split:
    """A traced program in two parts, of which the first computes all `urgent` outputs.

    The `late_inputs` exist only in the second part. It also returns the first `late_outputs`.
    """

    def __init__(
        self,
        program: Any,
        urgent: Sequence[bool],
        late_inputs: Sequence[bool],
        late_outputs: Sequence[bool] = (),
    ):
        self._jaxpr = jaxpr = getattr(program, "jaxpr", program)
        self._constants = dict(zip(jaxpr.constvars, getattr(program, "consts", ()), strict=True))
        self._first: list[_Step] = []
        self._second: list[_Step] = []
        needed, late = _urgent(jaxpr, urgent), {*compress(jaxpr.invars, late_inputs)}
        for each in jaxpr.eqns:
            results = self._add(each, _among(needed, each.outvars), _among(late, each.invars))
            late.update(compress(each.outvars, results))
        self.late = _either(_among(late, jaxpr.outvars), late_outputs)
        """Whether the second part returns each output."""
        read = _variables(each for step in self._second for each in step.invars)
        read |= _variables(compress(jaxpr.outvars, self.late))
        self.reads = _among(read, jaxpr.invars)
        """Whether the second part reads each input."""
        self._kept = [each for step in self._first for each in step.outvars if each in read]

    def first(self, inputs: Values) -> tuple[Values, Values]:
        """Returns the early outputs, and what the second part needs besides inputs."""
        known = self._run(self._first, inputs, {})
        outputs = _without(self.late, self._jaxpr.outvars)
        return _values(known, outputs), _values(known, self._kept)

    def second(self, inputs: Values, kept: Values) -> Values:
        """Returns the late outputs."""
        known = self._run(self._second, inputs, dict(zip(self._kept, kept, strict=True)))
        return _values(known, _only(self.late, self._jaxpr.outvars))

    def _run(self, steps: list[_Step], inputs: Values, known: dict[Any, Any]) -> dict[Any, Any]:
        known |= self._constants | dict(zip(self._jaxpr.invars, inputs, strict=True))
        for function, reads, writes in steps:
            known.update(zip(writes, function(*_values(known, reads)), strict=True))
        return known

    def _add(self, equation: Any, urgent: list[bool], late: list[bool]) -> list[bool]:
        """Adds an equation whose inputs are `late` or not. Returns which outputs are late."""
        name, inputs, outputs = equation.primitive.name, equation.invars, equation.outvars
        if name == BARRIER and any(late):
            barrier = _in_context(equation, lambda *x: jax.lax.optimization_barrier(x))
            self._first.append(_Step(barrier, _without(late, inputs), _without(late, outputs)))
            self._second.append(_Step(barrier, _only(late, inputs), _only(late, outputs)))
            return late
        if (body := _body(equation)) is not None and (any(late) or not all(urgent)):
            inner: Any = (
                _SplitScan(equation, urgent, late) if name == "scan" else _Split(body, urgent, late)
            )
            if any(inner.late) or any(late):

                def run_first(*values: Any) -> Values:
                    results, kept = inner.first([*values])
                    return [kept, *results]

                first = _in_context(equation, run_first)
                second = _in_context(equation, lambda kept, *x: inner.second([*x], kept))
                written = [inner, *_without(inner.late, outputs)]  # `inner` names what it keeps
                self._first.append(_Step(first, _without(late, inputs), written))
                read = [inner, *_only(inner.reads, inputs)]
                self._second.append(_Step(second, read, _only(inner.late, outputs)))
                return inner.late
        # A buffer cannot keep factors that are on the own mesh of a model.
        is_ours = jax_internals.mesh_of(equation).axis_names[len(AXES) :] == ()
        waits = any(late) or (name in MATMULS and is_ours and not any(urgent))
        reads = [*dict.fromkeys(each for each in inputs if not isinstance(each, Literal))]
        step = _Step(as_function(self._jaxpr, [equation], reads, outputs, {}), reads, outputs)
        if waits and _transposes_a_factor(equation):
            step = _Step(_in_context(equation, partial(_on_rows, equation.params)), inputs, outputs)
        (self._second if waits else self._first).append(step)
        return [waits] * len(outputs)


class _SplitScan:
    """A `_Split` of a scan: one scan for each part of its body."""

    def __init__(self, scan: Any, urgent: list[bool], late: list[bool]):
        self._carry = carry = _carry_of(scan)
        self._size, self._options = carry.stop - carry.start, scan.params
        urgent, late = _urgent_in_body(scan, urgent), [*late]
        while True:  # a carry that is late in one iteration is so in all
            self._body = body = _Split(_body(scan), urgent, late, late[carry])
            if late[carry] == body.late[: self._size]:
                break
            late[carry] = body.late[: self._size]
        self.late, self.reads = body.late, [*body.reads]
        self.reads[carry] = late[carry]

    def first(self, inputs: Values) -> tuple[Values, Any]:
        def step(values: Values, _: Any) -> tuple[Values, Any]:
            results, kept = self._body.first(values)
            return results, (kept, _only(self._body.reads, values)[self._carry])

        inputs[self._carry] = _without(self.late[: self._size], inputs[self._carry])
        return self._scan(step, inputs, None)

    def second(self, inputs: Values, kept: Any) -> Values:
        def step(values: Values, kept: Any) -> tuple[Values, None]:
            pairs = zip(values[self._carry], kept[1], strict=True)
            values[self._carry] = [early if late is None else late for late, early in pairs]
            return self._body.second(values, kept[0]), None

        return self._scan(step, inputs, kept)[0]

    def _scan(self, step: Callable[..., Any], inputs: Values, given: Any) -> tuple[Values, Any]:
        def body(carry: Values, row: Any) -> Any:
            results, others = step([*inputs[: self._carry.start], *carry, *row[0]], row[1])
            return results[: self._size], (results[self._size :], others)

        options = {name: self._options[name] for name in ("length", "reverse", "unroll")}
        rows = inputs[self._carry.stop :], given
        carry, (stacked, others) = jax.lax.scan(body, inputs[self._carry], rows, **options)
        return [*carry, *stacked], others


def _transposes_a_factor(equation: Any) -> bool:
    """Returns whether this is a CPU's matmul that sums over several leading dimensions, such as
    examples and tokens, which no mesh axis splits. XLA would make a transposed copy for it."""
    if equation.primitive.name != "dot_general" or platform() != "cpu":
        return False
    (left, right), (batch, _) = equation.params["dimension_numbers"]
    mesh = jax.sharding.get_abstract_mesh()
    is_whole = all(size == 1 or axis in mesh.manual_axes for axis, size in mesh.shape.items())
    return is_whole and not batch and len(left) > 1 and [*left] == [*right] == [*range(len(left))]


def _on_rows(settings: dict[str, Any], *factors: jax.Array) -> list[jax.Array]:
    """Returns the result of such a matmul, with the summed dimensions joined into one."""
    left, right = (
        jax.lax.collapse(x, 0, len(settings["dimension_numbers"][0][0])) for x in factors
    )
    joined: Any = settings | {"dimension_numbers": (((0,), (0,)), ((), ()))}
    return [jax.lax.dot_general(left, right, **joined)]


def _body(equation: Any) -> Any:
    """Returns the program of a call or a scan, or None."""
    is_call = equation.primitive.name in ("scan", "jit", "remat2", "closed_call")
    return (equation.params.get("jaxpr") or equation.params["call_jaxpr"]) if is_call else None


def _carry_of(equation: Any) -> slice:
    """Returns the positions of a scan's carry among its inputs."""
    if equation.primitive.name != "scan":
        return slice(0, 0)
    fixed, carry, _ = scan_inputs(equation, equation.invars)
    return slice(len(fixed), len(fixed) + len(carry))


def _urgent(program: Any, outputs: Sequence[bool]) -> set[Any]:
    """Returns the variables on which the chosen `outputs` depend."""
    jaxpr = getattr(program, "jaxpr", program)
    needed = _variables(compress(jaxpr.outvars, outputs))
    for equation in reversed(jaxpr.eqns):
        if any(reads := _among(needed, equation.outvars)):
            if (body := _body(equation)) is not None:
                reads = _urgent_inputs(body, _urgent_in_body(equation, reads))
            elif equation.primitive.name != BARRIER:
                reads = [True] * len(equation.invars)
            needed |= _variables(compress(equation.invars, reads))
    return needed


def _urgent_inputs(program: Any, outputs: Sequence[bool]) -> list[bool]:
    return _among(_urgent(program, outputs), getattr(program, "jaxpr", program).invars)


def _urgent_in_body(equation: Any, outputs: list[bool]) -> list[bool]:
    """Returns the urgent `outputs`, and the carries that the next iteration needs for them."""
    carry = _carry_of(equation)
    if all(outputs[: carry.stop - carry.start]):
        return outputs
    more = _either(outputs, _urgent_inputs(_body(equation), outputs)[carry])
    return outputs if more == outputs else _urgent_in_body(equation, more)


def _in_context(equation: Any, function: Callable[..., Any]) -> Callable[..., Any]:
    def call(*arguments: Any) -> Any:
        scopes = jax_internals.scopes_of(equation)
        with (
            jax_internals.context_of(equation),
            jax.named_scope(scopes) if scopes else nullcontext(),
        ):
            return function(*arguments)

    return call


def _variables(atoms: Iterable[Any]) -> set[Any]:
    return {each for each in atoms if not isinstance(each, Literal | None)}


def _among(variables: set[Any], atoms: Iterable[Any]) -> list[bool]:
    return [not isinstance(each, Literal) and each in variables for each in atoms]


def _values(known: dict[Any, Any], atoms: Iterable[Any]) -> Values:
    return [x.val if isinstance(x, Literal) else x and known[x] for x in atoms]


def _either(flags: list[bool], first: Sequence[bool]) -> list[bool]:
    return [*map(or_, flags, first), *flags[len(first) :]]


def _only(flags: Sequence[bool], items: Sequence[Any]) -> Values:
    return [item if flag else None for flag, item in zip(flags, items, strict=True)]


def _without(flags: Sequence[bool], items: Sequence[Any]) -> Values:
    return _only([not flag for flag in flags], items)
