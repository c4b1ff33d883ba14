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
from collections.abc import Callable, Iterable, Sequence
from functools import cached_property
from typing import NamedTuple

import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn, Var
from jax.sharding import Mesh

from research.base.spelling import setting
from research.parallel.dimensions.rules import shape
from research.parallel.dimensions.work import work_of
from research.parallel.jaxprs.bodies import scan_inputs
from research.parallel.jaxprs.graph import (
    connected,
    depending_on,
    flattened,
    needed_for,
    operands_of,
    reads,
    results_of,
    variables,
)
from research.parallel.jaxprs.primitives import CALLS
from research.parallel.jaxprs.rewriting import bytes_of, place_of, shape_of
from research.parallel.layer_stacks.find import Repeated, in_words, rows_taken_by, size_of
from research.parallel.layer_stacks.paths import Path
from research.parallel.layer_stacks.remat import ByLayer
from research.parallel.pipelines.flat import FlatProgram
from research.parallel.pipelines.pieces import ANYWHERE, Piece, cut_into, num_passes
from research.parallel.pipelines.recomputation import saved_bytes, segments_of
from research.parallel.pipelines.schedules import PipelineConfig, Schedule
from research.parallel.pipelines.stages import is_worth_sharing
from research.parallel.pipelines.ticks import Ticks
from research.parallel.spmd.layout import path_text

UNBALANCED = 4 / 3
"""Factor over a model of only blocks from which the busiest stage is unbalanced. The model is then
cut into pieces if `PIECES_PAY`, and gets a warning otherwise."""
UNBALANCED_PIECES = 1.6
"""Factor over equal pieces from which it gets one. Lockstep costs equal blocks about 1.2."""
PIECES_PAY = 0.85
"""Share of a list's work on the busiest stage below which pieces replace an unbalanced list. The
same share holds for a stage's weights. Pieces must gain clearly, because they compile more slowly
and hardly divide the activations."""
MANY_WEIGHTS = 2**26
"""Number of replicated weights from which their memory counts: 1 GB with gradients and Adam."""
WORTH_A_SCAN = 0.25
"""Share of the FLOPs from which remat runs a list in a scan. A model whose list has less is cut
anywhere, since checkpoints around these blocks would cover little of it."""
LARGE_STACK = 2**24
"""Number of weights from which the time to copy a list into a stack may rule out its scan."""
FEW_USES = 1024
"""Multiplications by each weight at which copying it takes an H100 half as long as they do."""
NEGLIGIBLE = 0.05
"""Share of the FLOPs that the parts around such a scan may repeat."""


class Staging(NamedTuple):
    """How a pipeline would run any list of layers."""

    schedule: Schedule
    own_examples: float | None
    """A stage's share of a microbatch after the layers (None: its examples may mix)."""
    may_share: bool = True
    """Whether the stages may share the work after the layers at all."""
    may_differ: bool = True
    """Whether stages can run unequal pieces. The ring attention of `context` waits for them all."""

    @classmethod
    def of(cls, config: PipelineConfig, mesh: Mesh, microbatches: int, rows: int) -> "Staging":
        """Returns how the stages of a `mesh` would treat a batch of so many `rows`."""
        stages = mesh.shape["stage"]
        schedule = config.on(mesh.devices.flat[0].platform).build(stages, microbatches)
        has_equal_shares = rows % (microbatches * mesh.shape["data"] * stages) == 0
        return cls(
            schedule,
            own_examples=1 / stages if has_equal_shares else 1,
            may_differ=mesh.shape["context"] == 1 and config.skip_idle is not False,
        )


class PieceShare(NamedTuple):
    """One of the unequal pieces of a program on pipeline stages."""

    stage: int
    first_weight: str
    """The path of the first weight that it reads."""
    flops: float
    """The piece's share of the FLOPs of a step."""
    weights: float
    """The piece's share of the bytes of all weights."""
    sent_bytes: int
    """The size of the values that it passes on, for the traced batch."""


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
        self._flat = flattened(jaxpr, CALLS)
        inputs = jaxpr.invars[len(paths) :]
        self._equations = depending_on(self._flat.equations, inputs)
        """The equations that depend on the batch."""
        self._data = {*inputs, *results_of(self._equations)}
        self._varying = connected(self._flat.equations, self._weights[:num_trained])
        self._varying &= connected(self._flat.equations, self._flat.outputs, backward=True)

    @property
    def flops(self) -> float:
        """The FLOPs of the forward and the backward pass."""
        return 2 * sum(self._passes(self._equations))

    def prefers_pieces(
        self, layers: Repeated, staging: Staging | None, remat: str | None, is_costly: bool = False
    ) -> bool:
        """Returns whether stages or `remat` should cut anywhere, rather than at these `layers`.
        A scan over them `is_costly` if each step must copy them into a stack for little work."""
        if staging:
            return not self.suits_stages(layers, staging)
        if remat == "none" or ByLayer.of(remat):  # these settings ask for a scan
            return False
        return is_costly or not self.suits_remat(layers)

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
            if not self.fit_on_stages(layers, staging):
                return math.inf  # the pipeline would refuse them
            return round(self.of_stages(layers, staging).max(), 2)

        return min(lists, key=cost)

    def suits_stages(self, layers: Repeated, staging: Staging) -> bool:
        """Returns whether the stages should get these `layers`, rather than unequal pieces."""
        if not self.fit_on_stages(layers, staging):
            return False
        busiest = self.of_stages(layers, staging).max()
        if not staging.may_differ:
            return True
        if self._pieces_hold_less(layers, staging.schedule):
            return False
        if busiest <= self._limit(layers, staging.schedule):
            return True
        return self._busiest_with_pieces(staging.schedule) > PIECES_PAY * busiest

    def _pieces_hold_less(self, layers: Repeated, schedule: Schedule) -> bool:
        """Returns whether balanced pieces leave a stage clearly fewer weights. With PaliGemma's
        vision tower as the `layers`, all stages would share its language model, and store it."""
        others = {*range(self._num_trained)} - layers.leaves
        replicated = sum(self.shapes[number].size for number in others)
        # Either way, a stage stores an equal share. With pieces, it also gets those that it runs.
        equal = 1 / schedule.stages
        with_list = equal + (1 - equal) * replicated / sum(array.size for array in self.shapes)
        room = PIECES_PAY * with_list - equal
        if replicated < MANY_WEIGHTS or room < equal:
            return False
        held = np.bincount(schedule.owners, [piece.weights for piece in self.pieces(schedule)])
        is_balanced = self._busiest_with_pieces(schedule) <= self._limit(layers, schedule)
        return bool(is_balanced and held.max() < room)

    def fit_on_stages(self, layers: Repeated, staging: Staging) -> bool:
        """Returns whether a pipeline can run these `layers` at all."""
        are_enough = layers.length >= staging.schedule.chunks.size
        return are_enough and bool(self._parts(layers).inside) and self._run_in_order(layers)

    def may_join(self, layers: Repeated, joining: Repeated) -> bool:
        """Returns whether the `layers`, which include a `joining` list, run one after another, each
        with only its own weights."""
        layer_of = self._layers_of_weights(layers)
        stacks = {self._weights[number] for number in joining.leaves if layers.is_stacked}
        for equation in self._flat.equations:
            read_layers = {layer_of[v] for v in variables(equation.invars) if v in layer_of}
            if len(read_layers) > 1 and any(map(shape, equation.outvars)):
                return False
            if not reads(equation, stacks) or rows_taken_by(equation):
                continue
            if equation.primitive.name == "convert_element_type":
                stacks.update(equation.outvars)
                continue
            if equation.primitive.name != "scan":
                return False
            constants, carry, _ = scan_inputs(equation, equation.invars)
            if not stacks.isdisjoint(variables([*constants, *carry])):
                return False
        return self._run_in_order(layers)

    def _run_in_order(self, layers: Repeated) -> bool:
        """Returns whether no layer follows a later one, unlike in a gradient inside of the loss."""
        layer_of = self._layers_of_weights(layers)
        latest: dict[Var, int] = {}
        for equation in self._equations:
            operands = variables(equation.invars)
            before = max((latest.get(operand, -1) for operand in operands), default=-1)
            layer = max((layer_of[v] for v in operands if v in layer_of), default=before)
            if layer < before:
                return False
            if equation.primitive.name == "scan" and layers.is_stacked and layer > before:
                if equation.params["reverse"]:
                    return False
                layer = layers.length - 1
            latest.update(dict.fromkeys(equation.outvars, layer))
        return True

    def _limit(self, layers: Repeated, schedule: Schedule) -> float:
        """Returns the share of the FLOPs from which the busiest stage counts as unbalanced."""
        passes = _repeated(self._whole, Ticks(schedule)).max() / max(sum(self._whole), 1)
        # The padding of equal blocks is no fault, but it leaves less room for other work.
        return passes * max(
            UNBALANCED / schedule.chunks.size, 1.15 * _chunk_share(layers, schedule)
        )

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
            f"device's FLOPs, and the blocks of {in_words(layers.name)} have {inside:.0%} of them"
        )
        limit = self._limit(layers, schedule)
        if busiest <= limit:
            return Estimate(line)

        fixes = []
        best = self.best_for_stages([layers, *others], staging)
        if best.leaves.isdisjoint(layers.leaves):
            share = self.of_stages(best, staging).max()
            fixes.append(f"try {setting('pipeline.blocks', best.name)} for {share:.0%}")
        if not self.suits_stages(layers, staging):
            share = self._busiest_with_pieces(schedule)
            fixes.append(f"try {setting('pipeline.blocks', ANYWHERE)} for {share:.0%}")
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
            backward += work * (num_passes(equation, self._varying) - 1)
        return _Passes(forward, backward)

    def _is_worth_sharing(self, layers: Repeated, schedule: Schedule) -> bool:
        trained = range(self._num_trained)
        in_layers = size_of(self.shapes, layers.renumbered({number: number for number in trained}))
        shared = sum(self.shapes[number].size for number in trained) - in_layers
        return is_worth_sharing(schedule, in_layers, shared)

    def _treats_tokens_alone(self, parts: _Parts, stages: int) -> bool:
        """Returns whether all work after the layers multiplies their tokens by weights, as an LM
        head does. The step itself needs a proof for that."""
        sent = {*results_of(parts.inside)} & {*operands_of(parts.after)}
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

    # Stages with unequal pieces ---------------------------------------------------------------

    def pieces(self, schedule: Schedule) -> list[PieceShare]:
        """Returns the pieces of the program. A step cuts it after the rewrites, nearly alike."""
        program = self._program()
        pieces = cut_into(program, schedule.chunks.size, self._weights[: self._num_trained])
        names = dict(zip(self._weights, map(path_text, self.paths), strict=True))
        widths = program.live_bytes()

        def share_of(piece: Piece, stage: int) -> PieceShare:
            portions = [*dict.fromkeys(piece.weights.values())]
            held = sum(portion.bytes for portion in portions)
            first = (names[w] + (f"[{rows.start}]" if rows else "") for w, rows in portions)
            return PieceShare(
                stage=stage,
                first_weight=next(first, ""),
                flops=float(piece.work / max(sum(each.work for each in pieces), 1)),
                weights=held / max(sum(map(bytes_of, self._weights)), 1),
                sent_bytes=int(widths[piece.equations.stop]),
            )

        return [*map(share_of, pieces, schedule.owners.tolist())]

    def in_pieces(self, schedule: Schedule) -> dict[str, Estimate]:
        """Describes the cuts and the busiest stage, by the names of their lines."""
        if not schedule.skips_idle:
            return {"work": Estimate("each stage computes every piece on this mesh")}
        pieces = self.pieces(schedule)
        busiest = np.bincount(schedule.owners, [piece.flops for piece in pieces]).max()
        fullest = np.bincount(schedule.owners, [piece.weights for piece in pieces]).max()
        starts = ", ".join(piece.first_weight or "no weight" for piece in pieces)
        line = (
            f"the busiest of {schedule.stages} stages computes an estimated {busiest:.0%} of one "
            f"device's FLOPs, and the fullest uses {fullest:.0%} of the weights"
        )
        warning = ""
        if busiest > UNBALANCED_PIECES / schedule.stages:
            largest = max(self._program().bound, key=work_of)
            warning = (
                f"{line}; no cut divides the `{largest.primitive.name}` at "
                f"{place_of(largest) or 'an unknown line'} more evenly: use "
                f"{setting('mesh.data')} or {setting('mesh.fsdp')} in place of "
                f"{setting('mesh.stage')}"
            )
        cuts = f"{len(pieces)} on {schedule.stages} stages, which begin at {starts}"
        return {"pieces": Estimate(cuts), "work": Estimate(line, warning)}

    def _busiest_with_pieces(self, schedule: Schedule) -> float:
        return np.bincount(schedule.owners, [piece.flops for piece in self.pieces(schedule)]).max()

    def _program(self) -> FlatProgram:
        return FlatProgram(self._jaxpr, self._jaxpr.invars[len(self.paths) :], self._weights)

    # Remat --------------------------------------------------------------------------------------

    def suits_remat(self, layers: Repeated) -> bool:
        """Returns whether remat should run these `layers` in a scan, rather than cut anywhere."""
        parts = self._parts(layers)
        total = self._whole.forward
        repeated = sum(self._passes(part).forward for part in parts) - total
        is_large = self._passes(parts.inside).forward >= WORTH_A_SCAN * total
        return is_large and repeated <= NEGLIGIBLE * total and self._run_in_order(layers)

    def is_costly_to_stack(self, layers: Repeated, devices: int) -> bool:
        """Returns whether a stacked copy of the `layers` would cost each of these `devices` a good
        part of their work. A Fourier operator uses most weights only once for each example."""
        weights = size_of(self.shapes, layers)
        if layers.is_stacked or weights < LARGE_STACK:
            return False
        return self._passes(self._parts(layers).inside).forward < FEW_USES * weights * devices

    def with_remat(self, layers: Repeated | None) -> Estimate:
        """Describes what remat covers. It leaves out the logits, which may be chunked."""
        network = needed_for(self._equations, results_of(filter(work_of, self._equations)))
        network = [each for each in network if not self._varying.isdisjoint(each.outvars)]
        sizes = dict(zip(map(id, network), saved_bytes(network, self._data), strict=True))
        if not any(sizes.values()):
            return Estimate()
        if layers is None:
            count = len(segments_of(self._program(), copies=1, ends_loss=True))
            pieces = "1 piece" if count == 1 else f"about {count} pieces"
            return Estimate(f"remat covers the whole program, in {pieces}")
        inside = sum(sizes.get(id(equation), 0) for equation in self._parts(layers).inside)
        return Estimate(
            f"remat covers an estimated {inside / sum(sizes.values()):.0%} of the activations in "
            f"the blocks of {in_words(layers.name)}, and further layers in pieces"
        )

    # The parts of the program -------------------------------------------------------------------

    def _parts(self, layers: Repeated) -> _Parts:
        layer_of = self._layers_of_weights(layers)
        dependent = depending_on(self._equations, layer_of)
        uses = [equation for equation in dependent if reads(equation, layer_of)]
        inside = needed_for(dependent, results_of(uses))
        after = _without(dependent, inside)
        free = _without(self._equations, dependent)

        # Only the first layer's input arrives in a message. A stage computes the others itself.
        later_weights = (weight for weight, layer in layer_of.items() if layer > 0)
        read_later = operands_of(depending_on(inside, later_weights))
        for equation in uses:
            if layers.is_stacked and equation.primitive.name == "scan":
                inputs = scan_inputs(equation, equation.invars)
                read_later += variables([*inputs.constants, *inputs.stacks])
        beside = needed_for(free, read_later)
        before = needed_for(free, self._first_message(free, inside, read_later))
        around = needed_for(free, [*operands_of(after), *self._flat.outputs])
        return _Parts(before, beside, inside, after, around)

    def _first_message(
        self, free: list[JaxprEqn], inside: list[JaxprEqn], read_later: list[Var]
    ) -> list[Var]:
        """Returns the input of the first layer, among the results of the `free` equations."""
        # Values that are computed alike count as one: each layer may cast an encoder's result.
        forms = {variable: id(variable) for variable in self._data - {*results_of(inside)}}
        for equation in free:
            operands = map(forms.get, variables(equation.invars))
            form = id(equation) if work_of(equation) else hash((equation.primitive, *operands))
            forms.update(dict.fromkeys(equation.outvars, form))
        later = {*map(forms.get, read_later)}
        read_first = {v for v in operands_of(inside) if v in forms and forms[v] not in later}
        # What follows from the input without a matmul, such as a norm, belongs to the layer.
        in_layer = depending_on((each for each in free if not work_of(each)), read_first)
        return [*read_first.difference(results_of(in_layer))]

    def _layers_of_weights(self, layers: Repeated) -> dict[Var, int]:
        """Returns the layer of each weight, also after a cast. A whole stack has the first one."""
        layer_of = {
            self._weights[number]: layer
            for column in layers.columns
            for layer, number in enumerate(column)
        }
        for equation in depending_on(self._of_weights, layer_of):
            known = [
                layer_of[operand] for operand in variables(equation.invars) if operand in layer_of
            ]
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
            for operand in filter(names.__contains__, variables(equation.invars)):
                names.update(dict.fromkeys(equation.outvars, names[operand]))
        costs = Counter[str]()
        for equation in filter(work_of, equations):
            for operand in filter(names.__contains__, variables(equation.invars)):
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


def _without(equations: Iterable[JaxprEqn], others: Iterable[JaxprEqn]) -> list[JaxprEqn]:
    excluded = {*map(id, others)}
    return [equation for equation in equations if id(equation) not in excluded]
