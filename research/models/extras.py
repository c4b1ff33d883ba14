"""Carries penalties and statistics from a layer to the training step, past the user's model."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

import jax
from jax.extend.core import get_opaque_trace_state

from research.errors import UserError
from research.models.model import Extras


class Collector:
    """The sum of the extras that layers have reported."""

    def __init__(self) -> None:
        self.extras = Extras({}, {})
        self.trace = get_opaque_trace_state()


_collector: ContextVar[Collector | None] = ContextVar("collector", default=None)


@contextmanager
def collect_extras() -> Iterator[Collector]:
    """Adds up what layers report in this context."""
    collector = Collector()
    token = _collector.set(collector)
    try:
        yield collector
    finally:
        _collector.reset(token)


def report(extras: Extras) -> None:
    """Adds `extras` to those of the forward pass. Outside of `collect_extras`, nobody reads them.

    Raises UserError inside a transformation that the values cannot leave.
    """
    collector = _collector.get()
    if collector is None or not jax.tree.leaves(extras):
        return
    if collector.trace != get_opaque_trace_state():
        raise UserError(
            f"a layer reports {', '.join(extras.penalties | extras.statistics)} from inside a "
            "scan, vmap, remat or jit of the model: call it directly, or in "
            "research.layers.Blocks, which has the option `remat`"
        )
    collector.extras = add_extras(collector.extras, extras)


def add_extras(first: Extras, second: Extras) -> Extras:
    """Returns the sums by name. A name may be missing on one side."""
    return Extras(
        *(
            a | {name: a[name] + value if name in a else value for name, value in b.items()}
            for a, b in zip(first, second, strict=True)
        )
    )
