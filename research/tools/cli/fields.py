"""The fields of an experiment by their options, such as `--run.log-every`."""

from dataclasses import fields, is_dataclass
from typing import Any, NamedTuple

from research.base.configuration import field_types


class Option(NamedTuple):
    """A field of an experiment, or of one of its records."""

    flag: str
    owner: type
    """Class of the record that has this field."""
    name: str
    value: Any
    annotation: Any

    @property
    def path(self) -> str:
        """The name of the setting in Python, such as `run.log_every`."""
        return self.flag.removeprefix("--").replace("-", "_")

    @property
    def section(self) -> str:
        """Name of the part of the experiment that has this option."""
        return self.flag.removeprefix("--").partition(".")[0]


def options_of(record: Any, prefix: str = "--") -> dict[str, Option]:
    """Returns the fields of a record by their flags. An inner record comes before its fields."""
    options: dict[str, Option] = {}
    types = field_types(type(record))
    for field in fields(record):
        value, flag = getattr(record, field.name), prefix + field.name.replace("_", "-")
        options[flag] = Option(flag, type(record), field.name, value, types[field.name])
        if is_dataclass(value):
            options |= options_of(value, f"{flag}.")
    return options
