"""Declares what each setting with a file or with code brings into a run, and what an export holds.

A file that these tables lack has an unknown origin. A test fails for such a file of this package.
"""

import dataclasses
import typing
from collections.abc import Iterable, Iterator
from fnmatch import fnmatch

from research.base.configuration import Json, field_types, has_own_parts, is_in_package, option
from research.base.paths import PathOr
from research.experiment import Experiment
from research.privacy.origins import PUBLIC_WEIGHTS, Origin

FILE_SETTINGS = {
    "data.path": "private data",
    "data.source": "private data",
    "data.sources": "private data",
    "data.schema": "schema",
    "data.tokenizer": "tokenizer",
    "data.template": "tokenizer",
    "distillation.teacher": "teacher",
    "model.place": "weights",  # an experiment moves it to `run.initialize_from`
    "run.initialize_from": "weights",
    "run.task_folder": "metrics",  # which ε does not cover, and no export has
    "run.directory": "results",
}
"""The settings that name a file, and what it holds. `gathering` finds the origins of these."""

EXPORTED_FILES = {
    "*.safetensors": "weights",
    "*.safetensors.index.json": "settings",
    "function.jax": "code",
    "schema.json": "schema",
    "config.json": "settings",
    "preprocessor_config.json": "settings",
    "adapter.json": "settings",
    "adapter_config.json": "settings",
    "token*.json": "tokenizer",
    "generation_config.json": "tokenizer",
}
"""Patterns for the files of an export, and what they hold. The origins of its run cover these."""

TRACED_CODE = ("model", "loss", "objective", "after_step", "optimizer")
"""The parts of an experiment whose code runs in a traced program."""
TRANSFORMS = ("transform", "evaluation_transform")
"""The settings of data that hold a function of an example."""

UNEXAMINED_CODE = Origin(
    "unexamined", "your code, which `research evaluate` examines", "unknown", PUBLIC_WEIGHTS
)


def names_file(annotation: object) -> bool:
    """Returns whether a field of this type can hold a path, or several."""
    return isinstance(annotation, PathOr) or any(map(names_file, typing.get_args(annotation)))


def undeclared_files(experiment: Experiment) -> list[Origin]:
    """Returns an unknown origin for each setting that names a file, and that the table lacks."""
    paths = [path for path in _file_settings(experiment, "") if path not in FILE_SETTINGS]
    # The files of a user's class of data are its private data.
    options = [option(f"experiment.{path}") for path in paths if not _is_own_data(path, experiment)]
    return [Origin("file", f"the file of {name}", "unknown", PUBLIC_WEIGHTS) for name in options]


def _is_own_data(path: str, experiment: Experiment) -> bool:
    return path.startswith("data.") and not is_in_package(type(experiment.data))


def _file_settings(record: object, prefix: str) -> Iterator[str]:
    if not dataclasses.is_dataclass(record) or isinstance(record, type):
        return
    for field in dataclasses.fields(record):
        value = getattr(record, field.name)
        if isinstance(value, str | tuple) and value:
            if names_file(field_types(type(record))[field.name]):
                yield prefix + field.name
        else:
            yield from _file_settings(value, f"{prefix}{field.name}.")


def content_of_file(name: str) -> str | None:
    """Returns what the file of an export with this `name` holds, or None if that is unknown."""
    return next((holds for each, holds in EXPORTED_FILES.items() if fnmatch(name, each)), None)


def undeclared_exports(names: Iterable[str]) -> list[Origin]:
    """Returns an unknown origin for each file of an export that the table lacks."""
    unknown = [name for name in names if content_of_file(name) is None]
    return [Origin("file", f"the exported file `{name}`", "unknown") for name in unknown]


def has_own_code(config: Json) -> bool:
    """Returns whether a user's code computes the model of a stored experiment."""
    has_transform = any(config.get("data", {}).get(name) for name in TRANSFORMS)
    return has_transform or has_own_parts([config.get(n) for n in (*TRACED_CODE, "algorithm")])


def given_arrays(config: Json) -> list[Origin]:
    """Returns the origins of the trees that `from_loss` got as arrays."""
    # The size of the base model's weights reaches the model through μP.
    models = {"": config.get("model", {}), " for μP": config.get("mup", {}).get("base_model") or {}}
    origins = []
    for purpose, model in models.items():
        trees = model if model.get("type") == "TreeModel" else {}
        for part, tree in trees.items():
            if isinstance(tree, dict) and tree.get("type") == "InMemory":
                name = f"the arrays that `from_loss` got as `{part}`{purpose}"
                origins.append(Origin("arrays", name, "unknown", PUBLIC_WEIGHTS))
    return origins
