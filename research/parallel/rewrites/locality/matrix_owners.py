"""Gives each matrix of a user's optimizer an owner, in a step and in a run.

    for each layer:                       s = stack of all g                 [layers, m/f, n]
        u = newton_schulz g        ->     s = all-to-all s                   [layers/f, m, n]
                                          u = vmap(newton_schulz) s
                                          u = all-to-all u                   [layers, m/f, n]

Left alone, XLA splits each matmul of the iteration, and sends the matrix and its Gram matrix every
time. A *job* is a loop, a call or a decomposition whose only large operand is shaped like a weight,
and which multiplies that matrix with itself or decomposes it. No name of an optimizer counts.
`vmap` and constraints keep every value, so a doubtful job can cost only time and messages.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple, cast

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var, jaxprs_in_params

from research.hosts.system import jax_internals
from research.parallel.dimensions.execution import run
from research.parallel.dimensions.proof import Options, Proof
from research.parallel.dimensions.rules import OF_MATRICES, shape
from research.parallel.dimensions.splits import Split
from research.parallel.dimensions.steps import Part, Program, Value
from research.parallel.dimensions.work import work_of
from research.parallel.jaxprs.graph import variables
from research.parallel.jaxprs.primitives import CONTROL_FLOW, PLAIN_CALLS
from research.parallel.jaxprs.rewriting import Atom, equations_of, inlined, with_bodies
from research.parallel.jaxprs.running import bind
from research.parallel.pipelines.kinds import Form, form_of
from research.parallel.spmd.layout import axes_of_spec, sharding_of_array
from research.parallel.weight_rules.optimizer_sharding import (
    AT_OWNERS,
    Move,
    from_owners,
    moves_to_owners,
    to_owners,
)

Arrays = list[jax.Array]
Specs = dict[tuple[int, ...], jax.P]
"""The sharding of a stack [layers, m, n] by (m, n), for the weights and their transposes."""

DEVICES_PER_MATRIX = 4
"""Number of devices for each matrix up to which owners pay, although the other devices wait."""


class _Job(NamedTuple):
    """An equation that needs whole matrices."""

    equation: JaxprEqn
    operand: int
    """The position of its matrix [m, n], or of its stack [layers, m, n]."""
    spec: jax.P
    """The sharding of that operand as a stack, if it lies like its weight."""

    @property
    def matrices(self) -> Atom:
        return self.equation.invars[self.operand]

    @property
    def num_matrices(self) -> int:
        return math.prod(shape(self.matrices)[:-2])


def with_owners(weights: Sequence[jax.ShapeDtypeStruct], program: Jaxpr) -> Jaxpr:
    """Returns a step's `program` with owners for its jobs, given the shards of the `weights`."""
    specs: Specs = {}
    for weight in weights:
        spec = (*sharding_of_array(weight).spec, *[None] * weight.ndim)[: weight.ndim]
        if weight.ndim >= 2 and _devices(jax.P(*spec[-2:])) > 1:
            *_, rows, columns = weight.shape
            layers = spec[0] if weight.ndim > 2 else None
            specs.setdefault((rows, columns), jax.P(layers, spec[-2], spec[-1]))
            specs.setdefault((columns, rows), jax.P(layers, spec[-1], spec[-2]))
    return _in_program(specs, program) if specs else program


def _devices(spec: jax.P) -> int:
    mesh = jax.sharding.get_abstract_mesh()
    return math.prod(mesh.shape[axis] for axis in axes_of_spec(spec))


def _in_program(specs: Specs, program: Jaxpr) -> Jaxpr:
    """Returns the same object if no job gets owners. Otherwise the jobs that do not depend on each
    other run side by side, after all their operands and before all their readers."""
    others: dict[int, list[JaxprEqn]] = defaultdict(list)
    jobs: dict[int, list[_Job]] = defaultdict(list)
    jobs_before: dict[Var, int] = {}  # on the longest path to a value
    last_effect = 0
    is_changed = False
    for equation in program.eqns:
        level = max((jobs_before.get(v, 0) for v in variables(equation.invars)), default=0)
        if job := _as_job(specs, equation):
            jobs[level].append(job)
            level += 1
        else:
            if equation.effects:  # they keep their order
                level = max(level, last_effect)
                last_effect = level
            others[level].append(_in_bodies(specs, equation))
            is_changed |= others[level][-1] is not equation
        jobs_before |= dict.fromkeys(equation.outvars, level)

    equations = []
    for level in range(len(jobs) + 1):
        equations += others[level]
        for alike in _groups(jobs.get(level, [])):
            replacement = _at_owners(alike)
            equations += replacement or [job.equation for job in alike]
            is_changed |= replacement is not None
    if not is_changed:
        return program
    return program.replace(eqns=equations)


def _in_bodies(specs: Specs, equation: JaxprEqn) -> JaxprEqn:
    """Returns a loop, a call or a condition with owners, as for `MultiSteps` or a scan of steps."""
    if equation.primitive.name not in (*PLAIN_CALLS, *CONTROL_FLOW) or _is_left_alone(equation):
        return equation
    return with_bodies(equation, partial(_in_program, specs))


def _is_left_alone(equation: JaxprEqn) -> bool:
    """Returns whether one of our optimizers has sent the operands to their owners already, or the
    equation belongs to the passes of the model, which gather their weights anyway."""
    scopes = jax_internals.scopes_of(equation)
    return AT_OWNERS in scopes or "jvp(" in scopes


def _as_job(specs: Specs, equation: JaxprEqn) -> _Job | None:
    bodies = [*jaxprs_in_params(equation.params)]
    if equation.effects or not (bodies or equation.primitive.name in OF_MATRICES):
        return None
    sizes: list[tuple[int, ...]] = [
        getattr(operand.aval, "shape", ()) for operand in equation.invars
    ]
    matching = [number for number, size in enumerate(sizes) if size[-2:] in specs]
    if len(matching) != 1 or len(sizes[matching[0]]) > 3:
        return None
    [operand] = matching
    matrices = sizes.pop(operand)
    *_, rows, columns = matrices
    if any(math.prod(size) > max(rows, columns) for size in sizes):
        return None
    inner = {each.primitive.name for body in bodies for each in equations_of(body)}
    is_sharded = inner & {"sharding_constraint", "shard_map"}  # by our passes, or by the user
    if is_sharded or _is_left_alone(equation):
        return None
    if jax_internals.mesh_of(equation) != jax.sharding.get_abstract_mesh():
        return None
    # A single product, or a power iteration, sends less than the way to an owner.
    is_iteration = work_of(equation) > 2 * math.prod(matrices) * min(rows, columns)
    if not is_iteration and {equation.primitive.name, *inner}.isdisjoint(OF_MATRICES):
        return None
    job = _Job(equation, operand, specs[rows, columns])
    return job if job.num_matrices > 1 else job._replace(spec=jax.P(None, *job.spec[1:]))


def _groups(jobs: Sequence[_Job]) -> list[list[_Job]]:
    """Returns each stack alone, and the single matrices together that have the same program."""
    forms: list[Form] = []
    groups: list[list[_Job]] = []
    for job in jobs:
        alone = _with_new_operands(job.equation)
        form = form_of([alone], variables(alone.invars), alone.outvars)
        if job.num_matrices == 1 and form in forms:
            groups[forms.index(form)].append(job)
        else:
            forms.append(form)
            groups.append([job])
    return groups


def _at_owners(jobs: Sequence[_Job]) -> list[JaxprEqn] | None:
    """Returns the equations that run one stack or several single matrices at their owners."""
    first = jobs[0]
    count = len(jobs) * first.num_matrices
    devices = _devices(first.spec)
    if count == 1 or count * DEVICES_PER_MATRIX < devices:
        return None
    padded = count + -count % devices
    function: Callable[..., Arrays]
    if first.num_matrices == 1:
        function = partial(_side_by_side, jobs, padded)
    elif program := _program_of_stack(first):
        function = partial(_as_stack, first, program, padded)
    else:
        return None
    operands = [operand for job in jobs for operand in job.equation.invars]
    results = [result for job in jobs for result in job.equation.outvars]
    return inlined(first.equation, function, operands, results)


def _side_by_side(jobs: Sequence[_Job], padded: int, *operands: jax.Array) -> Arrays:
    """Returns the results of all `jobs`, one after another, given their operands in that order."""
    first = jobs[0]
    width = len(first.equation.invars)
    stacks = []
    axes: list[int | None] = []
    for number in range(width):
        atoms = [job.equation.invars[number] for job in jobs]
        # A mapped counter would make every condition compute both branches.
        if number != first.operand and all(_is_same(atom, atoms[0]) for atom in atoms):
            stacks.append(operands[number])
            axes.append(None)
        else:
            stacks.append(_padded(jnp.stack(operands[number::width]), padded))
            axes.append(0)
    stacks[first.operand] = _to_owners(stacks[first.operand], first.spec)
    results = jax.vmap(partial(bind, first.equation), (axes,))(stacks)
    results = [_from_owners(result, first) for result in results]
    return [result[number] for number in range(len(jobs)) for result in results]


def _is_same(atom: Atom, other: Atom) -> bool:
    if isinstance(atom, Literal) and isinstance(other, Literal):
        return np.array_equal(atom.val, other.val)
    return atom is other


def _program_of_stack(job: _Job) -> Program | None:
    """Returns the job for any number of layers, if it provably treats each one alone."""
    alone = _with_new_operands(job.equation)
    matrices = cast(Var, alone.invars[job.operand])
    proof = Proof(Options(job.num_matrices), facts={matrices: Split(0)})
    proof.follow([alone])
    outputs = [Value(result, proof.fact(result)) for result in alone.outvars]
    if any(form not in (None, Split(0)) for _, form in outputs):
        return None
    program = proof.program(outputs)
    inputs = [Value(operand, proof.fact(operand)) for operand in alone.invars]
    if program.needs_rows or not {*program.inputs} <= {*inputs}:
        return None
    return replace(program, inputs=inputs)


def _with_new_operands(equation: JaxprEqn) -> JaxprEqn:
    """Returns `equation` without literals, and without an operand that occurs twice."""
    return equation.replace(invars=[Var(operand.aval) for operand in equation.invars])


def _as_stack(job: _Job, program: Program, padded: int, *operands: jax.Array) -> Arrays:
    """Returns the results of a `job` whose stack is filled up to `padded` layers."""
    inputs = [*operands]
    inputs[job.operand] = _to_owners(_padded(inputs[job.operand], padded), job.spec)
    results = run(program, inputs, Part(size=padded, count=job.num_matrices, rows=None))
    return [
        result if output.form is None else _from_owners(result, job)[: job.num_matrices]
        for result, output in zip(results, program.outputs, strict=True)
    ]


def _padded(stack: jax.Array, length: int) -> jax.Array:
    """Returns a `stack` with further copies of its last entry, whose results nobody reads.

    The job is only known to work for its own operands. For zeros, an iteration may never end.
    """
    if len(stack) == length:
        return stack
    copies = jnp.broadcast_to(stack[-1:], (length - len(stack), *stack.shape[1:]))
    return jnp.concatenate([stack, copies])


def _moves(stack: jax.Array, spec: jax.P) -> list[Move]:
    """Returns the moves of a `stack` of matrices that is split like a weight with this `spec`."""
    layers, *of_matrix = spec
    start = jax.P(layers, *[None] * (stack.ndim - 3), *of_matrix)
    matrix = range(stack.ndim - 2, stack.ndim)
    return moves_to_owners(start, stack.shape, matrix, jax.sharding.get_abstract_mesh().shape)


def _to_owners(stack: jax.Array, spec: jax.P) -> jax.Array:
    return to_owners(stack, _moves(stack, spec))


def _from_owners(result: jax.Array, job: _Job) -> jax.Array:
    """Returns a `result` split like the job's matrices, if it has their shape."""
    if result.ndim < 3 or result.shape[-2:] != shape(job.matrices)[-2:]:
        return result
    return from_owners(result, _moves(result, job.spec))
