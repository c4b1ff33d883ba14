"""A parser for compiled programs, which XLA prints as computations and instructions (HLO).

`jax.stages.Compiled.as_text()` prints the HLO after all of XLA's passes, which is what a device
executes. This parser reads only what is needed to follow calls, to multiply by the trip counts of
loops, and to know the sizes of operands and results.

    %all-gather.3 = f32[64,64]{1,0} all-gather(%fusion.7), replica_groups=[4,2]<=[8], dimensions={0}
"""

import math
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, NamedTuple

BITS = {"pred": 8, "token": 0, "opaque": 0}
"""Bits of the types whose names do not end in their number of bits."""


@dataclass(frozen=True)
class Array:
    """Type and shape of an array, which HLO writes as `bf16[8,128]`."""

    dtype: str
    shape: tuple[int, ...]

    @property
    def size(self) -> int:
        """Number of elements."""
        return math.prod(self.shape)

    @property
    def bytes(self) -> int:
        """Bytes on one device, without padding."""
        return -(-self.size * bits_of(self.dtype) // 8)


@dataclass(frozen=True)
class Instruction:
    """One line of a computation."""

    name: str
    opcode: str
    arrays: tuple[Array, ...]  # its result: one array, or the leaves of a tuple
    operands: tuple[str, ...]
    attributes: str  # the text after the operands
    is_root: bool = False
    touches_host: bool = False  # whether its type has an array in the host's memory

    def attribute(self, name: str) -> str | None:
        """Returns the value of an attribute without brackets, such as `body` of a loop."""
        found = re.search(rf"\b{name}=%?([\w.-]+)", self.attributes)
        return found[1] if found else None

    @property
    def shares(self) -> list[float]:
        """How often a loop's body or each branch runs on average, if a scope has stated it."""
        found = re.search(r"runs_([\d_]+)_of_(\d+)\)*/(while|cond)$", self.source)
        return [int(runs) / int(found[2]) for runs in found[1].split("_")] if found else []

    @property
    def source(self) -> str:
        """The operation in JAX that it comes from (`op_name`)."""
        found = re.search(r'op_name="([^"]*)"', self.attributes)
        return found[1].replace("\\'", "'") if found else ""


@dataclass
class Computation:
    """A function of a program: its instructions by name, in printed order."""

    name: str
    instructions: dict[str, Instruction] = field(default_factory=dict)

    def operands(self, instruction: Instruction) -> list[Array]:
        """Returns the operands of an instruction. Tuples are replaced by their leaves."""
        return [array for name in instruction.operands for array in self.instructions[name].arrays]

    @cached_property
    def users(self) -> dict[str, list[Instruction]]:
        """The instructions that use the result of each instruction."""
        users: dict[str, list[Instruction]] = {name: [] for name in self.instructions}
        for instruction in self.instructions.values():
            for name in dict.fromkeys(instruction.operands):
                users[name].append(instruction)
        return users

    @cached_property
    def parameters(self) -> dict[int, Instruction]:
        """The parameters by number."""
        return {
            int(each.attributes.split(")", 1)[0].lstrip("(")): each
            for each in self.instructions.values()
            if each.opcode == "parameter"
        }

    @property
    def root(self) -> Instruction:
        """The instruction whose result is returned."""
        return next(each for each in self.instructions.values() if each.is_root)


@dataclass(frozen=True)
class Visit:
    """An instruction that the program runs, with the loops and branches around it."""

    instruction: Instruction
    computation: Computation
    times: int  # product of the trip counts of the loops around it
    unknown: int  # number of loops around it with an unknown trip count, which count once
    branches: tuple[str, ...]  # conditional branches around it, outermost first

    @property
    def is_certain(self) -> bool:
        """Whether `times` is exact."""
        return self.unknown == 0


class Frame(NamedTuple):
    """A stack frame of Python that has traced instructions."""

    file: str
    line: int
    caller: int  # the number of the frame that has called it, or 0


@dataclass(frozen=True)
class HloProgram:
    """The computations of a compiled program."""

    computations: dict[str, Computation]
    entry: str
    frames: tuple[Frame, ...] = ()  # `stack_frame_id` counts them from 1

    @cached_property
    def fusions(self) -> dict[str, tuple[Computation, Instruction]]:
        """Each fusion with the computation around it, by the name of its own computation."""
        return {
            str(each.attribute("calls")): (computation, each)
            for computation in self.computations.values()
            for each in computation.instructions.values()
            if each.opcode == "fusion"
        }

    def visits(self, cost: Callable[[Visit], float] | None = None) -> Iterator[Visit]:
        """Yields every instruction that a run can reach, in the order of the text, and follows
        calls. With a `cost`, it follows only the costliest branch of each conditional."""
        yield from self._visits(self.entry, 1, 0, (), cost)

    def _visits(
        self, name: str, times: int, unknown: int, branches: tuple[str, ...], cost: Any
    ) -> Iterator[Visit]:
        computation = self.computations[name]
        for instruction in computation.instructions.values():
            yield Visit(instruction, computation, times, unknown, branches)
            opcode = instruction.opcode
            if stated := stated_runs(instruction):
                for inner, share in stated:
                    yield from self._visits(inner, round(times * share), unknown, branches, cost)
            elif opcode == "while":
                trips = self.trips(instruction)
                total = times * (1 if trips is None else trips)
                body = str(instruction.attribute("body"))
                yield from self._visits(body, total, unknown + (trips is None), branches, cost)
            elif opcode == "conditional":
                names = branches_of(instruction)
                ways = [[*self._visits(b, times, unknown, (*branches, b), cost)] for b in names]
                for way in [max(ways, key=lambda way: sum(map(cost, way)))] if cost else ways:
                    yield from way
            elif opcode in ("call", "fusion", "async-start"):
                called = instruction.attribute("calls") or instruction.attribute("to_apply")
                if called is not None:
                    yield from self._visits(called, times, unknown, branches, cost)

    def trips(self, loop: Instruction) -> int | None:
        """Returns the trip count of a `while` loop, or None if it is unknown.

        XLA notes it as an attribute. Without one, the loop must compare a counter, which starts at
        0, with a constant.
        """
        noted = re.search(r'"known_trip_count":\{"n":"(\d+)"', loop.attributes)
        if noted:
            return int(noted[1])
        condition = self.computations[str(loop.attribute("condition"))]
        root = condition.root
        if root.opcode == "fusion":
            root = self.computations[str(root.attribute("calls"))].root
        if root.opcode != "compare" or "direction=LT" not in root.attributes:
            return None
        constants = [each for each in condition.instructions.values() if each.opcode == "constant"]
        values = [re.match(r"\((\d+)\)", each.attributes) for each in constants]
        return int(values[0][1]) if len(values) == 1 and values[0] else None


def branches_of(conditional: Instruction) -> list[str]:
    """Returns the computations from which a `conditional` selects one."""
    listed = re.search(r"branch_computations=\{([^}]*)\}", conditional.attributes)
    if listed:
        return [name.strip().lstrip("%") for name in listed[1].split(",")]
    both = (conditional.attribute(f"{value}_computation") for value in ("true", "false"))
    return [name for name in both if name is not None]


def stated_runs(instruction: Instruction) -> list[tuple[str, float]]:
    """Returns the computations of a pipeline's loop or conditional, each with its share."""
    if instruction.opcode not in ("while", "conditional"):
        return []
    called = branches_of(instruction) or [str(instruction.attribute("body"))]
    by_predicate = instruction.attribute("true_computation")  # which is branch 1
    return [*zip(called[:: -1 if by_predicate else 1], instruction.shares, strict=False)]


def pass_of(instruction: Instruction) -> str:
    """Returns the pass of a pipeline to which an instruction belongs, such as `forward`, or ""."""
    found = re.search(
        r"\bpass_(embed|forward|loss|backward|weights|embed_back)\b", instruction.source
    )
    return found[1] if found else ""


def bits_of(dtype: str) -> int:
    """Returns the bits per element of an HLO type such as `f32`, `bf16`, `s4` or `f8e4m3fn`."""
    if dtype in BITS:
        return BITS[dtype]
    found = re.match(r"[a-z]+(\d+)", dtype)
    if found is None:
        raise ValueError(f"HLO has no type {dtype}")
    return int(found[1])


def parse(text: str) -> HloProgram:
    """Returns the program in XLA's text. Raises ValueError if it has no entry."""
    computations: dict[str, Computation] = {}
    entry = ""
    current: Computation | None = None
    # The metadata of a kernel from Pallas continues an instruction over several lines.
    for line in re.sub(r'\n(?="|\}\})', "", text).splitlines():
        if current is None:
            head = _HEAD.match(line)
            if head:
                current = computations[head[2]] = Computation(head[2])
                entry = head[2] if head[1] else entry
        elif line.startswith("}"):
            current = None
        else:
            instruction = _instruction(line)
            if instruction is not None:
                current.instructions[instruction.name] = instruction
    if not entry:
        raise ValueError("no ENTRY computation: this is not the text of a compiled program")
    return HloProgram(computations, entry, _frames(text))


def _frames(text: str) -> tuple[Frame, ...]:
    """Returns the stack frames from the tables at the beginning of a program."""
    files = dict(re.findall(r'^(\d+) "(.*)"$', text.partition("\nFunctionNames")[0], re.M))
    places = re.findall(r"^(\d+) \{file_name_id=(\d+) .*? line=(\d+)", text, re.M)
    lines = {number: (files[file], int(line)) for number, file, line in places}
    frames = re.findall(r"^\d+ \{file_location_id=(\d+) parent_frame_id=(\d+)", text, re.M)
    # XLA prints the number of the parent plus 1.
    return tuple(Frame(*lines[place], int(parent) - 1) for place, parent in frames)


# Names and shapes. Layouts may contain brackets: {1,0:T(8,128)S(1)}.
_HEAD = re.compile(r"^(ENTRY )?%?([\w.-]+) \(.*\{\s*$")
_NAME = re.compile(r"^\s+(ROOT )?%?([\w.-]+) = ")
_OPCODE = re.compile(r"\s*([a-z][a-z0-9-]*)\(")
_ARRAY = re.compile(r"\b([a-z][a-z0-9]*)\[([\d,<=]*)\]")
_OPERAND = re.compile(r"%([\w.-]+)")
_PARALLEL = "(custom-call|fusion|call|dot|convolution)"
"""Work that can run on another stream. It shares the cores, so its start counts as all of it."""


def _instruction(line: str) -> Instruction | None:
    head = _NAME.match(line)
    if head is None:
        return None
    end = _end_of_shape(line, head.end())
    opcode = _OPCODE.match(line, end)
    if opcode is None:
        return None
    close = _closing(line, opcode.end() - 1)
    arguments = line[opcode.end() : close]
    kind, shape = re.sub(f"^{_PARALLEL}-done$", "bitcast", opcode[1]), line[head.end() : end]
    touches_host = "S(5)" in shape  # XLA's number for that memory
    if parallel := re.fullmatch(f"{_PARALLEL}-start", kind):
        kind, shape = parallel[1], shape[_closing(shape, 1) + 1 :].lstrip(", ")
        shape = shape[: _end_of_shape(shape, 0)]  # of ((operands), result, context)
    arrays = tuple(
        Array(name, tuple(int(size.lstrip("<=")) for size in sizes.split(",") if size))
        for name, sizes in _ARRAY.findall(re.sub(r"\{[^}]*\}", "", shape))
    )
    # Constants and parameters have a value or a number instead of operands.
    operands = tuple(_OPERAND.findall(arguments))
    attributes = line[close + 1 :] if operands else line[opcode.end() - 1 :]
    return Instruction(head[2], kind, arrays, operands, attributes, bool(head[1]), touches_host)


def _end_of_shape(line: str, start: int) -> int:
    if line[start] == "(":
        return _closing(line, start) + 1
    brace = line.find("]", start) + 1
    return _closing(line, brace) + 1 if line[brace : brace + 1] == "{" else brace


def _closing(line: str, start: int) -> int:
    """Returns the position of the bracket that closes the one at `start`. Ignores quoted
    brackets."""
    depth, quoted = 0, False
    for position in range(start, len(line)):
        character = line[position]
        if character == '"':
            quoted = not quoted
        elif not quoted and character in "({[":
            depth += 1
        elif not quoted and character in ")}]":
            depth -= 1
            if depth == 0:
                return position
    return len(line)
