"""Tells the layers that a smaller model would lose from an unused head or pooler."""

import re
from collections.abc import Iterable, Mapping


def further_layers(
    shapes: Mapping[str, tuple[int, ...]], used: Iterable[str], unused: Iterable[str]
) -> list[str]:
    """Returns the `unused` arrays that have the shape of a `used` one, and its name but for the
    numbers. `blocks.2.kernel` is such an array beside `blocks.1.kernel`, but `heads.2.kernel` never
    is."""

    def kind(name: str) -> tuple[str, tuple[int, ...]]:
        return re.sub(r"\d+", "0", name), shapes[name]

    known = {*map(kind, used)}
    return [name for name in unused if kind(name) in known and "head" not in name.lower()]
