"""Writes the reference of the Python interface: a page for each topic, with every public name.

The names come from `__all__` of `research` and of its public modules. Each module is a topic, and
`TOPICS` sorts the names that only `research` itself has.
"""

import inspect
import pkgutil
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from textwrap import dedent, indent
from typing import Any, get_type_hints

from docstring_parser import google

import research
from research.algorithms import ALGORITHMS
from research.base.configuration import Range
from scripts.documentation.algorithms import contents
from scripts.documentation.docstrings import (
    arguments,
    attributes,
    docstring_of,
    explanation_of_constant,
    members,
    parameters,
    prose,
)

TOPICS = {
    "own_loop": "jit value_and_grad grad shard open_run OwnRun",
    "runs": "train resume branch rewind Stepper sweep prepare coordinate_check",
    "experiments": "Experiment RunConfig ComputeConfig MuP",
    "devices": "create_virtual_devices join_processes MeshConfig ShardingConfig PipelineConfig "
    "inspect plan",
    "results": (
        "load Run evaluate export compare_runs scaling_laws run_table step_table harness_model"
    ),
    "models": (
        "HuggingFace ConvertedImageConfig ConvertedTextConfig LoRA Head from_torch StaticInput "
        "with_modes without_adapter generate Generation"
    ),
    "losses": "Turn",
    "plots": "plot_runs",
}
"""The pages of names that no public module has. Those that are not listed go to `OTHERS`."""
OTHERS = "others"

TITLES = {
    "own_loop": "Your own training loop",
    "runs": "Train, resume and branch",
    "experiments": "Experiments",
    "devices": "Devices, meshes and their cost",
    "results": "Load, evaluate and export",
    "comparison": "Comparisons of methods",
    OTHERS: "Types and other names",
}
"""The titles of the pages that are not just their names."""

WITH_DESCRIBED_RESULTS = "jit", "shard"
"""The functions whose results have methods that users call, although they never need the class."""

LINE_LENGTH = 88
"""Characters of a signature above which each parameter gets a line."""


@dataclass
class Entry:
    """A public function, class or constant."""

    name: str
    """Its shortest name below `research`."""
    value: Any
    aliases: list[str] = field(default_factory=list)

    @property
    def is_constant(self) -> bool:
        """Whether it is a table, a number or a type's alias, which has no docstring of its own."""
        is_definition = inspect.isclass(self.value) or inspect.isroutine(self.value)
        return not (is_definition and self.value.__module__.startswith("research."))


def find(name: str) -> Any:
    """Returns the function, class or module with this name below `research`."""
    return pkgutil.resolve_name(f"research:{name}")


def entries_by_page() -> dict[str, list[Entry]]:
    """Returns every public object once, in the order of the pages."""
    unplaced = {name: Entry(name, find(name)) for name in research.__all__}
    of_package = dict(unplaced)
    pages = {page: [unplaced.pop(name) for name in names.split()] for page, names in TOPICS.items()}
    for module in research._PUBLIC_MODULES:
        entries = pages.setdefault(module, [])
        for name in sorted(find(module).__all__, key=str.lower):
            path = f"{module}.{name}"
            if name not in of_package or of_package[name].value is not find(path):
                entries.append(Entry(path, find(path)))
                continue
            of_package[name].aliases.append(path)
            if name in unplaced:
                entries.append(unplaced.pop(name))
    pages[OTHERS] = [*unplaced.values()]
    modules = sorted(research._PUBLIC_MODULES)
    order = [*(page for page in TOPICS if page not in modules), *modules, OTHERS]
    return {page: pages[page] for page in order}


def interface_pages() -> dict[str, str]:
    """Returns the text of all pages by their path."""
    by_page = entries_by_page()
    pages = {f"interface/{page}": _page(page, entries) for page, entries in by_page.items()}
    return {"interface": _index(by_page), **pages}


def _title(page: str) -> str:
    return TITLES.get(page, page.replace("_", " ").capitalize())


def _index(by_page: dict[str, list[Entry]]) -> str:
    lines = ["# Python interface: functions and classes", ""]
    lines += ["These pages have every [public name](python.md#public-names), by topic. They are"]
    lines += ["made from the docstrings, which `help` shows too. The tests run every example. The"]
    lines += ["progress that an example prints is not shown.", ""]
    for page, entries in by_page.items():
        names = [name for entry in entries for name in _listed_names(entry)]
        links = (f"[`{name.removeprefix(f'{page}.')}`](#{_label(name)})" for name in names)
        lines += [f"## [{_title(page)}](interface/{page}.md)", "", ", ".join(links), ""]
    return "\n".join([*lines, contents(f"interface/{page}" for page in by_page)])


def _listed_names(entry: Entry) -> Iterator[str]:
    """Yields the name of an entry, and those that users look for within its section."""
    yield entry.name
    if entry.name in WITH_DESCRIBED_RESULTS:
        yield _result_of(entry).__name__
    if inspect.isclass(entry.value) and not entry.is_constant:
        for name, member in members(entry.value).items():
            if google.parse(docstring_of(member)).examples:
                yield f"{entry.name}.{name}"


def _result_of(entry: Entry) -> type:
    return get_type_hints(entry.value)["return"]


def _label(name: str) -> str:
    """Returns the anchor of a name. Sphinx ignores the case, in which alone some names differ."""
    kind = "class" if name.rpartition(".")[2][0].isupper() else "function"
    return f"{kind}-{re.sub(r'[._]', '-', name.lower())}"


def _page(page: str, entries: list[Entry]) -> str:
    lines = [f"# {_title(page)}", ""]
    if page in research._PUBLIC_MODULES:
        summary = prose(find(page)).partition("\n\n")[0].rstrip(":.")
        lines += [f"`research.{page}`: {_escaped(summary)}.", ""]
    for entry in entries:
        lines += section(entry)
    return "\n".join(lines)


def section(entry: Entry) -> Iterator[str]:
    """Yields the lines about an entry."""
    yield from _heading(entry.name, f"research.{entry.name}", level=2)
    if entry.aliases:
        yield from (f"Also {', '.join(f'`research.{name}`' for name in entry.aliases)}.", "")
    if entry.is_constant:
        yield from _constant(entry)
        return
    yield from _call(entry.name.rpartition(".")[2], entry.value)
    for name, kind in ALGORITHMS.items():
        if kind is entry.value:
            yield from (f"[Equations and tests](../algorithms/{name}.md)", "")
    if inspect.isclass(entry.value):
        yield from _members(entry.name, entry.value)
    if entry.name in WITH_DESCRIBED_RESULTS:
        result = _result_of(entry)
        yield from _heading(result.__name__, result.__name__, level=2)
        yield from (
            _text(prose(result)),
            f"[`{entry.name}`](#{_label(entry.name)}) has an example.",
            "",
        )
        yield from _members(result.__name__, result)


def _heading(name: str, shown: str, level: int) -> tuple[str, ...]:
    return f"({_label(name)})=", f"{'#' * level} `{shown}`", ""


def _constant(entry: Entry) -> Iterator[str]:
    value = entry.value
    yield from (_text(explanation_of_constant(entry.name.rpartition(".")[2], value)), "")
    if isinstance(value, dict):
        yield from (f"Its keys are {', '.join(f'`{key}`' for key in value)}.", "")
    elif isinstance(value, int | float | str):
        yield from (f"Its value is `{value!r}`.", "")
    elif ranges := [each for each in getattr(value, "__metadata__", ()) if isinstance(each, Range)]:
        yield from (f"The type of a setting that must be {ranges[0].description}.", "")


def _call(name: str, value: Callable[..., object]) -> Iterator[str]:
    """Yields the signature, the description, the arguments, the result and the example."""
    docstring = google.parse(docstring_of(value))
    meanings = arguments(value)
    if inspect.isclass(value):
        meanings = attributes(value) | meanings
    spelled = _spelled_parameters(value)
    # The table of a record has all its fields, which a signature would only repeat.
    is_record = hasattr(value, "__dataclass_fields__")
    if not is_record and (spelled or not inspect.isclass(value)):
        yield from ("```python", _signature(name, value), "```", "")
    yield from (_text(prose(value)), "")
    if spelled and (is_record or any(map(meanings.get, spelled))):
        yield from ("| argument | meaning |", "|---|---|")
        for argument, text in spelled.items():
            yield f"| `{text}` | {_cell(meanings.get(argument, ''))} |"
        yield ""
    if docstring.returns:
        yield from (f"**Returns:** {_escaped(docstring.returns.description or '')}", "")
    for error in docstring.raises:
        yield from (f"**Raises** `{error.type_name}`: {_escaped(error.description or '')}", "")
    for example in docstring.examples:
        yield from ("```pycon", example.description or "", "```", "")


def _members(owner: str, kind: type) -> Iterator[str]:
    """Yields a table of the attributes and properties, and then a section for each method."""
    own = members(kind)
    values = {name: text for name, text in attributes(kind).items() if name not in parameters(kind)}
    values |= {name: prose(each) for name, each in own.items() if not callable(each)}
    if values:
        yield from ("| attribute | meaning |", "|---|---|")
        yield from (f"| `{name}` | {_cell(text)} |" for name, text in values.items())
        yield ""
    for name, member in own.items():
        if callable(member):
            yield from _heading(f"{owner}.{name}", f"{kind.__name__}.{name}", level=3)
            yield from _call(name, member)


def _spelled_parameters(value: Callable[..., object]) -> dict[str, str]:
    """Returns each parameter with its default. `...` stands for an object."""
    spelled = {}
    for name, each in parameters(value).items():
        spelled[name] = str(each.replace(annotation=each.empty, default=each.empty))
        if each.default is not each.empty:
            is_plain = isinstance(each.default, int | float | str | tuple | None)
            is_short = is_plain and len(repr(each.default)) < 20
            spelled[name] += f"={each.default!r}" if is_short else "=..."
    return spelled


def _signature(name: str, value: Callable[..., object]) -> str:
    spelled = _spelled_parameters(value)
    parts = [*spelled.values()]
    kinds = [each.kind for each in parameters(value).values()]
    if inspect.Parameter.KEYWORD_ONLY in kinds and inspect.Parameter.VAR_POSITIONAL not in kinds:
        parts.insert(kinds.index(inspect.Parameter.KEYWORD_ONLY), "*")
    if inspect.Parameter.POSITIONAL_ONLY in kinds:
        parts.insert(kinds.count(inspect.Parameter.POSITIONAL_ONLY), "/")
    one_line = f"{name}({', '.join(parts)})"
    if len(one_line) <= LINE_LENGTH:
        return one_line
    lines = indent(",\n".join(parts), "    ")
    return f"{name}(\n{lines},\n)"


# Markdown -----------------------------------------------------------------------------------------


def _text(text: str) -> str:
    """Returns the Markdown of a description, whose indented paragraphs are code or equations."""
    paragraphs = []
    for paragraph in text.split("\n\n"):
        is_indented = all(line.startswith("    ") for line in paragraph.splitlines())
        if paragraph and is_indented:
            paragraphs.append(f"```text\n{dedent(paragraph)}\n```")
        else:
            paragraphs.append(_escaped(paragraph))
    return "\n\n".join(paragraphs)


def _escaped(text: str) -> str:
    """Returns `text`, in which only backticks have a meaning for Markdown."""
    parts = re.split(r"(`[^`]*`)", text)  # text and code in turns
    parts[::2] = [re.sub(r"([<*\[_])", r"\\\1", part) for part in parts[::2]]
    return "".join(parts)


def _cell(text: str) -> str:
    return _escaped(" ".join(text.split())).replace("|", r"\|")
