"""Collects what the fields of an experiment declare, and answers what a change of a setting means.

`base/meanings.py` explains the meanings. Most classes of settings import JAX, which takes seconds
and which a table of runs does not need. So this file imports them only when it needs them, and
never for a setting of `run`.
"""

import functools
import typing
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import fields, is_dataclass
from typing import NamedTuple

from research.base.configuration import (
    Json,
    choices_of,
    default_of,
    field_types,
    is_in_package,
    members_of,
    to_json,
)
from research.base.meanings import MEANING, TRAINING, Kind, Meaning, Repeat
from research.base.run_config import RunConfig

OBSERVING_PARTS = ("callbacks", "on_evaluation")
"""The fields of `Experiment` that are not in a run's identity. Every table of runs needs them, and
must not import `Experiment`. A test compares them with the declarations."""

OF_OWN_DATA = ("batch", "context")
"""The settings that mean the same in a user's class of data as in ours."""


class Setting(NamedTuple):
    """A field of one of our classes, at its place in an experiment."""

    path: str
    """Path such as `run.steps` or `algorithm.exchange.rank`."""
    record: type
    """Class with the field. Several classes can have a field at the same path."""
    meaning: Meaning

    @property
    def name(self) -> str:
        """Name of the field."""
        return self.path.rpartition(".")[2]


@functools.cache
def all_settings() -> tuple[Setting, ...]:
    """Returns the settings of an experiment at any depth, for all classes that it can hold."""
    from research.experiment import Experiment

    return tuple(_settings_in(Experiment, "", TRAINING))


def _settings_in(record: type, part: str, inherited: Meaning) -> Iterator[Setting]:
    """Yields the settings of the class `record` at the path `part`, and those of its records."""
    for field in fields(record):
        path = f"{part}.{field.name}" if part else field.name
        meaning = field.metadata.get(MEANING, inherited)
        yield Setting(path, record, meaning)
        # A second optimizer or model, such as `mup.base_model`, has one meaning as a whole.
        if part and field.name.endswith(("optimizer", "model")):
            continue
        for inner in _records_in(field_types(record)[field.name]):
            yield from _settings_in(inner, path, meaning)


def _records_in(annotation: object) -> list[type]:
    """Returns our classes that a field of this type can hold, also as the items of a tuple."""
    kinds = [*choices_of(annotation).values(), *members_of(annotation)]
    kinds += [item for kind in kinds for item in typing.get_args(kind)]
    classes = dict.fromkeys(kind for kind in kinds if isinstance(kind, type))
    return [kind for kind in classes if is_dataclass(kind) and is_in_package(kind)]


@functools.cache
def _meanings_in(part: str) -> Mapping[str, Meaning]:
    """Returns the meanings by path, for a `part` of the experiment such as `data`.

    If classes disagree on a path, those for which it is not `TRAINING` get their own entries:

        data.context               TRAINING
        LabeledTextConfig.context  EXAMPLES
    """
    if part == "run":
        settings = list(_settings_in(RunConfig, part, TRAINING))
    else:
        settings = [each for each in all_settings() if each.path.partition(".")[0] == part]
    meanings_at: dict[str, set[Meaning]] = defaultdict(set)
    for setting in settings:
        meanings_at[setting.path].add(setting.meaning)

    meanings = {}
    for setting in settings:
        is_unanimous = len(meanings_at[setting.path]) == 1
        if is_unanimous or setting.meaning is TRAINING:
            meanings[setting.path] = setting.meaning
        else:
            meanings[f"{setting.record.__name__}.{setting.name}"] = setting.meaning
    return meanings


def declared_meaning(path: str) -> Meaning | None:
    """Returns the meaning of one of our settings, or None if none has exactly this path."""
    return _meanings_in(path.partition(".")[0]).get(path)


def meaning_of(path: str, record: str = "") -> Meaning:
    """Returns the meaning of a setting such as `run.steps`, or of anything inside of it.

    `record` is the name of the class of the setting's part. A field that only a user's class has
    gets the meaning of its part.
    """
    names = path.split(".")
    meanings = _meanings_in(names[0])
    in_record = ".".join([record, *names[1:2]])
    enclosing = [".".join(names[:length]) for length in range(len(names), 0, -1)]
    for key in (in_record, *enclosing):
        if key in meanings:
            return meanings[key]
    return TRAINING


def is_applied_again(path: str) -> bool:
    """Returns whether a repeated command applies a setting, such as `run.steps`, to its run."""
    # The parser explains a misspelled option.
    is_misspelled = path.startswith("run.") and declared_meaning(path) is None
    return is_misspelled or meaning_of(path).at_repeat is Repeat.APPLIES


def is_default(path: str, value: object) -> bool:
    """Returns whether `value`, as JSON, is the default of a setting at `path`."""
    records = [setting.record for setting in all_settings() if setting.path == path]
    name = path.rpartition(".")[2]
    declared = [field for record in records for field in fields(record) if field.name == name]
    return not declared or any(to_json(default_of(field)) == value for field in declared)


def learning_settings(run: Json) -> Json:
    """Returns the settings in `config["run"]` that decide what a run learns."""
    declared = (name for name in run if declared_meaning(f"run.{name}"))
    return {name: run[name] for name in declared if meaning_of(f"run.{name}").is_in_identity}


def names_with(meaning: Meaning, part: str) -> list[str]:
    """Returns the names of the settings of a `part`, such as `data`, that have this `meaning`."""
    paths = (path for path, declared in _meanings_in(part).items() if declared is meaning)
    return [path.removeprefix(f"{part}.") for path in paths if path.startswith(f"{part}.")]


def with_past_settings(present: Json, past: Json) -> Json:
    """Returns the settings of an earlier step, in the form of `config.json`.

    They are the `past` ones, but a resume may have found the same data and weights at other paths.
    So `run` and `data` have their `present` values, except for those that are recorded.
    """
    parts = {part: _with_recorded(part, present[part], past[part]) for part in ("run", "data")}
    return past | parts


def _with_recorded(part: str, present: Json, past: Json) -> Json:
    kind = str(present.get("type"))
    if part == "data" and (":" in kind or kind != past.get("type")):
        return present | {name: past[name] for name in OF_OWN_DATA if name in past}

    def is_recorded(name: str) -> bool:
        value = past.get(name)
        if isinstance(value, dict) and value.get("type") == "InMemory":
            return False  # such as a lambda, which only the program of that time had
        meaning = declared_meaning(f"{part}.{name}")
        return meaning is not None and meaning.at_resume is Kind.RECORDED

    kept = {name: value for name, value in present.items() if not is_recorded(name)}
    return kept | {name: value for name, value in past.items() if is_recorded(name)}
