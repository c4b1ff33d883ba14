"""Writes pages for all other options: sections of an experiment, and records chosen by name."""

import inspect
from collections.abc import Iterator
from dataclasses import dataclass, fields, is_dataclass

from research.algorithms.algorithm import Algorithm
from research.base.configuration import choices_of, field_types
from research.experiment import Experiment
from research.tools.cli.help import documentation
from scripts.documentation.algorithms import contents
from scripts.documentation.docstrings import prose
from scripts.documentation.equations import with_equations
from scripts.documentation.settings import describe_settings

TITLES = {
    "--model": "Models",
    "--loss": "Losses",
    "--data": "Data sets",
    "--optimizer": "Optimizers",
    "--distillation": "Distillation",
    "--algorithm.exchange": "Exchanges: exact, compressed and robust averages",
    "--algorithm.durations": "Durations of simulated workers",
    "--algorithm.partition": "Partitions: who has which data",
    "--algorithm.attack": "Attacks",
    "--algorithm.aggregate": "Aggregation stages",
    "--algorithm.privacy": "Privacy of clients",
    "--algorithm.adaptive-clip": "Adaptive clipping",
    "--run": "Run: length, seed, logs and checkpoints",
    "--mesh": "Mesh: devices for each kind of parallelism",
    "--pipeline": "Pipeline schedules",
}
"""Titles of the pages, in their order. An option without one is its own title."""


def title(option: str) -> str:
    """Returns the title of the page of an option."""
    return TITLES.get(option, option)


@dataclass(frozen=True)
class Choice:
    """An option that takes a name, and the records that it can choose."""

    option: str
    table: dict[str, type]


class Choices:
    """All options that take a name. Options with the same records share a page."""

    def __init__(self) -> None:
        tables: dict[str, dict[str, type]] = {}
        for choice in sorted(_choices_in(Experiment, "-"), key=lambda c: c.option.count(".")):
            known = any(choice.table.items() <= table.items() for table in tables.values())
            if not known:
                tables[choice.option] = tables.get(choice.option, {}) | choice.table
        self.tables = tables

    def page_of(self, table: dict[str, type]) -> str:
        """Returns the page that explains the records of `table`, from a page of another folder."""
        option = next(o for o, known in self.tables.items() if table.items() <= known.items())
        return f"../options/{file_name(option)}.md"


def _choices_in(record: type, prefix: str) -> Iterator[Choice]:
    hints = field_types(record)
    for field in fields(record):
        separator = "-" if prefix == "-" else "."
        option = f"{prefix}{separator}{field.name.replace('_', '-')}"
        table = choices_of(hints[field.name]) or _choices_of_items(hints[field.name])
        if table and table != choices_of(Algorithm):
            yield Choice(option, table)
        for kind in table.values():
            yield from _choices_in(kind, option)


def _choices_of_items(annotation: object) -> dict[str, type]:
    """Returns the records that a list can hold, such as the stages of `--algorithm.aggregate`."""
    items = getattr(annotation, "__args__", ())[:1] if "tuple" in str(annotation) else ()
    return choices_of(items[0]) if items else {}


def option_pages(choices: Choices) -> dict[str, str]:
    """Returns the text of all pages by their path."""
    types = field_types(Experiment)
    sections = {f"--{name}": kind for name, kind in types.items() if is_dataclass(kind)}
    pages = {
        f"options/{file_name(option)}": _section_page(option, kind, choices)
        for option, kind in sections.items()
    }
    for option, table in choices.tables.items():
        pages[f"options/{file_name(option)}"] = _choice_page(option, table, choices)
    return {"options/index": _index([*sections, *choices.tables]), **pages}


def file_name(option: str) -> str:
    """Returns the name of the page of an option: `algorithm-exchange`."""
    return option.removeprefix("--").replace(".", "-")


def _index(options: list[str]) -> str:
    ordered = [option for option in TITLES if option in options]
    ordered += [option for option in options if option not in TITLES]
    lines = [
        "# Options: type, range, default and meaning",
        "",
        "Every setting of a run is an [option](../command_line.md#options). These pages are made",
        "from the source code. [Algorithms](../algorithms/index.md) have pages of their own.",
        "",
    ]
    lines += [f"- [{title(option)}]({file_name(option)}.md): `{option}`" for option in ordered]
    return "\n".join([*lines, "", contents(map(file_name, ordered))])


def _section_page(option: str, kind: type, choices: Choices) -> str:
    names = [field.name for field in fields(kind)]
    lines = [f"# {title(option)}", "", prose(kind), ""]
    return "\n".join([*lines, *describe_settings(kind, option, names, choices.page_of)])


def _choice_page(option: str, table: dict[str, type], choices: Choices) -> str:
    """Returns a page with a section for every record that the option can choose."""
    in_list = option == "--algorithm.aggregate"
    names = "NAME NAME ..." if in_list else "NAME"
    lines = [f"# {title(option)}", "", f"`{option} {names}` chooses from this list.", ""]
    common = set() if in_list else _common_settings(list(table.values()))
    for name, kind in table.items():
        own = [field.name for field in fields(kind) if field.name not in common]
        lines += [f"## `{name}`", "", prose(kind), ""]
        lines += describe_settings(kind, name if in_list else option, own, choices.page_of)
    if common:
        lines += ["## Settings of all", ""]
        lines += describe_settings(next(iter(table.values())), option, common, choices.page_of)
    return "\n".join([*lines, *_sources(table)])


def _sources(table: dict[str, type]) -> list[str]:
    """Returns the equations, checks and departures in the files of these records."""
    names: dict[str, list[str]] = {}
    for name, kind in table.items():
        text = getattr(inspect.getmodule(kind), "__doc__", None) or ""
        has_own_page = kind.__module__.startswith("research.algorithms.")
        if "Checked against" in " ".join(text.split()) and not has_own_page:
            names.setdefault(text, []).append(f"`{name}`")
    lines = ["", "## Equations and checks"] if names else []
    for text, described in names.items():
        lines += ["", f"### About {', '.join(described)}", "", with_equations(text)]
    return lines


def _common_settings(kinds: list[type]) -> set[str]:
    """Returns the fields that all records have, with the same meaning."""
    if len(kinds) == 1:
        return set()
    texts = [set(documentation(kind).items()) for kind in kinds]
    return {name for name, _ in set.intersection(*texts)}
