"""Lets the DataLoaders of PyTorch shuffle after a resume as they would have done without one.

A loader draws a seed for its workers whenever it starts them. With `persistent_workers`, only its
first pass does so. A resumed script would draw that seed again, and shuffle with later numbers.
That also holds for a loader that only evaluates, and that the run never gets to see. So a
checkpoint lists the loaders whose workers ran, and a resume starts these before its first epoch.

No argument can name them: in `run.batches(enumerate(loader))`, the seed is drawn before the call.
So they are found among Python's objects, by their class alone.
"""

import gc
import sys
import weakref
from collections.abc import Collection, Sized

from research.base import Tree
from research.run_folder.own_position import accessors_of
from research.run_folder.own_values import decoded, encoded


class PersistentLoaders:
    """The DataLoaders with `persistent_workers` that the script has created so far."""

    def __init__(self) -> None:
        self._loaders: weakref.WeakSet[Tree] = weakref.WeakSet()
        if module := sys.modules.get("torch.utils.data"):
            for value in gc.get_objects():
                if issubclass(type(value), module.DataLoader) and has_persistent_workers(value):
                    self._loaders.add(value)

    def started(self) -> list[str]:
        """Returns the descriptions of the loaders whose workers run."""
        return sorted(_description(loader) for loader in self._loaders if _has_started(loader))

    def start(self, descriptions: Collection[str]) -> None:
        """Starts the workers of these loaders. That draws from the global random generators."""
        for loader in self._loaders:
            if _description(loader) in descriptions and not _has_started(loader):
                states = state_of_generators(loader)
                iter(loader)
                set_generators(loader, states)


def has_persistent_workers(loader: object) -> bool:
    """Returns whether the workers of a loader, and their random generators, outlive an epoch."""
    return getattr(_unwrapped(loader), "persistent_workers", False)


def state_of_generators(loader: object) -> list[Tree]:
    """Returns the states of the random generators that a loader and its sampler were given."""
    return [state_of(generator) for generator in _generators_of(loader)]


def set_generators(loader: object, states: list[Tree]) -> None:
    """Gives a loader a result of `state_of_generators`."""
    for generator, state in zip(_generators_of(loader), states, strict=False):
        set_state(generator, state)


def state_of(generator: object) -> Tree:
    """Returns the state of a random generator for JSON."""
    accessors = accessors_of(generator)
    return accessors and encoded(accessors.get(), "a random generator")


def set_state(generator: object, state: Tree) -> None:
    """Gives a random generator a result of `state_of`."""
    if accessors := accessors_of(generator):
        accessors.set(decoded(state))


def _generators_of(loader: object) -> list[object]:
    loader = _unwrapped(loader)
    owners = loader, getattr(loader, "sampler", None)
    generators = (getattr(owner, "generator", None) for owner in owners)
    return [generator for generator in generators if accessors_of(generator)]


def _unwrapped(loader: object) -> object:
    return getattr(loader, "iterable", loader)  # of tqdm


def _has_started(loader: object) -> bool:
    return getattr(loader, "_iterator", None) is not None


def _description(loader: Tree) -> str:
    """Returns a text that is the same at each start, and differs among the loaders of a script."""
    size = len(loader.dataset) if isinstance(loader.dataset, Sized) else "a stream"
    sampler = type(loader.sampler).__name__
    return f"{sampler} of {size}, batches of {loader.batch_size}, {loader.num_workers} workers"
