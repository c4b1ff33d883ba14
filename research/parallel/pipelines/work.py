"""Estimates the FLOPs of each pipeline stage, and the activations that remat covers.

Both come from the traced forward pass. Its parts are those of `cutting.py`:

    memory = encode(source)             beside    each stage computes it for its own layers
    x = target @ stem                   before    the first stage, or in lockstep all of them
    for w in layers:
        x = block(x, memory, w)         inside    each stage has its share
    loss = total(x @ head)              after     the stages share it if they can

Only matmuls and convolutions of data count as work. A loop of unknown length counts once. The
estimates leave out the rewrites, and the recomputation by remat.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import cached_property
from typing import NamedTuple

import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn, Var

from research.base.spelling import setting
from research.hosts.system.jax_internals import source_of
from research.parallel.dimensions.rules import shape
from research.parallel.dimensions.steps import variables
from research.parallel.jaxprs.bodies import Body, bodies_of, scan_inputs
from research.parallel.jaxprs.primitives import CALLS, CUSTOM
from research.parallel.jaxprs.rewriting import (
    connected,
    equations_of,
    is_linear,
    needed_for,
    shape_of,
)
from research.parallel.layer_stacks.find import Repeated, outer_lists, rows_taken_by, size_of
from research.parallel.layer_stacks.paths import Path
from research.parallel.microbatches.phases import work_of
from research.parallel.microbatches.tracing import Traced, opened
from research.parallel.pipelines.schedules import Schedule
from research.parallel.pipelines.stages import is_worth_sharing
from research.parallel.pipelines.ticks import Ticks
from research.parallel.spmd.layout import path_text

UNBALANCED = 4 / 3
"""Factor over a model of only blocks from which the busiest stage gets a warning."""
LITTLE_REMAT = 0.5
"""Share of the activations below which remat gets a warning."""


class Staging(NamedTuple):
    """How a pipeline would run any list of layers."""

    schedule: Schedule
    own_examples: float | None
    """A stage's share of a microbatch after the layers (None: its examples may mix)."""
    may_share: bool = True
    """Whether the stages may share the work after the layers at all."""


class Estimate(NamedTuple):
    """A line for a summary, and a warning. Either may be empty."""

    line: str = ""
    warning: str = ""


class _Parts(NamedTuple):
    """The equations around some layers. Several parts may repeat one that depends on no layer."""

    before: list[JaxprEqn]
    beside: list[JaxprEqn]
    inside: list[JaxprEqn]
    after: list[JaxprEqn]
    around: list[JaxprEqn]
    """The further equations that the loss needs: a second tower, or a long skip connection."""


class _Passes(NamedTuple):
    """Numbers of multiplications."""

    forward: float
    backward: float


class Work:
    """The work and the activations of a traced model.

    The first inputs of `jaxpr` are the weights at these `paths`, beginning with the trained ones.
    """

    def __init__(self, jaxpr: Jaxpr, paths: list[Path], num_trained: int):
        self.paths = paths
        self._weights = jaxpr.invars[: len(paths)]
        self.shapes = [*map(shape_of, self._weights)]
        self._num_trained = num_trained
        self._jaxpr = jaxpr
        self._flat = _flat(jaxpr)
        inputs = jaxpr.invars[len(paths) :]
        self._equations = _downstream(self._flat.equations, inputs)
        """The equations that depend on the batch."""
        self._data = {*inputs, *_results(self._equations)}
        self._varying = connected(self._flat.equations, self._weights[:num_trained])
        self._varying &= connected(self._flat.equations, self._flat.outputs, backward=True)

    # Stages -------------------------------------------------------------------------------------

    def of_stages(self, layers: Repeated, staging: Staging) -> np.ndarray:
        """Returns the FLOPs of each stage in a step, as shares of those of a single device."""
        schedule = staging.schedule
        ticks = Ticks(schedule)
        parts = self._parts(layers)
        work = _repeated(self._passes(parts.before), ticks, "embed", "embed_back")
        work += _repeated(self._passes(parts.beside), ticks)
        work += _repeated(self._passes(parts.inside), ticks) * _chunk_share(layers, schedule)

        after = sum(self._passes(parts.after))
        around = sum(self._passes(parts.around))
        runs = ticks.runs_by_stage("loss") / schedule.microbatches
        may_share = staging.may_share and self._is_worth_sharing(layers, schedule)
        if may_share and self._treats_tokens_alone(parts, schedule.stages):
            work += runs.max() * (after / schedule.stages + around)
        elif may_share and staging.own_examples and staging.own_examples < 1:
            work += runs.max() * (after + around) * staging.own_examples
        else:
            work += runs * (after + around)
        return work / max(sum(self._whole), 1)

    def best_for_stages(self, lists: Sequence[Repeated], staging: Staging) -> Repeated:
        """Returns the list that gives the busiest stage the least work. The first wins a tie."""

        def cost(layers: Repeated) -> float:
            if layers.length < staging.schedule.chunks.size or not self._parts(layers).inside:
                return math.inf  # the pipeline would refuse them
            return round(self.of_stages(layers, staging).max(), 2)

        return min(lists, key=cost)

    def on_stages(self, layers: Repeated, others: Sequence[Repeated], staging: Staging) -> Estimate:
        """Describes the busiest stage. A warning recommends one of the `others`, if that helps."""
        total = sum(self._whole)
        if not total:
            return Estimate()
        schedule = staging.schedule
        busiest = self.of_stages(layers, staging).max()
        parts = self._parts(layers)
        inside = sum(self._passes(parts.inside)) / total
        line = (
            f"the busiest of {schedule.stages} stages computes an estimated {busiest:.0%} of one "
            f"device's FLOPs, and the blocks of `{layers.name}` have {inside:.0%} of them"
        )
        only_blocks = _repeated(self._whole, Ticks(schedule)).max() / total
        limit = UNBALANCED * only_blocks * _chunk_share(layers, schedule)
        if busiest <= limit:
            return Estimate(line)

        fixes = []
        best = self.best_for_stages([layers, *others], staging)
        if best.leaves.isdisjoint(layers.leaves):
            share = self.of_stages(best, staging).max()
            fixes.append(f"try {setting('pipeline.blocks', best.name)} for {share:.0%}")
        evenly = staging._replace(own_examples=1 / schedule.stages)
        if staging.own_examples and self.of_stages(layers, evenly).max() <= limit:
            fixes.append(f"try microbatches of a multiple of {schedule.stages} examples per device")
        fixes.append(f"use {setting('mesh.fsdp')} in place of {setting('mesh.stage')}")
        example = self._example(_without(self._equations, parts.inside), work_of)
        cause = f"the stages do not divide the other work{example}"
        return Estimate(line, f"{line}; {cause}: {', or '.join(fixes)}")

    @cached_property
    def _whole(self) -> _Passes:
        return self._passes(self._equations)

    def _passes(self, equations: Iterable[JaxprEqn]) -> _Passes:
        """The backward pass of a matmul has one matmul for each factor that gets a gradient."""
        forward = 0
        backward = 0
        for equation in equations:
            work = work_of(equation)
            forward += work
            if work and not self._varying.isdisjoint(equation.outvars):
                factors = sum(operand in self._varying for operand in equation.invars)
                backward += work * (2 if equation.primitive.name == "scan" else min(factors, 2))
        return _Passes(forward, backward)

    def _is_worth_sharing(self, layers: Repeated, schedule: Schedule) -> bool:
        trained = range(self._num_trained)
        in_layers = size_of(self.shapes, layers.renumbered({number: number for number in trained}))
        shared = sum(self.shapes[number].size for number in trained) - in_layers
        return is_worth_sharing(schedule, in_layers, shared)

    def _treats_tokens_alone(self, parts: _Parts, stages: int) -> bool:
        """Returns whether all work after the layers multiplies their tokens by weights, as an LM
        head does. The step itself needs a proof for that."""
        sent = {*_results(parts.inside)} & {*_operands(parts.after)}
        sizes = {shape(array)[:2] for array in sent if len(shape(array)) > 2}
        if len(sizes) != 1:
            return False
        [(rows, tokens)] = sizes

        def is_by_token(equation: JaxprEqn) -> bool:
            if equation.primitive.name != "dot_general" or self._data.issuperset(equation.invars):
                return False
            return math.prod(shape(equation.outvars[0])[:-1]) == rows * tokens

        matmuls = [*filter(work_of, parts.after)]
        are_divisible = tokens > stages and tokens % stages == 0
        return are_divisible and bool(matmuls) and all(map(is_by_token, matmuls))

    # Remat --------------------------------------------------------------------------------------

    def with_remat(self, layers: Repeated | None) -> Estimate:
        """Describes the share of the activations in checkpoints: the model's own, and those that a
        cut at these `layers` adds. The logits and the loss do not count, as they may be chunked."""
        network = needed_for(self._equations, _results(filter(work_of, self._equations)))
        network = [each for each in network if not self._varying.isdisjoint(each.outvars)]
        sizes = dict(zip(map(id, network), _saved_bytes(network, self._data), strict=True))
        if not any(sizes.values()):
            return Estimate()
        # The copy of an equation in the flat program keeps its source.
        sources = {id(source_of(equation)) for equation in _checkpointed(self._jaxpr)}
        uncovered = [equation for equation in network if id(source_of(equation)) not in sources]
        if layers is not None:
            uncovered = _without(uncovered, self._checkpointed_by_cut(layers))
        share = 1 - sum(sizes[id(equation)] for equation in uncovered) / sum(sizes.values())
        line = f"remat covers an estimated {share:.0%} of the activations"
        if share >= LITTLE_REMAT:
            return Estimate(line)
        example = self._example(uncovered, lambda equation: sizes[id(equation)])
        return Estimate(
            line,
            f"{line}, because it reaches only lists of equal blocks: put `jax.checkpoint` around "
            f"each other layer{example}, or use more {setting('optimizer.microbatches')}",
        )

    def _checkpointed_by_cut(self, layers: Repeated) -> Iterator[JaxprEqn]:
        """Yields the equations of the `layers`, and those of the `FurtherLayers`."""
        yield from self._parts(layers).inside
        shared = sorted({*range(self._num_trained)} - layers.leaves)
        paths = [self.paths[number] for number in shared]
        for further in outer_lists(paths, [self.shapes[number] for number in shared]):
            yield from self._parts(further.renumbered(dict(enumerate(shared)))).inside
        weights = {self._weights[number] for number in shared}
        for equation in self._equations:
            is_scan = equation.primitive.name == "scan"
            if is_scan and not weights.isdisjoint(scan_inputs(equation, equation.invars).stacks):
                yield equation

    # The parts of the program -------------------------------------------------------------------

    def _parts(self, layers: Repeated) -> _Parts:
        layer_of = self._layers_of_weights(layers)
        dependent = _downstream(self._equations, layer_of)
        uses = [each for each in dependent if not layer_of.keys().isdisjoint(each.invars)]
        inside = needed_for(dependent, _results(uses))
        after = _without(dependent, inside)
        free = _without(self._equations, dependent)

        # Only the first layer's input arrives in a message. A stage computes the others itself.
        later_weights = (weight for weight, layer in layer_of.items() if layer > 0)
        read_later = _operands(_downstream(inside, later_weights))
        for equation in uses:
            if layers.is_stacked and equation.primitive.name == "scan":
                inputs = scan_inputs(equation, equation.invars)
                read_later += variables([*inputs.constants, *inputs.stacks])
        beside = needed_for(free, read_later)
        before = needed_for(free, self._first_message(free, inside, read_later))
        around = needed_for(free, [*_operands(after), *self._flat.outputs])
        return _Parts(before, beside, inside, after, around)

    def _first_message(
        self, free: list[JaxprEqn], inside: list[JaxprEqn], read_later: list[Var]
    ) -> list[Var]:
        """Returns the input of the first layer, among the results of the `free` equations."""
        # Values that are computed alike count as one: each layer may cast an encoder's result.
        forms = {variable: id(variable) for variable in self._data - {*_results(inside)}}
        for equation in free:
            operands = map(forms.get, _operands([equation]))
            form = id(equation) if work_of(equation) else hash((equation.primitive, *operands))
            forms.update(dict.fromkeys(equation.outvars, form))
        later = {*map(forms.get, read_later)}
        read_first = {v for v in _operands(inside) if v in forms and forms[v] not in later}
        # What follows from the input without a matmul, such as a norm, belongs to the layer.
        in_layer = _downstream((each for each in free if not work_of(each)), read_first)
        return [*read_first.difference(_results(in_layer))]

    def _layers_of_weights(self, layers: Repeated) -> dict[Var, int]:
        """Returns the layer of each weight, also after a cast. A whole stack has the first one."""
        layer_of = {
            self._weights[number]: layer
            for column in layers.columns
            for layer, number in enumerate(column)
        }
        for equation in _downstream(self._of_weights, layer_of):
            known = [layer_of[operand] for operand in _operands([equation]) if operand in layer_of]
            if not known or not shape(equation.outvars[0]):  # such as a term of weight decay
                continue
            layer_of.update(dict.fromkeys(equation.outvars, max(known)))
            if layers.is_stacked and shape(equation.invars[0])[:1] == (layers.length,):
                layer_of.update(zip(equation.outvars, rows_taken_by(equation), strict=False))
        return layer_of

    @cached_property
    def _of_weights(self) -> list[JaxprEqn]:
        """The equations that do not depend on the batch."""
        return _without(self._flat.equations, self._equations)

    def _example(self, equations: list[JaxprEqn], cost: Callable[[JaxprEqn], int]) -> str:
        """Returns a phrase that names the weight with the highest `cost` in some `equations`."""
        names = dict(zip(self._weights, map(path_text, self.paths), strict=True))
        for equation in self._of_weights:
            for operand in filter(names.__contains__, _operands([equation])):
                names.update(dict.fromkeys(equation.outvars, names[operand]))
        costs = Counter[str]()
        for equation in filter(work_of, equations):
            for operand in filter(names.__contains__, _operands([equation])):
                costs[names[operand]] += cost(equation)
        return f", such as that of {max(costs, key=costs.__getitem__)}" if costs else ""


def _repeated(
    work: _Passes, ticks: Ticks, forward: str = "forward", backward: str = "backward"
) -> np.ndarray:
    """Returns what each stage spends on `work` in the passes with these names."""
    in_backward = work.backward + (work.forward if ticks.schedule.recomputes else 0)
    total = work.forward * ticks.runs_by_stage(forward)
    total += in_backward * ticks.runs_by_stage(backward)
    return total / ticks.schedule.microbatches


def _chunk_share(layers: Repeated, schedule: Schedule) -> float:
    """Returns the share of the `layers` in one chunk, with its padding."""
    return math.ceil(layers.length / schedule.chunks.size) / layers.length


def _saved_bytes(equations: list[JaxprEqn], data: set[Var]) -> Iterator[int]:
    """Yields what each equation saves for the backward pass: its operands among the `data`, unless
    it is linear in them. An array counts for its first reader."""
    counted: set[Var] = set()
    for equation in equations:
        operands = {*_operands([equation])}
        if bodies := bodies_of(equation, ("scan", "cond", "shard_map", *CALLS, *CUSTOM)):
            yield max(body.times * _saved_in_body(equation, body, data) for body in bodies)
        elif is_linear(equation, data, zeros=operands):  # a bias saves nothing either
            yield 0
        else:
            arrays = [shape_of(array) for array in (operands & data) - counted if shape(array)]
            counted |= operands
            yield sum(array.size * array.dtype.itemsize for array in arrays)


def _saved_in_body(equation: JaxprEqn, body: Body, data: set[Var]) -> int:
    pairs = zip(body.jaxpr.invars, body.inputs(equation.invars), strict=True)
    inputs = [inner for inner, outer in pairs if outer in data]
    equations = _downstream(_flat(body.jaxpr).equations, inputs)
    return sum(_saved_bytes(equations, {*inputs, *_results(equations)}))


def _flat(jaxpr: Jaxpr) -> Traced:
    """Returns what the outputs of a program need, without the user's calls and without literals."""
    nested = Traced([], [], [], jaxpr.eqns, jaxpr.outvars, constants={}, result=None)
    flat = opened(nested, CALLS)
    equations = []
    for equation in needed_for(flat.equations, flat.outputs):
        operands = (atom if isinstance(atom, Var) else Var(atom.aval) for atom in equation.invars)
        equations.append(equation.replace(invars=[*operands]))
    return replace(flat, equations=equations)


def _checkpointed(jaxpr: Jaxpr) -> Iterator[JaxprEqn]:
    """Yields the equations in a `jax.checkpoint`, and the scans around one."""
    for equation in equations_of(jaxpr):
        name = equation.primitive.name
        if name == "remat2":
            yield from equations_of(equation.params["jaxpr"])
            yield equation
        elif name == "scan" and any(_checkpointed(equation.params["jaxpr"])):
            yield equation


def _downstream(equations: Iterable[JaxprEqn], sources: Iterable[Var]) -> list[JaxprEqn]:
    """Returns the `equations` that depend on the `sources`."""
    reached = {*sources}
    dependent = []
    for equation in equations:
        if not reached.isdisjoint(equation.invars):
            reached.update(equation.outvars)
            dependent.append(equation)
    return dependent


def _without(equations: Iterable[JaxprEqn], others: Iterable[JaxprEqn]) -> list[JaxprEqn]:
    excluded = {*map(id, others)}
    return [equation for equation in equations if id(equation) not in excluded]


def _operands(equations: Iterable[JaxprEqn]) -> list[Var]:
    return variables(operand for equation in equations for operand in equation.invars)


def _results(equations: Iterable[JaxprEqn]) -> list[Var]:
    return [result for equation in equations for result in equation.outvars]
