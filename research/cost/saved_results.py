"""Finds the results that the layers of a compiled step save for its backward pass.

The layers run in a loop, and so does their backward pass. What the second loop reads from the first
one is in memory at the same time, for all layers. Unrolled layers have no loops. Then the names of
the operations tell the two passes apart. `--model.remat full` saves less, and computes more.
A pipeline stage saves these results in slots, one for each microbatch that waits for its gradient.
"""

import re
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass

from research.parallel.compiling.hlo import Array, Computation, HloProgram, Instruction, pass_of

UNCHANGED = ("bitcast", "copy", "reshape", "convert", "transpose", "broadcast", "reduce-precision")
"""Instructions that do not compute what they return."""
_STORE = (
    r"pass_(forward|loss)/(piece_\d+/)?(alone/)?(runs_\w+/while/body/)?(jit\(\w+\)/)?"
    r"dynamic_update_slice$"
)
"""Name of an operation with which a pass of a pipeline fills a slot, outside of the model."""


@dataclass(frozen=True)
class SavedResults:
    """Results of the same type and shape."""

    dtype: str
    shape: tuple[int, ...]  # on one device; [layers, ...] in a loop, and [slots, ...] on a stage
    count: int
    bytes: int  # of all together
    operations: tuple[str, ...]  # in JAX, such as `dot_general`


def saved_results(program: HloProgram) -> tuple[SavedResults, ...]:
    """Returns what the layers save for the backward pass, largest first."""
    groups: dict[Array, list[str]] = defaultdict(list)
    if any(pass_of(visit.instruction) for visit in program.visits()):
        saved = _saved_in_slots(program)
    else:
        saved, outside = [*_saved(program)], [*_saved_without_loops(program)]
        # Unrolled layers save outside of loops, but a chunked head or blockwise attention is one.
        if sum(array.bytes for array, _ in outside) > sum(array.bytes for array, _ in saved):
            saved += outside
    for array, operation in saved:
        groups[array].append(operation)
    found = [
        SavedResults(
            array.dtype,
            array.shape,
            len(operations),
            len(operations) * array.bytes,
            tuple(sorted({operation for operation in operations if operation})),
        )
        for array, operations in groups.items()
    ]
    return tuple(sorted(found, key=lambda each: -each.bytes))


def _saved(program: HloProgram) -> Iterator[tuple[Array, str]]:
    """Yields each array that a backward loop gets from a forward loop, with its operation."""
    for visit in program.visits():
        backward, computation = visit.instruction, visit.computation
        if backward.opcode != "while" or "transpose(" not in backward.source:
            continue
        arguments = computation.instructions[backward.operands[0]]
        for name in arguments.operands:
            part = _unchanged(computation, computation.instructions[name])
            if part.opcode != "get-tuple-element":
                continue
            forward = computation.instructions[part.operands[0]]
            if forward.opcode == "while" and "transpose(" not in forward.source:
                body = program.computations[str(forward.attribute("body"))]
                result = body.instructions[body.root.operands[int(str(part.attribute("index")))]]
                yield part.arrays[0], _operation(program, body, result)


def _saved_without_loops(program: HloProgram) -> Iterator[tuple[Array, str]]:
    """Yields each result of the forward pass that the backward pass reads, with its operation."""
    seen: set[tuple[str, str]] = set()
    for visit in program.visits():
        computation = visit.computation
        reads = _is_backward(visit.instruction) and computation.name not in program.fusions
        for name in visit.instruction.operands if reads else ():
            value = computation.instructions[name]
            while value.opcode == "bitcast":
                value = computation.instructions[value.operands[0]]
            is_forward = "jvp(" in value.source and not _is_backward(value)
            if is_forward and len(value.arrays) == 1 and (computation.name, value.name) not in seen:
                seen.add((computation.name, value.name))
                yield value.arrays[0], value.source.rpartition("/")[2]


def _saved_in_slots(program: HloProgram) -> list[tuple[Array, str]]:
    """Returns each array [slots, ...] in which a stage saves its layers' results, with its
    operation. The forward pass also stores its output, in the same slots as the loss does."""
    stores: dict[str, dict[str, list[tuple[Array, str]]]] = {"forward": {}, "loss": {}}
    for visit in program.visits():
        store, computation = visit.instruction, visit.computation
        if store.opcode != "dynamic-update-slice" or not (found := re.search(_STORE, store.source)):
            continue
        # Each phase of a schedule writes the same arrays, in a loop or after another phase.
        _, before = _origin(program, computation, computation.instructions[store.operands[0]])
        if before.opcode != store.opcode:
            phase = program.fusions.get(computation.name, (computation,))[0].name
            row = store.arrays[0], _operation(program, computation, store)
            stores[found[1]].setdefault(phase, []).append(row)
    saved, of_loss = (max(each.values(), key=len, default=[]) for each in stores.values())
    for array, _ in of_loss:
        if outputs := [row for row in saved if row[0] == array]:
            saved.remove(outputs[-1])
    return saved


def _is_backward(instruction: Instruction) -> bool:
    """Returns whether the outermost derivative around an instruction is a backward pass."""
    return instruction.source.partition("jvp(")[0].endswith("transpose(")


def _unchanged(computation: Computation, instruction: Instruction) -> Instruction:
    while instruction.opcode in UNCHANGED and instruction.operands:
        instruction = computation.instructions[instruction.operands[0]]
    return instruction


def _origin(
    program: HloProgram, computation: Computation, value: Instruction
) -> tuple[Computation, Instruction]:
    """Returns the computation and the instruction from which a `value` comes."""
    caller = value = _unchanged(computation, value)
    if value.opcode == "parameter" and computation.name in program.fusions:
        number = next(n for n, each in computation.parameters.items() if each is value)
        outer, fusion = program.fusions[computation.name]
        return _origin(program, outer, outer.instructions[fusion.operands[number]])
    index = int(value.attribute("index") or 0)
    if value.opcode == "get-tuple-element":
        caller = _unchanged(computation, computation.instructions[value.operands[0]])
    if caller.opcode not in ("fusion", "while"):
        return computation, value
    inner = program.computations[caller.attribute("calls") or str(caller.attribute("body"))]
    result = inner.root.operands[index] if inner.root.opcode == "tuple" else inner.root.name
    return _origin(program, inner, inner.instructions[result])


def _operation(program: HloProgram, computation: Computation, value: Instruction) -> str:
    """Returns the operation in JAX that has computed a `value`."""
    computation, value = _origin(program, computation, value)
    if value.opcode == "dynamic-update-slice":  # into the array of all layers or microbatches
        return _operation(program, computation, computation.instructions[value.operands[1]])
    return value.source.rpartition("/")[2]
