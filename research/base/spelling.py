"""Spells a setting in a message as the user has to write it.

Code below both front ends names a setting by its path in an experiment:

    setting("pipeline.skip_idle", False)

A run spells that `--pipeline.skip-idle False`, and `research.shard` spells it `skip_idle=False`.
"""

from contextlib import AbstractContextManager
from typing import NamedTuple

from research.base.scoped import Scoped


class Spelling(NamedTuple):
    """The front end that has called the running code."""

    has_arguments: bool = False
    """Whether its settings are the arguments of `research.shard`, rather than options."""


_SPELLING = Scoped(Spelling())


def spelled_as_arguments() -> AbstractContextManager[Spelling]:
    """Returns a context in which messages name the arguments of `research.shard`."""
    return _SPELLING.changed(has_arguments=True)


def has_arguments() -> bool:
    """Returns whether messages name arguments, for advice that differs between the front ends."""
    return _SPELLING.now.has_arguments


def setting(path: str, value: str | int | None = None) -> str:
    """Returns the name of the setting at `path`, followed by its `value` if there is one."""
    if not has_arguments():
        option = f"--{path.replace('_', '-')}"
        if value == "*":  # a shell would expand it
            return f"{option} '*'"
        return option if value is None else f"{option} {value}"
    section, _, name = path.rpartition(".")
    if section == "mesh":
        entry = f'mesh["{name}"]'
        return entry if value is None else f"{entry} = {value}"
    if value is None:
        return name
    return f'{name}="{value}"' if isinstance(value, str) else f"{name}={value}"
