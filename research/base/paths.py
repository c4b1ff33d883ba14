"""Paths in settings: `~`, addresses such as s3://bucket/run, and the names of config files."""

import dataclasses
import glob
import os
import re
import typing
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any

from research.base.configuration import field_types, is_union, nearest
from research.base.file_status import exists, is_dir, is_file
from research.errors import UserError

PACKAGE = Path(__file__).parents[1]
"""The folder of `research`, in a checkout or an installation."""


@dataclass(frozen=True)
class PathOr:
    """Marks a field that holds a path or one of these names. With names, patterns are allowed."""

    names: tuple[str, ...] = ()

    others: bool = False
    """Whether the field can hold other texts, such as the name of a model on a server."""


FilePath = Annotated[str, PathOr()]
"""Path of a file or folder."""

PretrainedModel = Annotated[str, PathOr(others=True)]
"""Folder of a Hugging Face model, or its name on the Hub."""


def is_address(path: Any) -> bool:
    """Returns whether `path` is an address such as s3://bucket/run, and no local path."""
    return re.match("[a-z][a-z0-9+.-]+:/", str(path)) is not None


def with_absolute_paths(config: Any) -> Any:
    """Returns `config`, a dataclass, with all its paths absolute, so that a run can be resumed from
    any folder. Also expands `~`. Addresses stay as they are."""
    changes: dict[str, Any] = {}
    for field in dataclasses.fields(config):
        value = getattr(config, field.name)
        if dataclasses.is_dataclass(value) and (inner := with_absolute_paths(value)) != value:
            changes[field.name] = inner
    return map_paths(dataclasses.replace(config, **changes) if changes else config, _absolute)


def map_paths(config: Any, change: Callable[[str, bool], str]) -> Any:
    """Returns `config`, a dataclass, with `change(path, may_be_other)` in place of each path in its
    own fields.

    `may_be_other` says whether the field can also hold a pattern, or a name on a server.
    """
    hints = field_types(type(config))
    changes: dict[str, Any] = {}
    for field in dataclasses.fields(config):
        value, annotation = getattr(config, field.name), hints[field.name]
        members = typing.get_args(annotation) if is_union(annotation) else (annotation,)
        marks = [mark for member in members for mark in getattr(member, "__metadata__", ())]
        for mark in marks:
            if isinstance(mark, PathOr) and value and value not in mark.names:
                changes[field.name] = change(value, bool(mark.names) or mark.others)
        if annotation == tuple[FilePath, ...]:
            changes[field.name] = tuple(change(path, False) for path in value)
    return dataclasses.replace(config, **changes) if changes else config


def _absolute(text: str, may_be_other: bool) -> str:
    if is_address(text):
        return text
    path = Path(expand_home(text))
    if path.is_absolute() or exists(path) or not may_be_other:
        return str(path.absolute())
    if any(character in text for character in "*?["):
        return os.path.join(glob.escape(os.getcwd()), path)
    return text  # neither a name nor a path: the error shows what the user has typed


def expand_home(path: str) -> str:
    """Returns `path` with the home folder of the user in place of `~` or `~name`.

    The shell does this only at the beginning of a word, not in `--run.directory=~/runs`. Raises
    UserError if there is no such user or home.
    """
    expanded = os.path.expanduser(path)
    first, slash, _ = expanded.partition("/")
    if first.startswith("~") and slash and not os.path.lexists(first):
        raise UserError(f"{path}: there is no home folder {first}, so write the whole path")
    return expanded


def shown_path(path: str) -> str:
    """Returns a path below the working folder without that folder, and any other text as it is."""
    return path.removeprefix(os.path.join(os.getcwd(), "")) or path


def expand_homes(config: Any) -> Any:
    """Returns `config`, a dataclass, with `expand_home` applied to all texts in its fields."""
    if isinstance(config, str) and config.startswith("~"):
        return expand_home(config)
    if isinstance(config, tuple) and any(isinstance(part, str) for part in config):
        return tuple(map(expand_homes, config))
    if not dataclasses.is_dataclass(config) or isinstance(config, type):
        return config
    old = {field.name: getattr(config, field.name) for field in dataclasses.fields(config)}
    new = {name: expand_homes(value) for name, value in old.items()}
    changed = {name: value for name, value in new.items() if value is not old[name]}
    return dataclasses.replace(config, **changed) if changed else config


# Config files -------------------------------------------------------------------------------------


def find_config(path: Path) -> Path:
    """Returns `path` if it is a file, or else the config of this package with its name, such as
    `digits` or `configs/digits.py`. Raises UserError if there is neither."""
    if is_file(path):
        return path
    if is_address(path):
        raise UserError("a config cannot be an address: give a Python file on this machine")
    names = shipped_configs()
    is_name = path.parent in (Path(), Path("configs")) and path.suffix in ("", ".py")
    if is_name and path.stem in names:
        return names[path.stem]
    others = path.parent.glob("*.py") if is_dir(path.parent) else ()
    hint = nearest(path.stem, [*(other.stem for other in others), *names])
    if not hint.startswith("did"):
        hint = "give the path of a file, or a name that `research train --help` lists"
    raise UserError(f"there is no config file {path}: {hint}")


def own_or_shipped(path: Path) -> Path:
    """Returns the package's copy of a file such as `configs/bench/my_method.py`, if the current
    folder lacks it. Otherwise returns `path`."""
    shipped = PACKAGE / path
    is_shipped = path.parts[:1] == ("configs",) and is_file(shipped)
    return shipped if is_shipped and not exists(path) else path


def source_files() -> list[Path]:
    """Returns the Python files of this package, which are the same in a checkout and in a wheel."""
    examples = "configs", "experiments"  # links, but folders in a wheel
    depth = len(PACKAGE.parts)
    return sorted(path for path in PACKAGE.rglob("*.py") if path.parts[depth] not in examples)


def shipped_configs() -> dict[str, Path]:
    """Returns the configs that come with this package, by name."""
    return {path.stem: path for path in sorted((PACKAGE / "configs").glob("*.py"))}
