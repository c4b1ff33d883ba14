"""Redirects a user's calls of a function, such as a sharding constraint that names their axes."""

import sys
import sysconfig
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import wraps
from types import ModuleType
from typing import Any

import jax

Function = Callable[..., Any]

INSTALLED = (sysconfig.get_path("stdlib"), sysconfig.get_path("purelib"))
"""The folders of installed modules, which a user does not edit or reload."""


class Hook:
    """A function of JAX or Flax whose calls from a user's module can be redirected.

    It is replaced only while a context of `replaced` is open, also where a module has imported it
    by name. Other threads and the code of this package still get the original's result.

    Only the caller's frame tells our calls of `jax.lax.with_sharding_constraint` from the user's.
    No pass could translate the names later, because JAX refuses an unknown axis while it traces.
    """

    def __init__(self, original: Function):
        self.original = original
        self._replacement: ContextVar[Function | None] = ContextVar("hook", default=None)
        self._lock = threading.Lock()
        self._num_open = 0  # contexts of `replaced`, in all threads
        self._unrelated: set[str] = set()  # modules of libraries that do not have the function
        self._loaded: list[str] = []  # all modules at the last search
        self._candidates: set[str] = set()  # those of them that were not unrelated

        @wraps(original)
        def redirected(*arguments: object, **options: object) -> object:
            replacement = self._replacement.get()
            if replacement is None or _is_excepted(sys._getframe(1).f_globals.get("__name__", "")):
                return original(*arguments, **options)
            return replacement(*arguments, **options)

        self._redirected = redirected

    @contextmanager
    def replaced(self, replacement: Function | None) -> Iterator[None]:
        """Calls `replacement` instead of the function in this context (None: the function)."""
        token = self._replacement.set(replacement)
        with self._lock:
            self._num_open += 1
            if self._num_open == 1:
                self._exchange(self.original, self._redirected)
        try:
            yield
        finally:
            self._replacement.reset(token)
            with self._lock:
                self._num_open -= 1
                if self._num_open == 0:
                    self._exchange(self._redirected, self.original)

    def _exchange(self, old: Function, new: Function) -> None:
        """Puts `new` in the place of `old` in all loaded modules that are not excepted."""
        # Other threads may import modules meanwhile, so this reads copies.
        loaded = list(sys.modules)
        if loaded != self._loaded:  # a set of thousands of names is slow, and each trace comes here
            self._loaded = loaded
            self._candidates = set(loaded)
        self._candidates = self._candidates - self._unrelated
        for module_name in self._candidates:
            module = sys.modules.get(module_name)
            if type(module) is not ModuleType:
                continue
            namespace = vars(module)
            names = [name for name, value in namespace.copy().items() if value is old]
            if names and not _is_excepted(module_name):
                namespace.update(dict.fromkeys(names, new))
            elif old is self.original and _is_library(module_name, namespace.get("__file__")):
                self._unrelated.add(module_name)


def _is_library(module_name: str, file: object) -> bool:
    """Returns whether a module is installed or is one of ours, which may lie in a checkout."""
    return module_name.startswith("research.") or str(file).startswith(INSTALLED)


def _is_excepted(module_name: str) -> bool:
    return module_name.startswith(("research.models.", "research.parallel.", "jax._src."))


CONSTRAINT = Hook(jax.lax.with_sharding_constraint)
