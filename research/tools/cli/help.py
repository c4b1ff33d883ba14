"""Prints help, wrapped to the width of the terminal, and with colors if there is a terminal.

The help of a config shows the common options, those of one section, or all:

    research train CONFIG --help
    research train CONFIG --help optimizer
    research train CONFIG --help all

Each option is shown with its value in this config. Records that are not chosen have no options.
"""

import argparse
import functools
import inspect
import re
import shutil
import textwrap
import typing
from dataclasses import is_dataclass
from typing import Any

from research.base.configuration import choices_of, nearest, option_name, value_text
from research.errors import UserError
from research.tools.cli.fields import Option, options_of


class HelpFormatter(argparse.HelpFormatter):
    """Formats help for the width of the terminal. Never breaks a name at its hyphens."""

    def __init__(self, prog: str):
        width = min(shutil.get_terminal_size().columns, 120)
        super().__init__(prog, max_help_position=min(40, width * 2 // 5), width=width)

    def _split_lines(self, text: str, width: int) -> list[str]:
        return textwrap.wrap(text, width, break_on_hyphens=False, break_long_words=False)

    def _fill_text(self, text: str, width: int, indent: str) -> str:
        return "\n".join(indent + line for line in self._split_lines(text, width - len(indent)))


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


def print_options(experiment: Any, topic: str = "") -> None:
    """Prints the options of `experiment` that belong to a `topic`: a section, `all`, or a part of
    an option's name. Prints the common ones without a topic.

    Raises UserError for a topic without options.
    """
    options = [
        option
        for option in options_of(experiment).values()
        if choices_of(option.annotation) or not is_dataclass(option.value)
    ]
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
                group.add_argument(option.flag, metavar=_value_text(option), help=text)
    if not topic:
        parser.epilog = (
            f"These are {len(shown)} of {len(options)} options, with their values in this run. "
            f"--help SECTION shows a section: {', '.join(sections)}. --help WORD shows all options "
            "with this word in their names, and --help all shows everything."
        )
    parser.print_help()


@functools.cache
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


def _is_common(option: Option) -> bool:
    record = option.path.rpartition(".")[0]
    is_own = record == "algorithm" and option.name in inspect.get_annotations(option.owner)
    return is_own or option.name in COMMON.get(record.partition(".")[0], COMMON)


def _value_text(option: Option) -> str:
    """Returns the value in the config, as written on the command line."""
    return option_name(option.value) if is_dataclass(option.value) else value_text(option.value)


def _select(options: list[Option], topic: str, sections: list[str]) -> list[Option]:
    if not topic:
        return [option for option in options if _is_common(option)]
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
    text = documentation(option.owner).get(option.name, "")
    if is_short:
        text = re.split(r"(?<=[^.]\.) (?=\D)", text)[0]
    names = choices_of(option.annotation) or literals_of(option.annotation)
    others = [name for name in names if name != _value_text(option)]
    if not others:
        return text
    if is_short and len(others) > 8:
        return f"{text} {len(others)} others: see --help {option.flag[2:]}."
    return f"{text} Others: {', '.join(others)}."


def literals_of(annotation: Any) -> tuple[str, ...]:
    """Returns the names that a field of type `Literal` accepts."""
    members = [annotation, *typing.get_args(annotation)]
    literals = [each for each in members if typing.get_origin(each) is typing.Literal]
    return tuple(str(name) for each in literals for name in typing.get_args(each))
