"""Names the instructions of a compiled step by the user's lines and parameters.

XLA keeps the stack frames that have traced an instruction. Copies and collectives that XLA or we
have added have no frame in the user's code. They are named by the argument of the step whose
numbers they move, or by the line that reads their result.
"""

import linecache
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import NamedTuple

from research.base.plain_text import listed
from research.errors import user_place
from research.parallel.compiling.hlo import Computation, HloProgram, Instruction, branches_of

MOVES = {
    *("bitcast", "copy", "reshape", "convert", "transpose", "reduce-precision", "broadcast"),
    *("slice", "dynamic-slice", "pad", "all-gather", "all-to-all", "collective-permute"),
}
"""Instructions whose result has only numbers of their first operand."""
JOINS = ("concatenate", "dynamic-update-slice")
"""Instructions whose result has only numbers of several operands."""
NO_ARITHMETIC = {*MOVES, *JOINS, "parameter", "constant", "tuple", "get-tuple-element"}
_WRAPPERS = ("tuple", "get-tuple-element", "opt-barrier")

_ROOT = re.compile(r"^state/parameters/|^[^/]*/?")
"""The beginning of a path, before the name that a parameter has in its model."""
_ENTRY = re.compile(
    r"research/(parallel/compiling/checked_programs|runs/planning/inspect(_shard)?)\.py$"
)
"""Files that trace a step. The lines that call them cause no particular instruction."""
_KEY = re.compile(r"""\['(.*?)'\](?=$|[\[.])|\["(.*?)"\](?=$|[\[.])|(\w+)""", re.DOTALL)


@dataclass(frozen=True)
class Origin:
    """The user's names for an instruction. Each text may be empty."""

    line: str = ""  # `file:number` in the user's code
    parameter: str = ""  # or another argument of the step; `*` stands for the number of a layer

    @property
    def code(self) -> str:
        """The text of the line."""
        file, _, number = self.line.rpartition(":")
        return linecache.getline(file, int(number or 0)).strip()


class _Value(NamedTuple):
    """The result of an instruction, or one element of it if it is a tuple."""

    computation: str
    instruction: str
    element: int | None = None


def without_layer_numbers(name: str) -> str:
    """Returns the name that a parameter shares with those of other layers: `blocks/*/kernel`."""
    return re.sub(r"(?<![^/_])\d+(?![^/])", "*", name)


class Origins:
    """Finds the origins of the instructions of one `program`."""

    def __init__(self, program: HloProgram):
        self._program = program
        self._lines: dict[int, str] = {}  # by stack frame
        self._arguments: dict[_Value, list[str]] = {}
        self._names = _argument_names(program.computations[program.entry])
        self._callers: dict[str, list[tuple[Computation, Instruction]]] = defaultdict(list)
        for computation in program.computations.values():
            for instruction in computation.instructions.values():
                for name in _called_by(instruction):
                    self._callers[name].append((computation, instruction))

    def of_kernel(self, computation: Computation, kernel: Instruction) -> Origin:
        """Returns the line of a `kernel`, or else the largest parameter that it reads."""
        if line := self._line_of(kernel):
            return Origin(line)
        names = [
            name
            for operand in _largest_first(computation, kernel)
            if operand.arrays[0].size > 1
            for name in self._arguments_in(_Value(computation.name, operand.name))
        ]
        if names or "/optimizer/" in kernel.source:
            return Origin(parameter=_names_text(names[:1]))
        readers = self._line_of_readers(computation, kernel) if self.only_moves(kernel) else ""
        producers = map(self._line_of, _largest_first(computation, kernel))
        return Origin(readers or next(filter(None, producers), ""))

    def of_collective(self, computation: Computation, collective: Instruction) -> Origin:
        """Returns the line of a `collective` or of its reader, and the parameters that it sends."""
        line = self._line_of(collective) or self._line_of_readers(computation, collective)
        if "reduce" in collective.opcode:
            names = self._updated_with(computation, collective)
            return Origin(line, f"gradient of {_names_text(names)}" if names else "")
        operands = _largest_first(computation, collective)
        values = (_Value(computation.name, operand.name) for operand in operands)
        return Origin(line, _names_text(name for v in values for name in self._arguments_in(v)))

    def only_moves(self, kernel: Instruction) -> bool:
        """Returns whether a `kernel` computes nothing but indices."""
        is_fusion = kernel.opcode == "fusion"
        return all(
            part.opcode in NO_ARITHMETIC or all(array.size == 1 for array in part.arrays)
            for part in (self.parts_of(kernel) if is_fusion else [kernel])
        )

    def parts_of(self, kernel: Instruction) -> list[Instruction]:
        """Returns the instructions in a fusion, the last one first."""
        inner = self._program.computations.get(kernel.attribute("calls") or "")
        return [*reversed(inner.instructions.values())] if inner else []

    # Lines ----------------------------------------------------------------------------------------

    def _line_of(self, instruction: Instruction) -> str:
        for part in (instruction, *self.parts_of(instruction)):
            if part.opcode in ("constant", "broadcast"):  # XLA shares them among all lines
                continue
            frame = int(part.attribute("stack_frame_id") or 0)
            if frame not in self._lines:
                self._lines[frame] = user_place(self._stack(frame)) or ""
            if self._lines[frame]:
                return self._lines[frame]
        return ""

    def _stack(self, number: int) -> Iterator[tuple[str, int]]:
        """Yields the file and line of a frame, and those of its callers inside the step."""
        frames = self._program.frames
        while 0 < number <= len(frames) and not _ENTRY.search(frames[number - 1].file):
            frame = frames[number - 1]
            yield frame.file, frame.line
            number = min(frame.caller, number - 1)

    def _line_of_readers(self, computation: Computation, instruction: Instruction) -> str:
        readers = self._readers(computation, instruction)
        return next(filter(None, (self._line_of(reader) for _, reader in readers)), "")

    def _readers(
        self, start: Computation, first: Instruction
    ) -> Iterator[tuple[Computation, Instruction]]:
        """Yields the instructions that read the result of `first`, also after copies of it."""
        values = [_Value(start.name, first.name)]
        seen = set(values)
        for value in values:
            computation = self._program.computations[value.computation]
            for user in computation.users[value.instruction]:
                if user.opcode not in (*_WRAPPERS, "while") and not user.opcode.endswith("-done"):
                    yield computation, user
                copy = self._copy_in(user, value)
                if copy and copy not in seen:
                    seen.add(copy)
                    values.append(copy)

    def _copy_in(self, user: Instruction, value: _Value) -> _Value | None:
        """Returns the result of a `user` that has the numbers of `value`, if it has one."""
        result = value._replace(instruction=user.name)
        if user.opcode == "tuple":
            return result._replace(element=user.operands.index(value.instruction))
        if user.opcode == "get-tuple-element":
            is_selected = value.element in (None, int(user.attribute("index") or 0))
            return result._replace(element=None) if is_selected else None
        if user.opcode == "while":
            body = self._program.computations[str(user.attribute("body"))]
            return _Value(body.name, body.parameters[0].name, value.element)
        passes_on = user.opcode == "opt-barrier" or user.opcode.endswith("-done")
        return result if passes_on or self.only_moves(user) else None

    # Parameters -----------------------------------------------------------------------------------

    def _updated_with(self, computation: Computation, reduction: Instruction) -> list[str]:
        """Returns the weights that an optimizer updates with the results of a `reduction`."""
        sizes = {array.size for array in reduction.arrays} - {1}
        updated: list[tuple[int, str]] = []
        for around, reader in self._readers(computation, reduction):
            if "jvp(" in reader.source:  # it belongs to the model
                continue
            for operand in _largest_first(around, reader):
                if (size := operand.arrays[0].size) in sizes:
                    names = self._arguments_in(_Value(around.name, operand.name))
                    updated += [(size, name) for name in names]
        return [name for _, name in sorted(updated, reverse=True)]

    def _arguments_in(self, first: _Value) -> list[str]:
        """Returns the arguments of the step that a value copies, or none if it is computed."""
        if first not in self._arguments:
            self._arguments[first] = self._search_arguments(first)
        return self._arguments[first]

    def _search_arguments(self, first: _Value) -> list[str]:
        names = []
        values = [first]
        seen = {first}
        for value in values:
            computation = self._program.computations[value.computation]
            instruction = computation.instructions[value.instruction]
            if instruction.opcode == "parameter" and computation.name == self._program.entry:
                names.append(self._names[instruction.name])
                continue
            sources = self._sources(computation, instruction, value.element)
            if sources is None:
                return []
            values += [source for source in sources if source not in seen]
            seen.update(sources)
        return [name for name in names if name]

    def _sources(
        self, computation: Computation, instruction: Instruction, element: int | None
    ) -> list[_Value] | None:
        """Returns the values whose numbers an `instruction` copies, or None if it computes."""
        opcode = instruction.opcode.removesuffix("-start")
        operands = [_Value(computation.name, name) for name in instruction.operands]
        if opcode in ("constant", "iota"):
            return []
        if opcode == "parameter":
            return self._passed_to(computation, instruction, element)
        if opcode == "get-tuple-element":
            return [operands[0]._replace(element=int(instruction.attribute("index") or 0))]
        if opcode == "opt-barrier" or opcode.endswith("-done"):
            return [operands[0]._replace(element=element)]
        if opcode == "tuple" or opcode in MOVES:
            return [operands[element if element is not None and element < len(operands) else 0]]
        if opcode in JOINS:
            return operands if opcode == "concatenate" else operands[:2]
        if called := _called_by(instruction):
            inner = (self._program.computations[name] for name in called)
            return [_Value(each.name, each.root.name, element) for each in inner]
        is_empty_buffer = "AllocateBuffer" in instruction.attributes
        return [] if is_empty_buffer else None

    def _passed_to(
        self, computation: Computation, parameter: Instruction, element: int | None
    ) -> list[_Value]:
        """Returns the values that the callers of a `computation` pass as its `parameter`."""
        number = next(n for n, each in computation.parameters.items() if each is parameter)
        values = []
        for outer, caller in self._callers[computation.name]:
            if caller.opcode == "conditional":  # its first operand selects the branch
                number = 1 + branches_of(caller).index(computation.name)
            if caller.opcode == "while":  # later turns get the result of the body
                values.append(_Value(computation.name, computation.root.name, element))
            values.append(_Value(outer.name, caller.operands[number], element))
        return values


def _called_by(instruction: Instruction) -> list[str]:
    """Returns the computations that give an `instruction` its result."""
    if instruction.opcode == "conditional":
        return branches_of(instruction)
    attribute = {"fusion": "calls", "while": "body", "call": "to_apply"}.get(instruction.opcode)
    name = attribute and instruction.attribute(attribute)
    return [name] if name else []


def _largest_first(computation: Computation, instruction: Instruction) -> list[Instruction]:
    """Returns the operands of an `instruction` that are single arrays."""
    operands = (computation.instructions[name] for name in instruction.operands)
    arrays = [operand for operand in operands if len(operand.arrays) == 1]
    return sorted(arrays, key=lambda operand: -operand.arrays[0].size)


def _argument_names(entry: Computation) -> dict[str, str]:
    """Returns the path of each argument. The state of an optimizer gets that of its parameter,
    which has the same shape, and whose name ends the state's path."""
    paths = {argument.name: _path_of(argument) for argument in entry.parameters.values()}
    owners: dict[tuple[str, tuple[int, ...]], str] = {}
    names = {}
    for name in sorted(paths, key=lambda name: paths[name].count("/")):
        path, arrays = paths[name], entry.instructions[name].arrays
        shape = arrays[0].shape if arrays else ()
        keys = path.split("/")
        ends = (("/".join(keys[start:]), shape) for start in range(1, len(keys)))
        names[name] = next((owners[end] for end in ends if end in owners), path)
        owners.setdefault((_ROOT.sub("", path, count=1), shape), names[name])
    return {name: path.removeprefix("state/parameters/") for name, path in names.items()}


def _path_of(argument: Instruction) -> str:
    """Returns `weights/up` for the argument that JAX calls `weights['up']`."""
    quoted = re.search(r'op_name="((?:[^"\\]|\\.)*)"', argument.attributes)
    if quoted is None:
        return ""
    # XLA writes the bytes of a name with the escapes of C.
    name = quoted[1].encode().decode("unicode_escape").encode("latin-1").decode(errors="replace")
    keys = ["".join(groups).replace("\\\\", "\\") for groups in _KEY.findall(name)]
    return "/".join(keys).removesuffix("/value")


def _names_text(paths: Iterable[str]) -> str:
    return listed([*dict.fromkeys(map(without_layer_numbers, paths))], 2)
