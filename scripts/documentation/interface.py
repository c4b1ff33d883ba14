"""Writes the page of the Python interface: the names that users call first, and a list of all."""

import functools
import inspect
import pkgutil
import re
from collections.abc import Iterator
from dataclasses import is_dataclass
from textwrap import dedent
from typing import Any

from docstring_parser import google

import research
from research.tools.cli.help import documentation

FIRST_NAMES = {
    "Runs": "train resume evaluate load Run Stepper open_run",
    "Results": "sweep compare_runs run_table harness_model",
    "Experiments": "Experiment MeshConfig checks.check_experiment",
    "Sharding": "plan inspect comparison.goodput",
    "Models": "MLPConfig TransformerConfig",
    "Data": "ArraysConfig CSVConfig TextConfig data.federate data.own_dataset "
    "data.tokenize_documents",
    "Optimizers": "optimizers.groups_by_name optimizers.matrix_dimensions",
    "Algorithms": "algorithms.DiLoCo algorithms.FedAvg algorithms.DPSGD",
    "Plots": "plot_runs plots.loss_curves plots.client_labels plots.timeline",
    "Layers": "layers.Blocks layers.SelfAttention layers.MixtureOfExperts layers.constrain "
    "layers.collect_extras",
}
"""Names below `research` that have a section with an example, by topic."""


def find(name: str) -> Any:
    """Returns the function, class or module with this name below `research`."""
    return pkgutil.resolve_name(f"research:{name}")


def interface_page() -> str:
    """Returns the text of the page."""
    lines = ["# Python interface: functions and classes", ""]
    lines += ["These are the names that most programs use. The tests run every example. The"]
    lines += ["progress that an example prints is not shown. A list of"]
    lines += ["[all public names](#all-public-names) follows.", ""]
    for topic, names in FIRST_NAMES.items():
        lines += [f"## {topic}", ""]
        for name in names.split():
            lines += _section(name)
    lines += ["## All public names", ""]
    for name in ("", *research._PUBLIC_MODULES):
        module = find(name) if name else research
        lines += [f"`{f'research.{name}'.rstrip('.')}`"]
        lines += [": " + ", ".join(f"`{each}`" for each in sorted(module.__all__)), ""]
    return "\n".join(lines)


def prose(value: Any) -> str:
    """Returns the docstring of a record without its example."""
    return (inspect.getdoc(value) or "").partition("\n\nExample:")[0]


def arguments(value: Any) -> dict[str, str]:
    """Returns the meaning of each argument. Those of a record are below its fields."""
    if is_dataclass(value) and isinstance(value, type):
        return documentation(value)
    described = google.parse(inspect.getdoc(value) or "").params
    return {each.arg_name.lstrip("*"): each.description or "" for each in described}


def parameters(value: Any) -> dict[str, inspect.Parameter]:
    """Returns the parameters of a call. Flax hides those of a module behind its metaclass."""
    found = inspect.signature(value.__init__ if isinstance(value, type) else value).parameters
    return {name: each for name, each in found.items() if name != "self"}


def _section(name: str) -> Iterator[str]:
    value = find(name)
    text = inspect.getdoc(value) or ""
    docstring, meanings = google.parse(text), arguments(value)
    description = re.split(r"^(?:Args|Returns|Example):", text, flags=re.MULTILINE)[0]
    yield from (f"### `research.{name}`", "", _with_code_blocks(description), "")
    yield from ("```pycon", docstring.examples[0].description or "", "```", "")
    yield from ("| argument | meaning |", "|---|---|")
    for argument, spelled in _parameters(value):
        yield f"| `{spelled}` | {_one_line(meanings[argument])} |"
    yield ""
    if docstring.returns:
        yield from (f"**Returns:** {docstring.returns.description}", "")
    for error in docstring.raises:
        yield from (f"**Raises** `{error.type_name}` {error.description}", "")
    if value is research.Run:
        yield from ("| member | meaning |", "|---|---|", *_members(value), "")


def _parameters(value: Any) -> Iterator[tuple[str, str]]:
    """Yields the name of each parameter, and its spelling with the default. `...` is an object."""
    for name, each in parameters(value).items():
        spelled = str(each.replace(annotation=each.empty, default=each.empty))
        if each.default is not each.empty:
            is_plain = isinstance(each.default, int | float | str | tuple | None)
            is_short = is_plain and len(repr(each.default)) < 20
            spelled += f"={each.default!r}" if is_short else "=..."
        yield name, spelled


def _members(kind: type) -> Iterator[str]:
    for name, member in vars(kind).items():
        if not name.startswith("_"):
            is_value = isinstance(member, property | functools.cached_property)
            called = "" if is_value else f"({', '.join(p for _, p in _parameters(member))})"
            summary = (inspect.getdoc(member) or "").partition("\n\n")[0]
            yield f"| `{name}{called}` | {_one_line(summary)} |"


def _with_code_blocks(text: str) -> str:
    return re.sub(r"(?m)(?:^    .*\n)+", lambda code: f"```python\n{dedent(code[0])}```\n", text)


def _one_line(text: str) -> str:
    return " ".join(text.split()).replace("|", r"\|")
