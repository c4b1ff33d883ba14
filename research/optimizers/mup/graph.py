"""Evaluates a traced program, and records the operations that it has run as a graph.

The graph has no calls, loops or branches: a scan over three layers gives the nodes of three layers.
It keeps the result of each *contraction* that depends on both the batch and a trained weight:

    h = table[tokens]           a lookup, which is a matmul with one-hot rows
    h = relu(h @ up)            a matmul or a convolution
    score = (h * v).sum(-1)     a sum
"""

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend import core
from jax.extend.core import Jaxpr, JaxprEqn, Var

from research.optimizers.mup.products import COPIES, is_kernel, terms_of
from research.parallel.jaxprs.bodies import bodies_of, condition_of, follow
from research.parallel.jaxprs.primitives import CALLS, CUSTOM, MATMULS, OTHER_CALLS
from research.parallel.jaxprs.rewriting import place_of, with_nested
from research.parallel.jaxprs.running import bind

Form = Literal["lookup", "matmul", "sum"]


class Identity(NamedTuple):
    """The key that matches a contraction with its counterpart in a wider copy of the model."""

    form: Form
    name: str
    """The name of the contraction's weight, or else of the last weights before its operands."""
    has_weight: bool
    number: int = 0
    """Number of earlier equations with the same form and name."""


class Contraction(NamedTuple):
    """One run of a lookup, a matmul or a sum."""

    identity: Identity
    value: np.ndarray
    terms: int
    """Number of terms in each of its sums."""
    update: float
    """The size of ΔW·x, if it is a product W·x with a weight that has changed by ΔW."""


@dataclass(eq=False, repr=False)
class Node:
    """An array of the program, and how it was computed."""

    primitive: str = ""
    operands: Sequence["Node"] = ()
    entries: int = 1
    is_float: bool = True
    has_data: bool = False
    weights: tuple[str, ...] = ()
    """The trained weights from which it was computed. An activation has those of its last layer."""
    operand_sizes: Sequence[float] = ()
    """The root mean square of each operand of a contraction, a product or a quotient."""
    contraction: Contraction | None = None
    kernel: str | None = None
    """The place of the operation, if it hides its contractions."""
    users: list["Node"] = field(default_factory=list)
    """The nodes that read it, and that the program's results need."""

    @property
    def is_activation(self) -> bool:
        return self.has_data and bool(self.weights)

    @property
    def is_weight(self) -> bool:
        return not self.has_data and bool(self.weights)


class Operand(NamedTuple):
    """A node with its value, which lives only as long as the program needs it."""

    value: jax.Array
    node: Node
    initial: jax.Array | None = None
    """The value of a weight before the first step, or that of a product with that weight."""

    def row(self, index: int) -> "Operand":
        return Operand(
            self.value[index], self.node, None if self.initial is None else self.initial[index]
        )


class Recording:
    """The operations of one run of a program, on which its results depend."""

    def __init__(self, program: Jaxpr, inputs: Sequence[Operand]):
        self._recorded: list[Node] = []
        self._calls: list[int] = []  # the equations around the present one, by their `id`
        self._identities: dict[tuple[int, ...], Identity] = {}
        self._counts = Counter[Identity]()
        self.outputs = self._evaluate(program, inputs)
        """The program's results."""
        self.results = {output.node for output in self.outputs}
        for node in reversed(self._recorded):
            if node.users or node in self.results:
                for operand in dict.fromkeys(node.operands):
                    operand.users.append(node)
        self.nodes = [node for node in self._recorded if node.users or node in self.results]
        """The nodes in the order of their computation."""

    def _evaluate(self, program: Jaxpr, inputs: Sequence[Operand]) -> list[Operand]:
        constants = dict(zip(program.constvars, program.consts, strict=True))

        def constant(atom: Var | core.Literal) -> Operand:
            if isinstance(atom, core.Literal):
                return Operand(jnp.asarray(atom.val, atom.aval.dtype), Node())  # type: ignore[attr-defined]
            return Operand(constants[atom], Node())

        return follow(program, inputs, self._results, constant)

    def _results(self, equation: JaxprEqn, operands: list[Operand]) -> list[Operand]:
        self._calls.append(id(equation))
        results = self._run(equation, operands)
        self._calls.pop()
        return results

    def _run(self, equation: JaxprEqn, operands: list[Operand]) -> list[Operand]:
        primitive = equation.primitive
        options = equation.params
        if primitive.name in (*CALLS, *CUSTOM, *OTHER_CALLS):
            return self._evaluate(options.get("jaxpr") or options["call_jaxpr"], operands)
        if primitive.name == "cond":
            return self._evaluate(options["branches"][int(operands[0].value)], operands[1:])
        if primitive.name == "scan":
            return self._scan(equation, operands)
        if primitive.name == "while":
            return self._while(equation, operands)
        if primitive.name == "sharding_constraint":  # one device has all values
            return operands
        values = bind(equation, [operand.value for operand in operands])
        results = [self._result(equation, operands, value) for value in values]
        is_of_weights = any(result.node.is_weight for result in results)  # as in a transposition
        may_be_summed = primitive.name in ("mul", *COPIES)
        if not (is_of_weights or may_be_summed):
            return results
        # Only copies pass on the initial value of an activation, so that it is one weight's.
        counted = [x.initial if x.node.is_weight or len(operands) == 1 else None for x in operands]
        if all(initial is None for initial in counted):
            return results
        before = [x.value if old is None else old for x, old in zip(operands, counted, strict=True)]
        initials = bind(equation, before)
        return [x._replace(initial=old) for x, old in zip(results, initials, strict=True)]

    def _scan(self, equation: JaxprEqn, operands: list[Operand]) -> list[Operand]:
        [body] = bodies_of(equation)
        constants, carry, stacks = body.split(operands)
        order = -1 if equation.params["reverse"] else 1
        rows = []
        for index in range(body.times)[::order]:
            row = [stack.row(index) for stack in stacks]
            results = self._evaluate(equation.params["jaxpr"], [*constants, *carry, *row])
            carry = results[: body.num_carried]
            rows.append(results[body.num_carried :])
        stacked = [
            self._record("stack", column, jnp.stack([x.value for x in column]))
            for column in zip(*rows[::order], strict=True)
        ]
        return [*carry, *stacked]

    def _while(self, equation: JaxprEqn, operands: list[Operand]) -> list[Operand]:
        [body] = bodies_of(equation)
        constants, carry, _ = body.split(operands)
        of_test = condition_of(equation).inputs(operands)[: -len(carry)]
        while self._evaluate(equation.params["cond_jaxpr"], [*of_test, *carry])[0].value.any():
            carry = self._evaluate(equation.params["body_jaxpr"], [*constants, *carry])
        return carry

    def _record(self, primitive: str, operands: Sequence[Operand], value: jax.Array) -> Operand:
        nodes = [operand.node for operand in operands]
        node = Node(
            primitive,
            nodes,
            entries=math.prod(value.shape),
            is_float=jax.dtypes.issubdtype(value.dtype, jnp.inexact),
            has_data=any(operand.has_data for operand in nodes),
        )
        if node.is_float:
            activations = [operand for operand in nodes if operand.is_activation]
            sources = activations[-1:] or nodes
            node.weights = tuple(dict.fromkeys(name for x in sources for name in x.weights))
        self._recorded.append(node)
        return Operand(value, node)

    def _result(self, equation: JaxprEqn, operands: list[Operand], value: jax.Array) -> Operand:
        """Returns a result of an equation without a body."""
        name = equation.primitive.name
        result = self._record(name, operands, value)
        node = result.node
        if not node.is_activation:
            return result
        if name in ("mul", "div", "reduce_sum", *MATMULS):
            node.operand_sizes = [size_of(operand.value) for operand in operands[:2]]

        if name in ("gather", "dynamic_slice") and node.operands[0].is_weight:
            if sum(size > 1 for size in equation.params["slice_sizes"]) > 1:
                node.has_data = False  # the data chooses an expert's matrix, which stays a weight
            else:
                self._contract(equation, operands, result, "lookup", node.operands[:1])
        elif name in MATMULS:
            self._contract(equation, operands, result, "matmul", node.operands[:2])
        elif name == "reduce_sum":
            self._contract(equation, operands, result, "sum", _factors_of(node.operands[0]))
        elif _hides_contractions(equation):
            node.kernel = place_of(equation) or name
        return result

    def _contract(
        self,
        equation: JaxprEqn,
        operands: Sequence[Operand],
        result: Operand,
        form: Form,
        factors: Sequence[Node],
    ) -> None:
        """Names a contraction after its weight or its `factors`, and keeps its value."""
        weight = next((factor for factor in factors if factor.is_weight), None)
        if weight is not None:
            result.node.weights = weight.weights
        named = [weight] if weight else [factor for factor in factors if factor.weights]
        name = " × ".join(" + ".join(factor.weights) for factor in named)
        calls = tuple(self._calls)  # all iterations of a loop have one identity
        if calls not in self._identities:
            first = Identity(form, name, has_weight=weight is not None)
            self._identities[calls] = first._replace(number=self._counts[first])
            self._counts[first] += 1
        update = math.nan if form == "lookup" else _size_of_update(equation, operands)
        result.node.contraction = Contraction(
            self._identities[calls], as_vector(result.value), terms_of(equation), update
        )


def _size_of_update(contraction: JaxprEqn, operands: Sequence[Operand]) -> float:
    """Returns the size of ΔW·x for a matmul with a weight, or for the sum of a product with one."""
    for side, operand in enumerate(operands):
        if operand.initial is not None and (operand.node.is_weight or len(operands) == 1):
            values = [each.value for each in operands]
            values[side] = operand.value - operand.initial
            return size_of(bind(contraction, values)[0])
    return math.nan


def _factors_of(node: Node) -> Sequence[Node]:
    """Returns the two factors of an elementwise product, or else the array itself."""
    while node.primitive in COPIES:
        node = node.operands[0]
    return node.operands if node.primitive == "mul" else [node]


def _hides_contractions(equation: JaxprEqn) -> bool:
    inner = {each.primitive.name for each in with_nested([equation])}
    return is_kernel(equation) or not inner.isdisjoint((*MATMULS, "reduce_sum"))


def as_vector(array: jax.Array) -> np.ndarray:
    """Returns the entries of an array on the host, with at least 32 bits."""
    return np.asarray(array, jnp.promote_types(array.dtype, jnp.float32)).ravel()


def size_of(array: jax.Array | np.ndarray) -> float:
    """Returns the root mean square of an array's entries."""
    magnitudes = np.abs(np.asarray(array)).astype(np.float64)
    return math.sqrt(np.square(magnitudes).sum() / max(magnitudes.size, 1))
