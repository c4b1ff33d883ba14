"""Lists the matmuls of a traced loss, with all that their cost in a step depends on.

    h = norm(x) @ up          1 backward matmul for x, and 1 for `up` unless it is frozen
    s = q @ k.T               scores: they and the next matmul will be one fused kernel
    z = h @ head              logits: a device will hold only a chunk of them

It reads the forward pass as the user has written it. All sizes are those of the whole batch.
"""

from collections.abc import Iterator, Sequence
from itertools import compress
from typing import Literal, NamedTuple

from jax.extend.core import Jaxpr, JaxprEqn, Var

from research.parallel.dimensions.rules import shape
from research.parallel.dimensions.steps import variables
from research.parallel.dimensions.work import work_of
from research.parallel.jaxprs.bodies import Body, bodies_of
from research.parallel.jaxprs.primitives import CUSTOM, MATMULS, PLAIN_CALLS
from research.parallel.jaxprs.rewriting import connected, shape_of
from research.parallel.jaxprs.widening import is_narrow
from research.parallel.layer_stacks.remat import REMAT_POLICIES, Policy
from research.parallel.pipelines.flat import flattened
from research.parallel.pipelines.recomputation import saved_bytes

Role = Literal["plain", "scores", "attended", "logits"]
"""`scores` and `attended` are the two matmuls of an attention."""


class Place(NamedTuple):
    """The calls around an equation."""

    times: int = 1
    """How often the loops around it run."""
    policy: Policy | None = None
    """The policy of the user's own `jax.checkpoint` around it, if there is one."""


class Matmul(NamedTuple):
    """A matmul or a convolution of the batch. Its sizes include all runs of the loops around it."""

    role: Role
    multiplications: int
    """Number of multiplications in the forward pass."""
    is_masked: bool
    """Whether it belongs to an attention with a mask, which is assumed to hide half of the keys."""
    gradients: int
    """Number of matmuls in its backward pass: 0, 1 or 2."""
    itemsize: int
    """Bytes of a stored value. With 16 bits in its operands, its result is rounded too."""
    input_bytes: int
    """The size of the operands that depend on the batch."""
    result_values: int
    residual_bytes: int
    """The size of all that JAX saves without remat, since the matmul before it."""
    saved_by: frozenset[str]
    """The values of `remat` that save its result. `own` is the user's own checkpoint."""
    weights: frozenset[int]
    """The numbers of the weights that it reads."""
    keys: int
    """Number of tokens in the rows of an attention's scores, and 0 for other matmuls."""
    place: Place

    @property
    def flops(self) -> int:
        return self.multiplications if self.is_masked else 2 * self.multiplications

    @property
    def is_narrow(self) -> bool:
        return self.itemsize == 2

    @property
    def is_attention(self) -> bool:
        return self.role in ("scores", "attended")

    @property
    def result_bytes(self) -> int:
        return self.result_values * self.itemsize


class _Flow(NamedTuple):
    """The dependencies of a program's values."""

    data: set[Var]
    """The values that depend on the batch."""
    weights: dict[Var, frozenset[int]]
    """The numbers of the weights behind each other value."""
    varying: set[Var]
    """The values that get a gradient."""


def matmuls_of(
    program: Jaxpr, num_trained: int, num_weights: int, rounds: bool
) -> Iterator[Matmul]:
    """Yields the matmuls of a `program`, whose first inputs are the weights, beginning with the
    trained ones. With `rounds`, a rewrite will give the matmuls 16 bits."""
    weights = {weight: frozenset([n]) for n, weight in enumerate(program.invars[:num_weights])}
    flow = _Flow({*program.invars[num_weights:]}, weights, {*program.invars[:num_trained]})
    return _matmuls(program, flow, [True] * len(program.outvars), Place(), rounds)


def _matmuls(
    program: Jaxpr, inputs: _Flow, has_gradient: Sequence[bool], place: Place, rounds: bool
) -> Iterator[Matmul]:
    """`has_gradient` says which outputs of the `program` the loss is differentiated by."""
    flat = flattened(program, (*PLAIN_CALLS, *CUSTOM), keeps_functions_of_jax=False)
    equations = flat.equations
    varying = connected(equations, inputs.varying)
    varying &= connected(equations, compress(flat.outputs, has_gradient), backward=True)
    flow = _followed(equations, inputs._replace(varying=varying))

    softmaxes = _softmaxes(equations, flow)
    in_softmax = {id(each) for softmax in softmaxes.values() for each in softmax.equations}
    saving = [
        equation
        for equation in equations
        if id(equation) not in in_softmax
        and not bodies_of(equation)
        and not varying.isdisjoint(equation.outvars)
    ]
    residuals = dict(zip(map(id, saving), saved_bytes(saving, flow.data), strict=True))

    residual_bytes = 0
    for equation in equations:
        residual_bytes += residuals.get(id(equation), 0)
        for body in bodies_of(equation):
            inner = _entered(equation, body, flow)
            has_gradient = [result in varying for result in equation.outvars]
            yield from _matmuls(body.jaxpr, inner, has_gradient, _in(equation, body, place), rounds)
        if _is_matmul(equation) and not flow.data.isdisjoint(equation.outvars):
            matmul = _matmul(equation, flow, softmaxes.get(id(equation)), place, rounds)
            yield matmul._replace(residual_bytes=place.times * residual_bytes)
            residual_bytes = 0


def _is_matmul(equation: JaxprEqn) -> bool:
    name = equation.primitive.name
    return name in MATMULS or name.startswith("dot_product_attention_fwd")


def _followed(equations: Sequence[JaxprEqn], inputs: _Flow) -> _Flow:
    """Returns the flow of all values, given that of the `inputs`."""
    data = set(inputs.data)
    weights = dict(inputs.weights)
    for equation in equations:
        operands = variables(equation.invars)
        if not data.isdisjoint(operands):
            data.update(equation.outvars)
        elif sources := [weights[operand] for operand in operands if operand in weights]:
            weights.update(dict.fromkeys(equation.outvars, frozenset[int]().union(*sources)))
    return _Flow(data, weights, inputs.varying)


def _entered(call: JaxprEqn, body: Body, flow: _Flow) -> _Flow:
    """Returns the flow of the inputs of a `body`. A carry is like the result that it becomes."""
    constants, carry, stacks = body.split(call.invars)
    outer = *constants, *call.outvars[: len(carry)], *stacks
    pairs = [
        (inner, atom)
        for inner, atom in zip(body.jaxpr.invars, outer, strict=True)
        if isinstance(atom, Var)
    ]
    return _Flow(
        data={inner for inner, atom in pairs if atom in flow.data},
        weights={inner: flow.weights[atom] for inner, atom in pairs if atom in flow.weights},
        varying={inner for inner, atom in pairs if atom in flow.varying},
    )


def _in(call: JaxprEqn, body: Body, place: Place) -> Place:
    policy = place.policy
    if call.primitive.name == "remat2":
        policy = call.params["policy"] or REMAT_POLICIES["full"]
    return Place(place.times * body.times, policy)


class _Softmax(NamedTuple):
    """The equations that are as large as the result of a matmul, and include an `exp`."""

    first: JaxprEqn
    equations: list[JaxprEqn]
    """The equations end with the second matmul of an attention, which logits do not have."""

    @property
    def is_attention(self) -> bool:
        return _is_matmul(self.equations[-1])

    def has(self, primitive: str) -> bool:
        return any(equation.primitive.name == primitive for equation in self.equations)


def _softmaxes(equations: Sequence[JaxprEqn], flow: _Flow) -> dict[int, _Softmax]:
    """Returns the attentions and the logits, by the `id` of each of their matmuls."""
    begun: list[_Softmax] = []
    owners: dict[Var, _Softmax] = {}
    for equation in equations:
        owned = [operand for operand in variables(equation.invars) if operand in owners]
        owner = owners[max(owned, key=_size)] if owned else None
        if owner is not None:
            owner.equations.append(equation)
        if equation.primitive.name in MATMULS:
            begun.append(_Softmax(equation, []))
            owners[equation.outvars[0]] = begun[-1]
        elif owner is not None:
            size = _size(owner.first.outvars[0])
            owners |= {result: owner for result in equation.outvars if _size(result) >= size}

    found: dict[int, _Softmax] = {}
    for softmax in begun:
        if not (softmax.has("exp") and softmax.has("reduce_sum")):
            continue
        if not softmax.is_attention:
            found[id(softmax.first)] = softmax
        elif flow.data.issuperset(variables(softmax.first.invars)):
            found[id(softmax.first)] = found[id(softmax.equations[-1])] = softmax
    return found


def _matmul(
    equation: JaxprEqn, flow: _Flow, softmax: _Softmax | None, place: Place, rounds: bool
) -> Matmul:
    factors = variables(equation.invars[:2])
    result = equation.outvars[0]
    role: Role = "plain" if equation.primitive.name in MATMULS else "attended"
    is_masked = False
    keys = 0
    if softmax is not None and softmax.is_attention:
        role = "scores" if equation is softmax.first else "attended"
        keys = max(shape(softmax.first.outvars[0]))
        is_masked = softmax.has("select_n")
    elif softmax is not None:
        role = "logits"

    narrow = rounds or any(is_narrow(shape_of(factor).dtype) for factor in factors)
    itemsize = 2 if narrow else shape_of(result).dtype.itemsize
    inputs = sum(_size(factor) for factor in factors if factor in flow.data)
    policies = REMAT_POLICIES | ({"own": place.policy} if place.policy else {})
    types = [atom.aval for atom in equation.invars]
    saved_by = {
        name
        for name, policy in policies.items()
        if policy(equation.primitive, *types, **equation.params)
    }
    gradients = sum(factor in flow.varying for factor in factors)
    return Matmul(
        role=role,
        multiplications=place.times * work_of(equation),
        is_masked=is_masked,
        gradients=gradients if result in flow.varying else 0,
        itemsize=itemsize,
        input_bytes=place.times * inputs * itemsize,
        result_values=place.times * _size(result),
        residual_bytes=0,
        saved_by=frozenset(saved_by),
        weights=frozenset[int]().union(*(flow.weights.get(factor, ()) for factor in factors)),
        keys=keys,
        place=place,
    )


def _size(array: Var) -> int:
    return getattr(array.aval, "size", 0)
