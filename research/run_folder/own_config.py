"""Turns the hyperparameters of a user's own loop into JSON, and says which ones have changed."""

import dataclasses
import enum
import json
import math
import os
import re
from collections.abc import Mapping

import jax
import numpy as np

from research.base import Tree
from research.base.configuration import IMPORT
from research.base.formats import Json
from research.base.masking import MASK, SECRET_NAME
from research.errors import UserError

FOLDER = re.compile(r"dir|path|folder|out|run", re.IGNORECASE)
"""Names of arguments that may give the run's directory."""

SWEPT_RUN = "RESEARCH_SWEPT_RUN"
"""Variable in which `research sweep` gives a script the folder and the options of its run."""

_swept_directories: dict[str, str] = {}
"""For the run of a sweep, the directory that the script has named for it."""

# Scripts pass all their arguments as `config`. These words in a name mark a harmless change.
OF_THE_JOB = {
    *("log", "logging", "print", "plot", "plots", "verbose", "debug", "profile", "wandb"),
    *("checkpoint", "checkpoints", "ckpt", "save", "keep", "resume", "eval", "evaluate"),
    *("job", "port", "workers", "device", "devices", "gpus", "mesh", "microbatches", "remat"),
}
OF_A_PLACE = {"dir", "directory", "folder", "path", "out", "output", "run", "host", "time", "date"}
"""The words of texts that follow a moved folder or a new job."""
OF_THE_LENGTH = {"steps", "epochs", "iters", "iterations", "updates", "tokens", "warmup"}
OF_THE_DEVICES = {
    *("batch", "steps", "accumulation", "accum", "hosts", "nodes", "processes", "world", "rank"),
    *("fsdp", "tensor", "stages", "parallel", "parallelism", "dp", "tp", "pp"),
}

MAX_NUMBERS = 100
"""Size of the largest array that counts as a hyperparameter."""


def in_sweep(directory: str, values: Json | None) -> tuple[str, Json | None]:
    """Returns the directory and the hyperparameters of a run. A sweep replaces the first, and gives
    its options to a run without the second. Raises UserError for a second run in a sweep."""
    if not (swept := os.environ.get(SWEPT_RUN)):
        return directory, values
    if (first := _swept_directories.setdefault(swept, directory)) != directory:
        raise UserError(
            f"this script opens {first} and {directory}, but a sweep gives it one run folder: let "
            "an option choose the run"
        )
    of_sweep, options = json.loads(swept)
    return of_sweep, hyperparameters(options, of_sweep) if values is None else values


def hyperparameters(config: object, directory: str) -> Json:
    """Returns the values of a `config` by names such as `optimizer.learning_rate`.

    The run's `directory` is no hyperparameter: it would keep the seeds of one experiment apart.

    Raises UserError if it has no named values.
    """
    if _fields_of(config) is None:
        raise UserError(
            f"`config` is a {type(config).__name__}, but needs named values: give a dict, a "
            "dataclass or the result of argparse"
        )
    values = _flattened(config, prefix="")
    for name, value in values.items():
        if FOLDER.search(name) and _is_path_of(value, directory):
            values[name] = "(directory)"
    for name in ("type", IMPORT):  # in config.json, these name a class
        if name in values:
            values[f"{name}_"] = values.pop(name)
    return values


def changes_of_training(
    saved: Json, given: Json, lengths: tuple[int, int], has_other_devices: bool
) -> list[str]:
    """Returns a phrase such as `lr=0.1 (was 0.2)` for each change that makes another training.

    `lengths` are the run's old and new number of steps or epochs. A value that only one side has
    may be the option of a new plot, and says nothing.
    """
    harmless = {*OF_THE_JOB}
    if lengths[0] != lengths[1]:
        harmless |= OF_THE_LENGTH
    if has_other_devices:
        harmless |= OF_THE_DEVICES
    phrases = []
    for name in sorted(saved.keys() & given.keys()):
        old, new = saved[name], given[name]
        words = words_in(name)
        is_place = isinstance(new, str | None) and words & OF_A_PLACE
        if old != new and (old, new) != lengths and not is_place and not words & harmless:
            phrases.append(f"{name}={new!r} (was {old!r})")
    return phrases


def words_in(name: str) -> set[str]:
    """Returns the words of a name such as `args.log_every` or `batchSize`, in lower case."""
    return {word.lower() for word in re.findall(r"[A-Z]?[a-z]+|[A-Z]+", name)}


def _is_path_of(value: object, directory: str) -> bool:
    if not isinstance(value, str) or not value:
        return False
    return os.path.abspath(os.path.expanduser(value)) == os.path.abspath(directory)


def _fields_of(config: Tree) -> Mapping[Tree, object] | None:
    if isinstance(config, Mapping):
        return config
    if callable(config):
        return None
    if dataclasses.is_dataclass(config):
        return {field.name: getattr(config, field.name) for field in dataclasses.fields(config)}
    # Of a named tuple, of ml_collections and Hugging Face, and of pydantic.
    for method in ("_asdict", "to_dict", "model_dump"):
        if hasattr(config, method):
            return getattr(config, method)()
    if type(config).__name__.endswith("Namespace"):
        return vars(config)
    return None


def _flattened(config: object, prefix: str) -> Json:
    values: Json = {}
    for key, value in (_fields_of(config) or {}).items():
        name = f"{prefix}{key}"
        if _fields_of(value):
            values |= _flattened(value, prefix=f"{name}.")
        elif isinstance(value, str) and SECRET_NAME.search(name):
            values[name] = MASK  # scripts pass all their arguments
        else:
            values[name] = stored(value)
    return values


def stored(value: Tree) -> Tree:
    """Returns a value for JSON, which is the same at each start of a script."""
    if isinstance(value, np.ndarray | np.generic | jax.Array):
        is_key = jax.dtypes.issubdtype(value.dtype, jax.dtypes.prng_key)
        if is_key or value.size > MAX_NUMBERS:
            return f"{value.dtype}{list(value.shape)}"
        return stored(value.tolist())
    if isinstance(value, enum.Enum):
        return value.name
    if isinstance(value, float) and not math.isfinite(value):
        return str(value)
    if isinstance(value, str | int | float | None):
        return value
    if isinstance(value, list | tuple):
        return [stored(item) for item in value]
    if isinstance(value, set | frozenset):
        return sorted(map(str, value))
    if _fields_of(value):
        return str(_flattened(value, prefix=""))
    text = getattr(value, "__name__", None) or str(value)
    return re.sub(r" at 0x[0-9a-f]+", "", text)
