"""A record that a function sets for all code that it calls, past a user's code between them."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any


class Scoped[Record: tuple[Any, ...]]:
    """A named tuple whose fields can change for a context. Each thread has its own."""

    def __init__(self, default: Record):
        self._variable = ContextVar(type(default).__name__, default=default)

    @property
    def now(self) -> Record:
        return self._variable.get()

    @contextmanager
    def changed(self, **fields: Any) -> Iterator[Record]:
        """Yields the record with these `fields`, which holds in this context."""
        with self._variable.set(self.now._replace(**fields)):  # type: ignore[attr-defined]
            yield self.now
