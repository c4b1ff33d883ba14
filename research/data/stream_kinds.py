"""Tells a stream from a sequence, and the streams of one library from those of another."""

import sys
from collections.abc import Iterable, Iterator, Sized
from itertools import chain
from typing import Any

from research.data.user_examples import is_sequence
from research.errors import UserError


def has_class(value: Any, module: str, name: str) -> bool:
    """Returns whether `value` has a class of a library, without importing it."""
    return isinstance(value, getattr(sys.modules.get(module), name, ()))


def is_loader(value: Any) -> bool:
    """Returns whether `value` is a DataLoader of PyTorch."""
    return has_class(value, "torch.utils.data", "DataLoader")


def is_of_hub(value: Any) -> bool:
    """Returns whether `value` is a streaming Hugging Face data set."""
    return has_class(value, "datasets", "IterableDataset")


def is_of_grain(value: Any) -> bool:
    """Returns whether `value` is an IterDataset of grain."""
    return has_class(value, "grain", "IterDataset")


def is_function(value: Any) -> bool:
    """Returns whether `value` has to be called for its examples."""
    return callable(value) and not isinstance(value, Iterable)


class LongIterable:
    """An iterable that is too long for the memory. Of an iterator, it keeps the first examples."""

    def __init__(self, examples: Iterable[Any], first: list[Any]):
        self._examples, self._is_used = examples, False
        self.first = first if isinstance(examples, Iterator) else None

    def __iter__(self) -> Iterator[Any]:
        if self.first is None:
            yield from self._examples
            return
        yield from self.first
        if self._is_used:
            raise UserError("this iterator was read before: give a function that returns a new one")
        self._is_used = True
        yield from chain(self._examples)  # `chain` keeps a generator open


def is_stream(value: Any) -> bool:
    """Returns whether a `settled` value is a stream."""
    if not is_sequence(value):
        return False
    if (
        is_loader(value)
        or is_of_hub(value)
        or has_class(value, "torch.utils.data", "IterableDataset")
    ):
        return True
    if isinstance(value, Sized):
        return has_class(value, "grain", "MapDataset") and len(value) == sys.maxsize
    return is_function(value) or isinstance(value, LongIterable) or is_of_grain(value)
