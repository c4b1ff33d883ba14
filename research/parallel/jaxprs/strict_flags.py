"""Holds a user's code to JAX's strict flags, and exempts ours.

These flags turn implicit broadcasts, casts and transfers into errors or warnings. They change no
result, so code that passes them computes the same without them. Every entry point therefore lifts
them, and sets them again while it calls the user:

    with jax.numpy_rank_promotion("raise"):
        research.jit(step)(...)         `lifting_flags`      our passes
            step(...)                   `with_user_flags`    the user's step
                value_and_grad(...)     `lifting_flags`      our kernels
                    loss(...)           `with_user_flags`    the user's loss

Only a trace with the user's own arguments may be held to the flags. A plan or a check has other
ones, such as a float32 for a Python number, and so runs under `no_strict_flags`.

`jax_enable_x64` does change results. So it stays, and our code must state its dtypes.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import wraps
from typing import NamedTuple

import jax

from research.base.scoped import Scoped


class _Flags(NamedTuple):
    """The values of the strict flags. Each field is named like its context manager in JAX."""

    numpy_rank_promotion: str = "allow"
    numpy_dtype_promotion: str = "standard"
    transfer_guard_host_to_device: str | None = None
    transfer_guard_device_to_device: str | None = None
    transfer_guard_device_to_host: str | None = None


_STANDARD = _Flags()
_ALLOWED = _Flags("allow", "standard", "allow", "allow", "allow")
"""The same as `_STANDARD`, but it also overrides a guard that is set for all threads."""
_SWITCHES = [getattr(jax, name) for name in _Flags._fields]
_LIFTED = Scoped(_STANDARD)
"""The user's flags, while our code runs without them."""


def _current() -> _Flags:
    return _Flags(*[switch.value for switch in _SWITCHES])


def _is_strict(flags: _Flags) -> bool:
    return flags != _STANDARD and flags != _ALLOWED


@contextmanager
def _set(flags: _Flags, lifted: _Flags) -> Iterator[None]:
    with ExitStack() as contexts:
        contexts.enter_context(_LIFTED.changed(**lifted._asdict()))
        for switch, value in zip(_SWITCHES, flags, strict=True):
            contexts.enter_context(switch(value))
        yield


def has_lifted_flags() -> bool:
    """Returns whether the caller of our entry point has set a strict flag."""
    return _LIFTED.now != _STANDARD


def lifting_flags[**P, Result](function: Callable[P, Result]) -> Callable[P, Result]:
    """Returns a `function` of ours that runs without the strict flags of its caller."""

    @wraps(function)
    def exempt(*arguments: P.args, **named: P.kwargs) -> Result:
        flags = _current()
        if not _is_strict(flags):
            return function(*arguments, **named)
        with _set(_ALLOWED, lifted=flags):
            return function(*arguments, **named)

    return exempt


def with_user_flags[**P, Result](function: Callable[P, Result]) -> Callable[P, Result]:
    """Returns a user's `function`, which runs with the flags that our entry point has lifted."""

    @wraps(function)
    def held(*arguments: P.args, **named: P.kwargs) -> Result:
        if not has_lifted_flags():
            return function(*arguments, **named)
        with _set(_LIFTED.now, lifted=_STANDARD):
            return function(*arguments, **named)

    return held


@contextmanager
def no_strict_flags() -> Iterator[None]:
    """Returns a context in which the strict flags hold for no code, not even the user's."""
    if has_lifted_flags() or _is_strict(_current()):
        with _set(_ALLOWED, lifted=_STANDARD):
            yield
    else:
        yield
