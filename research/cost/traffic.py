"""Compares the messages of a compiled step with those that theory expects."""

from collections.abc import Iterator
from dataclasses import dataclass

from research.communication.expected import Expected
from research.cost.collectives import Collective

TOLERANCE = 0.01
"""Accepted difference between the bytes of a message and its formula, relative to the formula."""
STATISTICS = 512
"""Additional accepted difference (bytes), for norms and counts, which the formulas omit."""
SMALL = 4096
"""Maximum size (bytes per call) at which a message without a formula counts as statistics."""


@dataclass(frozen=True)
class Traffic:
    """All messages of one kind along the same mesh axes in a step."""

    kind: str
    axes: tuple[str, ...]
    calls: int
    payload: int  # bytes of all calls
    wire: float  # bytes that a device sends
    expected: float | None  # the same by theory; None if no formula includes such messages
    purposes: tuple[str, ...]  # with their formulas
    largest: str  # operation in JAX that causes most of it
    note: str

    @property
    def ratio(self) -> float | None:
        """Bytes that a device sends, relative to theory."""
        return self.wire / self.expected if self.expected else None


def traffic(found: list[Collective], theory: list[Expected]) -> Iterator[Traffic]:
    """Yields the messages of a program next to those of the theory, by kind and axes, largest
    first."""
    rows: dict[tuple[str, tuple[str, ...]], list[Collective]] = {}
    for each in found:
        rows.setdefault((each.kind, each.axes), []).append(each)
    purposes: dict[tuple[str, tuple[str, ...]], list[Expected]] = {}
    for row in theory:
        purposes.setdefault((row.kind, row.axes), []).append(row)
        rows.setdefault((row.kind, row.axes), [])

    def size(key: tuple[str, tuple[str, ...]]) -> float:
        return max(sum(each.total for each in rows[key]), _wire(purposes.get(key, [])))

    for key in sorted(rows, key=lambda key: -size(key)):
        yield _row(*key, rows[key], purposes.get(key, []))


def _wire(theory: list[Expected]) -> float:
    return sum(row.wire for row in theory)


def _row(
    kind: str, axes: tuple[str, ...], found: list[Collective], theory: list[Expected]
) -> Traffic:
    wire, theoretical = sum(each.total for each in found), _wire(theory)
    largest = max(found, key=lambda each: each.total, default=None)
    notes = []
    if any(each.printed for each in found):
        notes.append("printed as all-reduce, of which each device keeps a slice")
    if not theory:
        is_small = all(each.payload <= SMALL for each in found)
        source = f"in no formula, mostly from {_place(largest)}" if largest else ""
        notes.append("statistics: norms, counts" if is_small else source)
    elif abs(wire - theoretical) > TOLERANCE * theoretical + STATISTICS and found:
        assert largest is not None
        notes.append(f"differs from theory, mostly from {_place(largest)}")
    if any(each.branches for each in found):
        notes.append("in a branch that may not run")
    if not all(each.is_certain for each in found):
        notes.append("in a loop of unknown length, counted once")
    return Traffic(
        kind=kind,
        axes=axes,
        calls=sum(each.calls for each in found),
        payload=sum(each.calls * each.payload for each in found),
        wire=wire,
        expected=theoretical if theory else None,
        purposes=tuple(dict.fromkeys(f"{row.purpose}: {row.formula}" for row in theory)),
        largest=largest.source if largest else "",
        note="; ".join(notes),
    )


def _place(each: Collective) -> str:
    """Returns its operation in JAX, such as `transpose(jvp())/while/body/dot_general`."""
    return "/".join(each.source.split("/")[-4:]) or "an unnamed operation"
