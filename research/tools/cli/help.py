"""Prints help, wrapped to the width of the terminal, and with colors if there is a terminal.

The help of a config shows the common options, those of one section, or all:

    research train CONFIG --help
    research train CONFIG --help optimizer
    research train CONFIG --help all

Each option is shown with its value in this config. Records that are not chosen have no options.
"""

import argparse
import inspect
import re
import shutil
import sys
import textwrap
import typing
from collections.abc import Iterator
from dataclasses import dataclass, fields, is_dataclass
from typing import Any

from research.base.configuration import choices_of, field_types, nearest, option_name, value_text
from research.errors import UserError


class HelpFormatter(argparse.HelpFormatter):
    """Formats help for the width of the terminal. Never breaks a name at its hyphens."""

    def __init__(self, prog: str):
        width = min(shutil.get_terminal_size().columns, 120)
        super().__init__(prog, max_help_position=min(40, width * 2 // 5), width=width)

    def _split_lines(self, text: str, width: int) -> list[str]:
        return textwrap.wrap(text, width, break_on_hyphens=False, break_long_words=False)

    def _fill_text(self, text: str, width: int, indent: str) -> str:
        return "\n".join(indent + line for line in self._split_lines(text, width - len(indent)))


def print_help(text: str) -> None:
    """Prints `text`. On a terminal, options have a color, and titles are bold."""
    if not sys.stdout.isatty():
        print(text, end="")
        return
    from rich.console import Console
    from rich.text import Text

    colored = Text(text)
    colored.highlight_regex(r"(?<![\w-])--?[a-z][\w.-]*", "cyan")
    colored.highlight_regex(r"(?m)^\w.*:$", "bold")
    Console().print(colored, soft_wrap=True, end="")


COMMON = {
    "run": ("steps", "directory", "seed", "log_every", "evaluate_every", "checkpoint_every"),
    "algorithm": (
        *("replicas", "exchange", "workers", "members"),
        *("partition", "num_clients", "clients_per_round", "local_epochs", "epsilon", "clip_norm"),
    ),
    "optimizer": ("learning_rate", "warmup_steps", "microbatches"),
    "model": ("layers", "width", "heads", "widths", "kind"),
    "data": ("source", "name", "context", "batch"),
    "mesh": ("replica", "data", "fsdp", "tensor"),
}
"""The first sections of the help, with their common fields. The fields that only the chosen
algorithm has are common too."""


@dataclass(frozen=True)
class Option:
    """An option of a config."""

    flag: str
    value: str
    """Value in the config, as written on the command line."""
    text: str
    names: tuple[str, ...]
    """All values, if the option accepts a name."""
    is_common: bool

    @property
    def section(self) -> str:
        """Name of the part of the experiment that has this option."""
        return self.flag.removeprefix("--").partition(".")[0]


def print_options(experiment: Any, topic: str = "") -> None:
    """Prints the options of `experiment` that belong to a `topic`: a section, `all`, or a part of
    an option's name. Prints the common ones without a topic.

    Raises UserError for a topic without options.
    """
    options = list(options_of(experiment))
    sections = sorted(dict.fromkeys(each.section for each in options), key=_position)
    shown = _select(options, topic, sections)
    parser = argparse.ArgumentParser(
        usage=argparse.SUPPRESS, add_help=False, formatter_class=HelpFormatter
    )
    for section in sections:
        group = parser.add_argument_group(section)
        for option in shown:
            if option.section == section:
                text = _explanation(option, is_short=not topic).replace("%", "%%")
                group.add_argument(option.flag, metavar=option.value, help=text)
    if not topic:
        parser.epilog = (
            f"These are {len(shown)} of {len(options)} options, with their values in this run. "
            f"--help SECTION shows a section: {', '.join(sections)}. --help WORD shows all options "
            "with this word in their names, and --help all shows everything."
        )
    print_help(parser.format_help())


def options_of(record: Any, prefix: str = "--") -> Iterator[Option]:
    """Yields the options of an experiment, or of a part of it whose options start with `prefix`."""
    types, texts = field_types(type(record)), documentation(type(record))
    section = prefix.removeprefix("--").partition(".")[0]
    own = inspect.get_annotations(type(record)) if prefix == "--algorithm." else {}
    for field in fields(record):
        value, flag = getattr(record, field.name), prefix + field.name.replace("_", "-")
        names = tuple(choices_of(types[field.name]))
        if names or not is_dataclass(value):
            yield Option(
                flag,
                option_name(value) if is_dataclass(value) else value_text(value),
                texts.get(field.name, ""),
                names or _literals(types[field.name]),
                field.name in own or field.name in COMMON.get(section, COMMON),
            )
        if is_dataclass(value):
            yield from options_of(value, f"{flag}.")


def documentation(record: type) -> dict[str, str]:
    """Returns the explanation of each field of a dataclass: the string below it in the source."""
    from docstring_parser import parse_from_object

    texts: dict[str, str] = {}
    for kind in reversed(inspect.getmro(record)):
        for field in parse_from_object(kind).params if is_dataclass(kind) else ():
            texts[field.arg_name] = " ".join((field.description or "").split())
    return texts


def _position(section: str) -> int:
    return [*COMMON, section].index(section)


def _select(options: list[Option], topic: str, sections: list[str]) -> list[Option]:
    if not topic:
        return [option for option in options if option.is_common]
    word = topic.strip("-").replace("_", "-")
    found = [o for o in options if word == "all" or f"{o.flag}.".startswith(f"--{word}.")]
    found = found or [o for o in options if word in o.flag]
    if not found:
        hint = nearest(word, sections).replace("it has", "the sections are")
        raise UserError(f"no option has `{word}` in its name: {hint}")
    return found


def _explanation(option: Option, is_short: bool) -> str:
    """Returns the text of an option, with the other names that it accepts. The short form has the
    first sentence only."""
    text = re.split(r"(?<=[^.]\.) (?=\D)", option.text)[0] if is_short else option.text
    others = [name for name in option.names if name != option.value]
    if not others:
        return text
    if is_short and len(others) > 8:
        return f"{text} {len(others)} others: see --help {option.flag[2:]}."
    return f"{text} Others: {', '.join(others)}."


def _literals(annotation: Any) -> tuple[str, ...]:
    """Returns the names that a field of type `Literal` accepts."""
    members = [annotation, *typing.get_args(annotation)]
    literals = [each for each in members if typing.get_origin(each) is typing.Literal]
    return tuple(str(name) for each in literals for name in typing.get_args(each))
