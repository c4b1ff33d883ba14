"""Finds the sums of a compiled program that round to 16 bits after each of many terms.

bfloat16 has 8 bits of mantissa: 256 + 1 is 256. Matmuls add in float32 and round once, so they are
safe. Three other forms are not: a scatter, a reduction, and an array to which a loop only adds. The
residual stream is no such array, since each layer also reads it. Sums over devices have the type of
their messages, which the law of communication checks.
"""

import math
import re

from research.parallel.compiling.hlo import branches_of, parse

LONG = 8
"""Number of terms from which a sum is long. Their roundings can then cost 3 of its 8 bits."""

MOVES = {
    *("bitcast", "convert", "copy", "reshape", "transpose", "slice", "dynamic-slice"),
    *("dynamic-update-slice", "select", "concatenate", "pad"),
}


def long_sums_in_16_bits(text):
    """Returns a line for each long sum in 16 bits in XLA's `text` of a program."""
    program, found = parse(text), []
    for visit in program.visits():
        instruction = visit.instruction
        for array, terms in _sums(program, visit.computation, instruction):
            if array.dtype in ("bf16", "f16") and terms >= LONG:
                found.append(
                    f"{instruction.opcode} adds {terms} terms to {array.dtype}{list(array.shape)}: "
                    f"{instruction.source}"
                )
    return found


def _sums(program, computation, instruction):
    """Returns each result of an instruction that is a sum, with its largest number of terms."""
    if instruction.opcode == "while":
        trips = program.trips(instruction) or LONG  # an unknown number can be large
        return [(array, trips) for array in _accumulators(program, instruction)]
    if instruction.opcode not in ("scatter", "reduce", "reduce-window"):
        return []
    combine = program.computations[instruction.attribute("to_apply")]
    if all(each.opcode != "add" for each in combine.instructions.values()):
        return []
    operands, result = computation.operands(instruction), instruction.arrays[0]
    if instruction.opcode == "reduce":
        terms = operands[0].size // result.size
    elif instruction.opcode == "reduce-window":
        terms = math.prod(
            map(int, re.search(r"size=([\dx]+)", instruction.attributes)[1].split("x"))
        )
    elif "unique_indices=true" in instruction.attributes:
        terms = 1
    else:  # all updates can have the same index
        window = re.search(r"update_window_dims=\{([\d,]*)\}", instruction.attributes)[1].split(",")
        sizes = enumerate(operands[-1].shape)
        terms = math.prod(size for axis, size in sizes if str(axis) not in window)
    return [(array, terms) for array in instruction.arrays]


def _accumulators(program, loop):
    """Returns the arrays that the body of a `loop` adds to, and does not read otherwise."""
    body, read = program.computations[loop.attribute("body")], set()
    carried = [{(number, "kept")} for number in range(len(loop.arrays))]
    results = _follow(program, body, [carried], read)
    return [
        array
        for number, (array, result) in enumerate(zip(loop.arrays, results, strict=True))
        if (number, "added") in result and number not in read
    ]


def _follow(program, computation, arguments, read):
    """Returns which carried arrays reach the result of a `computation` by moves and additions.

    The value of an array is a set of (number, "kept" or "added"), and that of a tuple is a list.
    `read` receives the numbers of the arrays that reach any other operation.
    """
    values = {each.name: arguments[n] for n, each in computation.parameters.items()}

    def called(name, arguments):
        return _follow(program, program.computations[name], arguments, read)

    for name, instruction in computation.instructions.items():
        opcode, operands = instruction.opcode, [values[each] for each in instruction.operands]
        if opcode == "parameter":
            continue
        if opcode == "tuple":
            values[name] = operands
        elif opcode == "get-tuple-element":
            is_tuple = isinstance(operands[0], list)
            values[name] = (
                operands[0][int(instruction.attribute("index"))] if is_tuple else operands[0]
            )
        elif opcode == "opt-barrier":
            values[name] = operands[0]
        elif opcode in ("fusion", "call", "while"):
            targets = map(instruction.attribute, ("calls", "to_apply", "body"))
            values[name] = called(next(filter(None, targets)), operands)
        elif opcode == "conditional":
            branches = zip(branches_of(instruction), operands[1:], strict=True)
            values[name] = _join([called(branch, [operand]) for branch, operand in branches])
        elif opcode in MOVES:
            values[name] = _leaves(operands)
        else:
            terms = _terms(instruction)
            read.update(
                n for i, each in enumerate(operands) if i not in terms for n, _ in _leaves(each)
            )
            values[name] = {(n, "added") for i in terms for n, _ in operands[i]}
    return values[computation.root.name]


def _terms(instruction):
    """Returns the positions of the operands that an instruction only adds to."""
    if instruction.opcode == "add":
        return (0, 1)
    if instruction.opcode == "scatter":
        return (0,)
    is_cublas = "__cublas" in instruction.attributes
    return (2,) if is_cublas and re.search(r'"beta": ?1', instruction.attributes) else ()


def _leaves(value):
    return set().union(*map(_leaves, value)) if isinstance(value, list) else value


def _join(values):
    """Returns the value of a result that is one of `values`."""
    if all(isinstance(value, list) for value in values):
        return [_join(each) for each in zip(*values, strict=True)]
    return _leaves(list(values))
