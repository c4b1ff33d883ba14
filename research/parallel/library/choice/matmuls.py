"""Lists the matmuls of a traced loss, with all that their cost in a step depends on.

    h = norm(x) @ up          1 backward matmul for x, and 1 for `up` unless it is frozen
    s = q @ k.T               scores: they and the next matmul will be one fused kernel
    z = h @ head              logits: a device will hold only a chunk of them

It reads the forward pass as the user has written it. All sizes are those of the whole batch.
"""

import math
from collections.abc import Iterator, Sequence
from itertools import compress
from typing import Literal, NamedTuple

from jax.extend.core import Jaxpr, JaxprEqn, Var

from research.parallel.dimensions.rules import shape
from research.parallel.dimensions.work import work_of
from research.parallel.jaxprs.bodies import Body, bodies_of
from research.parallel.jaxprs.graph import connected, flattened, variables
from research.parallel.jaxprs.primitives import CUSTOM, MATMULS, PLAIN_CALLS, WITH_BODIES
from research.parallel.jaxprs.rewriting import shape_of, size_of
from research.parallel.jaxprs.widening import is_narrow
from research.parallel.kernels.blockwise_attention import LONGEST_WHOLE
from research.parallel.layer_stacks.remat import REMAT_POLICIES, Policy, saves
from research.parallel.pipelines.recomputation import saved_bytes
from research.parallel.spmd.layout import axes_of_spec

Role = Literal["plain", "scores", "attended", "logits"]
"""`scores` and `attended` are the two matmuls of an attention."""


class Place(NamedTuple):
    """The calls around an equation."""

    times: int = 1
    """How often the loops around it run."""
    policy: Policy | None = None
    """The policy of the user's own `jax.checkpoint` around it, if there is one."""
    devices: int = 1
    """Number of devices that ran a `shard_map` around it in the trace, each on its own share."""
    repeated_over: frozenset[str] = frozenset()
    """The mesh axes that such a `shard_map` takes over, but along which it splits no input."""
    has_unknown_length: bool = False
    """Whether a `while` lies around it, which counts as one iteration."""

    @property
    def runs(self) -> int:
        return self.times * self.devices


class Attention(NamedTuple):
    """The form of an attention, on which its kernel depends."""

    keys: int
    width: int
    """Number of features in a head."""
    has_cap: bool


class Matmul(NamedTuple):
    """A matmul or a convolution of the batch. Its sizes include all runs of the loops around it."""

    role: Role
    multiplications: int
    """Number of multiplications in the forward pass."""
    is_masked: bool
    """Whether it belongs to an attention with a mask, which is assumed to hide half of the keys."""
    is_grouped: bool
    """Whether each group of its rows meets another matrix, as in `ragged_dot`."""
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
    attention: Attention | None
    """The attention to which it belongs, unless the user calls cuDNN."""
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
    def is_long(self) -> bool:
        """Whether it belongs to an attention that never stores all of its scores."""
        return self.attention is not None and self.attention.keys > LONGEST_WHOLE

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
        and not bodies_of(equation, (*WITH_BODIES, "shard_map"))
        and not varying.isdisjoint(equation.outvars)
    ]
    residuals = dict(zip(map(id, saving), saved_bytes(saving, flow.data), strict=True))

    residual_bytes = 0
    for equation in equations:
        residual_bytes += residuals.get(id(equation), 0)
        for body in bodies_of(equation, (*WITH_BODIES, "shard_map")):
            inner = _entered(equation, body, flow)
            has_gradient = [result in varying for result in equation.outvars]
            yield from _matmuls(body.jaxpr, inner, has_gradient, _in(equation, body, place), rounds)
        if _is_matmul(equation) and not flow.data.isdisjoint(equation.outvars):
            matmul = _matmul(equation, flow, softmaxes.get(id(equation)), place, rounds)
            yield matmul._replace(residual_bytes=place.runs * residual_bytes)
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
    name = call.primitive.name
    if name == "remat2":
        return place._replace(policy=call.params["policy"] or REMAT_POLICIES["full"])
    if name == "while":
        return place._replace(has_unknown_length=True)
    if name != "shard_map":
        return place._replace(times=place.times * body.times)
    split = {axis for spec in call.params["in_specs"] for axis in axes_of_spec(spec)}
    devices = math.prod(call.params["mesh"].shape[axis] for axis in split)
    repeated_over = place.repeated_over | (call.params["newly_manual_axes"] - split)
    return place._replace(devices=place.devices * devices, repeated_over=repeated_over)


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
        owner = owners[max(owned, key=size_of)] if owned else None
        if owner is not None:
            owner.equations.append(equation)
        if equation.primitive.name in MATMULS:
            begun.append(_Softmax(equation, []))
            owners[equation.outvars[0]] = begun[-1]
        elif owner is not None:
            size = size_of(owner.first.outvars[0])
            owners |= {result: owner for result in equation.outvars if size_of(result) >= size}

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
    is_masked = "CAUSAL" in str(equation.params.get("mask_type"))  # the user calls cuDNN
    attention = None
    if softmax is not None and softmax.is_attention:
        role = "scores" if equation is softmax.first else "attended"
        scores = softmax.first.outvars[0]
        width = work_of(softmax.first) // size_of(scores)
        attention = Attention(max(shape(scores)), width, has_cap=softmax.has("tanh"))
        is_masked = softmax.has("select_n")
    elif softmax is not None:
        role = "logits"

    narrow = rounds or any(is_narrow(shape_of(factor).dtype) for factor in factors)
    itemsize = 2 if narrow else shape_of(result).dtype.itemsize
    inputs = sum(size_of(factor) for factor in factors if factor in flow.data)
    policies = REMAT_POLICIES | ({"own": place.policy} if place.policy else {})
    saved_by = {name for name, policy in policies.items() if saves(policy, equation)}
    gradients = sum(factor in flow.varying for factor in factors)
    return Matmul(
        role=role,
        multiplications=place.runs * work_of(equation),
        is_masked=is_masked,
        is_grouped=equation.primitive.name == "ragged_dot_general",
        gradients=gradients if result in flow.varying else 0,
        itemsize=itemsize,
        input_bytes=place.runs * inputs * itemsize,
        result_values=place.runs * size_of(result),
        residual_bytes=0,
        saved_by=frozenset(saved_by),
        weights=frozenset[int]().union(*(flow.weights.get(factor, ()) for factor in factors)),
        attention=attention,
        place=place,
    )
