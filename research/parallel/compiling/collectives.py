"""The communication of a step, read from the compiled program.

The number of calls includes the trip counts of the loops around a collective. The mesh axes are
those that its groups of devices span. The bytes sent follow from the formulas in
`research.communication.message`. In a collective-permute of P bytes, s of the d devices send to
another one, which is P s/d on average.

The CPU backend has no reduce-scatter: it prints an all-reduce, of which each device keeps only a
slice. This is counted as a reduce-scatter, and `printed` has the original kind.

XLA prints groups of devices in three forms: lists, `{{0,1},{2,3}}`; a range of numbers that is
reshaped and transposed, `[4,2]<=[2,2,2]T(2,1,0)`; and axes of a separate mesh, `mesh['a'=4,'b'=2],
device_ids=([2,4]T(1,0)) {'b'}`. A number is the position of a device in the mesh, in row-major
order.
"""

import math
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

import numpy as np

from research.parallel.compiling.hlo import (
    Array,
    Computation,
    HloProgram,
    Instruction,
    Visit,
    parse,
)

KINDS = (
    "all-gather",
    "reduce-scatter",
    "all-reduce",
    "all-to-all",
    "ragged-all-to-all",
    "collective-permute",
    "collective-broadcast",
)


@dataclass(frozen=True)
class Collective:
    """A collective operation at one place of a program."""

    kind: str
    axes: tuple[str, ...]  # mesh axes, in the order of the mesh
    devices: int  # per group
    calls: int  # per step
    payload: int  # bytes per call on one device
    wire: float  # bytes that a device sends per call, averaged over devices
    dtypes: tuple[str, ...]
    source: str  # the operation in JAX (XLA's `op_name`)
    printed: str = ""  # kind in the program, if it differs
    branches: tuple[str, ...] = ()  # conditional branches around it: it may not run
    is_certain: bool = True  # whether all trip counts around it are known
    computation: str = ""  # the names of its place in the program
    instruction: str = ""
    group: tuple[int, ...] = ()  # the devices of its first group; a permute has none

    @property
    def total(self) -> float:
        """Bytes that a device sends per step."""
        return self.calls * self.wire


def wire_share(kind: str, devices: int) -> float:
    """Returns the bytes that a device sends per byte of payload, in a group of `devices`."""
    return (2 if kind == "all-reduce" else 1) * (devices - 1) / devices


def collectives(
    program: HloProgram | str, mesh: Mapping[str, int], one_branch: bool = False
) -> list[Collective]:
    """Returns the collectives of a compiled program, or of its text. `mesh` has the size of each
    axis. With `one_branch`, a conditional counts only with the branch that sends most."""

    def sent(visit: Visit) -> float:
        return sum(each.total for each in collectives_of(parsed, visit, mesh))

    parsed = parse(program) if isinstance(program, str) else program
    found: list[Collective] = []
    chains: set[tuple[str, ...]] = set()
    for visit in parsed.visits(sent if one_branch else None):
        chain = _chain(visit.instruction)
        if chain is None or chain not in chains:
            found += collectives_of(parsed, visit, mesh)
            chains.update([chain] if chain else [])
    return found


def summary(found: list[Collective]) -> str:
    """Returns the calls per step, such as `2 all-reduce over data, 1 all-gather over fsdp`."""
    calls: dict[str, int] = {}
    for collective in found:
        kind = f"{collective.kind} over {' × '.join(collective.axes)}"
        calls[kind] = calls.get(kind, 0) + collective.calls
    return ", ".join(f"{number} {kind}" for kind, number in calls.items())


def _chain(instruction: Instruction) -> tuple[str, ...] | None:
    """Returns a key that all parts of one collective share, or None if it has no parts.

    TPU programs overlap a collective with computations, and print it in each fusion that contains a
    part.
    """
    number = re.search(r'chain_id="(\d+)"', instruction.attributes)
    if number is None:
        return None
    return instruction.opcode, number[1], instruction.attribute("channel_id") or ""


def collectives_of(
    program: HloProgram, visit: Visit, mesh: Mapping[str, int]
) -> Iterator[Collective]:
    """Yields the collective of an instruction, if it is one. An all-reduce of several arrays may
    count as an all-reduce and a reduce-scatter."""
    instruction = visit.instruction
    kind = instruction.opcode.removesuffix("-start")
    if kind not in KINDS:
        return
    devices = math.prod(mesh.values())
    is_permute = kind == "collective-permute"
    groups = (
        pairs_of(instruction.attributes)
        if is_permute
        else groups_of(instruction.attributes, devices)
    )
    if groups.shape[1] < 2 or not groups.size:
        return
    arrays = visit.computation.operands(instruction)
    if kind == "ragged-all-to-all":
        # It sends no more than its input or its output holds. The others are offsets and sizes.
        arrays = [min(arrays[:2], key=lambda array: array.bytes)]
    of_kind: dict[str, list[Array]] = {}
    for number, array in enumerate(arrays):
        effective = kind
        if kind == "all-reduce":
            slices = _num_slices(program, visit.computation, instruction, number, len(arrays))
            effective = "reduce-scatter" if slices == groups.shape[1] else kind
        of_kind.setdefault(effective, []).append(array)
    for effective, members in of_kind.items():
        size = 1 if is_permute else groups.shape[1]
        payload = sum(array.bytes for array in members)
        payload *= size if effective == "all-gather" else 1
        sends = np.sum(groups[:, 0] != groups[:, -1]) / devices if is_permute else 1.0
        yield Collective(
            effective,
            axes_of(groups, mesh),
            2 if is_permute else size,
            visit.times,
            payload,
            payload * (float(sends) if is_permute else wire_share(effective, size)),
            tuple(sorted({array.dtype for array in members})),
            instruction.source,
            instruction.opcode if effective != kind else "",
            visit.branches,
            visit.is_certain,
            visit.computation.name,
            instruction.name,
            () if is_permute else tuple(groups[0].tolist()),
        )


# Slices of a sum: whether an all-reduce is really a reduce-scatter -------------------------------

_SAME_ELEMENTS = ("bitcast", "copy", "transpose", "convert", "reshape", "get-tuple-element")


def _num_slices(
    program: HloProgram, computation: Computation, instruction: Instruction, number: int, count: int
) -> int:
    """Returns the number of slices of an all-reduced array, if each device uses only one of them.

    The array is number `number` of the `count` results. Returns 1 if a device uses all of it.
    """
    if count == 1:
        return _slices_of_value(program, computation, instruction)
    leaves = [
        user
        for user in computation.users[instruction.name]
        if user.opcode == "get-tuple-element" and user.attribute("index") == str(number)
    ]
    return min((_slices_of_value(program, computation, leaf) for leaf in leaves), default=1)


def _slices_of_value(program: HloProgram, computation: Computation, value: Instruction) -> int:
    """Returns the same for a `value`, which may be in a fusion."""
    slices = []
    if value.is_root:
        caller = program.fusions.get(computation.name)
        if caller is None or len(value.arrays) != 1:
            return 1
        slices.append(_slices_of_value(program, *caller))
    for user in computation.users[value.name]:
        if user.opcode in _SAME_ELEMENTS:
            slices.append(_slices_of_value(program, computation, user))
        elif user.opcode == "dynamic-slice" and user.operands[0] == value.name:
            slices.append(value.arrays[0].size // max(user.arrays[0].size, 1))
        elif user.opcode == "fusion":
            inner = program.computations[str(user.attribute("calls"))]
            for position, name in enumerate(user.operands):
                if name == value.name:
                    slices.append(_slices_of_value(program, inner, inner.parameters[position]))
        else:
            return 1
    return min(slices, default=1)


_IOTA = r"\[([\d,]+)\](?:T\(([\d,]+)\))?"


def groups_of(attributes: str, devices: int) -> np.ndarray:
    """Returns the groups in the attribute `replica_groups`, [groups, devices per group]. If it is
    empty or missing, all devices form one group. Raises ValueError for an unknown form."""
    found = re.search(r"replica_groups=(.)", attributes)
    if found is None:
        return np.arange(devices)[None]
    text = attributes[found.end(1) - 1 :]
    if text.startswith("{"):
        if text.startswith("{}"):
            return np.arange(devices)[None]
        return _pairs(text)
    if text.startswith("mesh["):
        return _of_mesh(text)
    cut = re.match(rf"\[([\d,]+)\]<={_IOTA}", text)
    if cut is None:
        raise ValueError(f"device groups in an unknown form: {text[:80]}")
    return _iota(cut[2], cut[3]).reshape(_numbers(cut[1]))


def pairs_of(attributes: str) -> np.ndarray:
    """Returns the devices that send and receive in a collective-permute, [pairs, 2]."""
    found = re.search(r"source_target_pairs=(?=\{\{)", attributes)  # `{}`: no device sends
    return _pairs(attributes[found.end() :]) if found else np.zeros((0, 2), int)


def axes_of(groups: np.ndarray, mesh: Mapping[str, int]) -> tuple[str, ...]:
    """Returns the mesh axes along which the devices of a group (or pair) differ."""
    positions = np.stack(np.unravel_index(groups, tuple(mesh.values())), axis=-1)
    differs = np.any(positions != positions[:, :1], axis=(0, 1))
    return tuple(axis for axis, is_crossed in zip(mesh, differs, strict=True) if is_crossed)


def _of_mesh(text: str) -> np.ndarray:
    found = re.match(rf"mesh\[([^\]]*)\](?:, device_ids=\({_IOTA}\))? ?(\{{[^}}]*\}})?", text)
    if found is None:
        raise ValueError(f"device groups in an unknown form: {text[:80]}")
    sizes = {name: int(size) for name, size in re.findall(r"'([^']+)'=(\d+)", found[1])}
    count = math.prod(sizes.values())
    ids = _iota(found[2], found[3]) if found[2] else np.arange(count)
    group_axes = re.findall(r"'([^']+)'(?::\((\d+)\)(\d+))?", found[4] or "")
    # 'a':(2)4 is a part of an axis: the second of three factors into which the axis is divided.
    shape: list[int] = []
    in_group: list[int] = []  # positions in `shape` of the axes that a group spans
    for name, size in sizes.items():
        parts = [
            (int(before), int(part)) for axis, before, part in group_axes if axis == name and part
        ]
        if name in [axis for axis, _, part in group_axes if not part]:
            in_group.append(len(shape))
        elif parts:
            before, part = parts[0]
            if len(parts) > 1:
                raise ValueError(f"device groups in an unknown form: {text[:80]}")
            in_group.append(len(shape) + 1)
            shape += [before, part]
            size //= before * part
        shape.append(size)
    others = [axis for axis in range(len(shape)) if axis not in in_group]
    grouped = ids.reshape(shape).transpose(*others, *in_group)
    return grouped.reshape(-1, math.prod(shape[axis] for axis in in_group))


def _iota(sizes: str, order: str | None) -> np.ndarray:
    shape = _numbers(sizes)
    numbers = np.arange(math.prod(shape)).reshape(shape)
    return (numbers if order is None else numbers.transpose(_numbers(order))).reshape(-1)


def _pairs(text: str) -> np.ndarray:
    """Returns the lists of numbers at the beginning of `text`, which have equal lengths."""
    end = text.find("}}")
    inner = re.findall(r"\{([\d,]*)\}", text[1 : end + 1])
    return np.array([_numbers(each) for each in inner], int)


def _numbers(text: str) -> tuple[int, ...]:
    return tuple(int(each) for each in text.split(","))
