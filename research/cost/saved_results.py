"""Results of the layers that a compiled step saves for its backward pass.

The layers run in a loop, and so does their backward pass. What the second loop reads from the first
one is in memory at the same time, for all layers. Unrolled layers have no loops. Then the names of
the operations tell the two passes apart. `--model.remat full` saves less, and computes more.
"""

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass

from research.cost.hlo import Array, Computation, Instruction, Program

UNCHANGED = ("bitcast", "copy", "reshape", "convert", "transpose", "broadcast", "reduce-precision")
"""Instructions that do not compute what they return."""


@dataclass(frozen=True)
class SavedResults:
    """Results of the same type and shape."""

    dtype: str
    shape: tuple[int, ...]  # on one device; [layers, ...] if the layers run in a loop
    count: int
    bytes: int  # of all together
    operations: tuple[str, ...]  # in JAX, such as `dot_general`


def saved_results(program: Program) -> tuple[SavedResults, ...]:
    """Returns what the layers save for the backward pass, largest first."""
    groups: dict[Array, list[str]] = defaultdict(list)
    for array, operation in list(_saved(program)) or _saved_without_loops(program):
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


def _saved(program: Program) -> Iterator[tuple[Array, str]]:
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


def _saved_without_loops(program: Program) -> Iterator[tuple[Array, str]]:
    """Yields each result of the forward pass that the backward pass reads, with its operation."""
    visits = list(program.visits())
    fusions = {visit.instruction.attribute("calls") for visit in visits}
    seen: set[tuple[str, str]] = set()
    for visit in visits:
        computation = visit.computation
        reads = _is_backward(visit.instruction) and computation.name not in fusions
        for name in visit.instruction.operands if reads else ():
            value = computation.instructions[name]
            while value.opcode == "bitcast":
                value = computation.instructions[value.operands[0]]
            is_forward = "jvp(" in value.source and not _is_backward(value)
            if is_forward and len(value.arrays) == 1 and (computation.name, value.name) not in seen:
                seen.add((computation.name, value.name))
                yield value.arrays[0], value.source.rpartition("/")[2]


def _is_backward(instruction: Instruction) -> bool:
    """Returns whether the outermost derivative around an instruction is a backward pass."""
    return instruction.source.partition("jvp(")[0].endswith("transpose(")


def _unchanged(computation: Computation, instruction: Instruction) -> Instruction:
    while instruction.opcode in UNCHANGED and instruction.operands:
        instruction = computation.instructions[instruction.operands[0]]
    return instruction


def _operation(program: Program, computation: Computation, result: Instruction) -> str:
    """Returns the operation in JAX that computed the `result` of a loop's body."""
    result = _unchanged(computation, result)
    if result.opcode == "dynamic-update-slice":  # into the array of all layers
        return _operation(program, computation, computation.instructions[result.operands[1]])
    inner = program.computations.get(result.attribute("calls") or "")
    if result.opcode != "fusion" or inner is None:
        return result.source.rpartition("/")[2]
    value = _unchanged(inner, inner.root)
    if value.opcode == "dynamic-update-slice":
        value = _unchanged(inner, inner.instructions[value.operands[1]])
    if value.opcode != "parameter":
        return value.source.rpartition("/")[2]
    number = next(n for n, each in inner.parameters.items() if each is value)
    return _operation(program, computation, computation.instructions[result.operands[number]])
