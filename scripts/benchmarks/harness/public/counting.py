"""Counts FLOPs, weights and saved activations in a traced step. No estimate of ours plays a part.

Stages run one program, whose loops and branches depend on the stage's number and on tables. So the
counter follows each stage through the program, and computes only the values that decide its way.
Matmuls and convolutions count. Work outside of the pipeline counts for every stage.
"""

import math
import sys
from collections.abc import Callable, Iterator, Sequence
from functools import cache, partial

import jax
import numpy as np
from jax.extend.core import ClosedJaxpr, Jaxpr, JaxprEqn, Literal, Var, jaxprs_in_params

from harness.public.programs import has_pipeline
from research.parallel.jaxprs.bodies import Body, bodies_of, condition_of
from research.parallel.jaxprs.graph import needed_for
from research.parallel.jaxprs.primitives import WITH_BODIES
from research.parallel.jaxprs.rewriting import equations_of, pruned

Lazy = Callable[[], np.ndarray]
"""Returns a value that is computed at its first use."""
_IDENTITIES = "sharding_constraint", "optimization_barrier", "pvary", "reshard", "name"


class _DependsOnDataError(ValueError):
    """A value needs the weights or the batch."""


def flops_by_stage(step: ClosedJaxpr, stages: int) -> list[float]:
    """Returns the FLOPs of each stage. A branch that data choose counts as the most costly one."""
    # A value of the last tick is computed through all earlier ticks.
    sys.setrecursionlimit(max(sys.getrecursionlimit(), 20_000))
    jaxpr = _without_dead_code(step)
    inputs = [partial(np.asarray, constant) for constant in step.consts]
    inputs += [_unknown] * len(step.in_avals)
    flops = [_Execution(jaxpr, inputs, stage).flops() for stage in range(stages)]
    for function in _producers, _sorted_work:
        function.cache_clear()
    return flops


def weights_of_a_stage(step: ClosedJaxpr) -> int | None:
    """Returns the number of weights whose gradients a stage returns (None: no pipeline)."""
    sizes = [
        sum(output.aval.size for output in equation.params["jaxpr"].outvars)
        for equation in equations_of(step)
        if equation.primitive.name == "shard_map" and has_pipeline(equation.params["jaxpr"])
    ]
    return max(sizes, default=None)


def saved_bytes(step: ClosedJaxpr, num_arrays: int) -> int:
    """Returns the bytes of the activations that are live after the last matmul of the loss.

    The loss is the first result of `step`, and the batch is its last `num_arrays` inputs.
    """
    jaxpr = _without_dead_code(step)
    return _saved_bytes(jaxpr, jaxpr.outvars[:1], set(jaxpr.invars[-num_arrays:]))


def _saved_bytes(jaxpr: Jaxpr, loss: Sequence[Var], batch: set[Var]) -> int:
    forward = needed_for(jaxpr.eqns, loss)
    last = next(each for each in reversed(forward) if _flops_of(each) != 0)
    end = 1 + [*map(id, jaxpr.eqns)].index(id(last))
    batch = set(batch)
    of_batch = set(batch)
    for equation in jaxpr.eqns[:end]:
        call = equation.params.get("call_jaxpr")
        if call and [*call.jaxpr.outvars] == [*call.jaxpr.invars]:  # weights pass it with the batch
            same = dict(zip(equation.outvars, equation.invars, strict=True))
            for known in batch, of_batch:
                known |= {new for new, old in same.items() if isinstance(old, Var) and old in known}
        elif not of_batch.isdisjoint(_read_by([equation])):
            of_batch.update(equation.outvars)
    if any(_flops_of(each) != 0 for each in jaxpr.eqns[end:]):
        saved = (of_batch - batch) & _read_by(jaxpr.eqns[end:])
        return sum(array.aval.size * array.aval.dtype.itemsize for array in saved)

    [body] = _bodies(last)  # a call that has both passes
    needed = {*loss, *_read_by(forward)}
    outputs = zip(body.jaxpr.outvars, last.outvars, strict=True)
    inputs = zip(body.jaxpr.invars, last.invars, strict=True)
    return _saved_bytes(
        body.jaxpr,
        loss=[inner for inner, outer in outputs if outer in needed],
        batch={inner for inner, outer in inputs if isinstance(outer, Var) and outer in of_batch},
    )


def _read_by(equations: Sequence[JaxprEqn]) -> set[Var]:
    return {atom for equation in equations for atom in equation.invars if isinstance(atom, Var)}


def _without_dead_code(step: ClosedJaxpr) -> Jaxpr:
    """Returns what XLA would keep. The constants become the first inputs."""
    jaxpr = step.jaxpr
    names = jaxpr.debug_info.with_unknown_names()
    inputs = [*jaxpr.constvars, *jaxpr.invars]
    opened = Jaxpr([], inputs, jaxpr.outvars, jaxpr.eqns, jaxpr.effects, names)
    kept, _ = pruned(opened, instantiate=True)
    return kept


def _bodies(equation: JaxprEqn) -> list[Body]:
    return bodies_of(equation, kinds=[equation.primitive.name])


def _flops_of(equation: JaxprEqn) -> float | None:
    """Returns the FLOPs of an equation, or None if they depend on the values of its operands."""
    name = equation.primitive.name
    options = equation.params
    if name in ("dot_general", "ragged_dot_general"):
        ragged = options.get("ragged_dot_dimension_numbers")
        (summed, _), _ = ragged.dot_dimension_numbers if ragged else options["dimension_numbers"]
        terms = math.prod(equation.invars[0].aval.shape[axis] for axis in summed)
        return 2 * terms * equation.outvars[0].aval.size
    if name == "conv_general_dilated":
        kernel = equation.invars[1].aval
        terms = kernel.size / kernel.shape[options["dimension_numbers"].rhs_spec[0]]
        # The zeros between the pixels of a transposed convolution cost nothing.
        return 2 * terms * equation.outvars[0].aval.size / math.prod(options["lhs_dilation"])
    if name.startswith(("dot_product_attention", "pallas_call")):
        raise NotImplementedError(f"the counter does not know the FLOPs of {name}")
    inner = [_fixed_flops(jaxpr) for jaxpr in jaxprs_in_params(options)]
    if None in inner or (name in ("while", "cond") and any(inner)):
        return None
    return sum(inner) * (options["length"] if name == "scan" else 1)


@cache
def _sorted_work(jaxpr: Jaxpr) -> tuple[float, list[JaxprEqn]]:
    """Returns the FLOPs that every run has, and the equations whose FLOPs depend on values."""
    counts = [(equation, _flops_of(equation)) for equation in jaxpr.eqns]
    fixed = sum(flops or 0 for _, flops in counts)
    return fixed, [equation for equation, flops in counts if flops is None]


def _fixed_flops(jaxpr: Jaxpr) -> float | None:
    fixed, varying = _sorted_work(jaxpr)
    return None if varying else fixed


@cache
def _producers(jaxpr: Jaxpr) -> dict[Var, JaxprEqn]:
    return {result: equation for equation in jaxpr.eqns for result in equation.outvars}


def _unknown() -> np.ndarray:
    raise _DependsOnDataError("the length of a loop depends on the data")


def _row(stack: Lazy, number: int) -> np.ndarray:
    return stack()[number]


class _Execution:
    """One run of a program on one stage."""

    def __init__(self, jaxpr: Jaxpr, inputs: Sequence[Lazy], stage: int):
        self._jaxpr = jaxpr
        self._stage = stage
        self._inputs = dict(zip([*jaxpr.constvars, *jaxpr.invars], inputs, strict=True))
        self._values: dict[Var, np.ndarray] = {}
        self._inner: dict[int, list[_Execution]] = {}

    def flops(self) -> float:
        total, varying = _sorted_work(self._jaxpr)
        for equation in varying:
            try:
                runs = self._runs(equation)
            except _DependsOnDataError:
                if equation.primitive.name != "cond":
                    raise
                operands = self._lazy(equation.invars)
                branches = [self._call(body, body.inputs(operands)) for body in _bodies(equation)]
                runs = [max(branches, key=_Execution.flops)]
            total += sum(run.flops() for run in runs)
        return total

    def output(self, number: int) -> np.ndarray:
        return self._value(self._jaxpr.outvars[number])

    def _lazy(self, atoms: Sequence[Var | Literal]) -> list[Lazy]:
        return [partial(self._value, atom) for atom in atoms]

    def _call(self, body: Body, inputs: Sequence[Lazy]) -> "_Execution":
        return _Execution(body.jaxpr, inputs, self._stage)

    def _runs(self, equation: JaxprEqn) -> list["_Execution"]:
        """Returns each run of a body of this `equation`."""
        if id(equation) not in self._inner:
            self._inner[id(equation)] = list(self._follow(equation))
        return self._inner[id(equation)]

    def _follow(self, equation: JaxprEqn) -> Iterator["_Execution"]:
        name = equation.primitive.name
        operands = self._lazy(equation.invars)
        body = _bodies(equation)[int(operands[0]()) if name == "cond" else 0]
        constants, carry, stacks = body.split(operands)
        if name == "scan":
            for number in range(body.times)[:: -1 if equation.params["reverse"] else 1]:
                rows = [partial(_row, stack, number) for stack in stacks]
                run = self._call(body, constants + carry + rows)
                carry = run._lazy(body.jaxpr.outvars[: len(carry)])
                yield run
        elif name == "while":
            of_test = operands[: equation.params["cond_nconsts"]]
            while self._call(condition_of(equation), of_test + carry).output(0):
                run = self._call(body, constants + carry)
                carry = run._lazy(body.jaxpr.outvars)
                yield run
        elif name == "shard_map":
            pairs = zip(constants, body.jaxpr.invars, strict=True)
            yield self._call(body, [partial(self._shard, *pair) for pair in pairs])
        else:
            closure = getattr(equation.params.get("jaxpr"), "consts", ())
            yield self._call(body, [partial(np.asarray, array) for array in closure] + constants)

    def _shard(self, whole: Lazy, inner: Var) -> np.ndarray:
        array = whole()
        for axis, size in enumerate(inner.aval.shape):
            if size < array.shape[axis]:
                array = np.split(array, array.shape[axis] // size, axis)[self._stage]
        return array

    def _value(self, atom: Var | Literal) -> np.ndarray:
        if isinstance(atom, Literal):
            return np.asarray(atom.val, atom.aval.dtype)
        if atom not in self._values:
            is_input = atom in self._inputs
            self._values[atom] = self._inputs[atom]() if is_input else self._compute(atom)
        return self._values[atom]

    def _compute(self, result: Var) -> np.ndarray:
        equation = _producers(self._jaxpr)[result]
        number = equation.outvars.index(result)
        name = equation.primitive.name
        if name in _IDENTITIES:
            return self._value(equation.invars[number])
        if name in (*WITH_BODIES, "shard_map"):
            body = _bodies(equation)[0]
            runs = self._runs(equation)
            if name == "scan" and number >= body.num_carried:
                rows = np.stack([run.output(number) for run in runs])
                return rows[::-1] if equation.params["reverse"] else rows
            if runs:
                return runs[-1].output(number)
            return self._value(body.split(equation.invars).carry[number])
        operands = [self._value(atom) for atom in equation.invars]
        options = {key: None if "sharding" in key else v for key, v in equation.params.items()}
        results = equation.primitive.bind(*operands, **options)
        return np.asarray(jax.tree.leaves(results)[number])
