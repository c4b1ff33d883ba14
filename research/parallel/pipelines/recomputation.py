"""Remat for any program: `jax.checkpoint` around pieces of it.

    a = f(x, w0)               a = checkpoint(f)(x, w0)
    b = g(a, w1)         ->    b = checkpoint(g)(a, w1)
    y = h(a, b, w2)            y = h(a, b, w2)        its backward pass follows at once

The backward pass holds all values that cross a cut, and the activations of one piece. The cuts make
this sum least (Chen et al. 2016, arXiv:1604.06174). A scan over layers gets its checkpoints inside.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import compress, groupby, pairwise
from typing import NamedTuple

import jax
import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn, Var, jaxpr_as_fun

from research.base import Tree
from research.hosts.system import jax_internals
from research.parallel.dimensions.rules import shape
from research.parallel.dimensions.work import work_of
from research.parallel.jaxprs.bodies import Body, bodies_of, scan_inputs
from research.parallel.jaxprs.graph import flattened, reached, reads, variables
from research.parallel.jaxprs.primitives import CALLS, CUSTOM
from research.parallel.jaxprs.rewriting import bytes_of, is_float, is_linear, with_nested
from research.parallel.jaxprs.side_effects import PRINTS, pure_program, with_effects
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.layer_stacks.remat import Policy
from research.parallel.pipelines.flat import FlatProgram

NUM_LIMITS = 32
"""Number of limits on a piece's activations that the search tries."""


class Remat(NamedTuple):
    """A function's remat policy, and the place where that function is called."""

    policy: Policy
    copies: int | None = 1
    """Number of its calls whose saved values wait together, as in a loop (None: do not cut)."""
    ends_loss: bool = False
    """Whether its backward pass follows at once. Recomputing its last piece then saves nothing."""


class Segment(NamedTuple):
    """A piece of a program, with or without a checkpoint."""

    piece: range
    is_recomputed: bool


def with_remat(function: Callable[[], Tree], data: Tree, remat: Remat) -> Tree:
    """Returns `function()`. Of the floats that it closes over, all but the `data` are weights."""
    traced, shapes = pure_program(function, allowed=None)
    of_data = {*map(id, jax.tree.leaves(data))}
    inputs = traced.constvars
    batch = {*compress(inputs, (id(value) in of_data for value in traced.consts))}
    weights = [v for v in inputs if v not in batch and is_float(v) and shape(v)]
    program = FlatProgram(traced, batch, weights)
    program.rewrite(lambda equation: [_with_remat_inside(equation, program, remat)])

    segments = segments_of(program, remat.copies, remat.ends_loss)
    # A loop keeps the two passes apart. Only a barrier keeps several pieces in their order.
    prevent_cse = remat.copies is not None and (remat.copies == 1 or len(segments) > 1)
    known: dict[Var, jax.Array] = {}
    for piece, is_recomputed in segments:
        wanted = dict.fromkeys([*program.live_at(piece.stop), *program.outputs])
        results = [variable for variable in wanted if program.made_at.get(variable, -1) in piece]
        run: Callable[[], Tree] = partial(program.evaluate, piece, known, results)
        if is_recomputed:
            run = jax.checkpoint(run, policy=remat.policy, prevent_cse=prevent_cse)
        known = known | dict(zip(results, run(), strict=True))
    outputs = program.evaluate(range(0), known, program.outputs)
    return jax.tree.unflatten(jax.tree.structure(shapes), outputs)


def _with_remat_inside(equation: JaxprEqn, program: FlatProgram, remat: Remat) -> JaxprEqn:
    """Returns a scan or a branch of layers with checkpoints in its body, unless it has its own."""
    if equation.primitive.name == "cond" and _stands_alone(equation, program):
        return _with_remat_in_branches(equation, program, remat)
    if equation.primitive.name != "scan" or not _stands_alone(equation, program):
        return equation
    body = equation.params["jaxpr"]
    in_checkpoints = sum(work_of(each) for each in body.eqns if _repeats_matmuls(each))
    if in_checkpoints == sum(map(work_of, body.eqns)):
        return equation
    is_data = [operand in program.of_data for operand in equation.invars]
    inner = Remat(remat.policy, remat.copies and remat.copies * equation.params["length"])

    def iteration(*inputs: jax.Array) -> Tree:
        data = scan_inputs(equation, inputs).carry, [*compress(inputs, is_data)]
        return with_remat(partial(jaxpr_as_fun(body), *inputs), data, inner)

    with jax_internals.context_of(equation):
        new_body = make_jaxpr(iteration)(*body.in_avals)
    return equation.replace(params={**equation.params, "jaxpr": new_body})


def _with_remat_in_branches(cond: JaxprEqn, program: FlatProgram, remat: Remat) -> JaxprEqn:
    """Objectives that take turns have their whole network in the branches of one `cond`."""
    _index, *operands = cond.invars
    is_data = [operand in program.of_data for operand in operands]

    def branch(body: Jaxpr, *inputs: jax.Array) -> Tree:
        run = partial(jaxpr_as_fun(body), *inputs)
        return with_remat(run, [*compress(inputs, is_data)], remat._replace(ends_loss=False))

    with jax_internals.context_of(cond):
        bodies = cond.params["branches"]
        branches = tuple(make_jaxpr(partial(branch, body))(*body.in_avals) for body in bodies)
    return cond.replace(params={**cond.params, "branches": branches})


def _stands_alone(equation: JaxprEqn, program: FlatProgram) -> bool:
    """Returns whether an equation must stay outside of checkpoints: a callback that runs once, or
    layers with a loop, branches or a checkpoint of their own, which would else run three times."""
    if any(effect.primitive.name not in PRINTS for effect in with_effects([equation])):
        return True
    if not (work_of(equation) and reads(equation, program.of_weights)):
        return False
    if equation.primitive.name == "cond":
        return True
    parts = with_nested([equation])
    return any(each.primitive.name == "scan" or _repeats_matmuls(each) for each in parts)


def _repeats_matmuls(equation: JaxprEqn) -> bool:
    """Returns whether this is a checkpoint, unless it saves all matmuls, as that of LoRA does."""
    saves_matmuls = equation.params.get("policy") is jax.checkpoint_policies.dots_saveable
    return equation.primitive.name == "remat2" and not saves_matmuls


# Where to cut -------------------------------------------------------------------------------------


def segments_of(program: FlatProgram, copies: int | None, ends_loss: bool) -> list[Segment]:
    """Returns the pieces of a program for remat. See `Remat` for the other arguments."""
    bound = program.bound
    activations = np.cumsum([0, *saved_bytes(bound, program.of_data | {*program.made_at})])
    widths = program.live_bytes()
    has_matmuls = any(map(work_of, bound))
    segments = []
    stop = 0
    for stands_alone, group in groupby(bound, partial(_stands_alone, program=program)):
        equations = [*group]
        piece = range(stop, stop + len(equations))
        stop = piece.stop
        if stands_alone or (has_matmuls and not any(map(work_of, equations))):
            segments.append(Segment(piece, is_recomputed=False))
            continue
        cuts = [piece.start, piece.stop]
        if copies is not None:
            places = program.narrow_places(piece, widths)
            chosen = _least_memory(copies * _crossing(program, places), activations[places])
            cuts = places[chosen].tolist()
        segments += [Segment(range(*ends), is_recomputed=True) for ends in pairwise(cuts)]
    if ends_loss and segments:
        segments[-1] = segments[-1]._replace(is_recomputed=False)
    return segments


def _crossing(program: FlatProgram, places: np.ndarray) -> np.ndarray:
    """Returns at [i, j] the bytes that a piece from place i to place j leaves for later pieces."""
    sizes = np.zeros((len(places), len(places)))  # by the gap in which a value is made
    for variable, made in program.made_at.items():
        if places[0] <= made < places[-1]:
            lifetime = made, program.last_read.get(variable, made)
            first, stop = np.searchsorted(places, lifetime, side="right")
            sizes[first - 1, first:stop] += bytes_of(variable)
    return np.cumsum(sizes[::-1], axis=0)[::-1]


def _least_memory(crossing: np.ndarray, activations: np.ndarray) -> list[int]:
    """Returns the numbers of the places whose `crossing` bytes and largest piece have the least
    sum. `activations` has the bytes of all activations before each place."""

    def within(limit: float) -> list[int]:
        least = np.zeros(len(activations))
        paths = [[0]]
        for stop in range(1, len(activations)):
            first = min(int(np.searchsorted(activations, activations[stop] - limit)), stop - 1)
            totals = least[first:stop] + crossing[first:stop, stop]
            least[stop] = totals.min()
            paths.append([*paths[first + int(totals.argmin())], stop])
        return paths[-1]

    def memory(cuts: list[int]) -> float:
        return crossing[cuts[:-1], cuts[1:]].sum() + np.diff(activations[cuts]).max()

    limits = np.geomspace(np.diff(activations).max() + 1, np.ptp(activations) + 1, NUM_LIMITS)
    return min(map(within, limits), key=memory)


def saved_bytes(equations: Sequence[JaxprEqn], data: set[Var]) -> Iterator[int]:
    """Yields what each equation saves for the backward pass: its operands among the `data`, unless
    it is linear in them. An array counts for its first reader."""
    counted: set[Var] = set()
    for equation in equations:
        operands = {*variables(equation.invars)}
        if bodies := bodies_of(equation, ("scan", "cond", "shard_map", *CALLS, *CUSTOM)):
            yield max(body.times * _saved_in_body(equation, body, data) for body in bodies)
        elif is_linear(equation, data, zeros=operands):  # a bias saves nothing either
            yield 0
        else:
            yield sum(bytes_of(array) for array in (operands & data) - counted if shape(array))
            counted |= operands


def _saved_in_body(equation: JaxprEqn, body: Body, data: set[Var]) -> int:
    pairs = zip(body.jaxpr.invars, body.inputs(equation.invars), strict=True)
    sources = {inner for inner, outer in pairs if outer in data}
    equations = flattened(body.jaxpr, CALLS).equations
    return sum(saved_bytes(equations, reached(equations, sources)))
